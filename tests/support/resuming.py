"""Reads the refusal to resume an interrupted migration, as a user would."""

from __future__ import annotations

import re

_ROW = re.compile(r" ([\d.]+) +(done|partly done|to do|unknown) ")
_OPTION = re.compile(r"--resume-at (\S+):PLACE")


class ResumeRefusal:
    """``statuses`` has the status of each place, in their order."""

    def __init__(self, message: str) -> None:
        assert "can't resume automatically" in message, message
        self.message = message
        self.statuses: dict[str, str] = dict(_ROW.findall(message))

    @property
    def next_place(self) -> str:
        """The first place that isn't known to have run."""
        unfinished = [
            place
            for place, status in self.statuses.items()
            if status in {"to do", "unknown"}
        ]
        return unfinished[0]

    def resume_at(self, place: str) -> list[str]:
        """Return the arguments that the refusal names, for a place."""
        [label] = _OPTION.findall(self.message)
        return ["--resume-at", f"{label}:{place}"]
