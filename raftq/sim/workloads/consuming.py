"""The tasks of the simulator's main workload that consume messages and handle dead letters.

`hosts.py` assigns them to client hosts, and they report what they see to the checkers.
"""

import asyncio
from collections.abc import Sequence
from typing import Final

from raftq.base.ids import Micros
from raftq.client.consuming.consumer import Consumer
from raftq.client.message import Message
from raftq.client.options import Start
from raftq.errors import InvalidArgument, RaftqError, StaleReceipt
from raftq.sim.checks.prefetch import PrefetchLimit
from raftq.sim.environment.loop import MICROS
from raftq.sim.workloads.queues import THROTTLES, QueuePlan
from raftq.sim.workloads.worker import WorkloadWorker

WAIT_SECONDS: Final = 1.0
DRAIN_MESSAGES: Final = 200
DRAIN_WAIT_SECONDS: Final = 0.1
"""While draining, receives are large and wait briefly, so that empty queues cost little time."""

EXPIRES_SECONDS: Final = 2
SHORT_US: Final = MICROS // 10
LEFT_SECONDS_MAX: Final = 30
"""The time allowed for a subscription to expire. Faults and a new leader's grace period delay it."""


class ReceivingWorker(WorkloadWorker):
    """Receives batches, then acks, nacks, rejects, extends or abandons them."""

    name = "receiver"
    share = 0.04

    async def work(self) -> None:
        plan = self.queue()
        count, wait = self.choose.randint(1, 50), WAIT_SECONDS
        if self.workload.is_ending:
            count, wait = DRAIN_MESSAGES, DRAIN_WAIT_SECONDS
        receiving = self.client.receive(plan.name, max_messages=count, wait=wait)
        messages = await self.call("receive", receiving)
        if messages:
            self.workload.delivered(messages)
            await self._handle(plan, messages)

    async def _handle(self, plan: QueuePlan, messages: list[Message]) -> None:
        action = 0 if self.workload.is_ending else self.choose.randrange(20)
        some = messages[: self.choose.randint(1, len(messages))]
        if action == 19:
            return  # Abandon them: they are redelivered after the visibility timeout.
        if action >= 16:
            if "failures" in plan.features and not self.choose.randrange(4):
                failing = self.client.nack(some, reason="hopeless", reject=True)
            else:
                failing = self.client.nack(some, delay=0.2, reason="try again")
            await self.call("nack", failing)
            messages = messages[len(some) :]
        elif action >= 14:
            await self.call("extend", self.client.extend(messages, 2.0))
            await asyncio.sleep(plan.visibility_seconds * self.choose.random())
        elif action >= 13:
            await asyncio.sleep(plan.visibility_seconds * 1.5)
        if messages:
            await self._ack(messages)

    async def _ack(self, messages: Sequence[Message]) -> None:
        try:
            await self.client.ack(messages)
        except StaleReceipt as error:
            self.workload.settled(messages, error)
            self.failed("ack", error)
        except RaftqError as error:
            self.failed("ack", error)
        else:
            self.workload.settled(messages)
            self.succeeded("ack")


class Prefetcher(WorkloadWorker):
    """Iterates over a prefetching consumer, and sometimes changes or pauses its prefetch."""

    name = "iterator"
    share = 0.04

    async def work(self) -> None:
        plan = self.queue()
        sizes = (None, 50) if self.workload.is_ending else (None, 50, 1, 2, 5)
        consumer = self.client.consumer(plan.name, prefetch=self.choose.choice(sizes))
        sessions = self.client._sessions  # noqa: SLF001
        limit = PrefetchLimit(sessions, self.workload.queue_ids[plan.name], consumer.prefetch)
        self.workload.prefetch_limits[self] = limit
        try:
            async with consumer, asyncio.timeout(self.choose.random() * 3):
                await self._consume(plan, consumer, limit)
        except TimeoutError as error:
            if isinstance(error, RaftqError):  # raftq's Timeout is also a TimeoutError.
                self.failed("iterate", error)
        except RaftqError as error:
            self.failed("iterate", error)
        finally:
            self._stop_checking()

    def _stop_checking(self) -> None:
        self.workload.prefetch_limits.pop(self, None)

    async def _consume(self, plan: QueuePlan, consumer: Consumer[Message], limit: PrefetchLimit) -> None:
        acked: list[Message] = []
        flush_at = self.choose.randint(1, 40)
        async for message in consumer:
            self.workload.delivered([message])
            if plan.features and not self.workload.is_ending and not self.choose.randrange(40):
                self._stop_checking()
                self._change_prefetch(consumer)
                if "keys" in plan.features:
                    self.workload.requeued(message)
                await message.nack(reason="try again")
                continue
            acked.append(message)
            limit.acknowledged(message)
            await message.ack()
            if len(acked) >= flush_at:
                await self._flush(consumer, acked)
                acked = []

    def _change_prefetch(self, consumer: Consumer[Message]) -> None:
        consumer.prefetch = self.choose.choice((0, 1, 5, 50))
        if not consumer.prefetch:
            asyncio.get_running_loop().call_later(0.1, setattr, consumer, "prefetch", 10)

    async def _flush(self, consumer: Consumer[Message], acked: list[Message]) -> None:
        try:
            await consumer.flush()
        except StaleReceipt as error:
            self.workload.settled(acked, error)
            self.failed("flush", error)
        else:
            self.workload.settled(acked)
            self.succeeded("flush")


class TemporarySubscriber(ReceivingWorker):
    """Creates an expiring subscription, receives from it once, and abandons it."""

    name = "visitor"
    share = 0.003
    needs = ("log",)
    produces = True
    """A new subscription adds messages to drain, so this worker stops with the producers."""

    async def work(self) -> None:
        plan = self.queue()
        name = f"{self.payloads.run}.{self.done}"
        starts: tuple[Start, ...] = ("earliest", "latest", self.workload.wall_seconds - 1)
        loop = self.workload.loop
        begun = loop.now
        subscribing = self.client.subscribe(
            plan.name, name, start=self.choose.choice(starts), expires_after=EXPIRES_SECONDS
        )
        if not await self.call_ok("subscribe", subscribing, plan.refusals):
            return
        receiving = self.client.receive(plan.name, subscription=name, max_messages=20, wait=0.5)
        try:
            messages = await receiving
        except RaftqError as error:
            # The subscription can expire while a fault keeps the receive away.
            ended = (InvalidArgument,) if loop.now - begun > EXPIRES_SECONDS * MICROS else ()
            self.failed("receive", error, ended)
            messages = []
        else:
            self.succeeded("receive")
        if messages:
            self.workload.delivered(messages)
            await self._ack(messages)
        if loop.now - begun < SHORT_US and THROTTLES not in plan.features:
            # After a slower attempt it can expire early, if log time stalled without a quorum of clocks and
            # then caught up. One that a limit holds back does not expire.
            self.workload.subscription_deadlines[name] = Micros(loop.now + LEFT_SECONDS_MAX * MICROS)


class Redriver(WorkloadWorker):
    """Lists dead letters, then redrives or purges them."""

    name = "undertaker"
    share = 0.003
    needs = ("failures", "lifetimes", "limits", "times")
    produces = True

    async def work(self) -> None:
        plan = self.queue()
        letters = await self.call("dead_letters", self.client.dead_letters(plan.name, limit=20))
        for letter in letters or ():
            self.workload.dead_lettered(letter)
        if letters and self.choose.randrange(3):
            some = [(letter.partition, letter.offset) for letter in letters]
            redriving = self.client.redrive(plan.name, reason=letters[0].reason, offsets=some)
            await self.call("redrive", redriving, plan.refusals)
        elif letters:
            await self.call("purge_dead", self.client.purge_dead(plan.name))
