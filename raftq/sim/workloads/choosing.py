"""A simulator workload that skips and redelivers chosen messages.

It uses the sample queues, so that the SKIP and REDELIVER commands meet all options, filters and copies.
"""

import random
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from typing import Final

from raftq.broker.metadata import Queue
from raftq.client.client import AsyncClient
from raftq.errors import InvalidArgument, QueueFull, UnsupportedVersion
from raftq.sim.deployment.cluster import SimCluster
from raftq.sim.deployment.users import EVERYTHING, Grants
from raftq.sim.workloads.samples import NAMES
from raftq.sim.workloads.side_load import SideLoad

_TIMEOUT_SECONDS: Final = 3.0
_PAUSE_SECONDS: Final = 2.0
_CHOSEN_MAX: Final = 3


class ChosenLoad(SideLoad):
    """Changes messages of the sample queues, which it looks up in `catalog`. It has no queues of its own."""

    name = "chooser"
    queues = ()

    def __init__(self, cluster: SimCluster, choose: random.Random, catalog: Mapping[str, Queue]) -> None:
        super().__init__(cluster, choose)
        self._catalog = catalog

    @property
    def grants(self) -> Grants:
        return {self.name: dict.fromkeys(NAMES, EVERYTHING)}

    async def start(self) -> None:
        process, client = self._connect(timeout=_TIMEOUT_SECONDS)
        for name in NAMES:
            self._spawn(process, self._repeat(partial(self._turn, client, name), _PAUSE_SECONDS))

    async def _turn(self, client: AsyncClient, name: str) -> None:
        """Change messages in any state, or one that it has just received and then settles."""
        choose = self._choose
        models = self._cluster.monitor.locations.partitions_of(self._catalog[name].queue)
        partition, model = choose.choice(list(models.items()))
        if not model.subscriptions:
            return
        subscription = choose.choice(list(model.subscriptions))
        offsets = choose.choices(range(model.next_offset + 1), k=choose.randint(1, _CHOSEN_MAX))
        positions = [(int(partition), offset) for offset in offsets]
        change = choose.choice((client.skip, client.redeliver))
        # The subscription may be gone by then.
        with suppress(InvalidArgument, QueueFull, UnsupportedVersion):
            held = await client.receive(name, subscription=subscription, wait=0) if choose.randrange(2) else []
            positions += [(each.partition, each.offset) for each in held]
            changed = await change(name, positions, subscription=subscription)
            self.counters.update(f"chosen messages {outcome}" for outcome in changed.outcomes)
            if held and (fate := choose.choice(("ack", "ack", "nack", "reject", "abandon"))) != "abandon":
                await (client.ack(held) if fate == "ack" else client.nack(held, reject=fate == "reject"))
