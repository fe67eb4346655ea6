"""``makemigrations`` writes only casts with a meaning, and says what to expect."""

import re
from io import StringIO
from itertools import permutations
from typing import Any
from unittest.mock import patch

import pytest
from django.core.management import CommandError, call_command
from django.db import migrations, models
from django.db.migrations.loader import MigrationLoader
from django.db.migrations.state import ProjectState

from syzygy.operations import ConvertFields
from tests.settings import VENDOR
from tests.support.books import Books
from tests.support.casts import change_type
from tests.support.commands import migrate, roll_out
from tests.support.fields import char, money
from tests.support.marks import both_pipelines
from tests.support.rollbacks import old_release
from tests.support.schema import schema
from tests.support.sql import column, execute, find_sync_triggers

# A field whose cast to text isn't the text that Django reads.
SPELLED_OTHERWISE = (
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
        (SPELLED_OTHERWISE(), char(50)),
        (char(32), models.UUIDField()),
        (char(8), models.DateField()),
        (models.DateTimeField(), char(19)),
    ],
)
def test_cast_without_a_meaning_is_neither_advised_nor_written(
    books: Books, old: models.Field, new: models.Field, db_column: str | None
) -> None:
    books.deploy(a=old)
    with pytest.raises(CommandError, match="Casting between these two") as refusal:
        change_type(new, db_column)
    assert "db_column" not in str(refusal.value)


def choose(*values: object) -> list[tuple[object, str]]:
    return [(value, str(value)) for value in values]


@pytest.mark.parametrize("db_column", [None, "b"])
@pytest.mark.parametrize(
    ("old", "new"),
    [
        (models.BooleanField(), char(choices=choose("draft", "live"))),
        (models.BooleanField(), models.IntegerField(choices=choose(1, 2))),
        (models.IntegerField(), char(choices=choose("", "draft"))),
        (models.IntegerField(choices=choose(1, 2)), char(choices=choose("3"))),
        (char(choices=choose("1", "2")), models.IntegerField(choices=choose(3))),
    ],
)
def test_cast_that_misses_the_choices_is_neither_advised_nor_written(
    books: Books, old: models.Field, new: models.Field, db_column: str | None
) -> None:
    books.deploy(a=old)
    with pytest.raises(CommandError, match="can't write the conversion") as refusal:
        change_type(new, db_column)
    assert "db_column" not in str(refusal.value)


@pytest.mark.parametrize(
    ("old", "new", "value"),
    [
        (models.BooleanField(), models.IntegerField(choices=choose(0, 1, 2)), 1),
        (
            models.IntegerField(choices=choose(1, 2)),
            char(choices=choose("1", "3")),
            "1",
        ),
    ],
)
def test_cast_that_gives_a_choice_is_written(
    books: Books, old: models.Field, new: models.Field, value: object
) -> None:
    books.deploy(a=old)
    books.insert(title="", a="1")
    change_type(new)
    roll_out()
    assert column("b") == [value]


@pytest.mark.parametrize("db_column", [None, "b"])
@pytest.mark.parametrize("is_unique", [False, True])
def test_type_is_changed_in_another_rollout_than_unique(
    books: Books, is_unique: bool, db_column: str | None
) -> None:
    books.deploy(a=models.IntegerField(unique=is_unique))
    books.insert(title="", a=1)
    with pytest.raises(CommandError, match="the unique option in another"):
        change_type(char(unique=not is_unique), db_column)
    change_type(char(unique=is_unique))
    roll_out()
    change_type(char(unique=not is_unique))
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
    ("old", "new", "detail"),
    [
        (models.DateTimeField(), models.DateField(), "the time of day"),
        (models.DateField(), models.DateTimeField(), ""),
        (models.FloatField(), money(8, 2), "decimal places"),
        (money(22, 18), models.FloatField(), "any digits after the first 15"),
        (money(8, 2), models.FloatField(), ""),
        (char(), models.IntegerField(), "formatting"),
        (models.IntegerField(), char(), ""),
        (models.IntegerField(), models.BooleanField(), "the difference"),
        (models.BooleanField(), models.IntegerField(), ""),
    ],
)
def test_dropped_detail_is_named(
    books: Books, old: models.Field, new: models.Field, detail: str
) -> None:
    books.deploy(a=old)
    output = change_type(new)
    assert (f"conversion may lose {detail}" in output) == bool(detail)
    assert ("midnight in UTC" in output) == isinstance(old, models.DateField)


@pytest.mark.parametrize("step", [1, -1], ids=["to-number", "to-flag"])
def test_flag_and_number_are_converted(books: Books, step: int) -> None:
    old, new = [models.BooleanField, models.SmallIntegerField][::step]
    books.deploy(a=old(null=True))
    books.insert(title="", a="0")
    books.insert(title="", a="1")
    books.insert(title="", a=None)
    change_type(new(null=True))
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
        ({"null": True, "db_index": True}, ""),
    ],
)
def test_postponed_constraint_is_announced(
    books: Books, options: Any, kinds: str
) -> None:
    books.deploy(a=models.IntegerField(null=True))
    output = change_type(models.IntegerField(**options), db_column=None)
    assert output.count(f"can't rely on the new {kinds}") == bool(kinds)


def test_postponed_constraint_is_announced_below_its_own_file(books: Books) -> None:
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
        output = StringIO()
        with patch.object(ProjectState, "from_apps", return_value=state):
            call_command("makemigrations", "--dry-run", "--noinput", stdout=output)
        above = re.findall(r"(\w+)\.0002.*\n.*the new NOT NULL", output.getvalue())
        assert above == [required[0]]


@pytest.mark.parametrize("null", [False, True])
@pytest.mark.parametrize("is_rollback", [False, True])
def test_generated_cast_is_rolled_back_after_an_interrupted_backfill(
    books: Books, null: bool, is_rollback: bool
) -> None:
    """Unlike a conversion by hand, its file also alters and renames the old field."""
    books.deploy(a=models.IntegerField(null=null))
    books.insert(title="", a=7)
    books.insert(title="", a=8)
    before = schema()
    change_type(char(null=null))
    arguments = ["--pre-deploy"]
    if is_rollback:
        roll_out()
        arguments += ["--rollback-to", old_release()]
    with (
        patch(
            "syzygy.database.rows.conversions.Conversion.backfill",
            side_effect=KeyboardInterrupt,
        ),
        pytest.raises(KeyboardInterrupt),
    ):
        migrate(*arguments)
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
    """In a one-step rollback, the old column returns with that default in each row."""
    books.deploy(a=old)
    books.insert(title="", a=7)
    books.insert(title="", a=8)
    before = schema()
    change_type(new)
    roll_out()
    if first_step:
        migrate(*first_step, "--rollback-to", old_release())
    migrate("--rollback-to", old_release())
    assert column("a") == values
    assert schema() == before
