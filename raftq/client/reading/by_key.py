"""Reads or deletes the messages of one key in a log with `index_keys`, a page at a time.

The node looks up the key's hash, and returns whole batches with the offsets that have that hash. The key's
version is the last such offset in the partition.

Rules:

1. The first page fixes the version, and later pages leave out what was appended since. Otherwise the
   caller would get messages that are newer than the version that it passes to `expected_versions`.
2. If retention advances between two pages, the messages that it has removed are dropped from the result
   too. Otherwise the result could have old and new messages, and lack some between them.
3. Each message's key is compared with the wanted one, because two keys can have the same hash.
4. If the version has changed too when messages are dropped, the read goes on up to the new version. Otherwise a
   key whose old values retention by key (`keep_last`) removes meanwhile could read as empty, although it never was.

Concurrent reads of a partition share a request of `read_keys` (`KeyPages`, `base/coalescing.py`).
"""

from collections.abc import Awaitable, Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Final, Generic, NamedTuple, TypeVar

from raftq.base.batch import Batch, key_hash
from raftq.base.coalescing import MEMBERS_MAX, RequestCoalescer, Resend, SharedCall
from raftq.base.env import Clock
from raftq.base.ids import Micros, Offset, PartitionNumber, ranges_of_offsets
from raftq.base.jumps import Jumps
from raftq.base.limits import MAX_KEY_BYTES, OFFSET_MAX
from raftq.base.placement.partitioner import partition_for
from raftq.base.text.parsing import shown
from raftq.base.text.quantities import counted
from raftq.base.wire import operations as ops
from raftq.base.wire.read_requests import StoredBatch
from raftq.client.encryption import open_message
from raftq.client.message import AnyMessage, BatchSource, messages_of, send_times
from raftq.client.reading.partition_reader import UnpackSettings, lost_history, reader_target
from raftq.client.reading.queue_reads import HistoryBudget, QueueReads
from raftq.client.transport.router_cache import QueueInfo
from raftq.client.transport.routing import Router
from raftq.errors import InvalidArgument, OffsetOutOfRange, ProtocolError, QueueNotFound, RaftqError

_FEW_PAGES: Final = 8
"""In a full response with fewer pages, each has over 100 KiB, so a request for each costs little (`KeyPages`)."""

_Result = TypeVar("_Result")

_TIMES: Final = range(10**9, 1 << 62)
"""Today's times, from seconds to nanoseconds. As an offset beyond the end, one would delete all of a key."""

assert MEMBERS_MAX <= ops.KEY_READS_MAX


class _KeyPageRequest(NamedTuple):
    queue: QueueReads
    fields: ops.ReadKey


class _UnlimitedCapacity:
    def take(self, _read: _KeyPageRequest) -> bool:
        return True


class _KeyReadSender:
    def new_capacity(self) -> _UnlimitedCapacity:
        return _UnlimitedCapacity()

    async def send_alone(self, read: _KeyPageRequest, _waited_us: int) -> ops.KeyPage:
        partition = PartitionNumber(read.fields["partition"])
        return await read.queue.key_page(partition, ops.READ_KEY(**read.fields))

    async def send_together(self, members: Sequence[SharedCall[_KeyPageRequest, ops.KeyPage]]) -> Resend | None:
        queue, first = members[0].item
        request = ops.READ_KEYS(
            name=first["name"],
            id=first["id"],
            partition=first["partition"],
            reads=ops.pack_key_reads([member.item.fields for member in members]),
        )
        reply = await queue.key_page(PartitionNumber(first["partition"]), request)
        for member, page in zip(members, reply["pages"], strict=False):
            member.succeed(page)
        return Resend.ALONE if len(reply["pages"]) < _FEW_PAGES else Resend.TOGETHER


class KeyPages:
    """Coalesces the key reads of one client.

    Rules:

    1. A read joins only a request that has not started, so it sees every write that was acknowledged before it.
    2. A response may cover only the first reads. The others are sent again, and never count as empty.
    3. After a response with few pages, the others are sent one by one. Their pages are large, or one of them
       fails, and sharing would make them wait for each other.
    4. A read of only a key's version is sent by itself, because the others may have to wait for the key index.
    """

    def __init__(self, clock: Clock) -> None:
        self._reads = _KeyReadSender()
        self._sharing = RequestCoalescer(self._reads, clock)

    async def read(self, queue: QueueReads, fields: ops.ReadKey) -> ops.KeyPage:
        """Fetch one page of a key's messages, in a shared request if possible. Raises: RaftqError."""
        read = _KeyPageRequest(queue, fields)
        if not fields["limit"]:
            return await self._reads.send_alone(read, 0)
        return await self._sharing.call((fields["id"], fields["partition"]), read)


@dataclass(frozen=True, slots=True)
class KeyHistory(Generic[AnyMessage]):
    """The result of `read_key`.

    Attributes:
        messages: The key's messages that were asked for.
        version: An opaque token for `expected_versions`, or None if the key was never written or is forgotten. It is
            the current one, whatever `after` and `limit` were. A key without messages may have one.
    """

    messages: list[AnyMessage]
    version: int | None


@dataclass(slots=True)
class _KeyReadPass(Generic[AnyMessage]):
    """What one series of pages has read."""

    messages: list[AnyMessage]
    version: int | None
    retained_from: int
    is_outdated: bool
    """Whether rule 4 calls for another pass."""


@dataclass(frozen=True, slots=True)
class KeyRead(Generic[AnyMessage]):
    """One call of `read_key`."""

    key: bytes
    after: int | None
    limit: int | None
    reverse: bool
    unpacking: UnpackSettings[AnyMessage]
    pages: KeyPages

    def __post_init__(self) -> None:
        _check_key(self.key)
        _check_optional_number("after", self.after, lowest=-1)
        _check_optional_number("limit", self.limit, lowest=0)

    async def run(self, router: Router, log: str, seconds: float) -> KeyHistory[AnyMessage]:
        return await _in_current_queue(router, log, seconds, self._read)

    async def _read(self, reads: QueueReads) -> KeyHistory[AnyMessage]:
        start = 0
        stop = OFFSET_MAX
        if self.after is not None and self.reverse:
            stop = max(self.after, 0)
        elif self.after is not None:
            start = min(self.after + 1, stop)
        latest = await self._read_pass(reads, start, stop)
        messages = latest.messages
        while latest.is_outdated:  # See rule 4.
            if messages:
                newest = messages[0] if self.reverse else messages[-1]
                start = newest.offset + 1
            latest = await self._read_pass(reads, start, stop)
            older = [message for message in messages if message.offset >= latest.retained_from]
            messages = latest.messages + older if self.reverse else older + latest.messages
            messages = messages[: self.limit]
        decrypt = await reads.opener() if messages else None
        if decrypt is not None:
            for message in messages:
                open_message(message, decrypt)
        return KeyHistory(messages, latest.version)

    async def _read_pass(self, reads: QueueReads, start: int, stop: int) -> _KeyReadPass[AnyMessage]:
        """Read [start, stop). That range narrows with each page: from below, or in reverse from above."""
        info = reads.info
        partition = partition_for(self.key, len(info.groups))
        limit = OFFSET_MAX if self.limit is None else self.limit
        read: _KeyReadPass[AnyMessage] | None = None
        budget = HistoryBudget(info.name)
        while True:
            request = ops.ReadKey(
                name=info.name,
                id=info.id,
                partition=partition,
                key_hash=key_hash(self.key),
                start=start,
                stop=stop,
                limit=limit if read is None else limit - len(read.messages),
                reverse=bool(self.reverse),
            )
            page = await self.pages.read(reads, request)  # Concurrent reads share requests.
            if "jumps" in page and self.after is not None and start == self.after + 1:
                raise lost_history(f"{info.name!r}/{partition}", start, Jumps.of(page["jumps"]))
            if read is None:
                read = _KeyReadPass([], page["version"], retained_from=page["first"], is_outdated=False)
                if read.version is not None:  # See rule 1.
                    stop = min(stop, read.version + 1)
            elif page["first"] > read.retained_from:  # See rule 2.
                first = read.retained_from = page["first"]
                read.messages = [message for message in read.messages if message.offset >= first]
                read.is_outdated = page["version"] != read.version
            for row in page["batches"]:
                _, _, data, _ = row
                await budget.make_room_for(data)
                for message in self._unpack(info, partition, row):
                    budget.charge(message)
                    read.messages.append(message)
            last = page["last"]
            if last is None or len(read.messages) >= limit:
                return read
            if self.reverse:
                stop = last
            else:
                start = min(last + 1, stop)

    def _unpack(self, info: QueueInfo, partition: PartitionNumber, row: ops.KeyBatch) -> list[AnyMessage]:
        unpacking = self.unpacking
        base_offset, log_time, data, offsets = row
        batch = Batch(data)
        stored = StoredBatch(partition, Offset(base_offset), Micros(log_time), data)
        target = reader_target(info, partition)
        ranges = ranges_of_offsets(offsets)
        end = base_offset + batch.count
        if batch.header.queue != info.id or any(start < base_offset or stop > end for start, stop in ranges):
            raise ProtocolError("a batch of another queue or offset was read")
        messages: list[AnyMessage] = []
        for start, stop in ranges:
            # The two zeros are the delivery and the delivery count, which a read does not have.
            source = BatchSource(target, unpacking.settler, batch, stored, 0, 0, Offset(start), Offset(stop))
            messages += [each for each in messages_of(source, unpacking.kind) if each.key == self.key]  # See rule 3.
        if messages:
            unpacking.times.saw(*send_times(batch, stored))  # The client's later sends get later timestamps.
        return messages[::-1] if self.reverse else messages


@dataclass(slots=True)
class DeletionCounts:
    """Counts the messages that `delete_key` has removed, and those that subscriptions still have."""

    removed: int = 0
    dead: int = 0
    unsettled: int = 0


@dataclass(frozen=True, slots=True)
class KeyDeletion:
    """One call of `delete_key`."""

    key: bytes
    before: int | None
    dead_letters: bool

    def __post_init__(self) -> None:
        _check_key(self.key)
        _check_optional_number("before", self.before, lowest=0)
        if not isinstance(self.dead_letters, bool):
            raise InvalidArgument(f"dead_letters must be True or False, not {shown(self.dead_letters)}")

    def warnings(self, log: str, deleted: DeletionCounts) -> Iterator[str]:
        """Describe what the call has left. The key is not named, because a log line would store it again."""
        has_left = f"deleting a key of queue {log!r} has left"
        if deleted.dead and self.dead_letters:
            yield (
                f"{has_left} {counted(deleted.dead, 'dead letter that is', 'dead letters that are')} "
                "new or being forwarded; "
                "repeat the deletion, also in any dead-letter queue"
            )
        elif deleted.dead:
            yield (
                f"{has_left} {counted(deleted.dead, 'dead letter')}, which a redrive would deliver; "
                "to purge them, repeat it without dead_letters=False or --no-dead-letters"
            )
        if deleted.unsettled:
            yield (
                f"{has_left} {counted(deleted.unsettled, 'message that is', 'messages that are')} "
                "in flight or redriven; "
                "a handler may still see them, and below feature level 10 they can become dead letters, "
                "so repeat the deletion once they are handled"
            )

    async def run(self, router: Router, log: str, seconds: float) -> DeletionCounts:
        # Only the first request may change to a new queue of this name, because the bound is an offset.
        reads, bound = await _in_current_queue(router, log, seconds, self._begin)
        before = bound["before"]
        if self.before is not None and before < self.before and self.before in _TIMES:
            raise OffsetOutOfRange(
                f"before={self.before} looks like a time, but must be an offset, and the key's partition of "
                f"{log!r} ends at {before}; nothing was deleted"
            )
        start = bound["next"]
        deleted = DeletionCounts()
        while start < before:
            try:
                page = await self._request(reads, before=before, start=start)
            except RaftqError as error:
                # A request takes several commands, and some may be applied.
                error.outcome = "unknown"
                raise
            deleted.removed += page["removed"]
            deleted.dead += page.get("dead", 0)
            deleted.unsettled += page.get("unsettled", 0)
            start = page["next"]
            before = page["before"]  # A recovery from quorum loss may have shortened the log.
        return deleted

    async def _begin(self, reads: QueueReads) -> tuple[QueueReads, ops.KeyDeleted]:
        before = OFFSET_MAX if self.before is None else self.before
        return reads, await self._request(reads, before=before, start=None)

    async def _request(self, reads: QueueReads, *, before: int, start: int | None) -> ops.KeyDeleted:
        info = reads.info
        partition = partition_for(self.key, len(info.groups))
        fields = ops.DeleteKey(
            name=info.name,
            id=info.id,
            partition=partition,
            key=self.key,
            key_hash=key_hash(self.key),
            before=before,
            start=start,
            dead_letters=self.dead_letters,
        )
        return await reads.key_page(partition, ops.DELETE_KEY(**fields))


async def _in_current_queue(
    router: Router, log: str, seconds: float, work: Callable[[QueueReads], Awaitable[_Result]]
) -> _Result:
    info = await router.queue(log, seconds)
    while True:
        try:
            return await work(QueueReads(router, info, seconds))
        except InvalidArgument, QueueNotFound:
            # `info` may come from the client's cache, and describe a queue that has since been
            # deleted and created again. The work then starts over in the new queue.
            current = await router.current_queue(log, seconds)
            if current.id == info.id:
                raise
            info = current


def _check_key(key: object) -> None:
    if isinstance(key, str):
        raise InvalidArgument(f"key must be 1 to {MAX_KEY_BYTES} bytes, not text; encode it first")
    if not isinstance(key, bytes) or not 0 < len(key) <= MAX_KEY_BYTES:
        raise InvalidArgument(f"key must be 1 to {MAX_KEY_BYTES} bytes, not {shown(key)}")


def _check_optional_number(name: str, value: int | None, *, lowest: int) -> None:
    if value is None:
        return
    # `isinstance` would let True and False through.
    if type(value) is not int or not lowest <= value < 1 << 64:
        raise InvalidArgument(f"{name} must be None or a whole number from {lowest}, not {shown(value)}")
