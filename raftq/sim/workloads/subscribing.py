"""The task of the simulator's main workload that checks new subscriptions.

A subscription must exist in every partition at once, and get every later message. It is deleted without
`force` only if it has no messages.
"""

import asyncio
from functools import partial
from typing import Final

from raftq.base.ids import PartitionNumber, QueueId
from raftq.client.client import AsyncClient
from raftq.client.message import Message
from raftq.errors import InvalidArgument, QueueNotEmpty, RaftqError
from raftq.sim.checks.replication import ViolationError
from raftq.sim.environment.loop import MICROS
from raftq.sim.workloads.worker import WorkloadWorker
from raftq.sim.workloads.workload import SUBSCRIPTION, Workload

QUEUE: Final = "fan-out"
PARTITIONS: Final = (3, 5)
EXPIRES_SECONDS: Final = 2
GAP_US_MAX: Final = EXPIRES_SECONDS * MICROS // 2
"""After a longer gap between polls it may expire, because a node's clock can run twice as fast."""


class FanOutSubscriber(WorkloadWorker):
    """Starts a subscription on a queue of its own, and lets `default` settle every message first.

    A partition that lacks the subscription even briefly thus loses messages for it.
    """

    name = "subscriber"
    share = 0.02
    produces = True

    def __init__(self, workload: Workload, client: AsyncClient, host: str) -> None:
        super().__init__(workload, client, host)
        self._queue = self._partitions = 0
        self._name = ""
        self._expires = False
        self._polled_at = 0
        self._may_have_expired = False
        self._owed: set[tuple[int, int]] = set()

    async def rest(self, operations: int) -> None:
        """Pause only briefly, however few operations the run has: a round has its own pauses."""
        await asyncio.sleep(self.choose.random() * min(operations, 2))

    async def work(self) -> None:
        if not self.workload.cluster.is_upgraded:
            return
        if not self._queue:
            request = self.client.create_queue(QUEUE, partitions=PARTITIONS[0], visibility_timeout=2)
            if queue := await self.call("create_queue", request):
                self._queue, self._partitions = queue.id, queue.partitions
            return
        if not await self._begin():
            return
        if self._partitions < PARTITIONS[1] and not self.choose.randrange(3):
            self._partitions += 1
            await self.call("grow", self.client.update_queue(QUEUE, partitions=self._partitions))
        quiet_until = self.workload.loop.now + 2 * EXPIRES_SECONDS * MICROS
        while self._expires and self.workload.loop.now < quiet_until:
            await self._poll(20)
            await asyncio.sleep(0.3)
        self._owed = await self._send()
        receiving = self.client.receive(QUEUE, subscription=SUBSCRIPTION, max_messages=100)
        await self._ack(await self.call("receive", receiving) or [])
        await self._drain()
        if self._expires:  # The next round may meet its expiry.
            await asyncio.sleep(self.choose.choice((0, self.choose.uniform(2.8, 3.6))))
        else:
            await self._end()

    async def _end(self) -> None:
        """Delete the subscription while it has messages, and try to receive from it."""
        unsubscribing = partial(self.client.unsubscribe, QUEUE, self._name)
        if await self._send() and await self.call_ok("unsubscribe", unsubscribing(), (QueueNotEmpty,)):
            raise ViolationError(f"{self._name} was deleted with its messages, without force")
        if not await self.call_ok("unsubscribe", unsubscribing(force=True)):
            return
        if await self.call_ok("receive", self.client.receive(QUEUE, subscription=self._name), (InvalidArgument,)):
            raise ViolationError(f"a receive has created {self._name} again")

    async def _begin(self) -> bool:
        """Subscribe under a new name, or under one that may be expiring."""
        is_reused = self._expires and self.choose.randrange(2)
        if not is_reused:
            self._name = f"{self.payloads.run}.{self.workload.loop.now}"
            self._expires = not self.choose.randrange(3)
        self._polled_at, self._may_have_expired = self.workload.loop.now, False
        if self._expires:
            request = self.client.subscribe(QUEUE, self._name, expires_after=EXPIRES_SECONDS)
            self._expires = await self.call_ok("subscribe", request)
            return self._expires
        await self._send()
        return await self.call_ok("subscribe", self.client.subscribe(QUEUE, self._name))

    async def _send(self) -> set[tuple[int, int]]:
        keys = [b"%d" % self.choose.randrange(100) for _ in range(8)]
        receipts = await self.call("send_many", self.client.send_many(QUEUE, keys, keys=keys))
        return {(each.partition, each.offset) for each in receipts or ()}

    async def _poll(self, most: int) -> list[Message]:
        loop, wait = self.workload.loop, self.choose.choice((0, 0, 0.2))
        begun, before = loop.now, self._copies()
        request = self.client.receive(QUEUE, subscription=self._name, max_messages=most, wait=wait)
        try:
            messages = await request
        except RaftqError as error:
            if error.reason == "no_subscription" and not self._is_excused():
                raise ViolationError(f"a partition lacked {self._name}, or expired it during use") from error
            self.failed("receive", error, (InvalidArgument,) if self._is_excused() else ())
            return []
        self.succeeded("receive")
        if not self._is_excused():
            after = self._copies()
            if messages and None in after:
                raise ViolationError(f"{self._name} got a message before every partition had it")
            is_replaced = any(old is not new for old, new in zip(before, after, strict=False))
            if is_replaced:
                raise ViolationError(f"a partition lacked {self._name}, or expired it during use")
        self._polled_at = begun
        self._owed -= {(each.partition, each.offset) for each in messages}
        await self._ack(messages)
        return messages

    def _copies(self) -> list[object]:
        """The model of the subscription in each of the queue's first partitions."""
        partitions = self.workload.cluster.monitor.locations.partitions
        found = (partitions[QueueId(self._queue), PartitionNumber(number)] for number in range(PARTITIONS[0]))
        return [each.subscriptions.get(self._name) for each in found]

    def _is_excused(self) -> bool:
        is_late = self.workload.loop.now - self._polled_at > GAP_US_MAX
        self._may_have_expired |= self._expires and is_late
        return self._may_have_expired

    async def _ack(self, messages: list[Message]) -> None:
        if messages:
            await self.call("ack", self.client.ack(messages))

    async def _drain(self) -> None:
        while self._owed and not self._is_excused():
            if await self._poll(20):
                continue
            queue = await self.call("describe", self.client.describe_queue(QUEUE))
            counts = queue.subscriptions.get(self._name) if queue else None
            if queue and not (counts and counts.depth) and not self._is_excused():
                raise ViolationError(f"{self._name} missed the messages {sorted(self._owed)}")
            await asyncio.sleep(0.2)
