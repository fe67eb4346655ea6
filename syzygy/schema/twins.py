"""Changes the type of a column on PostgreSQL while its table is in use.

PostgreSQL would write the table anew, and lock it meanwhile. Instead the column gets a *twin* of
the new type: a trigger keeps it in step, and :mod:`~syzygy.schema.batches` fills its old rows.
Indexes and constraints are built on it, too. Once the server has confirmed that both columns are
equal in every row, the twin takes the place of the column in the transaction of the migration,
which only changes names. :mod:`~syzygy.schema.allowlist` decides which tables may get a twin.

An empty copy of the table tells what PostgreSQL makes of Django's statements: whether it writes the
table anew, and which indexes, constraints and defaults the column has afterwards.
"""

import re
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any, NamedTuple

from django.core.management import CommandError
from django.db import NotSupportedError, ProgrammingError, transaction

from syzygy.schema import fetch, triggers
from syzygy.schema.allowlist import find_obstacle_to_replacement
from syzygy.schema.batches import fill_table, find_key_columns
from syzygy.schema.builder import Builder, Step
from syzygy.schema.errors import get_reason
from syzygy.schema.verification import find_unverified_row

_EMPTY = "pg_temp.syzygy_copy"
# The changes of type that every value survives. The sync trigger of another one may reject a write.
_LOSSLESS = {("smallint", "integer"), ("smallint", "bigint"), ("integer", "bigint")}
# The privileges on a sequence, apart from those of its owner.
_FIND_GRANTS = """
    SELECT privilege_type, CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END,
    is_grantable
    FROM pg_class, aclexplode(relacl) WHERE oid = to_regclass(%s) AND grantee <> relowner
"""
# The indexes and checks of a table: how a statement begins that makes one, its name, and the rest.
_FIND_PARTS = """
    SELECT CASE WHEN indisunique THEN 'CREATE UNIQUE INDEX' ELSE 'CREATE INDEX' END, relname,
    substring(pg_get_indexdef(indexrelid) FROM ' USING (.*)')
    FROM pg_index JOIN pg_class c ON c.oid = indexrelid
    WHERE indrelid = to_regclass(%s) AND indislive AND relname !~ '^syzygy_' UNION ALL
    SELECT '', conname, pg_get_expr(conbin, conrelid) FROM pg_constraint
    WHERE conrelid = to_regclass(%s) AND contype = 'c' AND conname !~ '^syzygy_'
"""
# The constraint that an index belongs to, as it is made of another index.
_FIND_CONSTRAINT = r"""
    SELECT regexp_replace(pg_get_constraintdef(oid), '( NULLS NOT DISTINCT)? \(.*\)', %s)
    FROM pg_constraint WHERE conrelid = to_regclass(%s) AND conname = %s AND contype IN ('p', 'u')
"""
_FIND_COLUMN = """
    SELECT concat(format_type(atttypid, atttypmod), CASE WHEN attcollation <> typcollation
                  THEN ' COLLATE ' || attcollation::regcollation END),
    attnotnull, pg_get_expr(adbin, adrelid), format('%%L', col_description(attrelid, attnum)),
    seqrelid::regclass::text, CASE WHEN attidentity <> '' THEN format(
        'ADD GENERATED %%s AS IDENTITY (SEQUENCE NAME %%s INCREMENT %%s START %%s CACHE %%s)',
        CASE attidentity WHEN 'a' THEN 'ALWAYS' ELSE 'BY DEFAULT' END,
        seqrelid::regclass, seqincrement, seqstart, seqcache) END
    FROM pg_attribute JOIN pg_type t ON t.oid = atttypid
    LEFT JOIN pg_attrdef ON (adrelid, adnum) = (attrelid, attnum) LEFT JOIN pg_sequence
    ON seqrelid = to_regclass(pg_get_serial_sequence(attrelid::regclass::text, attname))
    WHERE attrelid = to_regclass(%s) AND attname = (parse_ident(%s)::name[])[1]
"""


class Twin(NamedTuple):
    """A column that follows another one, by a trigger with its name."""

    table: str
    column: str
    name: str
    type: str
    cast: str
    is_required: bool
    default: str | None


class TwinPlan(NamedTuple):
    """The twins of one table, by the keys of Django's statements, and what to build on them."""

    table: str
    twins: dict[str, Twin]
    parts: list[Any]
    # The statements that drop a constraint which may have been dropped with its column by then.
    late_drops: list[Step]


def plan_twins(builder: Builder, steps: list[Step], table: str) -> TwinPlan | None:
    """Return the twins for the columns of a table that the migration would rewrite it for.

    ``steps`` are the statements of the migration. Returns ``None`` if no twin is needed, or if
    the table can't get one; then it prints why. Changes nothing.
    """
    if not any(find_retyped_column(step, table) for step in steps):
        return None
    try:
        return _plan(builder, steps, table)
    except (NotSupportedError, ProgrammingError) as error:
        # The role may not create temporary tables, or the statement needs an earlier one.
        builder.patience.say(
            f"\n    {table} is locked if its new type requires a rewrite, because the change "
            f"can't be tried on a temporary table: {get_reason(error)}."
        )
        return None


def make_twins(
    builder: Builder, plan: TwinPlan
) -> Iterator[tuple[str, Callable[[], Iterable[str]]]]:
    """Add and fill the twins of a table, and build their indexes and constraints.

    Yields the key of each statement that a twin is about, and the function that returns the
    statements by which the twin takes the place of its column.
    """
    table, twins, parts = plan.table, plan.twins, plan.parts
    disk = builder.ask("SELECT pg_size_pretty(pg_total_relation_size(to_regclass(%s)))", table)
    names = ", ".join(twin.column for twin in twins.values())
    builder.patience.say(
        f"\n    Changing the type of {names} while {table} is in use. "
        f"This may need {disk} of disk for a while."
    )
    for _, column, name, kind, cast, *_ in twins.values():
        if (find_type(builder, table, column), kind) in _LOSSLESS:
            builder.harmless.add(name)
        if not _is_in_sync(builder, table, name):
            builder.clean([name], table)
            builder.run(
                f"ALTER TABLE {table} ADD COLUMN {name} {kind}",
                f"COMMENT ON COLUMN {table}.{name} IS '{name}'",
                *triggers.follow(table, name, f"NEW.{name} := NEW.{column}{cast}"),
            )
    values = ", ".join(f"{twin.name} = {twin.column}{twin.cast}" for twin in twins.values())
    empty = (f"{twin.name} IS NULL AND {twin.column} IS NOT NULL" for twin in twins.values())
    fill_table(builder.connection, table, values, " OR ".join(empty))
    builder.ask(f"ANALYZE {table} ({', '.join(twin.name for twin in twins.values())})")
    for key, twin in twins.items():
        own = [part for part in parts if twin.name in part[2]]
        parts = [part for part in parts if part not in own]  # An index may have several twins.
        swap = partial(_swap, builder, twin, list(_build(builder, twin, own)))
        builder.twins[table, twin.column] = twin.name
        yield key, swap
    for step in plan.late_drops:
        statement = f"ALTER TABLE {table} DROP CONSTRAINT IF EXISTS {step.get('name')}"
        yield step.key, partial(list, [statement])


def verify_twins(builder: Builder, plan: TwinPlan) -> None:
    """Let the server compare each twin with its column. Raises ``CommandError`` if they differ."""
    connection = builder.connection
    keys = [connection.ops.quote_name(name) for name in find_key_columns(connection, plan.table)]
    for twin in plan.twins.values():
        # As text, because not every type has an equality operator.
        copied = f'{twin.name}::text COLLATE "C"'
        expected = f'({twin.column}::{twin.type})::text COLLATE "C"'
        condition = f"{copied} IS NOT DISTINCT FROM {expected}"
        key = find_unverified_row(connection, plan.table, keys, condition)
        if key is not None:
            raise CommandError(
                f"In row {key} of {plan.table}, the shadow column of {twin.column} doesn't hold "
                "its value. The column wasn't changed.\nRun the command again to start over."
            )


def find_type(builder: Builder, table: str, column: str) -> str:
    """Return the type that a column has now, as SQL. The names are quoted."""
    return str(builder.ask(_FIND_COLUMN, table, column))


def _is_in_sync(builder: Builder, table: str, name: str) -> bool:
    """Return whether a twin exists, and its trigger is enabled."""
    column_and_trigger = builder.find_built(name, table)
    return len(column_and_trigger) == 2 and all(each.is_valid for each in column_and_trigger)


def _plan(builder: Builder, steps: list[Step], table: str) -> TwinPlan | None:
    """Run the statements on an empty copy of the table, to find out which twins are needed."""
    twins: dict[str, Twin] = {}
    dropped: list[str] = []
    late_drops: list[Step] = []
    existing = {name for _, name, _ in fetch(builder.connection, _FIND_PARTS, table, table)}
    with _empty_copy(builder, table):
        for step in steps:
            if "DROP " in step.template and "name" in step.parts:
                name = step.get("name")
                dropped.append(name[1:-1])
                if step.get("table") == table:
                    builder.ask(f"ALTER TABLE {_EMPTY} DROP CONSTRAINT IF EXISTS {name}")
                    builder.ask(f"DROP INDEX IF EXISTS pg_temp.{name}")
                    if twins and name[1:-1] in existing and "DROP CONSTRAINT" in step.template:
                        late_drops.append(step)
            elif (column := find_retyped_column(step, table)) and _is_rewritten(builder, step):
                obstacle = find_obstacle_to_replacement(builder.connection, table, column, dropped)
                if obstacle:
                    line = f"\n    {table} is locked while it is rewritten: {obstacle}."
                    builder.patience.say(line)
                    builder.blocked.add(table)  # The new type may change the values.
                    return None
                found = fetch(builder.connection, _FIND_COLUMN, _EMPTY, column)
                kind, is_required, default, *_ = found[0]
                cast = f"::{kind}" if f" USING {column}::" in step.sql else ""
                name = builder.name(step.key)
                twins[step.key] = Twin(table, column, name, kind, cast, is_required, default)
        for twin in twins.values():
            builder.ask(f"ALTER TABLE {_EMPTY} DROP COLUMN IF EXISTS {twin.name}")  # Begun before.
            builder.ask(f"ALTER TABLE {_EMPTY} RENAME {twin.column} TO {twin.name}")
        parts = fetch(builder.connection, _FIND_PARTS, _EMPTY, _EMPTY)
    return TwinPlan(table, twins, parts, late_drops) if twins else None


def find_retyped_column(step: Step, table: str) -> str:
    """Return the column of a table that gets another type by this statement, if one does."""
    found = re.match("ALTER COLUMN (.+?) TYPE ", step.get("changes"))
    return found[1] if found and step.get("table") == table else ""


@contextmanager
def _empty_copy(builder: Builder, table: str) -> Iterator[None]:
    """Make a copy of a table and its indexes, without rows, until the end of the block."""
    with transaction.atomic(builder.connection.alias):
        builder.ask(
            f"CREATE TEMP TABLE {_EMPTY[8:]} (LIKE {table} INCLUDING CONSTRAINTS "
            "INCLUDING DEFAULTS INCLUDING GENERATED)"
        )
        for begin, name, definition in fetch(builder.connection, _FIND_PARTS, table, table):
            if begin:
                builder.ask(f'{begin} "{name}" ON {_EMPTY} USING {definition}')
        yield
        transaction.set_rollback(True, builder.connection.alias)


def _is_rewritten(builder: Builder, step: Step) -> bool:
    """Run a statement on the empty copy, and return whether PostgreSQL writes the table anew."""
    find_file = f"SELECT pg_relation_filenode('{_EMPTY}')"
    before = builder.ask(find_file)
    builder.ask(step.sql.replace(step.get("table"), _EMPTY, 1))
    return bool(builder.ask(find_file) != before)


def _build(builder: Builder, twin: Twin, parts: list[Any]) -> Iterator[str]:
    """Build what the column has for its twin. Yield the statements that finish it."""
    table = twin.table
    if twin.is_required:
        change = {"table": table, "changes": f"ALTER COLUMN {twin.name} SET NOT NULL"}
        work = builder.build(builder.plan(builder.editor.sql_alter_column, change))
        yield from (each.replace(twin.name, twin.column) for each in work.finish)
    for begin, name, definition in parts:
        create_index = f"{begin} %(name)s ON %(table)s USING %(check)s"
        template = create_index if begin else builder.editor.sql_create_check
        named = {"table": table, "name": f'"{name}"', "check": definition}
        work = builder.build(builder.plan(template, named))
        constraint = builder.ask(_FIND_CONSTRAINT, f" USING INDEX {work.new}", table, name)
        add = f'ALTER TABLE {table} ADD CONSTRAINT "{name}" {constraint}'
        yield from [add] if constraint else work.finish


def _swap(builder: Builder, twin: Twin, finish: list[str]) -> Iterator[str]:
    """Yield the statements by which a twin takes the place of its column."""
    table, column, name, *_ = twin
    alter = f"ALTER TABLE {table}"
    if not _is_in_sync(builder, table, name):
        raise CommandError(
            f"The sync trigger of {table}.{column} was disabled or dropped, so its shadow column "
            "may be out of date. The column wasn't changed.\nRun the command again to start over."
        )
    # The table is locked, so that its sequence stands still.
    *_, comment, sequence, add_identity = fetch(builder.connection, _FIND_COLUMN, table, column)[0]
    if add_identity:
        last = builder.ask(f"SELECT concat_ws(', ', last_value, is_called::text) FROM {sequence}")
        grants = fetch(builder.connection, _FIND_GRANTS, sequence)
    elif sequence:
        yield f"ALTER SEQUENCE {sequence} OWNED BY {table}.{name}"
    yield f"DROP FUNCTION {twin.name} CASCADE"
    yield f"{alter} DROP COLUMN {column}"
    # Before NOT NULL, which PostgreSQL 18 names after its column.
    yield f"{alter} RENAME COLUMN {name} TO {column}"
    yield from finish
    yield f"COMMENT ON COLUMN {table}.{column} IS {comment}"
    if twin.default:
        yield f"{alter} ALTER COLUMN {column} SET DEFAULT {twin.default}"
    if add_identity:
        yield f"{alter} ALTER COLUMN {column} {add_identity}"
        yield f"SELECT setval('{sequence}', {last})"
        yield from _restore_grants(builder, sequence, grants)


def _restore_grants(builder: Builder, sequence: str, grants: list[Any]) -> Iterator[str]:
    """Yield the statements that give a new sequence the privileges of the one it replaces."""
    # ALTER DEFAULT PRIVILEGES may have granted some that the old sequence didn't have.
    for privilege, role, _ in fetch(builder.connection, _FIND_GRANTS, sequence):
        yield f"REVOKE {privilege} ON SEQUENCE {sequence} FROM {role}"
    for privilege, role, is_grantable in grants:
        option = " WITH GRANT OPTION" if is_grantable else ""
        yield f"GRANT {privilege} ON SEQUENCE {sequence} TO {role}{option}"
