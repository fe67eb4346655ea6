"""Collect the documentation for each code, for ``--explain`` and the manual."""

import inspect
import re
from importlib.resources import files

from django.core.checks.registry import registry

from syzygy.checks.registry import get_check_codes, import_check_module

REHEARSAL = """\
A release's query, or ``migrate`` itself, failed in the scratch database that
``rehearse`` uses. The real deployment would probably fail the same way.

Fix the migration. The report includes the error, and names the operation if the error
points to one.

Bad, because the old release still selects the column::

    stage = Stage.PRE_DEPLOY
    operations = [migrations.RemoveField("product", "sku")]

Good::

    stage = Stage.POST_DEPLOY
    operations = [migrations.RemoveField("product", "sku")]

The rows are generated, so a data migration can also fail on values that never occur in
real data. In that case, add ``# syzygy: ignore[rehearsal]`` to the migration, or supply
your own values. To do that, import ``register_values`` from ``syzygy.rehearsal.values``
in ``models.py``, and put ``@register_values("shop.Product.sku")`` on a function that
takes ``(field, number)`` and returns a different valid value for each number."""

ROLLBACK = """\
Only the release that applied a migration can unapply it, so run both of these commands
from the newer release's code. ``RELEASE`` is the one you're returning to, and
``migrate --status`` shows its name if you run it from that release's code::

    migrate --pre-deploy --rollback-to RELEASE
    # Start the old release and stop the new one.
    migrate --rollback-to RELEASE

Read ``--plan`` first. The second command drops the newer release's columns and tables,
along with their data. Any columns that the rollback restores come back without theirs.

If you abandoned a release after its ``migrate --pre-deploy`` and have deployed another
since, run ``migrate APP NAME`` from the abandoned release's code instead, where
``NAME`` is the last migration to keep. That also drops its columns and tables."""

APPLIED_BY_HAND = """\
``--fake`` records every migration that the command would have run, so name the one
that you've applied by hand, and read the plan first::

    migrate APP NAME --plan -v 2
    # Run any of NAME's statements that haven't run, and do any RunPython's work.
    migrate APP NAME --fake

If the plan lists an earlier pre-deploy migration, apply that first. If it lists an
earlier post-deploy one and ``NAME`` is pre-deploy, add ``--pre-deploy`` to both
commands. If both are post-deploy, apply the earlier one by name once the old release
has stopped. Afterward, deploy as usual.

Before you name a migration, check that ``showmigrations`` lists it as pending.
Otherwise, ``migrate APP NAME`` unapplies the later ones and drops their columns, or
with ``--fake``, marks them as unapplied.

If you unapplied a migration by hand, use the one before it as ``NAME``."""

# The topics that messages refer to, other than checks, rules, losses, and recipes.
OTHER_TOPICS = {
    "rehearsal": REHEARSAL,
    "rollback": ROLLBACK,
    "applied-by-hand": APPLIED_BY_HAND,
}


def get_explanations() -> dict[str, str]:
    """Map each check's code to its documentation, in reStructuredText."""
    return {
        code: inspect.getdoc(import_check_module(code)) or ""
        for code in get_check_codes()
    }


def read_rules() -> dict[str, str]:
    """Map each stage rule's code, such as "add-unique-field", to its documentation.

    The text is in reStructuredText.
    """
    return _read_codes("syzygy.stages.rules")


def read_losses() -> dict[str, str]:
    """Map each code that ``migrate --accept-loss`` accepts to its documentation."""
    return _read_codes("syzygy.checks.migrate")


def _read_codes(package: str) -> dict[str, str]:
    path = files(package).joinpath("codes.rst")
    return _split_sections(path.read_text(encoding="utf-8"), r"^(.+)\n~+$")


def read_system_checks() -> dict[str, str]:
    """Map each system check's ID, such as "E001", to its documentation."""
    sections: dict[str, str] = {}
    for function in registry.get_checks(include_deployment_checks=True):
        if function.__module__.startswith("syzygy."):
            docstring = inspect.getdoc(function) or ""
            sections |= _split_sections(docstring, r"^([EW]\d{3}): ")
    return sections


def _split_sections(text: str, title_pattern: str) -> dict[str, str]:
    _, *pieces = re.split(title_pattern, text, flags=re.MULTILINE)
    titles, bodies = pieces[::2], pieces[1::2]
    return {title: body.strip() for title, body in zip(titles, bodies, strict=True)}
