"""A command only imports Syzygy's backend for the database that it's using."""

import subprocess
import sys

import pytest
from django.db import connection, migrations, models

from tests.support.commands import migrate
from tests.support.project import Project

RUN_BOTH_STAGES_AND_PRINT_MODULES = """
import sys
from django.core.management import execute_from_command_line
from syzygy.database.backends import base
base.LARGE_TABLE_BYTES = {large_table_bytes}
execute_from_command_line(["manage.py", "migrate", "--pre-deploy"])
execute_from_command_line(["manage.py", "migrate"])
print(*sys.modules)
"""


@pytest.mark.parametrize("large_table_bytes", [1_000_000, -1], ids=["small", "large"])
def test_deployment_only_imports_the_backend_for_its_own_database(
    database: None, project: Project, large_table_bytes: int
) -> None:
    """A script runs both stages, and then prints the names in sys.modules.

    With a threshold of -1 bytes, even the empty table counts as large.
    """
    key = models.BigAutoField(primary_key=True)
    project.add("shop", "0001_initial", [migrations.CreateModel("Book", [("id", key)])])
    migrate()
    pages = models.IntegerField(default=0)
    project.add("shop", "0002_pages", [migrations.AddField("Book", "pages", pages)])

    # Start a fresh interpreter, since project.run() has already imported the commands.
    script = RUN_BOTH_STAGES_AND_PRINT_MODULES.format(
        large_table_bytes=large_table_bytes
    )
    command = [sys.executable, "-c", script]
    output = subprocess.check_output(command, env=project.environment(), text=True)

    assert "Applying shop.0002_pages" in output
    imported = [
        vendor
        for vendor in ("mysql", "postgresql", "sqlite")
        if f"syzygy.database.backends.{vendor}" in output.split()
    ]
    assert imported == [connection.vendor]
