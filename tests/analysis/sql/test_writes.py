"""One function tells how a statement may write rows."""

import pytest

from syzygy.analysis.sql.text import parse
from syzygy.analysis.sql.writes import Write, find_writes


@pytest.mark.parametrize(
    ("sql", "writes"),
    [
        ("INSERT INTO a VALUES (1)", {Write.INSERT}),
        ("CREATE TABLE b AS SELECT n FROM a", {Write.INSERT}),
        ("/* why */ update a SET n = 1", {Write.UPDATE}),
        ("ALTER TABLE a ALTER n TYPE int USING n * 100", {Write.UPDATE}),
        ("TRUNCATE a", {Write.DELETE}),
        (
            "WITH c AS (DELETE FROM a RETURNING n) INSERT INTO b SELECT n FROM c",
            {Write.DELETE, Write.INSERT},
        ),
        ("CALL tidy()", {Write.UNKNOWN}),
        ("SELECT tidy()", {Write.UNKNOWN}),
        ("DO tidy()", {Write.UNKNOWN}),
        ("DO $$ tidy() $$ LANGUAGE plperl", {Write.UNKNOWN}),
        ("DO SLEEP(1)", set()),
        ("SELECT count(*) FROM a", set()),
        ("WITH c AS (SELECT 'DELETE') SELECT * FROM c", set()),
        ("CREATE TABLE b (n int)", set()),
        ("ALTER TABLE a ALTER n TYPE int USING n::int", set()),
    ],
)
def test_find_writes(sql: str, writes: set[Write]) -> None:
    assert find_writes(parse(sql, "postgresql")) == writes
