"""The SQL that changes the type of a column while its table is in use.

PostgreSQL would rewrite the table, and lock it meanwhile. Instead the column gets a
shadow column of the new type, which a sync trigger and a backfill keep equal to it. Its
indexes and constraints are built again for the shadow column. Once the server has
confirmed that both columns are equal in every row, the migration's transaction drops
the column, and gives its name to the shadow column.

An empty copy of the table tells what PostgreSQL makes of Django's statements: whether
it rewrites the table, and which indexes, constraints and defaults the column has
afterwards. :mod:`~syzygy.backends.postgresql.allowlist` decides which tables may get a
shadow column.

The names of tables and columns in this module are quoted.
"""

import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from django.db import DataError, ProgrammingError

from syzygy.backends.base import Backend
from syzygy.backends.forecast import Forecast
from syzygy.backends.postgresql import allowlist, online, probe, triggers
from syzygy.backends.postgresql.online import Recipe
from syzygy.backends.statements import Statement, unquote

# The changes of type that every value survives. The sync trigger of another one may
# reject a write.
_LOSSLESS = {("smallint", "integer"), ("smallint", "bigint"), ("integer", "bigint")}
# The privileges on a sequence, apart from those of its owner.
_FIND_GRANTS = """
    SELECT privilege_type, CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END,
        is_grantable
    FROM pg_class, aclexplode(relacl) WHERE oid = to_regclass(%s) AND grantee <> relowner
"""
# The privileges that ALTER DEFAULT PRIVILEGES gives to a new sequence in the schema of
# this one.
_FIND_DEFAULT_GRANTEES = """
    SELECT DISTINCT CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END
    FROM pg_class c, pg_default_acl, aclexplode(defaclacl)
    WHERE c.oid = to_regclass(%s) AND defaclobjtype = 'S' AND defaclrole = relowner
    AND defaclnamespace IN (0, relnamespace) AND grantee <> relowner
"""
# The constraint that an index belongs to, as it is created from another index.
_FIND_CONSTRAINT = r"""
    SELECT regexp_replace(pg_get_constraintdef(oid), '( NULLS NOT DISTINCT)? \(.*\)', %s)
    FROM pg_constraint WHERE conrelid = to_regclass(%s) AND conname = %s AND contype IN ('p', 'u')
"""
_FIND_COLUMN = """
    SELECT
        concat(
            format_type(atttypid, atttypmod),
            CASE WHEN attcollation <> typcollation
            THEN ' COLLATE ' || attcollation::regcollation END
        ),
        attnotnull,
        pg_get_expr(adbin, adrelid),
        quote_literal(col_description(attrelid, attnum)),
        seqrelid::regclass::text,
        CASE WHEN attidentity <> '' THEN format(
            'ADD GENERATED %%s AS IDENTITY (SEQUENCE NAME %%s INCREMENT %%s START %%s CACHE %%s)',
            CASE attidentity WHEN 'a' THEN 'ALWAYS' ELSE 'BY DEFAULT' END,
            seqrelid::regclass, seqincrement, seqstart, seqcache
        ) END
    FROM pg_attribute
    JOIN pg_type t ON t.oid = atttypid
    LEFT JOIN pg_attrdef ON (adrelid, adnum) = (attrelid, attnum)
    LEFT JOIN pg_sequence
        ON seqrelid = to_regclass(pg_get_serial_sequence(attrelid::regclass::text, attname))
    WHERE attrelid = to_regclass(%s) AND attname = (parse_ident(%s)::name[])[1]
"""


class CannotReplace(Exception):
    """The allow-list rules out a shadow column. The argument is a clause about the table."""


@dataclass(frozen=True)
class _Definition:
    """A column as the catalog has it. All texts are SQL."""

    type: str = ""
    is_required: bool = False
    default: str | None = None
    comment: str | None = None
    sequence: str | None = None
    add_identity: str | None = None


@dataclass(frozen=True)
class ShadowColumn:
    """A column called ``name`` that is going to replace ``column``. Its trigger has that name too.

    ``key`` is that of Django's statement which changes the type.
    """

    key: str
    table: str
    column: str
    name: str
    old_type: str
    new: _Definition
    cast: str

    @property
    def can_reject_writes(self) -> bool:
        """Whether the old type has values that the sync trigger can't convert."""
        return (self.old_type, self.new.type) not in _LOSSLESS

    @property
    def create_sql(self) -> list[str]:
        """The statements that add the shadow column and its sync trigger."""
        code = f"NEW.{self.name} := NEW.{self.column}{self.cast}"
        return [
            f"ALTER TABLE {self.table} ADD COLUMN {self.name} {self.new.type}",
            *triggers.get_create_sql(self.table, self.name, code),
        ]

    @property
    def is_equal_sql(self) -> str:
        """The condition that it holds the column's value. Not every type has an "=" operator."""
        expected = f'({self.column}::{self.new.type})::text COLLATE "C"'
        return f'{self.name}::text COLLATE "C" IS NOT DISTINCT FROM {expected}'


@dataclass
class TypeChange:
    """The shadow columns of one table, and the indexes and checks that the table has with them.

    ``late_drops`` are the statements that drop a constraint which has gone with its
    column by then.
    """

    table: str
    columns: list[ShadowColumn] = field(default_factory=list)
    indexes_and_checks: list[tuple[str, str, str]] = field(default_factory=list)
    late_drops: list[Statement] = field(default_factory=list)


def find_retyped_column(statement: Statement) -> str | None:
    """Return the column that gets another type by a statement, if one does."""
    match = re.match("ALTER COLUMN (.+?) TYPE ", statement.get("changes"))
    return match[1] if match else None


def is_lossless(backend: Backend, statement: Statement) -> bool:
    """Return whether a statement gives a column a type that holds each of its possible values."""
    match = re.match(r"ALTER COLUMN (.+?) TYPE (\w+)", statement.get("changes"))
    if match is None:
        return False
    column, new_type = match.groups()
    old_type = _read_definition(backend, statement.get("table"), column).type
    return (old_type, new_type) in _LOSSLESS


def plan_type_change(
    backend: Backend, statements: Sequence[Statement], table: str, forecast: Forecast
) -> TypeChange:
    """Return the shadow columns that spare a table the rewrite by a migration's statements.

    Changes nothing. Raises :class:`CannotReplace` and ``CannotProbe``.
    """
    change = TypeChange(table)
    current = backend.quote(forecast.get_current_name(unquote(table)))
    existing = {name for _, name, _ in probe.find_indexes_and_checks(backend, current)}
    dropped = [
        unquote(statement.get("name"))
        for planned in forecast.statements.values()
        for statement in planned
        if _drops_by_name(statement)
    ]
    with probe.empty_copy(backend, unquote(table), forecast):
        for name in dropped:
            _drop_from_copy(backend, name)
        for statement in statements:
            is_own = statement.get("table") == table
            if _drops_by_name(statement):
                name = unquote(statement.get("name"))
                dropped.append(name)
                if is_own:
                    _drop_from_copy(backend, name)
                is_constraint = "DROP CONSTRAINT" in statement.template
                if is_own and change.columns and is_constraint and name in existing:
                    change.late_drops.append(statement)
            elif is_own and (
                shadow := _try_statement(backend, statement, current, dropped)
            ):
                change.columns.append(shadow)
        for shadow in change.columns:
            # An interrupted run may have added it.
            backend.execute(
                f"ALTER TABLE {probe.COPY} DROP COLUMN IF EXISTS {shadow.name}"
            )
            backend.execute(
                f"ALTER TABLE {probe.COPY} RENAME {shadow.column} TO {shadow.name}"
            )
        change.indexes_and_checks = probe.find_indexes_and_checks(backend, probe.COPY)
    return change


def _drops_by_name(statement: Statement) -> bool:
    return "DROP " in statement.template and "name" in statement.parts


def _drop_from_copy(backend: Backend, name: str) -> None:
    backend.execute(f'ALTER TABLE {probe.COPY} DROP CONSTRAINT IF EXISTS "{name}"')
    backend.execute(f'DROP INDEX IF EXISTS pg_temp."{name}"')


def _try_statement(
    backend: Backend, statement: Statement, current_table: str, dropped: list[str]
) -> ShadowColumn | None:
    """Run a type change on the copy. Return its shadow column if it rewrites the table."""
    column = find_retyped_column(statement)
    if column is None:
        return None
    old = _read_definition(backend, probe.COPY, column)
    if not probe.is_rewritten_by(backend, statement):
        return None
    if obstacle := allowlist.find_obstacle_to_replacement(
        backend, current_table, column, dropped
    ):
        raise CannotReplace(obstacle)
    new = _read_definition(backend, probe.COPY, column)
    has_cast = f" USING {column}::" in statement.sql
    cast = f"::{new.type}" if has_cast else ""
    if statement.matches(r"\bUSING\b") and not cast:  # Such as ST_Force3D() of PostGIS.
        raise CannotReplace(
            f"the database backend converts {column} with an expression of its own"
        )
    name = online.get_temporary_name(statement.key)
    return ShadowColumn(
        statement.key, statement.get("table"), column, name, old.type, new, cast
    )


def _read_definition(backend: Backend, table: str, column: str) -> _Definition:
    rows = backend.query_rows(_FIND_COLUMN, table, column)
    return _Definition(*rows[0]) if rows else _Definition()


def fits_current_type(
    backend: Backend, backfill: Statement, value: str, new_type: str
) -> bool:
    """Return whether a column can store a value unchanged before it gets its new type."""
    old_type = _read_definition(
        backend, backfill.get("table"), backfill.get("column")
    ).type
    stored = f"(({value})::{old_type})::{new_type}::text"
    expected = f"({value})::{new_type}::text"
    try:
        return bool(backend.query_value(f"SELECT {stored} = {expected}"))
    except (DataError, ProgrammingError):
        # It is out of range, or there is no such cast.
        return False


def is_in_sync(backend: Backend, shadow: ShadowColumn) -> bool:
    """Return whether a shadow column exists, and its trigger is enabled."""
    trigger_and_column = online.find_objects(backend, shadow.table, shadow.name)
    return len(trigger_and_column) == 2 and all(
        part.is_valid for part in trigger_and_column
    )


def get_backfill_sql(change: TypeChange) -> tuple[str, str]:
    """Return the assignments that backfill the shadow columns, and the condition for the rows."""
    assignments = [
        f"{shadow.name} = {shadow.column}{shadow.cast}" for shadow in change.columns
    ]
    is_empty = [
        f"{shadow.name} IS NULL AND {shadow.column} IS NOT NULL"
        for shadow in change.columns
    ]
    return ", ".join(assignments), " OR ".join(is_empty)


def get_recipes(
    backend: Backend,
    editor: Any,
    change: TypeChange,
    shadow_columns: online.ShadowColumns,
) -> Iterator[tuple[ShadowColumn, Recipe]]:
    """Yield how to build for each shadow column what its column has.

    An index over several of them is finished with the first.
    """
    table = change.table
    remaining = list(change.indexes_and_checks)
    for shadow in change.columns:
        if shadow.new.is_required:
            parts = {
                "table": table,
                "changes": f"ALTER COLUMN {shadow.name} SET NOT NULL",
            }
            if recipe := online.get_recipe(
                editor, editor.sql_alter_column, parts, shadow_columns
            ):
                finish = [
                    sql.replace(shadow.name, shadow.column) for sql in recipe.finish
                ]
                builds = [
                    replace(recipe.builds[0], name=f"{shadow.column} IS NOT NULL")
                ]
                yield shadow, Recipe(builds, finish)
        for create_index, name, definition in list(remaining):
            if shadow.name not in definition:
                continue
            remaining.remove((create_index, name, definition))
            template = editor.sql_create_check
            if create_index:
                template = f"{create_index} %(name)s ON %(table)s USING %(check)s"
            parts = {"table": table, "name": f'"{name}"', "check": definition}
            if recipe := online.get_recipe(editor, template, parts, shadow_columns):
                yield shadow, _restore_constraint(backend, recipe, name)


def _restore_constraint(backend: Backend, recipe: Recipe, name: str) -> Recipe:
    """Turn an index into a primary key or a unique constraint, if the original is one."""
    [build] = recipe.builds
    using_index = f" USING INDEX {build.temporary_name}"
    constraint = backend.query_value(_FIND_CONSTRAINT, using_index, build.table, name)
    if constraint is None:
        return recipe
    addition = f'ALTER TABLE {build.table} ADD CONSTRAINT "{name}" {constraint}'
    return Recipe([build], [addition])


def get_late_drop_sql(statement: Statement) -> str:
    """Return one of the ``late_drops`` such that it succeeds if its constraint was dropped."""
    return statement.sql.replace(" DROP CONSTRAINT ", " DROP CONSTRAINT IF EXISTS ", 1)


def get_swap_sql(
    backend: Backend, shadow: ShadowColumn, finish: Sequence[str]
) -> list[str]:
    """Return the statements by which a shadow column replaces its column.

    ``finish`` are those of its indexes and constraints. The table has to be locked when
    they run.
    """
    table, column, name = shadow.table, shadow.column, shadow.name
    old = _read_definition(backend, table, column)
    alter = f"ALTER TABLE {table}"
    statements = []
    if old.sequence and not old.add_identity:
        statements.append(f"ALTER SEQUENCE {old.sequence} OWNED BY {table}.{name}")
    statements += [
        f"DROP FUNCTION {name} CASCADE",
        f"{alter} DROP COLUMN {column}",
        # Before NOT NULL, which PostgreSQL 18 names after its column.
        f"{alter} RENAME COLUMN {name} TO {column}",
        *finish,
    ]
    if old.comment:
        statements.append(f"COMMENT ON COLUMN {table}.{column} IS {old.comment}")
    if shadow.new.default:
        statements.append(
            f"{alter} ALTER COLUMN {column} SET DEFAULT {shadow.new.default}"
        )
    if old.sequence and old.add_identity:
        statements.append(f"{alter} ALTER COLUMN {column} {old.add_identity}")
        statements += _get_sequence_sql(backend, old.sequence)
    return statements


def _get_sequence_sql(backend: Backend, sequence: str) -> list[str]:
    """Return the statements that give a new sequence the value and the privileges of the old."""
    position = "its last value"  # A role that only plans may not be allowed to read it.
    if backend.query_value("SELECT has_sequence_privilege(%s, 'SELECT')", sequence):
        sql = f"SELECT concat_ws(', ', last_value, is_called::text) FROM {sequence}"
        position = backend.query_value(sql)
    statements = [f"SELECT setval('{sequence}', {position})"]
    statements += [
        f"REVOKE ALL ON SEQUENCE {sequence} FROM {role}"
        for (role,) in backend.query_rows(_FIND_DEFAULT_GRANTEES, sequence)
    ]
    for privilege, role, is_grantable in backend.query_rows(_FIND_GRANTS, sequence):
        option = " WITH GRANT OPTION" if is_grantable else ""
        statements.append(f"GRANT {privilege} ON SEQUENCE {sequence} TO {role}{option}")
    return statements
