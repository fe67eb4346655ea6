"""Parse the error ``migrate`` raises when it can't resume an interrupted migration."""

import re

_ROW = re.compile(r" ([\d.]+) +(done|partly done|to do|unknown) ")
_OPTION = re.compile(r"--resume-at (\S+):PLACE")


class ResumeRefusal:
    """The parsed error message.

    ``statuses`` maps each place in the migration to its status, in order. A place is an
    operation ("2") or one of its statements ("2.1").
    """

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
        """Return the ``--resume-at`` arguments the message suggests, for ``place``."""
        [label] = _OPTION.findall(self.message)
        return ["--resume-at", f"{label}:{place}"]
