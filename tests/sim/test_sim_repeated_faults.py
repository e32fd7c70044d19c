"""Earlier freezes and isolations do not slow the next failover."""

import asyncio
from contextlib import contextmanager

import pytest

from raftq import AsyncClient
from raftq.limits import SECOND
from raftq.sim.deployment.cluster import SimCluster
from raftq.sim.environment.loop import SimLoop
from raftq.sim.faults.mutations import planted

pytestmark = pytest.mark.simulation

FAILOVER_SECONDS = 1.0


@contextmanager
def sending():
    """A cluster under light load, and the durations of the sends."""

    async def send():
        client = AsyncClient(cluster.url, outside=environment)
        await client.create_queue("jobs")
        while True:
            began = loop.time()
            await client.send("jobs", b"x")
            durations.append(loop.time() - began)
            await asyncio.sleep(0.15)

    with SimLoop(seed=1) as loop:
        cluster, durations = SimCluster(loop, 1, nodes=3, clients=1, groups=1), []
        cluster.start()
        process, environment = cluster.machine("c1").start()
        task = process.spawn(send())
        loop.run_for(3 * SECOND)
        yield cluster, durations
        assert not task.done()


def freeze(cluster, node, seconds, *, then=1.0):
    cluster.pause(node)
    cluster.loop.run_for(round(seconds * SECOND))
    cluster.resume(node)
    cluster.loop.run_for(round(then * SECOND))


def isolate(cluster, node, seconds):
    cluster.fabric.partition([node], [each for each in (*cluster.nodes, "c1") if each != node])
    cluster.loop.run_for(round(seconds * SECOND))
    cluster.fabric.heal()
    cluster.loop.run_for(SECOND)


@pytest.mark.parametrize(("between", "bugs"), [(1, []), (0.2, []), (1, ["own_pause_blames_peers"])])
def test_a_follower_freezes_and_then_the_leader_hangs(between, bugs):
    with planted(*bugs), sending() as (cluster, durations):
        follower = next(each for each in cluster.nodes if each != cluster.leader())
        for _ in range(3):
            freeze(cluster, follower, 3, then=between)
        cluster.loop.run_for(3 * SECOND)
        freeze(cluster, cluster.leader(), 3)
    assert (max(durations) > FAILOVER_SECONDS) == bool(bugs)


@pytest.mark.parametrize(
    ("lengths", "bugs"),
    [((4.4, 2, 2.7), []), ((0.7, 0.9, 1.2), []), ((2, 2, 2), ["failures_pass_for_slowness"])],
)
def test_twelve_leaders_fail_a_second_apart(lengths, bugs):
    with planted(*bugs), sending() as (cluster, durations):
        faults = (isolate, isolate, freeze, freeze) * 3
        for fault, seconds in zip(faults, lengths * 4, strict=True):
            fault(cluster, cluster.leader() or "n1", seconds)
    assert (max(durations) > FAILOVER_SECONDS) == bool(bugs)
