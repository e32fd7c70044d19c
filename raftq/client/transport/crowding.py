"""Asks for room before a large write, if its group is overloaded or its sender was refused.

A group is *crowded* for a client from a refusal until its calls of `wait_for_room` have not had to wait for
a while. Before each large write to a crowded group the client makes that call, so a body crosses the network
only when the leader has promised to admit it. A sender that holds back (`holdback.py`) makes the same call, and
learns from it whether there is a leader, and whether a limit or quota would refuse the write.

The call is advice. It stores nothing, so its failure never makes a write's outcome unknown, and a write
goes ahead without it if a node is too old to know it.
"""

import asyncio
from functools import partial
from typing import Final, NamedTuple

from raftq.client.compat import older_nodes
from raftq.client.ports import SECOND_US
from raftq.client.transport.connection import ATTEMPT_SECONDS, Connection, resolve
from raftq.env import Clock
from raftq.errors import Busy, QueueFull, RaftqError, StorageFull, Throttled, Timeout
from raftq.ids import GroupId, Partition, QueueId
from raftq.limits import KIB, MAX_FRAME_BYTES, ROOM_WAIT_MICROS_MAX
from raftq.wire import cbor, handshake
from raftq.wire import operations as ops
from raftq.wire.errors import WireError
from raftq.wire.frames import Frame, FrameKind
from raftq.wire.planned import PlannedBatch, encode_planned

CROWDED_US: Final = 2 * SECOND_US
"""Under a lasting overload a call now and then finds room at once, so one such call proves nothing."""

UNASKED_BYTES_MAX: Final = 4 * KIB
"""A write up to this size costs little more than the call for room."""
UNASKED_OVER_LIMIT_BYTES_MAX: Final = 256
"""Lower, because a limit or a quota refuses the same write dozens of times."""

_RESPONSE_US_MAX: Final = 250_000
_REFUSAL_PAUSE_SECONDS: Final = 0.1


def leader_timeout_us(left_us: int) -> int:
    """The timeout for the leader. It is shorter than the client's, so that a refusal arrives in time."""
    return left_us - min(left_us // 10, _RESPONSE_US_MAX)


def is_overload(error: WireError) -> bool:
    """Whether a node has refused a write that it had no room or no time for."""
    return isinstance(error, Busy | Timeout) and error.outcome == "not_applied"


def is_over_limit(error: WireError) -> bool:
    """Whether a queue's limit, a quota or a full disk has refused a write."""
    return isinstance(error, QueueFull | Throttled | StorageFull) and error.outcome == "not_applied"


class Write(NamedTuple):
    """A write that needs room."""

    queue: QueueId
    partition: Partition
    sender: int
    """The id of its producer or session."""
    size: int
    batches: tuple[PlannedBatch, ...] = ()
    """What must fit the limits. It is empty if an attempt may have been applied: that attempt may be
    what fills the queue, and only sending the write again tells its outcome.
    """


class Turn(NamedTuple):
    """The result of asking for room."""

    refusal: RaftqError | None = None
    """None if the write may be sent."""
    needed_us: int = 0
    """A write with less time left is not worth sending."""


class _Crowded(NamedTuple):
    until: int
    reason: RaftqError


class Crowding:
    """The groups that are crowded for one client."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self.groups: dict[GroupId, _Crowded] = {}

    def refused(self, group: GroupId, connection: Connection, reason: RaftqError) -> None:
        connection.watchdog.overloaded_at = asyncio.get_running_loop().time()
        self.groups[group] = _Crowded(until=self._clock.monotonic() + CROWDED_US, reason=reason)

    def reason(self, group: GroupId) -> RaftqError | None:
        """The error that names what was full; None unless the group is crowded."""
        crowded = self.groups.get(group)
        if crowded is not None and crowded.until <= self._clock.monotonic():
            del self.groups[group]
            return None
        return None if crowded is None else crowded.reason

    def must_ask(
        self, group: GroupId, connection: Connection, size: int, *, held_by: WireError | None = None
    ) -> bool:
        """Whether a write must wait for `ask`. `held_by` is the refusal for which its sender holds back."""
        if handshake.ROOM not in connection.features:
            return False
        if held_by is not None and is_over_limit(held_by):
            return size > UNASKED_OVER_LIMIT_BYTES_MAX
        return size > UNASKED_BYTES_MAX and (held_by is not None or self.reason(group) is not None)

    async def ask(self, group: GroupId, connection: Connection, write: Write, left_us: int) -> Turn:
        """Wait for at most `left_us` until the leader has room.

        Raises: NotLeader, Moved, or a retriable RaftqError with the outcome "not_applied".
        """
        earlier_reason = self.reason(group)
        left_us = min(left_us, ROOM_WAIT_MICROS_MAX)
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
        asked_at = self._clock.monotonic()
        response: asyncio.Future[Frame] = asyncio.get_running_loop().create_future()
        try:
            # `Connection.control` would take this deliberate wait for a sign of a slow cluster.
            connection.send(FrameKind.CONTROL, [cbor.encode(request)], partial(resolve, response))
            async with asyncio.timeout(left_us / SECOND_US):
                room = ops.WAIT_FOR_ROOM.decode_reply((await response).body)
        except RaftqError as error:
            if is_over_limit(error):
                return Turn(refusal=error)
            if write.batches and older_nodes.lacks_field(error, "batches"):
                left_us = max(asked_at + left_us - self._clock.monotonic(), 0)
                return await self.ask(group, connection, write._replace(batches=()), left_us)
            if error.retriable:
                raise type(error)(
                    str(error), outcome="not_applied", retry_after=error.retry_after
                ) from error
            # The leader is too old to be asked, or the write will get the same error.
            return Turn()
        except TimeoutError:
            return Turn(refusal=earlier_reason)
        if room["full"] is None:
            return Turn(needed_us=room["needed"])
        reason = Busy(room["full"], retry_after=_REFUSAL_PAUSE_SECONDS)
        self.refused(group, connection, reason)
        return Turn(needed_us=room["needed"]) if room["granted"] else Turn(refusal=reason)
