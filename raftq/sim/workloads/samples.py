"""The simulator's sample queues, which have random options, and a client that uses them.

The options are drawn from the table in `raftq.base.queue_options`, so that each meets faults, backups and so on.

Values follow from an option's kind, and `QueueConfig` says which options combine. So a new option is
drawn without a change here.
"""

import itertools
import random
from collections.abc import Iterator, Mapping
from contextlib import suppress
from functools import partial
from typing import Any, Final

from raftq.base.limits import KIB
from raftq.base.queue_options import OPTIONS, Option
from raftq.broker.queue.config import DEFAULT_SUBSCRIPTION, QueueConfig
from raftq.client.client import AsyncClient
from raftq.errors import InvalidArgument, QueueFull
from raftq.sim.checks.coverage import SAMPLES
from raftq.sim.deployment.cluster import SimCluster
from raftq.sim.deployment.encryption import KEYS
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
    "expires_after": (86_400.0,),  # The samples must last. `expiring.py` has queues that do not.
}
"""For the options with which the values of their kind would leave little to check."""

_DRAWS: Final = 6
_TIMEOUT_SECONDS: Final = 3.0
_PAUSE_SECONDS: Final = 5.0
_PADDING_BYTES_MAX: Final = 600
"""Written as hex digits, a whole batch fits into a partition's share of the smallest size."""
_KEYS: Final = (None, b"a", b"b", b"c")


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
