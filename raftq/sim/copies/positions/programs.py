"""Long-running programs that send, consume, and use the positions that they have stored.

Rules:

1. A request reaches the queue that it names, or raises QueueNotFound if there is none.
2. The position of a surviving message reaches that message. That of a lost one matches nothing.
3. A subscription delivers exactly the surviving messages that it has not finished.
4. The fencing tokens of a partition only rise.
"""

import itertools
import random
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Final

from raftq.client.client import AsyncClient
from raftq.client.message import Message
from raftq.client.producing.receipts import Receipt, Receipts
from raftq.errors import Conflict, OffsetOutOfRange, QueueNotFound
from raftq.sim.copies.positions.record import SUBSCRIPTIONS, PositionRecord, SentMessage
from raftq.sim.copies.record import Findings

LOGS: Final = ("events", "cards", "newsletter")
NAMES: Final = (*LOGS, "reminders")

_PARTITIONS: Final = (1, 2, 3)
_KEYS: Final = (b"alice", b"bob", b"carol")
_DELAY_SECONDS: Final = 86_400
_RECEIVE_SECONDS: Final = 5
_IDLE_SECONDS: Final = 0.1

_Call = Callable[[AsyncClient, str], Awaitable[None]]


class PositionPrograms:
    """No fault coincides with a call, so any error of raftq that a method raises is a violation."""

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
