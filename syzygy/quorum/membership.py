"""How the processes of a quorum find and count each other, in a shared cache."""

import logging
import os
import socket
from contextlib import suppress
from typing import NamedTuple
from uuid import uuid4

from django.core.management import CommandError

from syzygy.exceptions import QuorumDissolved
from syzygy.quorum.backends.cache import CacheQuorum

logger = logging.getLogger("syzygy")

# For how many seconds the cache keeps each kind of entry.
HEARTBEAT_TIMEOUT = 10
NOTIFICATION_TIMEOUT = 60
ROUND_TIMEOUT = 3600
# A cache can't list its keys, so each party writes its heartbeat to one of these
# numbered slots.
SLOTS = range(100)
# The names of the entries that store the ID of the current round, and the number of
# slots that were handed out.
_ROUND_ENTRY = "call"
_SLOT_COUNTER_ENTRY = "seats"


class QuorumFailed(CommandError, QuorumDissolved):
    """The migrations failed, here or in another process of the quorum.

    The exit status is 4.
    """


# The cache stores these two as plain tuples, so that its entries don't depend on
# Syzygy's classes.


class _Heartbeat(NamedTuple):
    """The entry that a waiting party renews at each check-in."""

    party_id: str
    round_id: str
    name: str
    fingerprint: str


class _Notification(NamedTuple):
    """The entry which says that the quorum is complete, or that a party has failed."""

    unique_id: str
    failure: str  # Empty if the quorum is complete.


class Party:
    """A process that participates in ``migrate --quorum``.

    A party that joins starts a new round, and the quorum is complete when enough
    parties have sent a heartbeat in the current round. So a process that was killed and
    the process that replaces it never count as two, although the cache still has the
    heartbeat of the first.

    ``database`` identifies the database, and ``fingerprint`` the migrations and
    options. ``size`` is the number of parties that complete the quorum.

    Each call of :meth:`check_in` updates three attributes:

    - ``has_quorum``: whether the quorum is complete;
    - ``present``: the names of the parties with the same fingerprint;
    - ``status``: a description of all parties, for the user.
    """

    def __init__(
        self, backend: CacheQuorum, database: str, fingerprint: str, size: int
    ) -> None:
        self.has_quorum = False
        self.present: list[str] = []
        self.status = ""
        self._backend = backend
        self._database = database
        self._fingerprint = fingerprint
        self._size = size
        self._slot = 0
        self._id = uuid4().hex
        self._name = f"{socket.gethostname()} (process {os.getpid()})"
        # A notification that already exists is about an earlier attempt.
        self._stale_notification = backend.read(database, fingerprint)

    def check_in(self) -> None:
        """Exchange state with the other parties. Repeat this until ``has_quorum``.

        Unless a notification has arrived, this sends a heartbeat. The party that first
        sees a complete quorum notifies the others. Raises :class:`QuorumFailed` if
        another party has failed.
        """
        self.has_quorum = False
        try:
            notification = self._read_notification()
            if notification is None:
                self._join_round()
        except CommandError as error:
            # The cache may be available again at the next check-in.
            self.status = str(error)
            return
        if notification is not None:
            if notification.failure:
                raise QuorumFailed(notification.failure, returncode=4)
            self.has_quorum = True

    def notify(self, failure: str = "") -> None:
        """Notify the other parties that the quorum is complete, or of a failure.

        ``failure`` is the reason why the migrations have failed. If the cache is
        unavailable, this only logs a warning.
        """
        if failure:
            failure = f"{self._name} failed: {failure}"
        notification = _Notification(unique_id=uuid4().hex, failure=failure)
        try:
            self._write(self._fingerprint, tuple(notification), NOTIFICATION_TIMEOUT)
        except CommandError as error:
            # The other parties will look at the database when their timeout expires.
            message = "The other clusters of the quorum can't be notified. %s"
            logger.warning(message, error)

    def leave(self) -> None:
        """Remove the heartbeat, so that the next command doesn't list this party."""
        if not self.present:  # It has sent no heartbeat.
            return
        # If the cache is unavailable, the heartbeat expires by itself.
        with suppress(CommandError):
            self._send_heartbeat(round_id="", timeout=0)

    def _read_notification(self) -> _Notification | None:
        entry = self._backend.read(self._database, self._fingerprint)
        if not entry or entry == self._stale_notification:
            return None
        return _Notification(*entry)

    def _read_heartbeats(self) -> list[_Heartbeat]:
        entries = self._backend.read_many(self._database, SLOTS)
        return [_Heartbeat(*entry) for entry in entries]

    def _join_round(self) -> None:
        """Send a heartbeat, and notify the others if the round has enough parties."""
        round_id = self._backend.read(self._database, _ROUND_ENTRY)
        heartbeats = self._read_heartbeats()
        party_ids = {heartbeat.party_id for heartbeat in heartbeats}
        if self._id not in party_ids:
            # This party joins, or the cache has lost its heartbeat.
            round_id = uuid4().hex
            self._take_slot()
            self._write(_ROUND_ENTRY, round_id, ROUND_TIMEOUT)
        self._send_heartbeat(round_id, HEARTBEAT_TIMEOUT)
        self._update_status(heartbeats)

        # The heartbeats were read before this party sent its new one.
        in_round = [
            heartbeat
            for heartbeat in heartbeats
            if heartbeat.fingerprint == self._fingerprint
            and heartbeat.round_id == round_id
        ]
        if len(in_round) >= self._size:
            self.notify()
            self.has_quorum = True

    def _take_slot(self) -> None:
        counter = self._backend.increment(self._database, _SLOT_COUNTER_ENTRY)
        self._slot = counter % len(SLOTS)

    def _send_heartbeat(self, round_id: str, timeout: int) -> None:
        heartbeat = _Heartbeat(
            party_id=self._id,
            round_id=round_id,
            name=self._name,
            fingerprint=self._fingerprint,
        )
        self._write(self._slot, tuple(heartbeat), timeout)

    def _update_status(self, heartbeats: list[_Heartbeat]) -> None:
        matching = {self._name}
        others = []
        for heartbeat in heartbeats:
            if heartbeat.fingerprint == self._fingerprint:
                matching.add(heartbeat.name)
            else:
                others.append(heartbeat.name)
        self.present = sorted(matching)
        names = ", ".join(self.present)
        self.status = f"Joined: {names}."
        if others:
            names = ", ".join(sorted(others))
            self.status += f" These have other migrations or options: {names}."

    def _write(self, name: str | int, value: object, timeout: int) -> None:
        self._backend.write(self._database, name, value, timeout)
