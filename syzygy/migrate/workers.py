"""Implement ``backfill --enqueue``, which creates one task per primary key range.

Scheduling is left to the task queue, and the journal doesn't track the tasks. The
remaining work is simply whichever rows are still NULL.

Don't rename this module to ``tasks``. Celery and Huey automatically import the
``tasks`` module of every installed app, and this module needs Django's task framework.
On Django 5.2, which has no ``django.tasks``, importing it would fail in any project
that hasn't installed the ``django-tasks`` package.
"""

import inspect
from hashlib import sha256
from typing import TYPE_CHECKING

import django
from django.core.management import CommandError
from django.db import connections

from syzygy.analysis.migration_files import read_lines
from syzygy.database.backends import get_backend
from syzygy.database.backends.timeouts import lock_timeouts
from syzygy.database.rows.batches import KeyRange
from syzygy.database.rows.ranges import divide
from syzygy.migrate.backfill import Job, NotPostponed, find_jobs, require_postponed
from syzygy.migrate.planning.post_deploy import PostDeployPlanner
from syzygy.migrate.planning.request import Request

if TYPE_CHECKING or django.VERSION >= (6, 0):
    from django.tasks import default_task_backend, task, task_backends
    from django.tasks.backends.dummy import DummyBackend
    from django.tasks.backends.immediate import ImmediateBackend
else:
    from django_tasks import default_task_backend, task, task_backends
    from django_tasks.backends.dummy import DummyBackend
    from django_tasks.backends.immediate import ImmediateBackend


class CodeMismatch(Exception):
    """The worker's copy of a migration differs from the one that was enqueued."""


def check_backend(queue: str) -> None:
    """Raise ``CommandError`` if the task backend has no workers or no such queue."""
    backend = task_backends["default"]
    if isinstance(backend, (DummyBackend, ImmediateBackend)):
        backend_name = type(backend).__name__
        raise CommandError(
            f"--enqueue needs workers, but {backend_name} doesn't use any. Change the "
            'default backend in TASKS, or run "backfill" without --enqueue.',
            returncode=2,
        )
    if backend.queues and queue not in backend.queues:
        queues = ", ".join(sorted(backend.queues))
        message = f'There\'s no "{queue}" queue in TASKS. Choose from: {queues}.'
        raise CommandError(message, returncode=2)


def enqueue(job: Job, queue: str) -> int:
    """Enqueue a task for each range of remaining rows, and return how many."""
    rows = job.find_rows()
    if rows is None:
        return 0
    digest = _get_source_digest(job)
    ranges = divide(rows)
    for key_range in ranges:
        backfill_range.using(queue_name=queue).enqueue(
            database=rows.db,
            migration=str(job.migration),
            position=job.position,
            digest=digest,
            keys=list(key_range),
        )
    return len(ranges)


def _get_source_digest(job: Job) -> str:
    """Return a hash of the source of the job's migration and backfill function."""
    lines = read_lines(job.migration.__module__)
    function = job.operation.get_function()
    if function is not None:
        function = inspect.unwrap(function)
    if inspect.isfunction(function) or inspect.ismethod(function):
        start = function.__code__.co_firstlineno - 1
        lines += inspect.getblock(read_lines(function.__module__)[start:])
    return sha256("".join(lines).encode()).hexdigest()[:16]


# @task requires an existing queue. Any will do, because enqueue() overrides the queue.
@task(queue_name=min(default_task_backend.queues, default="default"))
def backfill_range(
    database: str, migration: str, position: int, digest: str, keys: list[object]
) -> str:
    """Backfill the rows with ``keys[0] < pk <= keys[1]``, and describe the outcome.

    ``migration`` is "app_label.name", and ``position`` is the index of the ``Backfill``
    in its operations. Raise :class:`CodeMismatch` if ``digest`` doesn't match this
    worker's copy of the source.
    """
    connection = connections[database]
    planner = PostDeployPlanner(connection, Request())
    app_label, _, name = migration.partition(".")
    try:
        require_postponed(planner.journal, (app_label, name))
        jobs, _ = find_jobs(planner)
        for job in jobs:
            is_meant = str(job.migration) == migration and job.position == position
            if is_meant and _get_source_digest(job) == digest:
                with lock_timeouts(get_backend(connection)):
                    job.run(KeyRange(*keys))
                return "Backfilled."
    except NotPostponed as reason:
        return str(reason)
    raise CodeMismatch(
        f"This worker doesn't have {migration}, or has a different version of it than "
        "the release that enqueued the task. No rows were changed. Once all workers "
        'are on that release, rerun "backfill --enqueue".'
    )
