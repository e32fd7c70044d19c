"""Walks the messages that a queue's default subscription holds, with their errors. Nothing is delivered.

Unlike a search in `browse`, a walk has no limit of its own. It yields after each request, and its caller stops it.
"""

import asyncio
from collections import deque
from collections.abc import AsyncGenerator, Callable, Iterable, Iterator
from contextlib import suppress
from typing import Any, Final, NamedTuple, Self

from raftq.batch import Batch, read_header
from raftq.batch.returned import addressee_of
from raftq.client.client import BaseClient
from raftq.client.compat import older_nodes
from raftq.client.encryption import Open
from raftq.client.message import BaseMessage, Source, messages_of
from raftq.client.ports import SECOND_US
from raftq.client.producing.outgoing import SentBatch, stored_batch
from raftq.client.producing.receipts import Receipt, receipt_at
from raftq.client.reading.absent import NO_OFFSETS, Absent, OffsetSet, united
from raftq.client.reading.partition import reader_target
from raftq.client.reading.requests import QueueReads
from raftq.client.results import DEFAULT_SUBSCRIPTION, Attempt
from raftq.client.transport.queue_info import QueueInfo
from raftq.client.transport.routing import Router
from raftq.errors import AccessDenied, ProtocolError, QueueNotFound, UnsupportedVersion
from raftq.ids import Micros, Offset, Partition
from raftq.limits import KIB
from raftq.task_groups import together
from raftq.wire import operations as ops
from raftq.wire.reading import StoredBatch

_READ_BYTES: Final = 256 * KIB
_PAGE_LETTERS: Final = 500
_DETAILS_AT_ONCE: Final = 16
_NEARBY_OFFSETS: Final = 100
"""A message with no other this close is read alone, so that scattered ones do not cost the whole log."""

Choice = Callable[[BaseMessage], bool]


class Detail(NamedTuple):
    """The state of the messages [start, stop), as in a `MessageStatus`. Only `detail_at` gives `attempts`."""

    start: int
    stop: int
    state: str
    delivery_count: int = 0
    failures: int = 0
    until_us: int = 0
    reason: str = ""
    error: str = ""
    attempts: tuple[Attempt, ...] = ()


class Held(NamedTuple):
    """A decrypted message with its state."""

    message: BaseMessage
    detail: Detail
    batch: SentBatch | None

    @property
    def receipt(self) -> Receipt:
        """With it, later calls reach this message and none that takes its position."""
        return receipt_at(self.message.partition, self.message.offset, self.batch)

    @property
    def is_for_others(self) -> bool:
        """Whether it is a letter that has returned to another subscription, so that workers pass it."""
        message = self.message
        if not message.headers:
            return False
        time_us = message.source.time_us(message.offset)
        addressee = addressee_of(message.headers, queue=message.queue, time_us=time_us)
        return addressee not in {None, DEFAULT_SUBSCRIPTION}


class Step(NamedTuple):
    """What one request of a walk has found. The walk continues at the offset `stop`."""

    found: list[Held]
    stop: int
    unreadable: int = 0
    """Messages that cannot be decrypted or decoded."""


class HeldMessages:
    """The messages of one queue, and of no later one with its name. Its methods raise `RaftqError`."""

    def __init__(
        self, client: BaseClient[Any], info: QueueInfo, only: Choice | None = None
    ) -> None:
        self._only = only
        self.name = info.name
        self.partitions = len(info.groups)
        self._client = client
        self._router = client._router  # noqa: SLF001 - a part of the client, outside its public API.
        self._info = info
        self._reads = QueueReads(self._router, info, client.timeout)
        self._may_send: bool | None = None

    @classmethod
    async def open(cls, client: BaseClient[Any], queue: str, *, only: Choice | None = None) -> Self:
        """Messages that `only` rejects are left out before they are decrypted, so they need no key."""
        router = client._router  # noqa: SLF001
        return cls(client, await router.recent_queue(queue, client.timeout), only)

    async def detail_at(self, partition: int, offset: int) -> Detail:
        """The state of one message, also if it is finished."""
        reply = await self._details(partition, offset, single=True)
        if reply is None:
            rows, _, _ = await self._states(partition, offset)
            held = next((each for each in rows if each.start == offset), None)
            detail = held or Detail(offset, offset + 1, "unknown")
            return (await self._with_statuses(partition, [detail]))[0]
        attempts = tuple(
            Attempt(delivery, session, began / SECOND_US, ended / SECOND_US, outcome, error)
            for delivery, session, began, ended, outcome, error in reply["attempts"]
        )
        return Detail(*reply["ranges"][0], attempts)

    async def retained(self, partition: int, *, since: float = 0.0) -> range:
        """Return the offsets that the log has, and that were stored from the time `since` on."""
        offsets = await self._reads.held(Partition(partition))
        if since <= 0:
            return offsets
        found = await self._reads.offsets_at(int(since * SECOND_US))
        starts = [offset for number, offset, _ in found if number == partition]
        return range(max([offsets.start, *starts]), offsets.stop)

    async def finished(self, partition: int, offsets: range) -> list[Detail]:
        """Return those of the offsets that the subscription no longer holds, in the state "unknown"."""
        held: list[tuple[int, int]] = []
        start, has_more = offsets.start, True
        while has_more and start < offsets.stop:
            rows, start, has_more = await self._states(partition, start)
            held += [(row.start, row.stop) for row in rows]
        finished = without(united(held), [Detail(offsets.start, offsets.stop, "unknown")])
        return list(without(await self._reads.skipped(Partition(partition)), finished))

    async def with_states(self, found: list[Held]) -> list[Held]:
        """Return the messages with their present states and reasons."""
        positions = [(each.message.partition, each.message.offset) for each in found]
        if positions and self._may_send is None:
            self._may_send = (await self._client.whoami()).may("send", self.name)
        details: list[Detail] = []
        if positions and self._may_send:
            statuses = await self._client.message_status(
                self.name, positions, queue_id=self._info.id
            )
            details = [
                Detail(offset, offset + 1, status.state, reason=status.reason)
                for (_, offset), status in zip(positions, statuses, strict=True)
            ]
        else:  # Only a user who may send can ask about many messages in one request.
            for start in range(0, len(positions), _DETAILS_AT_ONCE):
                part = positions[start : start + _DETAILS_AT_ONCE]
                details += await together(self.detail_at(*each) for each in part)
        return [
            Held(each.message, detail, each.batch)
            for each, detail in zip(found, details, strict=True)
        ]

    async def dead_at(self, partition: int, offset: int) -> Held | None:
        """The message at a position if it is a dead letter, even one that a read leaves out."""
        found: list[Held] = []
        if partition < self.partitions:
            detail = await self.detail_at(partition, offset)
            if detail.state == "dead":
                async for step in self.read(partition, [detail]):
                    found += step.found
        return found[0] if found else None

    async def walk(
        self, partition: int, offsets: range, *, tried: str | None, keeps: Callable[[Detail], bool]
    ) -> AsyncGenerator[Step]:
        """The held messages that `keeps` accepts, by offset. `tried` is as in `message_details`."""
        start, has_more = offsets.start, True
        while has_more and start < offsets.stop:
            rows, start, has_more = await self._page(partition, start, tried)
            wanted = take_below(deque(filter(keeps, rows)), offsets.stop)
            async for step in self.read(partition, wanted):
                yield step
            yield Step([], start)

    async def read(self, partition: int, rows: list[Detail]) -> AsyncGenerator[Step]:
        """Those of these messages that the log still has, or that are dead letters, by offset."""
        pending = deque(rows)
        dead = deque(each for each in rows if each.state == "dead")
        decrypt = await self._reads.opener() if rows else None
        while pending:
            first = pending[0]
            has_neighbor = len(pending) > 1 and pending[1].start < first.stop + _NEARBY_OFFSETS
            max_bytes = _READ_BYTES if has_neighbor or first.stop > first.start + 1 else 1
            reply = await self._reads.raw_read(
                Partition(partition), Offset(first.start), max_bytes=max_bytes
            )
            absent = Absent.of_reply(reply, NO_OFFSETS)  # No subscription holds a skipped one.
            found: list[Held | None] = []
            present: list[tuple[int, int]] = []
            stop = max(first.start, reply.first_offset)
            for stored in reply.batches:
                stop = stored.base_offset + read_header(stored.data).count
                parts = take_stored(pending, stored, absent)
                present += [(each.start, each.stop) for each in parts]
                found += self._unpack(stored, parts, decrypt)
            stop = absent.offsets().first_from(stop)
            if stop <= first.start:  # The log has nothing of this row.
                stop = first.stop
            take_below(pending, stop)
            readable = deque(each for each in found if each is not None)
            unreadable = len(found) - len(readable)
            for missed in without(united(present), take_below(dead, stop)):
                earlier = []
                while readable and readable[0].message.offset < missed.start:
                    earlier.append(readable.popleft())
                yield Step(earlier, missed.start)
                async for step in self._letters(Partition(partition), missed, decrypt):
                    yield step
            # A read can go beyond the page, whose successor may want those messages.
            yield Step(list(readable), min(stop, rows[-1].stop), unreadable)
            await asyncio.sleep(0)

    async def _letters(
        self, partition: Partition, dead: Detail, decrypt: Open | None
    ) -> AsyncGenerator[Step]:
        while letters := await first_letters(
            self._router, self.name, DEFAULT_SUBSCRIPTION, partition, dead, self._client.timeout
        ):
            found: list[Held | None] = []
            for stored, part in letters:
                found += self._unpack(stored, [part], decrypt)
                dead = dead._replace(start=part.stop)
            # A letter is cut out of its batch, so its checksum would not match the stored one.
            readable = [each._replace(batch=None) for each in found if each is not None]
            yield Step(readable, dead.start, len(found) - len(readable))

    def _unpack(
        self, stored: StoredBatch, parts: list[Detail], decrypt: Open | None
    ) -> Iterator[Held | None]:
        """None stands for a message that cannot be read."""
        if not parts:
            return
        data = bytes(stored.data)
        identity = stored_batch(self._router.cluster, data, stored.partition, stored.base_offset)
        for part, messages in unpack(self._client, self._info, stored, parts):
            if messages is None:
                yield from [None] * (part.stop - part.start)
                continue
            for message in filter(self._only, messages) if self._only else messages:
                try:
                    if decrypt is not None:
                        message.body = decrypt(message.body)
                except (AccessDenied, ProtocolError):
                    yield None
                else:
                    yield Held(message, part, identity)

    async def _page(
        self, partition: int, start: int, tried: str | None
    ) -> tuple[list[Detail], int, bool]:
        """Its rows, where the next page starts, and whether there is one."""
        reply = await self._details(partition, start, tried=tried)
        if reply is not None:
            return [Detail(*row) for row in reply["ranges"]], reply["stop"], reply["more"]
        rows, stop, has_more = await self._states(partition, start)
        fresh = [each for each in rows if not tried and not _is_tried(each)]
        others = [each for each in rows if _is_tried(each) and tried in {None, each.state}]
        return sorted(fresh + await self._with_statuses(partition, others)), stop, has_more

    async def _details(
        self, partition: int, start: int, *, tried: str | None = None, single: bool = False
    ) -> ops.MessageDetails | None:
        """None if the leader is too old."""
        request = ops.MESSAGE_DETAILS(
            name=self.name,
            subscription=DEFAULT_SUBSCRIPTION,
            partition=partition,
            start=start,
            tried=tried,
            single=single,
        ).without_nulls()
        group = self._info.groups[partition]
        try:
            reply = await self._router.call(request, self._client.timeout, group=group)
        except ProtocolError as error:
            if older_nodes.lacks_operation(error):
                return None
            raise
        if reply["id"] != self._info.id:
            raise QueueNotFound(f"queue {self.name!r} was deleted and created again")
        return reply

    async def _states(self, partition: int, start: int) -> tuple[list[Detail], int, bool]:
        """A page from an older leader."""
        request = ops.MESSAGE_STATES(
            name=self.name, subscription=DEFAULT_SUBSCRIPTION, partition=partition, start=start
        )
        group = self._info.groups[partition]
        reply = await self._router.call(request, self._client.timeout, group=group)
        return details_in(reply), reply["stop"], reply["more"]

    async def _with_statuses(self, partition: int, rows: list[Detail]) -> list[Detail]:
        """An older leader tells errors only to a user who may send."""
        with suppress(AccessDenied, UnsupportedVersion):
            positions = [(partition, each.start) for each in rows]
            statuses = await self._client.message_status(
                self.name, positions, queue_id=self._info.id
            )
            return [
                row._replace(
                    state=status.state if row.state == "unknown" else row.state,
                    reason=status.reason,
                    error=status.error,
                )
                for row, status in zip(rows, statuses, strict=True)
            ]
        return rows


def _is_tried(detail: Detail) -> bool:
    return detail.delivery_count > 0 or detail.state == "dead"


def details_in(reply: ops.MessageStates) -> list[Detail]:
    """The rows from a leader of 0.6.0, which reports no errors and does not tell failures from deliveries."""
    return [
        Detail(low, high, state, count, failures=count - (state == "in_flight"), until_us=until)
        for low, high, state, count, until in reply["ranges"]
    ]


async def first_letters(
    router: Router,
    queue: str,
    subscription: str,
    partition: Partition,
    dead: Detail,
    seconds: float,
) -> list[tuple[StoredBatch, Detail]]:
    """The first page of a range's messages that are still dead letters, each with a batch that has it.

    A dead letter outlasts a log's retention and the removal of its key, but a read leaves it out.
    Without this request, a search would miss a letter that can still be redriven.
    """
    if dead.start >= dead.stop:
        return []
    request = ops.DEAD_LETTERS(
        name=queue,
        subscription=subscription,
        partition=partition,
        after_offset=dead.start - 1 if dead.start else None,
        limit=min(dead.stop - dead.start, _PAGE_LETTERS),
    )
    reply = await router.call(request.without_nulls(), seconds)
    letters = []
    for letter in reply["letters"]:
        offset, data = letter["offset"], letter["batch"]
        if offset < dead.stop:
            # The reply lacks the time at which the message was stored. The sender's is the closest.
            stored_at = Micros(max(min(read_header(data).base_time, letter["died_at"]), 0))
            stored = StoredBatch(partition, Offset(offset - letter["position"]), stored_at, data)
            letters.append((stored, dead._replace(start=offset, stop=offset + 1)))
    return letters


def unpack(
    client: BaseClient[Any], info: QueueInfo, stored: StoredBatch, parts: list[Detail]
) -> Iterator[tuple[Detail, list[BaseMessage] | None]]:
    """Each part of a batch with its messages, still encrypted, or with None if they cannot be decoded."""
    target = reader_target(info, stored.partition)
    batch = None
    for part in parts:
        start, stop = Offset(part.start), Offset(part.stop)
        try:
            batch = batch or Batch(bytes(stored.data))
            source = Source(target, client, batch, stored, 0, 0, start, stop)
            messages = messages_of(source, BaseMessage)
            source.headers(start)
        except ProtocolError:
            yield part, None
        else:
            yield part, messages


def without(offsets: Absent | OffsetSet, rows: Iterable[Detail]) -> Iterator[Detail]:
    for row in rows:
        for part in offsets.around(range(row.start, row.stop)):
            yield row._replace(start=part.start, stop=part.stop)


def take_stored(pending: deque[Detail], stored: StoredBatch, absent: Absent) -> list[Detail]:
    """Remove what lies below the end of a batch, and return the parts that are present in it."""
    take_below(pending, stored.base_offset)
    end = stored.base_offset + read_header(stored.data).count
    return list(without(absent, take_below(pending, end)))


def take_below(pending: deque[Detail], end: int) -> list[Detail]:
    """Remove and return what lies below the offset `end`."""
    taken = []
    while pending and pending[0].start < end:
        first = pending.popleft()
        if first.stop > end:
            pending.appendleft(first._replace(start=end))
        taken.append(first._replace(stop=min(first.stop, end)))
    return taken
