"""A simulated node whose directory goes back to a copy, so that its partitions jump, while a client lives on."""

from raftq.broker.server.replicas import floors
from raftq.client.partitions import PartitionClient
from raftq.sim.environment.virtual_loop import SimLoop
from raftq.sim.operators.recovery_runbooks import offline
from raftq.sim.operators.site import SimSite
from support.server_world import SHORT_LOGS

NODE = "n1"


class GoingBack:
    def __init__(self, site):
        self.site = site
        _, environment = site.machine("program").start()
        self.client = PartitionClient(site.url, outside=environment)

    async def copy(self):
        """What happens after this call is the lost time."""
        self.site.kill(NODE)
        self._files = self.site.copy(NODE)
        await self.start()

    async def go_back(self):
        self.site.kill(NODE)
        self.site.restore(NODE, self._files)
        await offline(self.site.machine(NODE), lambda environment: floors.mark_restored([environment]))
        await self.start()

    async def start(self):
        self.site.start(NODE)
        await self.site.until("the cluster", self.site.is_settled)


def play(scenario):
    """Run `scenario(world)` in a new cluster."""
    loop = SimLoop(seed=1)
    site = SimSite(loop, 1, SHORT_LOGS)

    async def whole():
        site.bootstrap((NODE,), groups=1)
        world = GoingBack(site)
        await world.start()
        async with world.client:
            await scenario(world)

    try:
        task = loop.create_task(whole())
        loop.run_until_true(task.done, limit=3_600_000_000)
        task.result()
    finally:
        loop.close()
