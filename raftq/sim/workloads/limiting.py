"""The worker that changes the delivery limits of queues in use, and pauses them."""

import asyncio
from typing import Any

from raftq.sim.workloads.queues import GENEROUS, THROTTLES, QueuePlan
from raftq.sim.workloads.worker import Worker


class LimitChanger(Worker):
    """At the end it resumes every queue and raises its limits, so that it can be drained in time."""

    name = "warden"
    share = 0.015
    produces = True
    needs = (THROTTLES,)

    async def work(self) -> None:
        plan = self.queue()
        if self.choose.randrange(3):
            await self._update(plan, **plan.draw_limits(self.choose, changes=2))
        else:
            await self._update(plan, paused=True)
            await asyncio.sleep(self.choose.random() * self.choose.choice((0.1, 2.0)))
            await self._update(plan, paused=False)

    async def run(self) -> None:
        await super().run()
        # Repeatedly, because a change that has timed out may yet be applied.
        while not self.workload.is_drained:
            for plan in self.plans:
                raised = {name: GENEROUS[name] for name in plan.limit_options if name in GENEROUS}
                bursts = {name.replace("rate", "burst"): None for name in raised if "rate" in name}
                await self._update(plan, paused=False, **raised, **bursts)
            await asyncio.sleep(2)

    async def _update(self, plan: QueuePlan, **options: Any) -> None:
        await self.call("limit", self.client.update_queue(plan.name, **options))
