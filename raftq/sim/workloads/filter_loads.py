"""The simulator's workloads with filtered subscriptions.

`FilteredSubscriber` and `FilteredSampleLoad` add them to the queues of the other workloads, so that filters meet all
their options and calls. `TopicLoad` has two services with filtered subscriptions on one queue.

An operator adds partitions, and sends dead letters back to the queue. The topic has no default subscription,
so nobody wants some of its messages.

Rules for the topic

1. A returned dead letter reaches only the service that failed it, unless a client cannot list the
   subscriptions.
2. A client acknowledges no other message without passing it to the application.
3. In a secured cluster, a grant on its subscription is all that a service needs. It allows nothing in the
   other one.
4. The queue counts exactly the messages that no filter matches.
5. A consumer that declares the first filter survives every change of it, and the cluster finishes an
   interrupted change by itself.
"""

import asyncio
import itertools
import random
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import suppress
from functools import cached_property, partial
from itertools import cycle
from typing import Final

from raftq.base.ids import QueueId
from raftq.broker.queue.config import DEFAULT_SUBSCRIPTION
from raftq.client.client import AsyncClient
from raftq.client.internal.dead_letter_return import copies_of
from raftq.client.message import BaseMessage
from raftq.client.options import Start
from raftq.errors import AccessDenied, InvalidArgument, QueueFull, UnsupportedVersion
from raftq.sim.checks.feature_coverage import CHANGED_FILTERS, FILTERS, GRANTS, GROWTH, RETURNS, TOPIC
from raftq.sim.checks.partition_model import FAILED_IN, FILTERED_PREFIX, LASTING, PartitionModel, is_foreign
from raftq.sim.checks.replicated_log import ViolationError
from raftq.sim.deployment.cluster_setup import ADMIN, Grants
from raftq.sim.deployment.sim_cluster import SimCluster
from raftq.sim.environment.hardware import EPOCH
from raftq.sim.workloads.consuming_workers import ReceivingWorker
from raftq.sim.workloads.header_filters import GivenFilters, draw_headers
from raftq.sim.workloads.main_workload import EXPECTED
from raftq.sim.workloads.queue_plans import QueuePlan
from raftq.sim.workloads.sample_queues import NAMES, Options, SampleLoad
from raftq.sim.workloads.side_load import SideLoad

_LETTERS: Final = "topic.dead"
_PLACEHOLDER: Final = "placeholder"
"""A queue needs a subscription. This one serves until the feature level allows filters."""
_PARTITIONS_MAX: Final = 3
_KEYS: Final = (None, b"a", b"b", b"c")
_TOPIC_PAUSE_SECONDS: Final = 0.3
_GROWTH_ONE_IN: Final = 3
_CHANGE_ONE_IN: Final = 4
_AGREEMENT_SECONDS: Final = 60
_LEASE_ONE_IN: Final = 4
_TRESPASS_ONE_IN: Final = 4
_REPEAT_EVERY: Final = 16
_REPEATS: Final = 30
"""Some dead letters return this many times at once, so that a leader has enough of them to skip in bulk."""

_RECEIVES: Final = (3, 15)
"""The least and the most receives that `FilteredSubscriber` makes before it deletes its subscription."""
_PAUSE_SECONDS: Final = 0.6
_SAMPLE_PAUSE_SECONDS: Final = 6.0


class TopicLoad(SideLoad):
    """Runs the topic. A service, its subscription and its user have one name. `pace` stretches the pauses."""

    name = TOPIC
    queues = (TOPIC, _LETTERS)

    def __init__(self, cluster: SimCluster, choose: random.Random, *, pace: float, changes_filters: bool) -> None:
        super().__init__(cluster, choose)
        self._pause = _TOPIC_PAUSE_SECONDS * pace
        self._changes_filters = changes_filters
        self._filters = {
            service: GivenFilters(TOPIC, service, choose, cluster.monitor.locations)
            for service in LASTING  # The two subscriptions, which nothing deletes.
        }
        self._is_ordered = not choose.randrange(3)
        self._numbers = itertools.count()
        self._partitions = 1
        self._has_placeholder = True
        self._granted: set[str] = set()
        self._handled: dict[str, set[tuple[int, int]]] = {}
        """For each service that has subscribed, the partition and offset of all that it has got."""

    @property
    def grants(self) -> Grants:
        return {service: {} for service in LASTING}

    async def start(self) -> None:
        self._process, self._operator = self._connect(ADMIN)
        await self._process.spawn(self._create())
        self._spawn(self._process, self._grant())
        for turn in self._send, self._return_dead_letters:
            self._spawn(self._process, self._repeat(turn, self._pause))
        for service in LASTING:
            process, client = self._connect(service)
            self._spawn(process, self._repeat(partial(self._serve, client, service), self._pause))

    @property
    def _models(self) -> dict[int, PartitionModel]:
        return self._cluster.monitor.locations.partitions_of(self._queue.id)

    # --- The operator --------------------------------------------------------------------------

    async def _create(self) -> None:
        await self._operator.create_queue(_LETTERS, visibility_timeout=3, delivery_limit=None)
        self._queue = await self._operator.create_queue(
            TOPIC,
            partitions=self._partitions,
            ordering="key" if self._is_ordered else "arrival",
            dead_letter_queue=_LETTERS,
            visibility_timeout=3,
            delivery_limit=None,
            audit_retention=self._choose.choice((0.0, 86_400.0)),
        )
        await self._operator.send(TOPIC, b"before the filters")
        await self._operator.ack(await self._operator.receive(TOPIC, wait=1))
        await self._operator.subscribe(TOPIC, _PLACEHOLDER, start="latest")
        await self._operator.unsubscribe(TOPIC, DEFAULT_SUBSCRIPTION, force=True)

    async def _grant(self) -> None:
        """Grant each service its subscription, retrying until the feature level allows that."""
        for service in LASTING:
            while service not in self._granted and not self._is_ending:
                try:
                    if self._cluster.setup.has_users:
                        await self._operator.grant(service, "receive manage", f"{TOPIC}~{service}")
                        self._note_effect(TOPIC, GRANTS)  # For the coverage table.
                    self._granted.add(service)
                except (UnsupportedVersion, *EXPECTED):
                    await asyncio.sleep(self._pause)

    async def _send(self) -> None:
        if len(self._handled) < len(LASTING):
            return
        if self._has_placeholder:
            await self._operator.unsubscribe(TOPIC, _PLACEHOLDER, force=True)
            self._has_placeholder = False
        choose = self._choose
        bodies = [b"%d" % next(self._numbers) for _ in range(choose.choice((1, 4, 12)))]
        headers = [draw_headers(choose) for _ in bodies]
        keys = choose.choices(_KEYS, k=len(bodies))
        await self._operator.send_many(TOPIC, bodies, keys=keys, headers=headers)
        for number, model in self._models.items():
            if any(each.unwanted for each in model.subscriptions.values()):  # Filtered out.
                self._note_effect(TOPIC, GROWTH if number else FILTERS)
        can_grow = self._partitions < _PARTITIONS_MAX and not self._is_ordered
        if can_grow and not choose.randrange(_GROWTH_ONE_IN):
            self._partitions += 1
            await self._operator.update_queue(TOPIC, partitions=self._partitions)

    async def _return_dead_letters(self) -> None:
        """Send dead letters back, as an SQS message move task does, and note in each who may get it."""
        client = self._operator
        letters = await client.receive(_LETTERS, max_messages=5)
        copies = await copies_of(
            letters,
            queue=TOPIC,
            config=self._queue.config,
            describe=client.describe_queue,
            clock=lambda: EPOCH + self._cluster.loop.now,
        )
        for letter in letters:
            died_in = letter.headers["raftq-dead-subscription"]
            if (copy := copies.get(letter)) is None:
                if letter.headers.get(FAILED_IN, died_in) == died_in:
                    raise ViolationError(f"a dead letter would not return: {letter.headers}")
                # The other service got it (rule 1), so a return only removes it.
                await letter.ack()
                continue
            headers = copy.headers | {FAILED_IN: died_in}
            count = 1 if self.counters["letters returned"] % _REPEAT_EVERY else _REPEATS
            await client.send_many(
                TOPIC, [letter.body] * count, keys=[letter.key] * count, headers=headers, timestamp=copy.timestamp
            )
            await letter.ack()
            self.counters["letters returned"] += 1
            self._note_effect(TOPIC, RETURNS)

    # --- The services --------------------------------------------------------------------------

    async def _serve(self, client: AsyncClient, service: str) -> None:
        if service in self._handled:
            await self._consume(client, service)
            if self._changes_filters and not self._choose.randrange(_CHANGE_ONE_IN):
                await self._change_filter(client, service)
            if self._cluster.setup.has_users and not self._choose.randrange(_TRESPASS_ONE_IN):
                await self._try_other_subscription(client, service)
        elif service in self._granted:
            with suppress(UnsupportedVersion):
                await client.subscribe(TOPIC, service, filter=self._filters[service].first)
                self._handled[service] = set()

    async def _change_filter(self, client: AsyncClient, service: str) -> None:
        filters = self._filters[service]
        if not await filters.change(client):
            return
        self.counters["filters changed"] += 1
        self._note_effect(TOPIC, CHANGED_FILTERS)
        async with client.consumer(TOPIC, subscription=service, filter=filters.first) as consumer:
            with suppress(TimeoutError):
                message = await asyncio.wait_for(anext(consumer), self._pause)
                self._check_received(client, service, [message])
                await message.ack()

    async def _consume(self, client: AsyncClient, service: str) -> None:
        count, wait = self._choose.randint(1, 6), self._choose.choice((0, 0.3))
        if not self._choose.randrange(_LEASE_ONE_IN):
            leases = await client.lease(TOPIC, subscription=service, max_messages=count, wait=wait)
            self._check_received(client, service, [each.message for each in leases])
            if leases:
                await client.ack_leases(TOPIC, [each.handle for each in leases], subscription=service)
            return
        messages = await client.receive(TOPIC, subscription=service, max_messages=count, wait=wait)
        self._check_received(client, service, messages)
        if messages and self._choose.randrange(2):
            await client.nack(messages.pop(), reject=True)
        if messages:
            await client.ack(messages)

    def _check_received(self, client: AsyncClient, service: str, messages: Sequence[BaseMessage]) -> None:
        self._filters[service].check_wanted(messages)
        self._handled[service].update((each.partition, each.offset) for each in messages)
        listing = client._router.subscription_lists.get(QueueId(self._queue.id))  # noqa: SLF001
        is_in_doubt = listing is not None and listing.has_failed and not listing.names
        for message in messages:
            if is_foreign(service, message.headers) and not is_in_doubt:
                raise ViolationError(f"{service} got another's dead letter: {message.headers}")

    async def _try_other_subscription(self, client: AsyncClient, service: str) -> None:
        [other] = [each for each in LASTING if each != service]
        calls: list[Callable[..., Awaitable[object]]] = [
            client.receive,
            client.lease,
            client.dead_letters,
            client.redrive,
            client.purge_dead,
            client.unsubscribe,
        ]
        call = self._choose.choice(calls)
        with suppress(AccessDenied):
            await call(TOPIC, subscription=other)
            raise ViolationError(f"{service} was allowed to use {other}: {call.__name__}")
        self.counters["calls denied in other subscriptions"] += 1

    # --- The final checks ----------------------------------------------------------------------

    async def _check_end(self) -> None:
        if len(self._handled) < len(LASTING):
            return  # The upgrade came too late for any send.
        for number, model in self._models.items():
            for service in LASTING:
                self._check_handled(service, number, model)
        for service in LASTING:
            await self._check_agreement(service)
        least = self._unmatched()
        described = await self._process.spawn(self._operator.describe_queue(TOPIC))
        if not least <= described.unmatched <= self._unmatched():
            raise ViolationError(f"{least} messages are unmatched, not {described.unmatched}")
        self.counters["unmatched messages"] = described.unmatched

    async def _check_agreement(self, service: str) -> None:
        for _ in range(_AGREEMENT_SECONDS):
            first, *others = (model.subscriptions[service].filter for model in self._models.values())
            if all(each == first for each in others):
                return
            await asyncio.sleep(1)
        raise ViolationError(f"the partitions disagree on the filter of {service}")

    def _check_handled(self, service: str, number: int, model: PartitionModel) -> None:
        subscription = model.subscriptions[service]
        for offset, message in subscription.messages.items():
            if message.ended != "settled" or (number, offset) in self._handled[service]:
                continue
            if offset not in subscription.foreign:  # Dead letters returned for another service.
                raise ViolationError(f"{service} never got its message at {number}/{offset}")
            self.counters["foreign letters passed over"] += 1

    def _unmatched(self) -> int:
        return sum(
            len(set.intersection(*(model.subscriptions[each].unwanted for each in LASTING)))
            for model in self._models.values()
        )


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
