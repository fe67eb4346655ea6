"""``assert_same_as_django()`` notices anything that a migration leaves behind."""

import pytest
from django.db import IntegrityError

from tests.settings import VENDOR
from tests.support.books import Books
from tests.support.marks import only_postgresql, only_servers
from tests.support.sql import execute

CREATE_FUNCTION = {
    "postgresql": "CREATE FUNCTION syzygy_x() RETURNS int LANGUAGE sql AS 'SELECT 1'",
    "mysql": "CREATE FUNCTION syzygy_x() RETURNS int DETERMINISTIC RETURN 1",
}
TRIGGER_BODY = {
    "postgresql": "EXECUTE FUNCTION suppress_redundant_updates_trigger()",
    "mysql": "SET NEW.title = NEW.title",
    "sqlite": "BEGIN SELECT 1; END",
}


def test_leftover_trigger_is_noticed(books: Books) -> None:
    books.deploy()
    books.assert_same_as_django()

    execute(
        "CREATE TRIGGER syzygy_x BEFORE UPDATE ON shop_book "
        f"FOR EACH ROW {TRIGGER_BODY[VENDOR]}"
    )

    with pytest.raises(AssertionError):
        books.assert_same_as_django()


@only_servers
def test_leftover_function_is_noticed(books: Books) -> None:
    books.deploy()
    books.assert_same_as_django()

    execute(CREATE_FUNCTION[VENDOR])

    with pytest.raises(AssertionError):
        books.assert_same_as_django()


@only_postgresql
def test_functions_of_an_extension_are_ignored(books: Books) -> None:
    books.deploy()

    execute("CREATE EXTENSION pg_trgm")

    books.assert_same_as_django()


@only_postgresql
def test_invalid_index_is_noticed(books: Books) -> None:
    books.deploy()
    create_index = "CREATE UNIQUE INDEX CONCURRENTLY one_title ON shop_book (title)"
    execute(create_index, "other")

    # A concurrent build that fails leaves its index behind.
    execute("INSERT INTO shop_book (title) VALUES ('Emma'), ('Emma')")
    with pytest.raises(IntegrityError):
        execute(create_index)
    execute("DELETE FROM shop_book")

    with pytest.raises(AssertionError):
        books.assert_same_as_django()


@only_postgresql
def test_sequence_of_another_type_is_noticed(books: Books) -> None:
    books.deploy()
    books.assert_same_as_django()

    execute("ALTER SEQUENCE shop_book_id_seq AS smallint")

    with pytest.raises(AssertionError):
        books.assert_same_as_django()
