"""Syzygy's operations, reimplemented using only Django.

The plain Django run imports these classes in place of Syzygy's. Otherwise, a bug in one
of Syzygy's operations would affect both databases and the comparison would miss it.
"""

from typing import Any

from django.db import migrations


class Backfill(migrations.RunPython):
    """Replace the NULLs of a field by a value."""

    def __init__(
        self, model_name: str, name: str, value: Any, **options: object
    ) -> None:
        super().__init__(self.noop)
        self.model_name = model_name
        self.name = name
        self.value = value

    def database_forwards(
        self, app_label: str, schema_editor: Any, *states: Any
    ) -> None:
        model = states[0].apps.get_model(app_label, self.model_name)
        model.objects.filter(**{self.name: None}).update(**{self.name: self.value})


class ConvertFields(migrations.RunPython):
    """Compute the new fields in all rows."""

    def __init__(
        self, model_name: str, forwards: dict[str, Any], backwards: object
    ) -> None:
        super().__init__(self.noop)
        self.model_name = model_name
        self.forwards = forwards

    def database_forwards(
        self, app_label: str, schema_editor: Any, *states: Any
    ) -> None:
        model = states[0].apps.get_model(app_label, self.model_name)
        model.objects.update(**self.forwards)
        if schema_editor.connection.vendor == "postgresql":
            # It can't alter a table that has pending checks of deferred constraints.
            schema_editor.connection.check_constraints()


class RenameField(migrations.RenameField):
    """Django's operation, which ignores the stage."""

    def __init__(
        self, model_name: str, old_name: str, new_name: str, stage: object
    ) -> None:
        super().__init__(model_name, old_name, new_name)


class RenameModel(migrations.RenameModel):
    """Django's operation, which ignores the stage."""

    def __init__(self, old_name: str, new_name: str, stage: object) -> None:
        super().__init__(old_name, new_name)
