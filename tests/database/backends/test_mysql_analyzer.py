"""What Syzygy predicts about locks on MySQL and MariaDB without asking a server."""

import pytest
from django.db.models import BigAutoField, IntegerField, PositiveIntegerField, TextField

from syzygy.analysis.table_changes import (
    AlteredColumn,
    CheckedJoinTable,
    NewColumn,
    TableChange,
)
from syzygy.database.backends.forecast import Forecast
from syzygy.database.backends.mysql import analyzer, online, predictions
from syzygy.database.backends.statements import Statement
from tests.support.fields import refer


@pytest.mark.parametrize(
    "action",
    [
        "ADD b int, LOCK=NONE; ALTER TABLE a MODIFY c bigint",
        "ADD CONSTRAINT k FOREIGN KEY (b) REFERENCES c (id)",
        "CHANGE b c bigint",
        "CONVERT TO CHARACTER SET utf8mb4",
        "ENGINE = MyISAM",
        "DROP PRIMARY KEY",
        "ADD b int AS (c + 1) STORED",
        "ADD FULLTEXT INDEX i (b)",
        "ADD SPATIAL INDEX i (b)",
        "ADD CHECK (b > 0)",
        "ADD b text DEFAULT ('x')",
    ],
)
def test_statement_that_may_copy_its_table_is_a_long_lock(action: str) -> None:
    """Without a probe, each action is assumed to block writes (LOCK=SHARED)."""
    statement = Statement(f"ALTER TABLE a {action}", vendor="mysql")
    access = analyzer.analyze(statement, Forecast(), prober=None)

    assert access is not None
    assert access.lock == analyzer.SHARED


@pytest.mark.parametrize(
    "action",
    [
        "MODIFY b bigint -- It would swallow the algorithm.",
        "ADD b int; ALTER TABLE a MODIFY c bigint",
        "RENAME TO b",
        "ENGINE = MERGE UNION = (b)",
        "EXCHANGE PARTITION p WITH TABLE b",
    ],
)
def test_statement_that_may_affect_other_tables_is_not_tried_on_a_copy(
    action: str,
) -> None:
    """Syzygy tests a statement by adding ALGORITHM and running it on an empty copy."""
    assert not online.takes_algorithm(f"ALTER TABLE a {action}")


@pytest.mark.parametrize(
    ("change", "cause"),
    [
        (
            NewColumn(
                "a", "b", BigAutoField(primary_key=True), has_index_on_expression=False
            ),
            "add the primary key",
        ),
        (
            AlteredColumn("a", "b", IntegerField(primary_key=True), IntegerField()),
            "drop the primary key",
        ),
        (
            AlteredColumn(
                "a",
                "b",
                PositiveIntegerField(),
                PositiveIntegerField(),
                is_renamed=True,
            ),
            "add the check",
        ),
        (
            AlteredColumn(
                "a", "b", refer("shop.Book"), refer("shop.Book"), is_renamed=True
            ),
            "Django re-adds",
        ),
        (
            AlteredColumn("a", "b", TextField(), TextField(unique=True)),
            "no maximum length",
        ),
        (
            AlteredColumn("a", "b", refer("shop.Book"), refer("shop.Book", null=True)),
            "foreign key b",
        ),
        (CheckedJoinTable("a"), "check its foreign keys"),
    ],
    ids=[
        "new-key",
        "dropped-key",
        "renamed-check",
        "renamed-relation",
        "unique-text",
        "nullable-relation",
        "join-table",
    ],
)
def test_rare_copy_is_predicted(change: TableChange, cause: str) -> None:
    """Each change makes the server copy table "a", and the prediction says why.

    A change's arguments are the table, the column, and its new field, or its old and
    new fields.
    """
    lock_cause = predictions.predict_lock_cause(change)

    assert lock_cause is not None
    assert cause in lock_cause.cause
