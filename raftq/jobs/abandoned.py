"""Warns of an application's queues that still hold jobs, although no task names them any more."""

import asyncio
from collections.abc import Iterable
from contextlib import suppress
from typing import Any, Final

from raftq.calls.reading import call_in
from raftq.client.client import BaseClient
from raftq.client.results import QueueDescription, QueueSummary
from raftq.client.stored import read_stored
from raftq.errors import RaftqError
from raftq.jobs.core.queues import application_of
from raftq.jobs.core.settings import RESULTS_LOG, Settings
from raftq.jobs.definitions import Registry
from raftq.task_groups import at_most
from raftq.worker.logs import log

_SEARCH_SECONDS: Final = 5.0
"""An outage of queues that the worker does not consume must not hold up its start for long."""

_QUEUES_AT_ONCE: Final = 8


async def warn_of_abandoned_queues(
    client: BaseClient[Any], settings: Settings, tasks: Registry, consumed: Iterable[str]
) -> None:
    """It passes over queues that the user may not read, and raises no `RaftqError`."""
    in_use = tasks.named_queues().union(consumed, [RESULTS_LOG])
    with suppress(RaftqError, TimeoutError):
        async with asyncio.timeout(_SEARCH_SECONDS):
            queues = _candidates(await client.list_queues(), settings.queue_prefix)
            unused = (each for each in queues if settings.queue_name(each.name) not in in_use)
            await at_most(
                _QUEUES_AT_ONCE, (_check(client, settings, tasks, each) for each in unused)
            )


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


async def _check(
    client: BaseClient[Any], settings: Settings, tasks: Registry, queue: QueueSummary
) -> None:
    with suppress(RaftqError):
        described = await client.describe_queue(queue.name)
        if not described.depth:
            return
        if application_of(queue) is not None or await _has_own_call(client, tasks, described):
            log.warning(
                "no task names the queue %r, which still holds jobs (%d); unless it is another "
                "service's, run a worker that has their tasks with `--queue %s` until it is empty",
                queue.name,
                described.depth,
                settings.queue_name(queue.name),
            )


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
