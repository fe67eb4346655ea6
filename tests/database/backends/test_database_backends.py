"""Backends with their own schema editor: django-postgres-extra and PostGIS.

Syzygy migrates the "default" database, and Django's own command migrates "other".
"""

from contextlib import closing
from dataclasses import dataclass, replace

import django
import pytest
from django.db import connection

from tests.support.diagnostics import find_warnings
from tests.support.marks import only_postgresql
from tests.support.plugin import leave_out, require_module
from tests.support.processes import Process, wait_until
from tests.support.project import Project
from tests.support.rollbacks import old_release
from tests.support.schema import schema
from tests.support.sql import column, execute, query

pytestmark = only_postgresql

SETTINGS = """
from tests.settings import *

INSTALLED_APPS = [*{apps!r}, "django.contrib.postgres", "tests.shop"]
for database in DATABASES.values():
    database["ENGINE"] = {engine!r}
"""
MIGRATION = """
from django.db import migrations, models
{imports}

class Migration(migrations.Migration):
    dependencies = {dependencies!r}
    operations = [{operations}]
"""
CREATE_BOOK = """
    migrations.CreateModel("Book", [
        ("id", models.BigAutoField(primary_key=True)),
        ("title", models.CharField(max_length=20)),
        ("pages", models.IntegerField(null=True)),
    ])
"""
LOG_DDL_IN_SPY_STATEMENTS = """
    CREATE SCHEMA IF NOT EXISTS spy;
    CREATE TABLE spy.statements (sql text);
    CREATE FUNCTION spy.record() RETURNS event_trigger LANGUAGE plpgsql
        AS $$BEGIN INSERT INTO spy.statements VALUES (current_query()); END$$;
    CREATE EVENT TRIGGER record ON ddl_command_end EXECUTE FUNCTION spy.record()
"""


@dataclass(frozen=True)
class Engine:
    """A backend, and a field for which its schema editor builds an index.

    ``has_own_sql`` means that it doesn't use Django's statement for the index, so the
    index can't be built online.
    """

    path: str
    imports: str
    indexed_field: str
    has_own_sql: bool = False


ENGINES = {
    "django-postgres-extra": Engine(
        "psqlextra.backend",
        "from psqlextra.fields import HStoreField",
        'HStoreField(null=True, uniqueness=["en"])',
        has_own_sql=True,
    ),
    "postgis": Engine(
        "django.contrib.gis.db.backends.postgis",
        "from django.contrib.gis.db.models import PointField",
        "PointField(null=True)",
    ),
}


class BackendSite:
    """A project whose commands run in separate processes, with a given backend.

    Migrations are source text, because the test's own process doesn't load the backend.
    """

    def __init__(self, project: Project, engine: Engine) -> None:
        self.project = project
        self.engine = engine
        self.log = project.folder / "log"
        self.dependencies: list[tuple[str, str]] = []
        for module, apps in {"with_syzygy": ["syzygy"], "without_syzygy": []}.items():
            source = SETTINGS.format(apps=apps, engine=engine.path)
            (project.folder / f"{module}.py").write_text(source)

    def add(self, *operations: str) -> None:
        """Write the next migration."""
        name = f"{len(self.dependencies) + 1:04}_step"
        source = MIGRATION.format(
            imports=self.engine.imports,
            dependencies=self.dependencies[-1:],
            operations=", ".join(operations),
        )
        self.project.write("shop", name, source)
        self.dependencies.append(("shop", name))

    def create_large_table(self) -> None:
        self.add(CREATE_BOOK)
        self.migrate()
        execute(
            "INSERT INTO shop_book (title, pages) "
            "SELECT n, n FROM generate_series(1, 30000) n"
        )

    def start(self, *arguments: str, settings: str = "with_syzygy") -> Process:
        self.log.write_text("")
        environment = self.project.environment(DJANGO_SETTINGS_MODULE=settings)
        return self.project.processes.start(
            "migrate", *arguments, environment=environment, outputs=(self.log, self.log)
        )

    def migrate(self, *arguments: str, settings: str = "with_syzygy") -> str:
        assert self.start(*arguments, settings=settings).end() == 0, (
            self.log.read_text()
        )
        return self.log.read_text()


only_django_5 = pytest.mark.skipif(
    django.VERSION >= (6,), reason="django-postgres-extra requires an earlier Django."
)


@pytest.fixture(
    params=[pytest.param("django-postgres-extra", marks=only_django_5), "postgis"]
)
def large_site(
    request: pytest.FixtureRequest, project: Project, database: None
) -> BackendSite:
    """Return a project with 30,000 books (title and pages), for each backend."""
    if request.param == "django-postgres-extra":
        require_module("psqlextra")
    elif not query("SELECT 1 FROM pg_available_extensions WHERE name = 'postgis'"):
        leave_out("PostGIS")
    site = BackendSite(project, ENGINES[request.param])
    site.create_large_table()
    return site


def test_writers_do_not_queue_behind_a_migration(large_site: BackendSite) -> None:
    """While the migration waits for a long report, an insert still gets through.

    large_site has 30,000 books, and starts migrate in a separate process. The new field
    is one that its backend indexes, such as a PointField on PostGIS.
    """
    large_site.add(
        f'migrations.AddField("Book", "extra", {large_site.engine.indexed_field})'
    )
    with closing(connection.copy()) as report, report.cursor() as cursor:
        cursor.execute("BEGIN; SELECT count(*) FROM shop_book")
        process = large_site.start("--pre-deploy")
        wait_until(
            lambda: (
                "Waiting for a lock" in large_site.log.read_text() or process.is_over()
            )
        )
        execute(
            "SET lock_timeout = '30s'; INSERT INTO shop_book (title) VALUES ('new')"
        )
        assert not process.is_over(), large_site.log.read_text()
    assert process.end() == 0, large_site.log.read_text()


def test_large_table_changes_online_and_ends_as_with_django(
    large_site: BackendSite,
) -> None:
    """Indexes are built concurrently, unless the backend uses its own SQL for one.

    large_site has 30,000 books, and runs commands in separate processes. Its
    indexed_field is a PointField on PostGIS, whose index is concurrent. On
    django-postgres-extra (has_own_sql), it's an HStoreField with a unique key, whose
    index isn't concurrent, so the plan warns about the lock.
    """
    large_site.add(
        'migrations.AddIndex("Book", models.Index(fields=["title"], name="by_title"))'
    )
    large_site.add(
        f'migrations.AddField("Book", "extra", {large_site.engine.indexed_field})'
    )
    large_site.add(
        'migrations.AlterField("Book", "pages", models.BigIntegerField(null=True))'
    )
    find_file = "SELECT pg_relation_filenode('shop_book')"
    file = query(find_file)
    before = schema()
    plan = large_site.migrate("--plan", "--verbosity", "2")
    assert schema() == before

    execute(LOG_DDL_IN_SPY_STATEMENTS)
    try:
        large_site.migrate("--pre-deploy")
        large_site.migrate("--wait", "0")
        indexes = query(
            "SELECT sql FROM spy.statements WHERE sql ~ '^CREATE.* INDEX .*shop_book'"
        )
    finally:
        execute("DROP SCHEMA spy CASCADE")

    title_index, extra_index = (sql for (sql,) in indexes)
    assert " CONCURRENTLY " in title_index
    assert (" CONCURRENTLY " not in extra_index) == large_site.engine.has_own_sql
    assert (
        "shop_book is locked while it is scanned" in plan
    ) == large_site.engine.has_own_sql
    assert query(find_file) == file  # It wasn't rewritten.
    large_site.migrate(
        "--database", "other", "--skip-checks", settings="without_syzygy"
    )
    assert schema() == schema("other")


@pytest.mark.parametrize("large_site", ["postgis"], indirect=True)
def test_conversion_of_the_backend_is_not_replaced_by_a_cast(
    large_site: BackendSite,
) -> None:
    """PostGIS makes a point three-dimensional with its own USING expression."""
    large_site.add(
        'migrations.AddField("Book", "place", '
        "PointField(null=True, spatial_index=False))"
    )

    large_site.migrate()
    execute("UPDATE shop_book SET place = 'SRID=4326;POINT(1 2)' WHERE id = 1")
    field = "PointField(null=True, spatial_index=False, dim=3)"
    large_site.add(f'migrations.AlterField("Book", "place", {field})')
    # The old release's points would be rejected.
    assert large_site.start("--pre-deploy").end() == 1
    assert "Alter field place" in large_site.log.read_text()

    assert "with its own expression" in large_site.migrate()
    assert query("SELECT ST_AsText(place) FROM shop_book WHERE id = 1") == [
        ("POINT Z (1 2 0)",)
    ]


@pytest.mark.parametrize("large_site", ["postgis"], indirect=True)
@pytest.mark.parametrize("options", ["", "geography=True"])
def test_point_is_renamed_by_a_conversion(
    large_site: BackendSite, options: str
) -> None:
    """Field a becomes b, and tiny moves of a point are copied in both directions.

    Three books start at latitude 2. After pre-deploy, the old release moves the second
    and the new release moves the third. Both moves survive the rollout and a rollback.
    """
    field = f"PointField(null=True, {options})"
    large_site.add(f'migrations.AddField("Book", "a", {field})')

    large_site.migrate()
    execute("DELETE FROM shop_book WHERE id > 3")
    execute("UPDATE shop_book SET a = 'SRID=4326;POINT(1 2)'")
    imports = (
        f"{large_site.engine.imports}\nfrom syzygy.operations import ConvertFields"
    )
    large_site.engine = replace(large_site.engine, imports=imports)
    large_site.add(
        f'migrations.AddField("Book", "b", {field})',
        'ConvertFields("Book", {"b": models.F("a")}, {"a": models.F("b")})',
        'migrations.RemoveField("Book", "a")',
    )
    large_site.migrate("--pre-deploy")
    execute("UPDATE shop_book SET a = 'SRID=4326;POINT(1 2.00000000001)' WHERE id = 2")
    execute("UPDATE shop_book SET b = 'SRID=4326;POINT(1 2.00000000002)' WHERE id = 3")
    latitudes = [2, 2.00000000001, 2.00000000002]
    assert column("ST_Y(a::geometry)") == latitudes

    large_site.migrate()
    assert column("ST_Y(b::geometry)") == latitudes

    large_site.migrate("--pre-deploy", "--rollback-to", old_release())
    large_site.migrate("--rollback-to", old_release())

    assert column("ST_Y(a::geometry)") == latitudes


@pytest.mark.parametrize("large_site", ["postgis"], indirect=True)
def test_rehearsal_has_values_for_each_geometry(large_site: BackendSite) -> None:
    """Book gets a field of each type, and rehearse doesn't have to skip any of them."""
    kinds = ["Point", "LineString", "Polygon"]
    kinds += [f"Multi{kind}" for kind in kinds]
    kinds += ["Geometry", "GeometryCollection"]
    fields = [f"{kind}Field(null=True)" for kind in kinds]
    fields += [
        "PolygonField(null=True, dim=3)",
        "PointField(null=True, geography=True)",
    ]
    large_site.engine = replace(
        large_site.engine, imports="from django.contrib.gis.db import models as gis"
    )
    large_site.add(
        *(
            f'migrations.AddField("Book", "shape_{number}", gis.{field})'
            for number, field in enumerate(fields)
        )
    )

    output = large_site.project.run(
        "rehearse", DJANGO_SETTINGS_MODULE="with_syzygy"
    ).stdout

    assert "old and new release: no problems" in output
    assert "Not " not in output


@pytest.mark.slow
@pytest.mark.parametrize("large_site", ["postgis"], indirect=True)
def test_backfill_stores_each_shape_as_save_does(large_site: BackendSite) -> None:
    """Book 1 gets its values from save(), 2 from a function, and 3 from a constant.

    The shapes are in another coordinate system than the fields, so they're transformed.
    """
    shapes = {
        "PointField": "POINT(1000 2000)",
        "LineStringField": "LINESTRING(0 0, 1000 2000)",
        "PolygonField": "POLYGON((0 0, 0 1000, 1000 0, 0 0))",
        "MultiPointField": "MULTIPOINT(1000 2000)",
        "MultiLineStringField": "MULTILINESTRING((0 0, 1000 2000))",
        "MultiPolygonField": "MULTIPOLYGON(((0 0, 0 1000, 1000 0, 0 0)))",
        "GeometryField": "POINT(1000 2000)",
        "GeometryCollectionField": "GEOMETRYCOLLECTION(POINT(1000 2000))",
    }
    imports = """
from django.contrib.gis.db import models as gis
from django.contrib.gis.geos import GEOSGeometry
from syzygy.operations import Backfill

def save(name, value):
    def code(apps, editor):
        book = apps.get_model("shop", "Book").objects.get(pk=1)
        setattr(book, name, value)
        book.save()
    return migrations.RunPython(code)
"""
    large_site.engine = replace(large_site.engine, imports=imports)
    execute("DELETE FROM shop_book WHERE id > 3")
    additions, writes = [], []
    for kind, shape in shapes.items():
        field = f'"Book", "{kind.lower()}"'
        value = f'GEOSGeometry("{shape}", srid=3857)'
        additions.append(f"migrations.AddField({field}, gis.{kind}(null=True))")
        writes += [
            f'save("{kind.lower()}", {value})',
            f"Backfill({field}, from_row=lambda book: {value}, where=models.Q(pk=2))",
            f"Backfill({field}, {value}, where=models.Q(pk=3))",
        ]
    large_site.add(*additions)
    large_site.add(*writes)
    with large_site.project.path("shop", "0003_step").open("a") as file:
        file.write("    atomic = False\n")

    large_site.migrate()

    for kind in shapes:
        saved, *backfilled = column(kind)
        assert saved is not None
        assert backfilled == [saved, saved], kind


def test_wait_sees_the_old_release(large_site: BackendSite) -> None:
    """The old release keeps reading the column, so --wait gives up on dropping it."""
    execute("CREATE EXTENSION pg_stat_statements")
    large_site.add('migrations.RemoveField("Book", "pages")')

    process = large_site.start("--wait", "2")
    wait_until(
        lambda: query("SELECT pages FROM shop_book LIMIT 1") and process.is_over()
    )
    assert process.end() == 1
    assert "shop_book.pages is still in use" in large_site.log.read_text()


# Two ways for a schema editor to build an index outside the migration's transaction.
EDITOR_WITHOUT_TRANSACTION = """
    def __init__(self, connection, collect_sql=False, atomic=True):
        super().__init__(connection, collect_sql, atomic=False)

    def add_index(self, model, index):
        super().add_index(model, index, concurrently=True)
"""
EDITOR_THAT_INTERRUPTS_THE_TRANSACTION = """
    def add_index(self, model, index):
        if self.atomic_migration:
            self.atomic.__exit__(None, None, None)
        super().add_index(model, index, concurrently=True)
        if self.atomic_migration:
            self.atomic.__enter__()
"""
OWN_BACKEND = """
from django.db.backends.postgresql import base, schema

class Editor(schema.DatabaseSchemaEditor):
{methods}

class DatabaseWrapper(base.DatabaseWrapper):
    SchemaEditorClass = Editor
"""


@pytest.mark.parametrize(
    ("methods", "more_settings"),
    [
        (EDITOR_WITHOUT_TRANSACTION, ""),
        (EDITOR_THAT_INTERRUPTS_THE_TRANSACTION, "MIGRATION_LOCK_TIMEOUT = None"),
    ],
    ids=["without-transaction", "between-transactions"],
)
def test_backend_with_its_own_online_ddl_opts_out(
    project: Project, database: None, methods: str, more_settings: str
) -> None:
    """The backend's schema editor builds every index concurrently by itself.

    With MIGRATION_ONLINE_DDL = False, Syzygy leaves that to it and doesn't warn.
    """
    (project.folder / "own_backend").mkdir()
    (project.folder / "own_backend" / "base.py").write_text(
        OWN_BACKEND.format(methods=methods)
    )
    site = BackendSite(project, Engine("own_backend", imports="", indexed_field=""))
    with (project.folder / "with_syzygy.py").open("a") as settings:
        settings.write(f"MIGRATION_ONLINE_DDL = False\n{more_settings}")
    site.create_large_table()
    index = 'models.Index(fields=["title"], name="by_title")'
    site.add(
        f'migrations.AddIndex("Book", {index})',
        'migrations.AddField("Book", "stock", models.IntegerField(default=1))',
    )

    plan = site.migrate("--pre-deploy", "--plan", "--verbosity", "2")
    assert 'CREATE INDEX CONCURRENTLY "by_title"' in plan
    assert not find_warnings(plan)
    site.migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title) VALUES ('by the old release')")
    site.migrate("--wait", "0")

    site.migrate("--database", "other", "--skip-checks", settings="without_syzygy")
    assert schema() == schema("other")


@pytest.mark.slow
@pytest.mark.parametrize("large_site", ["postgis"], indirect=True)
def test_rehearsal_gets_the_extension_of_the_backend(large_site: BackendSite) -> None:
    """No migration creates the extension, because the PostGIS backend does that."""
    large_site.add('migrations.AddField("Book", "place", PointField(null=True))')
    large_site.migrate()
    large_site.add('migrations.AddField("Book", "shelf", PointField(null=True))')

    result = large_site.project.run("rehearse", "--settings", "with_syzygy")

    assert result.stdout.endswith("No problems found.\n"), result.stderr
