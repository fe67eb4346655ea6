"""Find the tables through which one batch could change which rows a later one selects.

A function passed to ``for_each_batch()`` may change the rows in its batch and the rows
that belong to them, such as each book's notes. That can't affect another book, as long
as the filter only looks at each book and its own notes. But if it also looks at the
book's shelf, then changing one shelf affects every book on it.

Each table in a query has an alias. An alias is called *private* here if each row that
it reads belongs to just one of the queryset's rows. The queryset's own alias is
private. So is any that a join or a subquery matches with a column of a private alias,
if that column is unique or holds the primary key of the queryset's row.

Any other alias is *shared*, and so is one that reads other rows of the queryset's own
table. Raw SQL and the ``order_by()`` of a subquery aren't examined.
"""

from collections.abc import Iterator
from typing import Any

from django.db.models import Field, Lookup, Subquery
from django.db.models.expressions import Col
from django.db.models.lookups import Exact, In
from django.db.models.sql import AND, Query

from syzygy.database.rows.batches import get_db_table
from syzygy.database.rows.fields import Rows

# Maps each private alias to its field that holds the key of the queryset's row, if any.
_PrivateAliases = dict[str, Field | None]


def find_shared_tables(rows: Rows) -> set[str]:
    """Return the tables in a queryset where one row can affect several of ``rows``."""
    private: _PrivateAliases = {get_db_table(rows): rows.model._meta.pk}
    return set(_search(rows, rows.query, private, left_side=None))


def _search(
    rows: Rows, query: Query, private: _PrivateAliases, left_side: Any
) -> Iterator[str]:
    """Yield the table of each shared alias in a query and its subqueries.

    This adds the query's private aliases to ``private``. ``left_side`` is what the
    query is compared with by ``in``, or ``None``.
    """
    matches = list(_find_matched_columns(query, left_side))
    # Each pass may only find one more alias, which makes the next one private in turn.
    for _ in query.alias_map:
        for column, known in matches:
            if column.alias in private or known.alias not in private:
                continue
            holds_key = private[known.alias] == known.target
            if _is_private_match(rows, column, known, holds_key=holds_key):
                private[column.alias] = column.target if holds_key else None

    for alias, table in query.alias_map.items():
        if query.alias_refcount[alias] and alias not in private:
            yield table.table_name
    if not any(query.alias_refcount.values()) and query.subquery:
        # A subquery without a filter only gets its alias when it's compiled.
        yield query.get_meta().db_table

    for subquery, compared in _find_subqueries(_get_expressions(query)):
        # If a subquery reuses the name of an outer alias, it means its own table.
        visible = private.keys() - subquery.alias_map.keys()
        inherited = {alias: private[alias] for alias in visible}
        yield from _search(rows, subquery, inherited, compared)


def _is_private_match(rows: Rows, column: Col, known: Col, *, holds_key: bool) -> bool:
    """Return whether ``column`` is private, given that it equals a private one.

    ``holds_key`` says whether ``known`` holds the primary key of the queryset's row.
    """
    if not _is_in_own_table(rows, column):
        return holds_key or known.target.unique
    # In the queryset's own tables, only the row itself is private. With multi-table
    # inheritance, a parent link leads to the rest of that row.
    is_parent_link = getattr(known.target.remote_field, "parent_link", False)
    is_own_link = is_parent_link and _is_in_own_table(rows, known)
    return column.target.primary_key and (holds_key or is_own_link)


def _is_in_own_table(rows: Rows, column: Col) -> bool:
    """Return whether a column is in the table of the queryset's model or a parent's."""
    model = rows.model._meta.concrete_model
    tables = {owner._meta.db_table for owner in [model, *model._meta.all_parents]}
    return column.target.model._meta.db_table in tables


def _find_matched_columns(query: Query, left_side: Any) -> Iterator[tuple[Col, Col]]:
    """Yield each of a query's columns that has to equal another, with that other.

    Each of these filters matches the ``book`` column of a note with the key of a book::

        Q(note__text="")
        Exists(notes.filter(book=OuterRef("pk")))
        Q(pk__in=notes.values("book"))
    """
    pairs: list[tuple[Any, Any]] = []
    for alias, table in query.alias_map.items():
        # The query's first table isn't joined to anything.
        for parent_field, field in getattr(table, "join_fields", None) or []:
            parent, child = Col(table.parent_alias, parent_field), Col(alias, field)
            pairs += [(child, parent), (parent, child)]
    where = query.where
    if where.connector == AND:
        conditions = [child for child in where.children if isinstance(child, Exact)]
        pairs += [(condition.lhs, condition.rhs) for condition in conditions]
    # With any of these, whether a note is selected also depends on other books' notes.
    if not (query.is_sliced or query.distinct_fields or where.contains_over_clause):
        pairs += [(column, left_side) for column in query.select]
    for column, other in pairs:
        are_columns = isinstance(column, Col) and isinstance(other, Col)
        if are_columns and column.alias in query.alias_map:
            yield column, other


def _get_expressions(query: Query) -> list[Any]:
    """Return the parts of a query that can decide which rows are in the queryset."""
    expressions: list[Any] = [query.where, *query.combined_queries]
    tables = query.alias_map.values()
    relations: list[Any] = [table.filtered_relation for table in tables]
    expressions += [relation.resolved_condition for relation in relations if relation]
    if query.subquery:
        expressions += query.annotations.values()
    return expressions


def _find_subqueries(expressions: list[Any]) -> Iterator[tuple[Query, Any]]:
    """Yield the outermost subqueries, each with the left side of its ``in``, if any."""
    for expression in expressions:
        match expression:
            case Query():
                yield expression, None
            case In(rhs=Query() as subquery) | In(rhs=Subquery(query=subquery)):
                yield subquery, expression.lhs
                yield from _find_subqueries([expression.lhs])
            case Lookup(rhs=[*values]):
                yield from _find_subqueries([expression.lhs, *values])
            case _ if hasattr(expression, "get_source_expressions"):
                yield from _find_subqueries(expression.get_source_expressions())
