"""Without a copy of the table, PostgreSQL's rules accept no scan and no rewrite."""

from __future__ import annotations

from typing import NamedTuple

import pytest
from django.contrib.postgres.constraints import ExclusionConstraint
from django.db import connection
from django.db.models import AutoField, Field, Func, IntegerField

from syzygy.analysis.table_changes import NewColumn, NewIndexOrConstraint
from syzygy.database.backends import get_backend
from syzygy.database.backends.forecast import Forecast
from syzygy.database.backends.postgresql import predictions, probe_fallback
from syzygy.database.backends.statements import Statement
from tests.support.marks import only_postgresql
from tests.support.sql import execute

pytestmark = only_postgresql

CREATE = "CREATE TABLE item (code varchar(9), note text, price numeric(5, 2), n int)"
LONGER = "ALTER code TYPE varchar(20)"


class AlterAction(NamedTuple):
    """An action of ALTER TABLE, SQL that has run, and a statement that is planned."""

    action: str = LONGER
    preparation: str = ""
    planned: Statement | None = None


SLOW_CASES = {
    "child table": AlterAction(preparation="CREATE TABLE novel () INHERITS (item)"),
    "partial index": AlterAction(
        preparation="CREATE INDEX ON item (n) WHERE code > 'a'"
    ),
    "invalid index": AlterAction(
        preparation="CREATE INDEX ON item (code); "
        "UPDATE pg_index SET indisvalid = false WHERE indrelid = 'item'::regclass"
    ),
    "planned check": AlterAction(
        planned=Statement("ALTER TABLE item ADD CHECK (code > 'a')")
    ),
    "planned rename": AlterAction(
        planned=Statement.from_template(
            "ALTER TABLE %(old_table)s RENAME TO %(new_table)s",
            {"old_table": "draft", "new_table": "item"},
        )
    ),
    "second statement": AlterAction(f"{LONGER}; ALTER TABLE item ALTER n TYPE bigint"),
    "volatile default": AlterAction("ADD COLUMN luck float DEFAULT random()"),
    "other source": AlterAction("ALTER code TYPE text USING note::text"),
    "integer to text": AlterAction("ALTER n TYPE text"),
    "numeric to text": AlterAction("ALTER price TYPE text"),
    "first limit": AlterAction("ALTER note TYPE varchar(20)"),
    "other scale": AlterAction("ALTER price TYPE numeric(9, 4)"),
}


def keeps_rows(action: str, forecast: Forecast) -> bool:
    statement = Statement(f"ALTER TABLE item {action}")
    return probe_fallback.keeps_rows(get_backend(connection), statement, forecast)


@pytest.mark.parametrize("case", SLOW_CASES.values(), ids=SLOW_CASES)
def test_change_that_reads_the_rows_is_not_accepted(
    database: None, case: AlterAction
) -> None:
    execute(CREATE)
    forecast = Forecast()
    assert keeps_rows(LONGER, forecast)
    if case.preparation:
        execute(case.preparation)
    if case.planned:
        forecast.add(case.planned)
    assert not keeps_rows(case.action, forecast)


@pytest.mark.parametrize(
    ("field", "cause"),
    [
        (AutoField(primary_key=True), "number every row"),
        (IntegerField(db_default=Func(function="next_isbn")), "new column's default"),
    ],
    ids=["identity", "unknown function"],
)
def test_column_that_may_get_a_value_for_each_row_is_a_long_lock(
    field: Field, cause: str
) -> None:
    change = NewColumn("item", "isbn", field, has_index_on_expression=False)
    lock_cause = predictions.predict_lock_cause(change)
    assert lock_cause
    assert cause in lock_cause.cause


def test_exclusion_constraint_is_a_long_lock() -> None:
    constraint = ExclusionConstraint(name="apart", expressions=[("n", "=")])
    change = NewIndexOrConstraint("item", constraint)
    assert predictions.predict_lock_cause(change) == predictions.EXCLUSION
