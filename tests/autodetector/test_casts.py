"""``makemigrations`` only writes meaningful casts, and says what to expect."""

import re
from itertools import permutations
from typing import Any
from unittest.mock import patch

import pytest
from django.core.management import CommandError
from django.db import migrations, models
from django.db.migrations.loader import MigrationLoader
from django.db.migrations.state import ProjectState

from syzygy.operations import ConvertFields
from tests.settings import VENDOR
from tests.support.books import Books
from tests.support.casts import change_type
from tests.support.commands import migrate, roll_out, run
from tests.support.fields import char, money
from tests.support.makemigrations import make
from tests.support.marks import both_pipelines
from tests.support.rollbacks import old_release
from tests.support.schema import schema
from tests.support.sql import column, execute, find_sync_triggers

# Casting this field to text doesn't produce the same text as Django does.
FIELD_WITH_DIFFERENT_TEXT_FORM = (
    models.GenericIPAddressField if VENDOR == "postgresql" else models.UUIDField
)


@pytest.mark.parametrize("db_column", [None, "b"])
@pytest.mark.parametrize(
    ("old", "new"),
    [
        (models.BooleanField(), models.DateTimeField()),
        (models.IntegerField(), models.DurationField()),
        (models.DateTimeField(), models.TimeField()),
        (models.IntegerField(), models.UUIDField()),
        (FIELD_WITH_DIFFERENT_TEXT_FORM(), char(50)),
        (char(32), models.UUIDField()),
        (char(8), models.DateField()),
        (models.DateTimeField(), char(19)),
    ],
)
def test_cast_without_a_meaning_is_neither_advised_nor_written(
    books: Books, old: models.Field, new: models.Field, db_column: str | None
) -> None:
    """``makemigrations`` refuses to change the type of ``a``, and doesn't suggest
    setting ``db_column`` to have a conversion written.
    """
    books.deploy(a=old)

    with pytest.raises(CommandError, match="Casting between these two") as refusal:
        change_type(new, db_column=db_column)
    assert "db_column" not in str(refusal.value)


def as_choices(*values: object) -> list[tuple[object, str]]:
    return [(value, str(value)) for value in values]


@pytest.mark.parametrize("db_column", [None, "b"])
@pytest.mark.parametrize(
    ("old", "new"),
    [
        (models.BooleanField(), char(choices=as_choices("draft", "live"))),
        (models.BooleanField(), models.IntegerField(choices=as_choices(1, 2))),
        (models.IntegerField(), char(choices=as_choices("", "draft"))),
        (models.IntegerField(choices=as_choices(1, 2)), char(choices=as_choices("3"))),
        (
            char(choices=as_choices("1", "2")),
            models.IntegerField(choices=as_choices(3)),
        ),
    ],
)
def test_cast_that_misses_the_choices_is_neither_advised_nor_written(
    books: Books, old: models.Field, new: models.Field, db_column: str | None
) -> None:
    """The old values wouldn't be valid choices, so ``makemigrations`` refuses to change
    the type of ``a`` and doesn't suggest a new ``db_column``.
    """
    books.deploy(a=old)

    with pytest.raises(CommandError, match="can't write the conversion") as refusal:
        change_type(new, db_column=db_column)
    assert "db_column" not in str(refusal.value)


@pytest.mark.parametrize(
    ("old", "new", "value"),
    [
        (models.BooleanField(), models.IntegerField(choices=as_choices(0, 1, 2)), 1),
        (
            models.IntegerField(choices=as_choices(1, 2)),
            char(choices=as_choices("1", "3")),
            "1",
        ),
    ],
)
def test_cast_that_gives_a_choice_is_written(
    books: Books, old: models.Field, new: models.Field, value: object
) -> None:
    """``makemigrations`` writes the conversion from column a to column b."""
    books.deploy(a=old)
    books.insert(title="", a="1")

    change_type(new, db_column="b")
    roll_out()

    assert column("b") == [value]


@pytest.mark.parametrize("db_column", [None, "b"])
@pytest.mark.parametrize("is_unique", [False, True])
def test_type_and_unique_are_changed_in_separate_deployments(
    books: Books, is_unique: bool, db_column: str | None
) -> None:
    """``makemigrations`` refuses to change both at once, but not one at a time."""
    books.deploy(a=models.IntegerField(unique=is_unique))
    books.insert(title="", a=1)

    with pytest.raises(CommandError, match="the unique option in another"):
        change_type(char(unique=not is_unique), db_column=db_column)

    change_type(char(unique=is_unique), db_column="b")
    roll_out()
    change_type(char(unique=not is_unique), db_column="b")
    roll_out()
    assert column("b") == ["1"]


def test_flag_becomes_a_choice_by_the_advised_conversion(books: Books) -> None:
    books.deploy(a=models.BooleanField(default=False))
    books.insert(title="", a="1")
    books.insert(title="", a="0")
    state = models.Case(
        models.When(a=True, then=models.Value("live")), default=models.Value("draft")
    )
    flag = models.Case(models.When(state="live", then=True), default=False)
    books.add(
        migrations.AddField("Book", "state", char(default="draft")),
        ConvertFields("Book", {"state": state}, {"a": flag}),
        migrations.RemoveField("Book", "a"),
    )

    roll_out()

    assert column("state") == ["live", "draft"]


@pytest.mark.parametrize(
    ("old", "new", "detail", "mentions_midnight"),
    [
        (models.DateTimeField(), models.DateField(), "the time of day", True),
        (models.FloatField(), money(8, 2), "decimal places", False),
        (money(22, 18), models.FloatField(), "any digits after the first 15", False),
        (char(), models.IntegerField(), "formatting", False),
        (models.IntegerField(), models.BooleanField(), "the difference", False),
    ],
)
def test_makemigrations_says_what_a_cast_may_lose(
    books: Books,
    old: models.Field,
    new: models.Field,
    detail: str,
    mentions_midnight: bool,
) -> None:
    """``change_type()`` replaces the field ``a`` and runs ``makemigrations``, which
    writes a conversion to the column "b".
    """
    books.deploy(a=old)

    output = change_type(new, db_column="b")

    assert f"conversion may lose {detail}" in output
    assert ("midnight in UTC" in output) == mentions_midnight


@pytest.mark.parametrize(
    ("old", "new", "mentions_midnight"),
    [
        (models.DateField(), models.DateTimeField(), True),
        (money(8, 2), models.FloatField(), False),
        (models.IntegerField(), char(), False),
        (models.BooleanField(), models.IntegerField(), False),
    ],
)
def test_makemigrations_does_not_warn_about_a_lossless_cast(
    books: Books, old: models.Field, new: models.Field, mentions_midnight: bool
) -> None:
    """``change_type()`` replaces the field ``a`` and runs ``makemigrations``, which
    writes a conversion to the column "b".
    """
    books.deploy(a=old)

    output = change_type(new, db_column="b")

    assert "conversion may lose " not in output
    assert ("midnight in UTC" in output) == mentions_midnight


@pytest.mark.parametrize(
    ("old", "new"),
    [
        (models.BooleanField, models.SmallIntegerField),
        (models.SmallIntegerField, models.BooleanField),
    ],
    ids=["to-number", "to-flag"],
)
def test_flag_and_number_are_converted(
    books: Books, old: type[models.Field], new: type[models.Field]
) -> None:
    """``makemigrations`` writes the conversion from column a to column b."""
    books.deploy(a=old(null=True))
    books.insert(title="", a="0")
    books.insert(title="", a="1")
    books.insert(title="", a=None)

    change_type(new(null=True), db_column="b")
    migrate("--pre-deploy")
    execute("INSERT INTO shop_book (title, b) VALUES ('', '1')")
    assert column("a") == [0, 1, None, 1]

    migrate()
    assert column("b") == [0, 1, None, 1]


@pytest.mark.parametrize(
    ("options", "kinds"),
    [
        ({"default": 0}, "NOT NULL"),
        ({"null": True, "unique": True}, "unique"),
        ({"default": 0, "unique": True}, "NOT NULL or unique"),
    ],
)
def test_postponed_constraint_is_announced(
    books: Books, options: Any, kinds: str
) -> None:
    """``makemigrations`` says which new constraints aren't enforced at first."""
    books.deploy(a=models.IntegerField(null=True))

    output = change_type(models.IntegerField(**options), db_column=None)

    assert output.count(f"can't rely on the new {kinds}") == 1


def test_new_index_is_not_announced_as_a_postponed_constraint(books: Books) -> None:
    books.deploy(a=models.IntegerField(null=True))

    output = change_type(models.IntegerField(null=True, db_index=True), db_column=None)

    assert "can't rely on the new " not in output


def test_postponed_constraint_is_announced_below_its_own_file(books: Books) -> None:
    """One app makes ``a`` required while the other removes it, and then vice versa."""
    fields: list[Any] = [
        ("id", models.AutoField(primary_key=True)),
        ("a", char(null=True)),
    ]
    books.project.add(
        "press", "0001_initial", [migrations.CreateModel("Author", fields)]
    )
    books.deploy(a=char(null=True))

    for required, unrelated in permutations([("press", "author"), ("shop", "book")]):
        state = MigrationLoader(None).project_state()
        state.models[required].fields["a"] = char(default="")
        del state.models[unrelated].fields["a"]
        with patch.object(ProjectState, "from_apps", return_value=state):
            output = run("makemigrations", "--dry-run", "--noinput")
        # Find the app whose file is listed on the line above the note.
        above = re.findall(r"(\w+)\.0002.*\n.*the new NOT NULL", output)
        assert above == [required[0]]


@pytest.mark.parametrize("null", [False, True])
def test_generated_cast_is_rolled_back_after_an_interrupted_backfill(
    books: Books, null: bool
) -> None:
    """Unlike a handwritten conversion, it also alters and renames the old field.

    ``change_type()`` replaces the field ``a`` and runs ``makemigrations``, which writes
    a conversion to the column "b".
    """
    books.deploy(a=models.IntegerField(null=null))
    books.insert(title="", a=7)
    books.insert(title="", a=8)
    before = schema()
    change_type(char(null=null), db_column="b")

    with (
        patch(
            "syzygy.database.rows.conversions.Conversion.backfill",
            side_effect=KeyboardInterrupt,
        ),
        pytest.raises(KeyboardInterrupt),
    ):
        migrate("--pre-deploy")
    migrate("--rollback-to", old_release())

    assert column("a") == [7, 8]
    assert schema() == before
    assert not find_sync_triggers()


@pytest.mark.parametrize("null", [False, True])
def test_interrupted_rollback_of_a_generated_cast_can_be_finished(
    books: Books, null: bool
) -> None:
    """Ctrl-C interrupts the rollback while it's refilling the old column.

    ``change_type()`` replaces the field ``a`` and runs ``makemigrations``, which writes
    a conversion to the column "b".
    """
    books.deploy(a=models.IntegerField(null=null))
    books.insert(title="", a=7)
    books.insert(title="", a=8)
    before = schema()
    change_type(char(null=null), db_column="b")
    roll_out()
    release = old_release()

    with (
        patch(
            "syzygy.database.rows.conversions.Conversion.backfill",
            side_effect=KeyboardInterrupt,
        ),
        pytest.raises(KeyboardInterrupt),
    ):
        migrate("--pre-deploy", "--rollback-to", release)
    migrate("--rollback-to", old_release())

    assert column("a") == [7, 8]
    assert schema() == before
    assert not find_sync_triggers()


@both_pipelines
@pytest.mark.parametrize(
    ("old", "new", "values"),
    [
        (models.IntegerField(default=1), char(default="1"), [7, 8]),
        (models.IntegerField(null=True, default=1), char(null=True), [7, 8]),
        (models.TextField(default="1"), models.IntegerField(default=1), ["7", "8"]),
    ],
    ids=["required", "optional", "text"],
)
def test_generated_cast_is_rolled_back_although_its_field_has_a_default(
    books: Books,
    old: models.Field,
    new: models.Field,
    values: list[object],
    first_step: list[str],
) -> None:
    """A one-step rollback adds the old column back with its default in every row, and
    the real values have to replace it.

    ``change_type()`` replaces the field ``a`` and runs ``makemigrations``, which writes
    a conversion to the column "b".
    """
    books.deploy(a=old)
    books.insert(title="", a=7)
    books.insert(title="", a=8)
    before = schema()

    change_type(new, db_column="b")
    roll_out()
    if first_step:
        migrate(*first_step, "--rollback-to", old_release())
    migrate("--rollback-to", old_release())

    assert column("a") == values
    assert schema() == before


@pytest.mark.parametrize("taken", [["a_before"], ["a_before", "a_before_conversion"]])
def test_converted_field_does_not_take_the_name_of_another_field(
    books: Books, taken: list[str]
) -> None:
    others = {name: models.IntegerField(default=0) for name in taken}
    books.deploy(options=None, a=models.IntegerField(default=0), **others)
    books.insert(title="", a=1, **dict.fromkeys(taken, 77))

    change_type(char(default=""), db_column="b")
    roll_out()

    state = MigrationLoader(None).project_state()
    assert set(state.models["shop", "book"].fields) == {"id", "title", "a", *taken}
    assert column("b") == ["1"]
    assert column("a_before") == [77]


def test_converted_field_does_not_take_the_name_of_a_new_field(books: Books) -> None:
    books.deploy("'', 1", a=models.IntegerField(default=0))
    state = MigrationLoader(None).project_state()
    fields = state.models["shop", "book"].fields
    fields["a"] = char(default="", db_column="b")
    fields["a_before"] = models.IntegerField(default=77)

    make(books.project, state)
    roll_out()

    assert "No changes detected" in make(books.project, state)
    assert column("b") == ["1"]
    assert column("a_before") == [77]


def test_converted_field_does_not_take_the_name_of_a_removed_field(
    books: Books,
) -> None:
    number = models.IntegerField(default=0)
    books.deploy("'', 1, 77", a=number, a_before=number)
    state = MigrationLoader(None).project_state()
    fields = state.models["shop", "book"].fields
    fields["a"] = char(default="", db_column="b")
    del fields["a_before"]

    make(books.project, state)
    roll_out()
    assert column("b") == ["1"]

    migrate("--pre-deploy", "--rollback-to", old_release())
    migrate("--rollback-to", old_release())
    assert column("a") == [1]
    assert schema() == schema("other")


def test_converted_field_does_not_take_the_name_of_a_renamed_field(
    books: Books,
) -> None:
    books.deploy("'Emma', 1, 9", a=models.IntegerField(), was=models.IntegerField())
    state = MigrationLoader(None).project_state()
    fields = state.models["shop", "book"].fields
    fields["a"] = char(default="", db_column="b")
    del fields["was"]
    fields["a_before"] = models.IntegerField(db_column="was")

    make(books.project, state)
    roll_out()

    assert (column("b"), column("was")) == (["1"], [9])
    final_state = MigrationLoader(None).project_state()
    assert "a_before" in final_state.models["shop", "book"].fields
