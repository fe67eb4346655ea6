"""Write a case's migration files with Django's or Syzygy's ``makemigrations``."""

import re
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any
from unittest import mock

from django.apps import apps
from django.core.management.commands import makemigrations
from django.db import DEFAULT_DB_ALIAS
from django.db.migrations.loader import MigrationLoader
from django.db.migrations.questioner import NonInteractiveMigrationQuestioner
from django.db.models import NOT_PROVIDED

from syzygy.database.journal.releases import get_fingerprint
from tests.generative.enumeration.alphabet import NOTHING, ONE_OFF_DEFAULT, UNMANAGED
from tests.generative.enumeration.cases import Case, Family, Writer
from tests.generative.enumeration.design import (
    Design,
    add_argument,
    render,
    render_state,
)
from tests.generative.enumeration.project import (
    EnumeratedProject,
    Files,
    forget_migrations,
)
from tests.generative.enumeration.rows import get_ordinary_value
from tests.generative.enumeration.scripts import Release
from tests.generative.simulator.commands import Report, Status

SEPARATION = """\
    operations = [migrations.SeparateDatabaseAndState({side}_operations=operations)]
"""


@dataclass(frozen=True)
class Rollout:
    """The models.py and the migrations of the old release, and of the new one."""

    old_source: str
    old_files: Files
    new_source: str
    files: Files
    # The rollout of the old release, if the case has two.
    earlier: Rollout | None = None

    @property
    def last_deployed(self) -> str:
        """The name of the old release's last migration."""
        return max(self.old_files).removesuffix(".py")

    @property
    def rollback_option(self) -> str:
        """The option of ``migrate`` that names the old release by its fingerprint."""
        paths = [name.removesuffix(".py").rpartition("/") for name in self.old_files]
        migrations = [(app or "shop", name) for app, _, name in paths]
        return f"--rollback-to={get_fingerprint(migrations)}"


class NotWritten(Exception):
    """The models are invalid, or ``makemigrations`` has failed."""

    def __init__(self, report: Report) -> None:
        super().__init__(report.error)
        self.report = report


def answer_questions() -> None:
    """From now on, confirm each rename, and give a one-off default when asked."""

    def give_default(questioner: object, field_name: str, model_name: str) -> object:
        field: Any = apps.get_model("shop", model_name)._meta.get_field(field_name)
        if field.generated:
            return NOT_PROVIDED
        return get_ordinary_value(field, ONE_OFF_DEFAULT)

    mock.patch.multiple(
        NonInteractiveMigrationQuestioner,
        ask_not_null_addition=give_default,
        ask_not_null_alteration=give_default,
        ask_rename=lambda *question: True,
        ask_rename_model=lambda *question: True,
    ).start()
    # If Black is installed, Django would start it for each file.
    mock.patch.object(makemigrations, "run_formatters").start()


class Writers:
    """Runs ``makemigrations``, but only once for the files that cases share."""

    def __init__(self, project: EnumeratedProject) -> None:
        self.project = project
        self._written: dict[tuple[str, ...], tuple[str, Files]] = {}

    def write(self, case: Case, writer: Writer) -> Rollout:
        """Return the rollout of a case. Raises ``NotWritten``."""
        first, *later = case.designs
        old_files: Files = {}
        if first.get("managed") == UNMANAGED:
            # The model was managed at first, or it would have no table.
            managed = {**first, "managed": NOTHING}
            _, old_files = self._write_once(Writer.DJANGO, managed, old_files)
        old_source, old_files = self._write_once(Writer.DJANGO, first, old_files)
        if case.releases:
            rollout = self._write_by_hand(old_source, old_files, case.releases)
            return replace(rollout, new_source=render(later[-1])) if later else rollout
        files = old_files
        for design in later:
            new_source, files = self._write_once(writer, design, files)
        rollout = Rollout(old_source, old_files, new_source, files)
        if case.family is Family.STATE:
            return _separate(rollout, "state")
        if case.family is Family.DATABASE:
            return replace(_separate(rollout, "database"), new_source=old_source)
        return rollout

    def _write_by_hand(
        self, source: str, files: Files, releases: Sequence[Release]
    ) -> Rollout:
        """Return the last rollout. The models of a release are those of its files."""
        rollout = None
        leaves = {"shop": max(files).removesuffix(".py")}
        for release in releases:
            new_files = dict(files)
            for file in release:
                name = f"{len(new_files) + 1:04}_{file.name}"
                key = f"{file.app}/{name}.py".removeprefix("shop/")
                new_files[key] = file.render(list(leaves.items()))
                leaves[file.app] = name
            self.project.check_out(source, new_files)
            forget_migrations()
            new_source = render_state(MigrationLoader(None).project_state())
            rollout = Rollout(source, files, new_source, new_files, earlier=rollout)
            source, files = new_source, new_files
        assert rollout
        return rollout

    def _write_once(
        self, writer: Writer, design: Design, files: Files
    ) -> tuple[str, Files]:
        key = (writer, render(design), *files.values())
        if key not in self._written:
            self._written[key] = self._write_with_advice(writer, design, files)
        return self._written[key]

    def _write_with_advice(
        self, writer: Writer, design: Design, files: Files
    ) -> tuple[str, Files]:
        """Return models.py and the files. The field gets an advised ``db_column``."""
        report = self._make_migrations(writer, render(design), files)
        advice = re.search(r'db_column="\w+"', report.error)
        if advice and "field" in design:
            part = design["field"]
            # If a primary key was removed, the advice is for the automatic one.
            declared = part.field or "id = BigAutoField(primary_key=True)"
            field = add_argument(declared, advice[0])
            design = {**design, "field": replace(part, field=field)}
            report = self._make_migrations(writer, render(design), files)
        if report.status is not Status.SUCCEEDED:
            raise NotWritten(report)
        return render(design), self.project.read_files()

    def _make_migrations(self, writer: Writer, source: str, files: Files) -> Report:
        self.project.check_out(source, files)
        for model in apps.get_app_config("shop").get_models():
            for message in model.check(databases=[DEFAULT_DB_ALIAS]):
                if message.is_serious():
                    return Report(Status.DECLINED, str(message))
        arguments = ["makemigrations", "shop", "--no-header", "--name=step"]
        if writer is Writer.DJANGO:
            return self.project.run_django(*arguments)
        return self.project.run_syzygy(*arguments)


def _separate(rollout: Rollout, side: str) -> Rollout:
    """Return a rollout whose operations change only the state or only the database."""
    ending = SEPARATION.format(side=side)
    files = {name: text + ending for name, text in rollout.files.items()}
    return replace(rollout, files={**files, **rollout.old_files})
