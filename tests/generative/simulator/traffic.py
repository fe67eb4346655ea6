"""What the live releases do to the database, and what they expect to read."""

import itertools
import re
from collections.abc import Iterator
from contextlib import contextmanager

from django.core.exceptions import ValidationError
from django.db import DatabaseError

from tests.generative.simulator import source
from tests.generative.simulator.design import Design, Model
from tests.generative.simulator.release import (
    KEY_IDENTITY,
    Cell,
    Probe,
    SimulatedRelease,
    get_value,
)
from tests.generative.simulator.restrictions import Restriction
from tests.generative.simulator.results import Outcome, Stop
from tests.support.diagnostics import read_warnings

TABLE = re.compile(r"\b(?:shop|crm)_\w+")


class Traffic:
    """Lets releases use the database, and raises ``Stop`` if one of them can't."""

    def __init__(self) -> None:
        # The live releases by their role, "old" or "new".
        self.releases: dict[str, SimulatedRelease] = {}
        # The last step of the pipeline, for messages.
        self.step = ""
        # The keys of the rows that the releases use, and the number last written to
        # each cell.
        self.keys: list[int] = []
        self.ledger: dict[Cell, int] = {}
        # The identities of the fields in which the database may reject unusual values.
        self.exempt: set[int] = set()
        # What both releases forbid, and the tables in which a gap is announced, by a
        # warning or by an ignore comment.
        self.restrictions: list[Restriction] = []
        self.tables_with_gaps: set[str] = set()
        # Keys and numbers both come from here. They are above those that the database
        # generates.
        self.numbers = itertools.count(1000)

    def start(self, role: str, release: SimulatedRelease) -> None:
        """Let a release go live."""
        self.releases[role] = release

    def stop(self, role: str) -> None:
        """Stop a release, if it is live."""
        if role in self.releases:
            self.releases.pop(role).close()

    def note_exemptions(self, design: Design) -> None:
        """Take note of the fields in which a release can't write all that it allows.

        The database rejects a value that a conversion can't compute, or that violates a
        constraint whose stage the author has declared.
        """
        for model in design.get_models():
            for field in model.fields.values():
                if field.is_converted or field.has_staged_constraint:
                    self.exempt.add(field.identity)

    def note_warnings(self, output: str) -> None:
        """Take note of the gaps that the output of a command announces."""
        warnings = read_warnings(output, "constraint-gap")
        self.tables_with_gaps.update(TABLE.findall(warnings))

    def try_forbidden_rows(self) -> None:
        """Check that no live release can insert a row that both releases forbid."""
        for role, release in self.releases.items():
            for model in release.design.get_models():
                if source.get_table(model) in self.tables_with_gaps:
                    continue
                with self.expecting_success(role, f"insert in {model.name}"):
                    gaps = release.find_gaps(model, self.restrictions)
                if gaps:
                    message = (
                        f"the {role} release can insert {gaps[0]} after {self.step}"
                    )
                    raise Stop(Outcome.GAP, message)

    def serve(self) -> None:
        """Let each live release write, read and delete its own and the other's rows."""
        own_keys = {}
        for role in self.releases:
            own_keys[role] = next(self.numbers)
            self.keys.append(own_keys[role])
            self._write(role, own_keys[role])
        for role in self.releases:
            self.check_values(role)
            self._probe(role, own_keys[role])
            self._delete(role, own_keys[role])
        if len(self.releases) == 1:
            return
        # Not the reverse: see "New foreign keys" in docs/limits.rst.
        self._delete("new", own_keys["old"])
        self._edit("old", own_keys["new"])
        self._edit("new", own_keys["old"])
        for role in self.releases:
            self.check_values(role)

    def correct_rows(self) -> None:
        """Let the only live release rewrite its rows to satisfy the constraints.

        A team has to do this before the post-deploy stage, as docs/failures.rst says.
        """
        [role] = self.releases
        self.check_values(role)
        self.ledger.clear()
        for key in self.keys:
            self._write(role, key)

    @contextmanager
    def keeping_unusual_rows(self, role: str) -> Iterator[None]:
        """Check that a release's NULLs and largest values survive a command.

        Ordinary values fit any definition of a field, so they wouldn't show that a
        column has been narrowed or filled for a moment.
        """
        release = self.releases[role]
        probes = {next(self.numbers): probe for probe in (Probe.NULLS, Probe.LARGEST)}
        with self.expecting_success(role, "write unusual values"):
            for key, probe in probes.items():
                release.write_unusual(key, probe)
            written = release.read()
        yield
        with self.expecting_success(role, "read and delete unusual values"):
            values = release.read()
            for model, key in itertools.product(release.design.get_models(), probes):
                release.delete(model, key)
        for cell, value in written.items():
            if cell.key in probes and values.get(cell, "nothing") != value:
                actual = values.get(cell, "nothing")
                message = f"{self.step} has changed a value from {value} to {actual}"
                raise Stop(Outcome.DATA, message)

    def check_values(self, role: str) -> None:
        """Check that a release reads what was last written, by whichever release."""
        release = self.releases[role]
        with self.expecting_success(role, "read"):
            values = release.read()
        for model, key in itertools.product(release.design.get_models(), self.keys):
            for name, cell, expected in self._get_expectations(model, key):
                actual = values.get(cell, "nothing")
                if actual != expected:
                    message = (
                        f"after {self.step}, the {role} release reads a wrong value: "
                        f"{model.name}.{name} is {actual}, not {expected}"
                    )
                    raise Stop(Outcome.DATA, message)

    def _get_expectations(
        self, model: Model, key: int
    ) -> Iterator[tuple[str, Cell, object]]:
        """Yield the name, cell and value of each known field of a row."""
        key_cell = Cell(model.identity, KEY_IDENTITY, key)
        if key_cell in self.ledger:
            yield "pk", key_cell, key
        for name, field in model.fields.items():
            cell = Cell(model.identity, field.identity, key)
            if cell in self.ledger:
                yield name, cell, get_value(field, key, self.ledger[cell])
            elif field.generated_from:
                source = model.fields[field.generated_from]
                source_cell = Cell(model.identity, source.identity, key)
                if source_cell in self.ledger:
                    yield (
                        name,
                        cell,
                        get_value(source, key, self.ledger[source_cell] + 1),
                    )

    def _write(self, role: str, key: int) -> None:
        number = next(self.numbers)
        with self.expecting_success(role, "write"):
            cells = self.releases[role].write(key, number)
        self.ledger.update(dict.fromkeys(cells, number))

    def _edit(self, role: str, key: int) -> None:
        number = next(self.numbers)
        with self.expecting_success(role, "save a row of the other release"):
            cells = self.releases[role].edit(key, number)
        self.ledger.update(dict.fromkeys(cells, number))

    def _probe(self, role: str, existing_key: int) -> None:
        release = self.releases[role]
        for model, probe in itertools.product(release.design.get_models(), Probe):
            action = f"insert {probe.value} in {model.name}"
            with self.expecting_success(role, action), release.rolled_back():
                release.insert_probe(model, probe, existing_key, self.exempt)

    def _delete(self, role: str, key: int) -> None:
        release = self.releases[role]
        if not release.can_delete():
            return
        for model in release.design.get_models():
            action = f"delete from {model.name}"
            with self.expecting_success(role, action), release.rolled_back():
                release.delete(model, key)

    @contextmanager
    def expecting_success(self, role: str, action: str) -> Iterator[None]:
        """Turn a database error, or a value that the ORM can't read, into a fault."""
        try:
            yield
        except (DatabaseError, ValidationError, ValueError, ArithmeticError) as error:
            problem = f"can't {action}: {type(error).__name__}: {error}"
            raise Stop(
                Outcome.SERVE, f"after {self.step}, the {role} release {problem}"
            ) from error
