"""Prepares the target cluster of `raftq replay --consumers`, and counts the dead letters that the run left there.

The simulated consumers settle messages for good. So a queue that exists must be one that nobody else uses.
`REPLAY_SUBSCRIPTION`, the keeper, is an unconsumed subscription that retains the messages for verification.

`split_by_queue` divides the input among Spark tasks, so that each of the target's queues is in one task.
That task both publishes the queue and simulates its consumers. A portion of a recorded log can contain several
queues, so each task reads it and keeps only its own.
"""

from collections.abc import AsyncGenerator, Iterator, Mapping, Sequence
from contextlib import aclosing, contextmanager, suppress
from dataclasses import replace
from functools import partial
from typing import Final, NamedTuple

from raftq.base.filters import decode_filter, encode_filter
from raftq.base.reserved_names import REPLAY_SUBSCRIPTION
from raftq.client.partitions import PartitionClient
from raftq.client.transport.router_cache import QueueInfo
from raftq.errors import InvalidArgument, RaftqError
from raftq.spark.cluster_connection import Connection
from raftq.spark.pipeline.consumers.played_consumers import RecordedSubscription
from raftq.spark.pipeline.recordings.recording import InputSplit, QueuePartition, Recording, Window
from raftq.spark.pipeline.replay_player import ReplayTarget
from raftq.spark.pipeline.replay_report import SubscriptionReport
from raftq.spark.replay_names import prefixed

_DROPS_KEPT: Final = {"max_messages": "max_messages", "max_bytes": "max_bytes", "message_ttl_us": "message_ttl"}
"""The options under which `REPLAY_SUBSCRIPTION` would fill the queue or lose messages, by their stored names."""


def refuse_unsuitable(
    connection: Connection,
    existing: Mapping[str, QueueInfo],
    subscriptions: Sequence[RecordedSubscription],
    *,
    prefix: str,
    verify: bool,
) -> None:
    """Raise InvalidArgument for an existing queue that others use, or whose options would spoil the replay.

    `existing` has the queues that the target already has, by source name.
    """
    played = {prefixed(prefix, subscription.queue) for subscription in subscriptions}
    for subscription in subscriptions:
        queue = existing.get(subscription.queue)
        if queue is None:
            continue
        problem = _unsuitable_option(queue, played, verify=verify)
        if problem is None:
            problem = connection.call(partial(_other_use, queue.name, subscription))
        if problem is not None:
            raise InvalidArgument(
                f"consumers cannot be played on queue {queue.name!r}: {problem}; "
                "use --prefix to replay into a new queue"
            )


def _unsuitable_option(queue: QueueInfo, played: set[str], *, verify: bool) -> str | None:
    config: Mapping[str, object] = queue.config
    if config.get("paused"):
        return "it is paused"
    if config.get("ordering") == "timestamp":
        return "it is ordered by timestamp, so the recorded messages would be late"
    if config.get("dead_letter_queue") in played:
        return "its dead letters would go to a queue that is replayed too"
    for stored_name, name in _DROPS_KEPT.items():
        if config.get(stored_name) and verify and _needs_keeper(queue):
            return f"with {name} it cannot keep the messages for verification (--no-verify skips that)"
    return None


async def _other_use(queue: str, recorded: RecordedSubscription, client: PartitionClient) -> str | None:
    subscription = recorded.name
    if subscription not in (await client.describe_queue(queue)).subscriptions:
        return None
    description = await client.describe_queue(queue, subscription=subscription)
    if encode_filter(description.filter) != recorded.filter:
        return f"its subscription {subscription!r} differs from the recorded one in its filter"
    if description.depth:
        return f"its subscription {subscription!r} holds {description.depth:,} other messages"
    if description.outlook.waiting_consumers:
        return f"its subscription {subscription!r} has other consumers"
    return None


def _needs_keeper(queue: QueueInfo) -> bool:
    return queue.config.get("retain") != "log"


@contextmanager
def subscribed(target: ReplayTarget, subscriptions: Sequence[RecordedSubscription], *, verify: bool) -> Iterator[None]:
    """Create the subscriptions, and for the length of the block the `REPLAY_SUBSCRIPTION` of each of their queues."""
    queues = [target.queues[name] for name in sorted({one.queue for one in subscriptions})]
    kept = [queue.name for queue in queues if verify and _needs_keeper(queue)]

    async def subscribe(client: PartitionClient) -> None:
        for subscription in subscriptions:
            queue = target.queues[subscription.queue].name
            wanted = decode_filter(subscription.filter) or None
            await client.subscribe(queue, subscription.name, start="latest", filter=wanted)
        for queue in kept:
            await client.subscribe(queue, REPLAY_SUBSCRIPTION, start="latest")

    async def delete_keepers(client: PartitionClient) -> None:
        for queue in kept:
            await client.unsubscribe(queue, REPLAY_SUBSCRIPTION, force=True)

    try:
        target.connection.call(subscribe)
        yield
    except BaseException:
        with suppress(RaftqError):  # The first error is the one to report.
            target.connection.call(delete_keepers)
        raise
    target.connection.call(delete_keepers)


def dead_letters(target: ReplayTarget) -> dict[tuple[str, str], int]:
    """Count each subscription's dead letters, by its queue's name in the target and its own."""

    async def count(client: PartitionClient) -> dict[tuple[str, str], int]:
        return {
            (queue.name, name): counts.dead
            for queue in target.queues.values()
            for name, counts in (await client.describe_queue(queue.name)).subscriptions.items()
        }

    return target.connection.call(count)


def with_dead_letters(
    target: ReplayTarget, reports: Sequence[SubscriptionReport], before: Mapping[tuple[str, str], int]
) -> list[SubscriptionReport]:
    """The reports with the target's own count of new dead letters, which outlives a killed task.

    A queue that forwards its dead letters no longer counts them, so there the simulated consumers' count stays.
    """
    after = dead_letters(target)
    forwarding = {one.name for one in target.queues.values() if one.config.get("dead_letter_queue")}

    def counted(report: SubscriptionReport) -> SubscriptionReport:
        if report.queue in forwarding:
            return report
        name = (report.queue, report.subscription)
        dead = after.get(name, 0) - before.get(name, 0)
        return replace(report, replayed=replace(report.replayed, dead=dead))

    return sorted(map(counted, reports), key=lambda report: (report.queue, report.subscription))


class _QueuesOfSplit(NamedTuple):
    split: InputSplit
    queues: frozenset[str]

    @property
    def offsets(self) -> Mapping[QueuePartition, range | None]:
        return {
            (queue, partition): offsets
            for (queue, partition), offsets in self.split.offsets.items()
            if queue in self.queues
        }

    @property
    def weight(self) -> int:
        return self.split.weight

    async def read(
        self, client: PartitionClient | None, resume: Mapping[QueuePartition, int], /
    ) -> AsyncGenerator[Window]:
        async with aclosing(self.split.read(client, resume)) as windows:
            async for window in windows:
                own = {
                    (queue, partition): found for (queue, partition), found in window.items() if queue in self.queues
                }
                if own:
                    yield own


def split_by_queue(recording: Recording, weights: Mapping[str, int], tasks: int) -> list[Recording]:
    """At most `tasks` parts of similar weight. Each queue is in exactly one."""
    shares: list[list[str]] = [[] for _ in range(min(tasks, len(recording.queues)))]
    loads = [0] * len(shares)
    for queue in sorted(recording.queues, key=lambda name: -weights.get(name, 0)):
        lightest = loads.index(min(loads))
        shares[lightest].append(queue)
        loads[lightest] += weights.get(queue, 0) + 1
    return [_only(recording, queues) for queues in shares]


def _only(recording: Recording, queues: list[str]) -> Recording:
    parts = (_QueuesOfSplit(split, frozenset(queues)) for split in recording.splits)
    return replace(
        recording,
        queues={name: recording.queues[name] for name in queues},
        splits=[part for part in parts if part.offsets],
    )
