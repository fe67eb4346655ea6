"""A project's models as plain objects, and the source code that declares them."""

from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field
from enum import Enum, auto

APPS = ["blog", "core", "shop"]
# The value of AUTH_USER_MODEL. Only some projects have this model.
USER_MODEL = "core.User"


class Kind(Enum):
    PLAIN = auto()
    PROXY = auto()
    # A model that inherits from another one and has a table of its own.
    CHILD = auto()
    THROUGH = auto()


@dataclass(eq=False)
class Field:
    name: str
    class_name: str
    options: dict[str, object]
    target: Model | None = None
    through: Model | None = None

    @property
    def has_column(self) -> bool:
        return self.class_name != "ManyToManyField"

    @property
    def is_key(self) -> bool:
        return self.class_name in {"ForeignKey", "OneToOneField"}

    def render(self) -> str:
        arguments = []
        if self.target and self.target.is_user:
            arguments.append("settings.AUTH_USER_MODEL")
        elif self.target:
            arguments.append(repr(self.target.label))
        if self.is_key:
            arguments.append("models.CASCADE")
        if self.through:
            arguments.append(f"through={self.through.label!r}")
        arguments += [f"{name}={value!r}" for name, value in self.options.items()]
        return f"{self.name} = models.{self.class_name}({', '.join(arguments)})"


@dataclass(eq=False)
class Rule:
    """An entry in one of the ``Meta`` options that refer to fields."""

    option: str
    name: str
    fields: list[Field]

    def render(self) -> str:
        names = [field.name for field in self.fields]
        if self.option == "indexes":
            return f"models.Index(fields={names}, name={self.name!r})"
        if self.option == "constraints":
            return f"models.UniqueConstraint(fields={names}, name={self.name!r})"
        return repr(tuple(names))


@dataclass(eq=False)
class Model:
    app_label: str
    name: str
    kind: Kind
    parent: Model | None = None
    fields: list[Field] = field(default_factory=list)
    rules: list[Rule] = field(default_factory=list)
    order_with_respect_to: Field | None = None
    # The other options in Meta.
    options: dict[str, object] = field(default_factory=dict)

    def __str__(self) -> str:
        return self.label

    @property
    def label(self) -> str:
        return f"{self.app_label}.{self.name}"

    @property
    def is_user(self) -> bool:
        return self.label == USER_MODEL

    def remove_field(self, field: Field) -> None:
        """Remove a field, along with the options that refer to it."""
        self.fields.remove(field)
        self.rules = [rule for rule in self.rules if field not in rule.fields]
        if self.order_with_respect_to is field:
            self.order_with_respect_to = None

    def render_fields(self) -> list[str]:
        return [field.render() for field in self.fields]

    def render(self) -> str:
        body = self.render_fields()
        if meta := [f"    {line}" for line in self._render_meta()]:
            body += ["class Meta:", *meta]
        base = self.parent.name if self.parent else "models.Model"
        return "\n    ".join([f"class {self.name}({base}):", *(body or ["pass"])])

    def _render_meta(self) -> Iterator[str]:
        if self.kind is Kind.PROXY:
            yield "proxy = True"
        if self.is_user:
            yield "swappable = 'AUTH_USER_MODEL'"
        if self.order_with_respect_to:
            yield f"order_with_respect_to = {self.order_with_respect_to.name!r}"
        for option, value in self.options.items():
            yield f"{option} = {value!r}"
        entries = defaultdict(list)
        for rule in self.rules:
            entries[rule.option].append(rule.render())
        for option, rendered in entries.items():
            yield f"{option} = [{', '.join(rendered)}]"


def render_app(app_label: str, all_models: list[Model]) -> str:
    """Return the contents of an app's ``models.py``."""
    models = [model for model in all_models if model.app_label == app_label]
    imports = ["from django.conf import settings", "from django.db import models"]
    imports += [
        f"from {model.parent.app_label}.models import {model.parent.name}"
        for model in models
        if model.parent and model.parent.app_label != app_label
    ]
    classes = [model.render() for model in models]
    return "\n\n".join(["\n".join(imports), *classes]) + "\n"
