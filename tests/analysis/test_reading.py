"""The two layers of an operation's code."""

from typing import Any

from django.db import migrations

from syzygy.analysis.code import read_operation
from syzygy.analysis.operation_info import OperationInfo


class Service:
    model = "shop.Book"

    def fill(self) -> str:
        return "called"

    def report(self) -> None:
        from tests.support.books import migrate_with_django

        migrate_with_django()


def fill(apps: Any, editor: Any) -> None:
    Service().fill()


def test_only_the_methods_that_are_called_lead_to_more_code() -> None:
    reading = read_operation(OperationInfo(migrations.RunPython(fill), "shop"))

    calls = {function.__qualname__ for function in reading.calls.text.functions}
    objects = {function.__qualname__ for function in reading.objects.text.functions}

    assert calls == {"fill", "Service.fill"}
    assert "Service.report" in objects
    assert "migrate_with_django" not in objects
    assert "shop.book" in reading.objects.text.strings - reading.calls.text.strings
