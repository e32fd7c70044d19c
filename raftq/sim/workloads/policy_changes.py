"""The task of the simulator's main workload that gives subscriptions options of their own, and takes them away.

The queue model checks that deliveries follow them. This task checks that a confirmed change is in every partition,
and that subscribing again undoes nothing.
"""

import asyncio
from typing import Any, Final

from raftq.base.ids import DEFAULT_SUBSCRIPTION
from raftq.base.subscription_policy import POLICY_OPTIONS
from raftq.client.administration.policy_changes import public_policy
from raftq.errors import UnsupportedVersion
from raftq.sim.checks.replication import ViolationError
from raftq.sim.workloads.queues import THROTTLES, QueuePlan
from raftq.sim.workloads.worker import WorkloadWorker

_LIMITS: Final[dict[str, tuple[object, ...]]] = {
    "max_in_flight": (None, 3, 10),
    "delivery_rate": (None, 5, "700/m", 300),
    "visibility_timeout": (1.0, 3.0),
}
_RETRIES: Final[dict[str, tuple[object, ...]]] = {"delivery_limit": (None, 2, 3), "backoff": (None, 0.2)}
"""Only for the queues whose messages may become dead letters anyway."""


class PolicyChanger(WorkloadWorker):
    """Changes and pauses the subscription "default". At the end it lets all follow their queues, so that they drain."""

    name = "steward"
    share = 0.015
    produces = True
    needs = (THROTTLES,)

    async def work(self) -> None:
        plan = self.queue()
        choices = _LIMITS | (_RETRIES if "failures" in plan.features else {})
        given, inherited = self.choose.sample(list(choices), 2)
        if self.choose.randrange(3):
            await self._update(plan, inherit=[inherited], **{given: self.choose.choice(choices[given])})
        else:
            await self._update(plan, paused=True)
            await asyncio.sleep(self.choose.random() * self.choose.choice((0.1, 2.0)))
            await self._update(plan, paused=False)

    async def run(self) -> None:
        await super().run()
        # Repeatedly, because a change that has timed out may yet be applied.
        while not self.workload.is_drained:
            for plan in self.plans:
                await self._update(plan, inherit=POLICY_OPTIONS)
            await asyncio.sleep(2)

    async def _update(self, plan: QueuePlan, **changes: Any) -> None:
        await self.call_ok("policy", self._update_and_check(plan.name, changes), (UnsupportedVersion,))

    async def _update_and_check(self, queue: str, changes: dict[str, Any]) -> None:
        update = await self.client.update_subscription(queue, DEFAULT_SUBSCRIPTION, **changes)
        if not update.changed:
            return  # An earlier change with an unknown outcome may still take effect.
        await self.client.subscribe(queue, DEFAULT_SUBSCRIPTION, **update.previous_policy or {})
        queue_id = (await self.client.get_queue(queue)).id
        for number, model in self.workload.cluster.monitor.locations.partitions_of(queue_id).items():
            stored = public_policy(model.subscriptions[DEFAULT_SUBSCRIPTION].policy)
            if stored != update.policy:
                raise ViolationError(
                    f"a confirmed change is missing: partition {number} of {queue!r} has {stored}, not {update.policy}"
                )
