"""Finds an application's abandoned queues: those that still store jobs, although no task names them any more.

No worker consumes such a queue, so its jobs would wait unnoticed. A starting worker warns about them, and
the pre-deploy check (`--check`) reports them.
"""

import asyncio
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from typing import Any, Final, NamedTuple

from raftq import QueueDescription, QueueSummary
from raftq.base.jumps import Jumps
from raftq.base.task_groups import at_most
from raftq.client.internal.control_requests import BaseClient
from raftq.client.internal.stored_messages import read_stored
from raftq.errors import AccessDenied, QueueNotFound, RaftqError
from raftq.jobs.calls.job_messages import call_in
from raftq.jobs.calls.job_queues import belongs_to, owner_by_name
from raftq.jobs.calls.log_names import FLOWS_QUEUE
from raftq.jobs.core.app_settings import RESULTS_LOG, Settings
from raftq.jobs.core.findings import warn_of
from raftq.jobs.core.startup import abandoned_queue
from raftq.jobs.core.task_queues import application_of
from raftq.jobs.definitions import TaskRegistry

_SEARCH_SECONDS: Final = 5.0
"""An outage of queues that the worker does not consume must not hold up its start for long."""

_QUEUES_AT_ONCE: Final = 8


class QueueOwnership(NamedTuple):
    """The facts that distinguish an application's queues from those of other applications in the cluster."""

    prefix: str
    in_use: Collection[str]
    """The names in the cluster of the queues that the application still uses."""
    owns_task: Callable[[str], bool]
    """Whether a task with this name belongs to the application, or seems to have belonged to it."""


def package_of(task_name: str) -> str:
    """Return the top-level package, or "" for a name without a dot."""
    package, dot, _ = task_name.partition(".")
    return package if dot else ""


def jobs_application(settings: Settings, tasks: TaskRegistry, consumed: Iterable[str]) -> QueueOwnership:
    """Describe a `Jobs` application. Services can share a prefix, so it owns only the tasks of its packages."""
    packages = {package_of(task.name) for task in tasks}
    modules = filter(None, (getattr(task.function, "__module__", None) for task in tasks))
    packages.update(module.partition(".")[0] for module in modules)
    packages.discard("")
    names = tasks.named_queues().union(consumed, [RESULTS_LOG, FLOWS_QUEUE])
    return QueueOwnership(
        prefix=settings.queue_prefix,
        in_use={settings.queue_prefix + name for name in names},
        owns_task=lambda name: tasks.get(name) is not None or package_of(name) in packages,
    )


async def warn_of_abandoned_queues(
    client: BaseClient[Any], settings: Settings, tasks: TaskRegistry, consumed: Iterable[str]
) -> None:
    """Log a warning for each abandoned queue. Ignore unreadable queues and every `RaftqError`."""
    application = jobs_application(settings, tasks, consumed)

    async def warn(queue: QueueSummary) -> None:
        with suppress(RaftqError):
            if found := await _if_abandoned(client, application, queue):
                warn_of([abandoned_queue(found, settings)])

    with suppress(RaftqError, TimeoutError):
        async with asyncio.timeout(_SEARCH_SECONDS):
            unused = _candidates(await client.list_queues(), application)
            await at_most(_QUEUES_AT_ONCE, map(warn, unused))


async def find_abandoned_queues(client: BaseClient[Any], application: QueueOwnership) -> list[QueueDescription]:
    """Return the abandoned queues that the user may see, without a time limit. Raises: RaftqError."""
    unused = _candidates(await client.list_queues(), application)
    found = [await _if_abandoned(client, application, queue) for queue in unused]
    return [queue for queue in found if queue is not None]


async def former_queues(
    client: BaseClient[Any], settings: Settings, tasks: TaskRegistry, consumed: Iterable[str]
) -> list[str]:
    """Return the readable queues that the application has created and no task names, also empty ones.

    Raises: RaftqError.
    """
    unused = _candidates(await client.list_queues(), jobs_application(settings, tasks, consumed))
    user = await client.whoami()
    return [queue.name for queue in unused if application_of(queue) is not None and user.may("receive", queue.name)]


def _candidates(queues: list[QueueSummary], application: QueueOwnership) -> list[QueueSummary]:
    """Return the unused queues with the application's label, then the unlabeled ones that may be its own."""
    prefix = application.prefix
    excluded = {*application.in_use, *(queue.config.get("dead_letter_queue") for queue in queues)}
    listed = owner_by_name(queues)
    possible = [queue for queue in queues if belongs_to(prefix, queue.name, listed) and queue.name not in excluded]
    # `application_of` reads the label in which an application stores its prefix.
    labeled = [queue for queue in possible if application_of(queue) == prefix]
    # The same code may also run under a longer prefix, which a queue like "staging.default" reveals.
    defaults = (queue.name for queue in possible if queue.name.endswith("default"))
    longer_prefixes = tuple({name.removesuffix("default") for name in defaults} - {prefix})
    unlabeled = [
        queue for queue in possible if application_of(queue) is None and not queue.name.startswith(longer_prefixes)
    ]
    # Every release gives a queue of tasks a `dedup_window`, which rules out most other queues.
    for_tasks = [queue for queue in unlabeled if queue.config.get("dedup_window_us")]
    return labeled + for_tasks


async def _if_abandoned(
    client: BaseClient[Any], application: QueueOwnership, queue: QueueSummary
) -> QueueDescription | None:
    with suppress(AccessDenied, QueueNotFound):
        described = await client.describe_queue(queue.name)
        if not described.depth:
            return None
        if application_of(queue) is not None or await _has_own_call(client, application, described):
            return described
    return None


async def _has_own_call(client: BaseClient[Any], application: QueueOwnership, queue: QueueDescription) -> bool:
    """Whether the newest message of some partition calls one of the application's tasks."""
    for each in queue.partitions:
        end = Jumps.of(each.jumps).skip_back(each.next_offset)
        if not end:
            continue
        newest = await read_stored(client, queue.name, partition=each.partition, offset=end - 1)
        call = None if newest is None else call_in(newest.message.body)
        if call is not None and application.owns_task(call.task):
            return True
    return False
