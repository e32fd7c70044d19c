"""Long-running programs that keep positions while their cluster goes back in time, and the record that judges them.

They send, consume, and use their receipts, versions and fencing tokens. Their readers keep positions in memory, in a
database of their own, or in a cursor. They make one call at a time, so the record is exact between two calls.

The queues have several partitions and subscriptions, and most are logs. The checks know nothing of jumps or queue
ids. They go by the bodies, which are unique.

The violations, and their rules:

- `wrong queue`, `wrong delivery`, `not delivered`: A request reaches the queue that it names. A subscription gets
  exactly the surviving messages that it has not finished.
- `position reused`, `wrong cancellation`, `stale write`: A lost receipt, version or `expected_offset` matches
  nothing.
- `position refused`, `wrong status`, `wrong key read`: A surviving one reaches its own message.
- `reader skips`, `wrong cursor`, `needless error`: A reader gets every surviving message once, and no error in the
  surviving history.
- `loss not raised once`: A reader that has read a lost message gets exactly one error.
- `token goes back`: The fencing tokens of a partition only rise.

A reader may also get that error if it has passed a jump that a second restore then loses. The clocks are right, and
partitions neither move nor are added. `QueueModel` does not follow a jump, so no run uses it in a cluster that has
one.
"""

import asyncio
import itertools
import random
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Final, NamedTuple

from raftq.base.ids import DEFAULT_SUBSCRIPTION
from raftq.client.client import AsyncClient
from raftq.client.message import Message
from raftq.client.options import Start
from raftq.client.producing.receipts import Receipt, Receipts
from raftq.client.reading.reader import Reader
from raftq.errors import Conflict, OffsetOutOfRange, QueueNotFound
from raftq.sim.copies.recorded_clients import Findings

SUBSCRIPTIONS: Final = (DEFAULT_SUBSCRIPTION, "billing")

LOGS: Final = ("events", "cards", "newsletter")
NAMES: Final = (*LOGS, "reminders")

_PARTITIONS: Final = (1, 2, 3)
_KEYS: Final = (b"alice", b"bob", b"carol")
_DELAY_SECONDS: Final = 86_400
_RECEIVE_SECONDS: Final = 5
_IDLE_SECONDS: Final = 0.1

_Call = Callable[[AsyncClient, str], Awaitable[None]]

_CURSOR: Final = "indexer"
_READER_IDLE_SECONDS: Final = 1.0
_PATIENCE_SECONDS: Final = 20
"""How long a reader that follows may take to reach a message that it lacks."""
_ERRORS_MAX: Final = 5


class SentMessage(NamedTuple):
    """A confirmed message, as a program stores it in its own database, which never goes back."""

    queue: str
    body: bytes
    key: bytes | None
    is_delayed: bool
    receipt: Receipt

    @property
    def pair(self) -> tuple[int, int]:
        return self.receipt.partition, self.receipt.offset


@dataclass(frozen=True, slots=True)
class RecordedPartition:
    """One partition between two calls."""

    group: int
    eras: tuple[int, ...]
    """One number for its creation, and one for each time that it has gone back. None is used again."""
    messages: tuple[SentMessage, ...] = ()
    cancelled: frozenset[bytes] = frozenset()
    acked: frozenset[tuple[str, bytes]] = frozenset()
    """Pairs of subscription and body."""
    cursor: int = 0
    """How many messages are before the cursor."""

    def state(self, message: SentMessage, subscription: str) -> str:
        """The state that `message_status` names, unless the message is finished and forgotten."""
        if message.body in self.cancelled:
            return "discarded"
        if (subscription, message.body) in self.acked:
            return "acked"
        return "delayed" if message.is_delayed else "ready"


class PartitionedQueue(NamedTuple):
    """One queue between two calls."""

    serial: int
    """Identifies the queue. Unlike its name and its id, it is never used again."""
    partitions: tuple[RecordedPartition, ...]


Moment = Mapping[str, PartitionedQueue]


class PositionRecord:
    """Has the present moment, and every message that was confirmed."""

    def __init__(self) -> None:
        self.present: Moment = {}
        self.sent: list[SentMessage] = []
        self._numbers = itertools.count(1)

    def groups(self) -> list[int]:
        return [each.group for queue in self.present.values() for each in queue.partitions]

    def partition_of(self, message: SentMessage) -> RecordedPartition:
        return self.present[message.queue].partitions[message.receipt.partition]

    def messages(self, name: str) -> Iterator[SentMessage]:
        for partition in self.present[name].partitions:
            yield from partition.messages

    def has(self, message: SentMessage) -> bool:
        """Whether the message is in the surviving history."""
        return message.queue in self.present and message in self.partition_of(message).messages

    def create(self, name: str, groups: list[int]) -> None:
        partitions = tuple(self._new_partition(group) for group in groups)
        self.present = {**self.present, name: PartitionedQueue(next(self._numbers), partitions)}

    def _new_partition(self, group: int) -> RecordedPartition:
        return RecordedPartition(group, eras=(next(self._numbers),))

    def update(self, name: str, number: int, partition: RecordedPartition) -> None:
        queue = self.present[name]
        partitions = (*queue.partitions[:number], partition, *queue.partitions[number + 1 :])
        self.present = {**self.present, name: queue._replace(partitions=partitions)}

    def add(self, message: SentMessage) -> None:
        partition = self.partition_of(message)
        longer = replace(partition, messages=(*partition.messages, message))
        self.update(message.queue, message.receipt.partition, longer)
        self.sent.append(message)

    def go_back(self, moment: Moment) -> None:
        self.present = moment
        for group in set(self.groups()):
            self.go_back_in_group(moment, group)

    def go_back_in_group(self, moment: Moment, group: int) -> None:
        """Take back the partitions of one group. The metadata stays, so those that are newer become empty."""
        for name, queue in self.present.items():
            for number, partition in enumerate(queue.partitions):
                if partition.group != group:
                    continue
                earlier = moment[name].partitions[number] if name in moment else self._new_partition(group)
                self.update(name, number, replace(earlier, eras=(*earlier.eras, next(self._numbers))))


class PositionPrograms:
    """No fault coincides with a call, so any error of raftq that a method raises is a violation.

    Rules:

    1. A request reaches the queue that it names, or raises QueueNotFound if there is none.
    2. The position of a surviving message reaches that message. That of a lost one matches nothing.
    3. A subscription delivers exactly the surviving messages that it has not finished.
    4. The fencing tokens of a partition only rise.
    """

    def __init__(self, record: PositionRecord, findings: Findings, choose: random.Random) -> None:
        self._record = record
        self._findings = findings
        self._choose = choose
        self._numbers = itertools.count(1)
        self._partition_counts = {name: choose.choice(_PARTITIONS) for name in NAMES}
        self._tokens: dict[tuple[str, int, str], int] = {}
        """The highest fencing token by queue, partition and subscription."""

    def forget_lost(self) -> None:
        """Drop what no guarantee covers after a restore of the directories without `raftq cluster restored`."""
        self._record.sent = [each for each in self._record.sent if self._record.has(each)]
        self._tokens.clear()

    async def create_one(self, client: AsyncClient) -> None:
        """Create a missing queue. It may have the name or the id of a lost one."""
        missing = [name for name in NAMES if name not in self._record.present]
        if not missing:
            return
        name = self._choose.choice(missing)
        partitions = self._partition_counts[name]
        if name in LOGS:
            await client.create_queue(name, partitions=partitions, retain="log", index_keys=True)
        else:
            await client.create_queue(name, partitions=partitions)
        await client.subscribe(name, SUBSCRIPTIONS[1])
        description = await client.describe_queue(name)
        self._findings.note(f"{name} is created with the id {description.id}")
        self._record.create(name, [each.group for each in description.partitions])

    async def subscribe_again(self, client: AsyncClient) -> None:
        """A subscription is state of its partitions, so a queue can outlive it."""
        for name in self._record.present:
            await client.subscribe(name, SUBSCRIPTIONS[1])

    async def work(self, clients: Sequence[AsyncClient], calls: int) -> None:
        """Make some random calls."""
        weights: dict[_Call, int] = {
            self._send_some: 6,
            self._consume_some: 3,
            self._cancel_one: 2,
            self._append_at_version: 2,
            self._append_at_offset: 1,
            self._read_key_after: 1,
        }
        for call in self._choose.choices(list(weights), list(weights.values()), k=calls):
            await call(self._choose.choice(clients), self._choose.choice(sorted(self._record.present)))

    async def use_all_names(self, client: AsyncClient) -> None:
        """Send to every name, also to those of lost queues."""
        for name in NAMES:
            if name in self._record.present:
                await self._send_some(client, name)
            else:
                await self._use_missing(client, name)

    async def audit(self, client: AsyncClient) -> None:
        """Look up every stored position."""
        for name, subscription in itertools.product(self._record.present, SUBSCRIPTIONS):
            stored = [each for each in self._record.sent if each.queue == name]
            positions = [self._position(each) for each in stored]
            statuses = await client.message_status(name, positions, subscription=subscription)
            for message, status in zip(stored, statuses, strict=True):
                self._check_status(message, subscription, status.state)

    async def drain(self, client: AsyncClient) -> None:
        for name, subscription in itertools.product(self._record.present, SUBSCRIPTIONS):
            await self._consume(client, name, subscription, len(self._ready(name, subscription)))
            for message in await client.receive(name, subscription=subscription, wait=_IDLE_SECONDS):
                self._note_delivery(name, subscription, message)

    # --- Sending and receiving -----------------------------------------------------------------

    def _new_body(self, name: str) -> bytes:
        self._findings.counters["operations"] += 1
        return f"<{name} {next(self._numbers)}>".encode()

    async def _send_some(self, client: AsyncClient, name: str) -> None:
        for _ in range(self._choose.randint(1, 3)):
            body = self._new_body(name)
            is_delayed = self._choose.randrange(3) == 0
            key = None if is_delayed else self._choose.choice(_KEYS)  # It would hold up its key.
            receipt = await client.send(name, body, key=key, delay=_DELAY_SECONDS if is_delayed else None)
            self._add(SentMessage(name, body, key, is_delayed, receipt))

    def _add(self, message: SentMessage) -> None:
        self._findings.note(f"{message.body!r} is sent to {message.pair}")
        self._record.add(message)

    async def _use_missing(self, client: AsyncClient, name: str) -> None:
        with suppress(QueueNotFound):
            await client.send(name, self._new_body(name))
            self._findings.report("wrong queue", f"a send to {name}, which does not exist, is confirmed")
        with suppress(QueueNotFound):
            for message in await client.receive(name):
                self._findings.report("wrong queue", f"{name}, which does not exist, delivers {message.body!r}")

    def _ready(self, name: str, subscription: str) -> dict[bytes, SentMessage]:
        return {
            each.body: each
            for each in self._record.messages(name)
            if self._record.partition_of(each).state(each, subscription) == "ready"
        }

    async def _consume_some(self, client: AsyncClient, name: str) -> None:
        subscription = self._choose.choice(SUBSCRIPTIONS)
        count = self._choose.randint(0, len(self._ready(name, subscription)))
        await self._consume(client, name, subscription, count)

    async def _consume(self, client: AsyncClient, name: str, subscription: str, count: int) -> None:
        for _ in range(count):
            messages = await client.receive(name, subscription=subscription, wait=_RECEIVE_SECONDS)
            if not messages:
                missing = min(self._ready(name, subscription))
                self._findings.report("not delivered", f"{subscription} does not get {missing!r}")
                return
            await client.ack(messages)
            self._note_delivery(name, subscription, messages[0])

    def _note_delivery(self, name: str, subscription: str, message: Message) -> None:
        body = bytes(message.body)
        sent = self._ready(name, subscription).get(body)
        if sent is None or sent.pair != (message.partition, message.offset):
            self._findings.report("wrong delivery", f"{subscription} of {name} gets {body!r} at {message.offset}")
            return
        partition = self._record.partition_of(sent)
        self._record.update(name, message.partition, replace(partition, acked=partition.acked | {(subscription, body)}))
        token = message.receipt.delivery
        highest = self._tokens.get((name, message.partition, subscription), -1)
        if token <= highest:
            self._findings.report("token goes back", f"{body!r} has the fencing token {token}, after {highest}")
        self._tokens[name, message.partition, subscription] = token

    # --- Stored positions ----------------------------------------------------------------------

    def _any_stored(self, name: str, *, is_delayed: bool) -> SentMessage | None:
        """Draw a message that was sent to this name. Half of the draws are among the lost ones, if there are any."""
        stored = [each for each in self._record.sent if each.queue == name and each.is_delayed == is_delayed]
        lost = [each for each in stored if not self._record.has(each)]
        if lost and self._choose.randrange(2):
            self._findings.count("uses of lost positions")
            return self._choose.choice(lost)
        return self._choose.choice(stored) if stored else None

    def _position(self, message: SentMessage) -> Receipt | tuple[int, int]:
        """Programs store either."""
        return self._choose.choice((message.receipt, message.pair))

    def _check_status(self, message: SentMessage, subscription: str, state: str) -> None:
        if not self._record.has(message):
            if state != "unknown":
                self._findings.report("position reused", f"the lost {message.body!r} is {state}")
            return
        expected = self._record.partition_of(message).state(message, subscription)
        is_forgotten = state == "unknown" and expected in ("acked", "discarded")
        if state != expected and not is_forgotten:
            self._findings.report("wrong status", f"{message.body!r} is {state} for {subscription}, not {expected}")

    async def _cancel_one(self, client: AsyncClient, name: str) -> None:
        message = self._any_stored(name, is_delayed=True)
        if message is None:
            return
        count = await client.cancel(name, [self._position(message)])
        partition = self._record.partition_of(message)
        if not self._record.has(message):
            if count:
                self._findings.report("wrong cancellation", f"cancelling the lost {message.body!r} cancels another")
        elif count:
            cancelled = partition.cancelled | {message.body}
            self._record.update(name, message.receipt.partition, replace(partition, cancelled=cancelled))
        elif message.body not in partition.cancelled:
            self._findings.report("position refused", f"{message.body!r} cannot be cancelled")

    def _of_key(self, message: SentMessage) -> list[SentMessage]:
        return [each for each in self._record.partition_of(message).messages if each.key == message.key]

    async def _append_at_version(self, client: AsyncClient, name: str) -> None:
        stored = self._any_stored(name, is_delayed=False)
        if name not in LOGS or stored is None or stored.key is None:
            return
        append = partial(client.append, expected_versions={stored.key: stored.receipt.offset})
        await self._append(append, stored, is_current=self._of_key(stored)[-1:] == [stored])

    async def _append_at_offset(self, client: AsyncClient, name: str) -> None:
        stored = self._any_stored(name, is_delayed=False)
        if name not in LOGS or stored is None:
            return
        append = partial(client.append, expected_offset=stored.receipt.offset + 1)
        await self._append(append, stored, is_current=self._record.partition_of(stored).messages[-1:] == (stored,))

    async def _append(
        self, append: Callable[..., Awaitable[Receipts]], stored: SentMessage, *, is_current: bool
    ) -> None:
        """Write on the condition that `stored` is the last message of its key, or of its partition."""
        body = self._new_body(stored.queue)
        try:
            [receipt] = await append(stored.queue, [body], keys=stored.key)
        except Conflict as conflict:
            if is_current:
                self._findings.report("position refused", f"after {stored.body!r}: {conflict}")
            return
        if not is_current:
            self._findings.report("stale write", f"a write that follows {stored.body!r} is accepted")
        self._add(stored._replace(body=body, receipt=receipt))

    async def _read_key_after(self, client: AsyncClient, name: str) -> None:
        stored = self._any_stored(name, is_delayed=False)
        if name not in LOGS or stored is None or stored.key is None:
            return
        expected = None
        if self._record.has(stored):
            bodies = [each.body for each in self._of_key(stored)]
            expected = bodies[bodies.index(stored.body) + 1 :]
        try:
            history = await client.read_key(name, stored.key, after=stored.receipt.offset)
            found = [bytes(each.body) for each in history.messages]
        except OffsetOutOfRange:
            found = None
        if found != expected:
            self._findings.report("wrong key read", f"after {stored.body!r}: {found} in place of {expected}")


@dataclass
class _Reading:
    """What a reader has got until it reached the end."""

    bodies: list[bytes] = field(default_factory=list)
    errors: list[OffsetOutOfRange] = field(default_factory=list)


class PartitionIndexer:
    """Reads one partition, and stores its position where no restore reaches it.

    With `keeps_reader` it stays open between two readings, and with `follows` it also fetches ahead meanwhile.

    Rules:

    1. A reader gets every surviving message once, in the order of its partition.
    2. It gets one error for each partition in which it has read a lost message, and none in the surviving history.
    3. An open reader of a lost queue raises QueueNotFound, even if another queue now has its name.
    """

    def __init__(
        self, name: str, number: int, record: PositionRecord, findings: Findings, *, keeps_reader: bool, follows: bool
    ) -> None:
        self._name = name
        self._number = number
        self._record = record
        self._findings = findings
        self._keeps_reader = keeps_reader
        self._follows = follows
        self._reader: Reader[Message] | None = None
        self._serial = 0
        """That of the queue on which the reader was opened."""
        self._position: int | None = None
        self._era: int | None = None
        """The partition's era at the last reading."""
        self._seen: set[bytes] = set()
        self._has_fetched_ahead = follows
        self._last: bytes | None = None
        """The last body that it has read since its last error."""

    @property
    def _partition(self) -> RecordedPartition:
        return self._record.present[self._name].partitions[self._number]

    @property
    def _surviving(self) -> list[bytes]:
        return [each.body for each in self._partition.messages]

    @property
    def _unread(self) -> list[bytes]:
        return [body for body in self._surviving if body not in self._seen]

    def _is_lost(self, body: bytes | None) -> bool:
        return body is not None and body not in self._surviving

    @property
    def _is_in_lost_era(self) -> bool:
        """If so, even a position before the era's first message may be lost."""
        return self._era is not None and self._era not in self._partition.eras

    async def close(self) -> None:
        """End the program. Its stored position stays."""
        if self._reader is not None:
            await self._reader.close()
            self._reader = None

    async def forget_lost(self) -> None:
        """Drop what no guarantee covers after a restore of the directories without `raftq cluster restored`."""
        if self._name not in self._record.present or self._is_in_lost_era or self._is_lost(self._last):
            await self.close()
            self._position = self._era = self._last = None
            self._seen.clear()
        elif self._has_fetched_ahead:
            await self.close()

    async def take_one(self) -> None:
        """Stop after one message, so that the reader keeps others that it has fetched."""
        if self._reader is None or self._name not in self._record.present:
            return
        if self._era != self._partition.eras[-1] or not self._unread:
            return
        message = await anext(aiter(self._reader))
        self._last = bytes(message.body)
        if self._last != self._unread[0]:
            self._findings.report("reader skips", f"{self._last!r} comes in place of {self._unread[0]!r}")
        self._seen.add(self._last)
        self._position = self._reader.positions[self._number]
        self._has_fetched_ahead = True

    async def catch_up(self, client: AsyncClient) -> None:
        queue = self._record.present.get(self._name)
        if self._reader is not None and (queue is None or queue.serial != self._serial):
            await self._expect_no_queue(self._reader)
        if queue is None:
            return
        if self._reader is None:
            self._serial = queue.serial
            start: Start = "earliest" if self._position is None else self._position
            self._reader = client.reader(
                self._name, partition=self._number, start=start, follow=self._follows, reconnect=self._follows
            )
        reading = _Reading()
        await self._read(self._reader, reading, awaited=self._unread)
        self._check(reading)
        self._position = self._reader.positions[self._number]
        self._era = self._partition.eras[-1]
        self._has_fetched_ahead = self._follows
        if not self._keeps_reader:
            await self.close()

    async def _expect_no_queue(self, reader: Reader[Message]) -> None:
        self._findings.count("readers of a lost queue")
        with suppress(QueueNotFound):
            reading = _Reading()
            await self._read(reader, reading, awaited=[b"the error"])
            self._findings.report("wrong queue", f"a reader of the lost {self._name} goes on with {reading}")
        await self.close()

    async def _read(self, reader: Reader[Message], reading: _Reading, awaited: list[bytes]) -> None:
        """Read to the end. A reader that follows is there if it is idle, and has the last awaited body."""

        def seconds() -> float:
            is_complete = not awaited or awaited[-1] in reading.bodies
            return _READER_IDLE_SECONDS if self._follows and is_complete else _PATIENCE_SECONDS

        aiter(reader)  # Begins a pass.
        while len(reading.errors) < _ERRORS_MAX:
            try:
                message = await asyncio.wait_for(anext(reader), seconds())
                reading.bodies.append(bytes(message.body))
            except OffsetOutOfRange as error:
                reading.errors.append(error)
            except StopAsyncIteration, TimeoutError:
                return

    def _check(self, reading: _Reading) -> None:
        where = f"a reader of {self._name}/{self._number} from {self._position}"
        # A reader that follows can still hand out what it had fetched before the loss.
        new = [body for body in reading.bodies if not (self._follows and self._is_lost(body))]
        has_read_lost = self._is_lost(self._last) or new != reading.bodies
        if new != self._unread:
            self._findings.report("reader skips", f"{where} gets {new} in place of {self._unread}")
        errors = [each.reason for each in reading.errors]
        if has_read_lost:
            self._findings.count("readers in a lost time")
            if errors != ["lost_history"]:
                self._findings.report("loss not raised once", f"{where} gets {reading.errors}")
        elif errors and not (self._is_in_lost_era and errors == ["lost_history"]):
            self._findings.report("needless error", f"{where} gets {reading.errors}")
        self._seen.update(self._surviving)
        if new or errors:
            self._last = new[-1] if new else None


async def read_from_cursor(client: AsyncClient, name: str, record: PositionRecord, findings: Findings) -> None:
    """Read all partitions of a log from its cursor, which goes back with the cluster, and commit."""
    async with client.reader(name, partition="all", cursor=_CURSOR, follow=False) as reader:
        messages = [each async for each in reader]
        await reader.commit()
    for number, partition in enumerate(record.present[name].partitions):
        found = _bodies(each for each in messages if each.partition == number)
        expected = [each.body for each in partition.messages[partition.cursor :]]
        if found != expected:
            findings.report("wrong cursor", f"{name}/{number} has {found} in place of {expected}")
        record.update(name, number, replace(partition, cursor=len(partition.messages)))


def _bodies(messages: Iterable[Message]) -> list[bytes]:
    return [bytes(each.body) for each in messages]
