"""Oracles 10 and 11: the database has the indexes and constraints the models declare.

Django's ``migrate`` can lose them too, so it can't serve as the reference here.
Instead, the schema is compared with new tables created straight from a release's
models, which have everything that the database supports, on the right columns.
"""

import re
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from functools import cache

from tests.generative.enumeration.comparisons import compare_schemas
from tests.generative.enumeration.databases import Database, Snapshot
from tests.generative.enumeration.deployment import Deployment, Run
from tests.generative.enumeration.oracles import is_clean_refusal
from tests.generative.enumeration.project import define_models
from tests.generative.enumeration.results import Kind, Objections
from tests.generative.enumeration.rows import ALL_ROWS, FIRST_ROWS, Row
from tests.generative.simulator.commands import Status
from tests.support.diagnostics import find_codes

# A name that Django or the server has made up. It depends on how the table came about.
GENERATED_NAME = re.compile(r"\bshop_book_\w+")


class Declarations:
    """Takes a rollout through its pipelines, and compares each end with the models."""

    def __init__(self, deployment: Deployment, *, is_advised: bool) -> None:
        """Work out the tables that both releases declare. This resets the database.

        ``is_advised`` says that the files follow Syzygy's advice.
        """
        self.deployment = deployment
        self.is_advised = is_advised
        # Which command has refused the rollout, as a sentence for the summary.
        self.refusal = ""
        database, rollout = deployment.database, deployment.rollout
        self._old_tables = _create_tables(database, rollout.old_source)
        self._new_tables = _create_tables(database, rollout.new_source)

    def take_check(self) -> Objections:
        """Run ``check_migrations``, which has to accept what Syzygy advises."""
        self.deployment.begin(FIRST_ROWS)
        report = self.deployment.project.run_syzygy("check_migrations")
        if self.is_advised and report.status is not Status.SUCCEEDED:
            yield Kind.ADVICE_REFUSED, [*report.output.splitlines(), report.error]
        # RenameField takes unique_together along, so these files may not even declare
        # it for the new field. "migrate" only reads the files, and leaves this to CI.
        if "missing-migration" in find_codes(report.output, "error"):
            self.refusal = "check_migrations reports a missing migration."

    def take_plain(self) -> Objections:
        """Run ``migrate`` alone."""
        self.deployment.begin(ALL_ROWS)
        yield from self._arrive(self._new_tables, [[]])

    def take_staged(self) -> Objections:
        """Follow the check with both stages. Both releases insert between them."""
        run = self.deployment.migrate("--pre-deploy")
        if not run.has_succeeded:
            self.refusal = "--pre-deploy refuses."
            yield from self._judge_refusal(run)
            return
        self.deployment.insert(Row.OLD)
        self.deployment.insert(Row.NEW)
        yield from self._arrive(self._new_tables, [[]])

    def take_rollback(self) -> Objections:
        """Continue the staged pipeline with both commands of a rollback."""
        option = self.deployment.rollout.rollback_option
        yield from self._arrive(self._old_tables, [["--pre-deploy", option], [option]])

    def take_abort(self) -> Objections:
        """Roll back ``--pre-deploy`` before the new release has started."""
        self.deployment.begin(FIRST_ROWS)
        option = self.deployment.rollout.rollback_option
        yield from self._arrive(self._old_tables, [["--pre-deploy"], [option]])

    def _judge_refusal(self, run: Run) -> Objections:
        if not is_clean_refusal(run):
            yield Kind.FAILS_WITHOUT_REFUSING, run.error
        elif self.is_advised:
            yield Kind.ADVICE_REFUSED, run.error

    def _arrive(self, tables: Snapshot, commands: Sequence[list[str]]) -> Objections:
        """Run ``migrate`` with each list of arguments, and compare with ``tables``."""
        for arguments in commands:
            run = self.deployment.migrate(*arguments)
            if not run.has_succeeded:
                yield Kind.FAILS_WITHOUT_REFUSING, run.error
                return
        yield Kind.UNDECLARED_SCHEMA, _compare(tables, self.deployment.snapshot)


@cache
def _create_tables(database: Database, source: str) -> Snapshot:
    """Return the tables that Django creates for a models.py, without migrations."""
    database.reset()
    with database.connection.schema_editor() as editor:
        for model in define_models(source):
            editor.create_model(model)
    return database.read_snapshot()


def _compare(expected: Snapshot, actual: Snapshot) -> list[str]:
    return compare_schemas(_mask_names(expected), _mask_names(actual))


def _mask_names(snapshot: Snapshot) -> Snapshot:
    lines = snapshot.schema.elements()
    schema = Counter(GENERATED_NAME.sub("_", line) for line in lines)
    return replace(snapshot, schema=schema)
