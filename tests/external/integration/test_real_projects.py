"""Check that real projects end up with the same database with and without Syzygy.

These tests need PostgreSQL. The projects require different versions of Django, so each
has its own tox environment, such as ``real-project-wagtail``. A project's tests only
run where it's installed.
"""

import os
import re
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path
from textwrap import dedent

import pytest
from django.db import connections

from tests.settings import DATABASES, VENDOR
from tests.support import ROOT
from tests.support.databases import empty_database
from tests.support.real_projects import (
    ACCEPTED_COPIES,
    COMMON_SETTINGS,
    OSCAR_SETTINGS,
    PRETALX_SETTINGS,
    PRETIX_SETTINGS,
    RELEASED_APPS,
    WAGTAIL_SETTINGS,
)
from tests.support.schema import JOURNAL, snapshot

pytestmark = [
    pytest.mark.skipif(
        VENDOR != "postgresql", reason="The rows are compared as jsonb."
    ),
    pytest.mark.usefixtures("database"),
]

# The last migration of each app in Wagtail 6.0.
WAGTAIL_6_0 = [
    "simple_translation.0001_initial",
    "wagtailadmin.0003_admin_managed",
    "wagtailcore.0091_remove_revision_submitted_for_moderation",
    "wagtaildocs.0012_uploadeddocument",
    "wagtailembeds.0009_embed_cache_until",
    "wagtailforms.0005_alter_formsubmission_form_data",
    "wagtailimages.0025_alter_image_file_alter_rendition_file",
    "wagtailredirects.0008_add_verbose_name_plural",
    "wagtailsearch.0008_remove_query_and_querydailyhits_models",
    "wagtailsearchpromotions.0007_searchpromotion_external_link_text_and_more",
    "wagtailusers.0012_userprofile_theme",
]

# Random UUIDs and the current time differ from run to run. The values that
# tests.support.old_release writes match neither pattern.
RANDOM_UUID = re.compile(
    r"[0-9a-f]{8}-[0-9a-f]{4}-4[0-9a-f]{3}-[0-9a-f]{4}-[0-9a-f]{12}"
)
# pretix creates a user, with a salted password and random tokens.
RANDOM_SECRET = re.compile(r'(?:(?<=password": ")|(?<=_token": "))[^"]+')
SALTED_HASH = re.compile(r'pbkdf2_sha256\$[^"]+')
CURRENT_TIME = re.compile(r"20[2-9]\d-\d\d-\d\dT[\d:.+]+")
# The IDs in these tables depend on when "migrate" sends post_migrate.
FILLED_BY_SIGNAL = {"auth_permission", "django_content_type"}

# The code in an error message that accepts a migration's stage, or a known loss.
SUGGESTED_SETTING = re.compile(
    r"\n((?: +from .*\n)? +MIGRATION_(?:STAGES_FALLBACK|IGNORED_CHECKS) \|?= [^}]*})"
)


class Installation:
    """A project that uses one of the test databases as its default database."""

    def __init__(self, directory: Path, alias: str, settings: str) -> None:
        self.directory = directory
        self.alias = alias
        databases = {"default": DATABASES[alias]}
        directory.mkdir()
        (directory / "settings.py").write_text(
            f"{COMMON_SETTINGS}{settings}\nDATABASES = {databases!r}\n"
        )

    def run(self, module: str, *arguments: str) -> None:
        """Run a module in a new process, so that plain Django never imports Syzygy."""
        environment = {
            **os.environ,
            "DJANGO_SETTINGS_MODULE": "settings",
            "PYTHONPATH": str(ROOT),
        }
        process = subprocess.run(
            [sys.executable, "-m", module, *arguments],
            cwd=self.directory,
            env=environment,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            check=False,
        )
        # If the test fails, pytest shows the output.
        sys.stdout.write(process.stdout)
        process.check_returncode()

    def migrate(self, *options: str) -> None:
        self.run("django", "migrate", *options)

    def pre_deploy_as_advised(self, *options: str) -> None:
        """Run ``--pre-deploy``. If it's refused, paste its settings and rerun it."""
        try:
            self.migrate("--pre-deploy", *options)
        except subprocess.CalledProcessError as error:
            if "Nothing was applied." not in error.stdout:
                raise
            with (self.directory / "settings.py").open("a") as file:
                for code in SUGGESTED_SETTING.findall(error.stdout):
                    file.write(f"{dedent(code)}\n")
            self.migrate("--pre-deploy", *options)

    def measure_migrate(self) -> float:
        """Run ``migrate`` and return the CPU time that it took, in seconds."""
        before = os.times()
        self.migrate()
        after = os.times()
        user_seconds = after.children_user - before.children_user
        return user_seconds + after.children_system - before.children_system

    def schema(self) -> list[str]:
        """Return the definitions of the tables, and the applied migrations."""
        return snapshot(self.alias)

    def rows(self, old_values: str = "") -> dict[str, list[str]]:
        """Return each table's rows as JSON, without the values that vary by run.

        A value that occurs in the text ``old_values`` isn't masked.
        """
        return {
            table: sorted(mask(row, old_values) for row in rows)
            for table, rows in self.unmasked_rows().items()
        }

    def unmasked_rows(self) -> dict[str, list[str]]:
        """Return each table's rows as JSON."""
        connection = connections[self.alias]
        tables = [
            name
            for name in connection.introspection.table_names()
            if name not in JOURNAL
        ]
        # The migrations may be applied in another order. schema() has their names.
        tables.remove("django_migrations")
        rows_by_table = {}
        with connection.cursor() as cursor:
            for table in tables:
                cursor.execute(f'SELECT to_jsonb(t)::text FROM "{table}" AS t')
                rows_by_table[table] = [row for (row,) in cursor.fetchall()]
        return rows_by_table


def mask(row: str, old_values: str) -> str:
    def replace(match: re.Match[str]) -> str:
        return match[0] if match[0] in old_values else "<varies by run>"

    for pattern in (RANDOM_UUID, RANDOM_SECRET, SALTED_HASH, CURRENT_TIME):
        row = pattern.sub(replace, row)
    return row


def mask_key_names(schema: list[str]) -> list[str]:
    """Remove the suffix that Django omits when it alters the target of a foreign key.

    The last operation names the constraint, and Syzygy may apply them out of order.
    """
    return sorted(
        re.sub(r"_fk\w* FOREIGN KEY", " FOREIGN KEY", line) for line in schema
    )


def install_twice(directory: Path, settings: str) -> tuple[Installation, Installation]:
    """Return a project with plain Django, and the same project with Syzygy."""
    plain = Installation(directory / "plain", "other", settings)
    settings_with_syzygy = f'{settings}\nINSTALLED_APPS = ["syzygy", *INSTALLED_APPS]'
    with_syzygy = Installation(
        directory / "with_syzygy", "default", settings_with_syzygy
    )
    return plain, with_syzygy


def copy_database(source: str, target: str) -> None:
    """Replace the database of one alias with a copy of another."""
    source_name = DATABASES[source]["NAME"]
    target_name = DATABASES[target]["NAME"]
    connections.close_all()
    with connections[target]._nodb_cursor() as cursor:
        cursor.execute(f"DROP DATABASE {target_name} WITH (FORCE)")
        cursor.execute(f"CREATE DATABASE {target_name} TEMPLATE {source_name}")


def only_with(module: str) -> pytest.MarkDecorator:
    return pytest.mark.skipif(not find_spec(module), reason="It isn't installed.")


each_project = pytest.mark.parametrize(
    ("module", "settings_source"),
    [
        pytest.param(
            "wagtail", WAGTAIL_SETTINGS, id="wagtail", marks=only_with("wagtail")
        ),
        pytest.param("oscar", OSCAR_SETTINGS, id="oscar", marks=only_with("oscar")),
        pytest.param(
            "pretalx", PRETALX_SETTINGS, id="pretalx", marks=only_with("pretalx")
        ),
        pytest.param("pretix", PRETIX_SETTINGS, id="pretix", marks=only_with("pretix")),
    ],
)


@each_project
def test_each_advised_split_passes_the_checks(
    module: str, settings_source: str, tmp_path: Path
) -> None:
    """Split each of a real project's mixed migrations as the error message suggests.

    The script in ``tests/support/splits.py`` fails if a resulting file is rejected.
    """
    _, with_syzygy = install_twice(tmp_path, settings_source)

    # "pytest -s" shows the figures.
    with_syzygy.run("tests.support.splits", module)


@each_project
def test_whole_history_gives_the_same_database_as_plain_django(
    module: str, settings_source: str, tmp_path: Path
) -> None:
    plain, with_syzygy = install_twice(tmp_path, settings_source)

    own_seconds = with_syzygy.measure_migrate()
    plain_seconds = plain.measure_migrate()
    # "pytest -s" shows this. It isn't asserted, since the machine may be busy.
    sys.stdout.write(f"{module}: {own_seconds:.1f} s / {plain_seconds:.1f} s of CPU\n")

    assert with_syzygy.schema() == plain.schema()
    assert with_syzygy.rows() == plain.rows()


@only_with("wagtail")
def test_wagtail_6_0_keeps_serving_during_its_upgrade(tmp_path: Path) -> None:
    """Wagtail 6.0 is upgraded to the installed version, with and without Syzygy.

    "install" applies the migrations up to 6.0, and "serve" uses that version's models
    to read and write rows.
    """
    plain, with_syzygy = install_twice(tmp_path, WAGTAIL_SETTINGS)
    plain.run("tests.support.old_release", "install", *WAGTAIL_6_0)
    plain.run("tests.support.old_release", "serve", *WAGTAIL_6_0)
    copy_database(source=plain.alias, target=with_syzygy.alias)
    old_schema = with_syzygy.schema()

    with_syzygy.migrate("--pre-deploy")
    assert with_syzygy.schema() != old_schema
    with_syzygy.run("tests.support.old_release", "serve", *WAGTAIL_6_0)
    with_syzygy.migrate()

    # With plain Django, the old release has to write the same rows before the
    # migrations.
    plain.run("tests.support.old_release", "serve", *WAGTAIL_6_0)
    plain.migrate()

    assert with_syzygy.schema() == plain.schema()
    assert with_syzygy.rows() == plain.rows()


def upgrade_with_django(module: str, plain: Installation, copy: Installation) -> None:
    """Install an early release with rows, copy its database, and upgrade the original.

    A data migration may fail on generated rows, such as text that should be JSON. The
    upgrade then starts again, from the release that has this migration.
    """
    failed: list[str] = []
    while True:
        plain.run("tests.support.first_release", module, *failed)
        copy_database(source=plain.alias, target=copy.alias)
        try:
            plain.migrate("--skip-checks")
        except subprocess.CalledProcessError as error:
            *_, migration = re.findall(r"Applying (\w+\.\w+)", error.stdout)
            failed.append(migration)
            empty_database(plain.alias)
        else:
            return


@pytest.mark.parametrize(
    "module", [pytest.param(name, marks=only_with(name)) for name in RELEASED_APPS]
)
def test_released_app_is_upgraded_in_both_stages(module: str, tmp_path: Path) -> None:
    """Upgrade a package from an early release, with rows, and compare with Django."""
    ignored = {name: ["copy-then-drop"] for name in ACCEPTED_COPIES.get(module, [])}
    settings = f"{RELEASED_APPS[module]}MIGRATION_IGNORED_CHECKS = {ignored!r}\n"
    plain, with_syzygy = install_twice(tmp_path, settings)
    upgrade_with_django(module, plain, copy=with_syzygy)
    old_schema = with_syzygy.schema()
    old_values = str(with_syzygy.unmasked_rows())

    # The apps' checks ask for settings that only requests need.
    with_syzygy.pre_deploy_as_advised("--skip-checks")
    with_syzygy.migrate("--skip-checks", "--wait=0")

    assert plain.schema() != old_schema
    assert mask_key_names(with_syzygy.schema()) == mask_key_names(plain.schema())
    rows = with_syzygy.rows(old_values)
    expected_rows = plain.rows(old_values)
    for table in sorted(expected_rows.keys() - FILLED_BY_SIGNAL):
        assert rows[table] == expected_rows[table], table
