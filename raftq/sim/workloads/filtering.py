"""Filtered subscriptions on the queues of other workloads, so that filters meet all their options and calls."""

import asyncio
import random
from collections.abc import Iterable
from contextlib import suppress
from functools import partial
from typing import Final

from raftq.client.client import AsyncClient
from raftq.client.message import BaseMessage
from raftq.errors import InvalidArgument, UnsupportedVersion
from raftq.sim.checks.coverage import FILTERS
from raftq.sim.checks.filter_model import FILTERED_PREFIX, LASTING, ValuesByHeader, wants
from raftq.sim.checks.replication import ViolationError
from raftq.sim.deployment.cluster import SimCluster
from raftq.sim.workloads.consuming import ReceivingWorker
from raftq.sim.workloads.headers import draw_filter, draw_headers
from raftq.sim.workloads.queues import QueuePlan
from raftq.sim.workloads.samples import NAMES, Options, SampleLoad

_RECEIVES: Final = (3, 15)
"""The least and the most that `FilteredSubscriber` makes before it deletes its subscription."""
_PAUSE_SECONDS: Final = 0.6
_SAMPLE_PAUSE_SECONDS: Final = 6.0


def check_wanted(given: ValuesByHeader, messages: Iterable[BaseMessage]) -> None:
    """Judge by the filter that the client gave, because the queue model sees only the stored one."""
    for message in messages:
        if not wants(given, message.headers):
            raise ViolationError(f"the filter {given} has let {message.headers} through")


class FilteredSubscriber(ReceivingWorker):
    """Consumes a new filtered subscription for a while, deletes it, and then tries to receive from it."""

    name = "selector"
    share = 0.2
    produces = True
    """A new subscription adds messages to drain, so this worker stops with the producers."""

    async def work(self) -> None:
        plan, given = self.queue(), draw_filter(self.choose)
        name = f"{FILTERED_PREFIX}{self.payloads.run}.{self.done}"
        subscribing = self.client.subscribe(plan.name, name, filter=given)
        if not await self.call_ok("subscribe filtered", subscribing, (UnsupportedVersion,)):
            await asyncio.sleep(_PAUSE_SECONDS)
            return
        for _ in range(self.choose.randint(*_RECEIVES)):
            if self.is_active:
                await self._consume(plan, name, given)
        if await self.call_ok("unsubscribe", self.client.unsubscribe(plan.name, name)):
            # The queue model notices if this recreates the subscription.
            receiving = self.client.receive(plan.name, subscription=name)
            await self.call("receive", receiving, (InvalidArgument,))

    async def _consume(self, plan: QueuePlan, name: str, given: ValuesByHeader) -> None:
        await asyncio.sleep(self.choose.random() * _PAUSE_SECONDS)
        count = self.choose.randint(1, 50)
        receiving = self.client.receive(plan.name, subscription=name, max_messages=count, wait=0.2)
        if messages := await self.call("receive", receiving):
            self.workload.delivered(messages)
            self.workload.outcomes["messages through filters"] += len(messages)
            check_wanted(given, messages)
            await self._handle(plan, messages)


class FilteredSampleLoad(SampleLoad):
    """Samples with headers. Each queue gets a lasting filtered subscription once the feature level allows it."""

    def __init__(self, cluster: SimCluster, choose: random.Random) -> None:
        super().__init__(cluster, choose)
        self._filters = {name: draw_filter(choose) for name in self.queues}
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
                await client.subscribe(name, LASTING[0], filter=self._filters[name])
                self._subscribed.add(name)
            return
        if (name, FILTERS) not in self.effects:
            queue = await client.describe_queue(name)
            models = self._cluster.monitor.homes.partitions_of(queue.id)
            if any(each.subscriptions[LASTING[0]].unwanted for each in models.values()):
                self._note_effect(name, FILTERS)
        if name in NAMES and self._choose.randrange(2):
            await self._consume(client, name, LASTING[0])
