"""Generate the source for the simulated project's models and handwritten migrations."""

import ast
from collections import defaultdict
from dataclasses import replace

from django.conf import settings

from tests.generative.simulator import changes
from tests.generative.simulator.changes import CONVERSION_OFFSET, Change, DeclaredStage
from tests.generative.simulator.design import (
    APP_LABELS,
    CHARS,
    CHECK_RULES,
    CONDITIONAL_RULES,
    DECIMALS,
    PARENTS,
    PROXIES,
    TEXTS,
    THROUGH,
    Design,
    Field,
    Kind,
    Model,
    Rule,
    RuleKind,
)
from tests.settings import VENDOR

MODELS_HEADER = """\
import datetime
import decimal
import uuid

from django.db import models
from django.db.models.functions import Abs, Cast, Lower
from django.utils import timezone
"""

MIGRATION = """\
import datetime
import decimal
import uuid
from functools import partial

from django.db import migrations, models
from django.db.models.functions import Coalesce
from django.utils import timezone

import data_migrations
from syzygy import Stage, operations


class Migration(migrations.Migration):
    {attributes}
    dependencies = {dependencies!r}
    operations = [{operations}]
"""

JOINED_MIGRATION = """\
{imports}


class Migration(migrations.Migration):
    dependencies = {dependencies!r}
    operations = [
        {operations}
    ]
"""

# In a module of their own, so that squashed migrations can import the functions.
DATA_MIGRATIONS = """\
from django.db import connection, migrations


def add_and_validate(model_name, constraint):
    if connection.vendor != "postgresql":
        return [migrations.AddConstraint(model_name, constraint)]
    from django.contrib.postgres import operations

    return [
        operations.AddConstraintNotValid(model_name, constraint),
        operations.ValidateConstraint(model_name, constraint.name),
    ]


def create_unique_index(name, table, column):
    # On SQLite, Django loses an undeclared index whenever it copies the table.
    if connection.vendor == "sqlite":
        return []
    column = connection.ops.quote_name(column)
    create = f"CREATE UNIQUE INDEX {name} ON {table} ({column})"
    drop = f"DROP INDEX {name}"
    if connection.vendor == "mysql":
        drop += f" ON {table}"
    return [migrations.RunSQL(create, drop)]


def save_all_rows(apps, schema_editor, *, model):
    for row in apps.get_model(model).objects.all():
        row.save()


def fill_nulls(apps, schema_editor, *, model, name, value):
    apps.get_model(model).objects.filter(**{name: None}).update(**{name: value})
"""

# The key of a row that the tables of the first release have in both databases.
FIRST_RESTING_KEY = 1002

FIELD_CLASSES = {
    Kind.CHAR_10: "CharField",
    Kind.CHAR_30: "CharField",
    Kind.TEXT: "TextField",
    Kind.SMALL_INTEGER: "SmallIntegerField",
    Kind.INTEGER: "IntegerField",
    Kind.BIG_INTEGER: "BigIntegerField",
    Kind.POSITIVE_INTEGER: "PositiveIntegerField",
    Kind.DECIMAL_8_2: "DecimalField",
    Kind.DECIMAL_9_3: "DecimalField",
    Kind.DECIMAL_11_1: "DecimalField",
    Kind.BOOLEAN: "BooleanField",
    Kind.DATETIME: "DateTimeField",
    Kind.UUID: "UUIDField",
    Kind.JSON: "JSONField",
    Kind.TOKEN: "UUIDField",
    Kind.GENERATED: "GeneratedField",
    Kind.FOREIGN_KEY: "ForeignKey",
    Kind.MANY_TO_MANY: "ManyToManyField",
    Kind.SLUG: "SlugField",
    Kind.URL: "URLField",
    Kind.FILE: "FileField",
    Kind.FILE_PATH: "FilePathField",
    Kind.POSITIVE_SMALL_INTEGER: "PositiveSmallIntegerField",
    Kind.POSITIVE_BIG_INTEGER: "PositiveBigIntegerField",
    Kind.FLOAT: "FloatField",
    Kind.DATE: "DateField",
    Kind.TIME: "TimeField",
    Kind.DURATION: "DurationField",
    Kind.IP_ADDRESS: "GenericIPAddressField",
    Kind.BINARY: "BinaryField",
    Kind.TIMESTAMP: "DateTimeField",
}
FIXED_ARGUMENTS = {
    Kind.CHAR_10: ["max_length=10"],
    Kind.CHAR_30: ["max_length=30"],
    Kind.DECIMAL_8_2: ["max_digits=8", "decimal_places=2"],
    Kind.DECIMAL_9_3: ["max_digits=9", "decimal_places=3"],
    Kind.DECIMAL_11_1: ["max_digits=11", "decimal_places=1"],
    Kind.GENERATED: ["output_field=models.BigIntegerField()", "db_persist=True"],
    Kind.FOREIGN_KEY: ["on_delete=models.CASCADE"],
    Kind.TIMESTAMP: ["auto_now_add=True"],
}


def get_label(model: Model) -> str:
    """Return the name of a model's class with its app."""
    return f"{APP_LABELS[model.name]}.{model.class_name}"


def get_table(model: Model) -> str:
    """Return the name of a model's table."""
    return f"{APP_LABELS[model.name]}_{model.class_name.lower()}"


def render_models(design: Design, app_label: str) -> str:
    """Return the models.py of an app."""
    models = [
        _render_model(design, model)
        for model in design.get_models()
        if APP_LABELS[model.name] == app_label
    ]
    return "\n\n".join([MODELS_HEADER, *models])


def _render_model(design: Design, model: Model) -> str:
    base = "models.Model"
    if model.name in PARENTS:
        base = design.models[PARENTS[model.name]].class_name
    lines = [f"class {model.class_name}({base}):"]
    if model.has_automatic_key:
        key_class = "BigAutoField" if model.has_big_key else "AutoField"
        lines.append(f"    id = models.{key_class}(primary_key=True)")
    for name, field in model.fields.items():
        lines.append(f"    {name} = {_render_field(design, field)}")
    lines.append("    class Meta:")
    lines.append(f"        app_label = {APP_LABELS[model.name]!r}")
    if model.name in PROXIES:
        lines.append("        proxy = True")
    options = defaultdict(list)
    for rule in model.rules:
        options[_get_meta_option(rule)].append(_render_rule(model, rule))
    for option, rules in options.items():
        lines.append(f"        {option} = [{', '.join(rules)}]")
    return "\n".join(lines) + "\n"


def _render_field(design: Design, field: Field) -> str:
    field_class = FIELD_CLASSES[field.kind]
    if field.is_subclass and field.kind in CHARS:
        field_class = "EmailField"
    arguments = [*FIXED_ARGUMENTS.get(field.kind, [])]
    if field.related_model:
        arguments.append(f"to={get_label(design.models[field.related_model])!r}")
        arguments += _render_relation_options(design, field)
    if field.generated_from:
        arguments.append(
            f"expression=Cast({field.generated_from!r}, models.BigIntegerField()) + 1"
        )
    if field.kind is Kind.FOREIGN_KEY and field.unique:
        field_class = "OneToOneField"
    elif field.unique:
        arguments.append("unique=True")
    elif field.is_written:
        arguments.append(f"db_index={field.db_index}")
    arguments += _render_column_options(field)
    return f"models.{field_class}({', '.join(arguments)})"


def _render_relation_options(design: Design, field: Field) -> list[str]:
    related_name = f"reverse_{field.identity}" if field.has_reverse_name else "+"
    options = [f"related_name={related_name!r}"]
    if field.to_field:
        options.append(f"to_field={field.to_field!r}")
    if field.has_through:
        options.append(f"through={get_label(design.models[THROUGH])!r}")
    return options


def _render_column_options(field: Field) -> list[str]:
    options = []
    if field.primary_key:
        options.append("primary_key=True")
    if field.null:
        options.append("null=True")
    if field.db_column:
        options.append(f"db_column={field.db_column!r}")
        # With a new label, Django wouldn't detect a rename that keeps the column.
        options.append(f"verbose_name={field.db_column!r}")
    if not field.db_constraint:
        options.append("db_constraint=False")
    if field.default == 1 and field.kind in {Kind.DATE, Kind.TIME}:
        options.append("default=timezone.now")
    elif field.default is not None:
        options.append(f"default={_render_default(field.kind, field.default)}")
    if field.db_default is not None:
        options.append(f"db_default={_render_default(field.kind, field.db_default)}")
    return options


def _render_default(kind: Kind, number: int) -> str:
    if kind in TEXTS:
        return f"'{number}'"
    if kind in DECIMALS:
        return f"decimal.Decimal('{number}')"
    offset = "Z" if settings.USE_TZ else ""
    defaults = {
        Kind.BOOLEAN: str(number == 1),
        Kind.DATETIME: "timezone.now",
        Kind.UUID: f"uuid.UUID(int={number})",
        Kind.TOKEN: "uuid.uuid4",
        Kind.JSON: "dict" if number == 1 else "list",
        Kind.DATE: f"datetime.date(1900, 1, {number})",
        Kind.TIME: f"datetime.time(0, 0, {number})",
        Kind.DURATION: f"datetime.timedelta(seconds={number})",
        Kind.IP_ADDRESS: f"'0.0.0.{number}'",
        Kind.BINARY: f"b'{number}'",
        Kind.FOREIGN_KEY: str(FIRST_RESTING_KEY),
        Kind.TIMESTAMP: f"'1900-01-{number:02} 12:00{offset}'",
    }
    return defaults.get(kind, str(number))


def _get_meta_option(rule: Rule) -> str:
    if rule.kind is RuleKind.UNIQUE_TOGETHER:
        return "unique_together"
    if rule.kind in {RuleKind.INDEX, RuleKind.CONDITIONAL_INDEX}:
        return "indexes"
    return "constraints"


def _render_rule(model: Model, rule: Rule) -> str:
    if rule.kind is RuleKind.UNIQUE_TOGETHER:
        return repr(tuple(rule.field_names))
    identities = [str(model.fields[name].identity) for name in rule.field_names]
    name = rule.name or "_".join([model.name.lower(), rule.kind, *identities])
    if rule.kind is RuleKind.EXPRESSION_UNIQUE:
        first, *others = rule.field_names
        function = "Lower" if model.fields[first].kind in CHARS else "Abs"
        expressions = ", ".join([f"{function}({first!r})", *map(repr, others)])
        return f"models.UniqueConstraint({expressions}, name={name!r})"
    minimum = -1 if rule.kind is RuleKind.LOOSE_CHECK else 0
    condition = f"condition=models.Q({rule.field_names[-1]}__gte={minimum})"
    if rule.kind in CHECK_RULES:
        return f"models.CheckConstraint({condition}, name={name!r})"
    rule_class = "Index" if _get_meta_option(rule) == "indexes" else "UniqueConstraint"
    if rule.kind in CONDITIONAL_RULES:
        fields = rule.field_names[:1]
        return f"models.{rule_class}(fields={fields}, {condition}, name={name!r})"
    return f"models.{rule_class}(fields={rule.field_names}, name={name!r})"


def render_migration(
    change: Change, before: Design, dependencies: list[tuple[str, str]]
) -> str:
    """Return the migration for a hand-written change of the design ``before``."""
    attributes = ""
    subject = before.models[change.model]
    model = subject.class_name.lower()
    label = get_label(subject)
    match change:
        case changes.RenameColumn(name=name, new_name=new_name):
            arguments = f"{model!r}, {name!r}, {new_name!r}, stage=Stage.PRE_DEPLOY"
            operations = f"operations.RenameField({arguments})"
        case changes.RenameModel():
            renamed = replace(subject, renames=subject.renames + 1)
            names = f"{subject.class_name!r}, {renamed.class_name!r}"
            operations = f"operations.RenameModel({names}, stage=Stage.PRE_DEPLOY)"
        case changes.RenameByConversion():
            operations = _render_rename(change, before)
        case changes.ReviseNewField():
            operations = _render_revision(change, before)
        case changes.ConvertByHand():
            operations = _render_conversion(change, subject)
            attributes = _accept_lost_nulls(change, subject)
        case changes.FillWithBackfill(name=name, value=value, stage=stage):
            attributes = "atomic = False"
            arguments = f"{model!r}, {name!r}, {value}, stage={_render_stage(stage)}"
            arguments += f", where=models.Q({name}__isnull=True)"
            operations = f"operations.Backfill({arguments})"
        case changes.FillWithRunPython(name=name, value=value, stage=stage):
            attributes = _declare(stage)
            arguments = f"model={label!r}, name={name!r}, value={value}"
            operations = _render_run_python("fill_nulls", arguments)
        case changes.SaveAllRows(stage=stage):
            attributes = f"{_declare(stage)}\n    # syzygy: ignore[stale-save]"
            operations = _render_run_python("save_all_rows", f"model={label!r}")
        case changes.HandWritten():
            operations = _render_recipe(change, subject)
        case _:
            raise TypeError(f"{change} has no hand-written migration.")
    return MIGRATION.format(
        attributes=attributes, dependencies=dependencies, operations=operations
    )


def _render_recipe(change: changes.HandWritten, model: Model) -> str:
    """Return the operations of a recipe that teams also use without Syzygy."""
    model_name = model.class_name.lower()
    table = get_table(model)
    name = change.name
    match change:
        # On SQLite, Django loses an undeclared column whenever it copies the table.
        case changes.ForgetField() if VENDOR == "sqlite":
            return f"migrations.RemoveField({model_name!r}, {name!r})"
        case changes.DropForgottenColumn() if VENDOR == "sqlite":
            return ""
        case changes.ForgetField():
            removal = f"migrations.RemoveField({model_name!r}, {name!r})"
            return f"migrations.SeparateDatabaseAndState(state_operations=[{removal}])"
        case changes.DropForgottenColumn():
            column = f"`{name}`" if VENDOR == "mysql" else f'"{name}"'
            drop = f"ALTER TABLE {table} DROP COLUMN {column}"
            add = f"ALTER TABLE {table} ADD COLUMN {column} integer NULL"
            return f"migrations.RunSQL({drop!r}, {add!r})"
        case changes.AddAndValidateCheck():
            check = _render_rule(model, Rule(RuleKind.CHECK, [name]))
            return f"*data_migrations.add_and_validate({model_name!r}, {check})"
        case changes.CreateUniqueIndex():
            index = f"unique_by_sql_{model.fields[name].identity}"
            arguments = f"{index!r}, {table!r}, {name!r}"
            return f"*data_migrations.create_unique_index({arguments})"
    raise TypeError(f"{change} has no hand-written migration.")


def add_decision(migration: str, stage: DeclaredStage) -> str:
    """Return a migration's text with the line that decides on a replaced constraint."""
    if stage is DeclaredStage.NONE:
        return f"# syzygy: ignore[constraint-gap]\n{migration}"
    return f"from syzygy import Stage\n{migration}    stage = {_render_stage(stage)}\n"


def join_migrations(migrations: list[str]) -> str:
    """Return one migration with the operations of consecutive migrations of an app."""
    imports: list[str] = []
    dependencies: list[tuple[str, str]] = []
    operations: list[str] = []
    for migration in migrations:
        *header, definition = ast.parse(migration).body
        imports += map(ast.unparse, header)
        for node in ast.walk(definition):
            match node:
                case ast.Assign([ast.Name("operations")], ast.List(items)):
                    operations += map(ast.unparse, items)
                case ast.Assign([ast.Name("dependencies")], value) if not dependencies:
                    dependencies = ast.literal_eval(value)
    return JOINED_MIGRATION.format(
        imports="\n".join(dict.fromkeys(imports)),
        dependencies=dependencies,
        operations=",\n        ".join(operations),
    )


def _declare(stage: DeclaredStage) -> str:
    """Return the line that declares a data migration's stage, or accepts any stage."""
    if stage is DeclaredStage.NONE:
        return "# syzygy: ignore[undeclared-stage]"
    return f"stage = {_render_stage(stage)}"


def _render_stage(stage: DeclaredStage) -> str:
    return "None" if stage is DeclaredStage.NONE else f"Stage.{stage.name}"


def _render_run_python(function: str, arguments: str) -> str:
    code = f"partial(data_migrations.{function}, {arguments})"
    return f"migrations.RunPython({code}, migrations.RunPython.noop)"


def _render_rename(change: changes.RenameByConversion, design: Design) -> str:
    model = design.models[change.model]
    field = model.fields[change.name]
    needs_one_off_default = not field.null and field.default is None
    if needs_one_off_default:
        field = replace(field, default=1)
    model_name = model.class_name.lower()
    return (
        f"migrations.AddField({model_name!r}, {change.new_name!r}, "
        f"{_render_field(design, field)}, "
        f"preserve_default={not needs_one_off_default}), "
        f"operations.ConvertFields({model_name!r}, "
        f"forwards={{{change.new_name!r}: models.F({change.name!r})}}, "
        f"backwards={{{change.name!r}: models.F({change.new_name!r})}}), "
        f"migrations.RemoveField({model_name!r}, {change.name!r})"
    )


def _render_revision(change: changes.ReviseNewField, design: Design) -> str:
    model_name = design.models[change.model].class_name.lower()
    field = change.get_revised_field(design)
    has_one_off_default = field.default is None
    definition = _render_field(design, replace(field, default=1))
    return (
        f"migrations.AlterField({model_name!r}, {change.name!r}, {definition}, "
        f"preserve_default={not has_one_off_default})"
    )


def _accept_lost_nulls(change: changes.ConvertByHand, model: Model) -> str:
    """Return the comment that a conversion needs. No other may be refused as lossy."""
    if model.fields[change.name].null and not model.fields[change.target].null:
        return "# syzygy: ignore[lossy-conversion]"
    return ""


def _render_conversion(change: changes.ConvertByHand, model: Model) -> str:
    source = model.fields[change.name]
    target = model.fields[change.target]
    forwards = f"models.F({change.name!r}) + {CONVERSION_OFFSET}"
    backwards = f"models.F({change.target!r}) - {CONVERSION_OFFSET}"
    # docs/converting.rst: if only one side allows NULL, say what it becomes on the
    # other side.
    if source.null and not target.null:
        forwards = f"Coalesce({forwards}, {CONVERSION_OFFSET})"
    if target.null and not source.null:
        backwards = f"Coalesce({backwards}, 0)"
    model_name = model.class_name.lower()
    return (
        f"operations.ConvertFields({model_name!r}, "
        f"forwards={{{change.target!r}: {forwards}}}, "
        f"backwards={{{change.name!r}: {backwards}}}), "
        f"migrations.RemoveField({model_name!r}, {change.name!r})"
    )
