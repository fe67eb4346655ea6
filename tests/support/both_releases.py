"""Deploy changes to one model while using it through both releases' managers."""

from collections.abc import Mapping, Sequence
from typing import Any

from django.db import connections
from django.db.migrations.executor import MigrationExecutor
from django.db.migrations.state import ProjectState

from tests.support.changes import develop
from tests.support.commands import migrate
from tests.support.project import Project
from tests.support.rollbacks import old_release
from tests.support.schema import snapshot


class BothReleases:
    """The old and new releases of ``Product``, with rows written by the old one."""

    def __init__(
        self,
        project: Project,
        old: Mapping[str, Any],
        rows: Sequence[Any],
        options: dict[str, Any] | None = None,
    ) -> None:
        self.project = project
        fields: dict[str, Any] = {
            f"Product.{name}": field for name, field in old.items()
        }
        fields["Product"] = options or {}
        self.state = develop(project, ProjectState(), fields)
        migrate()
        self.old = self.state.apps.get_model("shop", "Product")._base_manager
        for row in rows:
            self.old.create(**row)
        self.before = snapshot()

    def develop(self, *operations: Any) -> None:
        self.state = develop(self.project, self.state, list(operations))
        self.new = self.state.apps.get_model("shop", "Product")._base_manager

    def begin(self) -> None:
        migrate("--pre-deploy")

    def end(self) -> None:
        """Run the post-deploy stage and assert that the schema matches Django's."""
        migrate()
        self.assert_same_as_django()

    def assert_same_as_django(self) -> None:
        """Migrate "other" with Django and assert that the schemas match."""
        executor = MigrationExecutor(connections["other"])
        executor.migrate(executor.loader.graph.leaf_nodes())
        assert snapshot() == snapshot("other")

    def begin_rollback(self) -> None:
        migrate("--pre-deploy", "--rollback-to", old_release(1))

    def end_rollback(self) -> None:
        migrate("--rollback-to", old_release(1))
        assert snapshot() == self.before


def values(manager: Any, *names: str) -> list[Any]:
    return list(manager.order_by("pk").values_list(*names, flat=len(names) == 1))
