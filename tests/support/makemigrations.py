"""Run ``makemigrations`` for models that a test describes."""

from io import StringIO
from typing import Any
from unittest.mock import patch

from django.core.management import call_command
from django.db.migrations.loader import MigrationLoader
from django.db.migrations.state import ProjectState

from tests.support.project import Project


def make(project: Project, models: ProjectState, *options: str, **more: Any) -> str:
    """Run ``makemigrations`` as if the project had these models. Return its output."""
    output = StringIO()
    more = {"interactive": False, "no_color": True, "stdout": output, **more}
    # Pass a copy, because Django's autodetector removes options from the state.
    with patch.object(ProjectState, "from_apps", return_value=models.clone()):
        call_command("makemigrations", "shop", "press", *options, **more)
    return output.getvalue()


def read_operations_by_migration(project: Project) -> dict[str, list[str]]:
    """Map the name of each migration file to the descriptions of its operations."""
    migrations = MigrationLoader(None, ignore_no_migrations=True).disk_migrations
    return {
        str(migrations[key]): [each.describe() for each in migrations[key].operations]
        for key in sorted(migrations)
        if key[0] in project.packages
    }
