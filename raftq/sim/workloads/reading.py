"""Workers that read or describe queues without consuming."""

from typing import Final

from raftq.client.client import AsyncClient
from raftq.client.consuming.reader import Reader
from raftq.client.message import Message
from raftq.errors import OffsetOutOfRange, RaftqError
from raftq.ids import Offset, Partition
from raftq.sim.checks.ledger import Position
from raftq.sim.checks.replication import ViolationError
from raftq.sim.workloads.worker import WorkloadWorker
from raftq.sim.workloads.workload import SUBSCRIPTION, Workload, position_of

EMPTY_TIMES: Final = 2
"""All queues must be found empty this many times in a row, because a retry may still arrive."""


class Replayer(WorkloadWorker):
    """Rereads partitions to their end. A message must stay readable until its retention ends."""

    name = "replayer"
    share = 0.01

    def __init__(self, workload: Workload, client: AsyncClient, host: str) -> None:
        super().__init__(workload, client, host)
        self.ends: dict[tuple[str, int], int] = {}

    async def work(self) -> None:
        plan = self.queue()
        partition = self.choose.randrange(plan.partitions)
        end = self.ends.get((plan.name, partition), 0)
        expected = max(0, end - self.choose.randrange(60))
        reader = self.client.reader(plan.name, partition=partition, start=expected, follow=False)
        is_over = False
        while not is_over:
            try:
                expected = await self._read(reader, plan.name, expected)
            except OffsetOutOfRange as error:
                resumed = reader.next_offset
                if not plan.messages_expire or resumed is None or resumed <= expected:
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
                    f"a reader of {queue}/{reader.partition} was given offset {message.offset} "
                    f"instead of {expected}"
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
        reader = self.client.reader(plan.name, partition=partition, cursor=self.name, follow=False)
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
        position = Position(plan.name, Partition(partition), Offset(reader.next_offset))
        ledger.committing(self.name, position)
        if await self.call_ok("commit", reader.commit()):
            ledger.committed(self.name, position)


class Describer(WorkloadWorker):
    """Describes the queues, and detects when they are drained."""

    name = "describer"
    share = 0.01

    def __init__(self, workload: Workload, client: AsyncClient, host: str) -> None:
        super().__init__(workload, client, host)
        self._times_empty = 0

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
        """Check that a subscription expires. Delete one that a late receive may have recreated."""
        until = self.workload.subscription_deadlines.get(subscription)
        if until is None:
            await self.call("unsubscribe", self.client.unsubscribe(queue, subscription))
        elif self.workload.loop.now > until:
            raise ViolationError(f"subscription {subscription} of {queue} should have expired")
