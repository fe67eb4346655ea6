"""Wraps the prose that commands print at a terminal. A log gets the lines as they are.

Messages are plain text, also in exceptions and in JSON, so code is recognized by its
form. Prose that is mistaken for code is merely left for the terminal to wrap.
"""

import re
import shutil
import textwrap
from collections.abc import Callable

from django.core.management.base import OutputWrapper

_HANGING_INDENT = "  "
# Stands in for the spaces at which a line mustn't break. It is not a Unicode character.
_GLUE = "\uffff"

_SQL_VERBS = (
    "ALTER|ANALYZE|CALL|COMMENT|CREATE|DELETE|DO|DROP|GRANT|INSERT|KILL|LOCK|REINDEX"
    "|RENAME|REVOKE|SELECT|SET|TRUNCATE|UPDATE|VACUUM|WITH"
)
_PROGRAMS = (
    "backfill|check_migrations|dbshell|django-admin|git|makemigrations|manage.py"
    "|migrate|migrate_schemas|pt-online-schema-change|python|rehearse"
)
_START_OF_SQL = re.compile(rf"\s*(({_SQL_VERBS}|{_SQL_VERBS.lower()})(\s|$)|--\s|/\*)")
_LINE_OF_CODE = re.compile(
    r"""
    \s* ( \# | LINE\ \d+: | [\w.]+ (\(|\ =\ ) )  # A comment, a call or an assignment.
    | .* [,(\[{] $                               # Python that goes on in the next line.
    | [^:]* ; $                                  # The end of a statement.
    | .* \x1b                                    # Django has styled a part of the line.
    """,
    re.VERBOSE,
)
_CODE_IN_PROSE = re.compile(
    rf"""
    \b ({_SQL_VERBS}) \ .*                       # SQL, up to the end of the line.
    | (^|(?<=:\ )) ({_PROGRAMS}) \ .* [^.?:] $   # A command that ends the line.
    | \b ({_PROGRAMS}) (\ --[\w-]+)+             # A command in a sentence.
    | "[^"]*"
    | \w \( ( [^()] | \([^()]*\) )* \)           # The arguments of a call.
    | \ =\                                       # An assignment.
    | ^ [^:]* \.py:\d+                           # Paths, which may have spaces.
    | [/\\] [^:,"]*? \.py\b
    """,
    re.VERBOSE,
)


class Terminal(OutputWrapper):
    """The output stream of a command that wraps prose, if the stream is a terminal.

    ``style_func`` is red for ``stderr``. It only applies to the headline of a message.
    """

    def __init__(self, stream: OutputWrapper) -> None:
        super().__init__(stream)  # type: ignore[arg-type]
        self.style_func = stream.style_func
        self._stream = stream

    def write(  # type: ignore[override]
        self,
        msg: str = "",
        style_func: Callable[[str], str] | None = None,
        ending: str | None = None,
    ) -> None:
        """Write a message. An unfinished line, such as "Applying...", isn't wrapped."""
        if ending == "" or not self.isatty():
            self._stream.write(msg, style_func or self.style_func, ending)
            return
        width = shutil.get_terminal_size().columns
        headline, *lines = wrap(msg, width)
        if style_func is None:
            headline = self.style_func(headline)
        self._stream.write("\n".join([headline, *lines]), style_func or str, ending)


def wrap(text: str, width: int) -> list[str]:
    """Return each line of a text, with line breaks between the words of its prose.

    SQL, commands, paths and Python code stay whole, even if they exceed the ``width``.
    """
    lines = text.split("\n")
    if _START_OF_SQL.match(text) and text.endswith(";"):
        return lines
    wrapped = []
    # A statement may have any number of lines, and needn't end with a semicolon.
    follows_sql = False
    for line in lines:
        if _START_OF_SQL.match(line):
            follows_sql = True
            is_prose = False
        elif follows_sql:
            is_prose = line.endswith((".", ":", "?"))
        else:
            is_prose = not _LINE_OF_CODE.match(line)
        if is_prose and len(line) > width:
            wrapped.append(_wrap_prose(line, width))
        else:
            wrapped.append(line)
    return wrapped


def _wrap_prose(line: str, width: int) -> str:
    indent = line.removesuffix(line.lstrip())
    glued = _CODE_IN_PROSE.sub(lambda code: code[0].replace(" ", _GLUE), line.lstrip())
    wrapped = textwrap.fill(
        glued,
        width,
        initial_indent=indent,
        subsequent_indent=indent + _HANGING_INDENT,
        expand_tabs=False,
        replace_whitespace=False,
        break_long_words=False,
        break_on_hyphens=False,
    )
    return wrapped.replace(_GLUE, " ")
