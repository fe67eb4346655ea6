"""A data migration loads rows, and calls ``save()`` without ``update_fields``.

In either stage, that overwrites what a client has changed since the row was loaded,
and inserts a deleted row again.

Use a ``Backfill``, or ``update()`` with ``F()``. Or load the rows with
``select_for_update()`` in a transaction.

Bad::

    def clean(apps, schema_editor):
        alias = schema_editor.connection.alias
        for product in apps.get_model("shop", "Product").objects.using(alias):
            product.name = product.name.strip()
            product.save()

    stage = Stage.POST_DEPLOY
    operations = [migrations.RunPython(clean, migrations.RunPython.noop)]

Good::

    def clean(product):
        return product.name.strip()

    atomic = False
    operations = [Backfill("product", "name", from_row=clean, where=models.Q())]

``save(update_fields=...)`` ends the warning, but isn't enough if you compute a
field's new value from its old value.
"""

import ast
from collections.abc import Iterator
from types import FunctionType

from syzygy.analysis.code_text import read_nodes
from syzygy.checks.base.findings import Finding
from syzygy.checks.base.operation import LintedOperation
from syzygy.constants import Stage
from syzygy.stages.data_migrations.mentions import read_mentions

# The methods by which a manager returns rows that exist.
_LOADS = {
    "all",
    "annotate",
    "defer",
    "distinct",
    "exclude",
    "filter",
    "only",
    "order_by",
    "in_bulk",
    "iterator",
    "prefetch_related",
    "raw",
    "select_related",
    "using",
    "earliest",
    "first",
    "get",
    "last",
    "latest",
    "get_or_create",
    "update_or_create",
}


def check_stale_save(subject: LintedOperation) -> Iterator[Finding]:
    """Yield a warning if Python code saves all fields of a loaded row."""
    if saves_loaded_rows(subject):
        reason = (
            "The code loads a row, and save() writes all its fields back. That undoes "
            "what a client has changed in between, and inserts the row again if a "
            "client has deleted it."
        )
        fix = (
            "Use update() with F(), load the rows with select_for_update() in a "
            "transaction, or use Backfill for a single field.",
            "save(update_fields=...) isn't enough if you compute a field's new value "
            "from its old value.",
        )
        yield Finding(reason, fix)


def saves_loaded_rows(subject: LintedOperation) -> bool:
    """Return whether a data migration calls a plain ``save()`` on rows in use."""
    judged = subject.judged
    old_models = judged.models.keys() - judged.new_release.models
    if not subject.is_data_migration or not old_models:
        return False
    mentions = read_mentions(subject.info, judged)
    if mentions.names.isdisjoint(_LOADS) or "select_for_update" in mentions.names:
        return False
    if "save" not in mentions.names or not any(map(_saves, mentions.functions)):
        return False
    if subject.stage is Stage.POST_DEPLOY or mentions.why_unreadable:
        return True
    return any(mentions.has_model(model, judged.models) for model in old_models)


def _saves(function: FunctionType) -> bool:
    """Return whether a function saves all fields of a row that it hasn't created."""
    nodes = read_nodes(function)
    for node in nodes:
        match node:
            case ast.Call(ast.Attribute(row, "save"), [], keywords):
                names = {keyword.arg for keyword in keywords}
                is_plain = names.isdisjoint({"force_insert", "update_fields"})
                if is_plain and not _is_new(row, nodes):
                    return True
    return False


def _is_new(row: ast.expr, nodes: list[ast.AST]) -> bool:
    """Return whether an expression is a row that the function of ``nodes`` creates."""
    names = [node for node in nodes if isinstance(node, ast.Name)]
    variables = [name for name in names if isinstance(name.ctx, ast.Store)]
    match row:
        case ast.Call(ast.Call() | ast.Attribute(attr="create")):
            return True
        case ast.Call(ast.Name(model)):
            return model[0].isupper() or any(each.id == model for each in variables)
        case ast.Name(name):
            bindings = {each for each in variables if each.id == name}
            creations = {
                node.targets[0]
                for node in nodes
                if isinstance(node, ast.Assign)
                and isinstance(node.value, ast.Call)
                and _is_new(node.value, nodes)
            }
            return bool(bindings) and bindings <= creations
    return False
