"""The migration operations from django-syzygy.

Migration files import them from ``syzygy.operations``, so their ``__module__`` is set
to match.
"""

from functools import cached_property

from django.db.migrations import operations
from django.db.migrations.operations.base import Operation
from django.db.models import Field

from syzygy.constants import Stage

# Always true, since every supported version of Django has db_default.
field_db_default_supported = True


class AddField(operations.AddField):
    """Add a field in a form that lets the old release insert rows without it.

    The column is nullable or has a database default until :class:`PostAddField` runs.
    """

    __module__ = "syzygy.operations"
    stage = Stage.PRE_DEPLOY

    def __init__(
        self, model_name: str, name: str, field: Field, preserve_default: bool = True
    ) -> None:
        relaxed = _relaxed(field)
        super().__init__(model_name, name, relaxed, preserve_default)

    @cached_property
    def migration_name_fragment(self) -> str:
        """The suggested migration name. Unlike Django's property, it can be set."""
        return super().migration_name_fragment

    def reduce(self, operation: Operation, app_label: str) -> bool | list[Operation]:
        """Optimize this operation as if it were Django's ``AddField``.

        For example, squashing merges this operation and its :class:`PostAddField` into
        a single Django ``AddField``.
        """
        plain = operations.AddField(
            model_name=self.model_name,
            name=self.name,
            field=self.field,
            preserve_default=self.preserve_default,
        )
        return plain.reduce(operation, app_label)


class PostAddField(operations.AlterField):
    """After the rollout, give a field the definition that its model declares.

    This undoes the temporary ``db_default`` or ``null=True`` set by :class:`AddField`.
    """

    __module__ = "syzygy.operations"
    stage = Stage.POST_DEPLOY

    @cached_property
    def migration_name_fragment(self) -> str:
        """The name suggested for a migration that has only this operation."""
        return f"drop_db_default_{self.model_name_lower}_{self.name_lower}"


class PreRemoveField(operations.AlterField):
    """Prepare a field for removal, so the new release can insert and delete rows.

    The new release doesn't know about the column, which remains until after the
    rollout. The column becomes nullable or gets a database default, so that inserts can
    omit it. Any foreign key constraint is dropped, so that the rows it refers to can be
    deleted.
    """

    __module__ = "syzygy.operations"
    stage = Stage.PRE_DEPLOY

    def __init__(
        self, model_name: str, name: str, field: Field, preserve_default: bool = True
    ) -> None:
        relaxed = _relaxed(field)
        if field.many_to_one or field.one_to_one:
            # Many-to-one and one-to-one fields are both ForeignKey instances, so they
            # have db_constraint.
            relaxed.db_constraint = False  # type: ignore[attr-defined]
        super().__init__(model_name, name, relaxed, preserve_default)

    @cached_property
    def migration_name_fragment(self) -> str:
        """The name suggested for a migration that has only this operation."""
        suffix = f"{self.model_name_lower}_{self.name_lower}"
        if self.field.has_db_default():
            return f"set_db_default_{suffix}"
        return f"set_nullable_{suffix}"


get_pre_add_field_operation = AddField
get_post_add_field_operation = PostAddField


def get_pre_remove_field_operation(
    model_name: str, name: str, field: Field, preserve_default: bool = True
) -> PreRemoveField:
    """Return a :class:`PreRemoveField`.

    Raises ``ValueError`` for a field with ``db_default``.
    """
    if field.has_db_default():
        raise ValueError(f'"{name}" has a db_default, so it can be removed directly.')
    return PreRemoveField(model_name, name, field, preserve_default)


def _relaxed(field: Field) -> Field:
    """Return a copy of a field that an INSERT may omit.

    The copy has a ``db_default``, or is nullable.
    """
    relaxed = field.clone()
    has_constant_default = (
        field.has_default()
        and field.default is not None
        and not callable(field.default)
    )
    if has_constant_default and not field.unique and not field.remote_field:
        relaxed.db_default = field.default
    elif not field.has_db_default() and not field.many_to_many:
        relaxed.null = True
    return relaxed
