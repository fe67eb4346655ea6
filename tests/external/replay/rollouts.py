"""Run each deployment and check that both releases can use the tables meanwhile."""

import json
from collections import Counter
from contextlib import redirect_stdout
from datetime import date
from io import StringIO
from textwrap import indent
from typing import NamedTuple
from unittest import mock

from django.core.management import CommandError, call_command
from django.db import connection
from django.db.migrations.loader import MigrationLoader

from tests.external.replay.history import find_rollouts, hiding
from tests.support.processes import say

# Each column, and whether an INSERT has to give it a value.
_READ_CATALOG = """
    SELECT table_name, column_name,
        is_nullable = 'NO' AND column_default IS NULL
        AND is_identity = 'NO' AND is_generated = 'NEVER'
    FROM information_schema.columns WHERE table_schema = current_schema()
"""


class Column(NamedTuple):
    table: str
    name: str


def replay(since: date) -> Counter[str]:
    """Deploy the migrations from a day on, and return how often each outcome occurred.

    Raises the error of a command that fails.
    """
    rollouts = find_rollouts(since)
    hidden = {key for keys in rollouts.values() for key in keys}
    with hiding(hidden):
        migrate_project()
        old = read_used_columns()
    outcomes: Counter[str] = Counter()
    for monday, keys in rollouts.items():
        say(f"{monday}: " + ", ".join(".".join(key) for key in sorted(keys)))
        hidden -= keys
        with (
            hiding(hidden),
            mock.patch("syzygy.database.backends.base.LARGE_TABLE_BYTES", -1),
        ):
            new = read_used_columns()
            outcomes[replay_rollout(old, new)] += 1
        old = new
    say(f"{len(rollouts)} rollouts: {dict(outcomes)}")
    return outcomes


def replay_rollout(old: set[Column], new: set[Column]) -> str:
    """Deploy the pending migrations, and return "ok", "refused" or "broken"."""
    try:
        print_long_locks("--pre-deploy")
    except CommandError as refusal:
        say(indent(f"REFUSED: {refusal}", "    "))
        migrate_project()  # As in a maintenance window.
        return "refused"
    # What a release also misses outside of the rollout is the project's own matter.
    old_problems = find_unusable_columns(old)
    migrate_project("--pre-deploy")
    breaks = find_unusable_columns(old) - old_problems
    new_problems = find_unusable_columns(new)
    print_long_locks()
    migrate_project()
    breaks |= new_problems - find_unusable_columns(new)
    for problem in sorted(breaks):
        say(f"    BROKEN: {problem}")
    return "broken" if breaks else "ok"


def migrate_project(*arguments: str) -> str:
    """Run ``migrate``, and return its output without that of data migrations."""
    output = StringIO()
    with redirect_stdout(StringIO()):
        call_command("migrate", *arguments, interactive=False, stdout=output)
    return output.getvalue()


def print_long_locks(*arguments: str) -> None:
    """Print the long locks of a plan. Raises ``CommandError`` if it is refused."""
    plan = json.loads(migrate_project(*arguments, "--plan", "--format=json"))
    for each in plan["diagnostics"]:
        if each["code"] == "long-lock":
            say(f"    LONG LOCK: {each['location']}: {each['reason']}")


def read_used_columns() -> set[Column]:
    """Return the columns that the models of the visible migrations use."""
    apps = MigrationLoader(None).project_state().apps
    columns = set()
    for model in apps.get_models(include_auto_created=True):
        if model._meta.managed:
            for field in model._meta.local_concrete_fields:
                columns.add(Column(model._meta.db_table, str(field.column)))
    return columns


def find_unusable_columns(release: set[Column]) -> set[str]:
    """Return why a release that uses these columns can't use the database."""
    with connection.cursor() as cursor:
        cursor.execute(_READ_CATALOG)
        catalog = {
            Column(table, name): is_required for table, name, is_required in cursor
        }
    problems = set()
    for column in release - catalog.keys():
        problems.add(f"{column.table}.{column.name} is missing")
    tables = {column.table for column in release}
    for column, is_required in catalog.items():
        if is_required and column.table in tables and column not in release:
            problems.add(f"{column.table}.{column.name} is required")
    return problems
