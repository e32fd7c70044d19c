"""A task of the simulator's main workload that sets retention holds, as a mirror does.

A hold keeps a queue's messages stored after consumers have finished with them. The task checks that they stay
readable.
"""

from typing import Final

from raftq.base.wire import operations as ops
from raftq.errors import OffsetOutOfRange, RaftqError, UnsupportedVersion
from raftq.sim.checks.replication import ViolationError
from raftq.sim.workloads.worker import WorkloadWorker

ADVANCES_MAX: Final = 3


class HoldReader(WorkloadWorker):
    """Sets a hold on one queue, reads behind the consumers a few times, and removes the hold."""

    name = "holder"
    share = 0.005

    async def work(self) -> None:
        plan = min(self.queue(), self.queue(), self.queue(), key=lambda each: each.audit_seconds)
        if plan.options.get("retain_seconds"):
            return  # A log's own retention overrides a hold.
        # A new name each time, because a removal that timed out may still be applied.
        hold: ops.OfHold = {"name": plan.name, "hold": f"holder-{self.done}"}
        if await self._control(ops.SET_HOLD(offsets=[], target="", **hold)):
            queue = await self.call("describe", self.client.describe_queue(plan.name))
            if queue is not None:
                row = self.choose.choice(queue.partitions)
                await self._follow(hold, row.partition, row.next_offset)
        while not await self._control(ops.REMOVE_HOLD(**hold)) and self.is_active:
            await self.rest(1)

    async def _follow(self, hold: ops.OfHold, partition: int, offset: int) -> None:
        for _ in range(self.choose.randint(1, ADVANCES_MAX)):
            await self.rest(self.choose.randint(2, 6))  # Let consumers and compaction move on.
            reader = self.client.reader(
                hold["name"], partition=partition, start=offset, follow=False, skip_duplicates=False
            )
            try:
                async for message in reader:
                    self.workload.read(message)
                    offset = message.offset + 1
            except OffsetOutOfRange as error:
                raise ViolationError(f"messages under a hold are gone: {error}") from error
            except RaftqError as error:
                self.failed("read", error)
            await self._control(ops.SET_HOLD(offsets=[[partition, offset]], target="", **hold))

    async def _control(self, call: ops.Call[ops.Empty]) -> bool:
        request = self.client._call(call)  # noqa: SLF001
        return await self.call_ok("hold", request, (UnsupportedVersion,))
