"""Adapts a message to a terminal: wraps its prose, and colors its labels.

An error reaches the terminal as the text of an exception, so prose is recognized by its
position in the shape of ``diagnostics.py``. Any other line may be code, and stays
whole.
"""

import re
from collections.abc import Iterator

from django.core.management.color import Style

from syzygy.utils.diagnostics import DETAILS_INDENT

# Longer lines are hard to read, even on a wide terminal.
MAX_WIDTH = 100

_LABEL = re.compile(
    r"^(?P<indent> *)(?P<label>(?P<kind>error|warning|note|help)(\[[\w-]+\])?:)(?= )",
    re.MULTILINE,
)
_ITEM = re.compile(r" +(-|\d+\.) (?! )")
_SENTENCE = re.compile(r'[\w"].*[.:?]')
# No line ends within a short quotation, such as a command, an assignment or "-v 2".
_WORD = re.compile(r'(?:"[^"]{0,65}"| = |-v \d|\S)+')


def wrap(text: str, width: int) -> str:
    """Return a message whose prose has at most ``width`` columns."""
    if text.startswith(" ") and not _LABEL.match(text):
        return text  # It belongs to a step, and may be a script with any content.
    lines = []
    # That of the current diagnostic's reason, or None outside of a diagnostic.
    details_indent = None
    for line in text.split("\n"):
        indent = len(line) - len(line.lstrip())
        label = _LABEL.match(line)
        if label and indent and label["kind"] in {"help", "note"}:
            hanging = label.end() + 1
        elif label or line.startswith("CommandError: "):
            hanging = details_indent = indent + len(DETAILS_INDENT)
        elif details_indent and (item := _ITEM.match(line)):
            hanging = item.end()
        elif indent == details_indent or _SENTENCE.fullmatch(line):
            hanging = indent
        else:
            lines.append(line)
            continue
        lines += _wrap_line(line, width, hanging)
    return "\n".join(lines)


def _wrap_line(line: str, width: int, hanging: int) -> Iterator[str]:
    """Yield the pieces of a line. All but the first get ``hanging`` spaces."""
    prefix = ""
    start = end = 0
    for word in _WORD.finditer(line):
        if end and len(prefix) + word.end() - start > width:
            yield prefix + line[start:end]
            prefix = " " * hanging
            start = word.start()
        end = word.end()
    yield prefix + line[start:]


def highlight(text: str, style: Style) -> str:
    """Return a message whose labels, such as "help:", have Django's colors."""
    colors = {
        "error": style.ERROR,
        "warning": style.WARNING,
        "help": style.SUCCESS,
        "note": style.MIGRATE_HEADING,
    }

    def add_color(match: re.Match[str]) -> str:
        return match["indent"] + colors[match["kind"]](match["label"])

    return _LABEL.sub(add_color, text)
