"""Find the tables through which one batch could change which rows a later one selects.

A function passed to ``for_each_batch()`` may change the rows in its batch and the rows
that belong to them, such as each book's notes. That can't affect another book, as long
as the filter only looks at each book and its own notes. But if it also looks at the
book's shelf, then changing one shelf affects every book on it.

Each table in a query has an alias. An alias is called *private* here if each row that
it reads belongs to just one of the queryset's rows. These aliases are private:

- The queryset's own.
- One that's joined to a private alias, other than by following a ``ForeignKey``.
- One that a subquery matches with a unique column of a private alias.

Any other alias is *shared*, and so is one that reads other rows of the queryset's own
table. Raw SQL and the ``order_by()`` of a subquery aren't examined.
"""

from collections.abc import Iterator
from typing import Any

from django.db.models import Lookup, Subquery
from django.db.models.expressions import Col
from django.db.models.lookups import Exact, In
from django.db.models.sql import AND, Query

from syzygy.database.rows.batches import get_db_table
from syzygy.database.rows.fields import Rows


def find_shared_tables(rows: Rows) -> set[str]:
    """Return the tables in a queryset where one row can affect several of ``rows``."""
    return set(_search(rows, rows.query, private={get_db_table(rows)}))


def _search(rows: Rows, query: Query, private: set[str]) -> Iterator[str]:
    """Yield the table of each shared alias in a query and its subqueries.

    ``private`` has the aliases that are already known to be private.
    """
    private = set(private)
    for alias, table in query.alias_map.items():
        if table.parent_alias in private and _is_private_join(rows, table):
            private.add(alias)
        if query.alias_refcount[alias] and alias not in private:
            yield table.table_name

    for subquery, left_side in _find_subqueries(_get_expressions(query)):
        if not any(subquery.alias_refcount.values()):
            # A subquery without a filter only gets its alias when it's compiled.
            yield subquery.get_meta().db_table
        # If a subquery reuses the name of an outer alias, it means its own table.
        inherited = private.difference(subquery.alias_map)
        matched = {
            inner.alias
            for inner, outer in _find_matched_columns(subquery, left_side)
            if outer.alias in inherited and _is_private_match(rows, inner, outer)
        }
        yield from _search(rows, subquery, inherited | matched)


def _is_private_join(rows: Rows, join: Any) -> bool:
    """Return whether a join from a private alias leads to another private one."""
    relation = join.join_field
    if relation.many_to_one:
        return False
    if getattr(relation.remote_field, "parent_link", False):
        return True  # With multi-table inheritance, this is the rest of the same row.
    return join.table_name not in _get_own_tables(rows)


def _is_private_match(rows: Rows, inner: Col, outer: Col) -> bool:
    """Return whether matching a private ``outer`` column makes ``inner`` private."""
    if inner.target.model._meta.db_table in _get_own_tables(rows):
        # In the queryset's own table, only the row itself is private.
        return inner.target.primary_key and outer.target.primary_key
    return outer.target.unique


def _get_own_tables(rows: Rows) -> set[str]:
    """Return the tables of the queryset's model and of the models it inherits from."""
    model = rows.model._meta.concrete_model
    return {owner._meta.db_table for owner in [model, *model._meta.all_parents]}


def _find_matched_columns(subquery: Query, left_side: Any) -> Iterator[tuple[Col, Col]]:
    """Yield each of a subquery's columns that has to equal another, with that other.

    Both of these filters match the ``book`` column of a note with the key of a book::

        Exists(notes.filter(book=OuterRef("pk")))
        Q(pk__in=notes.values("book"))

    ``left_side`` is what the subquery is compared with by ``in``, or ``None``.
    """
    where = subquery.where
    pairs = []
    if where.connector == AND:
        conditions = [child for child in where.children if isinstance(child, Exact)]
        pairs += [(condition.lhs, condition.rhs) for condition in conditions]
    # With any of these, whether a note is selected also depends on other books' notes.
    compares_rows = (
        subquery.is_sliced or subquery.distinct_fields or where.contains_over_clause
    )
    if not compares_rows:
        pairs += [(column, left_side) for column in subquery.select]
    for inner, outer in pairs:
        are_columns = isinstance(inner, Col) and isinstance(outer, Col)
        if are_columns and inner.alias in subquery.alias_map:
            yield inner, outer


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
