"""Passes on the options of Syzygy's ``migrate``, whichever it has."""

import json
from argparse import Action, ArgumentParser
from typing import Any

from django.core.management import BaseCommand, CommandParser
from django.core.management.commands import migrate
from django_tenants.utils import get_tenant_base_migrate_command_class

from syzygy import internals
from syzygy.tenants import schema


def get_schema_command_class() -> type[schema.Command]:
    """Return the command for one schema. A project may have a subclass with more options."""
    command_class: type = get_tenant_base_migrate_command_class()
    return (
        command_class if issubclass(command_class, schema.Command) else schema.Command
    )


def find_own_options(*, is_command_line: bool) -> list[Action]:
    """Return the options that Django's ``migrate`` doesn't have.

    Some defaults depend on whether the command is called from the command line.
    """
    django_options = _list_options(migrate.Command(), is_command_line)
    names = {name for option in django_options for name in option.option_strings}
    return [
        option
        for option in _list_options(get_schema_command_class()(), is_command_line)
        if not names.issuperset(option.option_strings)
    ]


def _list_options(command: BaseCommand, is_command_line: bool) -> list[Action]:
    parser = CommandParser(called_from_command_line=is_command_line)
    command.add_arguments(parser)
    return internals.get_options(parser)


def add_own_options(parser: ArgumentParser, *, is_command_line: bool) -> None:
    """Add to a parser the options that Django's ``migrate`` doesn't have."""
    for option in find_own_options(is_command_line=is_command_line):
        internals.add_option(parser, option)


def as_arguments(options: dict[str, Any]) -> list[str]:
    """Return the part of a command line that ``--executor=subprocess`` doesn't pass on itself."""
    arguments = [
        options[name] for name in ("app_label", "migration_name") if options[name]
    ]
    for option in find_own_options(is_command_line=True):
        name, value = option.option_strings[0], options[option.dest]
        if value == option.default:
            continue
        if value == option.const:
            arguments.append(name)
        elif option.nargs == 0:
            # Another option with this destination has set the value.
            continue
        elif option.nargs in {"+", "*"}:
            arguments += [name, *map(str, value)]
        elif isinstance(value, list):  # The option may be repeated.
            arguments += [f"{name}={item}" for item in value]
        else:
            arguments.append(f"{name}={value}")
    if options["awaited"]:
        arguments.append(f"--awaited={json.dumps(options['awaited'])}")
    if options["progress_file"]:
        arguments.append(f"--progress-file={options['progress_file']}")
    return arguments
