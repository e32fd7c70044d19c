"""Requests admission from a leader before a large write, so that no body is uploaded only to be refused.

Admission is the leader's promise to accept the write. Producers and transactions request it, with the
operation `wait_for_room`, in two cases:

- The Raft group is overloaded. For a client it counts as that from a refusal until its admission requests have
  not had to wait for a while. A body then crosses the network only when the leader has promised to admit it.
- The sender is backing off after a refusal (`send_backoff.py`). The request tells it whether there is a
  leader, and whether a limit or quota would refuse the write.

The request is only advice. It stores nothing, so its failure never makes a write's outcome unknown.
"""

import asyncio
from functools import partial
from typing import Final, NamedTuple

from raftq.base.env import Clock
from raftq.base.ids import GroupId, PartitionNumber, QueueId
from raftq.base.limits import KIB, MAX_FRAME_BYTES, ROOM_WAIT_US_MAX
from raftq.base.wire import cbor
from raftq.base.wire import operations as ops
from raftq.base.wire.errors import WireError
from raftq.base.wire.frames import Frame, FrameKind
from raftq.base.wire.planned import PlannedBatch, encode_planned
from raftq.client.ports import SECOND_US
from raftq.client.transport.connection import ATTEMPT_SECONDS, Connection, resolve
from raftq.errors import Busy, QueueFull, RaftqError, StorageFull, Throttled, Timeout

OVERLOADED_US: Final = 2 * SECOND_US
"""How long a group counts as overloaded after a refusal or a wait.

Under a lasting overload a request is now and then admitted at once, so one such request proves nothing."""

UNASKED_BYTES_MAX: Final = 4 * KIB
"""A write up to this size costs little more than an admission request, so it is sent without one."""
UNASKED_OVER_LIMIT_BYTES_MAX: Final = 256
"""The same after a refusal by a limit or a quota. It is lower, because those refuse a write dozens of times."""

_RESPONSE_US_MAX: Final = 250_000
_REFUSAL_PAUSE_SECONDS: Final = 0.1


def leader_timeout_us(left_us: int) -> int:
    """Return the leader's timeout. It is shorter than the client's, so that a refusal arrives in time."""
    return left_us - min(left_us // 10, _RESPONSE_US_MAX)


def is_overload(error: WireError) -> bool:
    """Whether a node has refused a write for lack of memory or time."""
    return isinstance(error, (Busy, Timeout)) and error.outcome == "not_applied"


def is_over_limit(error: WireError) -> bool:
    """Whether a queue's limit, a quota or a full disk has refused a write."""
    return isinstance(error, (QueueFull, Throttled, StorageFull)) and error.outcome == "not_applied"


class PendingWrite(NamedTuple):
    """Describes a write for its admission request."""

    queue: QueueId
    partition: PartitionNumber
    sender: int
    """The id of its producer or session."""
    size: int
    batches: tuple[PlannedBatch, ...] = ()
    """The batches that must fit the queue's limits. It is empty if an attempt may have been applied: that
    attempt may be what fills the queue, and only sending the write again tells its outcome.
    """


class AdmissionResult(NamedTuple):
    """The result of an admission request."""

    refusal: RaftqError | None = None
    """None if the write may be sent."""
    needed_us: int = 0
    """A write with less time left is not worth sending."""


class _Overload(NamedTuple):
    until: int
    reason: RaftqError


class AdmissionRequester:
    """Tracks which Raft groups are overloaded for one client, and sends its admission requests."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self.groups: dict[GroupId, _Overload] = {}

    def refused(self, group: GroupId, connection: Connection, reason: RaftqError) -> None:
        connection.watchdog.overloaded_at = asyncio.get_running_loop().time()
        self.groups[group] = _Overload(until=self._clock.monotonic() + OVERLOADED_US, reason=reason)

    def reason(self, group: GroupId) -> RaftqError | None:
        """Return the error that names what was full, or None unless the group is overloaded."""
        overload = self.groups.get(group)
        if overload is not None and overload.until <= self._clock.monotonic():
            del self.groups[group]
            return None
        return None if overload is None else overload.reason

    def must_request(self, group: GroupId, size: int, *, backoff_reason: WireError | None = None) -> bool:
        """Return whether a write needs an admission request. `backoff_reason` is its sender's last refusal."""
        if backoff_reason is not None and is_over_limit(backoff_reason):
            return size > UNASKED_OVER_LIMIT_BYTES_MAX
        return size > UNASKED_BYTES_MAX and (backoff_reason is not None or self.reason(group) is not None)

    async def ask(self, group: GroupId, connection: Connection, write: PendingWrite, left_us: int) -> AdmissionResult:
        """Request admission, and wait for at most `left_us` until the leader grants or refuses it.

        Raises: NotLeader, Moved, or a retriable RaftqError with the outcome "not_applied".
        """
        earlier_reason = self.reason(group)
        left_us = min(left_us, ROOM_WAIT_US_MAX)
        if earlier_reason is None:
            # The write needs no promise, and one that went unused would keep other queues waiting.
            write = write._replace(sender=0, size=1)
            left_us = min(left_us, int(ATTEMPT_SECONDS * SECOND_US))
        request = ops.WAIT_FOR_ROOM(
            queue=write.queue,
            partition=write.partition,
            sender=write.sender,
            size=min(write.size, MAX_FRAME_BYTES),
            timeout=leader_timeout_us(left_us),
        )
        if write.batches:
            request["batches"] = encode_planned(write.batches)
        response: asyncio.Future[Frame] = asyncio.get_running_loop().create_future()
        try:
            # `Connection.control` would take this deliberate wait for a sign of a slow cluster.
            connection.send(FrameKind.CONTROL, [cbor.encode(request)], partial(resolve, response))
            async with asyncio.timeout(left_us / SECOND_US):
                room = ops.WAIT_FOR_ROOM.decode_reply((await response).body)
        except RaftqError as error:
            if is_over_limit(error):
                return AdmissionResult(refusal=error)
            if error.retriable:
                raise type(error)(
                    str(error), outcome="not_applied", retry_after=error.retry_after, reason=error.reason
                ) from error
            # The write will get the same error.
            return AdmissionResult()
        except TimeoutError:
            return AdmissionResult(refusal=earlier_reason)
        if room["full"] is None:  # Otherwise it names what was full.
            return AdmissionResult(needed_us=room["needed"])
        reason = Busy(room["full"], retry_after=_REFUSAL_PAUSE_SECONDS)
        self.refused(group, connection, reason)
        return AdmissionResult(needed_us=room["needed"]) if room["granted"] else AdmissionResult(refusal=reason)
