"""Errors, warnings and notes. They are data until they are printed, in one shape.

::

    level[code]: What is wrong, in one sentence.
      --> path:line: The operation
        Why, with the names.
        help: The safest action.
                Code or SQL, on lines of its own.
        note: Anything else.

``parts.py`` has the data, and ``layout.py`` turns it into text. ``errors.py`` has the
exception that carries it, and ``codes.py`` the headlines.
"""

from syzygy.diagnostics.errors import DiagnosedError, make_error, make_refusal
from syzygy.diagnostics.layout import PLAIN, Layout, render
from syzygy.diagnostics.parts import Diagnostic, Level, Paragraph, Prose

__all__ = [
    "PLAIN",
    "DiagnosedError",
    "Diagnostic",
    "Layout",
    "Level",
    "Paragraph",
    "Prose",
    "make_error",
    "make_refusal",
    "render",
]
