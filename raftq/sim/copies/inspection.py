"""Reads a promoted or restored queue through a client, and compares it with the clients' record."""

from collections.abc import Mapping
from itertools import permutations
from typing import Final, NamedTuple

from raftq.base.jumps import Jumps
from raftq.base.wire import operations as ops
from raftq.client.client import AsyncClient
from raftq.errors import CrossGroupTransaction
from raftq.sim.copies.application import forward_one
from raftq.sim.copies.record import Findings, Moment, RecordedMessage, RecordedQueue

_RECEIVE_SECONDS: Final = 0.2
_SHOWN_BYTES: Final = 20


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
