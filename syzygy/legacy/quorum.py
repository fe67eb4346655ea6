"""The quorum API of Syzygy 1.x, whose callers, the parties, wait for each other.

``migrate --quorum`` doesn't use this API.
"""

from functools import cache
from typing import cast

from django.core.exceptions import ImproperlyConfigured
from django.core.signals import setting_changed
from django.dispatch import receiver

from syzygy import conf
from syzygy.exceptions import QuorumDissolved
from syzygy.quorum.backends.tickets import QuorumBase as QuorumBase  # noqa: PLC0414

QuorumDisolved = QuorumDissolved  # As 1.x spelled it.


@cache
def _get_backend() -> QuorumBase:
    backend = conf.get_quorum_backend()
    if backend is None:
        raise ImproperlyConfigured(
            "Set MIGRATION_QUORUM_BACKEND, for example to a CacheQuorum."
        )
    # A project's backend needs the methods of QuorumBase, but needn't inherit them.
    return cast("QuorumBase", backend)


@receiver(setting_changed)
def _forget_backend(**kwargs: object) -> None:
    _get_backend.cache_clear()


def join_quorum(namespace: str, quorum: int) -> bool:
    """Join the quorum of a namespace, and return whether this party completes it."""
    return _get_backend().join(namespace, quorum)


def poll_quorum(namespace: str, quorum: int) -> bool:
    """Return whether the quorum is complete.

    Raises ``QuorumDissolved`` if it was severed.
    """
    return _get_backend().poll(namespace, quorum)


def sever_quorum(namespace: str, quorum: int) -> None:
    """Dissolve the quorum, even for the parties that haven't joined yet."""
    _get_backend().sever(namespace, quorum)
