"""Checks that a simulated consumer never has more messages in flight than its prefetch, by the Raft log.

A message counts from its DELIVER until the application acknowledges it or the delivery ends. So a client
that takes too many and requeues the surplus is caught.

Two cases legitimately exceed the limit, because the client requeues the messages later: a receive that fails
although it was applied, and a suspect (a message that may have crashed a consumer) that it cannot start.
After either, that consumer is no longer checked.
"""

from collections.abc import Sequence

from raftq.base.ids import GroupId, PartitionNumber, QueueId, SessionId
from raftq.broker.queue.commands import Deliver, DeliverRequest
from raftq.broker.queue.commands.layout import DELIVER
from raftq.broker.queue.commands.reader import decode
from raftq.broker.queue.machine import QueueMachine
from raftq.broker.queue.replies import Delivered, TakerResult
from raftq.client.message import BaseMessage
from raftq.client.transport.session import Sessions
from raftq.log.machine import Commands
from raftq.sim.checks.partition_locations import PartitionLocations
from raftq.sim.checks.replication import ViolationError

_DeliveryKey = tuple[GroupId, SessionId, PartitionNumber, int]
"""A delivery, with the group and session that took it."""


class PrefetchLimit:
    """Watches the only consumer of a client, from now on. Its receives are those with the prefetch flag."""

    def __init__(self, sessions: Sessions, queue: QueueId, prefetch: int) -> None:
        self._sessions = sessions
        self._queue = queue
        self._prefetch = prefetch
        self._numbers_before = {group: each.last_number for group, each in sessions.by_group.items()}
        self._failures_before = self._failures()
        self._has_suspect = False
        self._in_flight: dict[_DeliveryKey, set[int]] = {}
        """The unacknowledged offsets of each delivery. A retry repeats a delivery."""

    def _failures(self) -> int:
        return sum(each.failed_receives for each in self._sessions.by_group.values())

    def acknowledged(self, message: BaseMessage) -> None:
        """Stop counting a message. Call this before the application acknowledges it."""
        target = message.source.target
        key = (target.group, target.session, message.partition, message.source.delivery)
        self._in_flight.get(key, set()).discard(message.offset)

    def applied(
        self,
        group: GroupId,
        machine: QueueMachine,
        entry: Commands,
        replies: Sequence[object],
        locations: PartitionLocations,
    ) -> None:
        """Check an entry, once. Raises: ViolationError."""
        for (header, _), reply in zip(entry, replies, strict=True):
            if header[0] == DELIVER and isinstance(reply, Delivered):
                command = decode(header)
                assert isinstance(command, Deliver)
                for taker, result in zip(command.takers, reply.results, strict=True):
                    self._delivered(group, taker, result)
        for key in list(self._in_flight):
            taken_in, session, number, delivery = key
            # The reference model of the partition, in whichever group it is.
            partition = locations.partitions[self._queue, number]
            state = partition.deliveries[delivery]
            if state.session != session:  # It has moved.
                is_in_flight = bool(state.held) and partition.is_live(delivery)
            else:
                is_in_flight = taken_in != group or delivery in machine.held_by(session)
            if not is_in_flight:
                del self._in_flight[key]
        count = sum(map(len, self._in_flight.values()))
        is_exempt = self._has_suspect or self._failures() > self._failures_before
        if count > self._prefetch and not is_exempt:
            raise ViolationError(f"{count} messages are in flight to a consumer whose prefetch is {self._prefetch}")

    def _delivered(self, group: GroupId, taker: DeliverRequest, result: TakerResult) -> None:
        is_ours = taker.prefetch and taker.queue == self._queue
        is_ours = is_ours and self._sessions.owns(group, taker.session)
        if is_ours and taker.number > self._numbers_before.get(group, 0):
            for each in result.deliveries:
                self._has_suspect |= any(each.suspicions)
                offsets = {at for start, stop, _ in each.ranges for at in range(start, stop)}
                key = (group, taker.session, each.partition, each.delivery)
                self._in_flight.setdefault(key, offsets)
