"""The documentation of the codes that aren't in the registry of the checks."""

import inspect
import re
from importlib.resources import files

from syzygy.checks import system

REHEARSAL = """\
In the scratch database of ``rehearse``, a query of a release has failed, or ``migrate``
itself has. The finding has the error, and names the operation if the error shows it.
The rows are generated, so a data migration can also fail on values that no real row
has.

Bad, because the old release still selects the column::

    stage = Stage.PRE_DEPLOY
    operations = [migrations.RemoveField("product", "sku")]"""


def read_rules() -> dict[str, str]:
    """Return the documentation of every rule, in reStructuredText, by finding code."""
    text = files("syzygy.checks").joinpath("rules.rst").read_text(encoding="utf-8")
    return _split_sections(text, r"^(.+)\n~+$")


def read_system_checks() -> dict[str, str]:
    """Return the documentation of every system check, by an ID such as "E001"."""
    sections: dict[str, str] = {}
    for name, function in vars(system).items():
        if name.startswith("check_"):
            docstring = inspect.getdoc(function) or ""
            sections |= _split_sections(docstring, r"^([EW]\d{3}): ")
    return sections


def _split_sections(text: str, title_pattern: str) -> dict[str, str]:
    _, *pieces = re.split(title_pattern, text, flags=re.MULTILINE)
    titles, bodies = pieces[::2], pieces[1::2]
    return {title: body.strip() for title, body in zip(titles, bodies, strict=True)}
