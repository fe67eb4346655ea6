"""Receivers that listen to all models aren't called for the journal."""

from contextlib import ExitStack
from typing import Any

from django.db import migrations
from django.db.models import BooleanField
from django.db.models.signals import post_delete, post_save, pre_delete, pre_save

from tests.support.books import Books
from tests.support.commands import migrate, read_status, roll_out


def test_only_djangos_own_records_send_signals(books: Books) -> None:
    """Deploy, roll back and deploy again while listening to every model's signals."""
    books.deploy()
    books.insert(title="Emma")
    old = read_status()["release"]["name"]
    books.add(migrations.AddField("Book", "is_new", BooleanField(default=True)))
    senders = set()

    def receive(sender: Any, **arguments: Any) -> None:
        senders.add(sender._meta.label)

    with ExitStack() as stack:
        for signal in (pre_save, post_save, pre_delete, post_delete):
            signal.connect(receive)
            stack.callback(signal.disconnect, receive)
        roll_out()
        migrate("--pre-deploy", "--rollback-to", old)
        migrate("--rollback-to", old)
        roll_out()

    assert senders == {"migrations.Migration"}
    books.assert_same_as_django()
