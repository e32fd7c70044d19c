"""A simulator workload that moves one subscription of a log back and forth, while its consumer runs.

The queue model checks the deliveries in each partition (`checks/redelivery_model.py`). This checks the whole queue: a
confirmed seek has reached every partition, no call has moved it twice, and after a last rewind every message comes
again.
"""

import asyncio
import itertools
import random
from contextlib import suppress
from functools import partial
from typing import Any, Final

from raftq.base.ids import DEFAULT_SUBSCRIPTION
from raftq.errors import InvalidArgument, UnsupportedVersion
from raftq.sim.checks.feature_coverage import SEEKS
from raftq.sim.checks.replicated_log import ViolationError
from raftq.sim.deployment.sim_cluster import SimCluster
from raftq.sim.workloads.main_workload import EXPECTED_OF_CONSUMERS
from raftq.sim.workloads.side_load import SideLoad

QUEUE: Final = "rewound"
BILLING: Final = "billing"
_PARTITIONS: Final = 2
_ORDERS: Final[tuple[dict[str, Any], ...]] = (
    {"ordering": "key"},
    {"ordering": "key"},
    {"ordering": "key", "priorities": 2},
    {"ordering": "key", "fair": True},
    {"ordering": "arrival"},
    {"ordering": "arrival", "priorities": 3},
)
_KEYS: Final = (b"ada", b"bob", b"cy", b"dee", b"eve")
_SEND_PAUSE_SECONDS: Final = 4.0
_SEEK_PAUSE_SECONDS: Final = 8.0
_WORK_SECONDS: Final = 0.6
_QUIET_SECONDS: Final = 60.0
"""Far more than the visibility timeout of a lost delivery, and the longest delay."""


class SeekLoad(SideLoad):
    """`BILLING` seeks, and "default" must not notice."""

    name = SEEKS
    queues = (QUEUE,)

    def __init__(self, cluster: SimCluster, choose: random.Random, *, has_filter: bool) -> None:
        super().__init__(cluster, choose)
        self._filter = {"is_billed": True} if has_filter else None
        self._numbers = itertools.count()
        self._lasting: set[bytes] = set()
        """The confirmed messages without a time to live that `BILLING` wants."""
        self._calls = 0

    async def start(self) -> None:
        self._process, self._client = self._connect(timeout=10.0)
        await self._process.spawn(self._create())
        self._spawn(self._process, self._repeat(self._send, _SEND_PAUSE_SECONDS))
        self._spawn(self._process, self._repeat(self._seek_anywhere, _SEEK_PAUSE_SECONDS))
        self._spawn(self._process, self._repeat(partial(self._consume, DEFAULT_SUBSCRIPTION), _SEND_PAUSE_SECONDS))
        for _ in range(2):
            self._spawn(self._process, self._repeat(partial(self._consume, BILLING), _WORK_SECONDS))

    async def _create(self) -> None:
        options: dict[str, Any] = self._choose.choice(_ORDERS) | {
            "visibility_timeout": 3,
            "delivery_limit": 3,
            "backoff": 0.2,
        }
        queue = await self._client.create_queue(QUEUE, retain="log", partitions=_PARTITIONS, **options)
        self._queue_id = queue.id
        self._priorities = options.get("priorities", 1)
        await self._client.subscribe(QUEUE, BILLING, filter=self._filter)

    async def _send(self) -> None:
        bodies = [b"%d" % next(self._numbers) for _ in range(self._choose.randint(1, 4))]
        options: dict[str, Any] = self._choose.choice(({}, {}, {}, {"delay": 3.0}, {"ttl": 4.0}))
        if self._priorities > 1:
            options["priority"] = self._choose.randrange(self._priorities)
        keys = self._choose.choices(_KEYS, k=len(bodies))
        wanted = bodies
        if self._filter is not None:
            wanted = [body for body in bodies if self._choose.randrange(3)]
            options["headers"] = [{"is_billed": body in wanted} for body in bodies]
        await self._client.send_many(QUEUE, bodies, keys=keys, acks="quorum", **options)
        if "ttl" not in options:
            self._lasting.update(wanted)

    async def _consume(self, subscription: str) -> None:
        """Hold some messages for a while, so that seeks find them in flight."""
        messages = await self._client.receive(QUEUE, subscription=subscription, max_messages=8, wait=2)
        if not messages:
            return
        if subscription == BILLING and not self._choose.randrange(6):
            await self._seek_anywhere()
        await asyncio.sleep(self._choose.random() * _WORK_SECONDS)
        if subscription == BILLING and not self._choose.randrange(5):
            await self._client.nack(messages, reject=not self._choose.randrange(2))
        else:
            await self._client.ack(messages)

    async def _seek_anywhere(self) -> None:
        number = self._choose.randrange(_PARTITIONS)
        model = self._cluster.monitor.locations.partitions_of(self._queue_id)[number]
        position = f"{number}/{self._choose.randint(0, model.next_offset)}"
        try:
            await self._seek(self._choose.choice(("earliest", "latest", "3s", "10s", position)))
        except UnsupportedVersion:
            return
        except InvalidArgument as error:
            # Its reply was lost, and another seek came before its retry.
            if error.outcome != "unknown":
                raise

    async def _seek(self, to: str) -> None:
        self._calls += 1
        before = max(self._revisions().values())
        result = await self._client.seek(QUEUE, BILLING, to=to, force=True)
        self.counters["seeks"] += 1
        self.counters["messages repeated"] += result.repeated
        revisions = self._revisions()
        if behind := [number for number in result.offsets if revisions[number] <= before]:
            raise ViolationError(f"a confirmed seek has not reached the partitions {behind} of {QUEUE!r}")
        if max(revisions.values()) > self._calls:
            raise ViolationError(f"{self._calls} calls have moved {BILLING} {max(revisions.values())} times")

    def _revisions(self) -> dict[int, int]:
        models = self._cluster.monitor.locations.partitions_of(self._queue_id)
        return {number: model.subscriptions[BILLING].seek_revision for number, model in models.items()}

    async def _check_end(self) -> None:
        await self._process.spawn(self._replay())

    async def _replay(self) -> None:
        try:
            await self._seek("earliest")
        except UnsupportedVersion:
            return
        missing = set(self._lasting)
        with suppress(TimeoutError):
            async with asyncio.timeout(_QUIET_SECONDS):
                while missing:
                    with suppress(*EXPECTED_OF_CONSUMERS):
                        messages = await self._client.receive(QUEUE, subscription=BILLING, max_messages=100, wait=2)
                        missing -= {each.body for each in messages}
                        await self._client.ack(messages)
        if missing:
            raise ViolationError(f"after a seek to the earliest message, {BILLING} has not got {sorted(missing)[:9]}")
