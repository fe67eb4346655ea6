"""Decides which rollout a ``migrate`` command belongs to, and keeps its record up to date."""

from collections.abc import Collection, Container, Iterable, Mapping

from django.db.migrations.recorder import MigrationRecorder
from django.utils import timezone

from syzygy.constants import Stage
from syzygy.journal import Entry, Journal, MigrationKey, Rollout, Status


class RolloutTracker:
    """Records one ``migrate`` command in the journal.

    ``current`` is the newest rollout that the command has worked on, if there is one.
    """

    def __init__(self, journal: Journal) -> None:
        self.journal = journal
        self.current: Rollout | None = None

    def begin_pre_deploy(
        self, stages: Mapping[MigrationKey, Stage], known: Container[MigrationKey]
    ) -> None:
        """Record that ``migrate --pre-deploy`` is about to change the database.

        ``stages`` has the pending migrations, and ``known`` all that this release has.
        """
        held = self.journal.get_held_migrations()  # Their rollouts have ended.
        stages = {key: stage for key, stage in stages.items() if key not in held}
        self._forget_deleted(known, has_pending=bool(stages))
        last = self.journal.get_last()
        entries = {key: Entry(stages[key]) for key in self._find_unclaimed(stages)}
        is_same_release = (
            last is not None and _knows_all(last, known) and bool(last.migrations)
        )
        if last and last.status is Status.EXPANDING and (stages or is_same_release):
            # No release has gone out since that attempt failed, so this is the same
            # rollout.
            last.migrations.update(entries)
            last.began = timezone.now()
            self.journal.save(last)
            self.current = last
        elif entries:
            self.current = self.journal.add(Status.EXPANDING, entries)
        elif stages:
            self.current = self._find_owner(stages)
        elif last and is_same_release and last.status is Status.UNDOING:
            self.current = last  # The rollback is called off.
        elif (
            last
            and is_same_release
            and last.status in {Status.COMPLETE, Status.HOLDING}
        ):
            # A release without migrations. Its rollback must not undo the release
            # before it.
            self.journal.add(Status.COMPLETE, {})

    def _forget_deleted(
        self, known: Container[MigrationKey], *, has_pending: bool
    ) -> None:
        """Take the migrations that were deleted after a failed attempt out of its rollout.

        Otherwise that rollout would wait for them, and take in the next release.
        """
        last = self.journal.get_last()
        if last is None or last.status not in {Status.EXPANDING, Status.APPLYING}:
            return
        # An older release, whose pods may run "migrate" too, has none of these
        # migrations.
        if has_pending or any(key in known for key in last.migrations):
            applied = MigrationRecorder(self.journal.connection).applied_migrations()
            last.migrations = {
                key: entry
                for key, entry in last.migrations.items()
                if key in known or key in applied or entry.first_part
            }
            if not last.migrations and last.status is Status.APPLYING:
                last.status = Status.UNDONE
            self.journal.save(last)

    def end_pre_deploy(self) -> None:
        """Record that ``migrate --pre-deploy`` has succeeded."""
        for rollout in self.journal.get_open():
            if self.current and rollout.id == self.current.id:
                rollout.status = Status.EXPANDED
                self.journal.save(rollout)

    def begin_post_deploy(
        self,
        running: Collection[MigrationKey],
        held: Collection[MigrationKey],
        known: Container[MigrationKey],
    ) -> None:
        """Record that a plain ``migrate`` is about to apply some migrations, and to hold others."""
        self._forget_deleted(known, has_pending=False)
        entries = {key: Entry() for key in self._find_unclaimed(running)}
        entries |= {key: Entry(Stage.POST_DEPLOY) for key in self._find_unclaimed(held)}
        if entries:
            self.current = self.journal.add(Status.APPLYING, entries)
        else:
            self.current = self._find_owner(running)

    def end_post_deploy(
        self,
        applied: Container[MigrationKey],
        held: Container[MigrationKey],
        app_label: str | None,
    ) -> None:
        """End the rollouts that a plain ``migrate``, of one app or of all, has completed.

        ``applied`` has the applied migrations that this release knows, so an older
        release can't complete the rollout of a newer one. A rollout with ``held``
        migrations stays open.
        """
        has_later_completed = False
        for rollout in reversed(self.journal.get_open()):
            pending = [key for key in rollout.migrations if key not in applied]
            has_ended = all(key in held for key in pending)
            if app_label is not None and not pending:
                has_ended = self._is_last_app(rollout, app_label)
            has_parts = any(entry.first_part for entry in rollout.migrations.values())
            # If a later rollout is complete and this one isn't, its release was
            # withdrawn.
            is_superseded = has_later_completed and app_label is None and not has_parts
            if has_ended or is_superseded:
                is_holding = any(key in held for key in pending)
                self._end(rollout, Status.HOLDING if is_holding else Status.COMPLETE)
                has_later_completed = True

    def end_drop(self, applied: Container[MigrationKey]) -> None:
        """Close the rollouts that ``migrate --drop-now`` has completed. It is no deployment."""
        for rollout in self.journal.get_open():
            is_due = rollout.status in {Status.HOLDING, Status.APPLYING}
            if is_due and all(key in applied for key in rollout.migrations):
                self._end(rollout, Status.COMPLETE)

    def _end(self, rollout: Rollout, status: Status) -> None:
        if rollout.status is not status:
            rollout.status = status
            self.journal.save(rollout)
            if self.current is None or self.current.id < rollout.id:
                self.current = rollout

    def _is_last_app(self, rollout: Rollout, app_label: str) -> bool:
        """Return whether an app is part of a rollout, and no other app has temporary changes."""
        others = {key for key in rollout.migrations if key[0] != app_label}
        owners = {change.owner for change in self.journal.get_changes()}
        return others != rollout.migrations.keys() and others.isdisjoint(owners)

    def set_faked(self, key: MigrationKey, *, is_faked: bool) -> None:
        """Record whether a migration that is about to be recorded as applied has really run."""
        for rollout in self.journal.get_open():
            entry = rollout.migrations.get(key)
            if entry and entry.is_faked != is_faked:
                entry.is_faked = is_faked
                self.journal.save(rollout)

    def withdraw(self, keys: Container[MigrationKey]) -> None:
        """Take migrations out of the open rollouts. If they come back, that is a new rollout.

        One that is applied in part stays, as nothing else records that part.
        """
        for rollout in self.journal.get_open():
            kept = {
                key: entry
                for key, entry in rollout.migrations.items()
                if entry.first_part or key not in keys
            }
            if kept != rollout.migrations:
                rollout.migrations = kept
                rollout.status = rollout.status if kept else Status.UNDONE
                self.journal.save(rollout)

    def set_status(self, rollouts: Iterable[Rollout], status: Status) -> None:
        """Give these rollouts another status, unless they are undone."""
        ids = {rollout.id for rollout in rollouts}
        for rollout in self.journal.get_since(min(ids)) if ids else ():
            if rollout.id in ids and rollout.status not in {status, Status.UNDONE}:
                rollout.status = status
                self.journal.save(rollout)

    def _find_unclaimed(self, keys: Collection[MigrationKey]) -> list[MigrationKey]:
        if not keys:
            return []
        claimed = {
            key for rollout in self.journal.get_open() for key in rollout.migrations
        }
        return [key for key in keys if key not in claimed]

    def _find_owner(self, keys: Collection[MigrationKey]) -> Rollout | None:
        """Return the newest open rollout that has one of these migrations."""
        for rollout in reversed(self.journal.get_open()) if keys else ():
            if not rollout.migrations.keys().isdisjoint(keys):
                return rollout
        return None


def _knows_all(rollout: Rollout, known: Container[MigrationKey]) -> bool:
    return all(key in known for key in rollout.migrations)
