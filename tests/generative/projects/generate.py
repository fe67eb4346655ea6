"""Generate a project's releases from a seed.

Any change to the random choices here changes what every seed generates, so the seeds
in ``test_projects.py`` would have to be found again.
"""

import itertools
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass
from random import Random

from tests.generative.projects.design import APPS, Field, Kind, Model, Rule, render_app
from tests.generative.simulator.changes import Impossible

# An edit changes the models and describes what it did. If it can't find anything to
# change, it raises Impossible instead.
Edit = Callable[[], str]

SCALAR_DEFAULTS = {"CharField": "", "IntegerField": 0, "BooleanField": False}
# The options that an edit switches on or off, and the classes it does that for.
SWITCHES = {
    "null": {"CharField", "IntegerField", "ForeignKey", "OneToOneField"},
    "db_index": {"CharField", "IntegerField"},
    "unique": {"CharField", "IntegerField"},
    "blank": {"CharField", "ForeignKey", "ManyToManyField"},
}


@dataclass(frozen=True)
class Release:
    edits: list[str]
    # The contents of each app's models.py after the edits.
    sources: dict[str, str]
    # The app labels that each run of makemigrations is given.
    runs: list[list[str]]

    def describe(self) -> str:
        """Return the edits and the commands that follow them, one on each line."""
        commands = [" ".join(["$ makemigrations", *labels]) for labels in self.runs]
        return "\n".join([*self.edits, *commands])


def generate_releases(seed: int) -> list[Release]:
    """Return a project's first release and the two that follow it."""
    developer = Developer(Random(seed))
    return [developer.start_project(), developer.edit(), developer.edit()]


class Developer:
    """Makes random edits to a project's models, and favors relations between apps."""

    def __init__(self, random: Random) -> None:
        self.random = random
        self.numbers = itertools.count(1)
        # To avoid circular imports, a model only inherits from its own app or from one
        # that's earlier in this list.
        self.apps = random.sample(APPS, random.choice([2, 3, 3]))
        self.models: list[Model] = []
        # The models and fields that the previous release had.
        self.released: set[Model | Field] = set()

    def start_project(self) -> Release:
        for app_label in self.apps:
            for _ in range(self.random.randint(1, 2)):
                model = self._create_model(app_label)
            if app_label == "core" and self.random.random() < 0.4:
                model.name = "User"
        weights: dict[Edit, float] = {
            self.add_key: 4,
            self.add_many_to_many: 1,
            self.add_through_model: 1,
            self.add_model: 1,
            self.add_proxy: 2,
            self.add_child: 1,
            self.add_rule: 1,
        }
        edits = self._make_edits(weights, count=self.random.randint(2, 5))
        return self._release(["Start the project", *edits], runs=[[]])

    def edit(self) -> Release:
        weights: dict[Edit, float] = {
            self.add_scalar: 4,
            self.add_key: 7,
            self.add_many_to_many: 2,
            self.add_through_model: 1,
            self.add_model: 6,
            self.add_app: 2,
            self.add_proxy: 2,
            self.add_child: 1,
            self.add_rule: 2,
            self.remove_field: 7,
            self.remove_rule: 1,
            self.delete_model: 3,
            self.resize: 2,
            self.switch_option: 5,
            self.switch_one_to_one: 0.5,
            self.change_meta: 2,
            self.rename_field: 3,
        }
        old_fields = {model: model.render_fields() for model in self.models}
        edits = self._make_edits(weights, count=self.random.randint(1, 7))
        if self.random.random() < 0.1:
            with suppress(Impossible):
                edits.append(self.rename_model(old_fields))
        if self.random.random() < 0.2:
            app_labels = self.random.sample(self.apps, len(self.apps))
            return self._release(edits, runs=[[label] for label in app_labels])
        return self._release(edits, runs=[[]])

    def _make_edits(self, weights: dict[Edit, float], count: int) -> list[str]:
        descriptions: list[str] = []
        while len(descriptions) < count:
            [edit] = self.random.choices(list(weights), list(weights.values()))
            with suppress(Impossible):
                descriptions.append(edit())
        return descriptions

    def _release(self, edits: list[str], runs: list[list[str]]) -> Release:
        fields = [field for model in self.models for field in model.fields]
        self.released = {*self.models, *fields}
        sources = {label: render_app(label, self.models) for label in APPS}
        return Release(edits, sources, runs)

    # Additions.

    def add_scalar(self) -> str:
        model = self._choose_model(Kind.PLAIN, Kind.CHILD, Kind.THROUGH)
        return f"Add {model}.{self._create_scalar(model).name}"

    def add_key(self) -> str:
        model = self._choose_model(Kind.PLAIN, Kind.CHILD, Kind.THROUGH)
        key = self._create_key(model)
        return f"Add {model}.{key.name}, a key to {key.target}"

    def add_many_to_many(self) -> str:
        model = self._choose_model(Kind.PLAIN, Kind.CHILD)
        target = self._choose_target(model)
        field = self._create_field(model, "ManyToManyField", target)
        return f"Add {model}.{field.name}, a many-to-many field to {target}"

    def add_through_model(self) -> str:
        model = self._choose_model(Kind.PLAIN)
        target = self._choose_model(Kind.PLAIN)
        if target is model:
            raise Impossible
        app_label = self.random.choice([model, model, target]).app_label
        through = self._create_model(app_label, Kind.THROUGH)
        keys = [self._create_field(through, "ForeignKey", to) for to in (model, target)]
        if self.random.random() < 0.5:
            self._create_rule(through, keys)
        field = self._create_field(model, "ManyToManyField", target)
        field.through = through
        field.options["through_fields"] = tuple(key.name for key in keys)
        return f"Add {model}.{field.name}, a relation to {target} through {through}"

    def add_model(self, app_label: str | None = None) -> str:
        model = self._create_model(app_label or self.random.choice(self.apps))
        for _ in range(self.random.choice([0, 1, 1, 2])):
            self._create_key(model)
        return f"Add {model}"

    def add_app(self) -> str:
        app_label = self._choose(label for label in APPS if label not in self.apps)
        self.apps.append(app_label)
        return f"{self.add_model(app_label)} in a new app"

    def add_proxy(self) -> str:
        proxy = self._create_subclass(Kind.PROXY)
        return f"Add {proxy}, a proxy for {proxy.parent}"

    def add_child(self) -> str:
        child = self._create_subclass(Kind.CHILD)
        return f"Add {child}, a child of {child.parent}"

    def add_rule(self) -> str:
        model = self._choose_model(Kind.PLAIN, Kind.CHILD, Kind.THROUGH)
        first = self._choose(field for field in model.fields if field.has_column)
        rule = self._create_rule(model, [first, self._choose_partner(model, first)])
        return f"Add {rule.render()} to {model}'s {rule.option}"

    # Removals.

    def remove_field(self) -> str:
        model, field = self._choose_field(lambda field: True)
        model.remove_field(field)
        return f"Remove {model}.{field.name}"

    def remove_rule(self) -> str:
        model = self._choose(model for model in self.models if model.rules)
        rule = self._choose(model.rules)
        model.rules.remove(rule)
        return f"Remove {rule.render()} from {model}'s {rule.option}"

    def delete_model(self) -> str:
        model = self._choose(model for model in self.models if not model.is_user)
        self._delete(model)
        return f"Delete {model} and everything that refers to it"

    def _delete(self, deleted: Model) -> None:
        self.models.remove(deleted)
        dependents = [model for model in self.models if model.parent is deleted]
        for model in [deleted, *self.models]:
            for field in list(model.fields):
                if deleted in (model, field.target, field.through):
                    model.remove_field(field)
                    if field.through:
                        dependents.append(field.through)
        for dependent in dependents:
            if dependent in self.models:
                self._delete(dependent)

    # Changes.

    def resize(self) -> str:
        model, field = self._choose_field(lambda field: field.class_name == "CharField")
        length = field.options["max_length"] = self.random.choice([10, 30, 40])
        return f"Set max_length={length} on {model}.{field.name}"

    def switch_option(self) -> str:
        option, classes = self._choose(SWITCHES.items())
        model, field = self._choose_field(lambda field: field.class_name in classes)
        value = field.options[option] = not field.options.get(option)
        return f"Set {option}={value} on {model}.{field.name}"

    def switch_one_to_one(self) -> str:
        model, key = self._choose_field(lambda field: field.is_key)
        is_one_to_one = key.class_name == "OneToOneField"
        key.class_name = "ForeignKey" if is_one_to_one else "OneToOneField"
        return f"Make {model}.{key.name} a {key.class_name}"

    def change_meta(self) -> str:
        model = self._choose(self.models)
        name = self._make_name("name")
        values = {"verbose_name": name, "permissions": [(name, name)]}
        option, value = self._choose(values.items())
        model.options[option] = value
        return f"Change {model}'s {option}"

    def rename_field(self) -> str:
        """Rename a field but keep its column, as the manual advises."""
        model, field = self._choose_field(lambda field: field.has_column)
        old_name, field.name = field.name, self._make_name("renamed")
        column = f"{old_name}_id" if field.is_key else old_name
        field.options.setdefault("db_column", column)
        return f"Rename {model}.{old_name} to {field.name}"

    def rename_model(self, old_fields: dict[Model, list[str]]) -> str:
        """Rename a model but keep its table, as the manual advises.

        Django only detects the rename if the model still has its ``old_fields``, and it
        doesn't update the migrations' references to a parent or a through model.
        """
        parents = {model.parent for model in self.models}
        model = self._choose(
            model
            for model in self.models
            if model.kind in {Kind.PLAIN, Kind.CHILD}
            if model not in parents and not model.is_user
            if model.render_fields() == old_fields.get(model)
        )
        old_label, model.name = model.label, self._make_name("Renamed")
        model.options.setdefault("db_table", old_label.lower().replace(".", "_"))
        return f"Rename {old_label} to {model.name}"

    # Choosing what to edit.

    def _choose[T](self, candidates: Iterable[T]) -> T:
        choices = list(candidates)
        if not choices:
            raise Impossible
        return self.random.choice(choices)

    def _choose_model(self, *kinds: Kind) -> Model:
        return self._choose(model for model in self.models if model.kind in kinds)

    def _choose_field(self, suits: Callable[[Field], bool]) -> tuple[Model, Field]:
        """Choose a field from the previous release, but not a through model's key."""
        return self._choose(
            (model, field)
            for model in self.models
            for field in model.fields
            if field in self.released and suits(field)
            if not (model.kind is Kind.THROUGH and field.is_key)
        )

    def _choose_partner(self, model: Model, first: Field) -> Field:
        """Choose the second field for an index or constraint."""
        taken = [set(rule.fields) for rule in model.rules]
        return self._choose(
            field
            for field in model.fields
            if field.has_column and field is not first and {first, field} not in taken
        )

    def _choose_target(self, model: Model) -> Model:
        """Choose a relation's target, preferably a new model in another app."""
        targets = [other for other in self.models if other.kind is not Kind.THROUGH]
        elsewhere = [other for other in targets if other.app_label != model.app_label]
        new = [other for other in elsewhere if other not in self.released]
        return self._choose(targets + 2 * elsewhere + 4 * new)

    # Creating models and their parts.

    def _make_name(self, prefix: str) -> str:
        return f"{prefix}{next(self.numbers)}"

    def _create_model(
        self, app_label: str, kind: Kind = Kind.PLAIN, parent: Model | None = None
    ) -> Model:
        prefix = "Model" if kind is Kind.PLAIN else kind.name.title()
        model = Model(app_label, self._make_name(prefix), kind, parent)
        self.models.append(model)
        if kind is not Kind.PROXY:
            for _ in range(self.random.choice([1, 2, 2])):
                self._create_scalar(model)
        return model

    def _create_subclass(self, kind: Kind) -> Model:
        parent = self._choose_model(Kind.PLAIN)
        app_label = self.random.choice(self.apps[self.apps.index(parent.app_label) :])
        return self._create_model(app_label, kind, parent)

    def _create_field(
        self, model: Model, class_name: str, target: Model | None = None
    ) -> Field:
        # Each field has its own verbose_name, so that Django never takes removing one
        # field and adding another for a rename.
        name = self._make_name("field")
        field = Field(name, class_name, {"verbose_name": name}, target)
        if target:
            field.options["related_name"] = f"of_{name}"
        model.fields.append(field)
        return field

    def _create_scalar(self, model: Model) -> Field:
        class_name, default = self._choose(SCALAR_DEFAULTS.items())
        field = self._create_field(model, class_name)
        if class_name == "CharField":
            field.options["max_length"] = 20
        if self.random.random() < 0.3:
            field.options["null"] = True
        else:
            field.options["default"] = default
        return field

    def _create_key(self, model: Model) -> Field:
        is_new = model not in self.released
        class_name = "OneToOneField" if self.random.random() < 0.2 else "ForeignKey"
        key = self._create_field(model, class_name, self._choose_target(model))
        key.options["null"] = not is_new or self.random.random() < 0.4
        if class_name == "OneToOneField":
            return key
        if self.random.random() < 0.3:
            with suppress(Impossible):
                self._create_rule(model, [key, self._choose_partner(model, key)])
        elif is_new and model.kind is Kind.PLAIN and self.random.random() < 0.1:
            model.order_with_respect_to = key
        return key

    def _create_rule(self, model: Model, fields: list[Field]) -> Rule:
        option = self.random.choice(["unique_together", "constraints", "indexes"])
        rule = Rule(option, self._make_name("rule"), fields)
        model.rules.append(rule)
        return rule
