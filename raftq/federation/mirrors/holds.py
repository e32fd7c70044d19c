"""Manages a mirror's retention hold, which makes the source keep the messages that are not copied yet.

A hold keeps stored data and has no effect on consumers. On a source below `levels.MIRROR_HOLDS`, the mirror
uses subscriptions instead (`compat`), until the source is upgraded.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final

from xxhash import xxh3_64_hexdigest

from raftq.base.reserved_names import HOLD_PREFIX
from raftq.base.task_groups import together
from raftq.base.wire import operations as ops
from raftq.client.partitions import PartitionClient
from raftq.errors import AccessDenied, UnsupportedVersion
from raftq.federation.mirrors import compat

_TARGET_BYTES_MAX: Final = 255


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


async def partition_state(client: PartitionClient, queue: str, partition: int) -> ops.Unsettled:
    """The response to `unsettled`, without ranges. Its `end` is linearizable."""
    return await client.call(ops.UNSETTLED(name=queue, partition=partition, start=1 << 62))


async def list_holds(source: PartitionClient, queue: str) -> list[HoldStatus]:
    """The mirrors for which `queue` keeps messages. Raises: QueueNotFound."""
    partitions = range((await source.get_queue(queue)).partitions)
    found: dict[str, HoldStatus] = {}
    for page in await together(partition_state(source, queue, each) for each in partitions):
        rows = {name: (offset, target) for name, offset, target in page.get("holds") or ()}
        for offset, name, *_ in sorted(page["subscriptions"], reverse=True):
            if name.startswith(HOLD_PREFIX) and name.endswith(("-0", "-1")):
                rows[name[:-2]] = (offset, "")
        for name, (offset, target) in rows.items():
            messages = page["end"] - offset + (found[name].messages if name in found else 0)
            found[name] = HoldStatus(name, target, messages, not target)
    return [found[name] for name in sorted(found)]


async def remove_hold(source: PartitionClient, queue: str, name: str) -> None:
    """Stop keeping messages under the hold `name`, in either form."""
    for subscription in compat.subscription_names(name):
        await source.unsubscribe(queue, subscription)
    if (await partition_state(source, queue, 0)).get("holds") is not None:
        await source.call(ops.REMOVE_HOLD(name=queue, hold=name))


class RetentionHold:
    """The hold of a running mirror. Positions are the next offsets to copy, by partition."""

    def __init__(self, source: PartitionClient, queue: str, name: str, target: str) -> None:
        self.name = name
        self.subscriptions = compat.SubscriptionHold(source, queue, name)
        self.is_denied = False
        """Whether the source is a log on which the user may not set a hold."""
        self._source = source
        self._queue = queue
        self._target = target
        self._is_set = False
        self._positions: list[int] = []

    async def check(self, config: Mapping[str, Any]) -> None:
        """Raise UnsupportedVersion if the source has no holds, and a subscription would change its behavior."""
        await self.subscriptions.check(config, self._state)

    async def secure(self, config: Mapping[str, Any], positions: list[int]) -> None:
        """Keep the messages from `positions` on. Call it before reading the ends to copy up to."""
        if self._is_set:
            return
        page = await self._state()
        if self.subscriptions.can_give_way(page):
            try:
                await self._set(positions)
                await self.subscriptions.remove()
            except UnsupportedVersion:
                pass  # Another partition's group may be a step behind in activating the feature level.
            except AccessDenied:
                # A log keeps its messages without a hold, so permission to receive is enough to mirror it.
                if config.get("retain") != "log":
                    raise
                self.is_denied = True
            else:
                self._is_set = True
                self.is_denied = False
                return
        await self.subscriptions.secure(config, page, positions)

    async def advance(self, positions: list[int]) -> None:
        """Move the hold up to `positions`.

        Everything up to the ends read after `secure` must be on the target.
        """
        if not self._is_set:
            await self.subscriptions.advance(positions)
        elif positions != self._positions:
            await self._set(positions)

    async def _state(self) -> ops.Unsettled:
        return await partition_state(self._source, self._queue, 0)

    async def _set(self, positions: list[int]) -> None:
        offsets = [list(pair) for pair in enumerate(positions)]
        await self._source.call(ops.SET_HOLD(name=self._queue, hold=self.name, target=self._target, offsets=offsets))
        self._positions = positions
