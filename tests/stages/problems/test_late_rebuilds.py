"""SQL that rebuilds a new table or column can't wait until after the rollout.

A drop makes SQL post-deploy, but by then the new release has written to the column.
"""

from typing import Any

import pytest
from django.db import migrations
from django.db.migrations import AddField, CreateModel, RemoveField, RunSQL
from django.db.models import IntegerField

from syzygy import Stage
from tests.support.books import Books, rename_by_conversion
from tests.support.commands import migrate, refusal, roll_out, run
from tests.support.diagnostics import find_codes
from tests.support.marks import only_mysql, only_postgresql
from tests.support.rollbacks import old_release
from tests.support.schema import schema
from tests.support.sql import applied, column, execute, query
from tests.support.third_party import set_third_party

ADD_PAGES = AddField("Book", "pages", IntegerField(null=True))
REMOVE_PAGES = RemoveField("Book", "pages")
DROP_PAGES_SQL = "ALTER TABLE shop_book DROP COLUMN pages"
ADD_PAGES_SQL = "ALTER TABLE shop_book ADD COLUMN pages bigint"
REBUILD_PAGES = RunSQL([DROP_PAGES_SQL, ADD_PAGES_SQL], RunSQL.noop)
DROP_COPIES = RunSQL(
    "ALTER TABLE shop_book DROP COLUMN copies",
    state_operations=[RemoveField("Book", "copies")],
)
CREATE_VISIT = CreateModel("Visit", [("id", IntegerField(primary_key=True))])


def read_refusal() -> str:
    return " ".join(refusal().split())


# Deployments that are refused.


@pytest.mark.parametrize(
    "operation",
    [
        pytest.param(REBUILD_PAGES, id="plain"),
        pytest.param(migrations.SeparateDatabaseAndState([REBUILD_PAGES]), id="nested"),
        pytest.param(
            RunSQL('alter table public."shop_book" drop PAGES, add PAGES bigint'),
            id="other-spelling",
        ),
    ],
)
def test_rebuild_of_a_new_column_is_refused(books: Books, operation: Any) -> None:
    books.deploy()
    books.add(ADD_PAGES)
    books.add(operation, name="rebuild")

    message = read_refusal()
    report = run("check_migrations", status=1)

    assert "shop.0003_rebuild was rejected" in message
    assert "drops shop_book.pages after the rollout" in message
    assert find_codes(report, "error") == ["ambiguous-plan"]
    assert "no issues" in run("check", "--tag", "syzygy")


def test_rebuild_in_the_same_file_as_the_addition_is_refused(books: Books) -> None:
    books.deploy()
    books.add(ADD_PAGES, REBUILD_PAGES)

    assert "drops shop_book.pages after the rollout" in read_refusal()


def test_rebuild_in_two_operations_is_refused(books: Books) -> None:
    books.deploy()
    books.add(ADD_PAGES)
    books.add(RunSQL(DROP_PAGES_SQL), RunSQL(ADD_PAGES_SQL), stage=Stage.POST_DEPLOY)

    assert "drops shop_book.pages after the rollout" in read_refusal()


def test_rebuild_in_two_files_is_refused(books: Books) -> None:
    books.deploy()
    books.add(ADD_PAGES)
    books.add(RunSQL(DROP_PAGES_SQL))
    books.add(RunSQL(ADD_PAGES_SQL), stage=Stage.POST_DEPLOY)

    assert "drops shop_book.pages after the rollout" in read_refusal()


def test_rebuild_of_a_column_that_sql_has_added_is_refused(books: Books) -> None:
    books.deploy()
    books.add(migrations.SeparateDatabaseAndState([RunSQL(ADD_PAGES_SQL)], [ADD_PAGES]))
    books.add(REBUILD_PAGES)

    assert "drops shop_book.pages after the rollout" in read_refusal()


@pytest.mark.parametrize(
    "operations",
    [
        pytest.param(
            [RunSQL([DROP_PAGES_SQL, ADD_PAGES_SQL], "", [REMOVE_PAGES, ADD_PAGES])],
            id="state-operations",
        ),
        pytest.param(
            [RunSQL(DROP_PAGES_SQL, "", [REMOVE_PAGES]), ADD_PAGES], id="add-field"
        ),
    ],
)
def test_rebuild_that_also_removes_and_adds_the_field_is_refused(
    books: Books, operations: list[Any]
) -> None:
    books.deploy()
    books.add(ADD_PAGES)
    books.add(*operations, stage=Stage.POST_DEPLOY)

    assert "drops shop_book.pages after the rollout" in read_refusal()

    books.correct(*operations, stage=Stage.PRE_DEPLOY, ignore="wrong-stage")
    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title, pages) VALUES ('Emma', 474)")
    migrate()
    assert column("pages") == [474]


@pytest.mark.parametrize(
    "operations",
    [
        pytest.param([REBUILD_PAGES], id="one-operation"),
        pytest.param([RunSQL(DROP_PAGES_SQL), RunSQL(ADD_PAGES_SQL)], id="two"),
        pytest.param(
            [RunSQL(DROP_PAGES_SQL.upper()), RunSQL(ADD_PAGES_SQL)], id="uppercase"
        ),
        pytest.param(
            [RunSQL(DROP_PAGES_SQL, "", [REMOVE_PAGES]), ADD_PAGES], id="add-field"
        ),
    ],
)
def test_rebuild_beside_an_unrelated_rename_is_refused(
    books: Books, operations: list[Any]
) -> None:
    books.deploy()
    execute("ALTER TABLE shop_book ADD COLUMN notes integer")
    books.add(ADD_PAGES)
    rename = RunSQL("ALTER TABLE shop_book RENAME COLUMN notes TO old_notes")
    books.add(*operations, rename, stage=Stage.POST_DEPLOY)

    assert "drops shop_book.pages after the rollout" in read_refusal()


def test_rebuild_of_a_new_models_column_is_refused(books: Books) -> None:
    books.deploy()
    key, pages = IntegerField(primary_key=True), IntegerField(null=True)
    books.add(CreateModel("Visit", [("id", key), ("pages", pages)]))
    books.add(RunSQL("ALTER TABLE shop_visit DROP pages, ADD pages bigint"))

    assert "drops shop_visit.pages after the rollout" in read_refusal()


@pytest.mark.parametrize(
    "statements",
    [
        pytest.param(
            ["DROP TABLE shop_visit", "CREATE TABLE shop_visit (id bigint)"],
            id="drop-and-create",
        ),
        pytest.param(
            [
                "ALTER TABLE shop_visit RENAME TO spare",
                "CREATE TABLE shop_visit (id bigint)",
                "DROP TABLE spare",
            ],
            id="rename-and-create",
        ),
        pytest.param(
            [
                "CREATE TABLE spare (id bigint)",
                "DROP TABLE shop_visit",
                "ALTER TABLE spare RENAME TO shop_visit",
            ],
            id="create-and-rename",
        ),
    ],
)
def test_rebuild_of_a_new_table_is_refused_despite_a_declared_stage(
    books: Books, statements: list[Any]
) -> None:
    books.deploy()
    books.add(CREATE_VISIT)
    books.add(RunSQL(statements), stage=Stage.POST_DEPLOY)

    assert "drops shop_visit after the rollout" in read_refusal()


def test_rebuild_is_refused_despite_an_override(books: Books, settings: Any) -> None:
    books.deploy()
    books.add(ADD_PAGES)
    books.add(REBUILD_PAGES, name="rebuild")
    settings.MIGRATION_STAGES_OVERRIDE = {"shop.0003_rebuild": Stage.POST_DEPLOY}

    assert "drops shop_book.pages after the rollout" in read_refusal()


def test_squash_of_the_addition_and_the_rebuild_is_refused(books: Books) -> None:
    books.deploy()
    books.add(ADD_PAGES, name="pages")
    books.add(REBUILD_PAGES, name="rebuild")
    books.add(
        ADD_PAGES,
        REBUILD_PAGES,
        name="squashed",
        replaces=[("shop", "0002_pages"), ("shop", "0003_rebuild")],
    )
    path = books.project.path("shop", "0004_squashed")
    path.write_text(f'{path.read_text()}    dependencies = [("shop", "0001_step")]\n')

    message = read_refusal()

    assert "shop.0004_squashed was rejected" in message
    assert "drops shop_book.pages after the rollout" in message


# Following the advice.


def test_advised_stage_keeps_the_new_releases_values(books: Books) -> None:
    books.deploy()
    books.add(ADD_PAGES)
    books.add(REBUILD_PAGES)
    advice = 'stage = Stage.PRE_DEPLOY and a "# syzygy: ignore[wrong-stage]" comment'
    assert advice in read_refusal()
    books.correct(REBUILD_PAGES, stage=Stage.PRE_DEPLOY, ignore="wrong-stage")

    output = run("check", "--tag", "syzygy") + run("check_migrations")
    output += migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title, pages) VALUES ('Emma', 474)")
    migrate()

    assert "no issues" in output
    assert find_codes(output, "error", "warning") == []
    assert column("pages") == [474]


def test_advised_file_leaves_an_old_columns_drop_for_later(books: Books) -> None:
    books.deploy(copies=IntegerField(null=True))
    books.add(ADD_PAGES)
    drop_copies = "ALTER TABLE shop_book DROP COLUMN copies"
    removal = [RemoveField("Book", "copies")]
    books.add(RunSQL([DROP_PAGES_SQL, ADD_PAGES_SQL, drop_copies], "", removal))
    assert "recreates shop_book.pages in its own migration" in read_refusal()
    books.correct(REBUILD_PAGES, stage=Stage.PRE_DEPLOY, ignore="wrong-stage")
    books.add(RunSQL(drop_copies, "", removal))

    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title, copies) VALUES ('Old', 1)")
    execute("INSERT INTO shop_book (title, pages) VALUES ('New', 474)")
    migrate()

    assert column("pages") == [None, 474]


def test_rebuild_in_the_advised_stage_can_be_rolled_back(books: Books) -> None:
    books.deploy("'Emma'")
    before = schema()
    books.add(ADD_PAGES)
    books.add(REBUILD_PAGES, stage=Stage.PRE_DEPLOY, ignore="wrong-stage")
    roll_out()

    migrate("--pre-deploy", "--rollback-to", old_release())
    assert column("pages") == [None]
    migrate("--rollback-to", old_release())

    assert schema() == before


def test_advised_override_keeps_a_third_party_apps_values(
    books: Books, settings: Any
) -> None:
    books.deploy()
    books.add(ADD_PAGES)
    books.add(REBUILD_PAGES, name="rebuild")
    set_third_party(books.monkeypatch, lambda label: True)
    message = read_refusal()
    assert "Stop the old release, and migrate without --pre-deploy" in message
    assert '"shop.0003_rebuild": Stage.PRE_DEPLOY' in message
    assert "shop_book.pages" in run("check_migrations", status=1)
    settings.MIGRATION_STAGES_OVERRIDE = {"shop.0003_rebuild": Stage.PRE_DEPLOY}

    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title, pages) VALUES ('Emma', 474)")
    migrate()

    assert column("pages") == [474]


# The same files, where nothing that the new release writes is at stake.


def test_plain_migrate_applies_the_rebuild(books: Books) -> None:
    books.deploy("'Emma'")
    books.add(ADD_PAGES)
    books.add(REBUILD_PAGES)

    migrate()

    books.assert_same_as_django()


def test_rollback_across_the_addition_and_the_rebuild_is_allowed(books: Books) -> None:
    books.deploy("'Emma'")
    before = schema()
    books.add(ADD_PAGES)
    books.add(REBUILD_PAGES)
    migrate()

    migrate("--pre-deploy", "--rollback-to", old_release())
    migrate("--rollback-to", old_release())

    assert schema() == before


def test_empty_database_accepts_the_rebuild(books: Books) -> None:
    books.add(CreateModel("Book", [("id", IntegerField(primary_key=True))]))
    books.add(ADD_PAGES)
    books.add(REBUILD_PAGES)

    report = run("check_migrations")
    migrate("--pre-deploy")

    assert find_codes(report, "error") == []
    assert applied() == ["0001", "0002", "0003"]


def test_check_of_all_files_accepts_a_split_file_that_later_ones_need(
    books: Books,
) -> None:
    """The later files can't be replayed without the one that's being checked."""
    books.deploy(copies=IntegerField(null=True), size=IntegerField(null=True))
    books.add(
        *rename_by_conversion("size", "pages", IntegerField(null=True)),
        DROP_COPIES,
    )
    books.add(RemoveField("Book", "pages"))

    report = run("check_migrations", "--all")

    assert find_codes(report, "error") == []


def test_check_of_all_files_reports_a_mixed_file_that_later_ones_need(
    books: Books,
) -> None:
    books.deploy(copies=IntegerField(null=True))
    books.add(CREATE_VISIT, DROP_COPIES)
    books.add(AddField("Visit", "pages", IntegerField(null=True)))

    report = run("check_migrations", "--all", status=1)

    assert find_codes(report, "error") == ["ambiguous-stage"]


# Other SQL that drops something is still postponed.


def test_rebuild_of_an_old_column_is_postponed(books: Books) -> None:
    books.deploy(pages=IntegerField(null=True))
    books.add(AddField("Book", "copies", IntegerField(null=True)))
    books.add(REBUILD_PAGES)

    migrate("--pre-deploy")

    assert applied() == ["0001", "0002"]


def test_rebuild_that_removes_and_adds_an_old_field_is_postponed(books: Books) -> None:
    books.deploy(pages=IntegerField(null=True))
    books.add(AddField("Book", "copies", IntegerField(null=True)))
    books.add(
        RunSQL([DROP_PAGES_SQL, ADD_PAGES_SQL], "", [REMOVE_PAGES, ADD_PAGES]),
        stage=Stage.POST_DEPLOY,
    )

    migrate("--pre-deploy")

    assert applied() == ["0001", "0002"]


def test_rebuild_of_a_moved_models_old_column_is_postponed(books: Books) -> None:
    """The model is new to the state, but the old release has its table too."""
    books.deploy(pages=IntegerField(null=True))
    key, pages = IntegerField(primary_key=True), IntegerField(null=True)
    volume = CreateModel(
        "Volume", [("id", key), ("pages", pages)], {"db_table": "shop_book"}
    )
    move = [migrations.DeleteModel("Book"), volume]
    books.add(migrations.SeparateDatabaseAndState(state_operations=move))
    books.add(REBUILD_PAGES)

    migrate("--pre-deploy")

    assert applied() == ["0001", "0002"]


def test_rebuild_of_a_column_that_no_model_has_is_postponed(books: Books) -> None:
    books.deploy(copies=IntegerField(null=True))
    execute(ADD_PAGES_SQL)
    books.add(CREATE_VISIT)
    books.add(REBUILD_PAGES, RemoveField("Book", "copies"))

    migrate("--pre-deploy")

    assert applied() == ["0001", "0002"]
    assert "no issues" in run("check", "--tag", "syzygy")


def test_archiving_and_dropping_a_new_table_is_postponed(books: Books) -> None:
    books.deploy()
    books.add(CREATE_VISIT)
    books.add(
        RunSQL(
            [
                "CREATE TABLE archive AS SELECT * FROM shop_visit",
                "DROP TABLE shop_visit",
            ],
            state_operations=[migrations.DeleteModel("Visit")],
        )
    )

    migrate("--pre-deploy")

    assert applied() == ["0001", "0002"]


def test_replacing_an_unmanaged_models_table_is_postponed(books: Books) -> None:
    books.deploy()
    execute("CREATE TABLE shop_total (id integer)")
    key = IntegerField(primary_key=True)
    books.add(CreateModel("Total", [("id", key)], {"managed": False}))
    books.add(
        RunSQL(["DROP TABLE shop_total", "CREATE TABLE shop_total (id bigint)"]),
        stage=Stage.POST_DEPLOY,
    )

    migrate("--pre-deploy")

    assert applied() == ["0001", "0002"]


def test_column_that_is_only_added_after_the_rollout_may_be_dropped_first(
    books: Books,
) -> None:
    """The column is a leftover that the new release doesn't need yet."""
    books.deploy()
    execute(ADD_PAGES_SQL)
    books.add(CREATE_VISIT)
    books.add(
        RunSQL([DROP_PAGES_SQL, ADD_PAGES_SQL], state_operations=[ADD_PAGES]),
        stage=Stage.POST_DEPLOY,
    )

    migrate("--pre-deploy")

    assert applied() == ["0001", "0002"]


@pytest.mark.parametrize(
    "statements",
    [
        pytest.param(
            [
                "ALTER TABLE shop_book ADD COLUMN spare bigint",
                "UPDATE shop_book SET spare = pages",
                DROP_PAGES_SQL,
                "ALTER TABLE shop_book RENAME COLUMN spare TO pages",
            ],
            id="rename-last",
        ),
        pytest.param(
            [
                "ALTER TABLE shop_book RENAME COLUMN pages TO spare",
                ADD_PAGES_SQL,
                "UPDATE shop_book SET pages = spare",
                "ALTER TABLE shop_book DROP COLUMN spare",
            ],
            id="rename-first",
        ),
        pytest.param(
            [
                "ALTER TABLE shop_book ADD COLUMN spare bigint",
                "UPDATE shop_book SET spare = pages",
                "ALTER TABLE shop_book DROP pages, CHANGE spare `Pages` bigint",
            ],
            id="change",
            marks=only_mysql,
        ),
        pytest.param(
            [
                "ALTER TABLE shop_book ADD COLUMN spare bigint",
                "UPDATE shop_book SET spare = pages",
                DROP_PAGES_SQL,
                'alter table public."shop_book" rename spare to "pages"',
            ],
            id="other-spelling",
            marks=only_postgresql,
        ),
    ],
)
def test_new_column_may_be_swapped_for_a_copy_after_the_rollout(
    books: Books, statements: list[Any]
) -> None:
    books.deploy()
    books.add(ADD_PAGES)
    books.add(RunSQL(statements), stage=Stage.POST_DEPLOY)

    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title, pages) VALUES ('Emma', 474)")
    migrate()

    assert column("pages") == [474]


# Views, which have no rows to lose.


def add_report(books: Books, sql: str) -> None:
    """Create ``shop_report`` with SQL, for a model that isn't marked as unmanaged."""
    books.deploy()
    books.insert(title="Emma")
    report = CreateModel("Report", [("id", IntegerField(primary_key=True))])
    books.add(RunSQL(sql, state_operations=[report]), stage=Stage.PRE_DEPLOY)


@pytest.mark.parametrize(
    "sql",
    [
        ["DROP VIEW shop_report", "CREATE VIEW shop_report AS SELECT 2 AS id"],
        [
            "drop view if exists shop_report",
            "create view shop_report as select 2 as id",
            "create table shop_log (id integer)",
        ],
    ],
    ids=["alone", "beside-a-table"],
)
def test_new_view_may_be_recreated(books: Books, sql: Any) -> None:
    add_report(books, "CREATE VIEW shop_report AS SELECT 1 AS id")
    books.add(RunSQL(sql), stage=Stage.POST_DEPLOY)

    try:
        roll_out()
        assert query("SELECT id FROM shop_report") == [(2,)]
    finally:
        execute("DROP VIEW IF EXISTS shop_report")


@pytest.mark.parametrize(
    "creation",
    [
        "CREATE VIEW shop_report AS SELECT id FROM shop_book",
        "CREATE TABLE shop_report AS SELECT id AS view FROM shop_book",
    ],
    ids=["view", "table"],
)
def test_replacing_a_new_table_is_refused(books: Books, creation: str) -> None:
    add_report(books, "CREATE TABLE shop_report (id integer PRIMARY KEY)")
    books.add(RunSQL(["DROP TABLE shop_report", creation]), stage=Stage.POST_DEPLOY)

    assert "drops shop_report after the rollout" in read_refusal()
