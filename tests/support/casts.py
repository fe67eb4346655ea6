"""Change a field's type and have ``makemigrations`` write the conversion."""

from importlib import invalidate_caches
from io import StringIO
from unittest.mock import patch

from django.core.management import call_command
from django.db import models
from django.db.migrations.loader import MigrationLoader
from django.db.migrations.state import ProjectState


def change_type(field: models.Field, db_column: str | None = "b") -> str:
    """Replace ``Book.a`` with ``field`` and return the output of ``makemigrations``."""
    state = MigrationLoader(None).project_state()
    field = field.clone()
    field.db_column = db_column
    state.models["shop", "book"].fields["a"] = field
    output = StringIO()
    with patch.object(ProjectState, "from_apps", return_value=state):
        call_command("makemigrations", "shop", interactive=False, stdout=output)
    invalidate_caches()
    return output.getvalue()
