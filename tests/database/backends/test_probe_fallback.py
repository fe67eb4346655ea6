"""Without an empty copy to test on, PostgreSQL's rules reject scans and rewrites."""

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


@pytest.mark.parametrize(
    "sql",
    [
        "CREATE TABLE novel () INHERITS (item)",
        "CREATE INDEX ON item (n) WHERE code > 'a'",
        "CREATE INDEX ON item (code); "
        "UPDATE pg_index SET indisvalid = false WHERE indrelid = 'item'::regclass",
    ],
    ids=["child table", "partial index", "invalid index"],
)
def test_longer_column_is_no_longer_instant_with_an_object_that_needs_a_scan(
    database: None, sql: str
) -> None:
    """keeps_rows() says whether a statement avoids scanning or rewriting the table.

    That's true of lengthening a varchar, until the SQL adds its child table or index.
    """
    execute(
        "CREATE TABLE item (code varchar(9), note text, price numeric(5, 2), n int)"
    )
    backend = get_backend(connection)
    lengthen = Statement("ALTER TABLE item ALTER code TYPE varchar(20)")
    forecast = Forecast()
    assert probe_fallback.keeps_rows(backend, lengthen, forecast)

    execute(sql)

    assert not probe_fallback.keeps_rows(backend, lengthen, forecast)


@pytest.mark.parametrize(
    "planned",
    [
        Statement("ALTER TABLE item ADD CHECK (code > 'a')"),
        Statement.from_template(
            "ALTER TABLE %(old_table)s RENAME TO %(new_table)s",
            {"old_table": "draft", "new_table": "item"},
        ),
    ],
    ids=["check", "rename"],
)
def test_longer_column_is_no_longer_instant_after_a_planned_statement(
    database: None, planned: Statement
) -> None:
    """The forecast holds the statements that the plan will have run by then."""
    execute(
        "CREATE TABLE item (code varchar(9), note text, price numeric(5, 2), n int)"
    )
    backend = get_backend(connection)
    lengthen = Statement("ALTER TABLE item ALTER code TYPE varchar(20)")
    forecast = Forecast()
    assert probe_fallback.keeps_rows(backend, lengthen, forecast)

    forecast.add(planned)

    assert not probe_fallback.keeps_rows(backend, lengthen, forecast)


@pytest.mark.parametrize(
    "action",
    [
        "ALTER code TYPE varchar(20); ALTER TABLE item ALTER n TYPE bigint",
        "ADD COLUMN luck float DEFAULT random()",
        "ALTER code TYPE text USING note::text",
        "ALTER n TYPE text",
        "ALTER price TYPE text",
        "ALTER note TYPE varchar(20)",
        "ALTER price TYPE numeric(9, 4)",
    ],
)
def test_change_that_reads_the_rows_is_not_instant(database: None, action: str) -> None:
    """Lengthening a varchar, which leaves the rows alone, is there for comparison."""
    execute(
        "CREATE TABLE item (code varchar(9), note text, price numeric(5, 2), n int)"
    )
    backend = get_backend(connection)
    lengthen = Statement("ALTER TABLE item ALTER code TYPE varchar(20)")
    change = Statement(f"ALTER TABLE item {action}")
    forecast = Forecast()

    assert probe_fallback.keeps_rows(backend, lengthen, forecast)
    assert not probe_fallback.keeps_rows(backend, change, forecast)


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
    """Adding item.isbn is predicted to lock the table, and the prediction says why."""
    change = NewColumn("item", "isbn", field, has_index_on_expression=False)
    lock_cause = predictions.predict_lock_cause(change)

    assert lock_cause
    assert cause in lock_cause.cause


def test_exclusion_constraint_is_a_long_lock() -> None:
    constraint = ExclusionConstraint(name="apart", expressions=[("n", "=")])
    change = NewIndexOrConstraint("item", constraint)
    assert predictions.predict_lock_cause(change) == predictions.EXCLUSION
