"""Keep ``QuorumBase`` importable from its deprecated 1.x location."""

from syzygy.legacy import make_getattr

__getattr__ = make_getattr(__name__)
