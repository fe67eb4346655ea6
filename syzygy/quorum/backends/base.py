"""The import path of the interface that projects written for Syzygy 1.x implement."""

from syzygy.legacy import make_getattr

__getattr__ = make_getattr(__name__)
