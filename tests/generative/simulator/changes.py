"""The changes that a pull request can make to the project.

Each change is a frozen dataclass of plain values, so it can be saved as JSON.
``apply()`` either alters a design or raises ``Impossible`` and leaves it untouched.
Shrinking relies on this: once it removes the change that adds a field, any other
changes to that field are skipped.
"""

from contextlib import suppress
from dataclasses import dataclass, replace
from enum import StrEnum, auto
from typing import ClassVar

from tests.generative.simulator.design import (
    CHARS,
    CHECK_RULES,
    CONDITIONAL_RULES,
    DECIMALS,
    INDEXABLE,
    INTEGERS,
    MODEL_NAMES,
    PARENTS,
    PROXIES,
    SCALARS,
    TEXTS,
    THROUGH,
    UNINDEXED_TEXTS,
    WITH_DB_DEFAULT,
    Design,
    Field,
    Kind,
    Model,
    Rule,
    RuleKind,
    get_family,
)

# What a hand-written conversion adds to each value. A value that was merely copied is
# noticed.
CONVERSION_OFFSET = 5


class Impossible(Exception):
    """A change doesn't apply to the current models."""


def require(condition: object) -> None:
    """Raise ``Impossible`` unless the condition holds."""
    if not condition:
        raise Impossible


class Initial(StrEnum):
    """How a new field gets its value in existing rows."""

    NULL = auto()
    DEFAULT = auto()
    DB_DEFAULT = auto()


class DeclaredStage(StrEnum):
    """The stage that a migration declares."""

    NONE = auto()
    PRE_DEPLOY = auto()
    POST_DEPLOY = auto()


@dataclass(frozen=True)
class Change:
    """A change that concerns one model."""

    # Whether the change needs a pull request of its own.
    stands_alone: ClassVar[bool] = False

    model: str

    def apply(self, design: Design) -> None:
        """Alter the design, or raise ``Impossible``."""
        self.get_model(design)

    def get_model(self, design: Design) -> Model:
        """Return the model, or raise ``Impossible``."""
        require(self.model in design.models)
        return design.models[self.model]


@dataclass(frozen=True)
class FieldChange(Change):
    """A change that concerns one field."""

    # Whether the change also applies to a key field.
    accepts_key: ClassVar[bool] = False

    name: str

    def get_field(self, design: Design) -> Field:
        """Return the field, or raise ``Impossible`` if it is missing or spare."""
        model = self.get_model(design)
        require(self.name in model.fields)
        require(not model.fields[self.name].is_spare)
        # Django's operations don't take an undeclared index into account.
        require(not model.fields[self.name].has_sql_index)
        require(self.accepts_key or not model.fields[self.name].is_key)
        return model.fields[self.name]

    def add_field(self, design: Design, kind: Kind) -> Field:
        """Add the field and return it, or raise ``Impossible`` if its name is taken."""
        model = self.get_model(design)
        require(self.model not in PROXIES and model.is_name_free(self.name))
        require(f"{self.model}.{self.name}" not in design.removed)
        model.fields[self.name] = Field(design.new_identity(), kind)
        return model.fields[self.name]


def apply_possible(changes: list[Change], design: Design) -> list[Change]:
    """Apply those changes that are possible, and return them."""
    applied = []
    for change in changes:
        with suppress(Impossible):
            change.apply(design)
            applied.append(change)
    return applied


def remove_field(design: Design, model: Model, field_name: str) -> None:
    """Remove a field with its indexes and constraints."""
    del model.fields[field_name]
    model.rules = [rule for rule in model.rules if field_name not in rule.field_names]
    design.removed.add(f"{model.name}.{field_name}")


def rename_field(design: Design, model: Model, old_name: str, new_name: str) -> None:
    """Rename a field, also in its indexes and constraints, and in each ``to_field``."""
    model.fields[new_name] = model.fields.pop(old_name)
    for rule in model.get_rules(old_name):
        rule.field_names[rule.field_names.index(old_name)] = new_name
    for relation in design.get_relations_to(model):
        if relation.to_field == old_name:
            relation.to_field = new_name


def require_target(design: Design, model_name: str, to: str) -> None:
    """Raise ``Impossible`` unless a model can get a relation to another."""
    require(to in design.models)
    require(MODEL_NAMES.index(to) < MODEL_NAMES.index(model_name))
    # A further foreign key would make a through model ambiguous.
    require(model_name != THROUGH)


def make_key_relation(design: Design, to: str) -> Field:
    """Return a required foreign key that is a key field."""
    return Field(
        design.new_identity(),
        Kind.FOREIGN_KEY,
        db_index=True,
        related_model=to,
        has_reverse_name=True,
        is_key=True,
    )


# Changes of models.py, for which makemigrations writes the migrations.


@dataclass(frozen=True)
class CreateModel(Change):
    """Create a model without fields. It may be a child or a proxy: see ``PARENTS``."""

    has_big_key: bool = True

    def apply(self, design: Design) -> None:
        require(self.model not in design.models)
        require(self.model not in design.removed)
        if self.model in PARENTS:
            require(PARENTS[self.model] in design.models)
        design.models[self.model] = Model(
            design.new_identity(), self.model, self.has_big_key
        )


@dataclass(frozen=True)
class CreateDependentModel(FieldChange):
    """Create a model whose primary key is a one-to-one field."""

    to: str

    def apply(self, design: Design) -> None:
        require(self.model not in PARENTS)
        require_target(design, self.model, self.to)
        CreateModel(self.model).apply(design)
        field = make_key_relation(design, self.to)
        field.unique = field.primary_key = True
        self.get_model(design).fields[self.name] = field


@dataclass(frozen=True)
class DeleteModel(Change):
    """Delete a model, and the relations to it or through it."""

    def apply(self, design: Design) -> None:
        deleted = self.get_model(design)
        require(not design.is_parent(deleted))
        require(not any(field.is_key for field in design.get_relations_to(deleted)))
        del design.models[self.model]
        design.removed.add(self.model)
        for model in design.models.values():
            for name, field in list(model.fields.items()):
                is_through = field.has_through and self.model == THROUGH
                if field.related_model == self.model or is_through:
                    remove_field(design, model, name)


@dataclass(frozen=True)
class WidenKey(Change):
    """Change the primary key from ``AutoField`` to ``BigAutoField``."""

    def apply(self, design: Design) -> None:
        model = self.get_model(design)
        require(model.has_automatic_key and not model.has_big_key)
        model.has_big_key = True


@dataclass(frozen=True)
class AddField(FieldChange):
    """Add a field that holds a plain value."""

    kind: Kind
    initial: Initial

    def apply(self, design: Design) -> None:
        if self.initial is Initial.DB_DEFAULT:
            require(self.kind in WITH_DB_DEFAULT)
        if self.initial is Initial.DEFAULT:
            require(self.kind in SCALARS)
        field = self.add_field(design, self.kind)
        if self.initial is Initial.NULL:
            field.null = True
        elif self.initial is Initial.DEFAULT:
            field.default = 1
        else:
            field.db_default = 1


@dataclass(frozen=True)
class AddToken(FieldChange):
    """Add a required unique field with a callable default."""

    def apply(self, design: Design) -> None:
        field = self.add_field(design, Kind.TOKEN)
        field.unique = True
        field.default = 1


@dataclass(frozen=True)
class AddRelation(FieldChange):
    """Add a nullable foreign key, or a many-to-many field."""

    kind: Kind
    to: str

    def apply(self, design: Design) -> None:
        require_target(design, self.model, self.to)
        field = self.add_field(design, self.kind)
        field.related_model = self.to
        field.null = self.kind is Kind.FOREIGN_KEY
        field.db_index = True


@dataclass(frozen=True)
class AddCode(FieldChange):
    """Add a nullable unique key field, which a ``to_field`` can name."""

    kind: Kind

    def apply(self, design: Design) -> None:
        require(self.kind in INDEXABLE)
        field = self.add_field(design, self.kind)
        field.null = field.unique = field.is_key = True


@dataclass(frozen=True)
class AddReference(FieldChange):
    """Add a nullable foreign key that has a reverse name, and maybe a ``to_field``.

    With ``is_key``, it is a one-to-one field that another ``to_field`` can name.
    """

    to: str
    to_field: str | None
    is_key: bool

    def apply(self, design: Design) -> None:
        require_target(design, self.model, self.to)
        if self.is_key:  # It would refer to a part of its own row, before that exists.
            require(self.model not in PARENTS)
        require(self.to_field in [None, *design.get_to_fields(self.to)])
        field = self.add_field(design, Kind.FOREIGN_KEY)
        field.related_model = self.to
        field.to_field = self.to_field
        field.null = field.db_index = field.has_reverse_name = True
        field.unique = field.is_key = self.is_key


@dataclass(frozen=True)
class AddRelationWithThrough(FieldChange):
    """Add a many-to-many field, and create its explicit through model."""

    to: str

    def apply(self, design: Design) -> None:
        require(THROUGH not in design.models and THROUGH not in design.removed)
        AddRelation(self.model, self.name, Kind.MANY_TO_MANY, self.to).apply(design)
        self.get_field(design).has_through = True
        CreateModel(THROUGH, has_big_key=False).apply(design)
        design.models[THROUGH].fields = {
            "a": make_key_relation(design, self.model),
            "b": make_key_relation(design, self.to),
        }


@dataclass(frozen=True)
class AddGeneratedField(FieldChange):
    """Add a stored generated field that depends on an integer field."""

    source: str

    def apply(self, design: Design) -> None:
        source = FieldChange(self.model, self.source).get_field(design)
        require(source.kind in INTEGERS)
        field = self.add_field(design, Kind.GENERATED)
        field.generated_from = self.source


@dataclass(frozen=True)
class AddSpareField(FieldChange):
    """Add a field that no release uses until ``ConvertByHand`` moves data into it."""

    null: bool

    def apply(self, design: Design) -> None:
        field = self.add_field(design, Kind.BIG_INTEGER)
        field.is_spare = True
        field.null = self.null
        if not self.null:
            field.default = 1


@dataclass(frozen=True)
class RemoveField(FieldChange):
    """Remove a field with its indexes and constraints."""

    def apply(self, design: Design) -> None:
        self.get_field(design)
        model = self.get_model(design)
        require(not model.is_generating(self.name))
        remove_field(design, model, self.name)


@dataclass(frozen=True)
class AllowNull(FieldChange):
    """Add ``null=True``."""

    def apply(self, design: Design) -> None:
        field = self.get_field(design)
        require(field.is_written and not field.null)
        field.null = True


@dataclass(frozen=True)
class ForbidNull(FieldChange):
    """Remove ``null=True``, and possibly add a default that replaces the NULLs."""

    accepts_key = True

    add_default: bool

    def apply(self, design: Design) -> None:
        field = self.get_field(design)
        require(field.is_written and field.null)
        field.null = False
        if self.add_default and field.kind in SCALARS and not field.unique:
            field.default = 1


@dataclass(frozen=True)
class ToggleUnique(FieldChange):
    """Add or remove ``unique=True``."""

    def apply(self, design: Design) -> None:
        field = self.get_field(design)
        require(field.kind in INDEXABLE and field.db_default is None)
        field.unique = not field.unique


@dataclass(frozen=True)
class ToggleIndex(FieldChange):
    """Add or remove ``db_index=True``."""

    def apply(self, design: Design) -> None:
        field = self.get_field(design)
        require(field.kind in INDEXABLE)
        field.db_index = not field.db_index


@dataclass(frozen=True)
class ToggleForeignKeyConstraint(FieldChange):
    """Add or remove ``db_constraint=False``."""

    def apply(self, design: Design) -> None:
        field = self.get_field(design)
        require(field.kind is Kind.FOREIGN_KEY)
        field.db_constraint = not field.db_constraint


@dataclass(frozen=True)
class SetDefault(FieldChange):
    """Add, change or remove the ``default``."""

    value: int | None

    def apply(self, design: Design) -> None:
        field = self.get_field(design)
        require(field.kind in SCALARS and field.default != self.value)
        field.default = self.value


@dataclass(frozen=True)
class SetDatabaseDefault(FieldChange):
    """Add, change or remove the ``db_default``."""

    value: int | None

    def apply(self, design: Design) -> None:
        field = self.get_field(design)
        require(field.kind in WITH_DB_DEFAULT and not field.unique)
        require(field.db_default != self.value)
        field.db_default = self.value


@dataclass(frozen=True)
class Resize(FieldChange):
    """Make a field larger or smaller."""

    accepts_key = True

    kind: Kind

    def apply(self, design: Design) -> None:
        field = self.get_field(design)
        model = self.get_model(design)
        require(self.kind in get_family(field.kind) and self.kind is not field.kind)
        require(not model.is_generating(self.name))  # PostgreSQL refuses that.
        if self.kind in UNINDEXED_TEXTS:
            require(
                not field.unique and not field.db_index and field.db_default is None
            )
            require(not model.get_rules(self.name))
        field.kind = self.kind


@dataclass(frozen=True)
class ToggleRule(FieldChange):
    """Add an index or constraint on one or two fields, or remove it if it exists."""

    kind: RuleKind
    other_name: str
    rule_name: str | None = None

    def apply(self, design: Design) -> None:
        model = self.get_model(design)
        rule = Rule(self.kind, [self.name], self.rule_name)
        if self.other_name != self.name and self.kind not in CHECK_RULES:
            rule.field_names.append(self.other_name)
        if rule in model.rules:
            model.rules.remove(rule)
            return
        fields = [
            FieldChange(self.model, name).get_field(design) for name in rule.field_names
        ]
        require(all(field.kind in INDEXABLE for field in fields))
        if self.kind in CHECK_RULES or self.kind in CONDITIONAL_RULES:
            require(fields[-1].kind in INTEGERS)
        if self.kind is RuleKind.UNIQUE_TOGETHER:
            require(len(fields) == 2 and self.rule_name is None)
        if self.kind is RuleKind.EXPRESSION_UNIQUE:
            require(fields[0].kind in [*CHARS, *INTEGERS])
        if self.rule_name:
            require(all(other.name != self.rule_name for other in model.rules))
        model.rules.append(rule)


@dataclass(frozen=True)
class DecideReplacement(Change):
    """Declare a stage in the pull request's migration, or else accept the gap."""

    stage: DeclaredStage
    # The fields of the old constraint and of the new constraint.
    field_names: list[str]

    def apply(self, design: Design) -> None:
        fields = [
            FieldChange(self.model, name).get_field(design) for name in self.field_names
        ]
        if self.stage is not DeclaredStage.NONE:
            for field in fields:
                field.has_staged_constraint = True


@dataclass(frozen=True)
class WeakenUnique(FieldChange):
    """Replace ``unique=True`` with a unique constraint on this field and another."""

    kind: RuleKind
    other_name: str

    def apply(self, design: Design) -> None:
        field = self.get_field(design)
        require(field.unique and self.other_name != self.name)
        rule = Rule(self.kind, [self.name, self.other_name])
        require(rule not in self.get_model(design).rules)
        ToggleRule(self.model, self.name, self.kind, self.other_name).apply(design)
        field.unique = False


@dataclass(frozen=True)
class AddCheckedField(FieldChange):
    """Add an integer field, together with a check on it."""

    initial: Initial

    def apply(self, design: Design) -> None:
        AddField(self.model, self.name, Kind.INTEGER, self.initial).apply(design)
        self.get_model(design).rules.append(Rule(RuleKind.CHECK, [self.name]))


@dataclass(frozen=True)
class ToggleSubclass(FieldChange):
    """Replace the class of a field with a subclass, or with its base class again."""

    def apply(self, design: Design) -> None:
        field = self.get_field(design)
        require(field.kind in CHARS)
        field.is_subclass = not field.is_subclass


@dataclass(frozen=True)
class RenameKeepingColumn(FieldChange):
    """Rename a field but keep its column (``db_column``), as makemigrations says."""

    # No rename is detected if another change takes the old name.
    stands_alone = True
    accepts_key = True

    new_name: str

    def apply(self, design: Design) -> None:
        field = self.get_field(design)
        model = self.get_model(design)
        require(field.is_written and not model.is_generating(self.name))
        require(model.is_name_free(self.new_name))
        if field.db_column is None:
            field.db_column = (
                f"{self.name}_id" if field.kind is Kind.FOREIGN_KEY else self.name
            )
        rename_field(design, model, self.name, self.new_name)


@dataclass(frozen=True)
class ChangeType(FieldChange):
    """Turn an integer into text or back.

    With a new column, makemigrations writes a conversion.
    """

    stands_alone = True

    def apply(self, design: Design) -> None:
        field = self.get_field(design)
        model = self.get_model(design)
        require(field.kind in {Kind.INTEGER, Kind.CHAR_10})
        require(not model.get_rules(self.name) and not model.is_generating(self.name))
        field.kind = Kind.CHAR_10 if field.kind is Kind.INTEGER else Kind.INTEGER
        field.db_column = f"{self.name}_{design.new_identity()}"
        field.is_converted = True


# Changes whose migration is written by hand. source.py has their operations.


@dataclass(frozen=True)
class HandWritten(FieldChange):
    """A change whose migration doesn't come from makemigrations."""

    stands_alone = True


@dataclass(frozen=True)
class ReviseNewField(HandWritten):
    """Alter a field that the same rollout has added, as a third-party app might.

    A foreign key becomes required, a ``BooleanField`` becomes an ``IntegerField``, and
    a ``DateTimeField`` gets ``auto_now_add`` with a one-off default.
    """

    def get_revised_field(self, design: Design) -> Field:
        """Return the field after the change, or raise ``Impossible``."""
        field = self.get_field(design)
        if field.kind is Kind.FOREIGN_KEY:
            return replace(field, null=False, default=1)
        if field.kind is Kind.BOOLEAN:
            return replace(field, kind=Kind.INTEGER, default=1)
        require(field.kind is Kind.DATETIME)
        return replace(field, kind=Kind.TIMESTAMP, null=False, default=None)

    def apply(self, design: Design) -> None:
        self.get_model(design).fields[self.name] = self.get_revised_field(design)


@dataclass(frozen=True)
class RenameColumn(HandWritten):
    """Rename a field and its column, with Syzygy's ``RenameField``.

    That breaks the old release, so the simulation stops it first.
    """

    accepts_key = True

    new_name: str

    def apply(self, design: Design) -> None:
        field = self.get_field(design)
        model = self.get_model(design)
        require(field.is_written and field.db_column is None)
        require(model.is_name_free(self.new_name))
        # Django's RenameField leaves the old name in expressions, indexes and
        # constraints.
        require(not model.is_generating(self.name))
        require(
            all(
                rule.kind is RuleKind.UNIQUE_TOGETHER
                for rule in model.get_rules(self.name)
            )
        )
        rename_field(design, model, self.name, self.new_name)


@dataclass(frozen=True)
class RenameModel(Change):
    """Rename a model and its table, with Syzygy's ``RenameModel``.

    That breaks the old release, so the simulation stops it first.
    """

    stands_alone = True

    def apply(self, design: Design) -> None:
        model = self.get_model(design)
        # Django's RenameModel leaves the old name in the bases of other models.
        require(not design.is_parent(model))
        if model.name in PROXIES:
            # For a proxy, it doesn't rename the columns of join tables either.
            relations = design.get_relations_to(model)
            require(all(field.kind is not Kind.MANY_TO_MANY for field in relations))
        model.renames += 1


@dataclass(frozen=True)
class RenameByConversion(HandWritten):
    """Rename a field and its column while both releases run, with ``ConvertFields``."""

    new_name: str

    def apply(self, design: Design) -> None:
        field = self.get_field(design)
        model = self.get_model(design)
        require(field.kind in SCALARS and field.db_column is None)
        require(field.db_default is None and not field.unique)
        require(not model.get_rules(self.name) and not model.is_generating(self.name))
        require(model.is_name_free(self.new_name))
        field.is_converted = True
        rename_field(design, model, self.name, self.new_name)


@dataclass(frozen=True)
class ConvertByHand(HandWritten):
    """Move the values of an integer field to a spare field, with ``ConvertFields``."""

    target: str

    def apply(self, design: Design) -> None:
        field = self.get_field(design)
        model = self.get_model(design)
        require(field.kind in INTEGERS and field.db_default is None)
        require(not model.get_rules(self.name) and not model.is_generating(self.name))
        require(self.target in model.fields and model.fields[self.target].is_spare)
        target = model.fields[self.target]
        target.identity = field.identity
        target.offset = field.offset + CONVERSION_OFFSET
        target.is_spare = False
        target.is_converted = True
        remove_field(design, model, self.name)


@dataclass(frozen=True)
class ForgetField(HandWritten):
    """Remove a nullable integer field from the state, and leave its column."""

    def apply(self, design: Design) -> None:
        field = self.get_field(design)
        model = self.get_model(design)
        # The reverse SQL of DropForgottenColumn restores only such a column.
        require(field == Field(field.identity, Kind.INTEGER, null=True))
        require(not model.get_rules(self.name))
        RemoveField(self.model, self.name).apply(design)
        model.forgotten_columns.append(self.name)


@dataclass(frozen=True)
class DropForgottenColumn(HandWritten):
    """Drop the column that ``ForgetField`` has left, with ``RunSQL``."""

    def apply(self, design: Design) -> None:
        model = self.get_model(design)
        require(self.name in model.forgotten_columns)
        model.forgotten_columns.remove(self.name)


@dataclass(frozen=True)
class AddAndValidateCheck(HandWritten):
    """Add a check with ``AddConstraintNotValid``, and then ``ValidateConstraint``."""

    def apply(self, design: Design) -> None:
        rule = Rule(RuleKind.CHECK, [self.name])
        require(rule not in self.get_model(design).rules)
        ToggleRule(self.model, self.name, RuleKind.CHECK, self.name).apply(design)


@dataclass(frozen=True)
class CreateUniqueIndex(HandWritten):
    """Make a field unique with ``RunSQL``. The field never changes again."""

    def apply(self, design: Design) -> None:
        field = self.get_field(design)
        require(field.kind in [*CHARS, *INTEGERS] and field.db_column is None)
        require(field.db_default is None)
        field.has_sql_index = True


@dataclass(frozen=True)
class FillNulls(HandWritten):
    """A data migration that replaces the NULLs of a field by a constant."""

    value: int
    stage: DeclaredStage

    def apply(self, design: Design) -> None:
        field = self.get_field(design)
        require(field.kind in [*TEXTS, *INTEGERS, *DECIMALS])
        require(not self.get_model(design).is_unique(self.name))


@dataclass(frozen=True)
class FillWithRunPython(FillNulls):
    """Replace NULLs with ``RunPython``."""


@dataclass(frozen=True)
class FillWithBackfill(FillNulls):
    """Replace NULLs with ``Backfill``."""


@dataclass(frozen=True)
class SaveAllRows(Change):
    """A data migration that reads all columns of a model, and writes them back."""

    stands_alone = True

    stage: DeclaredStage


@dataclass(frozen=True)
class WriteOneFile(Change):
    """Write the other changes of the pull request to one file, in their own order.

    makemigrations would write only their net effect, and sort the operations by kind.
    Here each change has operations of its own, as in a file that a team has edited, or
    has squashed with ``--no-optimize``.
    """


@dataclass(frozen=True)
class StartSecondBranch(Change):
    """Divide a pull request into two branches, which start from the same commit.

    ``makemigrations`` runs in each branch, then with ``--merge``, and then once more
    for the merged models. Those have the changes of both branches, unless
    ``second_wins``, in which case the field ``name`` is as the second one left it.
    """

    name: str
    second_wins: bool

    def divide(self, pull_request: list[Change]) -> list[list[Change]]:
        """Return the changes in the first branch, in the second, and once merged."""
        position = pull_request.index(self)
        first, second = pull_request[:position], pull_request[position + 1 :]
        kept = [change for change in first if not self._is_overruled(change)]
        return [first, second, kept + [each for each in second if each not in kept]]

    def _is_overruled(self, change: Change) -> bool:
        if not (self.second_wins and isinstance(change, FieldChange)):
            return False
        return (change.model, change.name) == (self.model, self.name)


@dataclass(frozen=True)
class Squash(Change):
    """Squash the last migrations of the model's app, whether deployed or not."""

    stands_alone = True

    count: int


CHANGE_CLASSES: list[type[Change]] = [
    AddAndValidateCheck,
    AddCheckedField,
    AddCode,
    AddField,
    AddGeneratedField,
    AddReference,
    AddRelation,
    AddRelationWithThrough,
    AddSpareField,
    AddToken,
    AllowNull,
    ChangeType,
    ConvertByHand,
    CreateDependentModel,
    CreateModel,
    CreateUniqueIndex,
    DecideReplacement,
    DeleteModel,
    DropForgottenColumn,
    FillWithBackfill,
    FillWithRunPython,
    ForbidNull,
    ForgetField,
    RemoveField,
    RenameByConversion,
    RenameColumn,
    RenameKeepingColumn,
    RenameModel,
    Resize,
    ReviseNewField,
    SaveAllRows,
    SetDatabaseDefault,
    SetDefault,
    Squash,
    StartSecondBranch,
    ToggleForeignKeyConstraint,
    ToggleIndex,
    ToggleRule,
    ToggleSubclass,
    ToggleUnique,
    WeakenUnique,
    WidenKey,
    WriteOneFile,
]
