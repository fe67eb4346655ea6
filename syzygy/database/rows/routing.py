"""Choose the database for the queries in a batch that don't name one."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from threading import Lock, get_ident
from typing import Any, NamedTuple

from django.db import connections, router
from django.db.models import Model
from django.db.utils import ConnectionRouter

from syzygy.diagnostics import make_error
from syzygy.utils import internals

_changing_routers = Lock()


class _Route(NamedTuple):
    """Where the project's routers send a model. ``None`` means that they raised."""

    writes: str | None
    # If the routers name a replica with TEST["MIRROR"], this is its primary.
    reads: str | None


def _find_alias(
    choose: Callable[..., str], model: type[Model], **hints: Any
) -> str | None:
    """Return the database that the routers choose, or ``None`` if one of them fails."""
    try:
        return choose(model, **hints)
    except Exception:  # noqa: BLE001 - routers don't have an exception of their own
        # The migration didn't ask, so this error isn't the migration's. Routers raise
        # AttributeError or LookupError if no tenant is active, KeyError if a hint is
        # missing, and often a bare Exception to keep a model read-only.
        return None


class _BatchRouter:
    """The router that :func:`reading_from` installs. It only affects its own thread."""

    def __init__(self, alias: str, model: type[Model], *, is_migrating: bool) -> None:
        self.alias = alias
        self.is_migrating = is_migrating
        self.thread = get_ident()
        self.project_routers = ConnectionRouter(
            [other for other in router.routers if not isinstance(other, _BatchRouter)]
        )
        writes = _find_alias(router.db_for_write, model)
        self.batch = _Route(writes, self._find_reads(model))

    def _find_reads(self, model: type[Model], **hints: Any) -> str | None:
        alias = _find_alias(self.project_routers.db_for_read, model, **hints)
        if alias in connections.settings:
            return connections.settings[alias].get("TEST", {}).get("MIRROR") or alias
        return alias

    def db_for_read(self, model: type[Model], **hints: Any) -> str | None:
        """Return a query's database, or ``None`` to let the other routers decide."""
        if get_ident() != self.thread:
            return None
        writes = _find_alias(router.db_for_write, model, **hints)
        if not router.allow_migrate_model(self.alias, model):
            reads = _find_alias(self.project_routers.db_for_read, model, **hints)
            is_migrated = writes and router.allow_migrate_model(writes, model)
            if is_migrated or writes == reads:
                return writes
            return self._find_reads(model, **hints)
        if writes and self.batch.writes:
            route = _Route(writes, reads=writes)
        else:
            route = _Route(writes, self._find_reads(model, **hints))
        if not self._is_beside_batch(route):
            return writes or self._require_primary(model, route.reads)
        # Django passes an instance if a query starts from one, as order.customer does.
        instance = hints.get("instance")
        origin = None if instance is None else internals.get_origin(instance)
        starts_here = origin == self.alias if origin else self.is_migrating
        if starts_here:
            return self.alias
        return writes or self.batch.writes

    def _is_beside_batch(self, route: _Route) -> bool:
        """Return whether the routers keep a model in the same database as the batch."""
        if route.writes == self.batch.writes:
            return True
        if route.writes and self.batch.writes:
            return False
        # One of the two models is read-only, so go by where that one is read.
        read_only, writable = route, self.batch
        if route.writes:
            read_only, writable = self.batch, route
        return read_only.reads is not None and read_only.reads in writable

    def _require_primary(self, model: type[Model], alias: str | None) -> str | None:
        """Return the database of a read-only model, unless it may be a replica."""
        has_unknown_replicas = self.batch.reads != self.batch.writes
        if has_unknown_replicas and alias not in {None, self.alias}:
            raise make_error(
                "unknown-primary",
                f'A batch would read {model._meta.label} from "{alias}", which may be '
                "a replica. The routers' db_for_write() raises an error for that model "
                "instead of naming its primary database.",
                'Add using() to the query, or set each replica\'s TEST["MIRROR"] to '
                "its primary in DATABASES. Then rerun the command.",
            )
        return alias


@contextmanager
def reading_from(
    alias: str, model: type[Model], *, is_migrating: bool = True
) -> Iterator[None]:
    """Route this thread's reads while batches of ``model`` are changed on ``alias``.

    A replica may lag and can't see a batch's changes, so a query without ``using()``
    reads the database that Django would *write* to.

    The routers don't know about ``migrate --database``, though, and may name another
    tenant's database or another alias of the primary. So if they give the same answer
    for a query as for ``model``, it reads ``alias`` instead, as long as it starts from
    a row that was loaded from there. If ``alias`` is the database being migrated, the
    same goes for a query that doesn't start from a row, like ``Order.objects.all()``.

    If the routers refuse to write one of the two models, their answers for reads are
    compared instead. A query raises ``CommandError`` if it might still read a replica.
    """
    own_router = _BatchRouter(alias, model, is_migrating=is_migrating)
    # Replace the list rather than mutate it, since other threads may be iterating it.
    with _changing_routers:
        router.routers = [own_router, *router.routers]
    try:
        yield
    finally:
        with _changing_routers:
            router.routers = [
                other for other in router.routers if other is not own_router
            ]
