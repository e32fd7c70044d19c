"""Reads what a check needs from the cluster.

It only looks up queues and reads logs. It opens no consumer or producer, so it creates no queue or
subscription, and no job gets a delivery. An outage raises, because a check that saw nothing must not pass.
"""

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from typing import Any

from raftq.client.api import QueueClient
from raftq.client.client import BaseClient
from raftq.client.held import HeldMessages
from raftq.client.results import DEFAULT_SUBSCRIPTION, QueueDescription, QueueSummary
from raftq.errors import AccessDenied, InvalidArgument, QueueNotFound, UnsupportedVersion
from raftq.jobs.checking.backlog import Backlog
from raftq.jobs.checking.deployment import Deployment
from raftq.jobs.core.settings import RESULTS_LOG
from raftq.security.permissions import User
from raftq.worker.recurring import user_of

Progress = Callable[[int, int], None]
"""Takes the number of jobs that were read so far, and their total."""


@dataclass
class Facts:
    """What the cluster has said. A queue that is in neither `queues` nor `missing` is hidden from the user."""

    user: User | None = None
    """None in a federation, where each cluster has its own users."""
    queues: dict[str, QueueSummary] = field(default_factory=dict)
    missing: set[str] = field(default_factory=set)
    abandoned: list[QueueDescription] = field(default_factory=list)
    backlogs: list[Backlog] = field(default_factory=list)


async def gather(client: QueueClient[Any], deployment: Deployment, progress: Progress) -> Facts:
    """Raises: RaftqError."""
    facts = Facts()
    if isinstance(client, BaseClient):
        facts.user = await user_of(client)
        facts.abandoned = await deployment.abandoned_queues(client)
    for name in dict.fromkeys(_queues_to_look_up(deployment)):
        if facts.user is None or facts.user.sees(name):
            try:
                facts.queues[name] = await client.get_queue(name)
            except QueueNotFound:
                facts.missing.add(name)
    described = []
    for name in map(deployment.settings.queue, deployment.work.queue_names):
        if name in facts.queues:
            described.append(await client.describe_queue(name))
        elif name not in facts.missing:
            facts.backlogs.append(Backlog(name, refusal="the user has no grant on it"))
    described += facts.abandoned
    facts.backlogs += await _read_all(client, facts.user, deployment, described, progress)
    return facts


def _queues_to_look_up(deployment: Deployment) -> Iterator[str]:
    settings = deployment.settings
    for name in [*deployment.worker_queues(), *deployment.sender_queues()]:
        yield settings.queue(name)
        if target := settings.given_for(name).get("dead_letter_queue"):
            yield target
    yield from (schedule.queue for schedule in deployment.other_schedules)
    if not settings.is_federated:
        yield settings.queue(RESULTS_LOG)


async def _read_all(
    client: QueueClient[Any],
    user: User | None,
    deployment: Deployment,
    queues: list[QueueDescription],
    progress: Progress,
) -> list[Backlog]:
    backlogs = [Backlog(queue.name, _depth(queue, deployment.subscription)) for queue in queues]

    def report() -> None:
        progress(sum(each.read for each in backlogs), sum(each.total for each in backlogs))

    for queue, backlog in zip(queues, backlogs, strict=True):
        if not backlog.total:
            continue
        if user is None or not isinstance(client, BaseClient):
            backlog.refusal = "it is federated; check each cluster with its own URL"
        elif deployment.subscription != DEFAULT_SUBSCRIPTION:
            backlog.refusal = f"a check reads only the subscription {DEFAULT_SUBSCRIPTION!r}"
        elif not user.may("receive", queue.name):  # A denied request would count towards an alert.
            backlog.refusal = "that needs the permission receive on the whole queue"
        else:
            with _noting_refusal(backlog):
                await _read(client, deployment, queue, backlog, report)
    return backlogs


def _depth(queue: QueueDescription, subscription: str) -> int:
    """Count the unfinished jobs. A log's first worker creates the subscription, and starts at the oldest."""
    with suppress(KeyError):
        return queue.subscriptions[subscription].depth
    return sum(each.next_offset - each.first_offset for each in queue.partitions)


@contextmanager
def _noting_refusal(backlog: Backlog) -> Iterator[None]:
    try:
        yield
    except (AccessDenied, InvalidArgument, UnsupportedVersion) as error:
        backlog.refusal = str(error)


async def _read(
    client: BaseClient[Any],
    deployment: Deployment,
    queue: QueueDescription,
    backlog: Backlog,
    report: Callable[[], None],
) -> None:
    """Read up to where each partition ended, so that senders cannot keep the check from finishing.

    Jobs in flight count too, because an old worker returns those that it has not finished.
    """
    held = await HeldMessages.open(client, queue.name)
    for each in queue.partitions:
        offsets = range(each.next_offset)
        steps = held.walk(
            each.partition, offsets, tried=None, keeps=lambda row: row.state != "dead"
        )
        async for step in steps:
            backlog.unreadable += step.unreadable
            messages = [found.message for found in step.found if not found.is_for_others]
            backlog.total -= len(step.found) - len(messages)
            # Validators and imports are the application's code, which may block or use this client.
            await asyncio.to_thread(backlog.add, messages, deployment)
            report()
