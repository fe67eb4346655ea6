"""Fail a rollback's last command if it hasn't brought the old schema back."""

from collections.abc import Iterator

from syzygy.analysis.usage import find_lost_for_good
from syzygy.diagnostics import Paragraph, make_error
from syzygy.migrate.planning.guards.newer_release import find_write_problems
from syzygy.migrate.planning.planner import Planner
from syzygy.migrate.planning.selection import Rollback


def require_old_schema(planner: Planner, command: str) -> None:
    """Raise ``CommandError`` if something is missing once all the steps have run.

    ``command`` is the running command, which finishes the job when it's repeated.
    """
    reasons = []
    if planner.violated:
        reasons.append("Existing rows violate part of it. The warnings say which ones.")
    if rollback := planner.selection.rollback:
        reasons += _describe_unusable_tables(planner, rollback)
    if reasons:
        raise make_error(
            "schema-not-restored",
            "The rollback's other steps have run, but the old schema isn't back.",
            Paragraph("Fix that by hand, and then run:", code=command),
            reason=tuple(reasons),
        )


def _describe_unusable_tables(planner: Planner, rollback: Rollback) -> Iterator[str]:
    """Describe the tables that a faked migration or SQL has left unusable."""
    app_labels = {
        migration.app_label
        for key, migration in planner.loader.disk_migrations.items()
        if key not in rollback.kept
        and (rollback.is_faked(migration) or find_lost_for_good([migration]))
    }
    if app_labels:
        problems = find_write_problems(planner.connection, planner.state, app_labels)
        for model, problem in problems:
            table = model._meta.db_table
            yield f"The old release can't write to {table} because {problem}."
