"""Scripted simulator scenarios in which nodes miss compactions in turn, and then a disk is lost.

One client builds up a backlog that nobody consumes, beside a busy queue that makes the replicas compact.
After the lost disk, the survivors must deliver the whole backlog before the node is replaced.
"""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from functools import partial
from operator import attrgetter
from typing import Any, Final, NamedTuple, TypeVar
from unittest import mock

from raftq.base.ids import METADATA_GROUP, GroupId, Index
from raftq.base.limits import KIB, SECOND
from raftq.broker.metadata import MetadataMachine
from raftq.client.client import AsyncClient
from raftq.log.host.snapshots import truncation
from raftq.log.host.tuning import Tuning
from raftq.log.storage.disk_space import Sizes
from raftq.sim.checks.replicated_log import ViolationError
from raftq.sim.checks.stored_messages import check_stored
from raftq.sim.deployment.sim_cluster import RESERVE_BYTES, SimCluster
from raftq.sim.environment.entropy import generator
from raftq.sim.final_checks import has_converged
from raftq.sim.operators.reshaping import retry_change
from raftq.sim.scenario import ScenarioDriver
from raftq.sim.simulation import SimResult, simulation, violations_of, wait_until
from raftq.sim.workloads.side_load import watched

BACKLOG: Final = "backlog"
BUSY: Final = "busy"
BUSY_BODY_BYTES: Final = 8 * KIB
BUSY_ROUNDS_MAX: Final = 40
SCENARIO_SECONDS_MAX: Final = 120
SERVE_SECONDS_MAX: Final = 15
CONVERGE_SECONDS_MAX: Final = 30
LOSS_SECONDS: Final = (0.002, 0.02, 0.2, 1.0)
"""The longest time from the last node's return to the loss of a disk."""
REPAIR_STALL_SECONDS: Final = 2.0

_SEGMENTS: Final = Sizes(segment_bytes_first=16 * KIB, segment_bytes_max=16 * KIB, reserve_bytes=RESERVE_BYTES)
_TUNING: Final = Tuning(snapshot_entries=10, retention_us=SECOND // 10, sizes=_SEGMENTS)

_Result = TypeVar("_Result")


class OutageStage:
    """A cluster of three nodes, its only client, and the steps that the scenarios share."""

    def __init__(self, cluster: SimCluster, driver: ScenarioDriver) -> None:
        self.cluster = cluster
        self.driver = driver
        self.sent = 0
        self._waiting: set[bytes] = set()
        self._process, outside = cluster.machine("c1").start()
        self.client = self._process.call(AsyncClient, cluster.url, outside=outside)

    async def call(self, call: Coroutine[Any, Any, _Result]) -> _Result:
        """Run a call of the client in its process."""
        return await self._process.spawn(call)

    async def begin(self) -> None:
        create = partial(self.client.create_queue, partitions=1, audit_retention=0)
        await self.call(create(BACKLOG))
        await self.call(create(BUSY, colocate_with=BACKLOG))
        await self.send(5)

    @property
    def group(self) -> GroupId:
        """The group that has both queues."""
        newest = max(self.cluster.replicas(METADATA_GROUP).values(), key=attrgetter("applied_index"))
        assert isinstance(newest.machine, MetadataMachine)
        queue = newest.machine.queue_by_name(BACKLOG)
        assert queue is not None
        return queue.groups[0]

    async def roles(self) -> list[str]:
        """The group's leader, and then the other nodes in random order."""
        leader = await self.driver.leader(self.group)
        return [leader, *self.driver.others(leader)]

    async def send(self, count: int) -> None:
        """Add messages to the backlog, each in an entry of its own."""
        for _ in range(count):
            self.sent += 1
            body = b"message %d" % self.sent
            await self.call(self.client.send(BACKLOG, body))
            self._waiting.add(body)

    async def consume(self) -> None:
        """Receive and acknowledge the whole backlog. Raises: ViolationError."""
        try:
            async with asyncio.timeout(SERVE_SECONDS_MAX):
                while self._waiting:
                    self._waiting.difference_update(await self.call(self._settle(BACKLOG)))
        except TimeoutError:
            raise ViolationError(f"the running nodes do not serve {len(self._waiting)} acknowledged messages") from None

    async def _settle(self, queue: str) -> list[bytes]:
        messages = await self.client.receive(queue, max_messages=100, wait=1)
        if messages:
            await self.client.ack(messages)
        return [message.body for message in messages]

    async def compact(self, is_left_behind: Callable[[], bool]) -> None:
        """Keep the group busy until it has compacted the entries that a stopped node needs next."""
        for _ in range(BUSY_ROUNDS_MAX):
            if is_left_behind():
                return
            await self.call(self.client.send(BUSY, self.driver.choose.randbytes(BUSY_BODY_BYTES)))
            await self.call(self._settle(BUSY))
            await self.driver.pause(0.03, 0.05)

    def stop(self, node: str) -> Callable[[], bool]:
        """Kill the node or cut its power. Return a function that tells whether it will need a snapshot."""
        is_left_behind = self.cluster.watch_compaction(node, self.group)
        self.driver.choose.choice((self.driver.kill, self.driver.power_loss))(node)
        return is_left_behind

    async def return_unrepaired(self, node: str, *, writes_kept_files: bool = False) -> None:
        """Restart a node and let it follow again, but keep what it fetches from reaching its disk."""
        self.driver.stall(node, SCENARIO_SECONDS_MAX, where="/patch-")
        if not writes_kept_files:
            self.driver.stall(node, SCENARIO_SECONDS_MAX, where=".kept")
        self.driver.restart(node)
        await self.driver.pause(0.5, 0.6)

    async def lose_disk(self, node: str) -> None:
        """Destroy a node, demand the backlog from the others, and only then replace it."""
        self.driver.kill(node)
        self.cluster.loop.record("loses its disk", node)
        self.cluster.machine(node).disk.lose_all()
        await self.consume()
        await self.send(2)
        self.driver.restart(node)
        await self.driver.replace(node)

    async def lose_disk_before_repairs(self, node: str) -> None:
        """Like `lose_disk`, but the others restart, which ends their stalled writes."""
        survivors = self.driver.others(node)
        self.driver.power_loss(*survivors)
        self.cluster.loop.call_after(1, self.driver.restart, *survivors)
        await self.lose_disk(node)


Step = Callable[[OutageStage], Awaitable[None]]


class OutagePlan(NamedTuple):
    """A scenario, and the cluster that it runs on."""

    scenario: Step
    is_passing: bool = False
    """Whether the log is truncated past the backlog, which then goes to kept files.

    Otherwise that is never worthwhile, and compaction can only pack the log after the backlog's start.
    """
    groups: int = 1


def run_outages(seed: int, plan: OutagePlan, *, table: bool = False) -> SimResult:
    """Run one seed of a scenario, which varies its order of nodes and its timing."""
    choose = truncation.choose_passing_point if plan.is_passing else lambda *_, **__: Index(0)
    with (
        mock.patch.object(truncation, "choose_passing_point", choose),
        simulation(seed, table=table, small_cache=True, short_pins=True) as loop,
    ):
        cluster = SimCluster(loop, seed, nodes=3, clients=1, groups=plan.groups, tuning=_TUNING)
        cluster.monitor.redundancy.delay_us = 0
        cluster.start()
        stage = OutageStage(cluster, ScenarioDriver(cluster, generator(seed, "stage")))

        async def play() -> None:
            await stage.begin()
            await plan.scenario(stage)

        def work() -> None:
            task = watched(loop.create_task(play()))
            wait_until(loop, "the scenario to end", SCENARIO_SECONDS_MAX, task.done)
            cluster.end_stalls()
            wait_until(loop, "equal replicas", CONVERGE_SECONDS_MAX, lambda: has_converged(cluster))
            for group, model in cluster.monitor.models.items():
                check_stored(cluster.replicas(group), model)

        monitor = cluster.monitor
        violations = violations_of(loop, work, monitor.violations)
        counters = {"operations": stage.sent, **monitor.kept.counters, **monitor.redundancy.counters}
        return SimResult.of(loop, seed, 3, violations, counters)


async def _roll(stage: OutageStage, during: Step | None = None) -> None:
    """Two nodes miss a compaction in turn, and at some moment afterwards the third loses its disk."""
    driver = stage.driver
    *away, last = driver.choose.sample(stage.cluster.hosts_of(stage.group), 3)
    for node in away:
        is_left_behind = stage.stop(node)
        if during is not None:
            await during(stage)
        await stage.send(5)
        await stage.compact(is_left_behind)
        driver.stall(node, driver.choose.random() * REPAIR_STALL_SECONDS, times=1, where="/patch-")
        driver.restart(node)
        await driver.pause(0.0, driver.choose.choice(LOSS_SECONDS))
    await stage.lose_disk(last)


async def outages_roll(stage: OutageStage) -> None:
    """The outages cross packing, or with `is_passing` a truncation past the backlog."""
    await _roll(stage)


async def outages_cross_truncations(stage: OutageStage) -> None:
    """The old backlog is consumed during each outage, so the log is truncated up to the new one."""
    await _roll(stage, OutageStage.consume)


async def outages_cross_partition_moves(stage: OutageStage) -> None:
    """During each outage, the backlog moves to the other group."""

    async def move(stage: OutageStage) -> None:
        target = 2 if stage.group == 1 else 1
        await stage.call(stage.client.cluster.move_partition(BACKLOG, 0, target))

    await _roll(stage, move)


async def outages_cross_replica_move(stage: OutageStage) -> None:
    """A node that has missed a compaction is still fetching while another's replica moves to a new node."""
    cluster, driver = stage.cluster, stage.driver
    drained, away, last = driver.others()
    cluster.add_node()
    while cluster.joining:
        await driver.pause(0.05, 0.05)
    is_left_behind = stage.stop(away)
    await stage.send(5)
    await stage.compact(is_left_behind)
    driver.stall(away, REPAIR_STALL_SECONDS, times=1, where="/patch-")
    driver.restart(away)
    await driver.pause(0.5, 1.0)
    await stage.call(retry_change(partial(stage.client.cluster.drain, drained)))
    await driver.pause(0.0, 2 * driver.choose.choice(LOSS_SECONDS))
    await stage.lose_disk(last)


async def outages_follow_replacement(stage: OutageStage) -> None:
    """A node is replaced, and so has only what it has fetched. Then the outages begin."""
    node = stage.driver.others()[0]
    await stage.compact(stage.cluster.watch_compaction(node, stage.group))
    stage.driver.lose_disk(node)
    await stage.driver.replace(node)
    await stage.driver.replaced()
    await _roll(stage)


async def survivors_lack_different_stretches(stage: OutageStage) -> None:
    """Each follower lacks what was sent during its outage, and the leader's disk is lost."""
    leader, *followers = await stage.roles()
    for node in followers:
        is_left_behind = stage.stop(node)
        await stage.send(5)
        await stage.compact(is_left_behind)
        await stage.return_unrepaired(node)
    await stage.lose_disk_before_repairs(leader)


async def follower_misses_commit(stage: OutageStage) -> None:
    """The last copy of a message is on a follower that never learned of its commit, and installs a snapshot."""
    leader, uninformed, absent = await stage.roles()
    is_left_behind = stage.stop(absent)
    await stage.compact(is_left_behind)
    await stage.driver.pause(0.5, 0.6)
    # The absent node will get a snapshot that covers the message, and not its entry.
    stage.cluster.replicas(stage.group)[leader].snapshotter.take_soon()
    is_left_behind = stage.cluster.watch_compaction(uninformed, stage.group)
    stage.cluster.monitor.on_commit.append(lambda *_: stage.driver.block(leader, uninformed))
    await stage.send(1)
    stage.cluster.monitor.on_commit.pop()
    stage.driver.power_loss(uninformed)
    stage.driver.reconnect(leader, uninformed)
    await stage.return_unrepaired(absent)
    await stage.compact(is_left_behind)
    await stage.return_unrepaired(uninformed, writes_kept_files=True)
    await stage.lose_disk_before_repairs(leader)


OUTAGE_PLANS: Final = {
    "packing": OutagePlan(outages_roll),
    "truncation": OutagePlan(outages_cross_truncations),
    "passing": OutagePlan(outages_roll, is_passing=True),
    "partition moves": OutagePlan(outages_cross_partition_moves, groups=2),
    "replica move": OutagePlan(outages_cross_replica_move, is_passing=True),
    "replacement": OutagePlan(outages_follow_replacement, is_passing=True),
    "different stretches": OutagePlan(survivors_lack_different_stretches),
    "different stretches, passing": OutagePlan(survivors_lack_different_stretches, is_passing=True),
    "unknown commit": OutagePlan(follower_misses_commit),
    "unknown commit, passing": OutagePlan(follower_misses_commit, is_passing=True),
}
