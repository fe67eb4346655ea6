"""Represent errors, warnings, and notes as data, and print them in a common format.

Every diagnostic is printed like this::

    level[code]: What is wrong, in one sentence.
      --> path:line: The operation
        Why it's wrong, naming the models, fields, or releases involved.
        help: The safest action.
                Code or SQL, on lines of its own.
        note: Anything else.

``parts.py`` defines the data classes and ``layout.py`` turns them into text.
``errors.py`` defines the exception that carries diagnostics, and ``codes.py`` lists the
headlines (the first lines) that aren't declared with a check.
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
