"""The cluster that ran a failed migration reports it as it would without a quorum."""

from typing import Any

import pytest
from django.core.management import call_command
from django.db import migrations, models

from syzygy import Stage
from syzygy.exceptions import QuorumDissolved
from syzygy.quorum.membership import Party
from tests.support.books import Books
from tests.support.commands import migrate, run
from tests.support.diagnostics import refused_with


def find_others_waiting(party: Party) -> None:
    party.has_quorum = True


@pytest.fixture
def other_cluster_is_waiting(settings: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """Complete the quorum as soon as this process joins."""
    settings.MIGRATION_QUORUM_BACKEND = "syzygy.quorum.backends.cache.CacheQuorum"
    monkeypatch.setattr(Party, "check_in", find_others_waiting)


def look_up_missing_key(apps: Any, schema_editor: Any) -> None:
    raise KeyError("shelf")


@pytest.mark.usefixtures("other_cluster_is_waiting")
def test_bug_in_a_data_migration_keeps_its_traceback(books: Books) -> None:
    books.deploy()
    books.add(migrations.RunPython(look_up_missing_key))

    output = run("migrate", "--quorum=2", status=4)

    assert f'File "{__file__}", line' in output
    assert "in look_up_missing_key" in output
    assert "\nKeyError: 'shelf'\nshop.0002_step " in output


@pytest.mark.usefixtures("other_cluster_is_waiting")
def test_python_caller_gets_the_original_error(books: Books) -> None:
    books.deploy()
    books.add(migrations.RunPython(look_up_missing_key))

    with pytest.raises(KeyError) as raised:
        call_command("migrate", quorum=2, verbosity=0)

    assert "Traceback" not in str(getattr(raised.value, "__notes__", []))


@pytest.mark.usefixtures("other_cluster_is_waiting")
def test_database_error_reads_as_without_a_quorum(books: Books) -> None:
    """The message keeps all its lines and has no traceback."""
    books.deploy()
    books.add(migrations.RunSQL("DELETE FROM missing"), stage=Stage.POST_DEPLOY)

    with pytest.raises(QuorumDissolved) as raised:
        migrate("--quorum=2")

    assert "missing" in str(raised.value)
    assert "\n" in str(raised.value)
    assert "Traceback" not in str(raised.value)


@pytest.mark.usefixtures("other_cluster_is_waiting")
def test_failed_migration_has_the_same_message_and_outcome(books: Books) -> None:
    books.deploy()
    books.add(migrations.RunSQL("DELETE FROM missing"), stage=Stage.POST_DEPLOY)

    alone = run("migrate", "--verbosity=0", status=1)
    in_quorum = run("migrate", "--verbosity=0", "--quorum=2", status=4)

    assert alone.startswith("shop.0002_step failed with a database error.\n")
    assert in_quorum.endswith(alone)


@pytest.mark.usefixtures("other_cluster_is_waiting")
def test_unsafe_operation_reads_as_without_a_quorum(books: Books) -> None:
    books.deploy(pages=models.IntegerField(null=True))
    books.add(migrations.AlterField("Book", "pages", models.DateField(null=True)))

    with refused_with("alter-type") as alone:
        migrate("--pre-deploy")
    with refused_with("alter-type") as in_quorum:
        migrate("--pre-deploy", "--quorum=2")

    assert str(in_quorum.value) == str(alone.value)
    assert in_quorum.value.returncode == 1  # It didn't wait for the others.


@pytest.mark.usefixtures("other_cluster_is_waiting")
def test_error_from_a_check_reads_as_without_a_quorum(books: Books) -> None:
    books.deploy(pages=models.IntegerField(null=True))
    books.add(migrations.AddField("Book", "total", models.IntegerField(null=True)))
    books.add(migrations.RunSQL("UPDATE shop_book SET total = pages"))
    books.add(migrations.RemoveField("Book", "pages"))

    with refused_with("copy-then-drop") as alone:
        migrate("--pre-deploy")
    with refused_with("copy-then-drop") as in_quorum:
        migrate("--pre-deploy", "--quorum=2")

    assert str(in_quorum.value) == str(alone.value)
    assert in_quorum.value.returncode == 4  # It failed after the quorum was reached.
