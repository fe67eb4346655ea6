"""The models of one release, as plain data."""

from dataclasses import dataclass, field
from enum import StrEnum, auto

# The app of each model. A model refers only to those before it, so the order is also
# the one in which rows are inserted. The two apps depend on each other.
APP_LABELS = {
    "Brand": "shop",
    "Label": "shop",
    "Product": "shop",
    "Lead": "crm",
    "Prospect": "crm",
    "Offer": "shop",
    "Book": "shop",
    "Link": "crm",
}
MODEL_NAMES = list(APP_LABELS)
APPS = ["shop", "crm"]
# The parent of each model that has one. Book uses multi-table inheritance.
PARENTS = {"Book": "Product", "Label": "Brand", "Prospect": "Lead"}
PROXIES = ["Label", "Prospect"]
# The model that a many-to-many field may name as its through model.
THROUGH = "Link"


def get_field_names(model_name: str) -> list[str]:
    """Return the possible field names of a model: few, so that changes collide.

    Some are keywords of SQL, on which a statement without quotes fails.
    """
    if model_name in PARENTS:
        return ["x", "y", "limit"]
    return ["a", "b", "c", "group", "order"]


class Kind(StrEnum):
    """The type of a field."""

    CHAR_10 = auto()
    CHAR_30 = auto()
    TEXT = auto()
    SMALL_INTEGER = auto()
    INTEGER = auto()
    BIG_INTEGER = auto()
    POSITIVE_INTEGER = auto()
    DECIMAL_8_2 = auto()
    DECIMAL_9_3 = auto()
    DECIMAL_11_1 = auto()
    BOOLEAN = auto()
    DATETIME = auto()
    UUID = auto()
    JSON = auto()
    # A unique UUID with a callable default.
    TOKEN = auto()
    GENERATED = auto()
    FOREIGN_KEY = auto()
    MANY_TO_MANY = auto()
    SLUG = auto()
    URL = auto()
    FILE = auto()
    FILE_PATH = auto()
    POSITIVE_SMALL_INTEGER = auto()
    POSITIVE_BIG_INTEGER = auto()
    FLOAT = auto()
    DATE = auto()
    TIME = auto()
    DURATION = auto()
    IP_ADDRESS = auto()
    BINARY = auto()
    # A DateTimeField with auto_now_add.
    TIMESTAMP = auto()


# The less common classes of fields. Several of them imply options, which their
# deconstruct() omits.
RARE_CHARS = [Kind.SLUG, Kind.URL, Kind.FILE_PATH]
RARE_INTEGERS = [Kind.POSITIVE_SMALL_INTEGER, Kind.POSITIVE_BIG_INTEGER]
RARE_SCALARS = [Kind.FLOAT, Kind.DATE, Kind.TIME, Kind.DURATION, Kind.IP_ADDRESS]
RARE = [
    *RARE_CHARS,
    *RARE_INTEGERS,
    *RARE_SCALARS,
    Kind.FILE,
    Kind.BINARY,
    Kind.TIMESTAMP,
]

CHARS = [Kind.CHAR_10, Kind.CHAR_30, *RARE_CHARS]
# These have neither an index nor a db_default. MySQL has none for a TextField, and an
# empty FileField is saved as "" instead of NULL, which would be a duplicate.
UNINDEXED_TEXTS = [Kind.TEXT, Kind.FILE]
TEXTS = [*CHARS, *UNINDEXED_TEXTS]
SIGNED_INTEGERS = [Kind.SMALL_INTEGER, Kind.INTEGER, Kind.BIG_INTEGER]
INTEGERS = [*SIGNED_INTEGERS, Kind.POSITIVE_INTEGER, *RARE_INTEGERS]
DECIMALS = [Kind.DECIMAL_8_2, Kind.DECIMAL_9_3, Kind.DECIMAL_11_1]
SCALARS = [
    *TEXTS,
    *INTEGERS,
    *DECIMALS,
    Kind.BOOLEAN,
    Kind.DATETIME,
    Kind.UUID,
    Kind.JSON,
    *RARE_SCALARS,
    Kind.BINARY,
]
RELATIONS = [Kind.FOREIGN_KEY, Kind.MANY_TO_MANY]
# What all databases support.
INDEXABLE = [
    *CHARS,
    *INTEGERS,
    *DECIMALS,
    *RARE_SCALARS,
    Kind.DATETIME,
    Kind.TIMESTAMP,
    Kind.UUID,
    Kind.FOREIGN_KEY,
]
WITH_DB_DEFAULT = [*CHARS, *INTEGERS, *DECIMALS, *RARE_SCALARS, Kind.BOOLEAN]


def get_family(kind: Kind) -> list[Kind]:
    """Return the kinds to which a field of this kind can be altered in place."""
    for family in (TEXTS, INTEGERS, DECIMALS):
        if kind in family:
            return family
    return [kind]


class RuleKind(StrEnum):
    """The type of an index or constraint in a model's ``Meta``."""

    INDEX = auto()
    CHECK = auto()
    UNIQUE = auto()
    UNIQUE_TOGETHER = auto()
    # These cover the first field, in the rows in which the last field isn't negative.
    CONDITIONAL_INDEX = auto()
    CONDITIONAL_UNIQUE = auto()
    # This covers Lower() or Abs() of the first field, and the other field as it is.
    EXPRESSION_UNIQUE = auto()
    # Unlike CHECK, this allows -1.
    LOOSE_CHECK = auto()


UNIQUE_RULES = [
    RuleKind.UNIQUE,
    RuleKind.UNIQUE_TOGETHER,
    RuleKind.CONDITIONAL_UNIQUE,
    RuleKind.EXPRESSION_UNIQUE,
]
CHECK_RULES = [RuleKind.CHECK, RuleKind.LOOSE_CHECK]
CONDITIONAL_RULES = [RuleKind.CONDITIONAL_INDEX, RuleKind.CONDITIONAL_UNIQUE]


@dataclass
class Rule:
    """An index or constraint."""

    kind: RuleKind
    field_names: list[str]
    # By default, the name follows from the kind and the fields.
    name: str | None = field(default=None, compare=False)


@dataclass
class Field:
    """A field. Its ``identity`` follows its data through renames and conversions."""

    identity: int
    kind: Kind
    null: bool = False
    unique: bool = False
    db_index: bool = False
    # Small numbers, which stand for a value of the field's kind.
    default: int | None = None
    db_default: int | None = None
    db_column: str | None = None
    related_model: str | None = None
    to_field: str | None = None
    has_through: bool = False
    # Django's schema editor for SQLite overlooks a relation that has no reverse name.
    has_reverse_name: bool = False
    db_constraint: bool = True
    # A key field always holds its row's key, so that relations can rely on its value.
    is_key: bool = False
    primary_key: bool = False
    # The field to whose value a generated field adds one.
    generated_from: str | None = None
    # What conversions have added to each value.
    offset: int = 0
    is_converted: bool = False
    # Whether a declared stage has subjected one release to the other's constraints.
    has_staged_constraint: bool = False
    # A spare field is the future target of a conversion. No release uses it yet.
    is_spare: bool = False
    # Whether the field is an EmailField, which is a CharField with the same column.
    is_subclass: bool = False
    # Whether SQL has created a unique index, which the model doesn't declare.
    has_sql_index: bool = False

    @property
    def is_written(self) -> bool:
        """Whether releases assign values to the field."""
        return not self.is_spare and self.kind not in {
            Kind.GENERATED,
            Kind.MANY_TO_MANY,
        }


@dataclass
class Model:
    """A model. ``fields`` has neither an automatic primary key nor inherited fields."""

    identity: int
    name: str
    has_big_key: bool
    fields: dict[str, Field] = field(default_factory=dict)
    rules: list[Rule] = field(default_factory=list)
    # The simulator knows a model by ``name``, even after its class has been renamed.
    renames: int = 0
    # The columns whose fields were removed only from the state.
    forgotten_columns: list[str] = field(default_factory=list)

    @property
    def class_name(self) -> str:
        """The name by which Django knows the model."""
        return f"{self.name}{self.renames or ''}"

    @property
    def has_automatic_key(self) -> bool:
        """Whether the model has an ``id`` of its own."""
        if self.name in PARENTS:
            return False
        return not any(field.primary_key for field in self.fields.values())

    def get_rules(self, field_name: str) -> list[Rule]:
        """Return the indexes and constraints that refer to a field."""
        return [rule for rule in self.rules if field_name in rule.field_names]

    def is_unique(self, field_name: str) -> bool:
        """Return whether a field is unique, alone or as a part of a constraint."""
        if self.fields[field_name].unique or self.fields[field_name].has_sql_index:
            return True
        return any(rule.kind in UNIQUE_RULES for rule in self.get_rules(field_name))

    def allows_negative(self, field_name: str) -> bool:
        """Return whether a field accepts negative integers."""
        if self.fields[field_name].kind not in SIGNED_INTEGERS:
            return False
        return all(rule.kind not in CHECK_RULES for rule in self.get_rules(field_name))

    def is_generating(self, field_name: str) -> bool:
        """Return whether a generated field depends on a field."""
        return any(other.generated_from == field_name for other in self.fields.values())

    def is_name_free(self, field_name: str) -> bool:
        """Return whether neither a field nor a column has this name."""
        columns = {other.db_column for other in self.fields.values()}
        columns.update(self.forgotten_columns)
        return field_name not in self.fields and columns.isdisjoint(
            [field_name, f"{field_name}_id"]
        )


@dataclass
class Design:
    """All models of a release."""

    models: dict[str, Model] = field(default_factory=dict)
    last_identity: int = 0
    # The models and fields that the current pull request has removed. It can't add them
    # again, as makemigrations would see no removal.
    removed: set[str] = field(default_factory=set)

    def new_identity(self) -> int:
        """Reserve an identity for a model or field."""
        self.last_identity += 1
        return self.last_identity

    def get_models(self) -> list[Model]:
        """Return the models, each after those that it can refer to."""
        return [self.models[name] for name in MODEL_NAMES if name in self.models]

    def is_parent(self, model: Model) -> bool:
        """Return whether another model inherits from a model."""
        return any(PARENTS.get(name) == model.name for name in self.models)

    def get_relations_to(self, model: Model) -> list[Field]:
        """Return the fields that refer to a model, or to one that inherits from it."""
        return [
            field
            for other in self.models.values()
            for field in other.fields.values()
            if field.related_model
            and model in self.get_lineage(self.models[field.related_model])
        ]

    def get_to_fields(self, model_name: str) -> list[str]:
        """Return the names that the ``to_field`` of a relation to a model may have."""
        owner = PARENTS[model_name] if model_name in PROXIES else model_name
        if owner not in self.models:
            return []
        fields = self.models[owner].fields
        return [name for name, field in fields.items() if field.is_key and field.unique]

    def get_lineage(self, model: Model) -> list[Model]:
        """Return the models whose fields make up this model's row: parent and self."""
        if model.name in PARENTS:
            return [self.models[PARENTS[model.name]], model]
        return [model]
