"""What ``makemigrations`` writes: Django's operations, in one file for each stage.

Begin with ``detector.py``. Before it judges the operations, ``renames.py`` and
``conversions.py`` rewrite those for which a safe alternative exists.
``rewriting.py`` is about the commands that rewrite an existing file.
"""

from syzygy.autodetector.detector import MigrationAutodetector
from syzygy.legacy import find as __getattr__  # noqa: F401

__all__ = ["MigrationAutodetector"]
