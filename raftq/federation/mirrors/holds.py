"""How a mirror's source keeps the messages that are not copied yet.

From feature level 3 it has a hold, which keeps stored data and nothing else. Below that, two
subscriptions take turns: one starts at the end, everything before it is copied, and then the other
is removed. A subscription counts against limits and makes dead letters, so it is refused where
that would change the queue.
"""

from collections.abc import Mapping
from contextlib import nullcontext, suppress
from dataclasses import dataclass
from typing import Any, Final

from xxhash import xxh3_64_hexdigest

from raftq.client.partitions import PartitionClient
from raftq.client.transport.retry import once_activated
from raftq.errors import AccessDenied, UnsupportedVersion
from raftq.federation.member import log
from raftq.tasks import together
from raftq.wire import operations as ops

HOLD_PREFIX: Final = "raftq-mirror-"
_TARGET_BYTES_MAX: Final = 255
"""A new or just upgraded cluster takes a moment to activate its feature level."""


@dataclass(frozen=True, slots=True)
class HoldStatus:
    """One mirror of a queue, as its source knows it.

    Attributes:
        name: Identifies the hold.
        target: The target's queue and URL; empty for a subscription.
        messages: How many it keeps.
        is_subscription: It was made below feature level 3, and is not converted yet.
    """

    name: str
    target: str
    messages: int
    is_subscription: bool


def hold_name(cluster_id: str, queue: str) -> str:
    """The name of the hold for a mirror with this target."""
    return HOLD_PREFIX + xxh3_64_hexdigest(f"{cluster_id}/{queue}".encode())


def target_note(url: str, queue: str) -> str:
    return f"{queue} at {url}".encode()[:_TARGET_BYTES_MAX].decode(errors="ignore")


def _subscriptions(hold: str) -> list[str]:
    return [f"{hold}-0", f"{hold}-1"]


async def partition_state(client: PartitionClient, queue: str, partition: int) -> ops.Unsettled:
    """The response to `unsettled`, without ranges. Its `end` is linearizable."""
    return await client.call(ops.UNSETTLED(name=queue, partition=partition, start=1 << 62))


async def list_holds(source: PartitionClient, queue: str) -> list[HoldStatus]:
    """The mirrors for which `queue` keeps messages. Raises: QueueNotFound."""
    partitions = range((await source.get_queue(queue)).partitions)
    found: dict[str, HoldStatus] = {}
    for page in await together(partition_state(source, queue, each) for each in partitions):
        rows = {name: (offset, target) for name, offset, target in page.get("holds") or ()}
        for offset, name, _ in sorted(page["subscriptions"], reverse=True):
            if name.startswith(HOLD_PREFIX) and name.endswith(("-0", "-1")):
                rows[name[:-2]] = (offset, "")
        for name, (offset, target) in rows.items():
            messages = page["end"] - offset + (found[name].messages if name in found else 0)
            found[name] = HoldStatus(name, target, messages, not target)
    return [found[name] for name in sorted(found)]


async def remove_hold(source: PartitionClient, queue: str, name: str) -> None:
    """Stop keeping messages under the hold `name`, in either form."""
    for subscription in _subscriptions(name):
        await source.unsubscribe(queue, subscription)
    if (await partition_state(source, queue, 0)).get("holds") is not None:
        await source.call(ops.REMOVE_HOLD(name=queue, hold=name))


def _harm(config: Mapping[str, Any]) -> str | None:
    """What a subscription that nobody consumes would do to a queue."""
    if config.get("max_messages") or config.get("max_bytes"):
        return "count against its max_messages or max_bytes"
    if config.get("dead_letter_queue") and config.get("on_expiry") != "discard":
        return "send acknowledged messages to its dead_letter_queue when they expire"
    if config.get("dead_letter_queue") and config.get("ordering") == "timestamp":
        return "send late messages to its dead_letter_queue twice"
    return None


class Hold:
    """The hold of a running mirror. Positions are the next offsets to copy, by partition."""

    def __init__(self, source: PartitionClient, queue: str, name: str, target: str) -> None:
        self.name = name
        self.subscriptions = _subscriptions(name)
        """The one that keeps the messages, then the one that takes over."""
        self._source = source
        self._queue = queue
        self._target = target
        self._is_set = False
        self._is_subscribed = False
        self._is_rotating = False
        self._has_warned = False
        self._positions: list[int] = []

    async def check(self, config: Mapping[str, Any]) -> None:
        """Raises: UnsupportedVersion if a new mirror would change the source."""
        if config.get("retain") == "log" or (harm := _harm(config)) is None:
            return

        async def attempt() -> None:
            page = await partition_state(self._source, self._queue, 0)
            # Refusing an existing mirror would only leave its subscription to grow.
            exists = any(name in self.subscriptions for name, _ in page["starts"])
            if exists or page.get("holds") is not None:
                return
            raise UnsupportedVersion(
                f"mirroring queue {self._queue!r} needs feature level 3 on the source: below it, the "
                f"mirror's subscription would {harm}; upgrade every node of the source"
            )

        await once_activated(attempt)

    async def secure(self, config: Mapping[str, Any], positions: list[int]) -> None:
        """Keep the messages from `positions` on. Call it before reading the ends to copy up to."""
        if self._is_set:
            return
        page = await partition_state(self._source, self._queue, 0)
        is_log = config.get("retain") == "log"
        # A log keeps its messages without a hold, so permission to receive is enough to mirror it.
        with suppress(AccessDenied) if is_log else nullcontext():
            if await self._convert(page, positions):
                return
        if is_log and not self._is_subscribed:
            return
        if (harm := _harm(config)) and not self._has_warned:
            self._has_warned = True
            log.warning(
                "the mirror's subscription on %r can %s; upgrade the source to feature level 3",
                self._queue,
                harm,
            )
        if not self._is_subscribed:
            starts = dict(page["starts"])
            self.subscriptions.sort(key=lambda name: (name not in starts, starts.get(name, 0)))
            await self._source.subscribe(self._queue, self.subscriptions[0])
            self._is_subscribed = True
        if positions != self._positions:
            await self._source.subscribe(self._queue, self.subscriptions[1], start="latest")
            self._is_rotating = True

    async def advance(self, positions: list[int]) -> None:
        """Everything up to the ends that were read after `secure` is on the target."""
        if self._is_set and positions != self._positions:
            await self._set(positions)
        elif self._is_rotating:
            await self._source.unsubscribe(self._queue, self.subscriptions[0])
            self.subscriptions.reverse()
            self._is_rotating, self._positions = False, positions

    async def _convert(self, page: ops.Unsettled, positions: list[int]) -> bool:
        """Set a hold in place of any subscriptions. Returns whether the source allows it."""
        names = [name for name, _ in page["starts"]]
        own = [name for name in names if name in self.subscriptions]
        # A queue keeps its last subscription. It has no consumers then, so nobody is affected.
        if page.get("holds") is None or own == names:
            return False
        with suppress(UnsupportedVersion):  # Another partition's group may be a step behind.
            await self._set(positions)
            for name in self.subscriptions:
                await self._source.unsubscribe(self._queue, name)
            self._is_set, self._is_rotating = True, False
        return self._is_set

    async def _set(self, positions: list[int]) -> None:
        offsets = [list(pair) for pair in enumerate(positions)]
        await self._source.call(
            ops.SET_HOLD(name=self._queue, hold=self.name, target=self._target, offsets=offsets)
        )
        self._positions = positions
