"""``check_migrations`` predicts the server's long locks without connecting to it.

Each case changes a table of its own, so that one plan covers many cases.
"""

import datetime as dt
import json
import uuid
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from decimal import Decimal
from io import StringIO
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from django.core.management import call_command
from django.db import connection, connections, migrations, models
from django.db.migrations.operations.base import Operation
from django.db.models import CASCADE, F, Field, Q
from django.db.models.functions import Cast, Lower, Now, Random
from django.utils import timezone

from syzygy import Stage
from syzygy.analysis.fields import has_db_index
from syzygy.database.backends import base
from syzygy.database.backends.mysql.server import get_version
from syzygy.operations import AlterField
from tests.support.books import Books
from tests.support.commands import migrate, refusal, run
from tests.support.diagnostics import find_codes, find_warnings
from tests.support.fields import char
from tests.support.marks import is_mysql_9, only_postgresql, only_servers
from tests.support.planned import Step, read_document
from tests.support.sql import execute

pytestmark = only_servers


class FieldExample(NamedTuple):
    """A field class, the options that it requires, and a value for it."""

    field_class: Any
    value: Any
    options: dict[str, Any] = {}

    def make(self, **options: Any) -> Field:
        field: Field = self.field_class(**{**self.options, **options})
        return field


RELATION = {"to": "shop.Book", "on_delete": CASCADE}
FIELD_EXAMPLES = [
    FieldExample(models.BigIntegerField, 1),
    FieldExample(models.BinaryField, b"x"),
    FieldExample(models.BooleanField, value=True),
    FieldExample(models.CharField, "x", {"max_length": 50}),
    FieldExample(models.DateField, dt.date(2020, 1, 1)),
    FieldExample(models.DateTimeField, dt.datetime(2020, 1, 1, tzinfo=dt.UTC)),
    FieldExample(
        models.DecimalField, Decimal(1), {"max_digits": 5, "decimal_places": 2}
    ),
    FieldExample(models.DurationField, dt.timedelta(1)),
    FieldExample(models.EmailField, "x"),
    FieldExample(models.FileField, "x"),
    FieldExample(models.FilePathField, "x"),
    FieldExample(models.FloatField, 1.0),
    FieldExample(models.ForeignKey, 1, RELATION),
    FieldExample(models.GenericIPAddressField, "::1"),
    FieldExample(models.ImageField, "x"),
    FieldExample(models.IntegerField, 1),
    FieldExample(models.JSONField, {"a": 1}),
    FieldExample(models.OneToOneField, 1, RELATION),
    FieldExample(models.PositiveBigIntegerField, 1),
    FieldExample(models.PositiveIntegerField, 1),
    FieldExample(models.PositiveSmallIntegerField, 1),
    FieldExample(models.SlugField, "x"),
    FieldExample(models.SmallIntegerField, 1),
    FieldExample(models.TextField, "x"),
    FieldExample(models.TimeField, dt.time(1)),
    FieldExample(models.URLField, "x"),
    FieldExample(models.UUIDField, uuid.UUID(int=1)),
]
# MySQL can't index these.
LARGE_OBJECTS = {models.BinaryField, models.JSONField, models.TextField}


class Case(NamedTuple):
    """The field ``x`` before and after a change, or what is added to its model."""

    old: Field | None
    new: Field | models.Index | models.BaseConstraint | None
    # An index that the model already has.
    existing_index: models.Index | None = None

    def make_operation(self, model: str) -> Operation:
        new = self.new
        if isinstance(new, models.Index):
            return migrations.AddIndex(model, with_name(new, f"{model}_new"))
        if isinstance(new, models.BaseConstraint):
            return migrations.AddConstraint(model, with_name(new, f"{model}_new"))
        if new is None:
            return migrations.RemoveField(model, "x")
        if self.old is None:
            return migrations.AddField(model, "x", new)
        return migrations.AlterField(model, "x", new)

    def create_model(self, model: str) -> Operation:
        fields: dict[str, Field] = {"n": models.IntegerField(null=True)}
        if self.old is None or not self.old.primary_key:
            fields["id"] = models.BigAutoField(primary_key=True)
        if self.old is not None:
            fields["x"] = self.old
        options = {}
        if self.existing_index:
            options["indexes"] = [with_name(self.existing_index, f"{model}_old")]
        return migrations.CreateModel(model, list(fields.items()), options)

    def is_supported(self) -> bool:
        """Virtual columns need PostgreSQL 18, and a version of Django that knows it."""
        return connection.features.supports_virtual_generated_columns or all(
            getattr(field, "db_persist", True) for field in (self.old, self.new)
        )

    def __str__(self) -> str:
        return f"{describe_definition(self.old)} to {describe_definition(self.new)}"


def with_name(definition: Any, name: str) -> Any:
    copy = definition.clone()
    copy.name = name
    return copy


def describe_definition(definition: Any) -> str:
    if isinstance(definition, Field):
        return str(definition.deconstruct()[1:])
    return repr(definition)


def generated(*, db_persist: bool) -> Field:
    return models.GeneratedField(
        expression=F("n") + 1, output_field=models.IntegerField(), db_persist=db_persist
    )


def can_index(kind: FieldExample) -> bool:
    return connection.vendor != "mysql" or kind.field_class not in LARGE_OBJECTS


def additions(kind: FieldExample) -> Iterator[Case]:
    yield Case(None, kind.make(null=True))
    yield Case(None, kind.make(default=kind.value))
    yield Case(None, kind.make(null=True, default=kind.value))


def additions_with_options(kind: FieldExample) -> Iterator[Case]:
    yield Case(None, kind.make(db_default=kind.value))
    if can_index(kind):
        yield Case(None, kind.make(null=True, unique=True))


def removals(kind: FieldExample) -> Iterator[Case]:
    yield Case(kind.make(), None)


def nullability_changes(kind: FieldExample) -> Iterator[Case]:
    yield Case(kind.make(), kind.make(null=True))
    yield Case(kind.make(null=True), kind.make(default=kind.value))


def index_cases(kind: FieldExample) -> Iterator[Case]:
    if can_index(kind):
        yield Case(kind.make(db_index=False), kind.make(db_index=True))
        yield Case(kind.make(), kind.make(unique=True))


def type_changes(kind: FieldExample) -> Iterator[Case]:
    field = kind.make()
    if isinstance(field, models.IntegerField):
        yield Case(field, models.BigIntegerField())
        yield Case(field, models.PositiveIntegerField())
    elif field.max_length:
        yield Case(field, kind.make(max_length=300))
        yield Case(field, char(field.max_length, db_index=has_db_index(field)))
    if not field.is_relation:
        yield Case(field, models.TextField(db_index=False))


def other_changes() -> Iterator[Case]:
    integer = models.IntegerField()
    key = FieldExample(models.ForeignKey, 1, RELATION)
    for old_length, new_length in [(20, 60), (50, 100), (100, 200), (300, 50)]:
        yield Case(char(old_length), char(new_length))
    yield Case(char(300, unique=True), char(400, unique=True))
    yield Case(models.TextField(), char(50))
    collation = "C" if connection.vendor == "postgresql" else "latin1_bin"
    yield Case(char(50, unique=True), char(50, unique=True, db_collation=collation))
    yield Case(char(50, db_index=True), char(50, unique=True))
    yield Case(char(50, unique=True), char(50, db_index=True))
    yield Case(models.PositiveIntegerField(), integer)
    yield Case(
        models.DecimalField(max_digits=5, decimal_places=2),
        models.DecimalField(max_digits=9, decimal_places=2),
    )
    yield Case(integer, models.IntegerField(db_comment="A comment."))
    yield Case(integer, models.IntegerField(db_default=1))
    yield Case(
        models.AutoField(primary_key=True), models.BigAutoField(primary_key=True)
    )
    yield Case(
        models.SmallAutoField(primary_key=True), models.AutoField(primary_key=True)
    )
    yield Case(key.make(), key.make(default=1))
    yield Case(key.make(), key.make(related_name="others", on_delete=models.PROTECT))
    yield Case(key.make(), key.make(db_comment="A comment."))
    yield Case(key.make(), key.make(db_constraint=False))
    yield Case(key.make(db_constraint=False), key.make())
    yield Case(generated(db_persist=True), None)
    yield Case(generated(db_persist=False), None)
    yield Case(char(50, unique=True), None)
    for field in [
        key.make(default=1, db_constraint=False),
        models.ManyToManyField("shop.Book"),
        generated(db_persist=True),
        generated(db_persist=False),
        models.TextField(blank=True),
        models.TextField(default="", null=True),
        models.JSONField(default=dict),
        models.UUIDField(default=uuid.uuid4, unique=True),
        models.DateField(auto_now=True),
        models.DateTimeField(default=timezone.now),
        models.DateTimeField(db_default=Now()),
        models.FloatField(db_default=Random()),
        models.IntegerField(db_default=Cast(Random() * 9, integer)),
    ]:
        yield Case(None, field)
    definitions: list[models.Index | models.BaseConstraint] = [
        models.Index(fields=["x"], name="i"),
        models.Index(F("x").desc(), name="i"),
        models.Index(Lower("x"), name="i"),
        models.UniqueConstraint(fields=["x", "n"], name="i"),
        models.UniqueConstraint(Lower("x"), name="i"),
        models.UniqueConstraint(fields=["x"], condition=Q(n=1), name="i"),
        models.CheckConstraint(condition=Q(n__gt=0), name="i"),
    ]
    for definition in definitions:
        yield Case(char(50), definition)
    on_expression = models.Index(F("n") + 1, name="i")
    for field in [
        char(9, null=True),
        char(9, null=True, unique=True),
        key.make(null=True),
        models.TextField(default="", null=True),
        models.TextField(blank=True),
    ]:
        yield Case(None, field, on_expression)
    yield Case(char(9), None, on_expression)
    if connection.vendor == "postgresql":
        for index in [
            models.Index(fields=["x"], name="i"),
            models.Index(fields=["x"], condition=Q(n=1), name="i"),
            models.Index(fields=["n"], condition=Q(x="a"), name="i"),
            models.Index(fields=["n"], condition=Q(n=1), include=["x"], name="i"),
            models.Index(fields=["n"], condition=Q(n=1), name="i"),
            models.Index(Lower("x"), name="i"),
            models.Index(F("x").desc(), name="i"),
        ]:
            yield Case(char(9), char(20), index)
            yield Case(char(9), models.TextField(), index)
            yield Case(char(9), char(5), index)
            yield Case(char(9), char(9, db_comment="A comment."), index)


def for_each_field_class(find_cases: Callable[[FieldExample], Iterator[Case]]) -> Any:
    cases = [case for kind in FIELD_EXAMPLES for case in find_cases(kind)]
    return pytest.param(cases, id=find_cases.__name__)


@contextmanager
def refusing_connections(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Make the test fail if a command asks the server, even for its version."""
    with monkeypatch.context() as patch:
        for name in ("mysql_server_data", "mysql_is_mariadb", "data_types"):
            patch.delitem(vars(connections["default"]), name, raising=False)
        patch.setattr(connection, "ensure_connection", pytest.fail)
        yield


def test_each_field_class_of_django_has_cases() -> None:
    """``FIELD_EXAMPLES`` covers every field class in Django, apart from those below."""
    exported = [getattr(models, name) for name in models.__all__]
    field_classes = {
        each for each in exported if isinstance(each, type) and issubclass(each, Field)
    }
    untested = field_classes - {kind.field_class for kind in FIELD_EXAMPLES}
    assert {field_class.__name__ for field_class in untested} == {
        # other_changes() has these.
        "AutoField",
        "BigAutoField",
        "SmallAutoField",
        "GeneratedField",
        "ManyToManyField",
        # These have no column of their own, or exist only for old migrations.
        "CompositePrimaryKey",
        "Field",
        "ForeignObject",
        "OrderWrt",
        "CommaSeparatedIntegerField",
        "IPAddressField",
        "NullBooleanField",
    }


@pytest.mark.parametrize(
    "cases",
    [
        for_each_field_class(additions),
        for_each_field_class(additions_with_options),
        for_each_field_class(removals),
        for_each_field_class(nullability_changes),
        for_each_field_class(index_cases),
        for_each_field_class(type_changes),
        pytest.param(list(other_changes()), id="others"),
    ],
)
@pytest.mark.usefixtures("fixed_mysql")
def test_check_without_a_database_agrees_with_the_plan(
    books: Books, settings: Any, monkeypatch: pytest.MonkeyPatch, cases: list[Case]
) -> None:
    """``check_migrations`` predicts the long locks that ``migrate --plan`` finds.

    Each case is one change to a field, index or constraint, such as adding a nullable
    ``DateField``, and gets its own table and migration. The check can't connect to the
    server, whereas the plan can.
    """
    cases = [case for case in cases if case.is_supported()]
    books.add(
        migrations.CreateModel("Book", [("id", models.BigAutoField(primary_key=True))])
    )
    books.add(*(case.create_model(f"t{n}") for n, case in enumerate(cases)))
    migrate()
    for number, case in enumerate(cases):
        books.add(case.make_operation(f"t{number}"))
    # Even an empty table counts as large.
    monkeypatch.setattr(base, "LARGE_TABLE_BYTES", -1)

    assert_check_agrees_with_plan(cases, settings, monkeypatch)
    if connection.vendor == "postgresql":
        # There, most long locks arise only if a migration can't use online DDL.
        settings.MIGRATION_ONLINE_DDL = False
    else:
        # Now no statement can be tried on an empty copy.
        execute("SET SESSION TRANSACTION READ ONLY")
    assert_check_agrees_with_plan(cases, settings, monkeypatch)


@only_postgresql
def test_update_under_the_lock_of_an_earlier_operation_is_predicted(
    books: Books, settings: Any
) -> None:
    """Adding the column locks the table until the migration commits."""
    books.deploy()
    books.insert(title="Emma")
    books.count_as_large()
    settings.MIGRATION_LONG_LOCK_LIMIT = 0
    books.add(
        migrations.AddField("Book", "size", models.IntegerField(null=True)),
        migrations.RunSQL("UPDATE shop_book SET size = 1", ""),
        stage=Stage.PRE_DEPLOY,
    )

    [warning] = find_warnings(run("check_migrations", "--all"), "long-lock")

    assert "This can lock shop_book for a long time if it's large" in warning
    assert "its migration also runs Python code or SQL" in warning
    assert find_codes(refusal(), "error") == ["long-lock"]


@only_postgresql
@pytest.mark.parametrize(
    ("sql", "atomic"),
    [
        ("UPDATE shop_book SET size = 1", False),
        ("UPDATE django_content_type SET model = model", True),
        ("INSERT INTO shop_book (title) VALUES ('Emma')", True),
    ],
    ids=["not atomic", "another table", "no scan"],
)
def test_sql_that_does_not_scan_a_locked_table_is_not_reported(
    books: Books, sql: str, atomic: bool
) -> None:
    books.deploy()
    books.add(
        migrations.AddField("Book", "size", models.IntegerField(null=True)),
        migrations.RunSQL(sql, ""),
        atomic=atomic,
    )

    assert not find_warnings(run("check_migrations", "--all"), "long-lock")


def read_findings(monkeypatch: pytest.MonkeyPatch) -> Iterator[tuple[str, Any]]:
    """Yield each finding that needs no database, with the name of its migration."""
    with refusing_connections(monkeypatch):
        # The exit status depends on the cases and the server, and isn't the subject.
        output = StringIO()
        with suppress(SystemExit):
            call_command("check_migrations", "--all", "--format=gitlab", stdout=output)
    findings = json.loads(output.getvalue())
    for finding in findings:
        yield f"shop.{Path(finding['location']['path']).stem}", finding


def assert_check_agrees_with_plan(
    cases: list[Case], settings: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Compare the findings on the migrations of these cases with their plans."""
    settings.MIGRATION_STAGES_OVERRIDE = {}
    # Otherwise "migrate --pre-deploy" has no plan, and the check omits their locks.
    settings.MIGRATION_STAGES_OVERRIDE = {
        name: "post_deploy"
        for name, finding in read_findings(monkeypatch)
        if finding["severity"] == "critical"
    }
    announced = {
        name: finding["description"]
        for name, finding in read_findings(monkeypatch)
        if finding["check_name"] == "long-lock"
    }
    locking_steps = {}
    for arguments in ([], ["--pre-deploy"]):
        document = read_document(*arguments)
        for step in document["steps"]:
            locks = [
                each
                for each in document["diagnostics"]
                if (each["code"], each["location"]) == ("long-lock", step["migration"])
                and not each["reason"].startswith("After the rollout")
            ]
            if locks and any(table["long_lock"] for table in step["tables"]):
                locking_steps[step["migration"]] = {**step, "locks": locks}

    disagreements = []
    for number, case in enumerate(cases, start=3):
        name = f"shop.{number:04}_step"
        problem = compare_with_step(announced.get(name, ""), locking_steps.get(name))
        if problem:
            disagreements.append(f"{case}: {problem}")
    assert not disagreements, "\n".join(disagreements)


def compare_with_step(finding: str, step: Step | None) -> str:
    """Return how a finding and the step with a long lock disagree, or ""."""
    if step is None:
        if not finding or may_run_online(finding):
            return ""
        return f"false alarm: {finding}"
    *_, lock = step["locks"]
    warning = lock["reason"]
    advice = [lock["help"], *lock["notes"]]
    remedy = "\n".join(each for each in advice if "will be refused" not in each)
    _, _, cause = warning.partition(": ")
    if is_mysql_9() and any("longtext DEFAULT ('')" in sql for sql in step["sql"]):
        # No other server copies for this, so it takes the plan to report it.
        return f"unexpected: {finding}" if finding else ""
    # Without a server, the check has to add which versions its advice holds for.
    finding = finding.partition("\nOn MySQL, this only avoids a copy from")[0]
    if cause in finding and finding.endswith(remedy):
        return ""
    return f"the plan has {warning} {remedy} The check has: {finding or 'nothing'}"


def may_run_online(finding: str) -> bool:
    """Return whether a finding names a condition that can spare this server a lock."""
    _, _, condition = finding.partition("That depends on ")
    if condition.startswith("the column's character set"):
        return True
    if not getattr(connection, "mysql_is_mariadb", False):
        return False
    if "MariaDB 11.2" in condition:
        return get_version(connection) >= (11, 2)
    return "MariaDB" in condition


@only_postgresql
@pytest.mark.parametrize(
    "constraint",
    [
        models.UniqueConstraint(fields=["title"], condition=Q(id__gt=0), name="rule"),
        models.CheckConstraint(condition=~Q(title=""), name="rule"),
    ],
    ids=["unique", "check"],
)
def test_longer_column_warns_of_the_constraint_that_reads_its_rows(
    books: Books, settings: Any, constraint: models.BaseConstraint
) -> None:
    books.deploy("'Emma'", options={"constraints": [constraint]})
    longer = migrations.AlterField("Book", "title", char(200))
    books.add(longer)
    cause = "indexes when its type or comment changes (rule)"

    [warning] = find_warnings(run("check_migrations", "--all"), "long-lock")
    assert cause in " ".join(warning.split())

    books.count_as_large()
    settings.MIGRATION_LONG_LOCK_LIMIT = 0
    assert cause in " ".join(refusal().split())

    books.correct(longer, allow_long_locks=True)
    migrate("--pre-deploy")
    books.assert_same_as_django()


@only_postgresql
def test_refusal_names_a_partial_index_that_sql_created(
    books: Books, settings: Any
) -> None:
    books.deploy("'Emma'")
    execute("CREATE INDEX recent ON shop_book (title) WHERE id > 9")
    books.add(migrations.AlterField("Book", "title", char(200)))
    books.count_as_large()
    settings.MIGRATION_LONG_LOCK_LIMIT = 0

    assert "when its type or comment changes (recent)" in " ".join(refusal().split())


class CaseInsensitiveField(models.TextField):
    def db_type(self, connection: Any) -> str:
        return "citext"


@only_postgresql
def test_no_shadow_column_is_promised_for_a_custom_type(books: Books) -> None:
    """PostgreSQL keeps the rows of a citext column, but rebuilds its index."""
    books.deploy(email=models.TextField(db_index=True), pages=models.IntegerField())
    execute("CREATE EXTENSION citext")
    email = CaseInsensitiveField(db_index=True)
    books.add(AlterField("Book", "email", email, stage=Stage.PRE_DEPLOY))
    books.add(migrations.AlterField("Book", "pages", models.BigIntegerField()))

    report = run("check_migrations", "--all")

    assert "the type of shop_book.pages uses a shadow column" in report
