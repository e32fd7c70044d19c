"""Decides when a sender may send a large write, so that no body is uploaded only to be refused.

A *sender* is a producer's send queue for one partition, or one transaction's commit. *Admission* is the leader's
promise to accept its write. A sender requests it, with the operation `wait_for_room`, in two cases:

- The Raft group is overloaded. For a client it counts as that from a refusal until its admission requests have
  not had to wait for a while. A body then crosses the network only when the leader has promised to admit it.
- The sender is backing off after a refusal, whatever the reason was. The request tells it whether there is a
  leader, and whether a limit or quota would refuse the write.

The request is only advice. It stores nothing, so its failure never makes a write's outcome unknown.

Each sender has its own `SendBackoff`, so a refusal delays no other. Its times are monotonic microseconds.

Rules:

1. After a refusal, the sender requests admission before each large write, until a few in a row were admitted. Its
   retries then cost a small request each, and not a body.
2. The pause grows quickly with each large body that is refused, because no node foresees every refusal.
3. No attempt begins so late that its refusal would miss the deadline. The call would end with an unknown
   outcome, although nothing was admitted.
4. Senders that wait for a quota return at different times. Otherwise all would compete for the same capacity.
"""

import asyncio
from functools import partial
from typing import Final, NamedTuple

from raftq.base.backoff import Backoff
from raftq.base.env import Clock
from raftq.base.ids import GroupId, PartitionNumber, QueueId
from raftq.base.limits import KIB, MAX_FRAME_BYTES, ROOM_WAIT_US_MAX
from raftq.base.wire import cbor
from raftq.base.wire import operations as ops
from raftq.base.wire.errors import Moved, NotLeader, WireError
from raftq.base.wire.frames import Frame, FrameKind
from raftq.base.wire.planned_batches import PlannedBatch, encode_planned
from raftq.client.environment import SECOND_US, Outside
from raftq.client.transport.connection import ATTEMPT_SECONDS, Connection, resolve
from raftq.client.transport.retry import pause_before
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

_ADMISSIONS_TO_END: Final = 4
_REMEMBERED_US: Final = 2 * SECOND_US
_BODY_BACKOFF_US: Final = Backoff(first=10_000, limit=2 * SECOND_US, factor=4)
_QUOTA_BACKOFF_US: Final = Backoff(first=100_000, limit=2 * SECOND_US, factor=8)
"""A body that is refused again after `retry_after` has lost to other senders, who keep the quota in use."""
_RESENT_BYTES_PER_SECOND: Final = 64 * KIB
"""The growing pause of rule 2 never slows a sender down below this rate."""
_QUOTA_SPREAD_US_MAX: Final = SECOND_US // 2
"""A quota's token bucket holds one second's worth, so this delay loses none of it."""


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


def lacks_capacity(error: WireError | None) -> bool:
    """Whether the error refuses a write for overload, a limit or a quota."""
    return error is not None and (is_overload(error) or is_over_limit(error))


def is_refusal(error: WireError | None) -> bool:
    """Whether the error refuses a write that may be admitted later."""
    return isinstance(error, (NotLeader, Moved)) or lacks_capacity(error)


class SendBackoff:
    """The recent refusals of one sender, whose calls time out after `seconds`."""

    __slots__ = (
        "_admissions_left",
        "_bodies",
        "_body_pause_us",
        "_outside",
        "_refusal_us",
        "_responded_at",
        "_seconds",
        "reason",
    )  # fmt: skip

    def __init__(self, outside: Outside, seconds: float) -> None:
        self._outside = outside
        self._seconds = seconds
        self._end()

    def _end(self) -> None:
        self.reason: WireError | None = None
        """The last refusal, for as long as the sender backs off."""
        self._admissions_left = 0
        self._responded_at = 0
        self._bodies = 0
        """The number of bodies in a row that were refused for lack of capacity."""
        self._body_pause_us = 0
        self._refusal_us = 0
        """The time from sending a body to its refusal."""

    def refused(self, error: WireError) -> None:
        """Record the error of an admission request. An error that is no refusal is ignored."""
        if is_refusal(error):
            self.reason = error
            self._admissions_left = _ADMISSIONS_TO_END if is_over_limit(error) else 1
            self._responded_at = self._outside.clock.monotonic()

    def body_refused(self, error: WireError, *, size: int, sent_at: int) -> None:
        """As `refused`, for a write of `size` bytes that has crossed the network."""
        self.refused(error)
        if is_over_limit(error):  # A node delays the other refusals on purpose.
            self._refusal_us = self._responded_at - sent_at
        if lacks_capacity(error) and size > UNASKED_BYTES_MAX:
            longest_us = size * SECOND_US // _RESENT_BYTES_PER_SECOND
            backoff = _QUOTA_BACKOFF_US if isinstance(error, Throttled) else _BODY_BACKOFF_US
            pause_us = min(backoff.pause(self._bodies), longest_us)
            self._body_pause_us = pause_us + self._outside.entropy.below(pause_us // 4)
            self._bodies += 1

    def admitted(self) -> None:
        self._bodies = 0
        self._responded_at = self._outside.clock.monotonic()
        self._admissions_left -= 1
        if self._admissions_left <= 0:
            self._end()

    def end_if_stale(self) -> None:
        """Forget an old refusal, which says nothing about a new write. Call it when an idle sender gets one."""
        if self._outside.clock.monotonic() - self._responded_at > _REMEMBERED_US:
            self._end()

    @property
    def needed_us(self) -> int:
        """The time that an attempt must have left (rule 3)."""
        if self.reason is None:
            return 0
        timeout_us = int(self._seconds * SECOND_US)
        measured_us = min(self._refusal_us * 3 // 2, timeout_us // 2)
        return max(timeout_us - leader_timeout_us(timeout_us), measured_us)

    def pause_us(self, tries: int, error: WireError | None, *, left_us: int) -> int:
        """Return the pause after `error`. It is at least `left_us` if no attempt may follow."""
        pause_us = pause_before(self._outside, tries, error)
        if not is_refusal(error):
            return pause_us
        wanted_us = max(pause_us, self._body_pause_us)
        self._body_pause_us = 0
        if isinstance(error, Throttled):
            wanted_us += self._outside.entropy.below(min(pause_us, _QUOTA_SPREAD_US_MAX))
        # The longer pause must not cost the call its last chance.
        pause_us = max(pause_us, min(wanted_us, left_us - self.needed_us * 3 // 2))
        is_too_late = left_us - pause_us < self.needed_us
        return max(pause_us, left_us) if is_too_late else pause_us
