"""The tasks of the simulator's main workload that administer queues while the other tasks use them.

They create and delete queues and subscriptions, give subscriptions options of their own, add partitions, and change
delivery limits and use them up.
"""

import asyncio
from functools import partial
from typing import Any, Final

from raftq.base.ids import DEFAULT_SUBSCRIPTION, PartitionNumber, QueueId
from raftq.base.subscription_policy import POLICY_OPTIONS
from raftq.client.administration.subscription_changes import public_policy
from raftq.client.client import AsyncClient
from raftq.client.message import Message
from raftq.errors import InvalidArgument, QueueNotEmpty, QueueNotFound, RaftqError, UnsupportedVersion
from raftq.sim.checks.name_linearizability import NEVER_COMPLETED, Created, Deleted
from raftq.sim.checks.replicated_log import ViolationError
from raftq.sim.environment.virtual_loop import MICROS
from raftq.sim.workloads.consuming_workers import WAIT_SECONDS, ReceivingWorker
from raftq.sim.workloads.main_workload import SUBSCRIPTION, Workload, WorkloadWorker
from raftq.sim.workloads.queue_plans import GENEROUS, THROTTLES, QueuePlan

QUEUE: Final = "fan-out"
PARTITIONS: Final = (3, 5)
EXPIRES_SECONDS: Final = 2
GAP_US_MAX: Final = EXPIRES_SECONDS * MICROS // 2
"""After a longer gap between polls it may expire, because a node's clock can run twice as fast."""

_LIMITS: Final[dict[str, tuple[object, ...]]] = {
    "max_in_flight": (None, 3, 10),
    "delivery_rate": (None, 5, "700/m", 300),
    "visibility_timeout": (1.0, 3.0),
}
_RETRIES: Final[dict[str, tuple[object, ...]]] = {"delivery_limit": (None, 2, 3), "backoff": (None, 0.2)}
"""Only for the queues whose messages may become dead letters anyway."""

ADDED_MAX: Final = 3

NAMES: Final = ("passing-1", "passing-2")


class FanOutSubscriber(WorkloadWorker):
    """Starts a subscription on a queue of its own, and lets `default` settle every message first.

    A partition that lacks the subscription even briefly thus loses messages for it.

    A subscription must exist in every partition at once, and get every later message. It is deleted without
    `force` only if it has no messages.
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


class PolicyChanger(WorkloadWorker):
    """Changes and pauses the subscription "default". At the end it lets all follow their queues, so that they drain.

    The queue model checks that deliveries follow them. This task checks that a confirmed change is in every partition,
    and that subscribing again undoes nothing.
    """

    name = "steward"
    share = 0.015
    produces = True
    needs = (THROTTLES,)

    async def work(self) -> None:
        plan = self.queue()
        choices = _LIMITS | (_RETRIES if "failures" in plan.features else {})
        given, inherited = self.choose.sample(list(choices), 2)
        if self.choose.randrange(3):
            await self._update(plan, inherit=[inherited], **{given: self.choose.choice(choices[given])})
        else:
            await self._update(plan, paused=True)
            await asyncio.sleep(self.choose.random() * self.choose.choice((0.1, 2.0)))
            await self._update(plan, paused=False)

    async def run(self) -> None:
        await super().run()
        # Repeatedly, because a change that has timed out may yet be applied.
        while not self.workload.is_drained:
            for plan in self.plans:
                await self._update(plan, inherit=POLICY_OPTIONS)
            await asyncio.sleep(2)

    async def _update(self, plan: QueuePlan, **changes: Any) -> None:
        await self.call_ok("policy", self._update_and_check(plan.name, changes), (UnsupportedVersion,))

    async def _update_and_check(self, queue: str, changes: dict[str, Any]) -> None:
        update = await self.client.update_subscription(queue, DEFAULT_SUBSCRIPTION, **changes)
        if not update.changed:
            return  # An earlier change with an unknown outcome may still take effect.
        await self.client.subscribe(queue, DEFAULT_SUBSCRIPTION, **update.previous_policy or {})
        queue_id = (await self.client.get_queue(queue)).id
        for number, model in self.workload.cluster.monitor.locations.partitions_of(queue_id).items():
            stored = public_policy(model.subscriptions[DEFAULT_SUBSCRIPTION].policy)
            if stored != update.policy:
                raise ViolationError(
                    f"a confirmed change is missing: partition {number} of {queue!r} has {stored}, not {update.policy}"
                )


class LimitChanger(WorkloadWorker):
    """Changes limits and pauses queues. At the end it resumes all and raises their limits, so that they drain."""

    name = "warden"
    share = 0.015
    produces = True
    needs = (THROTTLES,)

    async def work(self) -> None:
        plan = self.queue()
        if self.choose.randrange(3):
            await self._update(plan, **plan.draw_limits(self.choose, changes=2))
        else:
            await self._update(plan, paused=True)
            await asyncio.sleep(self.choose.random() * self.choose.choice((0.1, 2.0)))
            await self._update(plan, paused=False)

    async def run(self) -> None:
        await super().run()
        # Repeatedly, because a change that has timed out may yet be applied.
        while not self.workload.is_drained:
            for plan in self.plans:
                raised = {name: GENEROUS[name] for name in plan.limit_options if name in GENEROUS}
                bursts = {name.replace("rate", "burst"): None for name in raised if "rate" in name}
                await self._update(plan, paused=False, **raised, **bursts)
            await asyncio.sleep(2)

    async def _update(self, plan: QueuePlan, **options: Any) -> None:
        await self.call("limit", self.client.update_queue(plan.name, **options))


class EagerReceiver(ReceivingWorker):
    """Receives from one queue without a rest, so that its token buckets are usually empty."""

    name = "glutton"
    needs = (THROTTLES,)

    async def work(self) -> None:
        plan = self.queue()
        for _ in range(self.choose.randint(1, 30)):
            count = self.choose.choice((1, 3, 50))
            receiving = self.client.receive(plan.name, max_messages=count, wait=WAIT_SECONDS)
            if not (messages := await self.call("receive", receiving)):
                return
            self.workload.delivered(messages)
            await self._ack(messages)

    async def rest(self, operations: int) -> None:
        await super().rest(min(operations, 1))


class PartitionAdder(WorkloadWorker):
    """Adds one partition at a time to the plain queue."""

    name = "grower"
    share = 0.003
    produces = True

    async def work(self) -> None:
        plan = self.workload.queues[0]
        wanted = plan.partitions + min(self.done, ADDED_MAX)
        update = self.client.update_queue(plan.name, partitions=wanted)
        queue = await self.call("grow", update, (UnsupportedVersion,))
        if queue is not None and queue.partitions != wanted:
            raise ViolationError(f"{plan.name} has {queue.partitions} partitions, not {wanted}")


class QueueChurner(WorkloadWorker):
    """Makes one random call at a time, on one of `NAMES`.

    Several such tasks race for the same names, and `checks/name_linearizability.py` checks that their calls are
    linearizable.
    """

    name = "clerk"
    share = 0.01
    produces = True

    async def work(self) -> None:
        calls = (self._create, self._delete, self._send, self._send, self._receive)
        await self.choose.choice(calls)(self.choose.choice(NAMES))

    async def _create(self, name: str) -> None:
        names, loop = self.workload.names, self.workload.loop
        invoked = loop.now
        index = names.invoke(name, Created(invoked, NEVER_COMPLETED, None))
        queue = await self.call("create_queue", self.client.create_queue(name, partitions=2))
        if queue is not None:
            names.complete(name, index, Created(invoked, loop.now, queue.id))

    async def _delete(self, name: str) -> None:
        names, loop = self.workload.names, self.workload.loop
        invoked = loop.now
        index = names.invoke(name, Deleted(invoked, NEVER_COMPLETED))
        try:
            await self.client.delete_queue(name, force=True)
        except RaftqError as error:
            self.failed("delete_queue", error, (QueueNotFound,))
            if isinstance(error, QueueNotFound):
                names.complete(name, index, Deleted(invoked, loop.now, found=False))
        else:
            self.succeeded("delete_queue")
            names.complete(name, index, Deleted(invoked, loop.now))

    async def _send(self, name: str) -> None:
        body = f"{self.payloads.run}/{self.done}".encode()
        if await self.call("send", self.client.send(name, body), (QueueNotFound,)):
            self.workload.names.sent(body, self.workload.loop.now)

    async def _receive(self, name: str) -> None:
        invoked = self.workload.loop.now
        receiving = self.client.receive(name, max_messages=10)
        for message in await self.call("receive", receiving, (QueueNotFound,)) or ():
            with self.workload.cluster.monitor.recording():
                self.workload.names.received(name, message.body, invoked=invoked)
