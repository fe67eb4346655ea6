"""The base classes of Syzygy's commands."""

import os
import shutil
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext
from importlib import import_module
from itertools import dropwhile
from typing import Any, TextIO

from django.core.management import BaseCommand, CommandError, CommandParser
from django.core.management.base import OutputWrapper

from syzygy.checks.system.installation import find_apps_with_command
from syzygy.checks.system.migrations import without_stages
from syzygy.diagnostics import DiagnosedError, Layout
from syzygy.diagnostics.layout import DETAILS_INDENT, MAX_WIDTH
from syzygy.management.interrupts import handling_signals
from syzygy.management.options import clean
from syzygy.utils.error_messages import explained, explained_in_notes, find_origin
from syzygy.utils.output import at_verbosity, escaping_characters, get_layout


class _Screen(OutputWrapper):
    """A stream for people, which has a layout, and wraps plain messages at a terminal.

    Of an error, only the first line is red. A message that has a style or an ending of
    its own, such as the open line of a step, is written as it is.
    """

    def __init__(
        self, stream: OutputWrapper, command: BaseCommand, hanging: int = 0
    ) -> None:
        super().__init__(stream)  # type: ignore[arg-type]
        self.style_func = stream.style_func
        self.stream = stream
        # Django sets its style later, from --no-color and --force-color.
        self._command = command
        # The indentation of the rest of a long first line.
        self._hanging = hanging

    @property
    def layout(self) -> Layout:
        if not self.isatty():
            return Layout(style=self._command.style)
        width = min(shutil.get_terminal_size().columns, MAX_WIDTH)
        return Layout(width, self._command.style)

    def write(  # type: ignore[override]
        self,
        msg: str = "",
        style_func: Callable[[str], str] | None = None,
        ending: str | None = None,
    ) -> None:
        # An indented message belongs to a step, and may be a script with any content.
        if style_func is None and ending is None and not msg.startswith(" "):
            first, *others = msg.split("\n")
            headline = self.style_func(self._wrap(first, self._hanging))
            msg = "\n".join([headline, *map(self._wrap, others)])
        self.stream.write(msg, style_func or str, ending)

    def _wrap(self, line: str, hanging: int = 0) -> str:
        if "\x1b" in line:  # It has colors, so it is laid out already.
            return line
        # Other lines may end with a path or a command, which people copy.
        is_sentence = hanging or line.endswith((".", ":", "?"))
        return self.layout.wrap(line, hanging=hanging) if is_sentence else line


class SyzygyCommand(BaseCommand):
    """A command that can print any character, and whose long errors stay legible."""

    # Whether it was started at the command line, and not by call_command().
    is_own_process = False

    def run_from_argv(self, argv: list[str]) -> None:
        """Run the command. Exit with status 1 if the reader of its output has left."""
        self.is_own_process = True
        try:
            super().run_from_argv(argv)
            self.stdout.flush()
        except BrokenPipeError as error:
            if find_origin(error).operation is not None:
                raise  # The pipe may be one that a data migration has opened.
            # Python flushes the output again when it exits. See "Note on SIGPIPE" in
            # the documentation of the signal module.
            os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
            sys.exit("The command has stopped, because its output was closed.")

    def execute(self, *args: Any, **options: Any) -> Any:
        """Run the command. Its output may name tables and quote rows in any script."""
        # An earlier call of this instance may have had other options.
        self.stdout = _unwrap(self.stdout)
        self.stderr = _unwrap(self.stderr)
        stdout = _get_stream(options.get("stdout"), default=self.stdout)
        stderr = _get_stream(options.get("stderr"), default=self.stderr)
        forces_color = options.get("force_color")
        if stderr.isatty() or forces_color:
            self.stderr = _Screen(stderr, self, DETAILS_INDENT)
            # Django would replace a stream that is still among the options.
            options["stderr"] = None
        is_text = options.get("format") in {None, "text"}
        if is_text and (stdout.isatty() or forces_color):
            self.stdout = _Screen(stdout, self)
            options["stdout"] = None
        with (
            self._laying_out_error(options),
            self.explaining(options),
            escaping_characters(stdout),
            escaping_characters(stderr),
            at_verbosity(options.get("verbosity", 1)),
        ):
            return super().execute(*args, **options)

    def explaining(self, options: Mapping[str, Any]) -> AbstractContextManager[None]:
        """Enclose the command, to turn its error into a better one."""
        return nullcontext()

    @contextmanager
    def _laying_out_error(self, options: Mapping[str, Any]) -> Iterator[None]:
        """At the command line, raise an error with the text that Django is to print."""
        try:
            yield
        except DiagnosedError as error:
            if not self.is_own_process or options.get("traceback"):
                raise
            # Django prints the name of the class.
            kind = CommandError if type(error) is DiagnosedError else type(error)
            printed = kind(error.format(get_layout(self.stderr)))
            printed.returncode = error.returncode
            raise printed from error


def _unwrap(stream: OutputWrapper) -> OutputWrapper:
    return stream.stream if isinstance(stream, _Screen) else stream


def _get_stream(option: TextIO | None, default: OutputWrapper) -> OutputWrapper:
    return OutputWrapper(option) if option else default


class InterruptibleCommand(SyzygyCommand):
    """A command that cleans up on SIGTERM and Ctrl+C, and exits without a traceback."""

    def run_from_argv(self, argv: list[str]) -> None:
        """Run the command."""
        with handling_signals():
            try:
                super().run_from_argv(argv)
            except KeyboardInterrupt as interrupt:
                lines = ["\nInterrupted. You can run the command again."]
                lines += getattr(interrupt, "__notes__", [])
                self.stderr.write("\n".join(lines))
                sys.exit(1)


class ValidatingCommand(SyzygyCommand):
    """A command that also validates the keyword arguments of ``call_command()``."""

    # The "dest" of each option that Syzygy defines, unless it is true or false.
    own_options: tuple[str, ...] = ()

    def execute(self, *args: Any, **options: Any) -> Any:
        """Run the command. Raises ``CommandError`` first if an option is invalid."""
        parser = self.create_parser("", "")
        return super().execute(*args, **clean(parser, options, self.own_options))


class DropInCommand(ValidatingCommand):
    """A command that takes the place of one of Django's, also for callers in Python.

    With the option ``short_errors``, which is the default at the command line, an error
    that Syzygy can explain becomes a ``CommandError``. Otherwise it keeps its type, and
    gets the explanation as a note.
    """

    stealth_options: tuple[str, ...] = ("short_errors",)

    def create_parser(
        self, prog_name: str, subcommand: str, **kwargs: Any
    ) -> CommandParser:
        """Return the parser, with the default of ``short_errors``."""
        parser = super().create_parser(prog_name, subcommand, **kwargs)
        parser.set_defaults(short_errors=bool(parser.called_from_command_line))
        return parser

    def explaining(self, options: Mapping[str, Any]) -> AbstractContextManager[None]:
        """Enclose the command, to explain its error."""
        return explained() if options.get("short_errors") else explained_in_notes()

    def check(self, *args: Any, **options: Any) -> None:
        """Run the system checks, except that of the stages.

        The command judges the migrations that it applies or writes, and an old
        migration mustn't block it.
        """
        with without_stages():
            super().check(*args, **options)


class OptionalCommand(BaseCommand):
    """One of Django's commands, to which Syzygy only adds information.

    If another app overrides the same command, that app's version runs instead,
    whatever the order of ``INSTALLED_APPS``.
    """

    def __new__(cls, *args: Any, **options: Any) -> Any:
        """Return the other app's command if there is one, and otherwise Syzygy's."""
        own_app, _, name = cls.__module__.partition(".management.commands.")
        if own_app == "syzygy":  # A project's subclass never steps aside.
            installed = find_apps_with_command(name)
            # An earlier app already takes precedence, and may be what is calling us.
            for app in dropwhile(lambda app: app != own_app, installed):
                other = import_module(f"{app}.management.commands.{name}").Command
                if other is not cls:
                    return other(*args, **options)
        return super().__new__(cls)

    def check(self, *args: Any, **options: Any) -> None:
        """Run the system checks, but don't fail because a migration has no stage."""
        with without_stages():
            super().check(*args, **options)
