"""Predict which changes make MySQL or MariaDB copy a table, and suggest alternatives.

These rules don't query the database, so they don't know which server is in use or what
character set a column has. ``check_migrations`` reports their predictions as is. When
``migrate`` builds a plan, it asks the server whether the table will be copied, and only
takes the explanation and advice from here. Asking means testing the statement on an
empty copy of the table. If the database user isn't allowed to do that,
``probe_fallback.py`` relies on these rules instead.

The rules are based on "Online DDL Operations" in the MySQL manual, and the tests check
them against both servers.
"""

from collections.abc import Iterator

from django.db.models import (
    NOT_PROVIDED,
    CheckConstraint,
    Field,
    UniqueConstraint,
    Value,
)

from syzygy.analysis.column_types import (
    can_compute,
    get_internal_type,
    get_max_length,
    has_check,
    has_same_type,
)
from syzygy.analysis.field_copies import with_options
from syzygy.analysis.fields import get_collation, has_constraint, has_db_index
from syzygy.analysis.table_changes import (
    AlteredColumn,
    CheckedJoinTable,
    NewColumn,
    NewIndexOrConstraint,
    RenamedTarget,
    RetypedReference,
    TableChange,
    is_index_on_expression,
)
from syzygy.database.backends.editor import has_temporary_default
from syzygy.database.backends.mysql.editor import is_empty_relation
from syzygy.database.backends.statements import LongLockCause
from syzygy.diagnostics import Prose

ACCEPT_COPY = (
    "Set allow_long_locks = True in the migration and deploy it when traffic to the "
    "table is low."
)
_NO_ONLINE_WAY = f"Changing the migration won't avoid the copy. {ACCEPT_COPY}"

# Values for LongLockCause.depends_on. Each completes "That depends on ...".
_VERSION = "the server version: MariaDB 11.2 and later may copy it online"
_PRODUCT = "the server: MariaDB can usually do this without a copy"
CHARACTER_SET = "the column's character set and the server"

_USE_VALIDATOR = (
    "Use an IntegerField or a BigIntegerField with validators=[MinValueValidator(0)], "
    "which doesn't need a check constraint."
)
# The maximum bytes per character in latin1, utf8mb3 and utf8mb4.
_BYTES_PER_CHARACTER = (1, 3, 4)
# A varchar of up to this many bytes stores its length in one byte. Longer ones use two.
_MAX_SHORT_VARCHAR = 255
_LARGE_OBJECTS = {"BinaryField", "JSONField", "TextField"}


def predict_lock_cause(change: TableChange) -> LongLockCause | None:
    """Return why a change may copy its table, or ``None`` if it always runs online."""
    return next(_find_lock_causes(change), None)


def _find_lock_causes(change: TableChange) -> Iterator[LongLockCause]:
    """Yield each reason why a change may make the server copy its table.

    Only the first reason is reported to the user, so its remedy must also avoid any
    reasons that are yielded after it.
    """
    if isinstance(change, NewColumn):
        yield from _judge_new_column(change)
    elif isinstance(change, AlteredColumn):
        yield from _judge_altered_column(change)
    elif isinstance(change, RetypedReference):
        purpose = f"to change the type of a foreign key to {change.target_table}"
        yield _copy(purpose, _NO_ONLINE_WAY)
    elif isinstance(change, RenamedTarget):
        purpose = f"to check a foreign key to {change.target_table} again"
        yield _copy(purpose, ACCEPT_COPY)
    elif isinstance(change, CheckedJoinTable):
        yield _copy("to check its foreign keys", _NO_ONLINE_WAY)
    else:
        yield from _judge_index_or_constraint(change)


def _copy(
    purpose: str,
    remedy: Prose,
    depends_on: str = _VERSION,
    *,
    needs_rebuild: bool = False,
) -> LongLockCause:
    cause = f"the server copies the table {purpose}"
    return LongLockCause(cause, remedy, depends_on, needs_rebuild)


# New columns.


def _judge_new_column(change: NewColumn) -> Iterator[LongLockCause]:
    name = change.name
    field = change.field
    if getattr(field, "db_persist", False):
        remedy: Prose = "Set db_persist=False. The column can still be indexed."
        yield _copy(f"to compute the stored generated column {name}", remedy)
    if field.generated:
        return
    if field.primary_key:
        yield _copy(f"to add the primary key {name}", _NO_ONLINE_WAY)
    if has_constraint(field) and not is_empty_relation(field):
        remedy = (
            "Add the field with null=True and no default, then Backfill it in a "
            "second migration. Keep null=True, because Django re-adds the foreign key "
            "whenever the field is altered."
        )
        purpose = f"to check the foreign key {name}"
        yield _copy(purpose, remedy, needs_rebuild=field.unique)
    has_default_expression = _has_default_expression(field)
    # The advice on defaults ends with disallowing NULL, if the field is required.
    needs_rebuild = field.unique or (has_default_expression and not field.null)
    if has_check(field):
        remedy = _USE_VALIDATOR
        if has_default_expression:
            remedy = remedy, _advise_on_default(field)
        purpose = f"to add the check that {name} isn't negative"
        yield _copy(purpose, remedy, _PRODUCT, needs_rebuild=needs_rebuild)
    if has_default_expression:
        purpose = f"to add {name} with an SQL expression as its default"
        remedy = _advise_on_default(field)
        yield _copy(purpose, remedy, _PRODUCT, needs_rebuild=needs_rebuild)
    # Adding a unique column or a foreign key also adds an index, which rules out
    # ALGORITHM=INSTANT. If the table has an expression index, the hidden column behind
    # that index rules out INPLACE on MySQL too.
    if change.has_index_on_expression and (field.unique or has_constraint(field)):
        purpose = f"to add {name} and its index alongside an existing expression index"
        yield _copy(purpose, ACCEPT_COPY, _PRODUCT)


def _has_db_default(field: Field) -> bool:
    """Return whether the model declares a ``db_default`` for a field."""
    return field.has_db_default() and not has_temporary_default(field)


def _has_default_expression(field: Field) -> bool:
    """Return whether ADD COLUMN will have an expression default, as in DEFAULT (...).

    That's the only kind of default MySQL accepts for text, BLOB and JSON columns.
    """
    is_large_object = get_internal_type(field) in _LARGE_OBJECTS
    if _has_db_default(field):
        is_expression = hasattr(field.db_default, "resolve_expression")
        is_constant = not is_expression or isinstance(field.db_default, Value)
        return is_large_object or not is_constant
    # Django doesn't use an expression default for a nullable column, and
    # MySQLEditor.add_field() avoids one when the default is empty.
    if not is_large_object or field.null or not field.has_default():
        return False
    return field.default not in ("", b"", str, bytes)


def _advise_on_default(field: Field) -> str:
    advice = (
        "Add the field with null=True and no default. In a second migration, give it "
        "its final definition with AlterField."
    )
    if get_internal_type(field) in _LARGE_OBJECTS and _has_db_default(field):
        # The advice relies on AlterField, but MySQL rejects the SQL that Django
        # generates to set a db_default on an existing text, BLOB or JSON column.
        advice = f"Use default instead of db_default. {advice}"
    if field.null:
        return f"{advice} In a third migration, run a Backfill on the existing rows."
    return f"{advice} Existing rows will then be backfilled in batches."


# Altered columns.


def _judge_altered_column(change: AlteredColumn) -> Iterator[LongLockCause]:
    name = change.name
    old = change.old
    new = change.new
    if has_constraint(new):
        yield from _judge_foreign_key(change)
    if old.primary_key and not new.primary_key:
        yield _copy(f"to drop the primary key {name}", _NO_ONLINE_WAY)
    if not has_same_type(old, new):
        yield from _judge_new_type(change)
    if get_collation(old) != get_collation(new):
        depends_on = "the column's character set and indexes, and on the server"
        yield _copy(f"to change the collation of {name}", _NO_ONLINE_WAY, depends_on)
    if change.is_renamed and has_check(new):
        purpose = f"to re-add the check constraint on {name}"
        yield _copy(purpose, "Use db_column to keep the column's name.", _PRODUCT)
    if new.unique and not old.unique and get_internal_type(new) in _LARGE_OBJECTS:
        yield _copy(
            f"to make {name} unique, as it has no maximum length", _NO_ONLINE_WAY
        )


def _judge_foreign_key(change: AlteredColumn) -> Iterator[LongLockCause]:
    """Yield the reason, if any, that altering a foreign key copies the table.

    Django drops and re-adds the constraint for almost any change to the field.
    """
    purpose = f"to check the foreign key {change.name}, which Django re-adds"
    differences = change.altered_options
    if not has_constraint(change.old):
        yield _copy(f"to check the foreign key {change.name}", _NO_ONLINE_WAY)
    elif change.is_renamed:
        yield _copy(purpose, "Use db_column to keep the column's name.")
    elif differences == {"default"}:
        remedy = (
            "The default isn't stored in the database, so put the operation in the "
            "state_operations of a SeparateDatabaseAndState."
        )
        yield _copy(purpose, remedy)
    elif differences:
        yield _copy(purpose, _NO_ONLINE_WAY)


def _judge_new_type(change: AlteredColumn) -> Iterator[LongLockCause]:
    name = change.name
    old_length = get_max_length(change.old)
    new_length = get_max_length(change.new)
    remedy = _advise_on_type(change)
    # A conversion allows and disallows NULL in required columns, and drops the old one.
    is_plain = all(
        field.null and not (field.unique or has_db_index(field))
        for field in (change.old, change.new)
    )
    needs_rebuild = _can_convert(change) and not is_plain
    if old_length is None or new_length is None or new_length <= old_length:
        yield _copy(
            f"to change the type of {name}", remedy, needs_rebuild=needs_rebuild
        )
        return
    if not all(
        can_grow_in_place(old_length * size, new_length * size)
        for size in _BYTES_PER_CHARACTER
    ):
        purpose = f"to let {name} hold more than {_MAX_SHORT_VARCHAR} bytes"
        yield _copy(purpose, remedy, CHARACTER_SET, needs_rebuild=needs_rebuild)


def can_grow_in_place(old_bytes: int, new_bytes: int) -> bool:
    """Return whether a varchar can be resized without copying the table."""
    crosses_limit = old_bytes <= _MAX_SHORT_VARCHAR < new_bytes
    return old_bytes <= new_bytes and not crosses_limit


def _can_compute(change: AlteredColumn) -> bool:
    """Return whether ``ConvertFields`` could copy the values to a new column."""
    # can_compute() rejects any db_default, so remove it first. While a plan is being
    # built, it may just be a temporary default, which doesn't prevent a conversion.
    fields = change.old, change.new
    return can_compute(
        *(with_options(field, db_default=NOT_PROVIDED) for field in fields)
    )


def _can_convert(change: AlteredColumn) -> bool:
    """Return whether ``makemigrations`` could write a conversion for the change."""
    if (
        change.is_referenced
        or _has_db_default(change.old)
        or _has_db_default(change.new)
    ):
        return False
    return _can_compute(change)


def _advise_on_type(change: AlteredColumn) -> Prose:
    """Return advice on changing a column's type without copying the table.

    Where possible, that means converting the values to a new column. Otherwise, the
    advice is to accept the copy.
    """
    if not _can_compute(change):
        return _NO_ONLINE_WAY
    if not _can_convert(change):
        return (
            "makemigrations can't convert a field that has a db_default or is used by "
            f"an index, constraint or foreign key. {ACCEPT_COPY}"
        )
    remedy = (
        f'Delete the migration, add db_column="{change.name}_new" to the field, and '
        "rerun makemigrations. The values will then be converted to the new column "
        "in batches. During the rollout, every value has to fit in both columns.",
        "If the field hasn't been deployed yet, use the final type in its AddField.",
    )
    if has_check(change.new):
        return f"{_USE_VALIDATOR} If the type still changes:", remedy
    return remedy


# Indexes and constraints.


def _judge_index_or_constraint(change: NewIndexOrConstraint) -> Iterator[LongLockCause]:
    definition = change.definition
    if isinstance(definition, CheckConstraint):
        yield _copy(
            f"to validate the check constraint {definition.name}", _NO_ONLINE_WAY
        )
    # Django skips conditional unique constraints on MySQL and MariaDB.
    is_skipped = isinstance(definition, UniqueConstraint) and definition.condition
    if is_index_on_expression(definition) and not is_skipped:
        remedy = (
            "Add the expression as a GeneratedField with db_persist=False, and put the "
            "index or constraint on that field."
        )
        cause = f"MySQL blocks writes to build the expression index {definition.name}"
        depends_on = "the server: the index isn't created on MariaDB"
        yield LongLockCause(cause, remedy, depends_on)
