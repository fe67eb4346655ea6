"""The named cases that both test modules use."""

from pathlib import Path

REGRESSIONS = Path(__file__).with_name("regressions.txt")

# For each of Django's operations, a case whose migrations contain it.
EXAMPLES_OF_OPERATIONS = {
    "AddConstraint": "model/django/together_to_unique",
    "AddField": "pair/django/absent>int",
    "AddIndex": "model/django/add_index",
    "AlterConstraint": "model/django/unique_message",
    "AlterField": "pair/django/int>int_null",
    "AlterModelManagers": "model/django/manager",
    "AlterModelOptions": "model/django/ordering",
    "AlterModelTable": "model/django/add_db_table",
    "AlterModelTableComment": "model/django/add_table_comment",
    "AlterOrderWithRespectTo": "model/django/add_order",
    "AlterUniqueTogether": "model/django/together_to_unique",
    "CreateModel": "model/django/create",
    "DeleteModel": "model/django/delete",
    "RemoveConstraint": "model/django/remove_check",
    "RemoveField": "pair/django/int>absent",
    "RemoveIndex": "model/django/remove_index",
    "RenameField": "model/django/rename_many",
    "RenameIndex": "model/django/rename_index",
    "RenameModel": "model/django/rename",
    "RunSQL": "handwritten/django/index>create_with_state>alone",
    "SeparateDatabaseAndState": "state/django/int>int_comment",
}


def read_regressions() -> list[tuple[str, list[str]]]:
    """Return each case that once found a fault, and any vendors it's limited to."""
    lines = [line.partition("#")[0] for line in REGRESSIONS.read_text().splitlines()]
    return [(name, vendors) for name, *vendors in filter(None, map(str.split, lines))]
