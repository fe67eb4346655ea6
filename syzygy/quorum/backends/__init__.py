"""Backends that store a quorum's state, selected by ``MIGRATION_QUORUM_BACKEND``.

The only built-in backend is in ``cache.py``, and its base class is in ``tickets.py``.
``base.py`` keeps imports written for Syzygy 1.x working.
"""
