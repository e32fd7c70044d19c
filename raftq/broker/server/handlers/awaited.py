"""Parks requests on a leader until one of their messages is finished: acknowledged, dead or discarded.

This is the long poll with which a client waits for a job's outcome (`admin/message_status.py`).

Rules:

1. After a group has applied entries, its awaited offsets are compared with its state. No command has to
   report that it finished a message, so none can forget to. A group without waiting requests costs one
   lookup.
2. A long comparison is followed by a pause, or many scattered offsets would slow down every entry.
3. A request also ends with the leadership, its partition, its subscription and its connection.
4. A request beyond the node's limits does not wait. Its client then polls.
"""

from asyncio import TimerHandle
from bisect import bisect_left
from collections.abc import Iterator
from functools import partial
from typing import Final, NamedTuple

from raftq.base.ids import GroupId, PartitionNumber, QueueId
from raftq.base.limits import SECOND
from raftq.base.wire.requests import Settle
from raftq.broker.queue.administration.statuses import finished_among
from raftq.broker.server.context import NodeContext, machine_of
from raftq.broker.server.routing.eager import EagerSignal
from raftq.broker.server.routing.request import Request
from raftq.log.host import Group

REQUESTS_MAX: Final = 20_000
OFFSETS_MAX: Final = 200_000

_STEPS_WITHOUT_PAUSE: Final = 100
_PAUSE_SECONDS_PER_STEP: Final = 20e-6
"""About ten times as long as a step of a comparison takes."""


class SubscriptionKey(NamedTuple):
    """One subscription of one partition."""

    queue: QueueId
    partition: PartitionNumber
    subscription: str


class _AwaitedOffsets:
    """The awaited offsets of one subscription and partition, each with the signals of its requests."""

    def __init__(self) -> None:
        self.signals: dict[int, dict[EagerSignal[None], None]] = {}
        self.ascending: list[int] = []

    def add(self, offsets: list[int], signal: EagerSignal[None]) -> None:
        span = self._span_of(offsets)
        new = [offset for offset in offsets if offset not in self.signals]
        self.ascending[span] = sorted(self.ascending[span] + new)
        for offset in offsets:
            self.signals.setdefault(offset, {})[signal] = None

    def remove(self, offsets: list[int], signal: EagerSignal[None]) -> None:
        for offset in offsets:
            del self.signals[offset][signal]
            if not self.signals[offset]:
                del self.signals[offset]
        span = self._span_of(offsets)
        self.ascending[span] = filter(self.signals.__contains__, self.ascending[span])

    def overlaps(self, start: int, stop: int) -> bool:
        return bisect_left(self.ascending, start) < bisect_left(self.ascending, stop)

    def _span_of(self, offsets: list[int]) -> slice:
        first = bisect_left(self.ascending, offsets[0])
        return slice(first, bisect_left(self.ascending, offsets[-1] + 1))


class AwaitedMessages:
    """One node's awaited messages."""

    def __init__(self, context: NodeContext) -> None:
        self.requests = 0
        self._offsets = 0
        self._loop = context.loop
        self._groups: dict[GroupId, dict[SubscriptionKey, _AwaitedOffsets]] = {}
        self._pauses: dict[GroupId, TimerHandle] = {}
        context.events.applied.listen(self._compare)
        context.events.deposed.listen(self._deposed)

    async def wait(self, request: Request, group: Group, key: SubscriptionKey, offsets: list[int], micros: int) -> None:
        """Return when the response should be sent. `offsets` are distinct, ascending and unfinished."""
        is_full = self.requests >= REQUESTS_MAX or self._offsets + len(offsets) > OFFSETS_MAX
        if is_full or request.is_cancelled or not micros:
            return
        signal = EagerSignal[None](loop=self._loop)
        subscriptions = self._groups.setdefault(group.group, {})
        awaited = subscriptions.setdefault(key, _AwaitedOffsets())
        awaited.add(offsets, signal)
        self.requests += 1
        self._offsets += len(offsets)
        timer = self._loop.call_later(micros / SECOND, signal.set, None)
        request.on_cancel = partial(signal.set, None)
        try:
            group.hurry()  # The group may be holding the ack back, to batch it with later commands.
            await signal
        finally:
            timer.cancel()
            self.requests -= 1
            self._offsets -= len(offsets)
            awaited.remove(offsets, signal)
            if not awaited.signals:
                del subscriptions[key]
            if not subscriptions:
                del self._groups[group.group]
                if pause := self._pauses.pop(group.group, None):
                    pause.cancel()

    def has_any_of(self, settle: Settle) -> bool:
        if subscriptions := self._groups.get(settle.group):
            for item in settle.items:
                awaited = subscriptions.get(SubscriptionKey(settle.queue, item.partition, settle.subscription))
                if awaited is not None and awaited.overlaps(item.start, item.stop):
                    return True
        return False

    def compared(self) -> Iterator[tuple[GroupId, SubscriptionKey, list[int]]]:
        """The awaited offsets, except in groups whose comparison pauses. None of them is finished."""
        for group, subscriptions in self._groups.items():
            if group not in self._pauses:
                for key, awaited in subscriptions.items():
                    yield group, key, awaited.ascending

    def _compare(self, group: Group) -> None:
        subscriptions = self._groups.get(group.group)
        if subscriptions is None or group.group in self._pauses:
            return
        machine = machine_of(group)
        due: dict[EagerSignal[None], None] = {}
        steps = 0
        for key, awaited in subscriptions.items():
            partition = machine.partition_state(key.queue, key.partition)
            subscription = partition.subscriptions.get(key.subscription) if partition else None
            if partition is None or subscription is None:
                runs = [awaited.ascending]
            else:
                runs = list(finished_among(partition, subscription, awaited.ascending))
            steps += len(runs)
            for run in runs:
                for offset in run:
                    due |= awaited.signals[offset]
        if steps > _STEPS_WITHOUT_PAUSE:
            self._pauses[group.group] = self._loop.call_later(
                steps * _PAUSE_SECONDS_PER_STEP, self._resume, group, group.applied_index
            )
        for signal in due:
            signal.set(None)

    def _resume(self, group: Group, compared_index: int) -> None:
        del self._pauses[group.group]
        if group.applied_index != compared_index:
            self._compare(group)

    def _deposed(self, group: Group) -> None:
        due: dict[EagerSignal[None], None] = {}
        for awaited in self._groups.get(group.group, {}).values():
            for signals in awaited.signals.values():
                due |= signals
        for signal in due:
            signal.set(None)
