"""Compatibility: lets a mirror run from or to a cluster at feature level 2, such as one of release 0.2.0.

Such a cluster has no retention holds, and does not report undelivered messages.

It can go when a mirror needs feature level 3 on both sides.
"""

from collections.abc import Awaitable, Callable, Mapping
from typing import Any

from raftq.base import levels
from raftq.base.wire import operations as ops
from raftq.client.partitions import PartitionClient
from raftq.client.transport.queue_info import QueueInfo
from raftq.client.transport.retry import once_activated
from raftq.errors import UnsupportedVersion
from raftq.federation.copying.cancellations import Cancellations
from raftq.federation.copying.duplicates import DuplicateFinder
from raftq.federation.copying.publish_options import OptionHistory
from raftq.federation.member import log


def subscription_names(hold: str) -> list[str]:
    return [f"{hold}-0", f"{hold}-1"]


def _harm(config: Mapping[str, Any]) -> str | None:
    """What a subscription that nobody consumes would do to a queue."""
    if config.get("max_messages") or config.get("max_bytes"):
        return "count against its max_messages or max_bytes"
    if config.get("dead_letter_queue") and config.get("on_expiry") != "discard":
        return "send acknowledged messages to its dead_letter_queue when they expire"
    if config.get("dead_letter_queue") and config.get("ordering") == "timestamp":
        return "send late messages to its dead_letter_queue twice"
    return None


class SubscriptionHold:
    """Keeps a source's uncopied messages with subscriptions, in place of a retention hold.

    Two subscriptions alternate: one starts at the end, everything before it is copied, and then the other is
    removed. A subscription counts against limits and makes dead letters, so it is refused where that would
    change the queue. Each `page` is the source's response to `unsettled`.
    """

    def __init__(self, source: PartitionClient, queue: str, hold: str) -> None:
        self.names = subscription_names(hold)
        """The subscription that keeps the messages, then the one that takes over."""
        self._source = source
        self._queue = queue
        self._is_subscribed = False
        self._is_rotating = False
        self._has_warned = False
        self._positions: list[int] = []

    async def check(self, config: Mapping[str, Any], fetch_page: Callable[[], Awaitable[ops.Unsettled]]) -> None:
        """Raise UnsupportedVersion if a new mirror would need a subscription that harms the source queue."""
        if config.get("retain") == "log" or (harm := _harm(config)) is None:
            return

        async def attempt() -> None:
            page = await fetch_page()
            # Refusing an existing mirror would only leave its subscription to grow.
            # `starts` lists the subscriptions, each with its first offset.
            exists = any(name in self.names for name, _ in page["starts"])
            if exists or page.get("holds") is not None:
                return
            raise UnsupportedVersion(
                f"mirroring queue {self._queue!r} needs feature level {levels.MIRROR_HOLDS.level} "
                f"on the source: below it, the mirror's subscription would {harm}; upgrade every "
                "node of the source"
            )

        await once_activated(attempt)  # A new cluster needs a moment to activate its level.

    def can_give_way(self, page: ops.Unsettled) -> bool:
        """Whether the source allows a hold in place of any subscriptions."""
        # A queue keeps its last subscription. It has no consumers then, so nobody is affected.
        has_other = any(name not in self.names for name, _ in page["starts"])
        return has_other and page.get("holds") is not None

    async def remove(self) -> None:
        for name in self.names:
            await self._source.unsubscribe(self._queue, name)

    async def secure(self, config: Mapping[str, Any], page: ops.Unsettled, positions: list[int]) -> None:
        """Keep the messages from `positions` on, like `RetentionHold.secure`.

        A queue with retain="log" needs no subscription for that.
        """
        if config.get("retain") == "log" and not self._is_subscribed:
            return
        if (harm := _harm(config)) and not self._has_warned:
            self._has_warned = True
            log.warning(
                "the mirror's subscription on %r can %s; upgrade the source to feature level 3", self._queue, harm
            )
        if not self._is_subscribed:
            starts = dict(page["starts"])
            self.names.sort(key=lambda name: (name not in starts, starts.get(name, 0)))
            await self._source.subscribe(self._queue, self.names[0])
            self._is_subscribed = True
        if positions != self._positions:
            await self._source.subscribe(self._queue, self.names[1], start="latest")
            self._is_rotating = True

    async def advance(self, positions: list[int]) -> None:
        """Remove the older subscription, once everything before the newer one has been copied."""
        if self._is_rotating:
            await self._source.unsubscribe(self._queue, self.names[0])
            self.names.reverse()
            self._is_rotating, self._positions = False, positions


async def dropped_copies(target: PartitionClient, queue: QueueInfo) -> int:
    """How many messages overflow has discarded, on a target that does not report reasons."""
    counts = (await target.describe_queue(queue.name)).subscriptions.values()
    return min(each.discarded + each.dead for each in counts) if "overflow" in queue.config else 0


async def undelivered(
    target: PartitionClient, queue: QueueInfo, partition: int, offsets: range, page: ops.Unsettled
) -> set[int]:
    """The offsets that no consumer gets. The target does not report them, so derive them from what is stored."""
    history = OptionHistory.read(page, queue.config)
    duplicates, found = DuplicateFinder(target, queue, partition), set[int]()
    async for response in target.raw_batches(queue, partition, offsets):
        found |= await duplicates.among(response, offsets, history)
    cancellations = Cancellations(target, queue.name, partition)
    await cancellations.find(offsets.start, offsets.stop)
    return found | cancellations.pending
