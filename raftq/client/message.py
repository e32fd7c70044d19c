"""Defines received messages, and builds them from the batches in a node's response.

A message has three fields. Its other attributes are decoded lazily from its batch, which it reaches through
its `source`.

Rules:

1. A batch is copied out of the receive buffer once, verified, and decompressed before it is read.
   Consecutive batches of one message each are read as one, which the leader or the client has merged.
2. A message refers to its delivery (`BatchSource`), so any code that has the message can settle it.
3. The garbage collector does not track messages (`gc=False`), because thousands are created and
   freed at once. A closed settler must therefore hold no messages, or they must stop referring to it.
4. A message pickles as its data. Only the original can be settled, since its client holds the delivery.
"""

from bisect import bisect_right
from collections import deque
from collections.abc import Callable, Container, Coroutine, Sequence
from contextlib import AbstractAsyncContextManager, nullcontext
from itertools import repeat
from operator import itemgetter
from typing import Any, Final, NamedTuple, Protocol, TypedDict, TypeVar, Unpack

import msgspec

from raftq.base.batch import Batch, Header, HeaderValue, decode_headers, verify
from raftq.base.ids import GroupId, Micros, Offset, PartitionNumber, QueueId, SessionId
from raftq.base.text.parsing import Duration
from raftq.base.wire.reading import BatchFields, StoredBatch, log_times_of, merge_first_run
from raftq.base.wire.requests import ISOLATE, Delivered, SettleItem
from raftq.client import tracing
from raftq.client.hybrid_clock import HybridClock
from raftq.client.loss_scope import LossScope
from raftq.client.losses import DeliveryOwner, DeliveryState
from raftq.client.ports import SECOND_US
from raftq.errors import InvalidArgument, ProtocolError, StaleReceipt

_SHARED_BYTES_MAX = 4_096
"""A message keeps its batch if the rest of that is no larger."""


class DeliveryReceipt(NamedTuple):
    """Identifies one message of one delivery; `StaleReceipt.failed` lists these."""

    queue: str
    subscription: str
    group: GroupId
    session: SessionId
    partition: PartitionNumber
    delivery: int
    offset: Offset


class Target(NamedTuple):
    """The subscription and session of a receive, shared by all its messages."""

    queue: str
    queue_id: QueueId
    subscription: str
    group: GroupId
    session: SessionId
    is_by_key: bool = False
    error_key: bytes | None = None
    """The id of the key that encrypts the reason of a nack; None if the messages are not encrypted."""


class NackOptions(TypedDict):
    """The arguments of `Message.nack`, which say how a message failed."""

    delay: Duration
    reason: str
    count: bool
    reject: bool


class Settler(Protocol):
    """Acks, nacks and extends messages. It is the client, or the consumer that delivered them."""

    def settle_ack(self, messages: "Sequence[BaseMessage]") -> Coroutine[Any, Any, None]: ...

    async def settle_nack(self, messages: "Sequence[BaseMessage]", **how: Unpack[NackOptions]) -> None: ...

    async def settle_extend(self, messages: "Sequence[BaseMessage]", seconds: Duration) -> None: ...

    def settled(self, messages: "Sequence[BaseMessage]") -> None:
        """Stop tracking these messages: they were settled, possibly through another settler."""
        ...

    def ack_nowait(self, message: "BaseMessage") -> bool:
        """Buffer an ack from any thread; False if the caller must use `settle_ack` instead."""
        ...


WrapSettler = Callable[[Settler], Settler]
"""Adapts a settler for messages that are settled from another thread."""


class BatchSource:
    """Consecutive messages of one stored batch, in one delivery. They all refer to it as their `source`.

    It has what they share, and caches their decoded keys, headers and times.
    """

    __slots__ = (
        "_decoded",
        "_headers",
        "_keys",
        "_times",
        "base_offset",
        "batch",
        "delivery",
        "delivery_count",
        "failures",
        "log_time",
        "log_times",
        "partition",
        "received_us",
        "settler",
        "start",
        "state",
        "stop",
        "suspicion",
        "target",
    )  # fmt: skip

    duplicates: Container[int] = ()
    """The offsets that deduplication has dropped. No delivery has any."""
    is_pickled = False

    def __init__(
        self,
        target: Target,
        settler: Settler,
        batch: Batch,
        stored: BatchFields,
        delivery: int,
        delivery_count: int,
        start: Offset,
        stop: Offset,
    ) -> None:
        self.target = target
        self.settler = settler
        self.batch = batch
        self.partition, self.base_offset, self.log_time, _ = stored
        self.log_times: Sequence[int] | None = log_times_of(stored)
        """The log time of each message, if the batch is a merged one."""
        self.delivery = delivery
        self.delivery_count = delivery_count
        self.failures = delivery_count and delivery_count - 1
        self.start = start
        self.stop = stop
        self.suspicion = 0
        """Above 0 if an earlier consumer crashed or hung while these messages were in flight to it."""
        self.received_us = 0
        """When its delivery arrived, by this machine's wall clock."""
        self.state: DeliveryState | None = None
        """None if the messages were read and not received, and so cannot be lost."""
        self._keys: list[bytes | None] | None = None
        self._headers: list[bytes | dict[str, HeaderValue]] | None = None
        self._decoded: dict[bytes, dict[str, HeaderValue]] = {}
        self._times: Sequence[int] | None = None

    @property
    def must_run_alone(self) -> bool:
        """Whether they are so likely to have crashed a consumer that no other handler may run beside theirs."""
        return self.suspicion >= ISOLATE

    @property
    def is_merged(self) -> bool:
        """Whether each of the messages was sent in a batch of its own."""
        return self.log_times is not None

    def receipt(self, offset: int) -> DeliveryReceipt:
        target = self.target
        return DeliveryReceipt(
            target.queue, target.subscription, target.group, target.session,
            self.partition, self.delivery, Offset(offset),
        )  # fmt: skip

    def lose(self, offset: int, reason: str) -> None:
        """Record that the library takes this message from the application, unless it is settled."""
        if self.state is not None:
            self.state.lose(offset, reason)

    def withdraw_claim(self, offset: int) -> None:
        """Make a message settleable in any way again, because its first settlement will not be sent."""
        if self.state is not None:
            self.state.claims.pop(offset, None)

    def bodies(self) -> list[bytes]:
        return self.batch.bodies(self.start - self.base_offset, self.stop - self.base_offset)

    def key(self, offset: Offset) -> bytes | None:
        if self._keys is None:
            base = self.base_offset
            self._keys = self.batch.keys(self.start - base, self.stop - base)
        return self._keys[offset - self.start]

    def headers(self, offset: Offset) -> dict[str, HeaderValue]:
        """Decode only this message's headers, so that malformed ones do not fail the other messages."""
        if self._headers is None:
            base = self.base_offset
            self._headers = [*self.batch.encoded_headers(self.start - base, self.stop - base)]
        found = self._headers[offset - self.start]
        if isinstance(found, bytes):
            shared = self._decoded.get(found)  # Messages often have equal headers.
            if shared is None:
                shared = self._decoded[found] = decode_headers(found)
            found = self._headers[offset - self.start] = shared.copy()
        return found

    def log_time_us(self, offset: Offset) -> Micros:
        if self.log_times is None:
            return self.log_time
        return Micros(self.log_times[offset - self.base_offset])

    def time_us(self, offset: Offset) -> int:
        if self._times is None:
            self._times = self.batch.times
        return self._times[offset - self.base_offset] or self.log_time


class BatchlessSource(BatchSource):
    """The source of one message that is in no batch.

    Without a `settler`, the message's class must implement `ack`, `nack` and `extend` by itself.
    """

    __slots__ = ("_copied_headers", "_key", "_time_us")

    def __init__(
        self,
        target: Target,
        partition: PartitionNumber,
        offset: Offset,
        *,
        key: bytes | None,
        headers: dict[str, HeaderValue],
        time_us: int,
        log_time: Micros,
        delivery: int,
        delivery_count: int,
        failures: int,
        settler: Settler | None = None,
    ) -> None:
        self.target = target
        self.partition = partition
        self.start = self.base_offset = offset
        self.stop = Offset(offset + 1)
        self._key = key
        self._copied_headers = headers
        self._time_us = time_us
        self.log_time = log_time
        self.log_times = None
        self.delivery = delivery
        self.delivery_count = delivery_count
        self.failures = failures
        self.suspicion = 0
        self.state = None
        if settler is not None:
            self.settler = settler

    def key(self, offset: Offset) -> bytes | None:  # noqa: ARG002
        return self._key

    def headers(self, offset: Offset) -> dict[str, HeaderValue]:  # noqa: ARG002
        return self._copied_headers

    def time_us(self, offset: Offset) -> int:  # noqa: ARG002
        return self._time_us


class _PickledSource(BatchlessSource):
    """The source of a message that was unpickled, and so has no client."""

    __slots__ = ("duplicates",)

    is_pickled = True

    @property
    def settler(self) -> Settler:  # type: ignore[override]
        raise copy_error()


def copy_error() -> InvalidArgument:
    return InvalidArgument(
        "this message is a pickled copy, which has only its data; "
        "settle or extend the original, in the process that received it"
    )


class _PickledMessage(NamedTuple):
    """The data of a message."""

    body: bytes
    offset: Offset
    target: Target
    partition: PartitionNumber
    key: bytes | None
    headers: dict[str, HeaderValue]
    time_us: int
    log_time: Micros
    delivery: int
    delivery_count: int
    failures: int
    is_duplicate: bool


def unpickled(kind: "type[BaseMessage]", data: _PickledMessage) -> "BaseMessage":
    """Build the copy of a message."""
    source = _PickledSource(
        data.target,
        data.partition,
        data.offset,
        key=data.key,
        headers=data.headers,
        time_us=data.time_us,
        log_time=data.log_time,
        delivery=data.delivery,
        delivery_count=data.delivery_count,
        failures=data.failures,
    )
    source.duplicates = (data.offset,) if data.is_duplicate else ()
    return kind(data.body, data.offset, source)


class BaseMessage(msgspec.Struct, eq=False, gc=False):
    """The fields shared by `Message` and `BlockingMessage`."""

    body: bytes
    offset: Offset
    source: BatchSource

    @property
    def key(self) -> bytes | None:
        """The key it was sent with, or None."""
        return self.source.key(self.offset)

    @property
    def headers(self) -> dict[str, HeaderValue]:
        """The headers it was sent with."""
        return self.source.headers(self.offset)

    @property
    def queue(self) -> str:
        """The name of its queue."""
        return self.source.target.queue

    @property
    def partition(self) -> PartitionNumber:
        """The number of its partition."""
        return self.source.partition

    @property
    def timestamp(self) -> float:
        """When it was produced, in seconds since 1970, by the producer's clock."""
        return self.source.time_us(self.offset) / SECOND_US

    @property
    def delivery_count(self) -> int:
        """Deliveries so far, including this one and prefetches; 0 for a message from a reader."""
        return self.source.delivery_count

    @property
    def failures(self) -> int:
        """Earlier deliveries that count against the queue's `delivery_limit`. A redrive resets it."""
        return self.source.failures

    @property
    def duplicate(self) -> bool:
        """Whether it repeats an earlier `dedup_id`, so that only readers get it."""
        return self.offset in self.source.duplicates

    @property
    def receipt(self) -> DeliveryReceipt:
        """Identifies this delivery of the message."""
        return self.source.receipt(self.offset)

    def __reduce__(self) -> tuple[Callable[..., "BaseMessage"], tuple[Any, ...]]:
        source = self.source
        data = _PickledMessage(
            body=self.body,
            offset=self.offset,
            target=source.target,
            partition=source.partition,
            key=self.key,
            headers=self.headers,
            time_us=source.time_us(self.offset),
            log_time=source.log_time_us(self.offset),
            delivery=source.delivery,
            delivery_count=source.delivery_count,
            failures=source.failures,
            is_duplicate=self.duplicate,
        )
        return unpickled, (type(self), data)

    def __repr__(self) -> str:
        return f"<message {self.queue}/{self.partition} offset {self.offset}, {len(self.body)} bytes>"


class Message(BaseMessage):
    """A received message: its `body`, and its `offset` within the partition.

    Its first settlement stands: after an `ack`, a `nack` raises `StaleReceipt` and changes nothing, and vice versa.
    It can be pickled, as for a process pool, but only the original can be settled.
    """

    @property
    def is_lost(self) -> bool:
        """Whether another consumer may have the message by now. Once true, it stays true.

        It becomes true when the client learns that the delivery has ended, or when no extension was
        confirmed for a visibility timeout. A message that was settled in time, or came from a reader,
        is never lost.
        """
        state = self.source.state
        return state is not None and bool(state.loss(self.offset))

    def cancel_if_lost(self) -> AbstractAsyncContextManager[None]:
        """Cancel a block once `is_lost` is true: `async with message.cancel_if_lost():`.

        It does not extend the visibility timeout; a consumer does.

        Raises:
            StaleReceipt: The message was lost before the block ended.
        """
        state = self.source.state
        return nullcontext() if state is None else LossScope(state, self.offset, self._loss_error)

    def _loss_error(self, reason: str) -> StaleReceipt:
        return StaleReceipt(
            f"message {self.partition}/{self.offset} of {self.queue!r} was lost: {reason}; "
            "another consumer may have it",
            failed=(self.receipt,),
        )

    def ack(self) -> Coroutine[Any, Any, None]:
        """Acknowledge the message, so that it is not delivered again.

        For a message from a consumer this returns before the ack is committed; see `Consumer.flush`.

        Raises:
            StaleReceipt: The delivery has expired or was already settled.
        """
        if tracing.is_enabled:
            return _traced("ack", self, self.source.settler.settle_ack([self]))
        return self.source.settler.settle_ack([self])

    async def nack(self, *, delay: Duration = 0.0, reason: str = "", count: bool = True, reject: bool = False) -> None:
        """Report a failure, so that the message is delivered again.

        Args:
            delay: Seconds before the next delivery; 0 uses the queue's `backoff`.
            reason: Text stored in the message's history and shown with its dead letter.
            count: Whether this counts against the queue's `delivery_limit`.
            reject: Dead-letter the message at once. Cannot be combined with `delay`.

        Raises:
            StaleReceipt: The delivery has expired or was already settled.
        """
        settler = self.source.settler
        work = settler.settle_nack([self], delay=delay, reason=reason, count=count, reject=reject)
        await (_traced("nack", self, work) if tracing.is_enabled else work)

    async def extend(self, seconds: Duration) -> None:
        """Extend the visibility timeout. A consumer does this by itself.

        Args:
            seconds: Keep the message in flight for at least this long from now; at most a day.

        Raises:
            StaleReceipt: The delivery has expired or was already settled.
        """
        await self.source.settler.settle_extend([self], seconds)


async def _traced(name: str, message: Message, work: Coroutine[Any, Any, None]) -> None:
    with tracing.settle_span(name, message):
        await work


# With the default, `Consumer` means `Consumer[Message]`.
AnyMessage = TypeVar("AnyMessage", bound=BaseMessage, default=Message)
Message_co = TypeVar("Message_co", bound=BaseMessage, default=Message, covariant=True)


_Opened = tuple[int, int, BatchFields, Batch | str]
"""A batch's offsets [start, stop), its fields, and its reader or why it cannot be decompressed."""
_START: Final = itemgetter(0)


def delivered_messages(
    reply: Delivered,
    target: Target,
    settler: Settler,
    kind: type[AnyMessage],
    times: HybridClock,
    unread: dict[str, list[SettleItem]],
    *,
    owner: DeliveryOwner | None = None,
    visibility_us: int = 0,
) -> list[AnyMessage]:
    """Return the messages of a DELIVERED frame, in the order of its ranges.

    Unreadable runs are added to `unread` under the reason, which is "" if the batch is missing.
    With an `owner`, the messages are lost after `visibility_us` unless they are extended.

    Raises: Corrupted, ProtocolError, UnsupportedVersion, NotInstalled.
    """
    opened = _open(reply.batches, target.queue_id, times)
    found: list[AnyMessage] = []
    received_us = times.wall()
    deadline_us = 0 if owner is None else owner.now() + visibility_us
    for partition, delivery, _, ranges, suspicions, failures in reply.deliveries:
        runs = opened.get(partition, [])
        for number, (start, stop, count) in enumerate(ranges):
            low = bisect_right(runs, start, key=_START)
            high = bisect_right(runs, stop - 1, low, key=_START)
            for base, end, stored, contents in runs[low and low - 1 : high]:
                until = stop if stop <= end else Offset(end)
                if not base <= start < until:
                    continue
                at, start = start, until
                if isinstance(contents, str):
                    unread.setdefault(contents, []).append(SettleItem(partition, delivery, at, until))
                    continue
                source = BatchSource(target, settler, contents, stored, delivery, count, at, until)
                source.suspicion = suspicions[number] if suspicions else 0
                source.received_us = received_us
                if owner is not None:
                    source.state = DeliveryState(owner, at, until, deadline_us)
                if failures:
                    source.failures = failures[number]
                found += map(kind, source.bodies(), range(at, until), repeat(source))
            if start != stop:
                unread.setdefault("", []).append(SettleItem(partition, delivery, start, stop))
    return found


def _open(batches: Sequence[StoredBatch], queue: QueueId, times: HybridClock) -> dict[PartitionNumber, list[_Opened]]:
    """Verify batches, which may come in any order, and sort them by partition and offset."""
    opened: dict[PartitionNumber, list[_Opened]] = {}
    contents: Batch | str
    unopened = deque(batches)
    while unopened:
        merge_first_run(unopened)
        stored = unopened.popleft()
        partition, base, _, data = stored
        data = bytes(data)
        header = verify_received(data, stored, queue, partition, "delivered")
        try:
            contents = Batch(data, header)
            times.saw(*send_times(contents, stored))
        except ProtocolError as error:  # Nodes do not check that it can be decompressed.
            contents = str(error)
        opened.setdefault(partition, []).append((base, base + header.count, stored, contents))
    if len(batches) > 1:
        for runs in opened.values():
            runs.sort(key=_START)
    return opened


def verify_received(data: bytes, stored: BatchFields, queue: QueueId, partition: PartitionNumber, how: str) -> Header:
    """Verify `data`, the copied bytes of a batch that was "delivered" or "read", and return its header.

    Raises: Corrupted, ProtocolError, UnsupportedVersion.
    """
    header = verify(data)
    if header.queue != queue or header.partition != partition:
        raise ProtocolError(f"a batch of another queue was {how}")
    log_times = log_times_of(stored)
    if log_times is not None and len(log_times) != header.count:
        raise ProtocolError(f"a merged batch has {len(log_times)} log times for {header.count} messages")
    return header


def send_times(batch: Batch, stored: BatchFields) -> Sequence[int]:
    """The latest producer time of each send in the batch. One clock that is far ahead must not hide the others."""
    if log_times_of(stored) is not None:
        return batch.times
    _, _, log_time, _ = stored
    return (batch.header.max_time or log_time,)


def messages_of(source: BatchSource, kind: type[AnyMessage]) -> list[AnyMessage]:
    """Build all the messages of a source."""
    return list(map(kind, source.bodies(), range(source.start, source.stop), repeat(source)))


def detach(message: BaseMessage) -> None:
    """Give a message that was read a batch of its own, so that keeping it does not keep a far larger one."""
    source, offset = message.source, message.offset
    if len(source.batch.data) <= len(message.body) + _SHARED_BYTES_MAX:
        return
    position = offset - source.base_offset
    data = source.batch.cut(position, position + 1)
    stored = (source.partition, offset, source.log_time_us(offset), data)
    message.source = BatchSource(source.target, source.settler, Batch(data), stored, 0, 0, offset, Offset(offset + 1))
