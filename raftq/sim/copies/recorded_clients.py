"""The clients of the primary, and their record of its queues, with which a promoted or restored queue is compared.

Each call is entered into the record once it has been confirmed. Clients make one call at a time, so the record is exact
between two calls. A queue has one partition, and every body is unique. Each command of a client or an operator runs as
a process of its own.
"""

import asyncio
import itertools
import random
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Coroutine, Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import permutations
from typing import Any, Final, Literal, NamedTuple, TypeVar

from raftq.base.jumps import Jumps
from raftq.base.limits import KIB
from raftq.base.wire import operations as ops
from raftq.client.client import AsyncClient
from raftq.client.message import Message
from raftq.errors import CrossGroupTransaction
from raftq.sim.backups.copy_sites import OPERATOR, OperatorCommand, during
from raftq.sim.checks.replicated_log import ViolationError
from raftq.sim.environment.virtual_loop import SimLoop
from raftq.sim.operators.site import SimSite

State = Literal["ready", "delayed", "acked", "discarded"]
UNFINISHED: Final = ("ready", "delayed")

Result = TypeVar("Result")

NAMES: Final = ("q1", "q2", "q3", "q4")
BODY_PREFIX: Final = b"<message "
RECEIVE_SECONDS: Final = 5

_BUSY_QUEUE: Final = "busy"
"""Its traffic makes a group compact. It is not recorded, and has no standby."""
_BUSY_ROUNDS: Final = 14
_BUSY_BYTES: Final = 6 * KIB
_COMPACTION_SECONDS: Final = 1.0
_DELAY_SECONDS: Final = 86_400
_AUDIT_SECONDS: Final = (0, 0, 0, 86_400)
_BACKLOG_BODY_BYTES: Final = 8 * KIB

_Call = Callable[[AsyncClient], Coroutine[Any, Any, None]]

_RECEIVE_SECONDS: Final = 0.2
_SHOWN_BYTES: Final = 20


class RecordedMessage(NamedTuple):
    """A message's body, and its state as `message_status` names it."""

    body: bytes
    state: State


@dataclass(frozen=True, slots=True)
class RecordedQueue:
    """One queue between two calls."""

    serial: int
    """Identifies the queue. Unlike its name and its id, it is never used again."""
    group: int
    messages: Mapping[int, RecordedMessage] = field(default_factory=dict)
    """By offset."""
    targets: frozenset[int] = frozenset()
    """The serials of the queues to which a transaction has sent while it acknowledged in this one."""

    @property
    def unfinished(self) -> dict[int, RecordedMessage]:
        return {offset: each for offset, each in self.messages.items() if each.state in UNFINISHED}

    @property
    def unfinished_bodies(self) -> set[bytes]:
        return {each.body for each in self.unfinished.values()}

    def offsets(self, state: State) -> list[int]:
        return [offset for offset, each in self.messages.items() if each.state == state]

    def with_messages(self, added: Mapping[int, RecordedMessage]) -> "RecordedQueue":
        return replace(self, messages={**self.messages, **added})

    def with_state(self, offsets: Collection[int], state: State) -> "RecordedQueue":
        changed = {offset: self.messages[offset]._replace(state=state) for offset in offsets}
        return self.with_messages(changed)


Moment = Mapping[str, RecordedQueue]
"""All queues between two calls, by name. It never changes."""


class ClientRecord:
    """Has the present moment, and tells its listeners of each new one."""

    def __init__(self) -> None:
        self.present: Moment = {}
        self.on_change: list[Callable[[], None]] = []
        self.on_loss: list[Callable[[Moment], None]] = []
        """Each is called with the moment to which the primary is about to go back."""

    def groups(self) -> list[int]:
        return [each.group for each in self.present.values()]

    def update(self, queues: Moment) -> None:
        self._advance({**self.present, **queues})

    def delete(self, name: str) -> None:
        self._advance({other: each for other, each in self.present.items() if other != name})

    def go_back(self, moment: Moment) -> None:
        for listener in self.on_loss:
            listener(moment)
        self._advance(moment)

    def go_back_in_group(self, moment: Moment, group: int) -> None:
        """Take back the messages of one group. The metadata stays, so queues that are newer become empty."""
        earlier = {each.serial: each.messages for each in moment.values()}
        reverted = {
            name: replace(each, messages=earlier.get(each.serial, {}))
            for name, each in self.present.items()
            if each.group == group
        }
        self.go_back({**self.present, **reverted})

    def _advance(self, moment: Moment) -> None:
        self.present = moment
        for listener in self.on_change:
            listener()


class Findings:
    """The first violation of each rule, and how often the run has reached each case.

    A run goes on after a violation, so that a frequent fault does not hide a rare one.
    """

    def __init__(self, loop: SimLoop) -> None:
        self.violations: dict[str, str] = {}
        self.counters: Counter[str] = Counter()
        self._loop = loop

    def note(self, event: str) -> None:
        self._loop.record(event)

    def count(self, case: str) -> None:
        self._loop.record(case)
        self.counters[case] += 1

    def report(self, rule: str, detail: str) -> None:
        text = f"{rule}: {detail}"
        self._loop.record(text)
        self.violations.setdefault(rule, text)


async def run_command(site: SimSite, what: str, work: Callable[[AsyncClient], Awaitable[Result]]) -> Result:
    """Run `work` with a new client, and close that. Raises: ViolationError for any error of raftq."""

    async def main(client: AsyncClient) -> Result:
        async with client:
            return await work(client)

    with during(what):
        return await OperatorCommand(OPERATOR, site).run(main)


class RecordedApplication:
    """Uses the primary. No fault coincides with a call, so every method raises ViolationError if one fails."""

    def __init__(self, site: SimSite, record: ClientRecord, findings: Findings, choose: random.Random) -> None:
        self._site = site
        self._record = record
        self._findings = findings
        self._choose = choose
        self._numbers = itertools.count(1)

    async def begin(self) -> None:
        for name in NAMES[:2]:
            await self._run(partial(self._create, name))

    async def work(self, calls: int) -> None:
        """Make some random calls."""
        weights: dict[_Call, int] = {
            self._send_some: 8,
            self._ack_some: 4,
            self._cancel_some: 1,
            self._transact: 2,
            self._create_one: 2,
            self._delete_one: 1,
            self._use_temporary_queue: 1,
        }

        async def make_calls(client: AsyncClient) -> None:
            for call in self._choose.choices(list(weights), list(weights.values()), k=calls):
                await call(client)

        await self._run(make_calls)

    async def send_to_all(self, sends: int) -> None:
        async def send(client: AsyncClient) -> None:
            for name in self._record.present:
                for _ in range(sends):
                    await self._send(name, client)

        await self._run(send)

    async def finish_most(self) -> None:
        """Acknowledge most messages of every queue, so that the others outlive their neighbours."""

        async def ack(client: AsyncClient) -> None:
            for name in self._record.present:
                await self._ack(name, client, share=0.75)

        await self._run(ack)

    async def finish_all(self) -> None:
        """Finish every message, so that a compaction leaves nothing to compare."""

        async def finish(client: AsyncClient) -> None:
            for name, queue in self._record.present.items():
                await self._cancel(name, client, queue.offsets("delayed"))
                await self._ack(name, client, share=1.0)

        await self._run(finish)

    async def send_backlog(self, name: str, size_bytes: int) -> None:
        async def send(client: AsyncClient) -> None:
            for _ in range(size_bytes // _BACKLOG_BODY_BYTES):
                body = self._new_body().ljust(_BACKLOG_BODY_BYTES)
                await self._send_bodies(name, client, [body], "ready")

        await self._run(send)

    async def drain(self, name: str) -> None:
        await self._run(partial(self._ack, name, share=1.0))

    async def cause_compaction(self) -> None:
        """Write enough to every group that it compacts what is finished."""

        async def write(client: AsyncClient) -> None:
            by_group = {each.group: name for name, each in self._record.present.items()}
            for name in by_group.values():
                await client.create_queue(_BUSY_QUEUE, audit_retention=0, colocate_with=name)
                for _ in range(_BUSY_ROUNDS):
                    await client.send(_BUSY_QUEUE, bytes(_BUSY_BYTES))
                    await client.ack(await client.receive(_BUSY_QUEUE, wait=RECEIVE_SECONDS))
                await client.delete_queue(_BUSY_QUEUE, force=True)

        self._findings.count("compactions")
        await self._run(write)
        await asyncio.sleep(_COMPACTION_SECONDS)

    async def _run(self, call: _Call) -> None:
        await run_command(self._site, "a call on the primary", call)

    def _any_name(self) -> str:
        return self._choose.choice(sorted(self._record.present))

    def _new_body(self) -> bytes:
        self._findings.counters["operations"] += 1
        return b"%b%d>" % (BODY_PREFIX, next(self._numbers))

    # --- Queues --------------------------------------------------------------------------------

    async def _create_one(self, client: AsyncClient) -> None:
        name = self._choose.choice(NAMES)
        if name not in self._record.present:
            await self._create(name, client)
            await self._send(name, client)

    async def _create(self, name: str, client: AsyncClient) -> None:
        audit_seconds = self._choose.choice(_AUDIT_SECONDS)
        await client.create_queue(name, partitions=1, audit_retention=audit_seconds)
        description = await client.describe_queue(name)
        queue = RecordedQueue(serial=next(self._numbers), group=description.partitions[0].group)
        self._site.loop.record(f"{name} is created with the id {description.id}")
        self._record.update({name: queue})

    async def _delete_one(self, client: AsyncClient) -> None:
        if len(self._record.present) > 1:
            name = self._any_name()
            await client.delete_queue(name, force=True)
            self._site.loop.record(f"{name} is deleted")
            self._record.delete(name)

    async def _use_temporary_queue(self, client: AsyncClient) -> None:
        """Use up a queue id, which after a rollback may be that of a lost queue."""
        await client.create_queue("temporary", partitions=1)
        await client.delete_queue("temporary")

    # --- Messages ------------------------------------------------------------------------------

    async def _send_some(self, client: AsyncClient) -> None:
        name = self._any_name()
        for _ in range(self._choose.randint(1, 3)):
            await self._send(name, client)

    async def _send(self, name: str, client: AsyncClient) -> None:
        bodies = [self._new_body() for _ in range(self._choose.choice((1, 1, 1, 3)))]
        is_delayed = self._choose.randrange(8) == 0
        await self._send_bodies(name, client, bodies, "delayed" if is_delayed else "ready")

    async def _send_bodies(self, name: str, client: AsyncClient, bodies: list[bytes], state: State) -> None:
        delay = _DELAY_SECONDS if state == "delayed" else None
        receipts = await client.send_many(name, bodies, delay=delay)
        added: dict[int, RecordedMessage] = {
            receipt.offset: RecordedMessage(body, state) for receipt, body in zip(receipts, bodies, strict=True)
        }
        self._site.loop.record(f"{name} gets {state} messages at {list(added)}")
        self._record.update({name: self._record.present[name].with_messages(added)})

    async def _ack_some(self, client: AsyncClient) -> None:
        await self._ack(self._any_name(), client, share=self._choose.choice((0.5, 1.0)))

    async def _ack(self, name: str, client: AsyncClient, *, share: float) -> None:
        """Receive all ready messages, acknowledge about this share of them, and give the others back."""
        queue = self._record.present[name]
        held: list[Message] = []
        while len(held) < len(queue.offsets("ready")):
            messages = await client.receive(name, max_messages=1_000, wait=RECEIVE_SECONDS)
            self._check_delivery(name, messages)
            held += messages
        finished = [each for each in held if self._choose.random() < share]
        offsets = [each.offset for each in finished]
        await client.ack(finished)
        self._site.loop.record(f"{name} has acks at {offsets}")
        self._record.update({name: queue.with_state(offsets, "acked")})
        await client.nack([each for each in held if each.offset not in offsets], count=False)

    def _check_delivery(self, name: str, messages: list[Message]) -> None:
        """The primary must agree with the record too, or a copy would be blamed for its fault."""
        if not messages:
            raise ViolationError(f"wrong primary: {name} does not deliver a ready message")
        for message in messages:
            recorded = self._record.present[name].messages.get(message.offset)
            if recorded != RecordedMessage(bytes(message.body), "ready"):
                raise ViolationError(f"wrong primary: {name} delivers offset {message.offset}")

    async def _cancel_some(self, client: AsyncClient) -> None:
        name = self._any_name()
        delayed = self._record.present[name].offsets("delayed")
        await self._cancel(name, client, [each for each in delayed if self._choose.randrange(2)])

    async def _cancel(self, name: str, client: AsyncClient, offsets: list[int]) -> None:
        queue = self._record.present[name]
        if offsets:
            await client.cancel(name, [(0, offset) for offset in offsets])
            self._site.loop.record(f"{name} has cancellations at {offsets}")
            self._record.update({name: queue.with_state(offsets, "discarded")})

    async def _transact(self, client: AsyncClient) -> None:
        """Acknowledge a message and send one to another queue, if the primary's placement allows that."""
        if len(self._record.present) == 1:
            return
        source_name, target_name = self._choose.sample(sorted(self._record.present), 2)
        if self._record.present[source_name].group != self._record.present[target_name].group:
            return
        await self._send_bodies(source_name, client, [self._new_body()], "ready")
        body = self._new_body()
        offset = (await client.describe_queue(target_name)).partitions[0].next_offset
        messages = await forward_one(client, source=source_name, target=target_name, body=body)
        self._check_delivery(source_name, messages)
        source = self._record.present[source_name].with_state([messages[0].offset], "acked")
        target = self._record.present[target_name]
        source = replace(source, targets=source.targets | {target.serial})
        target = target.with_messages({offset: RecordedMessage(body, "ready")})
        self._site.loop.record(f"a transaction leads from {source_name} to {target_name}")
        self._record.update({source_name: source, target_name: target})


async def forward_one(client: AsyncClient, *, source: str, target: str, body: bytes) -> list[Message]:
    """In one transaction, acknowledge a message of `source` and send `body` to `target`. Return that message."""
    async with client.transaction() as transaction:
        messages = await transaction.receive(source, wait=RECEIVE_SECONDS)
        for message in messages:
            await transaction.send(target, body)
            await message.ack()
    return messages


class CopiedQueue(NamedTuple):
    """What clients find in a copy, by offset."""

    unfinished: Mapping[int, RecordedMessage]
    states: Mapping[int, str]

    @property
    def unfinished_bodies(self) -> set[bytes]:
        return {each.body for each in self.unfinished.values()}

    def difference(self, recorded: RecordedQueue) -> str | None:
        """Describe the first difference from the record, if there is one."""
        expected = recorded.unfinished
        for offset in sorted({*self.unfinished, *expected}):
            if self.unfinished.get(offset) != expected.get(offset):
                found = _describe(self.unfinished.get(offset))
                return f"offset {offset} has {found} in place of {_describe(expected.get(offset))}"
        for offset, message in recorded.messages.items():
            state = self.states.get(offset, "unknown")
            may_be_forgotten = offset not in expected
            if state != message.state and not (may_be_forgotten and state == "unknown"):
                return f"offset {offset} is {state} in place of {message.state}"
        return None


def _describe(message: RecordedMessage | None) -> str:
    if message is None:
        return "nothing unfinished"
    return f"the {message.state} {message.body[:_SHOWN_BYTES]!r}"


async def consume_copy(client: AsyncClient, name: str) -> CopiedQueue:
    """Look up the state of every message, read the delayed messages, and consume the ready ones."""
    description = await client.describe_queue(name)
    partition = description.partitions[0]
    offsets = [
        offset for part in Jumps.of(partition.jumps).missing(0, partition.next_offset) for offset in range(*part)
    ]
    statuses = await client.message_status(name, [(0, offset) for offset in offsets])
    states = {offset: status.state for offset, status in zip(offsets, statuses, strict=True)}
    unfinished: dict[int, RecordedMessage] = {}
    for offset in offsets:
        if states[offset] == "delayed":
            async with client.reader(name, partition=0, start=offset, follow=False) as reader:
                delayed = await anext(reader)
            unfinished[delayed.offset] = RecordedMessage(bytes(delayed.body), "delayed")
    while messages := await client.receive(name, max_messages=1_000, wait=_RECEIVE_SECONDS):
        for message in messages:
            unfinished[message.offset] = RecordedMessage(bytes(message.body), "ready")
        await client.ack(messages)
    return CopiedQueue(unfinished, states)


async def check_usable(client: AsyncClient, copied: Moment, findings: Findings, kind: str) -> None:
    """Check that the copies of these queues have no hold, and allow the transactions that their originals did."""
    for name in copied:
        reply = await client._call(ops.UNSETTLED(name=name, partition=0, start=0))  # noqa: SLF001
        if reply.get("holds"):
            findings.report("hold survives", f"the {kind} {name} keeps a mirror's hold")
    for source, target in permutations(copied, 2):
        if copied[target].serial not in copied[source].targets:
            continue
        findings.count("transactions on copies")
        await client.send(source, b"input")
        try:
            await forward_one(client, source=source, target=target, body=b"output")
        except CrossGroupTransaction:
            findings.report("split transaction", f"the {kind} {source} and {target} are apart")
