"""The ``handwritten`` family: techniques that teams use to avoid downtime by hand.

To *forget* something is to remove it from the state only, and to *recall* it is to add
it to the state only. In a habit's name, ``then`` starts another file and ``later``
starts another release.
"""

from collections.abc import Iterator
from dataclasses import dataclass, replace

from tests.generative.enumeration import statements
from tests.generative.enumeration.alphabet import (
    FIELDS,
    MANY,
    OPTIONAL_PARTS,
    TO_AUTHOR,
)
from tests.generative.enumeration.design import Design, Part, add_argument
from tests.generative.enumeration.scripts import (
    File,
    Release,
    Script,
    in_state,
    run_sql,
    separate,
    write_field_operation,
    write_operation,
)
from tests.generative.enumeration.statements import Statements

# The releases of each habit, by its name.
Habits = dict[str, list[Release]]

# One definition for each way in which Syzygy treats the column of a removed field.
REMOVED_FIELDS = [
    "int",
    "int_null",
    "int_db_default",
    "int_unique",
    "char10_index",
    "generated",
    "fk",
    "fk_null",
    "fk_loose",
    "one",
]
# The definitions that SQL adds, and their columns.
ADDED_FIELDS = {
    "int_null": "integer NULL",
    "int_default": "integer DEFAULT 11 NOT NULL",
    "int_db_default": "integer DEFAULT 12 NOT NULL",
}
CONSTRAINTS = {
    "index": statements.define_index("by_f", "(f, n)"),
    "unique": statements.define_unique("once", "(f, n)"),
    "together": statements.define_unique(
        statements.generate_name("f", "n", suffix="_uniq"), "(f, n)"
    ),
    "partial_unique": statements.define_index(
        "once", "(f) WHERE n > 0", "UNIQUE INDEX"
    ),
    "check": statements.define_constraint("positive", "CHECK (f > 0)"),
}

REMOVE_FIELD = write_operation("RemoveField", "book", "f")
KEY = "('id', BigAutoField(auto_created=True, primary_key=True))"
TO_BOOK = "'shop.Book', CASCADE"

# The ordinary operations beside a habit. One is pre-deploy, and one is post-deploy.
SPARE_FIELD = "spare = IntegerField(null=True)"
ADD_SPARE = write_field_operation("AddField", "book", SPARE_FIELD)
REMOVE_SPARE = write_operation("RemoveField", "book", "spare")


def get_scripts() -> Iterator[tuple[str, Script]]:
    """Yield each habit for each of its subjects, alone and beside other operations."""
    for subject, design, habits in _get_subjects():
        for habit, releases in habits.items():
            for place, script in _add_neighbors(Script(design, releases)).items():
                yield f"{subject}>{habit}>{place}", script


def _add_neighbors(script: Script) -> dict[str, Script]:
    """Return a script with an ordinary operation at each place of its last release."""
    *earlier, files = script.releases
    # The neighbor's model is in the app "shop", as is each last file.
    *others, last = files
    with_addition = replace(last, operations=[ADD_SPARE, *last.operations])
    with_removal = replace(last, operations=[*last.operations, REMOVE_SPARE])
    design = script.design
    with_spare = {**design, "spare": Part(field=SPARE_FIELD)}
    return {
        "alone": script,
        "add_before": Script(design, [*earlier, [*others, with_addition]]),
        "add_in_next": Script(design, [*earlier, [*files, File([ADD_SPARE])]]),
        "remove_after": Script(with_spare, [*earlier, [*others, with_removal]]),
        "remove_in_previous": Script(
            with_spare, [*earlier, [File([REMOVE_SPARE]), *files]]
        ),
    }


def _get_subjects() -> Iterator[tuple[str, Design, Habits]]:
    for name in REMOVED_FIELDS:
        yield name, {"field": Part(field=FIELDS[name])}, _remove_field(FIELDS[name])
    for name in ("fk", "fk_null", "one"):
        yield name, {"field": Part(field=FIELDS[name])}, _remove_key(FIELDS[name])
    for name, column in ADDED_FIELDS.items():
        yield name, {}, _add_field(FIELDS[name], column)
    yield "fk_null", {"field": Part(field=FIELDS["fk_loose"])}, _constrain_key()
    yield "review", {"review": OPTIONAL_PARTS["review"][1]}, _remove_model()
    yield "many", {"many": MANY}, _remove_many()
    field = {"field": Part(field=FIELDS["int_default"])}
    for name, sql in CONSTRAINTS.items():
        slot, part = OPTIONAL_PARTS[name]
        constraint = Constraint(part, sql)
        yield name, {**field, slot: part}, _remove_constraint(constraint)
        yield name, field, _add_constraint(constraint)
        yield name, {}, _add_constraint_with_field(constraint)


def _at_once(*operations: str) -> list[Release]:
    return [[File(operations)]]


def _in_two_files(first: str, second: str) -> list[Release]:
    return [[File([first]), File([second])]]


def _in_two_releases(first: str, second: str) -> list[Release]:
    return [[File([first])], [File([second])]]


def _forget_and_drop(
    removal: str, drop: list[str], create: list[str] | None = None
) -> Habits:
    """Return the habits that all subjects have. By default, no drop is reverted."""
    forget = in_state(removal)
    drop_alone = run_sql(drop, create or [])
    return {
        "forget": _at_once(forget),
        "forget_then_drop": _in_two_files(forget, drop_alone),
        "forget_later_drop": _in_two_releases(forget, drop_alone),
        "drop_with_state": _at_once(run_sql(drop, create or [], state=[removal])),
    }


def _remove_field(field: str) -> Habits:
    is_key = TO_AUTHOR in field
    column = "f_id" if is_key else "f"
    drop = statements.drop_column(
        column,
        has_index="ForeignKey" in field or "db_index" in field,
        has_foreign_key=is_key and "db_constraint" not in field,
    )
    successor = add_argument(field.replace("f = ", "g = "), f"db_column='{column}'")
    add_successor = write_field_operation("AddField", "book", successor)
    recall = in_state(write_field_operation("AddField", "book", field))
    forget = in_state(REMOVE_FIELD)
    habits: Habits = {
        **_forget_and_drop(REMOVE_FIELD, drop),
        "take_over": _at_once(in_state(REMOVE_FIELD, add_successor)),
        "forget_then_take_over": _in_two_files(forget, in_state(add_successor)),
        "forget_later_recall_and_remove": [
            [File([forget])],
            [File([recall, REMOVE_FIELD])],
        ],
    }
    if "null=True" not in field and "Generated" not in field:
        allow_null = _alter_field("book", field, "null=True")
        habits["allow_null_and_forget"] = _at_once(
            separate(database=[allow_null], state=[REMOVE_FIELD])
        )
    return habits


def _alter_field(model: str, field: str, argument: str) -> str:
    return write_field_operation("AlterField", model, add_argument(field, argument))


def _remove_key(field: str) -> Habits:
    loosen = _alter_field("book", field, "db_constraint=False")
    create, drop = statements.define_foreign_key()
    null = "null=True" in field
    number = write_field_operation(
        "AddField", "book", f"f_id = BigIntegerField(null={null})"
    )
    forget = in_state(REMOVE_FIELD)
    return {
        "loosen_then_forget": _in_two_files(loosen, forget),
        "loosen_and_forget": _at_once(
            separate(database=[loosen], state=[REMOVE_FIELD])
        ),
        "drop_constraint_then_forget": _in_two_files(run_sql(drop, create), forget),
        "drop_constraint_and_forget": _at_once(
            separate(database=[run_sql(drop, create)], state=[REMOVE_FIELD])
        ),
        "take_over_as_number": _at_once(in_state(REMOVE_FIELD, number)),
    }


def _add_field(field: str, column: str) -> Habits:
    addition = write_field_operation("AddField", "book", field)
    create = [f"ALTER TABLE shop_book ADD COLUMN f {column}"]
    drop = statements.drop_column("f", has_index=False, has_foreign_key=False)
    return _create_and_recall(addition, Statements(create, drop))


def _create_and_recall(addition: str, sql: Statements) -> Habits:
    return {
        "create_with_state": _at_once(run_sql(*sql, state=[addition])),
        "create_later_recall": _in_two_releases(run_sql(*sql), in_state(addition)),
    }


def _constrain_key() -> Habits:
    alteration = write_field_operation("AlterField", "book", FIELDS["fk_null"])
    return _create_and_recall(alteration, statements.define_foreign_key())


def _remove_model() -> Habits:
    deletion = write_operation("DeleteModel", "Review")
    removal = write_operation("RemoveField", "review", "book")
    key = f"book = ForeignKey({TO_BOOK})"
    loosen = _alter_field("review", key, "db_constraint=False")
    source = (
        f"[{KEY}, ('n', IntegerField()), ('book', ForeignKey({TO_BOOK}))], "
        "{'db_table': 'shop_review'}"
    )
    successor = write_operation("CreateModel", "Critique", source=source)
    moved = in_state(write_operation("CreateModel", "Review", source=source))
    take = File([moved], app="shelf")
    return {
        **_forget_and_drop(deletion, ["DROP TABLE IF EXISTS shop_review"]),
        "loosen_then_forget": _in_two_files(loosen, in_state(deletion)),
        "take_over": _at_once(in_state(deletion, successor)),
        "forget_then_take_over": _in_two_files(in_state(deletion), in_state(successor)),
        "move": [[take, File([in_state(deletion)])]],
        # makemigrations removes the keys of some models before it deletes them.
        "move_without_key": [[take, File([in_state(removal, deletion)])]],
    }


def _remove_many() -> Habits:
    removal = write_operation("RemoveField", "book", "readers")
    source = (
        f"[{KEY}, ('book', ForeignKey({TO_BOOK})), "
        f"('author', ForeignKey({TO_AUTHOR}))], "
        "{'db_table': 'shop_book_readers', 'unique_together': {('book', 'author')}}"
    )
    through = write_operation("CreateModel", "Reading", source=source)
    field = MANY.field.replace("Author", "'shop.Author'")
    alteration = _alter_field("book", field, "through='shop.Reading'")
    return {
        **_forget_and_drop(removal, ["DROP TABLE IF EXISTS shop_book_readers"]),
        "take_over": _at_once(in_state(through, alteration)),
    }


@dataclass(frozen=True)
class Constraint:
    """A constraint or an index that includes the field ``f``."""

    part: Part
    sql: Statements

    @property
    def addition(self) -> str:
        """The operation that adds it."""
        if self.part.index:
            return write_operation("AddIndex", "book", source=self.part.index)
        if self.part.constraint:
            return write_operation("AddConstraint", "book", source=self.part.constraint)
        return write_operation("AlterUniqueTogether", "book", source="{('f', 'n')}")

    @property
    def removal(self) -> str:
        """The operation that removes it."""
        if self.part.index:
            return write_operation("RemoveIndex", "book", "by_f")
        if self.part.constraint:
            name = "positive" if "Check" in self.part.constraint else "once"
            return write_operation("RemoveConstraint", "book", name)
        return write_operation("AlterUniqueTogether", "book", source="set()")


def _remove_constraint(constraint: Constraint) -> Habits:
    removal = constraint.removal
    forget_field = in_state(REMOVE_FIELD)
    return {
        **_forget_and_drop(removal, constraint.sql.drop, constraint.sql.create),
        "forget_and_remove_field": _at_once(in_state(removal), REMOVE_FIELD),
        "forget_later_remove_field": _in_two_releases(in_state(removal), REMOVE_FIELD),
        "forget_with_field": _at_once(in_state(removal, REMOVE_FIELD)),
        "remove_then_forget_field": _in_two_files(removal, forget_field),
    }


def _add_constraint(constraint: Constraint) -> Habits:
    return _create_and_recall(constraint.addition, constraint.sql)


def _add_constraint_with_field(constraint: Constraint) -> Habits:
    add_field = write_field_operation("AddField", "book", FIELDS["int_null"])
    create = separate(database=[run_sql(*constraint.sql)], state=[constraint.addition])
    return {
        "add_field_then_add": _in_two_files(add_field, constraint.addition),
        "add_field_then_create": _in_two_files(add_field, create),
    }
