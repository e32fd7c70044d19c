"""The tasks of the simulator's main workload that read or describe queues without consuming.

A pass is one iteration of a reader, up to the end that the log had when the iteration began.
"""

import asyncio
from contextlib import suppress
from typing import Any, Final, Literal

from raftq.base.ids import Offset, PartitionNumber
from raftq.base.labels import OwnLabels
from raftq.base.limits import SECOND
from raftq.client.client import AsyncClient
from raftq.client.consuming.reader import Reader
from raftq.client.encryption import MARK
from raftq.client.message import Message
from raftq.errors import OffsetOutOfRange, ProtocolError, QueueNotFound, RaftqError
from raftq.sim.checks.ledger import Position
from raftq.sim.checks.replication import ViolationError
from raftq.sim.workloads.queues import QueuePlan
from raftq.sim.workloads.worker import WorkloadWorker
from raftq.sim.workloads.workload import SUBSCRIPTION, Workload, position_of

EMPTY_TIMES: Final = 2
"""All queues must be found empty this many times in a row, because a retry may still arrive."""
PASSES: Final = 8
CLOSE_ITERATIONS: Final = 50
"""A closed reader ends within this many iterations of the loop."""
EXPIRY_GRACE_US: Final = 15 * SECOND
"""Each new leader postpones an expiry by 5 s, and leaderships are still evened out after the last fault."""


class Replayer(WorkloadWorker):
    """Rereads partitions to their end. A message must stay readable until its retention ends."""

    name = "replayer"
    share = 0.01  # Of all the run's operations.

    def __init__(self, workload: Workload, client: AsyncClient, host: str) -> None:
        super().__init__(workload, client, host)
        self.ends: dict[tuple[str, int], int] = {}

    async def work(self) -> None:
        plan = self.queue()  # The name and options of a random queue.
        partition = self.choose.randrange(plan.partitions)
        end = self.ends.get((plan.name, partition), 0)
        expected = max(0, end - self.choose.randrange(60))
        reader = self.client.reader(plan.name, partition=partition, start=expected, follow=False, skip_duplicates=False)
        is_over = False
        while not is_over:
            try:
                expected = await self._read(reader, plan.name, expected)
            except OffsetOutOfRange as error:
                resumed = reader.next_offset
                if not self.workload.may_have_gaps(plan) or resumed is None or resumed <= expected:
                    raise ViolationError(f"offsets that were read are gone: {error}") from error
                expected = resumed
            except RaftqError as error:
                self.failed("read", error)
                is_over = True
            else:
                self.succeeded("read")
                is_over = True
        self.ends[plan.name, partition] = max(end, expected)

    async def _read(self, reader: Reader[Message], queue: str, expected: int) -> int:
        """Read to the end of the partition, and return the next offset."""
        async for message in reader:
            if message.offset != expected:
                raise ViolationError(
                    f"a reader of {queue}/{reader.partition} was given offset {message.offset} instead of {expected}"
                )
            self.workload.read(message)
            expected += 1
        return expected


class CursorReader(WorkloadWorker):
    """Resumes from a cursor that survives process restarts, reads some messages, and commits."""

    name = "follower"
    share = 0.005

    async def work(self) -> None:
        plan = self.queue()
        partition = self.choose.randrange(plan.partitions)
        reader = self.client.reader(
            plan.name, partition=partition, start="earliest", cursor=self.name, follow=False, skip_duplicates=False
        )
        ledger, wanted, count = self.workload.ledger, self.choose.randint(1, 100), 0
        try:
            async for message in reader:
                if not count:
                    ledger.resumed(self.name, position_of(message))
                self.workload.read(message)
                count += 1
                if count == wanted:
                    break
        except OffsetOutOfRange:
            pass  # The next read resumes after the gap.
        except RaftqError as error:
            self.failed("read", error)
            return
        self.succeeded("read")
        assert reader.next_offset is not None, "it has read"
        position = Position(plan.name, PartitionNumber(partition), Offset(reader.next_offset))
        ledger.committing(self.name, position)
        if await self.call_ok("commit", reader.commit()):
            ledger.committed(self.name, position)


class QueueReader(WorkloadWorker):
    """Opens a partition or all, mostly at "latest", and then reads it in passes or follows it."""

    name = "passer"
    share = 0.005

    async def work(self) -> None:
        plan, ledger = self.queue(), self.workload.ledger
        follow, skips = not self.choose.randrange(4), not self.choose.randrange(3)
        # Duplicates are rare, and their records must outlast moves and restarts.
        replays = "ids" in plan.features and self.choose.randrange(2)
        every: Literal["all"] | None = "all" if replays else None  # Only "all" takes the offset 0.
        reader = self.client.reader(
            plan.name,
            partition=self.choose.randrange(plan.partitions) if self.choose.randrange(2) else every,
            start=0 if replays else "latest",
            follow=follow,
            skip_duplicates=skips,
            reconnect=follow,
        )
        ends = ledger.ends(plan.name)  # By partition, how far sends were acknowledged.
        if not await self.call_ok("read", reader.open()):
            return
        if not (replays or follow):  # After an outage, one that reconnects begins at a time.
            _check_reached(reader, ends, 'opening at "latest"')
        offsets = ReadOffsets(self.workload, plan, reader, skips_duplicates=skips)
        if follow:
            await self._follow(reader, offsets)
            return
        for _ in range(PASSES):
            await asyncio.sleep(self.choose.random() / 4)
            try:
                await self._pass(reader, offsets)
            except OffsetOutOfRange as error:
                offsets.gap(error)
            except RaftqError as error:
                self.failed("read", error)
                offsets.check()

    async def _pass(self, reader: Reader[Message], offsets: "ReadOffsets") -> None:
        ledger = self.workload.ledger
        ends, attempts = ledger.ends(reader.queue), None
        async for message in reader:
            offsets.read(message)
            if attempts is None:
                attempts = ledger.attempts  # The number of sends begun so far.
                await asyncio.sleep(self.choose.random() / 10)
            elif ledger.is_newer(position_of(message), attempts):
                raise ViolationError(f"a pass went on to {message}, which was sent after it began")
        offsets.check()
        _check_reached(reader, ends, "a pass")

    async def _follow(self, reader: Reader[Message], offsets: "ReadOffsets") -> None:
        """Follow the log for a while. Any error but a gap fails the run, because the reader reconnects."""

        async def read() -> None:
            while True:
                try:
                    async for message in reader:
                        offsets.read(message)
                except OffsetOutOfRange as error:
                    offsets.gap(error)
                else:
                    return

        reading = asyncio.ensure_future(read())
        await asyncio.sleep(self.choose.choice((0.5, 0.5, 1.0, 5.0)))
        await _close(reader, reading)
        offsets.check()


async def _close(reader: Reader[Message], reading: "asyncio.Future[Any]") -> None:
    await reader.close()
    for _ in range(CLOSE_ITERATIONS):
        await asyncio.sleep(0)
    if not reading.done():
        raise ViolationError(f"a closed reader of {reader.queue} is still waiting")
    reading.result()


def _check_reached(reader: Reader[Message], ends: dict[int, int], what: str) -> None:
    ends = {at: end for at, end in ends.items() if reader.partition in (at, "all", None)}
    if any(reader.positions.get(partition, 0) < end for partition, end in ends.items()):
        raise ViolationError(
            f"{what} left a reader of {reader.queue} at {reader.positions}, but messages up to "
            f"{ends} were acknowledged before"
        )


class ReadOffsets:
    """Checks that an open reader omits no offset, except skipped duplicates and reported gaps."""

    def __init__(self, workload: Workload, plan: QueuePlan, reader: Reader[Message], *, skips_duplicates: bool) -> None:
        self._workload = workload
        self._plan = plan
        self._reader = reader
        self._skips = skips_duplicates and "dedup_window" in plan.options
        self._expected = reader.positions

    def read(self, message: Message) -> None:
        self._workload.read(message)
        self._workload.ledger.marked(position_of(message), is_duplicate=message.duplicate)
        if self._skips and message.duplicate:
            raise ViolationError(f"a reader did not skip the duplicate {message}")
        self._advance(message.partition, message.offset)
        self._expected[message.partition] += 1

    def gap(self, error: OffsetOutOfRange) -> None:
        if not self._workload.may_have_gaps(self._plan) or "does not exist yet" in str(error):
            raise ViolationError(f"a reader reported a false gap: {error}") from error
        self._expected = self._reader.positions

    def check(self) -> None:
        for partition, offset in self._reader.positions.items():
            self._advance(PartitionNumber(partition), offset)

    def _advance(self, partition: PartitionNumber, offset: int) -> None:
        queue, expected = self._plan.name, self._expected.get(partition, 0)
        if offset < expected or (offset > expected and not self._skips):
            raise ViolationError(f"a reader of {queue}/{partition} went from {expected} to {offset}")
        for skipped in map(Offset, range(expected, offset)):
            self._workload.ledger.marked(Position(queue, partition, skipped), is_duplicate=True)
        self._expected[partition] = offset


class LogRecreator(WorkloadWorker):
    """Reads a log of its own up to an unreadable message, creates the log again, and commits.

    In the new log it closes a waiting reader, and retries a message during a pass.
    """

    name = "recreator"
    share = 0.002
    produces = True

    async def work(self) -> None:
        # A new name each time, because a call that timed out may still be applied.
        name = f"log-{self.done}"
        await self.call("recreate", self._recreate(name), (QueueNotFound,))
        await self.call("delete_queue", self.client.delete_queue(name, force=True), (QueueNotFound,))

    async def _recreate(self, name: str) -> None:
        client = self.client
        # With this label, a body that starts with MARK has to be decrypted.
        await client.create_queue(name, retain="log", labels=OwnLabels({"aws:CreatedTimestamp": "0"}))
        for body in (b"plain", MARK, b"plain"):
            await client.send(name, body)
        reader = client.reader(name, cursor=self.name, follow=False)
        for _ in range(3):
            with suppress(ProtocolError, OffsetOutOfRange):
                await anext(reader, None)
            if reader.next_offset != 1:
                raise ViolationError(f"an error moved a reader of {name} to {reader.next_offset}")
        await client.delete_queue(name, force=True)
        await client.create_queue(name, retain="log", dedup_window="1h")
        with suppress(QueueNotFound):
            await reader.commit()
        if await client.cursors(name):
            raise ViolationError(f"a cursor was committed into another queue named {name}")
        idle = client.reader(name, reconnect=True)
        waiting = asyncio.ensure_future(anext(idle, None))
        await asyncio.sleep(self.choose.random() / 10)
        await _close(idle, waiting)
        await self._retry_during_pass(name)

    async def _retry_during_pass(self, name: str) -> None:
        reader = await self.client.reader(name, start="latest", follow=False, skip_duplicates=False).open()
        await self.client.send(name, b"", dedup_id="id")
        if (first := await anext(reader, None)) is None:
            raise ViolationError(f"a reader of {name} missed what was sent after it was opened")
        await self.client.send(name, b"", dedup_id="id")
        if late := await anext(reader, None):
            raise ViolationError(f"a pass went on to {late}, which was sent after it began")
        marks = [first.duplicate, *[each.duplicate async for each in reader]]
        if marks != [False, True]:
            raise ViolationError(f"a message and its retry in {name} have duplicate={marks}")


class Describer(WorkloadWorker):
    """Describes the queues, and detects when they are drained."""

    name = "describer"
    share = 0.01

    def __init__(self, workload: Workload, client: AsyncClient, host: str) -> None:
        super().__init__(workload, client, host)
        self._times_empty = 0
        self._first_seen: dict[str, int] = {}
        """When each expiring subscription was first found after the producers had ended."""

    async def work(self) -> None:
        workload = self.workload
        are_producers_done = workload.is_ending and not workload.producing.total()
        left = 0
        for plan in workload.queues:
            found = await self.call("describe", self.client.describe_queue(plan.name))
            if found is None:
                left += 1
                continue
            left += found.depth
            if found.dead and not plan.features:
                raise ViolationError(f"{plan.name} has dead letters, but no delivery limit")
            for name in found.subscriptions if are_producers_done else ():
                if name != SUBSCRIPTION:
                    left += 1
                    await self._end_subscription(plan.name, name)
        is_empty = are_producers_done and not left
        self._times_empty = self._times_empty + 1 if is_empty else 0
        workload.is_drained = self._times_empty >= EMPTY_TIMES

    async def _end_subscription(self, queue: str, subscription: str) -> None:
        """Check that a subscription expires. Delete one that has no deadline."""
        until = self.workload.subscription_deadlines.get(subscription)
        if until is None:
            await self.call("unsubscribe", self.client.unsubscribe(queue, subscription, force=True))
            return
        now = self.workload.loop.now
        first_seen = self._first_seen.setdefault(subscription, now)
        if now > max(until, first_seen + EXPIRY_GRACE_US):
            raise ViolationError(f"subscription {subscription} of {queue} should have expired")
