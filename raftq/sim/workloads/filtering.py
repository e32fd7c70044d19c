"""Adds filtered subscriptions to the queues of the simulator's other workloads.

Filters thereby meet all the options and calls of those workloads.
"""

import asyncio
import random
from collections.abc import Iterator
from contextlib import suppress
from functools import cached_property, partial
from itertools import cycle
from typing import Final

from raftq.client.client import AsyncClient
from raftq.client.options import Start
from raftq.errors import InvalidArgument, QueueFull, UnsupportedVersion
from raftq.sim.checks.coverage import CHANGED_FILTERS, FILTERS
from raftq.sim.checks.filter_model import FILTERED_PREFIX, LASTING
from raftq.sim.deployment.cluster import SimCluster
from raftq.sim.workloads.consuming import ReceivingWorker
from raftq.sim.workloads.filter_changes import GivenFilters
from raftq.sim.workloads.headers import draw_headers
from raftq.sim.workloads.queues import QueuePlan
from raftq.sim.workloads.samples import NAMES, Options, SampleLoad

_RECEIVES: Final = (3, 15)
"""The least and the most receives that `FilteredSubscriber` makes before it deletes its subscription."""
_CHANGE_ONE_IN: Final = 4
_PAUSE_SECONDS: Final = 0.6
_SAMPLE_PAUSE_SECONDS: Final = 6.0


class FilteredSubscriber(ReceivingWorker):
    """Consumes a new filtered subscription for a while, deletes it, and then tries to receive from it."""

    name = "selector"
    share = 0.2  # Of all the run's operations.
    produces = True
    """A new subscription adds messages to drain, so this worker stops with the producers."""

    @cached_property
    def _starts(self) -> Iterator[Start]:
        starts: tuple[Start, ...] = ("latest", "earliest", "earliest")
        return cycle(starts)

    async def work(self) -> None:
        plan = self.queue()
        name = f"{FILTERED_PREFIX}{self.payloads.run}.{self.done}"
        # It draws the subscription's filters, and checks deliveries against them.
        given = GivenFilters(plan.name, name, self.choose, self.workload.cluster.monitor.locations)
        start = next(self._starts)
        subscribing = self.client.subscribe(plan.name, name, start=start, filter=given.first)
        if not await self.call_ok("subscribe filtered", subscribing, (UnsupportedVersion, QueueFull)):
            await asyncio.sleep(_PAUSE_SECONDS)
            return
        for _ in range(self.choose.randint(*_RECEIVES)):
            if self.is_active:
                await self._consume(plan, name, given)
                if self.workload.changes_filters and not self.choose.randrange(_CHANGE_ONE_IN):
                    await self.call("change filter", given.change(self.client))
        if await self.call_ok("unsubscribe", self.client.unsubscribe(plan.name, name, force=True)):
            # The queue model notices if this recreates the subscription.
            receiving = self.client.receive(plan.name, subscription=name)
            await self.call("receive", receiving, (InvalidArgument,))

    async def _consume(self, plan: QueuePlan, name: str, given: GivenFilters) -> None:
        await asyncio.sleep(self.choose.random() * _PAUSE_SECONDS)
        count = self.choose.randint(1, 50)
        receiving = self.client.receive(plan.name, subscription=name, max_messages=count, wait=0.2)
        if messages := await self.call("receive", receiving):
            self.workload.delivered(messages)
            self.workload.outcomes["messages through filters"] += len(messages)
            given.check_wanted(messages)
            await self._handle(plan, messages)


class FilteredSampleLoad(SampleLoad):
    """A `SampleLoad` with headers. Each queue gets a filtered subscription once the feature level allows it."""

    def __init__(self, cluster: SimCluster, choose: random.Random, *, changes_filters: bool) -> None:
        super().__init__(cluster, choose)
        self._changes_filters = changes_filters
        self._filters = {
            # `LASTING` names the subscriptions that nothing deletes.
            name: GivenFilters(name, LASTING[0], choose, cluster.monitor.locations)
            for name in self.queues
        }
        self._subscribed: set[str] = set()

    async def start(self) -> None:
        await super().start()
        process, client = self._connect()
        for name in self.queues:
            turn = partial(self._use_filtered, client, name)
            self._spawn(process, self._repeat(turn, _SAMPLE_PAUSE_SECONDS))

    def _draw_send_options(self, name: str, count: int) -> Options:
        headers = [draw_headers(self._choose) for _ in range(count)]
        return super()._draw_send_options(name, count) | {"headers": headers}

    async def _use_filtered(self, client: AsyncClient, name: str) -> None:
        if name not in self._subscribed:
            with suppress(UnsupportedVersion):
                await client.subscribe(name, LASTING[0], filter=self._filters[name].first)
                self._subscribed.add(name)
            return
        # For the coverage table, note once that the filter has rejected a message.
        if (name, FILTERS) not in self.effects:
            queue = await client.describe_queue(name)
            models = self._cluster.monitor.locations.partitions_of(queue.id)
            if any(each.subscriptions[LASTING[0]].unwanted for each in models.values()):
                self._note_effect(name, FILTERS)
        if self._changes_filters and await self._filters[name].change(client):
            self._note_effect(name, CHANGED_FILTERS)
        if name in NAMES and self._choose.randrange(2):
            await self._consume(client, name, LASTING[0])
