"""Pages through a subscription's messages, with their states and errors, without delivering any.

The job tools (`raftq.jobs.calls`), the dashboard's search (`browse`) and the return of dead letters all read
through `MessageWalker`. A walk has two stages:

1. The partition's leader lists the unfinished messages as ranges of offsets, called rows. Unfinished means
   ready, delayed, in flight or dead. Any other message is finished: acknowledged or discarded.
2. The batches of the wanted rows are read from the log, decoded and decrypted. Dead letters that the log no
   longer returns are fetched separately.

A walk has no limit of its own. It yields after each request, and its caller decides when to stop.
"""

import asyncio
from collections import deque
from collections.abc import AsyncGenerator, Callable, Iterable, Iterator
from itertools import groupby
from operator import attrgetter
from typing import Any, Final, NamedTuple, Self

from raftq.base.batch import Batch, read_header
from raftq.base.batch.returned import addressee_of
from raftq.base.ids import DEFAULT_SUBSCRIPTION, Micros, Offset, PartitionNumber
from raftq.base.limits import KIB, MIB, OFFSET_MAX
from raftq.base.task_groups import together
from raftq.base.wire import operations as ops
from raftq.base.wire.reading import StoredBatch
from raftq.client.client import BaseClient
from raftq.client.encryption import Open, open_message
from raftq.client.message import BaseMessage, BatchSource, messages_of
from raftq.client.ports import SECOND_US
from raftq.client.producing.outgoing import SentBatch, stored_batch
from raftq.client.producing.receipts import Receipt, receipt_at
from raftq.client.reading.absent import NO_OFFSETS, AbsentOffsets, OffsetSet, united
from raftq.client.reading.budget import make_room, size_when_read
from raftq.client.reading.partition import reader_target
from raftq.client.reading.requests import READ_BYTES, PartitionExtent, QueueReads
from raftq.client.results import Attempt
from raftq.client.transport.queue_info import QueueInfo
from raftq.errors import AccessDenied, ProtocolError, QueueNotFound

__all__ = [
    "Choice",
    "MessageHolder",
    "MessageStateRange",
    "MessageWalker",
    "StatePage",
    "UnreadableMessages",
    "WalkStep",
    "WalkedMessage",
]

_READ_BYTES: Final = 256 * KIB
_STEP_BYTES: Final = 2 * MIB
"""A step takes no further batch once it has this size uncompressed. A small response can hold gigabytes."""
_STEP_OFFSETS: Final = 10_000
"""A step ends after about this many, because a decoded message takes far more memory than an empty one in a batch."""
_PAGE_LETTERS: Final = 500
_DETAILS_AT_ONCE: Final = 16
_NEARBY_OFFSETS: Final = 100
"""A message with no other this close is read alone, so that scattered ones do not cost the whole log."""

Choice = Callable[[BaseMessage], bool]


class MessageHolder(NamedTuple):
    """The consumer that has a message in flight, by the name that it reports, and since when in seconds."""

    name: str
    since: float


class MessageStateRange(NamedTuple):
    """The state of the messages [start, stop), as in a `MessageStatus`. Only `detail_at` gives the last two."""

    start: int
    stop: int
    state: str
    delivery_count: int = 0
    failures: int = 0
    until_us: int = 0  # When the delay or the visibility timeout ends.
    reason: str = ""
    error: str = ""
    attempts: tuple[Attempt, ...] = ()
    holder: MessageHolder | None = None


class WalkedMessage(NamedTuple):
    """A decrypted message with its state."""

    message: BaseMessage
    detail: MessageStateRange
    batch: SentBatch | None  # Identifies the stored batch, for the receipt.

    @property
    def receipt(self) -> Receipt:
        """A receipt by which later calls reach this message, and never a later one at the same position."""
        return receipt_at(self.message.partition, self.message.offset, self.batch)

    @property
    def is_for_others(self) -> bool:
        """Whether it is a dead letter that was returned to a subscription other than the default one.

        Workers acknowledge such a message without running it.
        """
        message = self.message
        if not message.headers:
            return False
        time_us = message.source.time_us(message.offset)
        addressee = addressee_of(message.headers, queue=message.queue, time_us=time_us)
        return addressee not in {None, DEFAULT_SUBSCRIPTION}


class UnreadableMessages(NamedTuple):
    """Consecutive messages that cannot be decoded, or one message that cannot be decrypted."""

    messages: int
    """How many they are."""
    without_body: WalkedMessage | None = None
    """The message with an empty body, if only its decryption has failed."""
    problem: str = ""
    """Why the decryption has failed."""
    lacks_key: bool = False
    """Whether a client with another key may be able to read it."""


class WalkStep(NamedTuple):
    """What one request of a walk has found. The walk continues at the offset `stop`."""

    found: list[WalkedMessage]
    stop: int
    unreadable: int = 0
    """The number of messages that cannot be decrypted or decoded."""
    locked: tuple[WalkedMessage, ...] = ()
    """Those among them whose encryption key this client lacks, with empty bodies."""


class LazyWalkStep(NamedTuple):
    """A `WalkStep` whose messages are decoded and decrypted only while the caller iterates over them."""

    messages: Iterator[WalkedMessage | UnreadableMessages]
    stop: int
    fetched_bytes: int
    """The size of the batches that were fetched. It counts in the last step that comes from a response."""


class StatePage(NamedTuple):
    """One response that lists states. If `has_more` is set, the next page starts at the offset `stop`."""

    rows: list[MessageStateRange]
    stop: int
    has_more: bool


class _BatchPart(NamedTuple):
    """A fetched batch, and a range of its messages that the caller wants."""

    stored: StoredBatch
    row: MessageStateRange


class MessageWalker:
    """Lists and reads the messages of one subscription. Its methods raise `RaftqError`.

    It is bound to the queue's id, so it never reads a later queue with the same name.
    """

    def __init__(
        self,
        client: BaseClient[Any],
        info: QueueInfo,
        only: Choice | None = None,
        *,
        subscription: str = DEFAULT_SUBSCRIPTION,
        request_seconds: float | None = None,
        read_bytes: int = _READ_BYTES,
    ) -> None:
        """Each request is retried for `request_seconds`, by default for the client's timeout."""
        self._only = only
        self.name = info.name
        self.partitions = len(info.groups)  # `groups` has each partition's Raft group.
        self._client = client
        self._router = client._router  # noqa: SLF001 - a part of the client, outside its public API.
        self._info = info
        self._subscription = subscription
        self._seconds = client.timeout if request_seconds is None else request_seconds
        self._read_bytes = read_bytes
        self._reads = QueueReads(self._router, info, self._seconds)
        self._may_send: bool | None = None

    @classmethod
    async def open(
        cls,
        client: BaseClient[Any],
        queue: str,
        *,
        only: Choice | None = None,
        subscription: str = DEFAULT_SUBSCRIPTION,
    ) -> Self:
        """Look the queue up, and return a walker for one of its subscriptions.

        Messages that `only` rejects are left out before they are decrypted, so they need no key.
        """
        router = client._router  # noqa: SLF001
        info = await router.recent_queue(queue, client.timeout)
        return cls(client, info, only, subscription=subscription)

    @classmethod
    async def open_for_search(
        cls, client: BaseClient[Any], queue: str, *, subscription: str, request_seconds: float
    ) -> Self:
        """Like `open`, for reading much in little time: any node describes the queue, and reads are large."""
        router = client._router  # noqa: SLF001
        info = await router.queue(queue, request_seconds, refresh=True)
        return cls(client, info, subscription=subscription, request_seconds=request_seconds, read_bytes=READ_BYTES)

    async def detail_at(self, partition: int, offset: int) -> MessageStateRange:
        """Return the state and the attempts of one message, also if it is finished."""
        reply = await self._details(partition, offset, single=True)
        attempts = tuple(
            Attempt(delivery, session, began / SECOND_US, ended / SECOND_US, outcome, self._readable(error))
            for delivery, session, began, ended, outcome, error in reply["attempts"]
        )
        holder = None
        if "holder" in reply:
            name, since = reply["holder"]
            holder = MessageHolder(name, since / SECOND_US)
        return self._row(reply["ranges"][0])._replace(attempts=attempts, holder=holder)

    async def extent(self, partition: int) -> PartitionExtent:
        return await self._reads.extent(PartitionNumber(partition))

    async def retained(self, partition: int, *, since: float = 0.0, newest: int = OFFSET_MAX) -> range:
        """Return the offsets of the `newest` messages that the log has, and that were stored from `since` on."""
        held, jumps = await self.extent(partition)
        offsets = jumps.newest(held, newest)
        if since <= 0:
            return offsets
        found = await self._reads.offsets_at(int(since * SECOND_US))
        starts = [offset for number, offset, _ in found if number == partition]
        return range(max([offsets.start, *starts]), offsets.stop)

    async def finished(self, partition: int, offsets: range) -> list[MessageStateRange]:
        """Return those of the offsets whose messages are finished, as ranges in the state "unknown"."""
        unfinished: list[MessageStateRange] = []
        start, has_more = offsets.start, True
        while has_more and start < offsets.stop:
            rows, start, has_more = await self.states_from(partition, start)
            unfinished += rows
        return await self.finished_between(partition, offsets, unfinished)

    async def finished_between(
        self, partition: int, offsets: range, unfinished: list[MessageStateRange]
    ) -> list[MessageStateRange]:
        """Like `finished`, for a caller that has already listed the unfinished messages of `offsets`."""
        listed = united((row.start, row.stop) for row in unfinished)
        finished = _without(listed, [MessageStateRange(offsets.start, offsets.stop, "unknown")])
        jumps = united((await self.extent(partition)).jumps)
        # Below feature level 10, the promotion of a standby skips offsets instead.
        return list(_without(jumps | await self._reads.skipped(PartitionNumber(partition)), finished))

    async def with_states(self, found: list[WalkedMessage]) -> list[WalkedMessage]:
        """Return the messages with their present states and reasons."""
        positions = [(each.message.partition, each.message.offset) for each in found]
        if positions and self._may_send is None:
            self._may_send = (await self._client.whoami()).may("send", self.name)
        details: list[MessageStateRange] = []
        if positions and self._may_send:
            statuses = await self._client.message_status(
                self.name, positions, subscription=self._subscription, queue_id=self._info.id
            )
            details = [
                MessageStateRange(offset, offset + 1, status.state, reason=status.reason)
                for (_, offset), status in zip(positions, statuses, strict=True)
            ]
        else:  # Only a user who may send can request the states of many messages in one request.
            for start in range(0, len(positions), _DETAILS_AT_ONCE):
                part = positions[start : start + _DETAILS_AT_ONCE]
                details += await together(self.detail_at(*each) for each in part)
        return [WalkedMessage(each.message, detail, each.batch) for each, detail in zip(found, details, strict=True)]

    async def dead_at(self, partition: int, offset: int) -> WalkedMessage | None:
        """Return the message at a position if it is a dead letter, even one that a READ leaves out."""
        found: list[WalkedMessage] = []
        if partition < self.partitions:
            detail = await self.detail_at(partition, offset)
            if detail.state == "dead":
                async for step in self.read(partition, [detail]):
                    found += step.found
        return found[0] if found else None

    async def walk(
        self, partition: int, offsets: range, *, tried: str | None, keeps: Callable[[MessageStateRange], bool]
    ) -> AsyncGenerator[WalkStep]:
        """Yield the unfinished messages among `offsets` whose rows `keeps` accepts, in the order of offsets.

        With a state in `tried`, the leader lists only the messages in that state that are dead or have been
        delivered. It finds those without scanning the backlog.
        """
        start, has_more = offsets.start, True
        while has_more and start < offsets.stop:
            rows, start, has_more = await self.states_from(partition, start, tried=tried)
            wanted = _take_below(deque(filter(keeps, rows)), offsets.stop)
            async for step in self.read(partition, wanted):
                yield step
            yield WalkStep([], start)

    async def read(self, partition: int, rows: list[MessageStateRange]) -> AsyncGenerator[WalkStep]:
        """Yield those of these messages that the log still has, or that are dead letters, by offset."""
        async for step in self.read_lazily(partition, rows):
            yield _collected(step)

    async def read_lazily(self, partition: int, rows: list[MessageStateRange]) -> AsyncGenerator[LazyWalkStep]:
        """Like `read`, for a caller that may stop within a step, or that shows unreadable messages."""
        pending = deque(rows)
        dead = deque(each for each in rows if each.state == "dead")
        decrypt = await self._reads.opener() if rows else None
        while pending:
            parts, stop, fetched_bytes = await self._read_next(PartitionNumber(partition), pending)
            present = united((part.row.start, part.row.stop) for part in parts)
            for missed in _without(present, _take_below(dead, stop)):
                earlier = []
                while parts and parts[0].row.start < missed.start:
                    earlier.append(parts.popleft())
                yield LazyWalkStep(self._decode(earlier, decrypt), missed.start, fetched_bytes=0)
                async for step in self._dead_letters(PartitionNumber(partition), missed, decrypt):
                    yield step
            # A read can go beyond the rows, and the caller's next page may want those messages.
            yield LazyWalkStep(self._decode(_drained(parts), decrypt), min(stop, rows[-1].stop), fetched_bytes)
            await asyncio.sleep(0)

    async def _read_next(
        self, partition: PartitionNumber, pending: deque[MessageStateRange]
    ) -> tuple[deque[_BatchPart], int, int]:
        """Send one READ for the first pending row, and remove from `pending` all that it has covered.

        Returns the parts that it has found, the offset at which it ends, and the size of its batches.
        """
        first = pending[0]
        has_neighbor = len(pending) > 1 and pending[1].start < first.stop + _NEARBY_OFFSETS
        max_bytes = self._read_bytes if has_neighbor or first.stop > first.start + 1 else 1
        reply = await self._reads.raw_read(partition, Offset(first.start), max_bytes=max_bytes)
        # Absent offsets were removed by `keep_last` or `delete_key`, but may still be in the batches.
        # No row has offsets that a promotion skipped.
        absent = AbsentOffsets.of_reply(reply, NO_OFFSETS)
        parts: deque[_BatchPart] = deque()
        stop = max(first.start, reply.first_offset)
        unpacked = 0
        for stored in reply.batches:
            start = max(stop, stored.base_offset)
            batch_stop = stored.base_offset + read_header(stored.data).count
            stop = min(batch_stop, start + _STEP_OFFSETS)
            _take_below(pending, stored.base_offset)
            rows = _without(absent, _take_below(pending, stop))
            parts.extend(_BatchPart(stored, row) for row in rows)
            unpacked += size_when_read(stored.data)
            is_full = unpacked >= _STEP_BYTES or stop >= first.start + _STEP_OFFSETS
            if stop < batch_stop or is_full:
                break
        stop = absent.offsets().first_from(stop)
        if stop <= first.start:  # The log has nothing of this row.
            stop = first.stop
        _take_below(pending, stop)
        return parts, stop, sum(len(stored.data) for stored in reply.batches)

    async def _dead_letters(
        self, partition: PartitionNumber, dead: MessageStateRange, decrypt: Open | None
    ) -> AsyncGenerator[LazyWalkStep]:
        """Yield those of a range's messages that are still dead letters.

        A dead letter outlasts a log's retention and the removal of its key, but a READ leaves it out.
        Without these requests, a walk would miss a dead letter that can still be redriven.
        """
        while dead.start < dead.stop:
            parts = await self._first_dead_letters(partition, dead)
            if not parts:
                return
            dead = dead._replace(start=parts[-1].row.stop)
            messages = self._decode(parts, decrypt, is_partial=True)
            yield LazyWalkStep(messages, dead.start, sum(len(part.stored.data) for part in parts))

    async def _first_dead_letters(self, partition: PartitionNumber, dead: MessageStateRange) -> list[_BatchPart]:
        request = ops.DEAD_LETTERS(
            name=self.name,
            subscription=self._subscription,
            partition=partition,
            after_offset=dead.start - 1 if dead.start else None,
            limit=min(dead.stop - dead.start, _PAGE_LETTERS),
        )
        reply = await self._router.call(request.without_nulls(), self._seconds)
        parts = []
        unpacked = 0
        for letter in reply["letters"]:
            offset, data = letter["offset"], letter["batch"]
            if offset < dead.stop and unpacked < _STEP_BYTES:
                # The reply lacks the time at which the message was stored. The sender's is the closest.
                stored_at = Micros(max(min(read_header(data).base_time, letter["died_at"]), 0))
                base_offset = Offset(offset - letter["position"])
                stored = StoredBatch(partition, base_offset, stored_at, data)
                unpacked += size_when_read(stored.data)
                parts.append(_BatchPart(stored, dead._replace(start=offset, stop=offset + 1)))
        await make_room(unpacked)
        return parts

    def _decode(
        self, parts: Iterable[_BatchPart], decrypt: Open | None, *, is_partial: bool = False
    ) -> Iterator[WalkedMessage | UnreadableMessages]:
        """Yield the parts' messages, and decompress each batch only once.

        `is_partial` says that the node has cut the messages out of their batches. Their checksums then
        differ from the stored ones, so receipts must not carry them.
        """
        for stored, same_batch in groupby(parts, key=attrgetter("stored")):
            identity = None
            if not is_partial:
                identity = stored_batch(self._router.cluster, bytes(stored.data), stored.partition, stored.base_offset)
            for row, messages in self._unpack(stored, [part.row for part in same_batch]):
                if messages is None:
                    yield UnreadableMessages(row.stop - row.start)
                    continue
                for message in filter(self._only, messages) if self._only else messages:
                    yield _decrypted(WalkedMessage(message, row, identity), decrypt)

    def _unpack(
        self, stored: StoredBatch, rows: list[MessageStateRange]
    ) -> Iterator[tuple[MessageStateRange, list[BaseMessage] | None]]:
        """Yield each row with its messages, still encrypted, or with None if they cannot be decoded."""
        target = reader_target(self._info, stored.partition)
        batch = None
        for row in rows:
            start, stop = Offset(row.start), Offset(row.stop)
            try:
                batch = batch or Batch(bytes(stored.data))
                source = BatchSource(target, self._client, batch, stored, 0, 0, start, stop)
                messages = messages_of(source, BaseMessage)
                source.headers(start)
            except ProtocolError:
                yield row, None
            else:
                yield row, messages

    async def states_from(
        self,
        partition: int,
        start: int,
        *,
        tried: str | None = None,
    ) -> StatePage:
        """Return one page of the unfinished messages from the offset `start` on. `tried` is as in `walk`."""
        reply = await self._details(partition, start, tried=tried)
        rows = [self._row(row) for row in reply["ranges"]]
        return StatePage(rows, reply["stop"], reply["more"])

    def _row(self, fields: Iterable[Any]) -> MessageStateRange:
        row = MessageStateRange(*fields)
        return row._replace(error=self._readable(row.error)) if row.error else row

    def _readable(self, error: str) -> str:
        return self._router.keyring.open_error(self.name, error)

    async def _details(
        self, partition: int, start: int, *, tried: str | None = None, single: bool = False
    ) -> ops.MessageDetails:
        """Request a page of states with errors."""
        request = ops.MESSAGE_DETAILS(
            name=self.name,
            subscription=self._subscription,
            partition=partition,
            start=start,
            tried=tried,
            single=single,
        ).without_nulls()
        group = self._info.groups[partition]
        reply = await self._router.call(request, self._seconds, group=group)
        if reply["id"] != self._info.id:
            raise QueueNotFound(f"queue {self.name!r} was deleted and created again")
        return reply


def _drained(parts: deque[_BatchPart]) -> Iterator[_BatchPart]:
    """Yield and remove the parts, so that a walk that waits for its caller keeps no batch."""
    while parts:
        yield parts.popleft()


def _collected(step: LazyWalkStep) -> WalkStep:
    found: list[WalkedMessage] = []
    locked: list[WalkedMessage] = []
    unreadable = 0
    for each in step.messages:
        if isinstance(each, UnreadableMessages):
            unreadable += each.messages
            if each.lacks_key and each.without_body is not None:
                locked.append(each.without_body)
        else:
            found.append(each)
    return WalkStep(found, step.stop, unreadable, tuple(locked))


def _decrypted(found: WalkedMessage, decrypt: Open | None) -> WalkedMessage | UnreadableMessages:
    if decrypt is not None:
        try:
            open_message(found.message, decrypt)
        except (AccessDenied, ProtocolError) as error:
            found.message.body = b""
            return UnreadableMessages(
                1, without_body=found, problem=str(error), lacks_key=isinstance(error, AccessDenied)
            )
    return found


def _without(offsets: AbsentOffsets | OffsetSet, rows: Iterable[MessageStateRange]) -> Iterator[MessageStateRange]:
    for row in rows:
        for part in offsets.around(range(row.start, row.stop)):
            yield row._replace(start=part.start, stop=part.stop)


def _take_below(pending: deque[MessageStateRange], end: int) -> list[MessageStateRange]:
    """Remove and return the rows below the offset `end`. A row that crosses it is split."""
    taken = []
    while pending and pending[0].start < end:
        first = pending.popleft()
        if first.stop > end:
            pending.appendleft(first._replace(start=end))
        taken.append(first._replace(stop=min(first.stop, end)))
    return taken
