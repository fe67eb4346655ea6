"""The ``beside`` and ``behind`` families: one change and an unrelated removal.

The removal is postponed, and takes along any change that Syzygy considers safe in
either stage. That's the only way to find out whether it's safe in the second one.
"""

from collections.abc import Iterator

from tests.generative.enumeration.design import Design, Part
from tests.generative.enumeration.scripts import File, Script, write_operation
from tests.settings import VENDOR

SPARE = {"spare": Part(author_field="spare = IntegerField(null=True)")}
REMOVAL = write_operation("RemoveField", "author", "spare")

# The changes that makemigrations doesn't write.
OPERATIONS = {}
if VENDOR == "postgresql":
    OPERATIONS = {
        "add_extension": "TrigramExtension()",
        "add_collation": "CreateCollation('plain', 'C')",
    }
IMPORTS = "from django.contrib.postgres.operations import *"


def put_beside(old: Design, new: Design) -> list[Design]:
    """Return the designs for making a change and the removal at once."""
    return [{**old, **SPARE}, new]


def put_behind(old: Design, new: Design) -> list[Design]:
    """Return the designs for making the removal first, and then a change."""
    return [{**old, **SPARE}, old, new]


def get_scripts_beside() -> Iterator[tuple[str, Script]]:
    """Yield each handwritten operation in the same file as the removal."""
    for name, operation in OPERATIONS.items():
        yield name, Script(SPARE, [[File([REMOVAL, operation], imports=IMPORTS)]])


def get_scripts_behind() -> Iterator[tuple[str, Script]]:
    """Yield each handwritten operation in the file after the removal."""
    for name, operation in OPERATIONS.items():
        files = [File([REMOVAL]), File([operation], imports=IMPORTS)]
        yield name, Script(SPARE, [files])
