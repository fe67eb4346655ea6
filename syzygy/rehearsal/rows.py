"""Makes rows that obey the constraints of their model."""

import itertools
from collections.abc import Iterator
from contextlib import suppress
from datetime import date, timedelta
from random import Random
from typing import Any

from django.core.exceptions import FieldError, ValidationError
from django.db import DatabaseError, router, transaction
from django.db.models import AutoField, BaseConstraint, F, ForeignKey, Model, Q, UniqueConstraint
from django.db.models.fields.proxy import OrderWrt

from syzygy.rehearsal.values import CannotMakeRow, value_for


class RowFactory:
    """Makes rows of any model, and saves the rows that they refer to.

    A row that breaks a constraint gets other values at random: those that the constraints mention,
    and their neighbours. ``register_values`` helps where that isn't enough.
    """

    def __init__(self, alias: str) -> None:
        self.alias = alias
        # Their digits differ, which shows conversions that lose one.
        self.numbers, self._random = itertools.count(1234), Random(0)  # noqa: S311
        self._unsolved: dict[Any, str] = {}  # Models of which no row can be made, and why.

    def create(
        self, model: type[Model], number: int, *, full: bool, also: type[Model] | None = None
    ) -> Model:
        """Return a new row. Only a ``full`` one has the values that it can do without.

        Rows with the same number differ only where constraints are about it. They obey those of
        their model, and of ``also``, the model that the other release has of the table. Raises
        ``CannotMakeRow``.
        """
        key = model, also, full
        if key in self._unsolved:
            raise CannotMakeRow(self._unsolved[key])
        self._unsolved[key] = f"the first row of {model._meta.label} would need another one"
        fields = [field for field in written_fields(model) if full or is_needed(field)]
        try:
            row = model(**{field.attname: self._value(field, number) for field in fields})
        finally:
            del self._unsolved[key]
        if problem := self._repair(row, also):
            self._unsolved[key] = problem
            raise CannotMakeRow(problem)
        Model.save(row, using=self.alias, force_insert=True)  # Whatever its mixins make of save().
        return row

    def _value(self, field: Any, number: int) -> Any:
        is_free = not any(field.name in fields_of(c) for c in constraints_of(field.model))
        if not isinstance(field, ForeignKey):
            return value_for(field, number if is_free else next(self.numbers))
        target = field.related_model
        if not router.allow_migrate_model(self.alias, target):
            return value_for(field.target_field, number)  # Of a row in another database.
        row = target._base_manager.using(self.alias).first() if is_free else None
        if row is None:
            row = self.create(target, next(self.numbers), full=False)
        return getattr(row, field.target_field.attname)

    def _repair(self, row: Model, also: type[Model] | None) -> str:
        """Change a row until it obeys all constraints. Return which one it can't obey."""
        model, choices = type(row), dict[str, list[Any]]()
        models = [each for each in (model, *model._meta.all_parents, also) if each]
        constraints = [(each, c) for each in models for c in constraints_of(each)]
        for _ in range(500):
            broken: Any = next((c for m, c in constraints if not self._obeys(row, m, c)), None)
            if not broken:
                return ""
            names = fields_of(broken)
            fields = [field for field in written_fields(model) if field.name in names]
            if not fields:
                break
            field = self._random.choice(fields)
            if field.name not in choices:
                seeds = [value for _, each in constraints for value in literals(each)]
                seeds += [getattr(row, each.attname) for each in fields]
                found = self._candidates(field, seeds)
                choices[field.name] = [v for v in found if field.null or v is not None]
            setattr(row, field.attname, self._random.choice(choices[field.name]))
        label = f"{model._meta.label}.{fields[0].name if fields else '…'}"
        return f"no row satisfies its constraint {broken.name}; register_values({label!r}) helps"

    def _candidates(self, field: Any, seeds: list[Any]) -> Iterator[Any]:
        """Yield what a field might hold instead."""
        number = next(self.numbers)
        yield None
        yield self._value(field, number)
        if isinstance(field, ForeignKey) or getattr(field, "auto_now_add", False):
            return
        yield from (value for value, _ in field.flatchoices)
        for seed in [*seeds, 0, ""]:
            with suppress(ValidationError, TypeError, ValueError, OverflowError):
                value = field.to_python(seed)
                yield value
                if isinstance(value, str):  # As long as the column allows.
                    yield f"{value}{number:0{min(field.max_length or 30, 30) - len(value)}}"
                unit: Any = timedelta(days=1) if isinstance(value, date | timedelta) else 1
                yield from (value + step * unit for step in (1, -1, number))

    def _obeys(self, row: Model, model: type[Model], constraint: BaseConstraint) -> bool:
        unknown = {f.name for f in model._meta.concrete_fields if not hasattr(row, f.attname)}
        try:
            with transaction.atomic(using=self.alias):
                constraint.validate(model, row, exclude=unknown, using=self.alias)
        except ValidationError:
            return False
        except (DatabaseError, FieldError):
            # Django can't evaluate the constraint without the row. The INSERT is going to tell.
            return True
        return True


def written_fields(model: type[Model]) -> list[Any]:
    """Return the fields that neither the database nor Django fills in."""
    fields: list[Any] = [*model._meta.concrete_fields]
    links = {*model._meta.parents.values()}
    filled = AutoField | OrderWrt
    return [f for f in fields if not (f.generated or isinstance(f, filled) or f in links)]


def is_needed(field: Any) -> bool:
    """Whether a row can't do without a value of its own. A default may refer to no row."""
    has_default = field.has_default() or field.has_db_default()
    return not field.null and (field.is_relation or not has_default)


def constraints_of(model: type[Model]) -> list[BaseConstraint]:
    """Return what rows of a model have to obey, ``unique`` and ``unique_together`` as well."""
    options: Any = model._meta
    fields = [f for f in options.local_concrete_fields if f.unique and not isinstance(f, AutoField)]
    sets = [*([field.name] for field in fields), *options.unique_together]
    unique = [UniqueConstraint(fields=each, name=f"unique {', '.join(each)}") for each in sets]
    return [*options.constraints, *unique]


def fields_of(constraint: Any) -> set[str]:
    """Return the names of the fields that a constraint is about."""
    parts = [constraint.condition] if getattr(constraint, "condition", None) else []
    for expression in getattr(constraint, "expressions", ()):
        part = expression[0] if isinstance(expression, tuple | list) else expression
        parts.append(F(part) if isinstance(part, str) else part)
    return {*getattr(constraint, "fields", ()), *Q(*parts).referenced_base_fields}


def literals(constraint: Any) -> Iterator[Any]:
    """Yield the values that the condition of a constraint mentions."""
    for part in Q(getattr(constraint, "condition", None) or Q()).flatten():
        if isinstance(part, list | tuple | set):
            yield from part
        elif not hasattr(part, "resolve_expression"):
            yield part
