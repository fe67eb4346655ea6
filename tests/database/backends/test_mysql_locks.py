"""What is said about the locks of MySQL and MariaDB without asking a server."""

from __future__ import annotations

import pytest
from django.db.models import BigAutoField, IntegerField, PositiveIntegerField, TextField

from syzygy.analysis.table_changes import (
    AlteredColumn,
    CheckedJoinTable,
    NewColumn,
    TableChange,
)
from syzygy.database.backends.forecast import Forecast
from syzygy.database.backends.mysql import locks, online, predictions
from syzygy.database.backends.statements import Statement
from tests.support.fields import refer

KEY = BigAutoField(primary_key=True)
POSITIVE = PositiveIntegerField()
RELATION = refer("shop.Book")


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
    statement = Statement(f"ALTER TABLE a {action}", vendor="mysql")
    access = locks.analyze(statement, Forecast(), prober=None)
    assert access is not None
    assert access.lock == locks.SHARED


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
def test_statement_that_may_reach_further_is_not_tried_on_a_copy(action: str) -> None:
    assert not online.takes_algorithm(f"ALTER TABLE a {action}")


COPIES: dict[str, TableChange] = {
    "add the primary key": NewColumn("a", "b", KEY, has_index_on_expression=False),
    "drop the primary key": AlteredColumn(
        "a", "b", IntegerField(primary_key=True), IntegerField()
    ),
    "add the check": AlteredColumn("a", "b", POSITIVE, POSITIVE, is_renamed=True),
    "Django re-adds": AlteredColumn("a", "b", RELATION, RELATION, is_renamed=True),
    "no maximum length": AlteredColumn("a", "b", TextField(), TextField(unique=True)),
    "foreign key b": AlteredColumn("a", "b", RELATION, refer("shop.Book", null=True)),
    "check its foreign keys": CheckedJoinTable("a"),
}


@pytest.mark.parametrize("cause", COPIES)
def test_rare_copy_is_predicted(cause: str) -> None:
    lock_cause = predictions.predict_lock_cause(COPIES[cause])
    assert lock_cause is not None
    assert cause in lock_cause.cause
