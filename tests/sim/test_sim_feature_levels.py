"""Feature level activation and producer eviction, with real nodes and clients in virtual time."""

import asyncio

import pytest

from raftq.base.limits import FEATURE_LEVEL, LOWEST_LIVE_LEVEL, SECOND
from raftq.broker.queue.commands.layout import ACTIVATE_LEVEL
from raftq.broker.queue.machine import QueueMachine
from raftq.client.client import AsyncClient
from raftq.errors import SessionExpired
from raftq.log.host import identity as identities
from raftq.sim.deployment.sim_cluster import SimCluster
from raftq.sim.environment.virtual_loop import SimLoop
from raftq.sim.simulation import simulate
from raftq.sim.workloads import main_workload


@pytest.fixture
def cluster():
    with SimLoop(seed=1) as loop:
        yield SimCluster(loop, 1, nodes=3, clients=2, groups=1)


def run(cluster, work, host="c1"):
    """Runs `work(connect)` in a client process, where `connect()` makes a client."""
    process, environment = cluster.machine(host).start()
    results = []

    async def main():
        results.append(await work(lambda: AsyncClient(cluster.url, outside=environment)))

    process.spawn(main())
    cluster.loop.run_until_true(lambda: bool(results), limit=60 * SECOND)
    cluster.machine(host).kill()
    return results[0]


def create(cluster, name="q", **options):
    async def work(connect):
        async with connect() as client:
            await client.create_queue(name, **options)
            return await client.status()

    return run(cluster, work)


def levels(cluster, node):
    host = cluster.servers[node].host
    agreed = host.identity.level
    return {agreed, *(group.machine.level for group in host.groups.values())}


def restart_upgraded(cluster, node):
    cluster.kill(node)
    cluster.held_back.discard(node)
    cluster.restart(node)


def test_activation_is_the_first_command_of_every_new_group(cluster, monkeypatch):
    at_level_1, apply = [], QueueMachine.apply

    def watched(machine, meta, header, body):
        if machine.level == 1:
            at_level_1.append(header[0])
        return apply(machine, meta, header, body)

    monkeypatch.setattr(QueueMachine, "apply", watched)
    cluster.start()
    assert create(cluster)["feature_level"] == FEATURE_LEVEL
    create(cluster, "later", dedicated=True)
    cluster.loop.run_for(SECOND)
    assert at_level_1 == [ACTIVATE_LEVEL] * 6


def test_a_member_that_is_old_or_down_holds_the_level(cluster):
    cluster.held_back.add("n3")
    cluster.start()
    assert [node["max_feature_level"] for node in create(cluster)["nodes"]] == [
        FEATURE_LEVEL,
        FEATURE_LEVEL,
        LOWEST_LIVE_LEVEL,
    ]
    cluster.kill("n3")
    cluster.loop.run_for(3 * SECOND)
    assert levels(cluster, "n1") == levels(cluster, "n2") == {LOWEST_LIVE_LEVEL}
    cluster.held_back.clear()
    cluster.restart("n3")
    cluster.loop.run_for(4 * SECOND)
    assert all(levels(cluster, node) == {FEATURE_LEVEL} for node in cluster.nodes)


def test_a_node_that_cannot_store_the_level_gets_none_of_its_entries(cluster, monkeypatch):
    cluster.held_back.add("n3")
    cluster.start()
    create(cluster)
    save = identities.save

    def fails_on_n2(disk, identity):
        if identity.name == "n2":
            raise OSError("no space left")
        save(disk, identity)

    monkeypatch.setattr(identities, "save", fails_on_n2)
    restart_upgraded(cluster, "n3")
    cluster.loop.run_for(4 * SECOND)
    assert [levels(cluster, node) for node in cluster.nodes] == [{FEATURE_LEVEL}, {LOWEST_LIVE_LEVEL}, {FEATURE_LEVEL}]
    monkeypatch.undo()
    cluster.loop.run_for(3 * SECOND)
    assert levels(cluster, "n2") == {FEATURE_LEVEL}


def test_a_replacement_node_joins_only_if_it_supports_the_level(cluster):
    cluster.start()
    create(cluster)
    cluster.held_back.add("n2")
    cluster.replace_disk("n2")
    cluster.loop.run_for(3 * SECOND)
    assert f"needs feature level {FEATURE_LEVEL}" in cluster.servers["n2"].host.bootstrap_state.problem
    restart_upgraded(cluster, "n2")
    cluster.loop.run_until_true(lambda: cluster.operator.is_done, limit=30 * SECOND)
    assert levels(cluster, "n2") == {FEATURE_LEVEL}


@pytest.fixture
def crowded(cluster, monkeypatch):
    monkeypatch.setattr("raftq.broker.queue.state.group.MAX_UNNAMED_PRODUCERS", 3)
    cluster.start()
    create(cluster)
    return cluster


async def one_client_each(connect, **options):
    for _ in range(8):
        async with connect() as client:
            await client.send("q", b"request", **options)


async def bodies(connect):
    async with connect() as client:
        return [message.body for message in await client.receive("q", max_messages=100)]


@pytest.mark.parametrize("timestamp", [None, 1e9, 4e9])
def test_short_lived_clients_and_an_evicted_one_all_publish(crowded, timestamp):
    async def work(connect):
        async with connect() as steady:
            for _ in range(3):
                await steady.send("q", b"steady")
                await one_client_each(connect, timestamp=timestamp)
        return await bodies(connect)

    assert run(crowded, work) == ([b"steady"] + [b"request"] * 8) * 3
    for replica in crowded.replicas(1).values():
        assert replica.machine.describe(1, 0).producers == 3


def test_a_retry_after_eviction_has_an_unknown_outcome_and_is_stored_once(crowded):
    errors = []
    process, environment = crowded.machine("c2").start()

    async def loses_its_response():
        async with AsyncClient(crowded.url, outside=environment) as client:
            await client.receive("q")  # Connects to the leader.
            async with client.producer("q") as producer:
                for node in crowded.nodes:
                    crowded.fabric.block(node, "c2")
                (error,) = await asyncio.gather(producer.send(b"once"), return_exceptions=True)
                await producer.send(b"next")
        errors.append(error)

    process.spawn(loses_its_response())
    crowded.loop.run_for(2 * SECOND)
    run(crowded, one_client_each)
    for node in crowded.nodes:
        crowded.fabric.reset_connections(node, "c2")
        crowded.fabric.unblock(node, "c2")
    crowded.loop.run_until_true(lambda: bool(errors), limit=30 * SECOND)
    assert (type(errors[0]), errors[0].outcome) == (SessionExpired, "unknown")
    assert run(crowded, bodies) == [b"once", *[b"request"] * 8, b"next"]


@pytest.mark.soak
@pytest.mark.parametrize("seed", range(50, 62))
def test_constant_eviction_under_faults_neither_loses_nor_duplicates(seed, monkeypatch):
    monkeypatch.setattr("raftq.broker.queue.state.group.MAX_UNNAMED_PRODUCERS", 2 + seed % 3)
    monkeypatch.setattr(main_workload, "EXPECTED", (*main_workload.EXPECTED, SessionExpired))
    assert simulate(seed, seconds=12, operations=600).violations == ()
