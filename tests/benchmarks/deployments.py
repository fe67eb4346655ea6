"""Check that a large deployment costs time in proportion to its size.

    tox run -e benchmark-deployments [-- --only removed-fields --runs 3]

Each shape of deployment is run at its full size and at a tenth of it. The figures are
the CPU seconds of a command without its imports, beside Django's own ``migrate`` in
the same direction. A rollback is both of its commands. Each figure is the fastest of
its runs. A machine's speed varies, so a shape that's beyond a limit gets up to two more
runs before it fails. This takes about a quarter of an hour.
"""

import argparse
import math
import os
import subprocess
import sys
from collections.abc import Callable
from itertools import starmap
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple

import django
from django.db import connection

from tests.support import ROOT

# The most that a command may take, as a multiple of its time for a tenth of the size,
# unless Django's time grows faster. The largest rollbacks grow up to 14 times.
MOST_GROWTH = 16
EXTRA_RUNS = 2

SETTINGS = """
INSTALLED_APPS = {apps}
DATABASES = {{"default": {database}}}
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
"""
FILE = """
from django.db import migrations
from django.db.migrations import *
from django.db.models import *
{head}
class Migration(migrations.Migration):
    dependencies = {dependencies}
    operations = [{operations}]
"""
TIMER = """
import contextlib, importlib, pkgutil, sys, time, django, syzygy
from django.core.management import call_command
from django.core.management.commands import migrate
django.setup()
for module in pkgutil.walk_packages(syzygy.__path__, "syzygy."):
    if not module.name.startswith("syzygy.tenants"):
        with contextlib.suppress(ImportError):
            importlib.import_module(module.name)
started = time.process_time()
call_command(*sys.argv[1:])
print(time.process_time() - started)
"""
# Really deploying a thousand releases would take too long, so only record them.
RECORD_HISTORY = """
import sys, django
django.setup()
from django.db import connection
from django.db.migrations.recorder import MigrationRecorder
from syzygy.database.journal.records import RecordedMigration, Status
from syzygy.database.journal.releases import record_release, record_success
from syzygy.database.journal.tables import Journal
journal = Journal(connection)
journal.create_release_table(journal.get_release_table_sql())
keys = {("shop", "0001")}
for number in range(2, int(sys.argv[1]) + 1):
    key = "shop", f"{number:04}"
    keys.add(key)
    MigrationRecorder(connection).record_applied(*key)
    journal.add_deployment(Status.COMPLETE, {key: RecordedMigration()})
    record_success(journal, record_release(journal, keys, f"v{number}"))
"""
Models = dict[str, dict[str, str]]
NUMBER = "IntegerField(default=0)"
BOOK = {"Book": {"title": "CharField(max_length=50)"}}


class Deployment(NamedTuple):
    """The fields of both releases' models, and the operations of each new file."""

    old: Models
    new: Models
    files: list[str]
    head: str = ""
    # The source of any other modules in the project, by name.
    modules: dict[str, str] = {}


def removed_fields(size):
    fields = {f"f{n}": NUMBER for n in range(size)}
    removals = "".join(f'RemoveField("Book", "{name}"),' for name in fields)
    return Deployment({"Book": fields}, {"Book": {}}, [removals])


def migrations(size):
    """Each file adds a required field to one of twenty models."""
    new = {f"M{n}": {f"f{m}": NUMBER for m in range(n, size, 20)} for n in range(20)}
    files = [f'AddField("M{n % 20}", "f{n}", {NUMBER}),' for n in range(size)]
    return Deployment({name: {} for name in new}, new, files)


def operations(size):
    deployment = migrations(size)
    return deployment._replace(files=["".join(deployment.files)])


def related_models(size):
    """Each file creates a model with a key to an existing one, and indexes it."""
    fields = {
        "book": 'ForeignKey("shop.Book", CASCADE)',
        "n": "IntegerField(db_index=True)",
    }
    models = {f"M{n}": fields for n in range(size)}
    files = [format_creation(name, fields) for name in models]
    return Deployment(BOOK, BOOK | models, files)


def data_migrations(size):
    """Each file inserts a row with Python."""
    head = (
        "def seed(apps, schema_editor):\n"
        "    apps.get_model('shop', 'Note').objects.create(title='a')\n"
    )
    note = {"Note": BOOK["Book"]}
    files = ["RunPython(seed, RunPython.noop)"] * size
    return Deployment(BOOK | note, BOOK | note, files, head)


def script(size):
    rows = ",\n".join(f"('Place number {n:020}')" for n in range(size))
    sql = f"INSERT INTO shop_book (title) VALUES {rows}"
    return Deployment(BOOK, BOOK, [f"RunSQL({sql!r}, '')"])


def statements(size):
    insert = "INSERT INTO shop_book (title) VALUES ('Book {}');\n"
    return Deployment(
        BOOK, BOOK, [f"RunSQL({''.join(map(insert.format, range(size)))!r}, '')"]
    )


def saves(size):
    head = (
        "def seed(apps, schema_editor):\n"
        "    Book = apps.get_model('shop', 'Book')\n"
        "    if Book.objects.filter(title='Book 0').exists():\n"
        "        return\n"
    )
    for n in range(size):
        head += f"    book = Book(title='Book {n}')\n    book.save()\n"
    return Deployment(BOOK, BOOK, ["RunPython(seed, RunPython.noop)"], head)


def save_loop(size):
    head = (
        "def seed(apps, schema_editor):\n"
        "    Book = apps.get_model('shop', 'Book')\n"
        f"    for n in range({size}):\n"
        "        Book(title=str(n)).save()\n"
    )
    return Deployment(BOOK, BOOK, ["RunPython(seed, RunPython.noop)"], head)


def helpers(size):
    """Ten files each insert a row through a chain of helpers in separate modules."""
    others = "".join(f"def f{n}(a):\n    return a.b(c={n}).d()\n" for n in range(100))
    link = "from helper{} import add as add_next\ndef add(rows):\n    add_next(rows)\n"
    modules = {f"helper{n}": link.format(n + 1) + others for n in range(size)}
    modules[f"helper{size}"] = "def add(rows):\n    rows.create(title='a')\n"
    head = (
        "from helper0 import add\n"
        "def seed(apps, schema_editor):\n"
        "    add(apps.get_model('shop', 'Book').objects)\n"
    )
    files = ["RunPython(seed, RunPython.noop)"] * 10
    return Deployment(BOOK, BOOK, files, head, modules)


def replacements(size):
    """One file adds constraints that share a column, and the next one renames them."""
    book = {"Book": {"n": NUMBER} | {f"f{n}": NUMBER for n in range(size)}}
    add = (
        'AddConstraint("Book", UniqueConstraint(fields=["n", "f{0}"], name="{1}{0}")),'
    )
    old = "".join(add.format(n, "old") for n in range(size))
    removals = "".join(f'RemoveConstraint("Book", "old{n}"),' for n in range(size))
    new = "".join(add.format(n, "new") for n in range(size))
    return Deployment(book, book, [old, removals + new])


def upserts(size):
    """A file makes ten fields unique, and every tenth module upserts other rows."""
    unique = "IntegerField(default=0, unique=True)"
    old = {"Book": {f"f{n}": NUMBER for n in range(10)}}
    new = {"Book": dict.fromkeys(old["Book"], unique)}
    changes = "".join(
        f'AlterField("Book", "{name}", {unique}),' for name in old["Book"]
    )
    modules = {}
    for number in range(size):
        source = f"def get_{number}(key):\n    return Book.objects.get(pk=key)\n" * 50
        if number % 10 == 0:
            source += "Note.objects.bulk_create([], ignore_conflicts=True)\n"
        modules[f"module{number}"] = source
    return Deployment(old, new, [changes], modules=modules)


def write_migration(folder, number, operations, head=""):
    dependencies = [("shop", f"{number - 1:04}")] if number > 1 else []
    text = FILE.format(head=head, dependencies=dependencies, operations=operations)
    (folder / "shop" / "migrations" / f"{number:04}.py").write_text(text)


def format_creation(name, fields):
    fields = {"id": "BigAutoField(primary_key=True)", **fields}
    items = "".join(f'("{name}", {field}),' for name, field in fields.items())
    return f'CreateModel("{name}", [{items}]),'


def write_models(folder, models):
    lines = ["from django.db.models import *"]
    for model, fields in models.items():
        lines += [f"class {model}(Model):", "    id = BigAutoField(primary_key=True)"]
        lines += [f"    {name} = {field}" for name, field in fields.items()]
    (folder / "shop" / "models.py").write_text("\n".join(lines))


def write_project(folder, models):
    (folder / "shop" / "migrations").mkdir(parents=True)
    for name in "__init__.py", "migrations/__init__.py":
        (folder / "shop" / name).touch()
    write_models(folder, models)
    write_migration(folder, 1, "".join(starmap(format_creation, models.items())))
    names = "ENGINE", "NAME", "USER", "PASSWORD", "HOST", "PORT"
    database = {name: str(connection.settings_dict[name]) for name in names}
    for name, apps in ("plain", ["shop"]), ("staged", ["syzygy", "shop"]):
        text = SETTINGS.format(apps=apps, database=database)
        (folder / f"{name}.py").write_text(text)


def run_python(folder, settings, code, *arguments):
    environment = {"DJANGO_SETTINGS_MODULE": settings, "PYTHONPATH": f"{folder}:{ROOT}"}
    result = subprocess.run(
        [sys.executable, "-c", code, *arguments],
        cwd=folder,
        env={**os.environ, **environment},
        stdout=subprocess.PIPE,
        text=True,
        check=True,
    )
    return result.stdout


def time_command(folder, settings, command):
    return float(run_python(folder, settings, TIMER, *command.split()).split()[-1])


def write_release(folder, deployment):
    for number, operations in enumerate(deployment.files, start=2):
        write_migration(folder, number, operations, deployment.head)
    write_models(folder, deployment.new)
    for name, source in deployment.modules.items():
        (folder / f"{name}.py").write_text(source)
    time_command(folder, "staged", "showmigrations")  # Compile the files.


def check(folder, deployment):
    """Compare with Django's ``--plan``, since its ``check`` doesn't load migrations."""
    write_project(folder, deployment.old)
    write_release(folder, deployment)
    plain = time_command(folder, "plain", "migrate --plan")
    return {"check": (time_command(folder, "staged", "check"), plain)}


def roll_back_after(folder, count):
    """Roll back a release that adds a field, after this many earlier deployments."""

    def run(command):
        return time_command(folder, "staged", command)

    write_project(folder, BOOK)
    run("migrate")
    for number in range(2, count + 1):
        write_migration(folder, number, "")
    run_python(folder, "staged", RECORD_HISTORY, str(count))
    write_migration(folder, count + 1, f'AddField("Book", "n", {NUMBER})')
    write_models(folder, {"Book": BOOK["Book"] | {"n": NUMBER}})
    time_command(folder, "plain", "migrate")
    backwards = time_command(folder, "plain", f"migrate shop {count:04}")
    run("migrate --pre-deploy")
    run("migrate --wait 0")
    rollback = run(f"migrate --pre-deploy --rollback-to v{count}")
    rollback += run(f"migrate --wait 0 --rollback-to v{count}")
    return {"rollback": (rollback, backwards)}


def deploy_and_roll_back(folder, deployment):
    def run(command):
        return time_command(folder, "staged", command)

    write_project(folder, deployment.old)
    run("migrate")
    write_release(folder, deployment)
    forwards = time_command(folder, "plain", "migrate")
    backwards = time_command(folder, "plain", "migrate shop 0001")
    commands = {
        "check_migrations": "check_migrations --all",
        "plan": "migrate --pre-deploy --plan",
        "pre-deploy": "migrate --pre-deploy",
        "status": "migrate --status",
        "migrate": "migrate --wait 0",
    }
    times = {name: (run(command), forwards) for name, command in commands.items()}
    rollback = run("migrate --pre-deploy shop 0001") + run("migrate --wait 0 shop 0001")
    return {**times, "rollback": (rollback, backwards)}


class Shape(NamedTuple):
    make: Callable[[int], Any]
    size: int
    # The most that each command may take, as a multiple of Django's time.
    ratios: dict[str, float] = {}
    growth: float = MOST_GROWTH
    # Runs the commands in an empty folder, on whatever make() has returned.
    run: Callable[[Path, Any], dict[str, tuple[float, float]]] = deploy_and_roll_back


SHAPES = {
    "removed-fields": Shape(removed_fields, 300, {"pre-deploy": 2.5}),
    "replacements": Shape(replacements, 50, {"check": 15}, growth=12, run=check),
    "history": Shape(int, 1000, {"rollback": 7}, growth=10, run=roll_back_after),
    "migrations": Shape(migrations, 100, {"pre-deploy": 8, "rollback": 16}),
    "operations": Shape(operations, 300, {"pre-deploy": 4}),
    "script": Shape(script, 260_000, {"pre-deploy": 80}),
    "statements": Shape(statements, 10_000, {"pre-deploy": 130}),
    "related-models": Shape(related_models, 100, {"pre-deploy": 1}),
    "data-migrations": Shape(data_migrations, 100, {"pre-deploy": 15}),
    "saves": Shape(saves, 300, {"check_migrations": 4}),
    "save-loop": Shape(save_loop, 10_000, {"pre-deploy": 1.4}),
    "upserts": Shape(upserts, 2000, {"pre-deploy": 60}),
    "helpers": Shape(helpers, 30, {"pre-deploy": 30}),
}


class Result(NamedTuple):
    """The seconds that a command and Django take, at the full size and at a tenth."""

    own: float
    plain: float
    small_own: float
    small_plain: float

    def is_within_limits(self, shape, command):
        most_growth = max(shape.growth, self.plain / self.small_plain)
        if self.own / self.small_own > most_growth:
            return False
        return self.own / self.plain <= shape.ratios.get(command, math.inf)


def measure(shape, size):
    """Return the seconds of each command, and those of Django's in that direction."""
    from tests.support.databases import create_database, drop_database

    create_database("default")
    try:
        with TemporaryDirectory() as name:
            return shape.run(Path(name), shape.make(size))
    finally:
        drop_database("default")


def find_slow_commands(name, runs):
    """Measure a shape, print its figures, and return the commands beyond a limit."""
    shape = SHAPES[name]
    fastest = {}
    for run in range(1, runs + EXTRA_RUNS + 1):
        small = measure(shape, shape.size // 10)
        for command, seconds in measure(shape, shape.size).items():
            result = Result(*seconds, *small[command])
            earlier = fastest.get(command, result)
            fastest[command] = Result(*map(min, result, earlier, strict=True))
        slow = [
            f"{command} of {name}"
            for command, result in fastest.items()
            if not result.is_within_limits(shape, command)
        ]
        if run >= runs and not slow:
            break
    for command, (own, plain, small_own, _) in fastest.items():
        sys.stdout.write(
            f"{name:15} {command:17} {own:6.2f} s, {own / plain:5.1f} times Django's "
            f"{plain:.2f} s, {own / small_own:4.1f} times as long as for a tenth\n"
        )
    sys.stdout.flush()
    return slow


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("--only", nargs="+", choices=SHAPES, default=list(SHAPES))
    parser.add_argument("--runs", type=int, default=1)
    options = parser.parse_args()
    os.environ["DJANGO_SETTINGS_MODULE"] = "tests.settings"
    django.setup()
    from tests.support.servers import database_server

    if connection.vendor != "postgresql":
        sys.exit("Set SYZYGY_TEST_DB to postgresql.")
    with database_server():
        slow = []
        for name in options.only:
            slow += find_slow_commands(name, options.runs)
    if slow:
        sys.exit(f"Beyond a limit: {', '.join(slow)}.")


if __name__ == "__main__":
    main()
