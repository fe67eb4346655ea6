"""Detect a squashed migration that Django would never finish applying.

If a database has applied only some of the migrations that a squash replaces, Django
ignores the squash and runs the remaining originals instead. If their files have been
deleted, it silently skips them.
"""

from collections.abc import Iterator

from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.migrations.loader import MigrationLoader

from syzygy.analysis.graph import MigrationKey, find_squashes
from syzygy.database.journal.tables import Journal
from syzygy.diagnostics import Paragraph, make_error
from syzygy.diagnostics.errors import DiagnosedError
from syzygy.utils.output import format_migration, name_shell


def find_half_applied_squash(
    loader: MigrationLoader,
    connection: BaseDatabaseWrapper,
    app_label: str | None = None,
) -> DiagnosedError | None:
    """Return an error if Django would skip a migration of this app, or of any app."""
    skipped = {key for key in _find_skipped(loader) if app_label in {None, key[0]}}
    if not skipped:
        return None
    keys = sorted(skipped)
    names = ", ".join(map(format_migration, keys))
    statements = [
        "INSERT INTO django_migrations (app, name, applied) "
        f"VALUES ('{app}', '{name}', CURRENT_TIMESTAMP)"
        for app, name in keys
    ]
    return make_error(
        "half-applied-squash",
        f"{names} would never run. Nothing was applied.",
        reason=(
            "This database has applied only some of the migrations that a squash "
            "replaces, so Django ignores the squash and needs the original files."
        ),
        advice=(
            "Restore the deleted files and keep them until every database has applied "
            "them. For a third-party app, first deploy a version that still has them.",
            Paragraph(
                "Only if the database already has all of their changes, record them as "
                f"applied in {name_shell(connection.alias)} instead:",
                code=Journal(connection).format_sql(statements),
            ),
        ),
    )


def _find_skipped(loader: MigrationLoader) -> Iterator[MigrationKey]:
    """Yield the unapplied migrations that have no file and no squash to run them."""
    for (app_label, _), squash in loader.replacements.items():
        for key in squash.replaces:
            # An app whose label has changed may list the same migration under each of
            # its former labels, though a database only ever applied one of them.
            if key[0] != app_label:
                continue
            if key in loader.applied_migrations or key in loader.disk_migrations:
                continue
            if not _is_replaced(loader, key):
                yield key


def _is_replaced(loader: MigrationLoader, key: MigrationKey) -> bool:
    """Return whether Django uses a squash, even indirectly, in a migration's place."""
    return any(
        squash in loader.graph.nodes or _is_replaced(loader, squash)
        for squash in find_squashes(loader, key)
    )
