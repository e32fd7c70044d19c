"""Finds an application's queues that still hold jobs, although no task names them any more."""

import asyncio
from collections.abc import Iterable
from contextlib import suppress
from typing import Any, Final

from raftq.calls.reading import call_in
from raftq.client.client import BaseClient
from raftq.client.results import QueueDescription, QueueSummary
from raftq.client.stored import read_stored
from raftq.errors import AccessDenied, QueueNotFound, RaftqError
from raftq.jobs.core.findings import warn_of
from raftq.jobs.core.queue_rules import abandoned_queue
from raftq.jobs.core.queues import application_of
from raftq.jobs.core.settings import RESULTS_LOG, Settings
from raftq.jobs.definitions import Registry
from raftq.task_groups import at_most

_SEARCH_SECONDS: Final = 5.0
"""An outage of queues that the worker does not consume must not hold up its start for long."""

_QUEUES_AT_ONCE: Final = 8


async def warn_of_abandoned_queues(
    client: BaseClient[Any], settings: Settings, tasks: Registry, consumed: Iterable[str]
) -> None:
    """It passes over queues that the user may not read, and raises no `RaftqError`."""

    async def warn(queue: QueueSummary) -> None:
        with suppress(RaftqError):
            if found := await _if_abandoned(client, tasks, queue):
                warn_of([abandoned_queue(found, settings)])

    with suppress(RaftqError, TimeoutError):
        async with asyncio.timeout(_SEARCH_SECONDS):
            unused = await _unused(client, settings, tasks, consumed)
            await at_most(_QUEUES_AT_ONCE, map(warn, unused))


async def find_abandoned_queues(
    client: BaseClient[Any], settings: Settings, tasks: Registry, consumed: Iterable[str]
) -> list[QueueDescription]:
    """Return those that the user may see, without a limit of time. Raises: RaftqError."""
    unused = await _unused(client, settings, tasks, consumed)
    found = [await _if_abandoned(client, tasks, queue) for queue in unused]
    return [queue for queue in found if queue is not None]


async def _unused(
    client: BaseClient[Any], settings: Settings, tasks: Registry, consumed: Iterable[str]
) -> list[QueueSummary]:
    in_use = tasks.named_queues().union(consumed, [RESULTS_LOG])
    queues = _candidates(await client.list_queues(), settings.queue_prefix)
    return [each for each in queues if settings.queue_name(each.name) not in in_use]


def _candidates(queues: list[QueueSummary], prefix: str) -> list[QueueSummary]:
    """The queues with the application's label, and then those without one that may be its own."""
    dead_letter_queues = {queue.config.get("dead_letter_queue") for queue in queues}
    possible = [
        queue
        for queue in queues
        if queue.name.startswith(prefix) and queue.name not in dead_letter_queues
    ]
    labeled = [queue for queue in possible if application_of(queue) == prefix]
    unlabeled = [queue for queue in possible if application_of(queue) is None]
    # Every release gives a queue of tasks a `dedup_window`, which rules out most other queues.
    return labeled + [queue for queue in unlabeled if queue.config.get("dedup_window_us")]


async def _if_abandoned(
    client: BaseClient[Any], tasks: Registry, queue: QueueSummary
) -> QueueDescription | None:
    with suppress(AccessDenied, QueueNotFound):
        described = await client.describe_queue(queue.name)
        if not described.depth:
            return None
        if application_of(queue) is not None or await _has_own_call(client, tasks, described):
            return described
    return None


async def _has_own_call(client: BaseClient[Any], tasks: Registry, queue: QueueDescription) -> bool:
    """Whether the newest message of some partition calls a task that is declared here."""
    for each in queue.partitions:
        if not each.next_offset:
            continue
        newest = await read_stored(
            client, queue.name, partition=each.partition, offset=each.next_offset - 1
        )
        call = None if newest is None else call_in(newest.message.body)
        if call is not None and tasks.get(call.task) is not None:
            return True
    return False
