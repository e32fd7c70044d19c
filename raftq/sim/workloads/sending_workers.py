"""The tasks of the simulator's main workload that send messages, each in its own way.

`client_hosts.py` assigns them to client hosts, and they report their receipts to the checkers.
"""

import asyncio
from contextlib import suppress
from datetime import UTC, datetime
from typing import Any, Final

from raftq.base.task_groups import together
from raftq.client.client import AsyncClient
from raftq.client.internal.message_waits import MessageWaits
from raftq.client.producing.producer import Producer
from raftq.client.producing.receipts import PendingReceipt, Receipt
from raftq.client.results import MessageStatus
from raftq.errors import ProducerFenced, RaftqError, UnsupportedVersion
from raftq.sim.checks.status_checks import WOKEN, WatchedMessage
from raftq.sim.workloads.main_workload import Workload, WorkloadWorker
from raftq.sim.workloads.queue_plans import READY_CANCELS, QueuePlan

ATTEMPTS_MAX: Final = 3
EARLIER_MESSAGES: Final = 5
WAIT_SECONDS: Final = (0.1, 0.1, 0.6, 2.0)


class SynchronousSender(WorkloadWorker):
    """Sends one message at a time."""

    name = "synchronous"
    share = 0.08  # Of all the run's operations.
    produces = True  # It stops when the queues begin to be drained.

    async def work(self) -> None:
        plan = self.queue()  # The name and options of a random queue.
        body = self.payloads.next(plan.name)
        sending = self.client.send(plan.name, body, key=self.key(), **self.delivery_options(plan))
        # The refusals are the errors that a send to this queue may raise even without faults.
        await self.send("send", plan.name, body, sending, plan.refusals)


class WindowedProducer(WorkloadWorker):
    """A named producer with many messages in flight, which is reopened repeatedly.

    Its messages keep one order across reopenings and process restarts. Only a producer that a newer
    one has superseded may get ProducerFenced.
    """

    name = "windowed"
    share = 0.24
    produces = True
    is_named = True

    def __init__(self, workload: Workload, client: AsyncClient, host: str) -> None:
        super().__init__(workload, client, host)
        self.plan = self.queue()
        self.producer: Producer | None = None
        self.openings = 0
        self.pending: list[tuple[bytes, int, PendingReceipt]] = []

    async def work(self) -> None:
        if self.producer is None and not await self._reopened():
            return
        assert self.producer is not None
        for _ in range(self.choose.randint(5, 40)):
            body = self.payloads.next(self.plan.name)
            options = self.delivery_options(self.plan)
            try:
                receipt = await self.producer.submit(body, key=self.key(), **options)
            except RaftqError as error:
                self.failed("submit", error)
                self.workload.refused(body)
                self.producer = None
                break
            self.pending.append((body, self.openings, receipt))
            if not self.choose.randrange(8):
                await asyncio.sleep(0.001)
        if not self.choose.randrange(6):
            self.producer = None  # Its successor fences it, with messages in flight.
        else:
            await self.close()

    async def close(self) -> None:
        """Wait for all in-flight messages."""
        pending, self.pending = self.pending, []
        for body, opening, receipt in pending:
            allowed = (ProducerFenced,) if opening < self.openings else ()
            await self.send("submit", self.plan.name, body, receipt, allowed + self.plan.refusals)

    async def _reopened(self) -> bool:
        self.openings += 1
        linger = self.choose.choice((None, 0.005))
        producer = self.client.producer(self.plan.name, name=self.name, linger=linger, window=8)
        self.producer = await self.call("open", producer.open())
        return self.producer is not None


class BulkSender(WorkloadWorker):
    """Sends batches with `send_many`."""

    name = "bulk"
    produces = True

    async def work(self) -> None:
        plan = self.queue()
        count = self.choose.randint(2, 20)
        await self.send_batch(plan, count, self.delivery_options(plan, count))

    async def send_batch(self, plan: QueuePlan, count: int, options: dict[str, Any]) -> list[Receipt]:
        """Send a batch. Return its receipts, or [] unless all messages were acknowledged."""
        bodies = [self.payloads.next(plan.name) for _ in range(count)]
        keys = [self.key() for _ in bodies] if self.choose.randrange(2) else None
        sending = self.client.send_many(plan.name, bodies, keys=keys, **options)
        receipts = await self.call("send_many", sending, plan.refusals)
        for body, receipt in zip(bodies, receipts or (), strict=bool(receipts)):
            self.workload.acknowledged(plan.name, receipt, body)
        return list(receipts or ())


class ParallelSender(WorkloadWorker):
    """Sends many messages concurrently through one client, in about one loop iteration."""

    name = "parallel"
    share = 0.4
    produces = True
    is_ordered = False

    async def work(self) -> None:
        plan = self.queue()
        spread = self.choose.choice((0.0, 0.0, 0.01))
        loop = asyncio.get_running_loop()
        tasks = [loop.create_task(self._send_one(plan, spread)) for _ in range(self.choose.randint(5, 50))]
        for task in tasks:
            await task

    async def _send_one(self, plan: QueuePlan, spread: float) -> None:
        if spread:
            await asyncio.sleep(self.choose.random() * spread)
        body = self.payloads.next(plan.name)
        sending = self.client.send(plan.name, body, key=self.key(), **self.delivery_options(plan))
        await self.send("send", plan.name, body, sending, plan.refusals)


class DelayedSender(BulkSender):
    """Sends delayed messages, and cancels some shortly before or after they are due."""

    name = "planner"
    share = 0.02
    needs = ("delays",)  # It uses only the queues with this feature.

    async def work(self) -> None:
        plan, seconds = self.queue(), 0.2 + 3 * self.choose.random()
        due = datetime.fromtimestamp(self.workload.wall_seconds + seconds, UTC)
        later = self.choose.choice(({"delay": seconds}, {"deliver_at": due}))
        receipts = await self.send_batch(plan, self.choose.randint(1, 4), later)
        if receipts and self.choose.randrange(2):
            await asyncio.sleep(self.choose.random() * seconds)
            cancelled = await self.call("cancel", self.client.cancel(plan.name, receipts))
            if cancelled == len(receipts):
                self.workload.cancelled(plan.name, receipts)


class ReadyCanceller(BulkSender):
    """Races the consumers to cancel some messages that it has just sent, and then asks for the status of all.

    Both calls also name earlier messages, which may since have moved, or been summarized as a count.
    Meanwhile it waits for the new messages to be finished.
    Only the queue model can check their deliveries, because a requeued message may be cancelled.
    """

    name = "canceller"
    share = 0.2
    needs = (READY_CANCELS,)

    def __init__(self, workload: Workload, client: AsyncClient, host: str) -> None:
        super().__init__(workload, client, host)
        self._sent: dict[str, list[Receipt]] = {plan.name: [] for plan in self.plans}
        self._waits = MessageWaits(client)

    async def work(self) -> None:
        plan, count = self.queue(), self.choose.randint(1, 6)
        receipts = await self.send_batch(plan, count, self.delivery_options(plan, count))
        if not receipts:
            return
        sent = self._sent[plan.name]
        earlier = self.choose.sample(sent, min(len(sent), EARLIER_MESSAGES))
        sent += receipts
        wanted = self.choose.randint(1, count)
        chosen = receipts[:wanted] + earlier[:1]
        spared = receipts[wanted:] + earlier[1:]
        seconds = self.choose.choice(WAIT_SECONDS)
        waits = [self._wait(plan, receipt, seconds) for receipt in receipts]
        await together([self._cancel(plan, chosen, spared), *waits])

    async def _wait(self, plan: QueuePlan, receipt: Receipt, seconds: float) -> None:
        workload = self.workload
        await asyncio.sleep(self.choose.choice((0.0, 0.001, 0.01)))
        message = WatchedMessage(workload.queue_ids[plan.name], receipt.partition, receipt.offset)
        workload.status_calls.begin([message])  # The checker must know when the call began.
        statuses = None
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                statuses = [await self._waits.finished(plan.name, receipt)]
                workload.status_calls.counters[WOKEN] += 1
        workload.check_waits()
        workload.status_answered([message], statuses, may_forget=workload.may_have_gaps(plan))

    async def _cancel(self, plan: QueuePlan, chosen: list[Receipt], spared: list[Receipt]) -> None:
        await asyncio.sleep(self.choose.choice((0.0, 0.0, 0.02, 0.5)))
        cancelling = self.client.cancel(plan.name, chosen, ready=True)
        cancelled = await self.call("cancel ready", cancelling, (UnsupportedVersion,))
        statuses = await self._request_statuses(plan, chosen + spared)
        if cancelled and statuses:
            self.workload.check_cancelled(plan.name, cancelled, statuses[: len(chosen)])

    async def _request_statuses(self, plan: QueuePlan, receipts: list[Receipt]) -> list[MessageStatus] | None:
        """Request the messages' statuses, by receipt or by position, and have the response checked."""
        queue = self.workload.queue_ids[plan.name]
        has_receipts = bool(self.choose.randrange(2))
        positions = [(each.partition, each.offset) for each in receipts]
        messages = [WatchedMessage(queue, partition, offset) for partition, offset in positions]
        self.workload.status_calls.begin(messages)
        requesting = self.client.message_status(plan.name, receipts if has_receipts else positions)
        statuses = await self.call("status", requesting)
        # A leader recognizes a receipt by its batch, which compaction may remove after the audit retention.
        may_forget = has_receipts and self.workload.may_have_gaps(plan)
        self.workload.status_answered(messages, statuses, may_forget=may_forget)
        return statuses


class DedupSender(WorkloadWorker):
    """Sends messages with dedup ids, retries failed sends, and also repeats successful ones."""

    name = "insistent"
    share = 0.03
    produces = True
    is_named = True
    needs = ("ids",)

    async def work(self) -> None:
        plan = self.queue()
        # About half of the ids are new.
        dedup_id = f"{self.name}/{plan.name}/{self.choose.randrange(self.payloads.count // 2 + 1)}"
        for _ in range(ATTEMPTS_MAX):
            body = self.payloads.next(plan.name, dedup_id)
            sending = self.client.send(plan.name, body, dedup_id=dedup_id, **self.delivery_options(plan))
            if await self.send("send", plan.name, body, sending, plan.refusals):
                return
