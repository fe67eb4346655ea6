"""Keep ``QuorumDisolved``, a deprecated django-syzygy name, importable."""

from syzygy.legacy import make_getattr

__getattr__ = make_getattr(__name__)
