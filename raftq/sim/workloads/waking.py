"""A simulator workload that wakes delayed messages, which makes them due at once.

It uses the queues of the other workloads, so that the WAKE command meets all their options and calls.
"""

import itertools
import random
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Final

from raftq.base.limits import SECOND
from raftq.broker.metadata import Queue
from raftq.broker.queue.config import BY_TIME, DEFAULT_SUBSCRIPTION, QueueConfig
from raftq.client.client import AsyncClient
from raftq.client.internal.waking import MessageWaker
from raftq.errors import InvalidArgument, QueueFull, UnsupportedVersion
from raftq.sim.checks.coverage import WAKES
from raftq.sim.checks.replication import ViolationError
from raftq.sim.deployment.cluster import SimCluster
from raftq.sim.deployment.users import EVERYTHING, Grants
from raftq.sim.workloads.samples import NAMES
from raftq.sim.workloads.side_load import SideLoad

_TIMEOUT_SECONDS: Final = 3.0
_PAUSE_SECONDS: Final = 0.6
_SAMPLE_PAUSE_SECONDS: Final = 8.0
_DELAY_SECONDS: Final = (0.05, 2.0, 600.0)
"""With the shortest, the timer races the request."""
_REMINDER_US: Final = 86_400 * SECOND
"""Other workloads rely on their messages with longer delays staying."""
_WOKEN_MAX: Final = 20


class WakeLoad(SideLoad):
    """Wakes messages in the queues in `names`, which it looks up in `catalog`. It has no queues of its own."""

    name = "waker"
    queues = ()

    def __init__(
        self, cluster: SimCluster, choose: random.Random, names: Sequence[str], catalog: Mapping[str, Queue]
    ) -> None:
        super().__init__(cluster, choose)
        self._names = names
        self._catalog = catalog
        self._numbers = itertools.count()

    @property
    def grants(self) -> Grants:
        return {self.name: dict.fromkeys(self._names, EVERYTHING)}

    async def start(self) -> None:
        process, client = self._connect(timeout=_TIMEOUT_SECONDS)
        self._spawn(process, self._repeat(partial(self._wake_any, client), _PAUSE_SECONDS))
        for name in NAMES:  # The sample queues, which have random options.
            turn = partial(self._delay_and_wake, client, name)
            self._spawn(process, self._repeat(turn, _SAMPLE_PAUSE_SECONDS))

    async def _wake_any(self, client: AsyncClient) -> None:
        """Wake some messages that the model knows to be delayed in any subscription."""
        for name in self._choose.sample(self._names, len(self._names)):
            queue = self._catalog.get(name)
            models = self._cluster.monitor.locations.partitions_of(queue.queue) if queue else {}
            delayed = [
                (number, offset)
                for number, model in models.items()
                for _, offset in model.waiting()
                if model.delay_of(offset) < _REMINDER_US
            ]
            if delayed:
                count = self._choose.randint(1, min(len(delayed), _WOKEN_MAX))
                chosen = self._choose.sample(delayed, count)
                partition, _ = chosen[0]
                subscription = self._choose.choice(list(models[partition].subscriptions))
                # The subscription may be gone by then, and the queue may have options that refuse.
                with suppress(InvalidArgument):
                    await self._wake(client, name, subscription, chosen)
                return

    async def _delay_and_wake(self, client: AsyncClient, name: str) -> None:
        """Schedule a message in a sample queue, or fail some, and wake them."""
        config = QueueConfig.from_map(self._catalog[name].config)
        if config.is_sqs or config.ordering == BY_TIME:
            await self._check_refusal(client, name)
            return
        delay = self._choose.choice(_DELAY_SECONDS)
        positions: list[tuple[int, int]] = []
        if self._choose.randrange(2) and (messages := await client.receive(name, max_messages=2)):
            await client.nack(messages, delay=delay)
            positions += [(each.partition, each.offset) for each in messages]
        with suppress(QueueFull):
            body = b"woken %d" % next(self._numbers)
            receipt = await client.send(name, body, key=b"a", delay=delay, acks="quorum")
            positions.append((receipt.partition, receipt.offset))
        await self._wake(client, name, DEFAULT_SUBSCRIPTION, positions)

    async def _check_refusal(self, client: AsyncClient, name: str) -> None:
        with suppress(InvalidArgument, UnsupportedVersion):
            await MessageWaker(client, name).check()
            raise ViolationError(f"the queue {name} has not refused to wake messages")

    async def _wake(
        self, client: AsyncClient, name: str, subscription: str, positions: Sequence[tuple[int, int]]
    ) -> None:
        with suppress(UnsupportedVersion):
            outcomes = await MessageWaker(client, name, subscription=subscription).wake(positions)
            if woken := sum(each.is_woken for each in outcomes):
                self.counters["messages woken"] += woken
                self._note_effect(name, WAKES)  # For the coverage table.
