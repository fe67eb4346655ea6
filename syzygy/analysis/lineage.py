"""Follows fields and models through the renames of some operations.

A name doesn't identify a field: the field or its model may be renamed, and another
field may then take the name. Compare or look up a :class:`Life` instead.
"""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from itertools import product
from typing import TypeVar

from syzygy.analysis.operation_info import FieldOrModel, OperationInfo
from syzygy.analysis.states import ModelKey

_Value = TypeVar("_Value")
# The position before the first operation.
_START = 0


@dataclass(eq=False)
class Life:
    """One field or one model, under all its names. It is compared by identity."""

    # Each name, by the position of the operation that gives it. A model shares its
    # model_names with its fields, and its own field name is "".
    model_names: dict[int, ModelKey]
    field_names: dict[int, str]
    # The AddField or CreateModel. It is None for what has existed before the
    # operations, and for the fields of a CreateModel.
    addition: OperationInfo | None = None
    # The RemoveField, or the DeleteModel of the model.
    removal: OperationInfo | None = None
    # For a model: the fields that have each name, by the position at which they get it.
    fields: "dict[str, dict[int, Life]]" = field(default_factory=dict, repr=False)

    @property
    def names(self) -> list[FieldOrModel]:
        """Each name with each name of the model, from the first to the last."""
        pairs = product(self.model_names.values(), self.field_names.values())
        return [FieldOrModel(model, name) for model, name in pairs]


class Lineage:
    """The lives of the fields and the models that some operations see.

    Nested operations are ignored. The caller decides which of them count, and passes
    them along. It may pass the same change twice, for the database and for the state.
    """

    def __init__(self, infos: Iterable[OperationInfo] = ()) -> None:
        self._position = _START
        self._positions: dict[OperationInfo, int] = {}
        # The models that have each name, by the position at which they get it.
        self._models: dict[ModelKey, dict[int, Life]] = {}
        for info in infos:
            self.record(info)

    @classmethod
    def of_state(cls, infos: Iterable[OperationInfo]) -> "Lineage":
        """Return the lineage as the models have it, with nested state operations."""
        return cls(_with_state_operations(infos))

    def record(self, info: OperationInfo) -> None:
        """Follow the next operation."""
        self._position += 1
        self._positions[info] = self._position
        if info.added:
            self._add(info.added, info)
        elif info.renamed:
            self._rename(self.find(info.renamed.old), info.renamed.new)
        elif info.dropped:
            dropped = self.find(info.dropped)
            dropped.removal = dropped.removal or info
            for holders in dropped.fields.values():
                for life in holders.values():
                    life.removal = life.removal or info

    def find(self, name: FieldOrModel, at: OperationInfo | None = None) -> Life:
        """Return the field or the model that has a name, or that had the name last.

        The result is as of just after the recorded operation ``at``, or else after all
        operations. Whatever no operation has added is taken to exist from the start.
        """
        position = self._positions[at] if at else self._position
        return _get_latest(self._get_holders(name, at), position)

    def get_name(self, life: Life, at: OperationInfo | None = None) -> FieldOrModel:
        """Return the name that a field or a model has. ``at`` is as for ``find()``."""
        position = self._positions[at] if at else self._position
        model = _get_latest(life.model_names, position)
        return FieldOrModel(model, _get_latest(life.field_names, position))

    def _get_holders(
        self, name: FieldOrModel, at: OperationInfo | None = None
    ) -> dict[int, Life]:
        """Return all that have a name, by the position at which they get it."""
        if not name.name:
            old_model = Life({_START: name.model}, {_START: ""})
            return self._models.setdefault(name.model, {_START: old_model})
        model = self.find(FieldOrModel(name.model), at)
        old_field = Life(model.model_names, {_START: name.name}, removal=model.removal)
        return model.fields.setdefault(name.name, {_START: old_field})

    def _add(self, name: FieldOrModel, addition: OperationInfo) -> None:
        model_names = {_START: name.model}
        if name.name:
            model_names = self.find(FieldOrModel(name.model)).model_names
        life = Life(model_names, {_START: name.name}, addition)
        self._get_holders(name)[self._position] = life

    def _rename(self, life: Life, name: FieldOrModel) -> None:
        self._get_holders(name)[self._position] = life
        if name.name:
            life.field_names[self._position] = name.name
        else:
            life.model_names[self._position] = name.model


def _with_state_operations(infos: Iterable[OperationInfo]) -> Iterator[OperationInfo]:
    for info in infos:
        yield info
        yield from _with_state_operations(info.state_operations)


def _get_latest(values: Mapping[int, _Value], position: int) -> _Value:
    """Return the value that is in effect at a position."""
    return values[max(start for start in values if start <= position)]
