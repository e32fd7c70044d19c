"""Earlier freezes and isolations do not slow the next failover."""

import asyncio
from contextlib import contextmanager

import pytest

from raftq import AsyncClient
from raftq.base.limits import REQUEUE_DELAY_US, SECOND
from raftq.sim.deployment.sim_cluster import SimCluster
from raftq.sim.environment.tcp_stream import SimSlowLink
from raftq.sim.environment.virtual_loop import SimLoop
from raftq.sim.faults.mutations import planted

pytestmark = pytest.mark.simulation

FAILOVER_SECONDS = 1.0


@contextmanager
def sending(clients=1):
    """A cluster under light load, and the durations of the sends."""

    async def send():
        client = AsyncClient(cluster.url, outside=environment)
        await client.create_queue("jobs", backoff=None)
        while True:
            began = loop.time()
            await client.send("jobs", b"x")
            durations.append(loop.time() - began)
            await asyncio.sleep(0.15)

    with SimLoop(seed=1) as loop:
        cluster, durations = SimCluster(loop, 1, nodes=3, clients=clients, groups=1), []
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


def flap(cluster, node, seconds):
    cluster.fabric.partition([node], [each for each in cluster.nodes if each != node])
    cluster.loop.run_for(seconds * SECOND)
    cluster.fabric.heal()
    while len(cluster.servers[node].host.links.up()) < 2:
        cluster.loop.run_for(SECOND // 20)
    cluster.loop.run_for(SECOND // 4)


def sync_slowly(cluster, node, seconds):
    for sync in (SECOND, 0):
        cluster.machine(node).disk.slow_down(sync, lambda _: None)
        cluster.loop.run_for(seconds * SECOND)


@pytest.mark.parametrize(("fault", "seconds"), [(flap, 2), (sync_slowly, 3)])
def test_a_follower_that_expects_pauses_holds_up_no_failover(fault, seconds):
    with sending() as (cluster, durations):
        follower = next(each for each in cluster.nodes if each != cluster.leader())
        for _ in range(3):
            fault(cluster, follower, seconds)
        freeze(cluster, cluster.leader(), 3)
    assert max(durations) < FAILOVER_SECONDS


def test_a_distant_follower_does_not_delay_the_messages_of_a_dead_consumer():
    def receive():
        process, environment = cluster.machine("c2").start()
        client = process.call(AsyncClient, cluster.url, outside=environment)
        task = process.spawn(client.receive("jobs"))
        cluster.loop.run_for(5 * SECOND)
        return client, task.result()[0]

    with sending(clients=2) as (cluster, _):
        _client, held = receive()
        follower = next(each for each in cluster.nodes if each != cluster.leader())
        cluster.fabric.lines[follower, cluster.leader()] = SimSlowLink(
            delay_us=SECOND // 2, bytes_per_second=10**9, buffer_bytes=10**6
        )
        cluster.loop.run_for(5 * SECOND)
        cluster.machine("c2").kill()
        cluster.loop.run_for(REQUEUE_DELAY_US + SECOND // 5)
        assert receive()[1].offset == held.offset


@pytest.mark.parametrize(
    ("lengths", "bugs"), [((4.4, 2, 2.7), []), ((0.7, 0.9, 1.2), []), ((2, 2, 2), ["failures_pass_for_slowness"])]
)
def test_twelve_leaders_fail_a_second_apart(lengths, bugs):
    with planted(*bugs), sending() as (cluster, durations):
        faults = (isolate, isolate, freeze, freeze) * 3
        for fault, seconds in zip(faults, lengths * 4, strict=True):
            fault(cluster, cluster.leader() or "n1", seconds)
    *_, second_longest, longest = sorted(durations)
    assert (second_longest > FAILOVER_SECONDS) == bool(bugs)  # One of so many can take longer by chance.
    assert bugs or longest < 1.5 * FAILOVER_SECONDS
