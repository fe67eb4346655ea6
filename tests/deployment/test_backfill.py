"""``backfill`` does slow work before ``migrate``, as far as live releases allow."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from io import StringIO
from pathlib import Path
from typing import Any

import pytest
from django.core.management import CommandError, call_command
from django.db import IntegrityError, connection, connections, transaction
from django.db import migrations as m
from django.db.models import (
    CASCADE,
    AutoField,
    BigAutoField,
    BigIntegerField,
    CheckConstraint,
    F,
    ForeignKey,
    Index,
    IntegerField,
    OneToOneField,
    Q,
    SmallIntegerField,
    UniqueConstraint,
)

from syzygy.backends import get_backend
from syzygy.backends.postgresql import online
from syzygy.deployment import work_locks
from syzygy.deployment.backfill import BackfillPlanner, Job
from syzygy.journal.tables import Journal
from syzygy.online.prebuilt import PrebuiltObjects
from syzygy.operations import Backfill
from syzygy.steps.database import Database
from tests.support.books import (
    Books,
    applied,
    column,
    execute,
    migrate,
    only_postgresql,
    query,
)
from tests.support.fields import char
from tests.support.planned import migrate_as_planned, recording_ddl
from tests.support.processes import Process, wait_until

INDEX = m.AddIndex("Book", Index(fields=["n"], name="by_n"))
UNIQUE = m.AddConstraint("Book", UniqueConstraint(fields=["n"], name="one_n"))
POSITIVE = m.AddConstraint(
    "Book", CheckConstraint(condition=Q(n__gt=0), name="positive")
)
REQUIRED = m.AlterField("Book", "n", IntegerField(default=7))
WIDER = m.AlterField("Book", "n", BigIntegerField(null=True))
ADD_ISBN = m.AddField("Book", "isbn", IntegerField(null=True, db_index=True))

CODE = m.RunSQL("UPDATE shop_book SET n = n", "")
INSERT = "INSERT INTO shop_book (title, n) VALUES ('new', {})"
# It waits in the first row until the test removes the file "stop".
WAITING_BACKFILL = """
import time
from pathlib import Path
from django.db import migrations
from syzygy.operations import Backfill

def compute(book):
    Path({folder!r}, "started").touch()
    while Path({folder!r}, "stop").exists():
        time.sleep(0.01)
    return 7

class Migration(migrations.Migration):
    atomic = False
    dependencies = [("shop", "0001_step")]
    operations = [Backfill("Book", "n", from_row=compute)]
"""


def backfill(*arguments: str) -> str:
    output = StringIO()
    call_command("backfill", *arguments, stdout=output, no_color=True)
    return output.getvalue()


def prebuilt() -> list[str]:
    return [
        row.key.kind.value
        for row in Journal(connection).get_entries()
        if row.prebuilt_for
    ]


def deploy() -> list[str]:
    """Run both stages, and return the statements that had to read a table."""
    with recording_ddl() as sent:
        migrate_as_planned("--pre-deploy", verbosity=0)
        migrate_as_planned(verbosity=0)
    assert not Journal(connection).get_entries()
    return [
        sql
        for sql in sent
        if " VALIDATE " in sql or ("CREATE" in sql and " INDEX " in sql)
    ]


@contextmanager
def in_other_release(books: Books, *operations: Any) -> Iterator[None]:
    """Let the second migration follow one that another release deploys in the block."""
    project = books.project
    path = project.path("shop", "0002_step")
    source = path.read_text()
    path.unlink()
    project.add("shop", "0002_hotfix", operations)
    yield
    project.write("shop", "0002_step", source.replace("0001_step", "0002_hotfix"))
    del sys.modules[f"{project.packages['shop']}.0002_step"]


def start(books: Books, *arguments: str) -> tuple[Process, Path]:
    output = books.project.folder / f"{'-'.join(arguments)}.out"
    environment = books.project.environment(
        SYZYGY_TEST_APPS="syzygy tests.shop tests.press"
    )
    processes = books.project.processes
    return processes.start(
        *arguments, environment=environment, outputs=(output, output)
    ), output


@pytest.fixture
def large(books: Books) -> Books:
    books.deploy(
        "'a', 1, 5",
        "'b', NULL, 6",
        n=IntegerField(null=True),
        k=IntegerField(null=True),
    )
    books.count_as_large()
    return books


@only_postgresql
@pytest.mark.parametrize(
    "operation",
    [
        INDEX,
        WIDER,
        m.AddField("Book", "sequel", ForeignKey("shop.Book", CASCADE, null=True)),
        m.AddField("Book", "sequel", OneToOneField("shop.Book", CASCADE, null=True)),
    ],
    ids=["index", "wider type", "foreign key", "one-to-one"],
)
def test_migrate_adopts_what_was_built_before_the_deployment(
    large: Books, operation: Any
) -> None:
    large.add(operation)
    assert "... OK" in backfill()
    assert applied() == ["0001"]
    large.execute_in_both(INSERT.format(3))
    assert migrate("--status").endswith("Next: Nothing.\n")
    assert deploy() == []
    large.assert_same_as_django()
    assert backfill() == "No pending migration has slow work that can be done now.\n"


@only_postgresql
def test_primary_key_is_widened_ahead_with_the_keys_that_refer_to_it(
    books: Books,
) -> None:
    fields: dict[str, Any] = {
        "id": IntegerField(primary_key=True),
        "sequel": ForeignKey("shop.Book", CASCADE, null=True),
    }
    books.deploy(**fields)
    books.execute_in_both("INSERT INTO shop_book VALUES (1, 'a', NULL), (2, 'b', 1)")
    books.count_as_large()
    books.add(m.AlterField("Book", "id", BigIntegerField(primary_key=True)))
    assert "Left for migrate" not in backfill()
    books.execute_in_both("INSERT INTO shop_book VALUES (3, 'c', 2)")
    assert deploy() == []
    books.assert_same_as_django()


@only_postgresql
@pytest.mark.parametrize(
    ("operation", "value"),
    [
        (UNIQUE, "1"),
        (POSITIVE, "-1"),
        (REQUIRED, "NULL"),
        (m.AlterField("Book", "n", SmallIntegerField(null=True)), "100000"),
        (m.AlterField("Book", "k", BigIntegerField()), "2"),
    ],
    ids=["unique", "check", "not null", "narrower type", "wider and not null"],
)
def test_restriction_waits_for_post_deploy(
    large: Books, operation: Any, value: str
) -> None:
    large.add(operation, stage="post_deploy")
    assert "may reject writes of the old release" in backfill("--post-deploy")
    migrate("--pre-deploy")
    assert 'needs "backfill --post-deploy"' in backfill()
    execute(INSERT.format(value))
    execute("DELETE FROM shop_book WHERE title = 'new'")
    assert column("n") == [1, None]
    assert "... OK" in backfill("--post-deploy")
    assert deploy() == []
    large.assert_same_as_django()


@only_postgresql
@pytest.mark.parametrize("kind", [BigIntegerField, IntegerField])
def test_foreign_key_of_an_existing_column_is_not_built_before_the_rollout(
    books: Books, kind: Any
) -> None:
    books.deploy("'a', 1", n=kind(null=True))
    books.count_as_large()
    key = ForeignKey("shop.Book", CASCADE, null=True, db_column="n")
    books.add(m.AlterField("Book", "n", key), stage="post_deploy")
    assert "may reject writes of the old release" in backfill()
    execute(INSERT.format(99))


@only_postgresql
def test_new_column_does_not_reject_a_second_null_before_the_rollout(
    books: Books,
) -> None:
    books.deploy("'a', 1", n=IntegerField())
    books.count_as_large()
    unique = UniqueConstraint(fields=["k"], nulls_distinct=False, name="one_null")
    addition = m.AddField("Book", "k", IntegerField(null=True))
    books.add(addition, m.AddConstraint("Book", unique), stage="post_deploy")
    backfill()
    execute(INSERT.format(2))


@only_postgresql
def test_violated_constraint_is_reported_and_dropped(large: Books) -> None:
    large.add(UNIQUE)
    migrate("--pre-deploy")
    execute(INSERT.format(1))
    with pytest.raises(CommandError, match="one_n"):
        backfill("--post-deploy")
    assert prebuilt() == []


@only_postgresql
@pytest.mark.parametrize("release", ["undo", "target", "old", "next"])
def test_restriction_is_dropped_for_a_release_that_may_violate_it(
    large: Books, release: str
) -> None:
    large.add(UNIQUE)
    migrate("--pre-deploy")
    backfill("--post-deploy")
    migrate("--pre-deploy")  # A pod of the same release restarts.
    with pytest.raises(IntegrityError):
        execute(INSERT.format(1))
    if release == "old":
        large.project.path("shop", "0002_step").unlink()
    elif release == "next":
        large.add(m.RemoveConstraint("Book", "one_n"))
    migrate(
        "--pre-deploy",
        *{"undo": ["--undo"], "target": ["shop", "0001"]}.get(release, []),
    )
    execute(INSERT.format(1))


@only_postgresql
def test_restriction_stays_for_a_release_that_only_adds_a_field(large: Books) -> None:
    large.add(UNIQUE)
    migrate("--pre-deploy")
    backfill("--post-deploy")
    large.add(ADD_ISBN)
    migrate("--pre-deploy")
    assert prebuilt() == ["prebuilt index"]


@only_postgresql
def test_restriction_of_a_faked_migration_is_dropped(large: Books) -> None:
    large.add(UNIQUE)
    migrate("--pre-deploy")
    backfill("--post-deploy")
    migrate("--fake")
    migrate()
    execute(INSERT.format(1))


@only_postgresql
def test_rollback_drops_no_prebuilt_column_before_the_rollout(
    large: Books, settings: Any
) -> None:
    settings.MIGRATION_STAGES_OVERRIDE = {"shop.0002_step": "post_deploy"}
    large.add(ADD_ISBN)
    migrate("--pre-deploy")
    backfill("--post-deploy")
    execute("UPDATE shop_book SET isbn = id")
    migrate("--pre-deploy", "--undo")
    assert column("isbn") == [1, 2]


@only_postgresql
@pytest.mark.parametrize(
    ("restriction", "removal"),
    [
        (REQUIRED, m.RemoveField("Book", "n")),
        (POSITIVE, m.RemoveConstraint("Book", "positive")),
    ],
    ids=["column", "constraint"],
)
def test_restriction_that_a_later_migration_lifts_is_not_built(
    large: Books, restriction: Any, removal: Any
) -> None:
    large.add(restriction, stage="post_deploy")
    large.add(removal, stage="post_deploy")
    migrate("--pre-deploy")
    assert "a later migration changes" in backfill("--post-deploy")
    assert prebuilt() == []


@only_postgresql
@pytest.mark.parametrize(
    "earlier",
    [
        [CODE],
        [m.RemoveField("Book", "n"), m.AddField("Book", "n", IntegerField(null=True))],
        [m.RenameField("Book", "n", "old"), m.RenameField("Book", "k", "n")],
    ],
    ids=["data migration", "column added again", "column renamed"],
)
def test_nothing_is_built_past_a_migration_that_it_depends_on(
    large: Books, earlier: Any
) -> None:
    large.add(*earlier)
    large.add(INDEX)
    assert "for migrate" in backfill()
    assert prebuilt() == []


@only_postgresql
def test_constraint_is_not_built_before_a_backfill_is_applied(large: Books) -> None:
    large.add(Backfill("Book", "n", F("k")), atomic=False)
    large.add(UNIQUE)
    migrate("--pre-deploy")
    assert "it follows the data migration" in backfill("--post-deploy")
    assert prebuilt() == []


@only_postgresql
def test_prebuilt_column_stays_if_its_edited_migration_takes_it_over(
    large: Books,
) -> None:
    addition = m.AddField("Book", "sequel", ForeignKey("shop.Book", CASCADE, null=True))
    large.add(addition)
    backfill()
    execute("UPDATE shop_book SET sequel_id = 1")
    large.correct(m.SeparateDatabaseAndState(state_operations=[addition]))
    migrate()
    assert column("sequel_id") == [1, 1]


@only_postgresql
@pytest.mark.parametrize(
    "earlier",
    [
        m.AlterField("Shelf", "id", AutoField(primary_key=True)),
        m.RenameField("Shelf", "id", "number"),
    ],
    ids=["type", "name"],
)
def test_foreign_key_is_not_built_before_its_target_changes(
    large: Books, earlier: Any
) -> None:
    large.add(m.CreateModel("Shelf", [("id", BigAutoField(primary_key=True))]))
    migrate()
    large.add(earlier)
    large.add(m.AddField("Book", "shelf", ForeignKey("shop.Shelf", CASCADE, null=True)))
    assert "it needs an earlier statement" in backfill()
    assert "prebuilt constraint" not in prebuilt()


@only_postgresql
def test_column_with_a_default_is_not_added_ahead(large: Books) -> None:
    large.add(m.AddField("Book", "code", char(default="x", db_index=True)), INDEX)
    assert "it needs an earlier statement" in backfill()
    assert prebuilt() == ["prebuilt index"]


@only_postgresql
def test_prebuilt_objects_survive_an_unrelated_deployment(large: Books) -> None:
    large.add(WIDER, m.AddIndex("Book", Index(fields=["title"], name="by_title")))
    backfill()
    with in_other_release(large, m.AddField("Book", "note", char(default="x"))):
        assert "nterrupted" not in migrate("--pre-deploy") + migrate()
        migrate("--undo")
        migrate()
    assert prebuilt() == ["shadow column of a type change", "prebuilt index"]
    assert deploy() == []
    large.assert_same_as_django()


@only_postgresql
def test_prebuilt_column_and_index_survive_other_changes(large: Books) -> None:
    large.add(ADD_ISBN)
    backfill()
    with in_other_release(
        large,
        m.CreateModel("Shelf", [("id", BigAutoField(primary_key=True))]),
        m.AddField("Shelf", "isbn", IntegerField(null=True)),
        m.AlterField("Book", "title", char(30)),
    ):
        migrate("--pre-deploy")
        assert prebuilt() == ["prebuilt column", "prebuilt index"]


@only_postgresql
def test_prebuilt_column_is_dropped_before_its_table_is_renamed(large: Books) -> None:
    """Its entry wouldn't find it any more, and its migration would fail."""
    large.add(ADD_ISBN)
    backfill()
    with in_other_release(large, m.AlterModelTable("Book", "shop_tome")):
        migrate()
    migrate()
    assert query("SELECT isbn FROM shop_tome") == [(None,), (None,)]


@only_postgresql
@pytest.mark.parametrize("comment", ["NULL", "'Added by hand.'"])
def test_column_that_has_replaced_a_prebuilt_column_is_not_dropped(
    large: Books, comment: str
) -> None:
    large.add(ADD_ISBN)
    backfill()
    execute("ALTER TABLE shop_book DROP isbn, ADD isbn integer DEFAULT 7")
    execute(f"COMMENT ON COLUMN shop_book.isbn IS {comment}")
    migrate("shop", "0001")
    assert prebuilt() == []
    assert column("isbn") == [7, 7]


@only_postgresql
def test_object_keeps_its_entry_until_it_is_taken_over(large: Books) -> None:
    large.add(INDEX)
    backfill()
    journal = Journal(connection)
    [entry] = journal.get_entries()
    objects = PrebuiltObjects(Database(journal), entry.owner, prebuilt_for=None)
    objects.add(entry.key, can_reject_writes=False)
    objects.forget_taken_over()
    assert prebuilt() == ["prebuilt index"]


@only_postgresql
def test_object_of_another_schema_is_not_taken_for_a_prebuilt_one(large: Books) -> None:
    """Each schema gives the objects of a migration the same temporary names."""
    large.add(INDEX)
    backfill()
    [entry] = Journal(connection).get_entries()
    _, table, name = entry.key
    backend = get_backend(connection)
    with transaction.atomic():
        execute("CREATE SCHEMA acme; CREATE TABLE acme.shop_book ()")
        assert online.find_objects(backend, table, name)
        execute("SET LOCAL search_path = acme")
        assert not online.find_objects(backend, table, name)
        # django-tenants also puts the public schema on the search path.
        execute("DROP TABLE acme.shop_book; SET LOCAL search_path = acme, public")
        large.monkeypatch.setattr(connection, "schema_name", "acme", raising=False)
        assert not online.find_objects(backend, table, name)
        transaction.set_rollback(True)


@only_postgresql
def test_index_is_not_adopted_on_a_renamed_column(large: Books) -> None:
    large.add(INDEX)
    backfill()
    with in_other_release(
        large, m.RenameField("Book", "n", "j"), m.RenameField("Book", "k", "n")
    ):
        migrate()
    migrate()
    large.assert_same_as_django()


@only_postgresql
def test_copy_of_a_constraint_is_dropped_with_the_original(books: Books) -> None:
    options = {"constraints": [UNIQUE.constraint, POSITIVE.constraint]}
    books.deploy("'a', 1", options=options, n=IntegerField(null=True))
    books.count_as_large()
    books.add(WIDER)
    backfill()
    removals = [m.RemoveConstraint("Book", name) for name in ("one_n", "positive")]
    with in_other_release(books, *removals):
        migrate("--pre-deploy")
        execute(INSERT.format(1))
        execute(INSERT.format(-1))


@only_postgresql
def test_copy_of_an_index_is_dropped_if_sql_drops_the_original(books: Books) -> None:
    books.deploy("'a', 1", n=IntegerField(null=True))
    execute("CREATE UNIQUE INDEX one_n ON shop_book (n)")
    books.count_as_large()
    books.add(WIDER)
    backfill()
    with in_other_release(books, m.RunSQL("DROP INDEX one_n")):
        migrate()
        execute(INSERT.format(1))


@only_postgresql
@pytest.mark.parametrize(
    "removal",
    [m.RemoveField("Book", "n"), m.RunSQL("ALTER TABLE shop_book DROP n")],
    ids=["field", "sql"],
)
def test_shadow_column_is_dropped_before_its_column(large: Books, removal: Any) -> None:
    large.add(WIDER)
    backfill()
    with in_other_release(large, removal):
        migrate()
        execute("INSERT INTO shop_book (title) VALUES ('new')")


@only_postgresql
def test_edited_migration_gives_djangos_result(large: Books) -> None:
    sequel = ForeignKey("shop.Book", CASCADE, null=True)
    large.add(
        INDEX,
        WIDER,
        m.AddField("Book", "sequel", sequel),
        m.AddField("Book", "x", sequel),
    )
    backfill()
    large.project.path("shop", "0002_step").unlink()
    index = m.AddIndex("Book", Index(fields=["k"], name="by_n"))
    column_of_same_name = m.AddField("Book", "x_id", char(null=True))
    large.project.add("shop", "0002_edited", [index, column_of_same_name])
    large.project.path("shop", "0002_edited").rename(
        large.project.path("shop", "0002_step")
    )
    del sys.modules[f"{large.project.packages['shop']}.0002_step"]
    migrate("--pre-deploy")
    assert prebuilt() == []
    migrate()
    large.assert_same_as_django()


@only_postgresql
def test_naming_the_last_applied_migration_gives_up_what_was_built(
    large: Books,
) -> None:
    large.add(WIDER, INDEX)
    backfill()
    large.project.path("shop", "0002_step").unlink()
    migrate("shop", "0001")
    large.assert_same_as_django()


@only_postgresql
def test_command_that_withdraws_no_migration_keeps_what_was_built(large: Books) -> None:
    large.add(m.AddField("Book", "size", IntegerField(null=True)))
    large.add(INDEX)
    backfill()
    migrate("shop", "0002")
    migrate("press", "zero")
    large.project.path("shop", "0003_step").unlink()
    migrate("shop")
    assert prebuilt() == ["prebuilt index"]


def test_backfill_operation_runs_only_once_it_is_postponed(large: Books) -> None:
    large.add(Backfill("Book", "n", F("k")), atomic=False)
    where = Backfill("Book", "k", 0, where=Q(k=5))
    large.add(Backfill("Book", "title", "x"), where, atomic=False)
    large.add(INDEX)
    assert '"migrate --pre-deploy" has not postponed it' in backfill()
    assert column("n") == [1, None]
    migrate("--pre-deploy")
    assert backfill().splitlines()[:5] == [
        "shop.0002_step:",
        "  Backfill field n on Book... OK",
        "shop.0003_step:",
        "  Backfill field title on Book... OK",
        "  Left for migrate: Backfill field k on Book: "
        'with "where", it may not be safe to repeat.',
    ]
    assert (column("n"), column("k")) == ([1, 6], [5, 6])


def test_backfill_operation_waits_for_a_migration_that_changes_values(
    large: Books,
) -> None:
    large.add(m.AlterField("Book", "k", IntegerField(default=0)))
    large.add(Backfill("Book", "n", F("k")), atomic=False)
    migrate("--pre-deploy")
    assert "it needs shop.0002_step, which is pending" in backfill()
    assert column("n") == [1, None]


def test_only_the_migrate_of_the_same_migration_waits_for_backfill(
    books: Books,
) -> None:
    books.deploy("'a', NULL", n=IntegerField(null=True))
    folder = books.project.folder
    books.project.write(
        "shop", "0002_fill", WAITING_BACKFILL.format(folder=str(folder))
    )
    migrate("--pre-deploy")
    (folder / "stop").touch()
    filling, _ = start(books, "backfill")
    try:
        wait_until((folder / "started").exists)
        (folder / "started").unlink()
        assert "Migration lock: free" in migrate("--status")
        if connection.vendor != "sqlite":  # There, the batch keeps all writers out.
            shelf = m.CreateModel("Shelf", [("id", BigAutoField(primary_key=True))])
            books.project.add("press", "0001_shelf", [shelf])
            assert "Applying press.0001_shelf... OK" in migrate("--pre-deploy")
        migrating, output = start(books, "migrate", "shop")
        wait_until(lambda: "is working on shop.0002_fill" in output.read_text())
        assert not (folder / "started").exists()
        filling.signal(9)  # Its lock is released with it.
    finally:
        (folder / "stop").unlink()
    assert migrating.end() == 0, output.read_text()
    assert query("SELECT n FROM shop_book") == [(7,)]


@only_postgresql
def test_deployment_that_alters_the_table_waits_for_the_build(books: Books) -> None:
    books.deploy(n=IntegerField(null=True))
    execute("INSERT INTO shop_book (title) SELECT 'a' FROM generate_series(1, 30000)")
    books.add(INDEX)
    writer = connection.copy()
    try:
        # The build waits for this transaction.
        writer.cursor().execute(f"BEGIN; {INSERT.format(1)}")
        building, built = start(books, "backfill")
        wait_until(lambda: "Build the index" in built.read_text())
        migrating, output = start(books, "migrate", "--pre-deploy")
        wait_until(lambda: "is working on the table shop_book" in output.read_text())
    finally:
        writer.close()
    assert (building.end(), migrating.end()) == (0, 0)
    assert "Build the index" not in output.read_text()


def replace_pending_migration(books: Books, operation: Any) -> None:
    books.project.path("shop", "0002_step").unlink()
    books.project.add("shop", "0002_regenerated", [operation])


@only_postgresql
def test_regenerated_migration_gets_none_of_the_earlier_constraints(
    large: Books,
) -> None:
    large.add(
        m.AddField("Book", "sequel", OneToOneField("shop.Book", CASCADE, null=True))
    )
    backfill()
    addition = m.AddField("Book", "sequel", ForeignKey("shop.Book", CASCADE, null=True))
    replace_pending_migration(large, addition)
    migrate("--pre-deploy")
    migrate()
    large.assert_same_as_django()


@pytest.fixture
def postponed(books: Books) -> Books:
    """The books, with a postponed ``Backfill`` of ``n``."""
    books.deploy("'a', NULL", n=IntegerField(null=True))
    books.add(Backfill("Book", "n", 7), atomic=False)
    migrate("--pre-deploy")
    return books


def test_job_that_migrate_has_done_during_the_wait_is_skipped(postponed: Books) -> None:
    @contextmanager
    def wait_for_migrate(*arguments: Any) -> Iterator[None]:
        postponed.monkeypatch.setattr(work_locks, "taking", taking)
        migrate()
        execute(INSERT.format("NULL"))
        yield

    taking = work_locks.taking
    postponed.monkeypatch.setattr(work_locks, "taking", wait_for_migrate)
    assert "Skipped" in backfill()
    assert column("n") == [7, None]


def test_job_that_needs_another_lock_after_the_wait_is_skipped(
    postponed: Books,
) -> None:
    find_jobs = BackfillPlanner.find_jobs
    locks = iter(["before the wait", "after the wait"])

    def find_jobs_with_lock(planner: BackfillPlanner) -> list[Job]:
        return [replace(job, locks={next(locks)}) for job in find_jobs(planner)]

    postponed.monkeypatch.setattr(BackfillPlanner, "find_jobs", find_jobs_with_lock)
    assert "Skipped" in backfill()
    assert column("n") == [None]


def test_nothing_is_enqueued_for_a_tenant(postponed: Books) -> None:
    """A worker would change the rows of the public schema."""
    default = connections["default"]
    postponed.monkeypatch.setattr(default, "schema_name", "acme", raising=False)
    with pytest.raises(CommandError, match="schema of a tenant"):
        backfill("--enqueue")


@pytest.mark.parametrize("is_one_migration", [False, True])
def test_backfill_waits_for_an_earlier_one_that_leaves_nulls(
    books: Books, is_one_migration: bool
) -> None:
    books.deploy(
        "'a', NULL, NULL", n=IntegerField(null=True), k=IntegerField(null=True)
    )
    first, second = Backfill("Book", "n", F("k")), Backfill("Book", "k", 0)
    if is_one_migration:
        books.add(first, second, atomic=False)
    else:
        books.add(first, atomic=False)
        books.add(second, atomic=False)
    migrate("--pre-deploy")
    assert "NULLs remain" in backfill()
    migrate()
    books.assert_same_as_django()
