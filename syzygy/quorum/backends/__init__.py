"""Where a quorum keeps its state. ``MIGRATION_QUORUM_BACKEND`` names the class.

``cache.py`` has the only backend, and ``tickets.py`` its base class. ``base.py`` is an
import path of Syzygy 1.x.
"""
