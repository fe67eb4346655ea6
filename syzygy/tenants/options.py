"""Forward Syzygy's ``migrate`` options from ``migrate_schemas`` to each schema.

The options are read from the command's parser, so any that a subclass adds are
forwarded too.
"""

import json
from argparse import Action
from collections.abc import Iterable, Mapping
from typing import Any

from django.core.management import BaseCommand, CommandParser
from django.core.management.commands import migrate
from django_tenants.utils import get_tenant_base_migrate_command_class

from syzygy.tenants import schema
from syzygy.utils import internals


def get_schema_command_class() -> type[schema.Command]:
    """Return the single-schema command class, which may be the project's subclass."""
    command_class: type = get_tenant_base_migrate_command_class()
    if issubclass(command_class, schema.Command):
        return command_class
    return schema.Command


def find_own_options(*, is_command_line: bool) -> list[Action]:
    """Return the options that the single-schema command adds to Django's ``migrate``.

    Some defaults depend on whether the command is called from the command line.
    """
    django_names: set[str] = set()
    for option in _list_options(migrate.Command(), is_command_line):
        django_names.update(option.option_strings)
    command_class = get_schema_command_class()
    return [
        option
        for option in _list_options(command_class(), is_command_line)
        if not django_names.issuperset(option.option_strings)
    ]


def _list_options(command: BaseCommand, is_command_line: bool) -> list[Action]:
    parser = CommandParser(called_from_command_line=is_command_line)
    command.add_arguments(parser)
    return internals.get_parser_options(parser)


def as_arguments(options: Mapping[str, Any]) -> list[str]:
    """Convert the target and Syzygy's options back to command-line arguments.

    ``--executor=subprocess`` wouldn't otherwise pass them on to each schema's process.
    """
    targets = options["app_label"], options["migration_name"]
    arguments = [target for target in targets if target]
    for option in find_own_options(is_command_line=True):
        arguments += _format_option(option, options.get(option.dest, option.default))
    if options["waited_for"]:
        waited_for = json.dumps(options["waited_for"])
        arguments.append(f"--waited-for={waited_for}")
    if options["scope"] is not None:
        arguments.append(f"--scope={json.dumps(options['scope'])}")
    if options["progress_file"]:
        arguments.append(f"--progress-file={options['progress_file']}")
    return arguments


def _format_option(option: Action, value: object) -> list[str]:
    """Return the command-line arguments that set ``option`` to ``value``."""
    name = option.option_strings[0]
    if value == option.default:
        return []
    if value == option.const:
        return [name]
    if option.nargs == 0:
        # This flag takes no argument and doesn't set this value. Another flag with the
        # same "dest" must have set it, so leave this one out.
        return []
    if option.nargs in {"+", "*"} and isinstance(value, Iterable):
        items = [str(item) for item in value]
        return [name, *items]
    if isinstance(value, list):
        # Repeat the option for each item, as with action="append".
        return [f"{name}={item}" for item in value]
    return [f"{name}={value}"]
