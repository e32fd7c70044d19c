"""The worker that holds stored messages as a mirror does, and checks that they stay readable."""

from typing import Any, Final

from raftq.errors import OffsetOutOfRange, RaftqError, UnsupportedVersion
from raftq.sim.checkers import ViolationError
from raftq.sim.worker import Worker

ADVANCES_MAX: Final = 3


class Holder(Worker):
    """Sets a hold on one queue, reads behind the consumers a few times, and removes the hold."""

    name = "holder"
    share = 0.005

    async def work(self) -> None:
        plan = min(self.queue(), self.queue(), self.queue(), key=lambda each: each.audit_seconds)
        if plan.options.get("retain_seconds"):
            return  # A log's own retention overrides a hold.
        # A new name each time, because a removal that timed out may still be applied.
        hold = {"name": plan.name, "hold": f"holder-{self.done}"}
        if await self._control("set_hold", offsets=[], target="", **hold):
            queue = await self.call("describe", self.client.describe_queue(plan.name))
            if queue is not None:
                row = self.choose.choice(queue.partitions)
                await self._follow(hold, row.partition, row.next_offset)
        while not await self._control("remove_hold", **hold) and self.goes_on:
            await self.rest(1)

    async def _follow(self, hold: dict[str, str], partition: int, offset: int) -> None:
        for _ in range(self.choose.randint(1, ADVANCES_MAX)):
            await self.rest(self.choose.randint(2, 6))  # Lets the consumers and compaction pass.
            reader = self.client.reader(
                hold["name"], partition=partition, start=offset, follow=False
            )
            try:
                async for message in reader:
                    self.workload.read(message)
                    offset = message.offset + 1
            except OffsetOutOfRange as error:
                raise ViolationError(f"messages under a hold are gone: {error}") from error
            except RaftqError as error:
                self.failed("read", error)
            await self._control("set_hold", offsets=[[partition, offset]], target="", **hold)

    async def _control(self, operation: str, **fields: Any) -> bool:
        request = self.client._call({"do": operation, **fields})  # noqa: SLF001
        return await self.does("hold", request, (UnsupportedVersion,))
