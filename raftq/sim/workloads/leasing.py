"""The task of the simulator's main workload that consumes through leases, as the SQS gateway does.

A lease is a delivery of one message that is settled by its handle, without a session.
"""

import asyncio
from typing import Any, Final

from raftq.client.client import AsyncClient
from raftq.errors import UnsupportedVersion
from raftq.sim.workloads.queues import SQS, QueuePlan
from raftq.sim.workloads.worker import WorkloadWorker
from raftq.sim.workloads.workload import Workload

LEASE_WAIT_SECONDS: Final = 0.1


class LeaseConsumer(WorkloadWorker):
    """Leases messages, changes their timeouts, and acks them in time, late or never."""

    name = "lessee"
    share = 0.03

    def __init__(self, workload: Workload, client: AsyncClient, host: str) -> None:
        super().__init__(workload, client, host)
        self._old_handles: dict[str, list[str]] = {}
        """By SQS queue, the handles of earlier leases."""

    async def _use_as_sqs(self, plan: QueuePlan) -> None:
        """Change the queue's settings, or use handles whose leases may have ended."""
        choose, old = self.choose, self._old_handles.get(plan.name)
        if old is None or not choose.randrange(8):
            options: dict[str, Any] = {"semantics": "sqs"}
            if old and not choose.randrange(6):
                options["semantics"] = "native"
            elif old:
                options["message_ttl"] = choose.choice((None, 3.0, 8.0))
                if "delays" not in plan.features:
                    options["delay"] = choose.choice((0.0, 0.0, 0.5))
            updating = self.client.update_queue(plan.name, **options)
            if await self.call("update_queue", updating, (UnsupportedVersion,)):
                self._old_handles.setdefault(plan.name, [])
        elif old and choose.randrange(2):
            timeouts = [(handle, choose.choice((0, 0.5))) for handle in old[-10:]]
            await self.call("set_old_timeouts", self.client.set_lease_timeouts(plan.name, timeouts))
        elif old:
            await self.call("ack_old_leases", self.client.ack_leases(plan.name, old[-20:]))

    async def work(self) -> None:
        plan = self.queue()
        if SQS in plan.features and not self.workload.is_ending:
            await self._use_as_sqs(plan)
        leasing = self.client.lease(
            plan.name,
            max_messages=self.choose.randint(1, 10),
            wait=LEASE_WAIT_SECONDS,
            visibility_timeout=self.choose.choice((None, None, None, 0.3, 0)),
        )
        leases = await self.call("lease", leasing, (UnsupportedVersion,))
        if not leases:
            return
        self.workload.delivered([lease.message for lease in leases])
        self._old_handles.get(plan.name, []).extend(lease.handle for lease in leases)
        action = 0 if self.workload.is_ending else self.choose.randrange(10)
        if action == 9:
            return
        if action >= 6:
            timeouts = [(each.handle, self.choose.choice((0, 0.1, 2))) for each in leases[::2]]
            await self.call("set_lease_timeouts", self.client.set_lease_timeouts(plan.name, timeouts))
            await asyncio.sleep(self.choose.random() / 2)
        handles = [lease.handle for lease in leases]
        results = await self.call("ack_leases", self.client.ack_leases(plan.name, handles))
        assert "invalid" not in (results or ()), "every leader accepts its predecessors' handles"
