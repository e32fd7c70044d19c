"""The simulator's sample queues, which have random options, and the clients that use them.

The options are drawn from the table in `raftq.base.queue_options`, so that each meets faults, backups and so on.

Values follow from an option's kind, and `QueueConfig` says which options combine. So a new option is
drawn without a change here.

Besides sending and consuming, the clients skip and redeliver chosen messages, and wake delayed ones.
"""

import itertools
import random
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final

from raftq.base.limits import KIB, SECOND
from raftq.base.queue_options import OPTIONS, Option
from raftq.broker.metadata import Queue
from raftq.broker.queue.config import BY_TIME, DEFAULT_SUBSCRIPTION, QueueConfig
from raftq.client.client import AsyncClient
from raftq.client.internal.waking import MessageWaker
from raftq.errors import InvalidArgument, QueueFull, UnsupportedVersion
from raftq.sim.checks.feature_coverage import SAMPLES, WAKES
from raftq.sim.checks.replicated_log import ViolationError
from raftq.sim.deployment.cluster_setup import EVERYTHING, KEYS, Grants
from raftq.sim.deployment.sim_cluster import SimCluster
from raftq.sim.workloads.side_load import SideLoad

NAMES: Final = ("sample.1", "sample.2", "sample.3")
LINKED: Final = "sample.linked"
"""The queue that an option names. It has one partition."""

Options = dict[str, Any]

_VALUES_BY_KIND: Final[Mapping[str, tuple[object, ...]]] = {
    "duration": (2.0, 600.0, 600.0),
    "size": (16 * KIB, 512 * KIB),
    "count": (2, 3),
    "rate": (5, "200/m"),
    "flag": (True,),
    "queue": (LINKED,),
}
"""The small values take effect within a run. With the large ones, messages last until they are verified."""
_VALUES_BY_NAME: Final[Mapping[str, tuple[object, ...]]] = {
    "max_messages": (12, 40),
    "min_partitions": (1,),
    "expires_after": (86_400.0,),  # The samples must last. `expiry_load.py` has queues that do not.
}
"""For the options with which the values of their kind would leave little to check."""

_DRAWS: Final = 6
_TIMEOUT_SECONDS: Final = 3.0
_PAUSE_SECONDS: Final = 5.0
_PADDING_BYTES_MAX: Final = 600
"""Written as hex digits, a whole batch fits into a partition's share of the smallest size."""
_KEYS: Final = (None, b"a", b"b", b"c")

_CHOICE_PAUSE_SECONDS: Final = 2.0
_CHOSEN_MAX: Final = 3

_WAKE_PAUSE_SECONDS: Final = 0.6
_SAMPLE_PAUSE_SECONDS: Final = 8.0
_DELAY_SECONDS: Final = (0.05, 2.0, 600.0)
"""With the shortest, the timer races the request."""
_REMINDER_US: Final = 86_400 * SECOND
"""Other workloads rely on their messages with longer delays staying."""
_WOKEN_MAX: Final = 20


def values_of(option: Option) -> tuple[object, ...]:
    """Return some values of an option, other than its default."""
    if option.values.choices:
        return tuple(each for each in option.values.choices if each != option.default)
    return _VALUES_BY_NAME.get(option.name) or _VALUES_BY_KIND[option.values.kind]


def can_combine(options: Options) -> bool:
    """Whether a queue accepts these options, and stores every one of them."""
    try:
        config = QueueConfig.from_user(options)
    except InvalidArgument:
        return False
    stored = config.to_map()
    # Colocation needs as many partitions as `LINKED` has, and each dedicated group costs time.
    is_placed = any(OPTIONS[name].fixed == "placement" for name in options)
    if is_placed and config.partitions > 1:
        return False
    return all(OPTIONS[name].stored_name in stored for name in options)


def draw_options(choose: random.Random, level: int) -> list[Options]:
    """The options of each queue in `NAMES`. Together they have most options of this feature level."""
    usable = [each for each in OPTIONS.values() if not each.needs or each.needs.at(level)]
    usable = [each for each in usable if KEYS or each.name != "encrypted"]
    if choose.randrange(2):  # A further Raft group makes the whole run slower.
        usable.remove(OPTIONS["dedicated"])
    draws = [_deal(choose, usable) for _ in range(_DRAWS)]
    return max(draws, key=lambda queues: sum(map(len, queues)))


def _deal(choose: random.Random, options: list[Option]) -> list[Options]:
    """Give each option to a queue that accepts it. One that needs another gets a second chance."""
    queues: list[Options] = [{} for _ in NAMES]
    left = choose.sample(options, len(options))
    for _ in range(2):
        for option in tuple(left):
            given = {option.name: choose.choice(values_of(option))}
            for queue in choose.sample(queues, len(queues)):
                if can_combine(queue | given):
                    queue.update(given)
                    left.remove(option)
                    break
    return queues


def smallest_with(name: str) -> Iterator[Options]:
    """Sets of options that have this one: alone, or else beside one that it needs."""
    own = {name: values_of(OPTIONS[name])[0]}
    others = [{each.name: value} for each in OPTIONS.values() for value in values_of(each)]
    return filter(can_combine, (other | own for other in ({}, *others)))


class SampleLoad(SideLoad):
    """Sends more than it consumes, so that each queue has a backlog, retries and dead letters."""

    name = SAMPLES
    queues = (LINKED, *NAMES)

    def __init__(self, cluster: SimCluster, choose: random.Random) -> None:
        super().__init__(cluster, choose)
        self._options = dict(zip(NAMES, draw_options(choose, cluster.setup.level), strict=True))
        self._numbers = itertools.count()

    async def start(self) -> None:
        process, client = self._connect(timeout=_TIMEOUT_SECONDS)
        await process.spawn(self._create(client))
        for name in NAMES:
            self._spawn(process, self._repeat(partial(self._use, client, name), _PAUSE_SECONDS))

    async def _create(self, client: AsyncClient) -> None:
        # A queue and its dead-letter queue must both be encrypted, or neither.
        sources = [each for each in self._options.values() if "dead_letter_queue" in each]
        await client.create_queue(LINKED, encrypted=any("encrypted" in each for each in sources))
        for name, options in self._options.items():
            await client.create_queue(name, **options)
            await self._send(client, name)

    async def _use(self, client: AsyncClient, name: str) -> None:
        with suppress(QueueFull):
            await self._send(client, name)
        if self._choose.randrange(2):
            return
        if "paused" not in self._options[name]:
            await self._consume(client, name)
        elif not self._choose.randrange(3):
            await client.resume_queue(name)
            try:
                await self._consume(client, name)
            finally:
                await client.pause_queue(name)

    async def _send(self, client: AsyncClient, name: str) -> None:
        choose = self._choose
        count = choose.randint(1, 4)
        padding = choose.randbytes(choose.randrange(_PADDING_BYTES_MAX)).hex().encode()
        bodies = [b"%d %s" % (next(self._numbers), padding) for _ in range(count)]
        await client.send_many(name, bodies, **self._draw_send_options(name, count))
        self.counters["samples sent"] += count

    def _draw_send_options(self, name: str, count: int) -> Options:
        choose, options = self._choose, self._options[name]
        given: Options = {"keys": choose.choices(_KEYS, k=count)}
        if "priorities" in options:
            given["priority"] = choose.randrange(options["priorities"])
        if "dedup_window" in options:
            given["dedup_id"] = [str(choose.randrange(40)) for _ in range(count)]
        return given

    async def _consume(self, client: AsyncClient, name: str, subscription: str = DEFAULT_SUBSCRIPTION) -> None:
        """Receive and acknowledge some messages. The first may instead fail, or stay in flight."""
        count = self._choose.randint(1, 6)
        messages = await client.receive(name, subscription=subscription, max_messages=count)
        self.counters["samples received"] += len(messages)
        fate = self._choose.choice(("ack", "nack", "reject", "abandon"))
        acknowledged = messages if fate == "ack" else messages[1:]
        if acknowledged:
            await client.ack(acknowledged)
        if messages and fate in {"nack", "reject"}:
            await client.nack(messages[0], reject=fate == "reject")


class ChosenLoad(SideLoad):
    """Changes messages of the sample queues, which it looks up in `catalog`. It has no queues of its own.

    It uses the sample queues, so that the SKIP and REDELIVER commands meet all options, filters and copies.
    """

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
            self._spawn(process, self._repeat(partial(self._turn, client, name), _CHOICE_PAUSE_SECONDS))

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


class WakeLoad(SideLoad):
    """Wakes messages in the queues in `names`, which it looks up in `catalog`. It has no queues of its own.

    It uses the queues of the other workloads, so that the WAKE command meets all their options and calls.
    """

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
        self._spawn(process, self._repeat(partial(self._wake_any, client), _WAKE_PAUSE_SECONDS))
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
