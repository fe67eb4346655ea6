"""The steps under 3.0.0's "What you have to do" in ``CHANGELOG.rst`` work as written.

Each test meets a break, follows the step, and looks at the result. The steps that
aren't here are followed by the tests of the check or command that they're about.
"""

import json
import logging
import subprocess
from collections.abc import Iterator
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import pytest
from django.apps import apps
from django.contrib.contenttypes.fields import GenericForeignKey
from django.core.management import CommandError, call_command
from django.db import IntegrityError, connection, connections, migrations, models
from django.db.migrations.loader import MigrationLoader
from django.db.migrations.questioner import MigrationQuestioner
from django.db.models import IntegerField

import syzygy.exceptions
import syzygy.operations
from syzygy import Stage
from syzygy.autodetector import MigrationAutodetector
from syzygy.exceptions import Refused
from syzygy.signals import post_step
from tests.support.books import Books
from tests.support.clusters import Clusters, server
from tests.support.commands import migrate, refusal, roll_out, run
from tests.support.diagnostics import find_codes, refused_with
from tests.support.fields import char
from tests.support.makemigrations import make
from tests.support.marks import is_mariadb, only_mysql, only_postgresql, only_servers
from tests.support.plugin import require_program
from tests.support.relations import create
from tests.support.repository import commit, git
from tests.support.rollbacks import old_release, without
from tests.support.servers import free_port
from tests.support.sql import applied, column, execute, query
from tests.support.third_party import set_third_party

pytestmark = pytest.mark.slow

CLEAR_NEGATIVE_PAGES = migrations.RunSQL(
    "UPDATE shop_book SET pages = 0 WHERE pages < 0", reverse_sql=""
)


@pytest.fixture
def repository(books: Books) -> None:
    """Work in an empty Git repository, on the branch "main"."""
    require_program("git")
    books.monkeypatch.chdir(books.project.folder)
    git("init", "--initial-branch=main")


@pytest.fixture
def two_clusters(books: Books, clusters: Clusters) -> Clusters:
    """Let ``books`` add migrations after the one that ``clusters`` has written."""
    books.count = 1
    return clusters


@pytest.fixture
def generic_key(books: Books, settings: Any) -> Iterator[None]:
    """Install content types, and a model that has a ``GenericForeignKey``."""
    settings.INSTALLED_APPS = [*settings.INSTALLED_APPS, "django.contrib.contenttypes"]

    class Comment(models.Model):
        content_type = models.ForeignKey("contenttypes.ContentType", models.DO_NOTHING)
        object_id = models.IntegerField()
        target = GenericForeignKey()

        class Meta:
            app_label = "press"
            managed = False

    yield
    del apps.all_models["press"]["comment"]
    apps.clear_cache()


def strip_titles(apps: Any, editor: Any) -> None:
    for book in apps.get_model("shop", "Book").objects.all():
        book.title = book.title.strip()
        book.save(update_fields=["title"])


def strip_locked_titles(apps: Any, editor: Any) -> None:
    for book in apps.get_model("shop", "Book").objects.select_for_update():
        book.title = book.title.strip()
        book.save(update_fields=["title"])


@pytest.mark.usefixtures("repository")
def test_check_migrations_in_ci_predicts_a_refusal_that_check_misses(
    books: Books,
) -> None:
    books.deploy("'Emma', 474", "'Kim', -1", pages=IntegerField())
    commit()
    books.add(CLEAR_NEGATIVE_PAGES)

    assert "no issues" in run("check", "--tag=syzygy")
    report = run("check_migrations", "--since", "main", status=1)
    assert find_codes(report, "error") == ["undeclared-stage"]
    assert find_codes(refusal(), "error") == ["undeclared-stage"]

    books.correct(CLEAR_NEGATIVE_PAGES, stage=Stage.POST_DEPLOY)

    run("check_migrations", "--since", "main")
    migrate("--pre-deploy")
    books.insert(title="Old", pages=-2)
    migrate()
    assert column("pages") == [474, 0, 0]


@pytest.mark.parametrize(
    ("setting", "stage", "pages"),
    [
        ("MIGRATION_STAGES_OVERRIDE", Stage.POST_DEPLOY, [474, 0, 0]),
        # A fallback doesn't move the repair, so it misses the old release's last row.
        ("MIGRATION_STAGES_FALLBACK", Stage.PRE_DEPLOY, [474, 0, -2]),
    ],
    ids=["override", "fallback"],
)
def test_deployed_database_shows_that_a_packages_upgrade_needs_an_entry(
    books: Books, settings: Any, setting: str, stage: Stage, pages: list[int]
) -> None:
    set_third_party(books.monkeypatch, lambda app: app == "shop")
    books.deploy("'Emma', 474", "'Kim', -1", pages=IntegerField())
    books.add(CLEAR_NEGATIVE_PAGES, name="repair")

    assert "no issues" in run("check", "--tag=syzygy")
    for output in (run("check_migrations", status=1), refusal()):
        assert find_codes(output, "error") == ["undeclared-stage"]

    setattr(settings, setting, {"shop.0002_repair": stage})

    run("check_migrations")
    migrate("--pre-deploy")
    books.insert(title="Old", pages=-2)
    migrate()
    assert column("pages") == pages


@only_servers
def test_save_with_update_fields_is_deployed_once_it_locks_its_rows(
    books: Books,
) -> None:
    books.deploy("' Emma'")
    books.add(migrations.RunPython(strip_titles), stage=Stage.POST_DEPLOY)
    assert find_codes(refusal(), "error") == ["stale-save"]

    fixed = migrations.RunPython(strip_locked_titles, atomic=True)
    books.correct(fixed, stage=Stage.POST_DEPLOY)

    roll_out()
    assert column("title") == ["Emma"]


@pytest.mark.usefixtures("generic_key")
def test_model_is_moved_once_its_content_type_error_is_ignored(books: Books) -> None:
    books.deploy("'Emma'", options={"db_table": "shop_book"})
    adopt = create("Book", {"db_table": "shop_book"}, title=char())
    books.project.add(
        "press",
        "0001_adopt",
        [migrations.SeparateDatabaseAndState(state_operations=[adopt])],
        dependencies=[("shop", "0001_step")],
    )
    forget = migrations.SeparateDatabaseAndState(
        state_operations=[migrations.DeleteModel("Book")]
    )
    dependencies = [("shop", "0001_step"), ("press", "0001_adopt")]
    books.add(forget, dependencies=dependencies)
    assert find_codes(refusal(), "error") == ["rename-content-type"]

    books.correct(forget, dependencies=dependencies, ignore="rename-content-type")

    roll_out()
    assert "[X] 0002_step" in run("showmigrations", "shop")
    assert column("title") == ["Emma"]


def test_database_behind_the_baseline_is_checked_and_then_deployed(
    books: Books, settings: Any
) -> None:
    """Only "default" is behind, since "other" has applied the repair."""
    books.deploy("'Emma', 474", "'Kim', -1", pages=IntegerField())
    books.add(CLEAR_NEGATIVE_PAGES)
    migrate("--database", "other")
    settings.MIGRATION_STAGES_BASELINE = {"shop": "0002_step"}

    run("check_migrations", "--database", "other")
    for output in (run("check_migrations", status=1), refusal()):
        assert find_codes(output, "error") == ["undeclared-stage"]

    books.correct(CLEAR_NEGATIVE_PAGES, stage=Stage.POST_DEPLOY)

    run("check_migrations")
    roll_out()
    assert column("pages") == [474, 0]


def test_second_rollback_command_exits_with_1_until_the_rows_are_fixed(
    books: Books,
) -> None:
    books.deploy("'Emma', '978'", isbn=char(unique=True))
    books.add(migrations.AlterField("Book", "isbn", char()))
    books.add(migrations.AddField("Book", "pages", IntegerField(null=True)))
    roll_out()
    execute("INSERT INTO shop_book (title, isbn) VALUES ('Kim', '978')")
    old = old_release()
    migrate("--pre-deploy", "--rollback-to", old)
    installed = {"SYZYGY_TEST_APPS": "syzygy tests.shop tests.press"}

    failed = books.project.run("migrate", "--rollback-to", old, **installed)
    assert failed.returncode == 1
    assert "the old schema isn't back" in failed.stderr
    assert "pages" not in books.column_names()  # Its other steps have run.

    execute("UPDATE shop_book SET isbn = '979' WHERE title = 'Kim'")

    rerun = books.project.run("migrate", "--rollback-to", old, **installed)
    assert rerun.returncode == 0, rerun.stderr
    assert column("isbn") == ["978", "979"]
    with pytest.raises(IntegrityError):
        execute("INSERT INTO shop_book (title, isbn) VALUES ('Copy', '978')")


def test_replaced_release_is_deployed_again_by_starting_with_pre_deploy(
    books: Books,
) -> None:
    books.deploy("'Emma', 474", pages=IntegerField())
    books.add(migrations.RemoveField("Book", "pages"))
    migrate("--pre-deploy")
    with without(books, "shop.0002_step"):
        roll_out()  # The old code replaces the new release.
    with refused_with("called-off"):
        migrate()
    assert column("pages") == [474]

    migrate("--pre-deploy")

    execute("INSERT INTO shop_book (title) VALUES ('New')")
    migrate()
    assert column("title") == ["Emma", "New"]
    assert "pages" not in books.column_names()


def test_quorum_of_clusters_on_this_version_meets(
    books: Books, two_clusters: Clusters
) -> None:
    """A cluster on an earlier version isn't counted, as if it had never started."""
    books.deploy("'Emma', 474", pages=IntegerField())
    add_one = migrations.RunSQL("UPDATE shop_book SET pages = pages + 1", "")
    books.add(add_one, stage=Stage.POST_DEPLOY)
    migrate("--pre-deploy")
    run("migrate", "--quorum=2", "--quorum-timeout=0", status=3)
    assert column("pages") == [474]

    both = [two_clusters.start("--quorum=2", "--quorum-timeout=30") for _ in range(2)]

    assert [cluster.end() for cluster in both] == [0, 0]
    assert column("pages") == [475]


def test_quorum_meets_with_another_cache_alias_and_a_smaller_size(
    books: Books, two_clusters: Clusters
) -> None:
    books.deploy("'Emma', -1", pages=IntegerField())
    books.add(CLEAR_NEGATIVE_PAGES, stage=Stage.POST_DEPLOY)
    port = free_port()
    redis = {
        "BACKEND": "django_redis.cache.RedisCache",
        "LOCATION": f"redis://127.0.0.1:{port}",
    }
    herd = {**redis, "OPTIONS": {"CLIENT_CLASS": "django_redis.client.HerdClient"}}

    def start(option: str, alias: str) -> Any:
        backend = "syzygy.quorum.backends.cache.CacheQuorum"
        return two_clusters.start(
            option,
            "--quorum-timeout=30",
            CACHES={"default": herd, "plain": redis},
            MIGRATION_QUORUM_BACKEND={"backend": backend, "alias": alias},
        )

    with server(port, "redis-server", "--save", "", "--port", str(port)):
        on_herd = start("--quorum=2", "default")
        too_large = start("--quorum=101", "plain")
        assert (on_herd.end(), too_large.end()) == (1, 2)
        assert "has no incr()" in on_herd.output
        assert "at most 100" in too_large.output
        assert column("pages") == [-1]

        both = [start("--quorum=2", "plain") for _ in range(2)]

        assert [cluster.end() for cluster in both] == [0, 0]
    assert column("pages") == [0]


def test_plan_option_replaces_the_plan_module(books: Books) -> None:
    books.deploy("'Emma', 474", pages=IntegerField(null=True))
    books.add(migrations.AddField("Book", "isbn", char(null=True)), name="add")
    books.add(migrations.RemoveField("Book", "pages"), name="remove")
    assert find_spec("syzygy.plan") is None

    plan = json.loads(migrate("--pre-deploy", "--plan", "--format=json"))

    assert plan["steps"][-1]["migration"] == "shop.0002_add"
    assert "shop.0003_remove" in str(plan["postponed"])
    assert applied() == ["0001"]
    migrate("--pre-deploy")
    assert applied() == ["0001", "0002"]
    assert column("pages") == [474]


def test_djangos_operations_replace_the_functions_that_made_them(books: Books) -> None:
    books.deploy("'Emma', 474", pages=IntegerField())
    assert not [name for name in vars(syzygy.operations) if name.endswith("_operation")]

    books.add(migrations.AddField("Book", "stock", IntegerField(default=5)))
    books.add(migrations.RemoveField("Book", "pages"))

    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title, pages) VALUES ('Old', 1)")
    execute("INSERT INTO shop_book (title, stock) VALUES ('New', 2)")
    migrate()
    assert column("stock") == [5, 5, 2]
    assert "pages" not in books.column_names()


def test_quorum_option_and_exception_replace_the_quorum_functions(
    books: Books,
) -> None:
    """One of two clusters runs a migration that fails, and the other hears of it."""
    with pytest.raises(ImportError):
        from syzygy.quorum import join_quorum  # noqa: F401
    assert not hasattr(syzygy.exceptions, "QuorumDisolved")
    books.deploy("'Emma', -1", pages=IntegerField())
    books.add(migrations.RunSQL("DELETE FROM missing", ""), stage=Stage.POST_DEPLOY)
    script = books.project.folder / "deploy.py"
    script.write_text("""
import django
from django.core.management import call_command

django.setup()
from syzygy.exceptions import QuorumDissolved

try:
    call_command("migrate", quorum=2, quorum_timeout=30, verbosity=0)
except QuorumDissolved:
    print("dissolved")
except django.db.Error:
    print("failed")
""")
    environment = books.project.environment(SYZYGY_TEST_APPS="syzygy tests.shop")
    logs = [books.project.folder / name for name in ("first.log", "second.log")]

    both = [
        books.project.processes.start(
            script=str(script), environment=environment, outputs=(log, log)
        )
        for log in logs
    ]

    assert [process.end() for process in both] == [0, 0]
    assert {log.read_text().split()[-1] for log in logs} == {"dissolved", "failed"}
    assert column("pages") == [-1]


def test_autodetector_is_imported_from_its_module_and_raises_refused(
    books: Books,
) -> None:
    books.deploy("'Emma', 474", pages=IntegerField())
    loader = MigrationLoader(None)
    renamed = loader.project_state()
    migrations.RenameField("Book", "pages", "length").state_forwards("shop", renamed)
    questioner = MigrationQuestioner({"ask_rename": True})
    detector = MigrationAutodetector(loader.project_state(), renamed, questioner)

    with pytest.raises(Refused, match="rename-field") as raised:
        detector.changes(loader.graph)

    assert raised.value.returncode == 3


def test_refused_is_caught_by_name_and_has_a_returncode(books: Books) -> None:
    books.deploy("'Emma', 474", pages=IntegerField())
    state = MigrationLoader(None).project_state()
    migrations.RenameField("Book", "pages", "length").state_forwards("shop", state)

    with pytest.raises(Refused, match='db_column="pages"') as raised:
        make(books.project, state)

    assert raised.value.returncode == 3
    assert not isinstance(raised.value, SystemExit)
    assert not hasattr(raised.value, "code")

    state.alter_field("shop", "book", "length", IntegerField(db_column="pages"), True)
    make(books.project, state)
    roll_out()
    assert column("pages") == [474]


def test_command_error_is_caught_instead_of_ambiguous_stage(books: Books) -> None:
    books.deploy("'Emma', 474", pages=IntegerField())
    books.add(migrations.RenameField("Book", "pages", "length"))
    assert not hasattr(syzygy.exceptions, "AmbiguousStage")
    assert "StageError" not in syzygy.exceptions.__all__

    with pytest.raises(CommandError, match="rename-field"):
        call_command("migrate", pre_deploy=True, verbosity=0)

    assert column("pages") == [474]


def test_command_error_is_caught_instead_of_ambiguous_plan(books: Books) -> None:
    books.deploy("'Emma', 474", pages=IntegerField())
    books.add(migrations.RemoveField("Book", "pages"))
    view = migrations.RunSQL("CREATE VIEW titles AS SELECT title FROM shop_book")
    books.add(view, stage=Stage.PRE_DEPLOY)
    assert not hasattr(syzygy.exceptions, "AmbiguousPlan")

    with pytest.raises(CommandError, match="ambiguous-plan"):
        call_command("migrate", pre_deploy=True, verbosity=0)

    assert column("pages") == [474]


def test_required_field_is_deployed_once_it_has_a_real_default(books: Books) -> None:
    books.deploy("'Emma'")
    books.add(migrations.AddField("Book", "pages", IntegerField(db_default=None)))
    assert find_codes(refusal(), "error") == ["nulls-not-filled"]

    books.correct(migrations.AddField("Book", "pages", IntegerField(db_default=7)))

    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title) VALUES ('Old')")
    execute("INSERT INTO shop_book (title, pages) VALUES ('New', 3)")
    migrate()
    assert column("pages") == [7, 7, 3]


@pytest.mark.usefixtures("repository")
def test_hook_that_skips_the_check_is_replaced(books: Books) -> None:
    books.deploy("'Emma'")
    commit()
    Path(".git/hooks").mkdir(exist_ok=True)
    hook = Path(".git/hooks/commit-msg")
    hook.write_text(
        "#!/bin/sh\n"
        "# >>> syzygy: written by insert_git_hooks. You can delete these lines.\n"
        "exit 0\n"
        "# <<< syzygy\n"
    )
    hook.chmod(0o755)
    books.add(migrations.RenameField("Book", "title", "name"))
    commit()
    git("reset", "--soft", "HEAD^")

    run("insert_git_hooks")

    assert "exit 0" not in hook.read_text()
    for name, value in books.project.environment().items():
        books.monkeypatch.setenv(name, value)
    with pytest.raises(subprocess.CalledProcessError) as raised:
        commit()
    assert b"error[rename-field]" in raised.value.stderr


def test_misspelled_comment_accepts_a_loss_until_it_is_deleted(books: Books) -> None:
    books.deploy("'Emma'")
    delete = migrations.RunSQL("DELETE FROM shop_book", "")
    books.add(delete, stage=Stage.POST_DEPLOY)
    path = books.project.path("shop", "0002_step")
    path.write_text(f"{path.read_text()}# Syzygy: ignore [emptied-table]\n")
    run("check_migrations")
    migrate("--pre-deploy", "--plan")

    books.correct(delete, stage=Stage.POST_DEPLOY)

    assert find_codes(refusal(), "error") == ["emptied-table"]
    assert column("title") == ["Emma"]


@only_mysql
@pytest.mark.parametrize(
    ("affected", "fixed"),
    [((8, 0, 40), (8, 0, 41)), ((8, 4, 3), (8, 4, 4)), ((9, 1, 0), (9, 2, 0))],
    ids=["8.0", "8.4", "9"],
)
def test_upgraded_mysql_allows_null_without_a_long_lock(
    books: Books, settings: Any, affected: tuple[int, ...], fixed: tuple[int, ...]
) -> None:
    if is_mariadb():
        pytest.skip("MariaDB doesn't have the bug.")
    get_version = "syzygy.database.backends.mysql.server.get_version"
    books.deploy("'Emma', 474", pages=IntegerField())
    books.count_as_large()
    settings.MIGRATION_LONG_LOCK_LIMIT = 0
    books.add(migrations.AlterField("Book", "pages", IntegerField(null=True)))
    books.monkeypatch.setattr(get_version, lambda _: affected)
    assert "Upgrade the server" in refusal()

    books.monkeypatch.setattr(get_version, lambda _: fixed)

    roll_out()
    execute("INSERT INTO shop_book (title, pages) VALUES ('New', NULL)")
    assert column("pages") == [474, None]


@only_mysql
def test_upgraded_mysql_runs_sql_that_insists_on_a_rebuild(books: Books) -> None:
    if is_mariadb():
        pytest.skip("MariaDB doesn't have the bug.")
    get_version = "syzygy.database.backends.mysql.server.get_version"
    books.deploy("'Emma', 474", pages=IntegerField())
    rebuild = "ALTER TABLE shop_book MODIFY pages int NULL, ALGORITHM=INPLACE"
    books.add(migrations.RunSQL(rebuild), stage=Stage.PRE_DEPLOY)
    books.monkeypatch.setattr(get_version, lambda _: (8, 4, 3))
    assert find_codes(refusal(), "error") == ["unsafe-rebuild"]

    books.monkeypatch.setattr(get_version, lambda _: (8, 4, 4))

    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title, pages) VALUES ('New', NULL)")
    assert column("pages") == [474, None]


@only_postgresql
def test_upgraded_postgresql_builds_an_index_without_a_long_lock(
    books: Books, settings: Any
) -> None:
    books.deploy("'Emma'")
    books.count_as_large()
    settings.MIGRATION_LONG_LOCK_LIMIT = 0
    books.add(migrations.AddIndex("Book", models.Index(fields=["title"], name="a")))
    books.monkeypatch.setattr(connections["default"], "pg_version", 140003)
    assert "Upgrade the server" in refusal()

    books.monkeypatch.setattr(connections["default"], "pg_version", 140004)

    roll_out()
    assert column("title") == ["Emma"]
    books.assert_same_as_django()


@only_mysql
def test_column_shrinks_without_a_strict_mode_once_its_values_fit(books: Books) -> None:
    books.deploy("'Emma'", "'Persuasion'")
    books.add(migrations.AlterField("Book", "title", char(4)))
    options = {**connection.settings_dict["OPTIONS"], "init_command": "SET sql_mode=''"}
    books.monkeypatch.setitem(connection.settings_dict, "OPTIONS", options)
    connection.close()
    migrate("--pre-deploy")
    run("migrate", status=1)
    assert column("title") == ["Emma", "Persuasion"]

    execute("UPDATE shop_book SET title = 'P.' WHERE title = 'Persuasion'")

    migrate()
    assert query("SELECT @@sql_mode") == [("",)]
    assert applied() == ["0001", "0002"]
    assert column("title") == ["Emma", "P."]


@only_servers
def test_post_step_receives_the_value_that_the_log_leaves_out(
    books: Books, caplog: pytest.LogCaptureFixture
) -> None:
    books.deploy("'hunter2'", "'hunter2'")
    books.add(migrations.AlterField("Book", "title", char(unique=True)))
    received = []

    def receive(error: Exception | None, **details: Any) -> None:
        received.append(error)

    post_step.connect(receive)
    try:
        with caplog.at_level(logging.DEBUG, "syzygy"):
            run("migrate", status=1)
    finally:
        post_step.disconnect(receive)

    logged = [each.error for each in caplog.records if getattr(each, "error", None)]
    assert logged
    assert "hunter2" not in f"{logged}{caplog.text}"
    assert "hunter2" in str(received)
