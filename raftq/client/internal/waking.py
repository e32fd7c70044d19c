"""Ends the delay of chosen messages, so that they are ready at once.

It first requests their delivery counts, and then wakes them on the condition that those are unchanged. So a
request that is repeated after a lost response cannot skip a second backoff.
"""

from collections import defaultdict
from collections.abc import Sequence
from typing import Any, Final, NamedTuple

from raftq.base.call_errors import after_effect
from raftq.base.ids import DEFAULT_SUBSCRIPTION
from raftq.base.limits import MAX_WOKEN_MESSAGES
from raftq.base.wire import operations as ops
from raftq.client.administration.chosen_messages import NamedMessage, QueuePosition, locate, read_references
from raftq.client.client import BaseClient
from raftq.client.internal.control_requests import router_of
from raftq.client.transport.router_cache import QueueInfo
from raftq.errors import QueueNotFound

__all__ = ["MessageWaker", "WakeOutcome"]


class WakeOutcome(NamedTuple):
    """What has become of one message. Its `state` is as in the `wake` operation."""

    state: str
    delivery_count: int = 0
    waits_for_key: bool = False
    is_woken: bool = False
    """Whether it was delayed, and that delay is over. In a dry run, whether it would be."""


_UNKNOWN: Final = WakeOutcome("unknown")


class MessageWaker:
    """Wakes messages of one subscription. Its methods raise `RaftqError`."""

    def __init__(
        self, client: BaseClient[Any], queue: str, *, subscription: str = DEFAULT_SUBSCRIPTION, dry_run: bool = False
    ) -> None:
        self.is_paused = False
        self._router = router_of(client)
        self._seconds = client.timeout
        self._name = queue
        self._subscription = subscription
        self._dry_run = dry_run
        self._has_woken = False

    async def check(self) -> None:
        """Check that the queue's options and the permissions allow waking."""
        queue = await self._router.recent_queue(self._name, self._seconds)
        await self._request(queue, 0, [], delivery_count=None)

    async def wake(self, messages: Sequence[NamedMessage]) -> list[WakeOutcome]:
        """Return an outcome for each message, in the same order."""
        references = read_references(messages)
        self._has_woken = False
        queue = await self._router.recent_queue(self._name, self._seconds)
        located = await locate(self._router, self._seconds, self._name, references)
        if located.queue_id not in {None, queue.id}:
            raise QueueNotFound(f"queue {self._name!r} was deleted and recreated")
        by_partition = defaultdict(list)
        for partition, offset in located.pairs():
            by_partition[partition].append(offset)
        outcomes: dict[QueuePosition | None, WakeOutcome] = {}
        for partition, offsets in by_partition.items():
            for start in range(0, len(offsets), MAX_WOKEN_MESSAGES):
                page = offsets[start : start + MAX_WOKEN_MESSAGES]
                for offset, outcome in (await self._wake_page(queue, partition, page)).items():
                    outcomes[QueuePosition(partition, offset)] = outcome
        return [outcomes.get(position, _UNKNOWN) for position in located.positions]

    async def _wake_page(self, queue: QueueInfo, partition: int, offsets: list[int]) -> dict[int, WakeOutcome]:
        before = await self._request(queue, partition, offsets, delivery_count=None)
        self.is_paused = before["paused"]
        outcomes = _outcomes_in(before)
        by_count = defaultdict(list)
        for offset, outcome in outcomes.items():
            if outcome.state == "delayed":
                by_count[outcome.delivery_count].append(offset)
                outcomes[offset] = outcome._replace(is_woken=self._dry_run)
        if self._dry_run:
            return outcomes
        for count, delayed in by_count.items():
            after = await self._request(queue, partition, delayed, delivery_count=count)
            self._has_woken = True
            for offset, outcome in _outcomes_in(after).items():
                # After a lost response, a consumer may have had the message already.
                is_woken = outcome.state in {"ready", "settled"} or outcome.delivery_count > count
                outcomes[offset] = outcome._replace(is_woken=is_woken)
        return outcomes

    async def _request(
        self, queue: QueueInfo, partition: int, offsets: list[int], *, delivery_count: int | None
    ) -> ops.WakeResult:
        request = ops.WAKE(
            name=self._name,
            id=queue.id,
            subscription=self._subscription,
            partition=partition,
            offsets=[[partition, offset] for offset in offsets],
            delivery_count=delivery_count,
        )
        # The node that has described the queue may not know a new partition yet. Any node can forward.
        group = queue.groups[min(partition, len(queue.groups) - 1)]
        with after_effect(has_effect=self._has_woken):
            return await self._router.call(request.without_nulls(), self._seconds, group=group)


def _outcomes_in(reply: ops.WakeResult) -> dict[int, WakeOutcome]:
    return {
        offset: WakeOutcome(state, delivery_count, waits_for_key)
        for offset, state, delivery_count, waits_for_key in reply["messages"]
    }
