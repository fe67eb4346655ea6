"""Generate a random history from a seed."""

from collections.abc import Collection, Mapping
from copy import deepcopy
from dataclasses import dataclass, field, replace
from random import Random
from typing import Any

from tests.generative.simulator import changes
from tests.generative.simulator.changes import (
    Change,
    DeclaredStage,
    FieldChange,
    Impossible,
    Initial,
)
from tests.generative.simulator.design import (
    APP_LABELS,
    CHARS,
    CHECK_RULES,
    DECIMALS,
    INTEGERS,
    MODEL_NAMES,
    PARENTS,
    RARE,
    SCALARS,
    SIGNED_INTEGERS,
    TEXTS,
    THROUGH,
    UNIQUE_RULES,
    Design,
    Kind,
    RuleKind,
    get_field_names,
)
from tests.generative.simulator.history import (
    Extra,
    History,
    Pipeline,
    PullRequest,
    Rollout,
)

ROLLOUTS = 3
CHANGES_IN_FIRST_RELEASE = 12
# With more relations, each model would refer directly to the head of each chain.
CHANGES_IN_FIRST_KEYS = 5
FIRST_CONSTRAINTS = 3
# How often the arguments of a change are drawn before another type of change is tried.
ATTEMPTS = 20
# Lower seeds have tables of one size, which the tests that pin them rely on.
FIRST_SEED_WITH_MIXED_SIZES = 10_000
TIME_ZONES = ["UTC", "Pacific/Auckland", "America/Lima"]
# Most themes have no proxies and no through model.
ORDINARY_MODELS = ["Brand", "Product", "Lead", "Offer", "Book"]
# The other kinds occur only where constraints are replaced.
ORDINARY_RULES = [
    kind
    for kind in RuleKind
    if kind not in {RuleKind.EXPRESSION_UNIQUE, RuleKind.LOOSE_CHECK}
]
ORDINARY_UNIQUE_RULES = [kind for kind in UNIQUE_RULES if kind in ORDINARY_RULES]

ADDITIONS = [
    changes.AddCheckedField,
    changes.AddCode,
    changes.AddField,
    changes.AddGeneratedField,
    changes.AddReference,
    changes.AddRelation,
    changes.AddRelationWithThrough,
    changes.AddSpareField,
    changes.AddToken,
]
PIPELINE_WEIGHTS = {
    Pipeline.NORMAL: 9,
    Pipeline.REPEATED: 1,
    Pipeline.FORGOTTEN: 2,
    Pipeline.ABANDONED: 2,
    Pipeline.DOWNTIME: 1,
    Pipeline.FAKED: 1,
    Pipeline.KILLED: 3,
    Pipeline.APP_ROLLBACK: 1,
    Pipeline.ROLLBACK: 1,
    Pipeline.KILLED_ROLLBACK: 1,
    Pipeline.ABANDONED_ROLLBACK: 1,
}


def _without_rare(kinds: list[Kind]) -> list[Kind]:
    return [kind for kind in kinds if kind not in RARE]


RESIZABLE = [*TEXTS, *INTEGERS, *DECIMALS]


@dataclass(frozen=True)
class Theme:
    """What the pull requests of a history are mostly about."""

    weights: Mapping[type[Change], float]
    # The types of new fields, and the numbers of pull requests in a rollout, to choose
    # from.
    kinds: list[Kind]
    pull_request_counts: list[int]
    # The probability that a change is about the same field as the change before it.
    focus: float
    model_names: list[str] = field(default_factory=ORDINARY_MODELS.copy)
    # The types to which fields are resized.
    sizes: list[Kind] = field(default_factory=lambda: _without_rare(RESIZABLE))


FIRST_RELEASE_WEIGHTS: Mapping[type[Change], float] = {
    changes.AddField: 10,
    changes.AddRelation: 3,
    changes.AddToken: 0.3,
    changes.AddGeneratedField: 0.5,
    changes.AddSpareField: 0.7,
    changes.ForbidNull: 1,
    changes.SetDefault: 1,
    changes.ToggleUnique: 1,
    changes.ToggleIndex: 1,
    changes.ToggleRule: 3,
}
SCHEMA = Theme(
    weights={
        changes.CreateModel: 1,
        changes.DeleteModel: 0.7,
        changes.WidenKey: 0.7,
        changes.AddField: 5,
        changes.AddRelation: 2,
        changes.AddToken: 0.5,
        changes.AddGeneratedField: 1,
        changes.AddSpareField: 2,
        changes.RemoveField: 4,
        changes.AllowNull: 1.5,
        changes.ForbidNull: 2,
        changes.ToggleUnique: 2,
        changes.ToggleIndex: 1,
        changes.ToggleForeignKeyConstraint: 1,
        changes.SetDefault: 2,
        changes.SetDatabaseDefault: 1,
        changes.Resize: 3,
        changes.ToggleRule: 4,
        changes.RenameKeepingColumn: 1,
        changes.RenameColumn: 2,
        changes.ChangeType: 1,
        changes.ConvertByHand: 3,
        changes.SaveAllRows: 1.5,
        changes.FillWithBackfill: 0.5,
        changes.Squash: 1.5,
    },
    kinds=[*_without_rare(SCALARS), Kind.CHAR_10, Kind.INTEGER, Kind.INTEGER],
    pull_request_counts=[1, 1, 2, 2, 3],
    focus=0.4,
)
# Long sequences of changes to one field, whose order decides what the rows hold in the
# end.
DATA = Theme(
    weights={
        changes.AddField: 4,
        changes.AddSpareField: 1,
        changes.RemoveField: 1.5,
        changes.AllowNull: 3,
        changes.ForbidNull: 5,
        changes.SetDefault: 3,
        changes.SetDatabaseDefault: 2,
        changes.Resize: 2,
        changes.ToggleIndex: 0.5,
        changes.ToggleRule: 0.7,
        changes.RenameKeepingColumn: 0.7,
        changes.RenameColumn: 1,
        changes.ChangeType: 0.5,
        changes.ConvertByHand: 1.5,
        changes.FillWithRunPython: 4,
        changes.FillWithBackfill: 4,
        changes.Squash: 0.7,
    },
    kinds=_without_rare(RESIZABLE),
    pull_request_counts=[2, 3, 4],
    focus=0.75,
)
# Changes for which Syzygy copies values. Only these histories have extras. They have no
# RunPython, which an extra defeats in plain Django, too.
COPIES = Theme(
    weights={
        changes.AddField: 1,
        changes.AddSpareField: 4,
        changes.RemoveField: 1,
        changes.ForbidNull: 1,
        changes.WidenKey: 1,
        changes.Resize: 4,
        changes.RenameByConversion: 3,
        changes.ChangeType: 2,
        changes.ConvertByHand: 4,
        changes.FillWithBackfill: 2,
    },
    kinds=[
        Kind.INTEGER,
        Kind.INTEGER,
        Kind.SMALL_INTEGER,
        Kind.CHAR_10,
        Kind.DECIMAL_8_2,
    ],
    pull_request_counts=[1, 1, 2],
    focus=0.2,
)
# Changes that reach the tables of other models, through chains of one-to-one keys,
# to_field, proxies and a through model. The reduced states need all of those models.
KEYS = Theme(
    weights={
        changes.CreateModel: 0.5,
        changes.CreateDependentModel: 1,
        changes.DeleteModel: 2,
        changes.WidenKey: 5,
        changes.AddField: 0.5,
        changes.AddCode: 0.5,
        changes.AddReference: 1.5,
        changes.AddRelation: 0.5,
        changes.AddRelationWithThrough: 1,
        changes.RemoveField: 1,
        changes.ForbidNull: 0.5,
        changes.Resize: 5,
        changes.RenameKeepingColumn: 1,
        changes.RenameColumn: 1.5,
        changes.RenameModel: 1.5,
        changes.SaveAllRows: 0.5,
        changes.Squash: 0.5,
    },
    kinds=[Kind.INTEGER, Kind.CHAR_10],
    pull_request_counts=[1, 2, 2],
    focus=0.1,
    model_names=MODEL_NAMES,
)
# Recipes of careful teams, among the changes that they overtake or that overtake them.
RECIPES = Theme(
    weights={
        changes.AddAndValidateCheck: 2,
        changes.AddCheckedField: 3,
        changes.AddField: 4,
        changes.CreateUniqueIndex: 2,
        changes.ForbidNull: 1,
        changes.ForgetField: 3,
        changes.RemoveField: 1,
        changes.Resize: 1,
        changes.SetDatabaseDefault: 0.5,
        changes.ToggleRule: 1,
        changes.ToggleSubclass: 1,
        changes.ToggleUnique: 2,
        changes.WeakenUnique: 4,
    },
    kinds=[Kind.INTEGER, Kind.INTEGER, Kind.POSITIVE_INTEGER, Kind.CHAR_10],
    pull_request_counts=[2, 2, 3],
    focus=0.3,
)
# The other classes of fields, with the options that temporary changes concern.
CLASSES = Theme(
    weights={
        changes.AddField: 2,
        changes.AllowNull: 1,
        changes.ForbidNull: 3,
        changes.RemoveField: 2,
        changes.Resize: 3,
        changes.SetDatabaseDefault: 2,
        changes.SetDefault: 1,
        changes.ToggleIndex: 1,
        changes.ToggleUnique: 3,
    },
    kinds=[*RARE, Kind.UUID],
    pull_request_counts=[2, 3],
    focus=0.3,
    sizes=RESIZABLE,
)
# Each rollout replaces a constraint. These are the changes around the replacement.
REPLACEMENTS = Theme(
    weights={
        changes.AddRelation: 1,
        changes.AllowNull: 1,
        changes.RemoveField: 1,
        changes.RenameKeepingColumn: 2,
        changes.Resize: 1,
        changes.SaveAllRows: 1,
        changes.ToggleIndex: 1,
    },
    kinds=[Kind.INTEGER, Kind.INTEGER, Kind.CHAR_10],
    pull_request_counts=[0, 0, 0, 1],
    focus=0.3,
    model_names=["Brand", "Product"],
)
# Each pull request is one long file, mostly about one field. Its changes come in any
# order that is valid. They need no other app, and no operations but Django's.
LONG_FILES = Theme(
    weights={
        changes.AddField: 2,
        changes.AllowNull: 2,
        changes.ForbidNull: 1.5,
        changes.RemoveField: 0.7,
        changes.Resize: 6,
        changes.SetDatabaseDefault: 1.5,
        changes.SetDefault: 0.5,
        changes.ToggleIndex: 1.5,
        changes.ToggleRule: 4,
        changes.ToggleUnique: 1,
        changes.WidenKey: 0.5,
    },
    kinds=[Kind.INTEGER, Kind.SMALL_INTEGER, Kind.CHAR_30, Kind.DECIMAL_8_2],
    pull_request_counts=[1],
    focus=0.7,
    model_names=["Brand", "Product"],
)
# Each rollout merges two branches that edit one field. These are the changes around the
# merge, most of which are postponed.
BRANCHES = Theme(
    weights={
        changes.AddField: 2,
        changes.AddRelation: 1,
        changes.ForbidNull: 1,
        changes.RemoveField: 2,
        changes.ToggleUnique: 1,
    },
    kinds=[Kind.CHAR_10, Kind.CHAR_30, Kind.INTEGER, Kind.DECIMAL_8_2],
    pull_request_counts=[0, 0, 1],
    focus=0,
    model_names=["Brand", "Product", "Lead"],
)
# What a branch does to that field. A new default doesn't change the column.
BRANCH_EDIT_WEIGHTS: Mapping[type[Change], float] = {
    changes.AllowNull: 3,
    changes.ForbidNull: 1,
    changes.Resize: 4,
    changes.SetDatabaseDefault: 0.5,
    changes.SetDefault: 2,
    changes.ToggleIndex: 1,
    changes.ToggleRule: 0.5,
    changes.ToggleUnique: 1,
}
# What else a branch may do. This often decides the stage of its migration.
BRANCH_EXTRA_WEIGHTS: Mapping[type[Change], float] = {
    changes.AddField: 1,
    changes.AddRelation: 0.5,
    changes.RemoveField: 3,
}
FIRST_KEYS_WEIGHTS: Mapping[type[Change], float] = {
    changes.AddCode: 1,
    changes.AddReference: 6,
    changes.AddRelation: 1,
    changes.AddRelationWithThrough: 1,
    changes.ForbidNull: 1,
}


def generate_history(
    seed: int, pipelines: Collection[Pipeline], *, has_partitions: bool = False
) -> History:
    """Return the history for a seed. Its changes don't depend on the pipelines."""
    random = Random(seed)
    theme = random.choice([SCHEMA, SCHEMA, SCHEMA, DATA, DATA, COPIES, KEYS])
    if seed % 10 == 5:  # So the seeds 5, 15, 25 and so on select this theme.
        theme = RECIPES
    if seed % 10 == 6:
        theme = CLASSES
    if seed % 10 == 4:
        theme = REPLACEMENTS
    if seed % 10 == 3 and not has_partitions:
        theme = LONG_FILES
    if seed % 20 == 7 and not has_partitions:
        theme = BRANCHES
    # These need unique fields.
    if has_partitions and theme in (KEYS, RECIPES, REPLACEMENTS):
        theme = SCHEMA
    extra = random.choice(list(Extra)) if theme is COPIES else Extra.NONE
    has_large_tables = random.random() < 0.75
    if has_partitions:
        has_large_tables, extra = True, Extra.NONE
    team = _get_team_class(theme)(random, theme, has_partitions=has_partitions)
    first_release = team.invent_first_release()
    releases = [team.invent_release() for _ in range(ROLLOUTS)]
    weights = {
        pipeline: PIPELINE_WEIGHTS[pipeline]
        for pipeline in Pipeline
        if pipeline in pipelines
    }
    rollouts = [
        _plan_rollout(random, weights, pull_requests) for pull_requests in releases
    ]
    rollouts = [
        replace(rollout, runs_backfill=random.random() < 0.3) for rollout in rollouts
    ]
    time_zone = random.choice(TIME_ZONES)
    use_tz = random.random() < 0.6
    if random.random() < 0.2:
        rollouts[-1].pull_requests.extend(team.invent_revised_field())
    can_mix_sizes = has_large_tables and seed >= FIRST_SEED_WITH_MIXED_SIZES
    return History(
        first_release,
        rollouts,
        has_large_tables,
        extra,
        has_partitions,
        time_zone=time_zone,
        use_tz=use_tz,
        small_models=_choose_small_models(random, theme) if can_mix_sizes else [],
    )


def _get_team_class(theme: Theme) -> type[Team]:
    if theme is REPLACEMENTS:
        return ReplacingTeam
    if theme is LONG_FILES:
        return LongFileTeam
    if theme is BRANCHES:
        return BranchingTeam
    return Team


def _choose_small_models(random: Random, theme: Theme) -> list[str]:
    """Return about half of the models in half of the histories, and otherwise none."""
    if random.random() >= 0.5:
        return []
    return [name for name in theme.model_names if random.random() < 0.5]


def _plan_rollout(
    random: Random, weights: Mapping[Pipeline, float], pull_requests: list[PullRequest]
) -> Rollout:
    pipeline = _choose_weighted(random, weights)
    if pipeline is Pipeline.KILLED:
        return Rollout(
            pipeline, pull_requests, random.randint(1, 8), random.randint(1, 6)
        )
    if pipeline is Pipeline.KILLED_ROLLBACK:
        return Rollout(pipeline, pull_requests, random.randint(1, 20))
    return Rollout(pipeline, pull_requests)


def _choose_weighted[T](random: Random, weights: Mapping[T, float]) -> T:
    return random.choices(list(weights), list(weights.values()))[0]


def _fits_partitions(change: Change) -> bool:
    """Return whether PostgreSQL accepts a change of a table partitioned by its key."""
    if isinstance(change, changes.ToggleRule):
        return change.kind not in UNIQUE_RULES
    return not isinstance(
        change, changes.AddToken | changes.ToggleUnique | changes.WidenKey
    )


class Team:
    """Invents pull requests, and keeps the design to which they lead."""

    def __init__(self, random: Random, theme: Theme, *, has_partitions: bool) -> None:
        self.has_partitions = has_partitions
        self.random = random
        self.theme = theme
        self.design = Design()
        # The field that was changed last.
        self.recent = FieldChange("Product", "a")

    def invent_first_release(self) -> PullRequest:
        """Return the changes that create the first models."""
        if self.theme is KEYS:
            return self._invent_first_keys()
        model_names = ["Brand", "Product", "Lead"]
        if self.random.random() < 0.4:
            model_names.append("Book")
        pull_request: PullRequest = []
        for model_name in model_names:
            creation = changes.CreateModel(model_name, has_big_key=self._toss())
            creation.apply(self.design)
            pull_request.append(creation)
        for _ in range(CHANGES_IN_FIRST_RELEASE):
            pull_request.append(self._invent_change(FIRST_RELEASE_WEIGHTS))
        return pull_request

    def _invent_first_keys(self) -> PullRequest:
        """Return a first release in which most primary keys depend on others."""
        # With Offer, the primary keys of the two apps might depend on each other.
        omitted = ["Offer", THROUGH, self.random.choice(list(PARENTS))]
        pull_request: PullRequest = []
        for model_name in MODEL_NAMES:
            if model_name in omitted:
                continue
            creation: Change = changes.CreateModel(model_name, has_big_key=False)
            can_depend = pull_request and model_name not in PARENTS
            if can_depend and self.random.random() < 0.6:
                previous = pull_request[-1].model
                creation = changes.CreateDependentModel(model_name, "a", to=previous)
            creation.apply(self.design)
            pull_request.append(creation)
        code = changes.AddCode("Brand", "a", self.random.choice(self.theme.kinds))
        code.apply(self.design)
        pull_request.append(code)
        for _ in range(CHANGES_IN_FIRST_KEYS):
            pull_request.append(self._invent_change(FIRST_KEYS_WEIGHTS))
        return pull_request

    def invent_release(self) -> list[PullRequest]:
        """Return the pull requests of a rollout."""
        count = self.random.choice(self.theme.pull_request_counts)
        pull_requests = self._drop_forgotten_columns()
        for _ in range(count):
            pull_request = self._invent_pull_request()
            pull_requests.append(pull_request)
            # Other spare fields are left for a conversion in a later rollout.
            if (
                isinstance(pull_request[0], changes.AddSpareField)
                and self.random.random() < 0.7
            ):
                pull_requests += self._invent_conversion(pull_request[0])
        return pull_requests

    def invent_revised_field(self) -> list[PullRequest]:
        """Return a pull request that adds a field, and one that alters the field."""
        name = "revised"
        # Only regressions.jsonl has a BooleanField. On PostgreSQL, reverting its new
        # type stops with an error, because the temporary default can't be cast back.
        addition = self.random.choice(
            [
                changes.AddRelation("Product", name, Kind.FOREIGN_KEY, to="Brand"),
                changes.AddField("Product", name, Kind.DATETIME, Initial.NULL),
            ]
        )
        # Only the first table of brands has the row that a foreign key defaults to.
        brand = self.design.models.get("Brand")
        if brand is None or brand.identity != 1:
            return []
        return [[addition], [changes.ReviseNewField("Product", name)]]

    def _drop_forgotten_columns(self) -> list[PullRequest]:
        """Return a pull request for each column that an earlier release has left."""
        pull_requests: list[PullRequest] = []
        for model in self.design.get_models():
            for name in list(model.forgotten_columns):
                drop = changes.DropForgottenColumn(model.name, name)
                drop.apply(self.design)
                pull_requests.append([drop])
        return pull_requests

    def _invent_conversion(self, spare: changes.AddSpareField) -> list[PullRequest]:
        """Return a pull request that converts a field to the spare one, if possible."""
        for name in get_field_names(spare.model):
            conversion = changes.ConvertByHand(spare.model, name, target=spare.name)
            try:
                conversion.apply(self.design)
            except Impossible:
                continue
            self._remember(conversion)
            return [[conversion]]
        return []

    def _invent_pull_request(self) -> PullRequest:
        self.design.removed.clear()
        first = self._invent_change(self.theme.weights)
        if first.stands_alone or self.random.random() < 0.7:
            return [first]
        weights = {
            change_class: weight
            for change_class, weight in self.theme.weights.items()
            if not change_class.stands_alone
        }
        return [first, self._invent_change(weights)]

    def _invent_change(self, weights: Mapping[type[Change], float]) -> Change:
        """Apply a change that is possible to the design, and return it."""
        while True:
            change_class = _choose_weighted(self.random, weights)
            is_focused = self.random.random() < self.theme.focus
            # The recent name is only free after a removal.
            if change_class in ADDITIONS:
                is_focused = self.random.random() < 0.1
            for _ in range(ATTEMPTS):
                subject = self.recent if is_focused else self._choose_field()
                change = self._draw_change(change_class, subject)
                if self.has_partitions and not _fits_partitions(change):
                    continue
                try:
                    change.apply(self.design)
                except Impossible:
                    continue
                self._remember(change)
                return change

    def _remember(self, change: Change) -> None:
        if isinstance(
            change,
            changes.RenameByConversion
            | changes.RenameColumn
            | changes.RenameKeepingColumn,
        ):
            self.recent = FieldChange(change.model, change.new_name)
        elif isinstance(change, changes.ConvertByHand):
            self.recent = FieldChange(change.model, change.target)
        elif isinstance(change, FieldChange):
            self.recent = FieldChange(change.model, change.name)

    def _choose_field(self) -> FieldChange:
        model_name = self.random.choice(self.theme.model_names)
        return FieldChange(model_name, self.random.choice(get_field_names(model_name)))

    def _toss(self) -> bool:
        return self.random.random() < 0.5

    def _draw_change(self, change_class: type[Change], subject: FieldChange) -> Change:
        """Return a change with random arguments, which may be impossible."""
        arguments = self._draw_arguments(change_class, subject.model)
        if self.theme is KEYS:
            arguments |= self._draw_key_arguments(change_class)
        if change_class is changes.WeakenUnique:
            arguments["kind"] = self.random.choice(ORDINARY_UNIQUE_RULES)
        if issubclass(change_class, FieldChange):
            arguments["name"] = subject.name
        return change_class(subject.model, **arguments)

    def _draw_arguments(
        self, change_class: type[Change], model_name: str
    ) -> dict[str, Any]:
        choose = self.random.choice
        other_name = choose(get_field_names(model_name))
        initial = choose([Initial.NULL, Initial.NULL, Initial.DEFAULT, *Initial])
        relation = choose([Kind.FOREIGN_KEY, Kind.FOREIGN_KEY, Kind.MANY_TO_MANY])
        default = choose([None, 1, 2])
        stage = choose(list(DeclaredStage))
        filling = {"value": self.random.randint(70, 99), "stage": stage}
        arguments: dict[type[Change], dict[str, Any]] = {
            changes.CreateModel: {"has_big_key": self._toss()},
            changes.AddField: {"kind": choose(self.theme.kinds), "initial": initial},
            changes.AddRelation: {
                "kind": relation,
                "to": choose(self.theme.model_names),
            },
            changes.AddCheckedField: {"initial": initial},
            changes.WeakenUnique: {"other_name": other_name},
            changes.AddGeneratedField: {"source": other_name},
            changes.AddSpareField: {"null": self._toss()},
            changes.ForbidNull: {"add_default": self.random.random() < 0.7},
            changes.SetDefault: {"value": default},
            changes.SetDatabaseDefault: {"value": default},
            changes.Resize: {"kind": choose(self.theme.sizes)},
            changes.ToggleRule: {
                "kind": choose(ORDINARY_RULES),
                "other_name": other_name,
            },
            changes.RenameKeepingColumn: {"new_name": other_name},
            changes.RenameByConversion: {"new_name": other_name},
            changes.RenameColumn: {"new_name": other_name},
            changes.ConvertByHand: {"target": other_name},
            changes.FillWithRunPython: filling,
            changes.FillWithBackfill: filling,
            changes.SaveAllRows: {"stage": stage},
            changes.Squash: {"count": self.random.randint(2, 5)},
        }
        return arguments.get(change_class, {})

    def _draw_key_arguments(self, change_class: type[Change]) -> dict[str, Any]:
        choose = self.random.choice
        to = choose(MODEL_NAMES)
        to_field = choose([None, *self.design.get_to_fields(to) * 2])
        arguments: dict[type[Change], dict[str, Any]] = {
            changes.CreateDependentModel: {"to": to},
            changes.AddCode: {"kind": choose(self.theme.kinds)},
            changes.AddReference: {
                "to": to,
                "to_field": to_field,
                "is_key": self.random.random() < 0.3,
            },
            changes.AddRelation: {"kind": Kind.MANY_TO_MANY, "to": to},
            changes.AddRelationWithThrough: {"to": to},
            changes.Resize: {"kind": choose(_without_rare(CHARS + SIGNED_INTEGERS))},
        }
        return arguments.get(change_class, {})


class LongFileTeam(Team):
    """Writes several changes to one file, in the order in which it has made them."""

    def _invent_pull_request(self) -> PullRequest:
        self.design.removed.clear()
        self.recent = self._choose_field()
        length = self.random.randint(3, 7)
        pull_request = [self._invent_change(self.theme.weights) for _ in range(length)]
        return [*pull_request, changes.WriteOneFile(pull_request[0].model)]


class BranchingTeam(Team):
    """Merges two branches in each release, both of which edit the same field."""

    def invent_first_release(self) -> PullRequest:
        pull_request: PullRequest = []
        for model in self.theme.model_names:
            pull_request.append(changes.CreateModel(model))
            for name in get_field_names(model)[:4]:
                kind = self.random.choice(self.theme.kinds)
                initial = self.random.choice([Initial.NULL, Initial.DEFAULT])
                pull_request.append(changes.AddField(model, name, kind, initial))
        return changes.apply_possible(pull_request, self.design)

    def invent_release(self) -> list[PullRequest]:
        before = super().invent_release()
        branches = self._invent_branches()
        return [*before, branches, *super().invent_release()]

    def _invent_branches(self) -> PullRequest:
        """Return the changes of both branches, with a marker between them."""
        self.design.removed.clear()
        subject = self.random.choice(
            [
                FieldChange(model.name, name)
                for model in self.design.get_models()
                for name, field in model.fields.items()
                if field.kind in SCALARS
            ]
        )
        # Both branches pick up an edit if it was committed without a migration.
        shared = []
        if self.random.random() < 0.3:
            shared = self._draw_possible(BRANCH_EDIT_WEIGHTS, [subject])
        # Apart from the subject, no field is changed in both branches.
        others = [
            FieldChange(model, name)
            for model in self.theme.model_names
            for name in get_field_names(model)
            if FieldChange(model, name) != subject
        ]
        self.random.shuffle(others)
        first = self._invent_branch(subject, shared, others[::2])
        second = self._invent_branch(subject, shared, others[1::2])
        if self.random.random() < 0.4:
            # Most at risk: an edit that keeps the column, postponed with a removal.
            siblings = [each for each in others[::2] if each.model == subject.model]
            first = [
                *self._draw_possible({changes.SetDefault: 1}, [subject]),
                *self._draw_possible({changes.RemoveField: 1}, siblings),
            ]
        second_wins = self.random.random() < 0.15
        fork = changes.StartSecondBranch(subject.model, subject.name, second_wins)
        pull_request = [*first, fork, *second]
        *_, merged = fork.divide(pull_request)
        changes.apply_possible(merged, self.design)
        return pull_request

    def _invent_branch(
        self, subject: FieldChange, shared: PullRequest, others: list[FieldChange]
    ) -> PullRequest:
        branch = list(shared)
        if not shared or self._toss():
            edits = self._draw_possible(BRANCH_EDIT_WEIGHTS, [subject])
            branch += [edit for edit in edits if edit not in shared]
        if self._toss():
            if self.random.random() < 0.8:  # Otherwise, it may be in the other app.
                app_label = APP_LABELS[subject.model]
                others = [
                    each for each in others if APP_LABELS[each.model] == app_label
                ]
            branch += self._draw_possible(BRANCH_EXTRA_WEIGHTS, others)
        return branch

    def _draw_possible(
        self, weights: Mapping[type[Change], float], subjects: list[FieldChange]
    ) -> PullRequest:
        """Return a possible change to one of the fields, without applying it."""
        for subject in subjects * ATTEMPTS:
            change = self._draw_change(_choose_weighted(self.random, weights), subject)
            if isinstance(change, changes.ToggleRule):
                kind = RuleKind.UNIQUE_TOGETHER
                change = replace(change, kind=kind, other_name=subject.name)
            if changes.apply_possible([change], deepcopy(self.design)):
                return [change]
        return []


class ReplacingTeam(Team):
    """Replaces a constraint in each release: by an equal, a looser or any other one."""

    def invent_first_release(self) -> PullRequest:
        pull_request: PullRequest = []
        for model in self.theme.model_names:
            pull_request.append(changes.CreateModel(model))
            for name in get_field_names(model)[:4]:
                kind = self.random.choice(self.theme.kinds)
                initial = self.random.choice([Initial.NULL, Initial.DEFAULT])
                pull_request.append(changes.AddField(model, name, kind, initial))
        self._try(pull_request)
        while len(self._get_removals()) < FIRST_CONSTRAINTS:
            subject = self._choose_field()
            kinds = self.random.choice([UNIQUE_RULES, UNIQUE_RULES, CHECK_RULES])
            addition = self._draw_constraint(subject, kinds)
            if self._try([addition]):
                pull_request.append(addition)
        return pull_request

    def invent_release(self) -> list[PullRequest]:
        before = super().invent_release()
        replacement = self._invent_replacement()
        return [*before, *replacement, *super().invent_release()]

    def _invent_replacement(self) -> list[PullRequest]:
        """Return a removal and an addition, in one pull request or in two."""
        removals = self._get_removals()
        for _ in range(ATTEMPTS * len(removals)):
            removal = self.random.choice(removals)
            addition = self._draw_successor(removal)
            decision: PullRequest = []
            if self.random.random() < 0.6:
                names = sorted({*_get_names(removal), *_get_names(addition)})
                stage = self.random.choice(list(DeclaredStage))
                decision.append(changes.DecideReplacement(removal.model, stage, names))
            new_fields = self._draw_new_fields(addition)
            exchange = [*new_fields, removal, addition, *decision]
            if addition in removals or not self._try(exchange):
                continue
            self._remember(addition)
            # A declared stage is not for the file that adds a field.
            before: list[PullRequest] = [[field] for field in new_fields]
            if self.random.random() < 0.25:
                return [*before, [removal, *decision], [addition, *decision]]
            return [*before, [removal, addition, *decision]]
        return []

    def _draw_new_fields(self, addition: FieldChange) -> PullRequest:
        """Return the changes that add those fields of a constraint that are missing."""
        existing = self.design.models[addition.model].fields
        initial = self.random.choice([Initial.NULL, Initial.NULL, Initial.DEFAULT])
        return [
            changes.AddField(addition.model, name, Kind.INTEGER, initial)
            for name in _get_names(addition)[1:]
            if name not in existing
        ]

    def _get_removals(self) -> list[FieldChange]:
        """Return for each constraint the change that removes it."""
        removals: list[FieldChange] = []
        for model in self.design.get_models():
            unique = [name for name in model.fields if model.fields[name].unique]
            removals += [changes.ToggleUnique(model.name, name) for name in unique]
            for rule in model.rules:
                first, last = rule.field_names[0], rule.field_names[-1]
                removals.append(
                    changes.ToggleRule(model.name, first, rule.kind, last, rule.name)
                )
        return removals

    def _draw_successor(self, removal: FieldChange) -> FieldChange:
        """Return a constraint that shares a field or the name with a removed one."""
        if not isinstance(removal, changes.ToggleRule):
            return self._draw_constraint(removal, UNIQUE_RULES)
        kinds = CHECK_RULES if removal.kind in CHECK_RULES else UNIQUE_RULES
        addition = self._draw_constraint(removal, kinds)
        if not isinstance(addition, changes.ToggleRule):
            return addition
        if self.random.random() < 0.3:
            addition = replace(addition, other_name=removal.other_name)
        if removal.rule_name and self._toss():
            name = self.random.choice([removal.name, removal.name, addition.other_name])
            addition = replace(addition, name=name, rule_name=removal.rule_name)
        return addition

    def _draw_constraint(
        self, subject: FieldChange, kinds: list[RuleKind]
    ) -> FieldChange:
        if kinds is UNIQUE_RULES and self.random.random() < 0.2:
            return changes.ToggleUnique(subject.model, subject.name)
        kind = self.random.choice(kinds)
        other_name = self.random.choice([subject.name, *get_field_names(subject.model)])
        rule_name = None
        if kind is not RuleKind.UNIQUE_TOGETHER:
            rule_name = f"rule_{self.design.new_identity()}"
        return changes.ToggleRule(
            subject.model, subject.name, kind, other_name, rule_name
        )

    def _try(self, pull_request: PullRequest) -> bool:
        """Apply all changes to the design, or none. Return whether they are applied."""
        design = deepcopy(self.design)
        try:
            for change in pull_request:
                change.apply(design)
        except Impossible:
            return False
        self.design = design
        return True


def _get_names(toggle: FieldChange) -> list[str]:
    """Return the fields of the constraint that a change adds or removes."""
    if isinstance(toggle, changes.ToggleRule):
        return [toggle.name, toggle.other_name]
    return [toggle.name]
