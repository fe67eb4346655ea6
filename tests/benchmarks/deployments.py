"""Check that a large deployment costs time in proportion to its size.

    tox run -e benchmark-deployments [-- --only removed-fields]

Each shape of deployment is run at its full size and at a tenth of it. The figures are
the CPU seconds of a command without its imports, beside Django's own ``migrate`` in
the same direction. A rollback is both of its commands. This takes about five minutes.
"""

import argparse
import os
import subprocess
import sys
from collections.abc import Callable
from itertools import starmap
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

import django
from django.db import connection

from tests.support import ROOT

MOST_GROWTH = 12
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
Models = dict[str, dict[str, str]]
NUMBER = "IntegerField(default=0)"
BOOK = {"Book": {"title": "CharField(max_length=50)"}}


class Deployment(NamedTuple):
    """The fields of both releases' models, and the operations of each new file."""

    old: Models
    new: Models
    files: list[str]
    head: str = ""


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


class Shape(NamedTuple):
    make: Callable[[int], Deployment]
    size: int
    # The most that each command may take, as a multiple of Django's time.
    ratios: dict[str, float] = {}
    # The most that each command may take, in seconds.
    seconds: dict[str, float] = {}


SHAPES = {
    "removed-fields": Shape(removed_fields, 300, {"pre-deploy": 3}),
    "migrations": Shape(migrations, 100, {"pre-deploy": 3, "rollback": 5}),
    "operations": Shape(operations, 300, {"pre-deploy": 3}),
    "script": Shape(script, 260_000, seconds={"pre-deploy": 2}),
    "statements": Shape(statements, 10_000),
    "related-models": Shape(related_models, 100),
    "data-migrations": Shape(data_migrations, 100),
    "saves": Shape(saves, 300, seconds={"check_migrations": 1}),
}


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


def time_command(folder, settings, command):
    environment = {"DJANGO_SETTINGS_MODULE": settings, "PYTHONPATH": f"{folder}:{ROOT}"}
    result = subprocess.run(
        [sys.executable, "-c", TIMER, *command.split()],
        cwd=folder,
        env={**os.environ, **environment},
        stdout=subprocess.PIPE,
        text=True,
        check=True,
    )
    return float(result.stdout.split()[-1])


def measure(deployment):
    """Return the seconds of each command, and those of Django's in that direction."""
    from tests.support.databases import create_database, drop_database

    create_database("default")
    try:
        with TemporaryDirectory() as name:
            return deploy_and_roll_back(Path(name), deployment)
    finally:
        drop_database("default")


def deploy_and_roll_back(folder, deployment):
    def run(command):
        return time_command(folder, "staged", command)

    write_project(folder, deployment.old)
    run("migrate")
    for number, operations in enumerate(deployment.files, start=2):
        write_migration(folder, number, operations, deployment.head)
    write_models(folder, deployment.new)
    run("showmigrations")  # Compile the files.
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


def find_slow_commands(name):
    """Measure a shape, print its figures, and yield the commands beyond a limit."""
    shape = SHAPES[name]
    small = measure(shape.make(shape.size // 10))
    for command, (own, plain) in measure(shape.make(shape.size)).items():
        small_own, small_plain = small[command]
        growth = own / small_own
        sys.stdout.write(
            f"{name:15} {command:17} {own:6.2f} s, {own / plain:5.1f} times Django's "
            f"{plain:.2f} s, {growth:4.1f} times as long as for a tenth\n"
        )
        sys.stdout.flush()
        if (
            own > shape.seconds.get(command, own)
            or own / plain > shape.ratios.get(command, own / plain)
            or growth > max(MOST_GROWTH, plain / small_plain)
        ):
            yield f"{command} of {name}"


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("--only", nargs="+", choices=SHAPES, default=list(SHAPES))
    options = parser.parse_args()
    os.environ["DJANGO_SETTINGS_MODULE"] = "tests.settings"
    django.setup()
    from tests.support.servers import database_server

    if connection.vendor != "postgresql":
        sys.exit("Set SYZYGY_TEST_DB to postgresql.")
    with database_server():
        slow = [item for name in options.only for item in find_slow_commands(name)]
    if slow:
        sys.exit(f"Beyond a limit: {', '.join(slow)}.")


if __name__ == "__main__":
    main()
