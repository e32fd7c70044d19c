"""Declares the RPCs on consumer sessions, idempotent producers and SQS-style leases.

A session is a client's identity in one Raft group, and owns its deliveries. After a reconnect the client
attaches to it again, with a higher `attachment` number that fences the old connection. A lease is a delivery
that belongs to no session, and is settled by its handle.
"""

from typing import Annotated, NotRequired, TypedDict

from raftq.base.ids import Offset, PartitionNumber, ProducerId, QueueId, SessionId
from raftq.base.limits import MAX_FRAME_BYTES, MAX_LEASES, ROOM_WAIT_US_MAX, VISIBILITY_US_MAX
from raftq.base.wire import leases, planned
from raftq.base.wire.operations.declaration import (
    U32,
    Empty,
    Field,
    GroupRequest,
    Operation,
    PartitionField,
    Positive,
    QueueNumber,
    SubscriptionName,
    Word,
)

Session = TypedDict("Session", {"session": SessionId, "attachment": int})
OPEN_SESSION = Operation("open_session", GroupRequest, Session, "authenticated", "group leader")
"""Opens a [session](#sessions)."""


class OfSession(GroupRequest):
    session: Annotated[SessionId, Field(low=1)]
    attachment: U32


class Attach(OfSession):
    last_seen: int


class HeldDelivery(TypedDict):
    """A delivery that a session has not settled."""

    delivery: int
    queue: QueueId
    partition: PartitionNumber
    subscription: str
    deadline: int
    ranges: list[Annotated[tuple[Offset, Offset, int], "start, stop, delivery_count"]]


Attached = TypedDict("Attached", {"attachment": int, "held": list[HeldDelivery]})
ATTACH = Operation("attach", Attach, Attached, "authenticated", "group leader")
"""Binds a session to this connection, and fences its older ones. `held` lists the session's deliveries above
`last_seen`. The requested attachment must exceed all earlier ones; one below the current attachment gets
SessionExpired."""
CLOSE_SESSION = Operation("close_session", OfSession, Empty, "authenticated", "group leader")
"""Ends a session and requeues its deliveries."""


class OfProducer(TypedDict):
    queue: QueueNumber
    partition: PartitionField
    producer: Annotated[ProducerId, Field(low=1)]
    opener: Positive
    min_sequence: NotRequired[Annotated[int, Field(high=(1 << 62) - 1)] | None]


class OpenProducer(OfProducer):
    epoch: U32


class ProducerState(TypedDict):
    opened: bool
    epoch: int
    last_sequence: int
    last_offset: int
    evicted_time: NotRequired[int]


OPEN_PRODUCER = Operation("open_producer", OpenProducer, ProducerState, "send", "partition leader")
"""Opens the next epoch if `epoch` is current or the [producer](#producers) is unknown. Otherwise
`opened` is false and nothing changes. `last_sequence` is -1 if nothing was published. Batches up to
the producer time `evicted_time` may be stored and forgotten. A retry with the same random `opener`
gets the same response."""


class WaitForRoom(TypedDict):
    queue: QueueNumber
    partition: PartitionField
    sender: int
    size: Annotated[int, Field(low=1, high=MAX_FRAME_BYTES)]
    timeout: Annotated[int, Field(high=ROOM_WAIT_US_MAX)]
    batches: NotRequired[Annotated[bytes, Field(high=planned.PLANNED_BYTES_MAX)] | None]


RoomGrant = TypedDict("RoomGrant", {"granted": bool, "full": str | None, "needed": int})
WAIT_FOR_ROOM = Operation("wait_for_room", WaitForRoom, RoomGrant, "send")
"""Waits in the admission queue, for at most `timeout` microseconds, until the leader, and a node that forwards
to it, have [capacity](#overload) for a PUBLISH or COMMIT of `size` bytes. `sender` is the id of its producer or
session. If `granted`, that sender's next write within 1 s is admitted at once. `full` names what was full, and
is null if the call did not wait. A write with less than `needed` microseconds left is not worth sending.
`batches` has a little-endian row for each batch of the write: queue, partition and messages as u32, and the
bytes of its bodies as u64. If a quota, a queue's limit or a full disk would refuse one of them, the call fails
at once with that error."""


class OfLeases(GroupRequest):
    """With `placement`, only the group's own partitions are used; see [Moved partitions](#moved-partitions)."""

    queue: QueueNumber
    subscription: SubscriptionName
    placement: NotRequired[int | None]


class Lease(OfLeases):
    max_messages: Annotated[int, Field(low=1, high=MAX_LEASES)]
    visibility: NotRequired[Annotated[int, Field(high=VISIBILITY_US_MAX)] | None]
    request_id: Word


class Leased(TypedDict):
    leases: bytes
    delivered: bytes
    failures: NotRequired[list[int]]


LEASE = Operation("lease", Lease, Leased, "receive", "group leader")
"""Receives messages as leases, which are settled by their handles, as in SQS. `delivered` is the body of a
DELIVERED frame with one delivery per message. For each message, `leases` has a 42-byte handle (queue u32,
partition u32, delivery u64, offset u64, signature) and its first delivery time i64. `failures` says how often
each has failed, if any is a redelivery. The deliveries belong to no session. If `request_id` begins with
"share=N ", every N messages count as one busy consumer."""


class SettleLeases(OfLeases):
    leases: Annotated[bytes, Field(high=MAX_LEASES * leases.ROW.size)]
    requeue: NotRequired[bool]


Settled = TypedDict("Settled", {"results": list[str]})
SETTLE_LEASES = Operation("settle_leases", SettleLeases, Settled, "receive", "group leader")
"""Acknowledges, extends or requeues leased messages. `leases` has rows of a handle and an i64, which is a new
visibility timeout in microseconds, or -1 in every row to acknowledge. Each result is "ok", "expired", "gone" or
"invalid". With `requeue`, the numbers are ignored, and each lease that has not ended ends without counting a
failure."""

PurgedLeases = TypedDict("PurgedLeases", {"purged": int, "found": int})
PURGE_LEASES = Operation("purge_leases", OfLeases, PurgedLeases, "manage", "group leader")
"""Discards leased messages. Repeat it while `found` is 1,000."""


class PassLetters(GroupRequest):
    queue: QueueNumber
    subscription: SubscriptionName
    partition: int


PassedLetters = TypedDict("PassedLetters", {"passed": int})
PASS_LETTERS = Operation("pass_letters", PassLetters, PassedLetters, "receive", "group leader")
"""Does nothing, and returns 0. Only clients of release 0.9.0 call it."""
