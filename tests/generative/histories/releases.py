"""Work out a release's files and columns from its pull requests."""

from dataclasses import dataclass, replace
from typing import NamedTuple

from tests.generative.enumeration.project import APPS, Files
from tests.generative.histories.alphabet import Step

FIRST_COLUMNS = {"shop": ["a", "b", "c", "kept"], "shelf": ["kept"]}
FIELD = "models.IntegerField(default=0)"
NULLABLE_FIELD = "models.IntegerField(null=True)"

MODEL = """
class Item(models.Model):
    {fields}

    class Meta:
        app_label = {app!r}
"""
MIGRATION = """\
from django.db import migrations, models

class Migration(migrations.Migration):
    operations = [{}]
    dependencies = {}
"""
OPERATIONS = {
    Step.ADD_FIELD: f"migrations.AddField('item', '{{column}}', {FIELD})",
    Step.ADD_FIELD_ELSEWHERE: f"migrations.AddField('item', '{{column}}', {FIELD})",
    Step.ADD_HOTFIX: f"migrations.AddField('item', '{{column}}', {NULLABLE_FIELD})",
    Step.REMOVE_FIELD: "migrations.RemoveField('item', '{column}')",
    Step.INSERT_ROW: (
        "migrations.RunSQL('INSERT INTO ledger VALUES ({number})', "
        "'DELETE FROM ledger WHERE n = {number}')"
    ),
    Step.FLAKY_BEFORE: "migrations.RunSQL('SELECT 1', '')",
    Step.FLAKY_AFTER: "migrations.RunSQL('SELECT 1', '')",
}
# During these steps, the last migration has another operation.
FAILING_OPERATIONS = {
    Step.PRE_FAILS: "migrations.RunSQL('SELECT missing', '')",
    Step.PRE_REFUSES: "migrations.RenameField('item', 'kept', 'z')",
    Step.POST_FAILS: "migrations.RunSQL('SELECT missing', '')",
}
POST_DEPLOY_DATA = {Step.INSERT_ROW, Step.FLAKY_AFTER}
ADDITIONS = {Step.ADD_FIELD, Step.ADD_FIELD_ELSEWHERE, Step.ADD_HOTFIX}
IN_SECOND_APP = {Step.ADD_FIELD_ELSEWHERE, Step.ADD_HOTFIX, *POST_DEPLOY_DATA}


class PullRequest(NamedTuple):
    """One migration. No two of a history have the same ``number``."""

    kind: Step
    number: int
    column: str

    @property
    def app(self) -> str:
        """The label of its app."""
        return "shelf" if self.kind in IN_SECOND_APP else "shop"

    @property
    def name(self) -> str:
        """The name of its file, without the suffix."""
        return f"{self.number:04}_{self.kind}"


@dataclass(frozen=True)
class Release:
    """A commit. Each app has one model, ``Item``."""

    pull_requests: tuple[PullRequest, ...] = ()
    # The installed apps.
    apps: tuple[str, ...] = tuple(APPS)
    label: str = "v0"

    def merge(self, kind: Step, number: int) -> Release:
        """Return the commit that has one more pull request."""
        column = f"f{number}"
        if kind is Step.REMOVE_FIELD:
            column = self.get_columns("shop")[0]
        return self.add(PullRequest(kind, number, column))

    def add(self, request: PullRequest) -> Release:
        """Return the commit that also has this pull request."""
        return replace(self, pull_requests=(*self.pull_requests, request))

    def revert_last(self) -> Release:
        """Return the commit without the last pull request."""
        return replace(self, pull_requests=self.pull_requests[:-1])

    def has(self, migration: str) -> bool:
        """Return whether it has a later migration, such as "shop.0002_add_field"."""
        return migration in {f"{each.app}.{each.name}" for each in self.pull_requests}

    def get_last_migration(self, app: str) -> str:
        """Return the name of an app's last migration."""
        names = [request.name for request in self.pull_requests if request.app == app]
        return names[-1] if names else "0001_initial"

    def get_columns(self, app: str) -> list[str]:
        """Return the columns that its model has, apart from the key."""
        columns = list(FIRST_COLUMNS[app])
        for request in self.pull_requests:
            if request.app != app:
                continue
            if request.kind in ADDITIONS:
                columns.append(request.column)
            elif request.kind is Step.REMOVE_FIELD:
                columns.remove(request.column)
        return columns

    def get_ledger(self) -> list[int]:
        """Return the rows that its data migrations insert."""
        requests = self.pull_requests
        return [each.number for each in requests if each.kind is Step.INSERT_ROW]

    def write_models(self) -> str:
        """Return the source of the models."""
        source = "from django.db import models\n"
        hotfixes = {
            request.column
            for request in self.pull_requests
            if request.kind is Step.ADD_HOTFIX
        }
        for app in self.apps:
            fields = [
                f"{column} = {NULLABLE_FIELD if column in hotfixes else FIELD}"
                for column in self.get_columns(app)
            ]
            source += MODEL.format(fields="\n    ".join(fields), app=app)
        return source

    def write_migrations(self, step: Step) -> Files:
        """Return the source of each migration during a step."""
        files = {f"{app}/0001_initial.py": _write_initial(app) for app in self.apps}
        last_names = dict.fromkeys(APPS, "0001_initial")
        for request in self.pull_requests:
            if request.app not in self.apps:
                continue
            operation = OPERATIONS[request.kind].format(**request._asdict())
            if request == self.pull_requests[-1]:
                operation = FAILING_OPERATIONS.get(step, operation)
            if request.kind in POST_DEPLOY_DATA:
                # It runs last, so that a failure comes after the drops.
                source = MIGRATION.format(operation, list(last_names.items()))
                source += "    stage = 'post_deploy'\n"
            else:
                dependency = request.app, last_names[request.app]
                source = MIGRATION.format(operation, [dependency])
            files[f"{request.app}/{request.name}.py"] = source
            last_names[request.app] = request.name
        return {path.removeprefix("shop/"): source for path, source in files.items()}


def _write_initial(app: str) -> str:
    key = "auto_created=True, primary_key=True, serialize=False, verbose_name='ID'"
    fields = [f"('id', models.BigAutoField({key}))"]
    fields += [f"({column!r}, {FIELD})" for column in FIRST_COLUMNS[app]]
    operation = f"migrations.CreateModel('Item', [{', '.join(fields)}])"
    return MIGRATION.format(operation, [])
