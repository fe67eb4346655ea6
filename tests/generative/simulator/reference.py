"""A second database, which plain Django migrates using the same files.

Both databases get the same *resting rows* before a deployment. The releases never touch
these rows again, so only migrations can change them, and they must end up the same in
both databases.
"""

import logging
import re
from contextlib import closing

from tests.generative.simulator.commands import Command, Report, Status, run_command
from tests.generative.simulator.databases import Database, Schema
from tests.generative.simulator.design import Design
from tests.generative.simulator.project import Checkout
from tests.generative.simulator.release import KEY_IDENTITY, Cell, SimulatedRelease
from tests.generative.simulator.results import Outcome, Stop

logger = logging.getLogger(__name__)


class Reference:
    """Plain Django's database, and the resting rows."""

    def __init__(self, database: Database) -> None:
        self.database = database
        self.resting_keys: list[int] = []

    def add_resting_rows(
        self, release: SimulatedRelease, full_key: int, sparse_key: int
    ) -> None:
        """Insert a row of values and one of NULLs in each table of both databases."""
        with closing(SimulatedRelease(release.design, self.database)) as plain_release:
            for writer in (release, plain_release):
                writer.write(full_key, full_key)
                writer.insert_nulls(sparse_key, sparse_key)
        self.resting_keys += [full_key, sparse_key]

    def give_up_resting_rows(self) -> list[int]:
        """Stop comparing the resting rows, and return their keys."""
        keys, self.resting_keys = self.resting_keys, []
        return keys

    def migrate(self, project: Checkout) -> list[int]:
        """Apply all migrations of a release. Raises ``Stop`` if plain Django can't.

        If that is only because of the rows, begin again without rows. Then return the
        keys of the resting rows, which the live release has to correct in the other
        database.
        """
        rejected_keys = []
        report = self._run_migrate(project)
        if report.status is Status.ROWS_REJECTED:
            rejected_keys = self.give_up_resting_rows()
            self.database.reset()
            report = self._run_migrate(project)
        if report.status is not Status.SUCCEEDED:
            raise Stop(Outcome.IMPOSSIBLE, report.error)
        # Django renders only a part of the models again after some operations. If the
        # same migration then alters a key, Django may overlook a distant foreign key.
        overlooked = self.database.find_mismatched_foreign_keys()
        if overlooked:
            raise Stop(Outcome.IMPOSSIBLE, f"Django hasn't altered {overlooked}")
        return rejected_keys

    def can_migrate(self, *projects: Checkout) -> bool:
        """Return whether plain Django can apply these releases to a new database."""
        self.database.reset()
        try:
            for project in projects:
                self.migrate(project)
        except Stop:
            return False
        return True

    def _run_migrate(self, project: Checkout) -> Report:
        report = run_command(
            Command(project.folder, self.database, ["migrate"], is_plain=True)
        )
        logger.info("Plain Django: %s %s", report.status.name, report.error)
        return report

    def compare_rows(self, release: SimulatedRelease, step: str) -> None:
        """Raise ``Stop`` if a release's resting rows differ between the databases."""
        if not self.resting_keys:
            return
        with closing(SimulatedRelease(release.design, self.database)) as plain_release:
            expected = self._read_resting_rows(plain_release)
        actual = self._read_resting_rows(release)
        for cell in [*expected, *actual]:
            value = actual.get(cell, "missing")
            plain_value = expected.get(cell, "missing")
            if value != plain_value:
                message = (
                    f"after {step}, a row differs from that of plain Django: "
                    f"{_describe_cell(release.design, cell)} is {value}, not "
                    f"{plain_value}"
                )
                raise Stop(Outcome.ROWS, message)

    def _read_resting_rows(self, release: SimulatedRelease) -> dict[Cell, object]:
        return {
            cell: value
            for cell, value in release.read().items()
            if cell.key in self.resting_keys
        }


def compare_schemas(actual: Schema, expected: Schema, step: str) -> None:
    """Raise ``Stop`` unless a schema is the one that plain Django has created."""
    actual = actual - _find_kept_checks(actual - expected, expected)
    if actual != expected:
        difference = (
            f"it has {sorted(actual - expected)}, and lacks {sorted(expected - actual)}"
        )
        message = (
            f"after {step}, the schema differs from that of plain Django: {difference}"
        )
        raise Stop(Outcome.SCHEMA, message)


def _find_kept_checks(surplus: Schema, expected: Schema) -> Schema:
    """Return the checks of positive fields that only Django has lost, on MariaDB.

    Its MODIFY omits them. "Results that differ from Django's" in the manual says so.
    """
    kept = surplus.copy()
    for part in surplus:
        check = re.fullmatch(r" check `(\w+)` >= 0", part)
        if not check or not any(
            f" {check[1]} " in each and "unsigned" in each for each in expected
        ):
            del kept[part]
    return kept


def _describe_cell(design: Design, cell: Cell) -> str:
    [model] = [
        model for model in design.get_models() if model.identity == cell.model_identity
    ]
    names = {field.identity: name for name, field in model.fields.items()}
    names[KEY_IDENTITY] = "pk"
    return f"{model.name}.{names[cell.field_identity]}"
