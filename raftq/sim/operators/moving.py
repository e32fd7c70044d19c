"""A simulated operator who moves partitions between Raft groups during a run.

It cancels some moves, and crashes nodes just after a move's steps.
"""

import asyncio
import random
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from raftq.base.ids import METADATA_GROUP
from raftq.base.wire import operations as ops
from raftq.broker.queue.machine import QueueMachine
from raftq.broker.server import Node
from raftq.client.client import AsyncClient
from raftq.errors import InvalidArgument, QueueNotFound, RaftqError, UnsupportedVersion
from raftq.sim.deployment.cluster import SimCluster
from raftq.sim.environment.loop import MICROS

CRASHES_MAX: Final = 4
CRASH_ONE_IN: Final = 40
CANCEL_ONE_IN: Final = 4
POLL_US: Final = 2_000
PAUSE_SECONDS: Final = (0.01, 0.1, 0.5, 1.5)
CANCEL_SECONDS: Final = (0.001, 0.02, 0.1, 1.0)
"""The longest time between a move's start and its cancellation."""


class PartitionShuffler:
    """Starts moves without waiting for earlier ones, of any queue, even one that is being deleted."""

    def __init__(self, cluster: SimCluster, choose: random.Random, crash: Callable[[str], bool]) -> None:
        self.counters: Counter[str] = Counter()
        self._cluster = cluster
        self._choose = choose
        self._crash = crash
        self._until = 0
        self._is_busy = False
        self._stages: dict[str, object] = {}
        self._applied = 0
        """The entries that all replicas had applied at the last poll. Only an entry changes a stage."""

    @property
    def is_done(self) -> bool:
        return not self._is_busy

    @property
    def crashes(self) -> int:
        return self.counters["crashes in moves"]

    def begin(self, seconds: float) -> None:
        """Start moves for this long."""
        self._until, self._is_busy = self._cluster.loop.now + int(seconds * MICROS), True
        process, environment = self._cluster.add_machine("shuffler").start()
        process.spawn(self._work(lambda: AsyncClient(self._cluster.url, outside=environment)))
        self._poll_steps()

    async def _work(self, connect: Callable[[], AsyncClient]) -> None:
        client = connect()
        while self._cluster.loop.now < self._until:
            await asyncio.sleep(self._choose.random() * self._choose.choice(PAUSE_SECONDS))
            try:
                with suppress(InvalidArgument, QueueNotFound, UnsupportedVersion):
                    await self._move(client)
            except RaftqError as error:
                if not error.retriable:
                    raise
        self._is_busy = False
        await client.close()

    async def _move(self, client: AsyncClient) -> None:
        choose, call = self._choose, client._call  # noqa: SLF001
        known = [each.metadata.machine for each in self._cluster.servers.values()]
        metadata = choose.choice(known) if known else None
        if metadata is None or not metadata.queues():
            return
        queue = choose.choice(metadata.queues())
        partition = choose.randrange(len(queue.groups))
        others = [each.group for each in metadata.groups() if each.group != queue.groups[partition]]
        target = choose.choice([each for each in others if each != METADATA_GROUP])
        fields = ops.MOVE_PARTITION(name=queue.name, partition=partition, group=target)
        if (started := (await call(fields))["move"]) is None:
            return
        self.counters["moves"] += 1
        if not choose.randrange(CANCEL_ONE_IN):
            await asyncio.sleep(choose.random() * choose.choice(CANCEL_SECONDS))
            ended = await call(ops.END_MOVE(move=started["move"], switch=False))
            self.counters["moves cancelled"] += ended["move"]["phase"] == "cancelled"

    def _poll_steps(self) -> None:
        """Occasionally crash a node right after it has applied a step of a move."""
        applied = self._cluster.monitor.entries_applied
        servers = self._cluster.servers if applied != self._applied else {}
        self._applied = applied
        for name, server in list(servers.items()):
            before, self._stages[name] = self._stages.get(name), _stages(server)
            is_step = before is not None and before != self._stages[name]
            is_drawn = is_step and self.crashes < CRASHES_MAX and not self._choose.randrange(CRASH_ONE_IN)
            if is_drawn and self._crash(name):
                self.counters["crashes in moves"] += 1
        if self._is_busy:
            self._cluster.loop.call_after(POLL_US, self._poll_steps)


def _stages(server: Node) -> object:
    """The progress of moves in the groups that the node leads."""
    leading = [group for group in server.host.groups.values() if group.leading]
    transits = [
        (each.move, each.phase, each.copied, each.size)
        for group in leading
        if isinstance(group.machine, QueueMachine)
        for each in group.machine.transits.values()
    ]
    decides = any(group.group == METADATA_GROUP for group in leading)
    metadata = server.metadata.machine if decides else None
    return transits, metadata and metadata.partition_moves()[-3:]
