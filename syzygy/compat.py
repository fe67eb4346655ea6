"""The import path of a name that projects written for Syzygy 1.x import."""

from syzygy.legacy import make_getattr

__getattr__ = make_getattr(__name__)
