"""What ``makemigrations`` writes: Django's operations, in one file for each stage.

Begin with ``detector.py``. Before it judges the operations, ``renames.py`` and
``conversions.py`` rewrite those for which a safe alternative exists.
``rewriting.py`` is about the commands that rewrite an existing file.
``announcing.py`` says when the new files run, and ``refusals.py`` why none is written.
"""

from typing import TYPE_CHECKING

from syzygy.autodetector.detector import MigrationAutodetector
from syzygy.legacy import make_getattr

if not TYPE_CHECKING:
    __getattr__ = make_getattr(__name__)

__all__ = ["MigrationAutodetector"]
