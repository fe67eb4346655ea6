"""A process that imports Django once, and then forks to run each command.

``tests.support.processes`` starts it like this::

    python -P fork_server.py EXIT_CODES_FOLDER [MODULE_TO_PRELOAD ...]

It reads one job per line from stdin, and answers with the child's process ID. When a
child exits, its exit code is written to a file named after that ID.

Don't import anything from ``tests`` at the top of this module. It may run in an
environment that only has Syzygy and its dependencies.
"""

import atexit
import functools
import gc
import json
import os
import pkgutil
import runpy
import signal
import sys
import sysconfig
import threading
from contextlib import suppress
from importlib import import_module
from select import select
from typing import Any, NoReturn

import django
import sqlparse

from syzygy import conf
from syzygy.checks import codes

CHECK_MODULES = [
    module.name for module in pkgutil.iter_modules(codes.__path__, f"{codes.__name__}.")
]
PRELOADED_MODULES = [
    "django.contrib.auth",
    "django.core.cache.backends.locmem",
    "django.db.models.sql.compiler",
    "django.urls",
    "django.utils.translation.reloader",
    "django.views.csrf",
    "syzygy.apps",
    "syzygy.management.commands.backfill",
    "syzygy.management.commands.check_migrations",
    "syzygy.management.commands.makemigrations",
    "syzygy.management.commands.migrate",
    "syzygy.management.commands.rehearse",
    # The commands only import these when they run.
    "syzygy.autodetector.announcing",
    "syzygy.autodetector.rewriting",
    "syzygy.management.migrate_handler",
    "syzygy.migrate.reports.status",
    *CHECK_MODULES,
]


def main(exit_codes_folder: str, *modules: str) -> None:
    preload(*modules)
    signal.signal(signal.SIGCHLD, lambda *_: record_exit_codes(exit_codes_folder))
    while line := read_job():
        if child := os.fork():
            print(child, flush=True)  # noqa: T201
        else:
            run_job(**json.loads(line))


def read_job() -> str:
    """Wait for the next line on stdin, and return ``""`` if there are no more."""
    # If a child exits just before a blocking call, Python only runs the signal handler
    # once that call returns. So return now and then, or its exit would go unnoticed.
    while not any(select([sys.stdin], [], [], 1)):
        pass
    return sys.stdin.readline()


def preload(*modules: str) -> None:
    """Do the work that every child would otherwise have to repeat."""
    for module in [*modules, *PRELOADED_MODULES]:
        import_module(module)
    # Repeat this from tests/settings.py, since some projects have their own settings.
    conf.NEWEST_TESTED_DJANGO = max(conf.NEWEST_TESTED_DJANGO, django.VERSION[:2])
    # Cache parsing as tests/conftest.py does. The first call compiles the lexer.
    sqlparse.parse = functools.cache(sqlparse.parse)
    sqlparse.parse("SELECT 1")
    if coverage := get_coverage():
        # Cache the paths as tests/conftest.py does.
        sysconfig.get_paths = functools.cache(sysconfig.get_paths)
        for scheme in sysconfig.get_scheme_names():
            sysconfig.get_paths(scheme)
        coverage.save()  # Each child then only has its own lines to save.
    # Avoid garbage collections, which would copy all the memory pages that the
    # processes share. The ones that run at exit take longer than most commands.
    gc.freeze()
    gc.set_threshold(50_000)
    atexit.register(gc.freeze)


def get_coverage() -> Any:
    """Return the ``Coverage`` object that's measuring this process, if there is one."""
    module = sys.modules.get("coverage")
    return module and module.Coverage.current()


def stop_coverage() -> None:
    """Stop measuring coverage, before forking children that exit without saving it."""
    if coverage := get_coverage():
        coverage.stop()


def record_exit_codes(folder: str) -> None:
    """Write a file for each child that has exited."""
    with suppress(ChildProcessError):  # There are no children left.
        while True:
            child, status = os.waitpid(-1, os.WNOHANG)
            if not child:
                return
            with open(f"{folder}/{child}", "w") as file:
                file.write(f"{os.waitstatus_to_exitcode(status)}\n")


def run_job(
    command: list[str],
    environment: dict[str, str],
    folder: str,
    outputs: list[str],
    root: str,
) -> NoReturn:
    """Run a script in ``folder`` as if it were a new process, and exit.

    ``outputs`` has the paths for stdout and stderr, and ``root`` is the repository.
    """
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
    for descriptor, path in enumerate(outputs, start=1):
        os.dup2(os.open(path, os.O_WRONLY | os.O_APPEND), descriptor)
    os.environ.clear()
    os.environ.update(environment)
    os.chdir(folder)
    sys.argv = command
    sys.path[:0] = [folder, *environment.get("PYTHONPATH", "").split(os.pathsep)]
    # tests/settings.py starts the transcript too, but a project may not use that file.
    if environment.get("SYZYGY_TEST_TRANSCRIPT"):
        sys.path.append(root)
        import_module("tests.support.transcripts").start()
    try:
        runpy.run_path(command[0], run_name="__main__")
    except SystemExit as error:
        exit_quickly(error.code)
    exit_quickly(0)


def exit_quickly(code: str | int | None) -> NoReturn:
    """Exit without freeing the modules, which would copy most of the shared memory."""
    # Leave it to Python to print a message, or to deal with threads that are running.
    if not isinstance(code, int | None) or threading.active_count() > 1:
        sys.exit(code)
    # If coverage.py finds the package here, it lists all of the package's files again.
    sys.modules.pop("syzygy", None)
    atexit._run_exitfuncs()
    with suppress(Exception):  # Python reports a broken stream in its own way.
        for stream in (sys.stdout, sys.stderr, sys.__stdout__, sys.__stderr__):
            stream.flush()
        os._exit(code or 0)
    sys.exit(code)


if __name__ == "__main__":
    main(*sys.argv[1:])
