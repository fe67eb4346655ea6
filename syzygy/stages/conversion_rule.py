"""The rule for ``ConvertFields``, which rejects a conversion that can't be synced.

``syzygy/operations.py`` registers it. It isn't in ``rules/`` because every module there
is loaded by ``manage.py check``, even in a project that has no conversions.
"""

from collections.abc import Mapping
from typing import Any

from django.core.exceptions import FieldError
from django.db.migrations.state import ModelState, ProjectState
from django.db.models import Field, Model
from django.db.models.sql import Query

from syzygy.analysis.fields import get_column
from syzygy.analysis.operation_info import BaseConversion, FieldOrModel
from syzygy.analysis.states import ModelKey
from syzygy.diagnostics import Paragraph
from syzygy.stages.recipes import EXPLAIN
from syzygy.stages.rules.registry import Context
from syzygy.stages.rules.verdicts import CONVERT, Trait, Verdict, unsafe
from syzygy.utils import internals

_FIX_CONVERSION = (
    "Add the new fields before the conversion and remove the old ones after it. Use "
    "expressions such as F() or Case() that only refer to fields in the same row."
)
_FIX_RELATION = f'Follow "{EXPLAIN} move-in-three-releases".'


def judge_conversion(operation: BaseConversion, context: Context) -> Verdict:
    """Return the verdict on a ``ConvertFields`` operation."""
    model_state = context.state.models.get(context.model)
    if model_state is None:
        return CONVERT
    model = _render_without_relations(context.model, model_state)
    query = Query(model)
    old_side = operation.backwards
    new_side = operation.forwards
    assignments = [*new_side.items(), *old_side.items()]
    for name, expression in assignments:
        field = context.find_field(name)
        other_side = new_side if name in old_side else old_side
        refusal = _judge_converted_field(
            name, field, expression, other_side=other_side, query=query
        )
        if field is not None and name in old_side and context.is_new(name):
            refusal = _refuse_new_source(get_column(name, field))
        converted = FieldOrModel(context.model, name)
        addition = context.new.lineage.find(converted).addition
        if name in new_side and addition and addition.added != converted:
            refusal = _refuse_renamed_target(name)
        if refusal is not None:
            return refusal._replace(traits=Trait.LOSES_DATA | Trait.FIXED_IN_FILE)
    return CONVERT


def _refuse_renamed_target(name: str) -> Verdict:
    """Reject a conversion whose new field or model was renamed after the AddField."""
    return unsafe(
        CONVERT.code,
        f"{name} or its model is renamed between the AddField and the conversion, so "
        "a rollback would drop the column but leave the sync triggers behind.",
        f"Add {name} under its final name, and only after any model rename.",
    )


def _refuse_new_source(column: str) -> Verdict:
    """Reject a conversion from a column that the old release doesn't have."""
    return unsafe(
        CONVERT.code,
        f"The column {column} is added in the same deployment, so the old release has "
        "no values in it to convert.",
        (
            Paragraph(
                f"If the migration that adds {column} hasn't been deployed anywhere, "
                "replace it:",
                steps=(
                    "If you've applied it locally, run "
                    '"migrate <app> <previous migration>".',
                    "Save any handwritten code, then delete the migration and any that "
                    "depend on it.",
                    "Rerun makemigrations to add the field with its final type.",
                ),
            ),
            f"Otherwise, first deploy the release that adds {column} (both stages).",
        ),
    )


def _render_without_relations(model: ModelKey, model_state: ModelState) -> type[Model]:
    """Render a model without its relations, since checks don't load related apps."""
    fields = {
        name: field
        for name, field in model_state.fields.items()
        if not field.remote_field
    }
    isolated = ModelState(model_state.app_label, model_state.name, fields)
    state = ProjectState({model: isolated})
    return state.apps.get_model(*model)


def _judge_converted_field(
    name: str,
    field: Field | None,
    expression: Any,
    *,
    other_side: Mapping[str, Any],
    query: Query,
) -> Verdict | None:
    """Return an "unsafe" result if a field can't be converted, otherwise ``None``.

    ``expression`` computes the field's value. It may only refer to the primary key and
    to the fields in ``other_side``: the old fields if this one is new, and vice versa.
    """
    if field is not None and field.is_relation:
        reason = f"{name} is a relation, and sync triggers can't query another table."
        return unsafe(CONVERT.code, reason, _FIX_RELATION)
    try:
        resolved = expression.resolve_expression(query, allow_joins=False)
        sources = internals.get_referenced_fields(resolved)
    except (AttributeError, FieldError) as error:
        reason = f"The database can't compute {name}: {error}"
        return unsafe(CONVERT.code, reason, _FIX_CONVERSION, traits=Trait.FIXED_IN_FILE)
    if field is None or field.generated or field.has_db_default():
        reason = (
            f"{name} must be a field on the model, and it can't be generated or have a "
            "db_default."
        )
        return unsafe(CONVERT.code, reason, _FIX_CONVERSION, traits=Trait.FIXED_IN_FILE)
    unconverted = [
        source.name
        for source in sources
        if source.name not in other_side and not source.primary_key
    ]
    if unconverted:
        other = min(unconverted)
        reason = f"{name} also depends on {other}, which can change independently."
        return unsafe(
            CONVERT.code,
            reason,
            "Only refer to the fields being converted.",
            traits=Trait.FIXED_IN_FILE,
        )
    return None
