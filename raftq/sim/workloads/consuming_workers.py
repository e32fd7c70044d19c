"""The tasks of the simulator's main workload that consume messages and handle dead letters.

`client_hosts.py` assigns them to client hosts, and they report what they see to the checkers.

One consumes through leases, as the SQS gateway does. A lease is a delivery of one message that is settled by its
handle, without a session. Another moves messages between two queues in transactions.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any, Final

from raftq.base.ids import Micros
from raftq.base.task_groups import together
from raftq.client.client import AsyncClient
from raftq.client.consuming.consumer import Consumer
from raftq.client.message import Message
from raftq.client.options import Start
from raftq.client.transactions.transaction import Transaction
from raftq.errors import InvalidArgument, RaftqError, StaleReceipt, TransactionAborted, UnsupportedVersion
from raftq.sim.checks.message_ledger import ATTEMPT_SEPARATOR
from raftq.sim.checks.prefetch_limit import PrefetchLimit
from raftq.sim.environment.virtual_loop import MICROS
from raftq.sim.workloads.main_workload import SEPARATOR, Workload, WorkloadWorker, payload_of
from raftq.sim.workloads.queue_plans import SQS, THROTTLES, QueuePlan

WAIT_SECONDS: Final = 1.0
DRAIN_MESSAGES: Final = 200
DRAIN_WAIT_SECONDS: Final = 0.1
"""While draining, receives are large and wait briefly, so that empty queues cost little time."""

EXPIRES_SECONDS: Final = 2
SHORT_US: Final = MICROS // 10
LEFT_SECONDS_MAX: Final = 30
"""The time allowed for a subscription to expire. Faults and a new leader's grace period delay it."""

LEASE_WAIT_SECONDS: Final = 0.1

MOVED: Final = "/moved"
"""The suffix is not a number, so the ledger does not check the order of moved messages."""
CONCURRENT_ONE_IN: Final = 2
"""How often each message gets a transaction of its own. These run concurrently, and share commits."""

_Receive = Callable[[Transaction[Message]], Awaitable[list[Message]]]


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


class TransactionalMover(WorkloadWorker):
    """Moves messages from a queue to the one colocated with it.

    An output's payload name derives only from its input's. If a transaction were applied twice, or
    despite an abort, the checker (`checks/message_ledger.py`) would find that payload at two positions.
    """

    name = "mover"
    share = 0.02  # Of all the run's operations.
    produces = True  # It stops when the queues begin to be drained.

    async def work(self) -> None:
        to = next(plan for plan in self.workload.queues if plan.colocate_with is not None)
        assert to.colocate_with is not None
        count = self.choose.randint(1, 20)
        receive = partial(self._receive, to.colocate_with, count)
        if self.choose.randrange(CONCURRENT_ONE_IN):
            await self._move(to, receive)
            return
        messages = await self.call("receive", receive(self.client))
        await together(self._move(to, [message]) for message in messages or ())

    async def _receive(self, queue: str, count: int, through: AsyncClient | Transaction[Message]) -> list[Message]:
        messages = await through.receive(queue, max_messages=count, wait=WAIT_SECONDS)
        self.workload.delivered(messages)
        return messages

    async def _move(self, to: QueuePlan, source: list[Message] | _Receive) -> None:
        """One transaction moves the given messages, or those that it receives itself."""
        bodies: list[bytes] = []
        try:
            async with self.client.transaction() as tx:
                messages = source if isinstance(source, list) else await source(tx)
                for message in messages:
                    # The output has no dedup id, so remove the attempt separator.
                    payload = payload_of(message.body).replace(ATTEMPT_SEPARATOR, "/") + MOVED
                    self.workload.ledger.attempted(to.name, payload, again=True)
                    bodies.append(payload.encode() + SEPARATOR)
                    await tx.send(to.name, bodies[-1], key=message.key, headers=message.headers or None)
                await tx.ack(messages)
        except RaftqError as error:
            self.failed("transact", error, (TransactionAborted, *to.refusals))
            return
        self.workload.settled(messages)
        for body, receipt in zip(bodies, tx.receipts, strict=True):
            self.workload.acknowledged(to.name, receipt, body)
        self.succeeded("transact")
