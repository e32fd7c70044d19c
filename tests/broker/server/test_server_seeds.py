"""Nodes that start with --seeds: founding, joining, lost volumes and changing lists."""

import asyncio
import random
from dataclasses import replace

import pytest
from support.server_world import SHORT_LOGS
from support.waiting import until_async

from raftq.cli.cluster.cluster_status import waiting_replacements
from raftq.embedded.address import PEER_PORT
from raftq.embedded.readiness import not_ready
from raftq.log.host import Member
from raftq.sim.environment.sim_network import SimNetwork
from raftq.sim.environment.virtual_loop import SimLoop
from raftq.sim.operators.site import SimSite

THREE = ("n1", "n2", "n3")
FIVE = (*THREE, "n4", "n5")
MESSAGES = 20


async def fill(client):
    await client.create_queue("q", partitions=6)
    for number in range(MESSAGES):
        await client.send("q", b"%d" % number, key=b"%d" % number)


def play(scenario, hosts=THREE, *, seed=1, **options):
    """Runs `scenario(site)` on a new cluster that has messages in all groups."""
    loop = SimLoop(seed=seed)
    site = SimSite(loop, seed, SHORT_LOGS)

    async def whole():
        if hosts:
            site.list_seeds(hosts, **options)
            site.start(*hosts)
            await ready(site)
            await site.call("the messages", fill)
        await scenario(site)

    try:
        task = loop.create_task(whole())
        loop.run_until_true(task.done, limit=900_000_000)
        task.result()
    finally:
        loop.close()


async def ready(site, *hosts):
    hosts = hosts or site.nodes
    await site.until(f"{hosts}", lambda: all(h in site.servers and not not_ready(site.servers[h]) for h in hosts))


def identity(site, host):
    return site.servers[host].host.identity


def lose_volumes(site, *hosts):
    site.kill(*hosts)
    for host in hosts:
        site.restore(host, {})
    site.start(*hosts)


async def assert_stay_empty(site, *hosts):
    await asyncio.sleep(12)
    for host in hosts:
        assert identity(site, host).state == "empty"
        assert not site.servers[host].host.groups


async def assert_intact(site):
    async def receive_all(client):
        bodies = set()
        while len(bodies) < MESSAGES:
            bodies |= {bytes(each.body) for each in await client.receive("q", wait=1)}
        return bodies

    expected = {b"%d" % number for number in range(MESSAGES)}
    await ready(site)
    assert len({identity(site, host).cluster for host in site.nodes}) == 1
    assert await site.call("the messages", receive_all) == expected


async def status_of(site, host):
    return await site.call("the status", lambda client: client.status(), [host])


async def roll(site, *hosts):
    for host in hosts:
        await site.stop(host)
        site.start(host)
        await ready(site, host)


@pytest.fixture
def dns(monkeypatch):
    """Records that override a host's own: another host, or None if the name does not resolve."""
    records, connect = {}, SimNetwork.connect

    async def resolving(self, host, port, factory):
        if (found := records.get(host, host)) is None:
            raise OSError("Name or service not known")
        await connect(self, found, port, factory)

    monkeypatch.setattr(SimNetwork, "connect", resolving)
    return records


def test_founding_waits_until_every_seed_has_answered(dns):
    async def scenario(site):
        dns["n3"] = None
        site.fabric.block("n3", "n1")
        site.fabric.block("n3", "n2")  # Otherwise it would answer through a tunnel.
        site.list_seeds(THREE)
        site.start(*THREE)
        await assert_stay_empty(site, *THREE)
        assert "not connected: n3" in not_ready(site.servers["n1"])[0]
        dns.clear()
        site.fabric.heal()
        await ready(site)

    play(scenario, hosts=())


@pytest.mark.parametrize("host", ["n1", "n3"])
def test_a_lost_volume_is_replaced_without_an_operator(host):
    async def scenario(site):
        before = identity(site, host)
        lose_volumes(site, host)
        await ready(site)
        assert identity(site, host).cluster == before.cluster
        assert identity(site, host).metadata_replica() != before.metadata_replica()
        lose_volumes(site, "n2")  # Needs the votes of the replacement.
        await assert_intact(site)

    play(scenario)


@pytest.mark.parametrize("is_survivor_down", [False, True])
def test_an_empty_majority_founds_nothing_and_an_old_volume_still_counts(is_survivor_down):
    async def scenario(site):
        site.kill("n2")
        volume = site.copy("n2")
        if is_survivor_down:
            site.kill("n3")
        lose_volumes(site, "n1", "n2")
        await assert_stay_empty(site, "n1", "n2")
        if is_survivor_down:
            site.start("n3")
            await assert_stay_empty(site, "n1", "n2")
        assert "raftq cluster recover" in not_ready(site.servers["n1"])[0]
        site.kill("n2")
        site.restore("n2", volume)
        site.start("n2")
        await assert_intact(site)

    play(scenario)


def test_a_replaced_volume_that_returns_says_why_it_is_not_ready():
    async def scenario(site):
        site.kill("n1")
        volume = site.copy("n1")
        lose_volumes(site, "n1")
        await ready(site)
        site.kill("n1")
        site.restore("n1", volume)
        site.start("n1")
        await asyncio.sleep(40)
        assert "'n1' is not the one that this cluster knows" in not_ready(site.servers["n1"])[0]
        assert not_ready(site.servers["n2"]) == []
        site.kill("n2", "n3")
        await asyncio.sleep(40)
        assert not_ready(site.servers["n1"])[0] == "group 0 has no leader that this node knows"

    play(scenario)


def test_the_status_advises_a_replacement_only_if_it_can_succeed():
    async def scenario(site):
        lose_volumes(site, "n1")
        await assert_stay_empty(site, "n1")
        [line] = waiting_replacements(await status_of(site, "n3"))
        assert line.endswith("run: raftq cluster replace n1")
        lose_volumes(site, "n2")
        await assert_stay_empty(site, "n1", "n2")
        lines = waiting_replacements(await status_of(site, "n3"))
        assert ["raftq cluster recover" in line for line in lines] == [True, True]

    play(scenario, replication_factor=1)


def test_a_raised_replication_factor_is_reported_until_it_is_in_effect():
    async def scenario(site):
        assert (await status_of(site, "n1"))["warnings"] == []
        site.list_seeds(THREE, replication_factor=3)
        site.start("n2", "n3")
        await ready(site)
        await roll(site, "n1")
        # A node compares its settings once a quorum has confirmed its metadata, which it tries every second.
        status = await until_async(lambda: status_of(site, "n1"), seconds=3, holds=lambda found: found["warnings"])
        [warning] = status["warnings"]
        assert warning.endswith("raftq cluster configure --replication-factor 3")
        await site.call("the factor", lambda client: client.cluster.configure(replication_factor=3))
        metadata = site.servers["n1"].metadata
        await site.until("n1", lambda: metadata.machine.settings.replication_factor == 3)
        assert (await status_of(site, "n1"))["warnings"] == []

    play(scenario, ["n1"], replication_factor=1)


def test_the_only_copy_of_a_group_is_not_given_up():
    async def scenario(site):
        site.kill("n2")
        volume = site.copy("n2")
        lose_volumes(site, "n2")
        await assert_stay_empty(site, "n2")
        assert "have no quorum without it" in not_ready(site.servers["n2"])[0]
        site.kill("n2")
        site.restore("n2", volume)
        site.start("n2")
        await assert_intact(site)

    play(scenario, replication_factor=1)


def test_the_operator_can_give_up_what_a_node_waits_for():
    async def scenario(site):
        lose_volumes(site, "n2")
        await site.call("the replacement", lambda client: client.replace_node("n2"), ["n1"])
        await site.until("the adoption", lambda: identity(site, "n2").state == "active")

    play(scenario, replication_factor=1)


def test_a_replacement_waits_for_a_node_that_shares_a_group():
    async def scenario(site):
        first, second, _ = site.servers["n1"].metadata.nodes_of(1)
        site.kill(first)
        lose_volumes(site, second)
        await assert_stay_empty(site, second)
        site.start(first)
        await assert_intact(site)

    play(scenario, FIVE)


def test_the_list_grows_and_shrinks():
    def warnings(site):
        return site.servers["n1"].host.warnings()

    async def scenario(site):
        site.list_seeds(FIVE)
        site.start("n4", "n5")
        await ready(site)
        assert "n5:7500 is not in the --seeds of node 'n1'" in warnings(site)[1]
        await roll(site, *THREE)
        assert warnings(site) == []
        for host in ("n5", "n4"):
            await site.call("a removal", lambda client, host=host: client.cluster.remove(host))
            await site.until("its exit", lambda host=host: host in site.exits)
        site.start("n4")  # Its container restarts, and it is still listed.
        await site.until("its refusal", lambda: "was removed" in site.exits.get("n4", ""))
        assert "--seeds" in site.exits["n4"]
        site.list_seeds(THREE)
        await roll(site, *THREE)
        assert warnings(site) == []
        site.list_seeds((*THREE, "n4"))
        lose_volumes(site, "n4")
        await assert_intact(site)

    play(scenario)


def test_new_nodes_that_outnumber_a_stopped_cluster_wait_for_it():
    async def scenario(site):
        site.kill("n3")
        site.list_seeds(THREE)
        site.start("n1", "n2")
        await assert_stay_empty(site, "n1", "n2")
        site.start("n3")
        await assert_intact(site)

    play(scenario, ["n3"])


def test_a_node_that_missed_a_growth_finds_the_new_members():
    async def scenario(site):
        site.kill("n3")
        site.list_seeds(FIVE)
        site.start("n4", "n5")
        await ready(site, "n4", "n5")
        await site.until("both", lambda: len(identity(site, "n4").members) == 5)
        site.kill("n1", "n2")
        site.start("n3")
        await site.until("n3", lambda: "n3" in site.servers)
        await site.until("its links", lambda: len(site.servers["n3"].host.links.up()) == 2)

    play(scenario)


def test_a_stale_dns_record_does_not_lead_into_another_cluster(dns):
    async def scenario(site):
        dns["n1.test"] = "n1.live"
        site.list_seeds(["n1.test", "n2.test"])
        site.start("n2.test")
        await assert_stay_empty(site, "n2.test")
        assert "peer address n1.live:7500, not to" in not_ready(site.servers["n2.test"])[0]
        assert len(identity(site, "n1.live").members) == 1
        dns.clear()
        site.start("n1.test")
        await ready(site)

    play(scenario, ["n1.live"])


def test_seeds_of_two_clusters_are_not_joined():
    async def scenario(site):
        site.list_seeds(["n2"])
        site.start("n2")
        await ready(site)
        site.list_seeds(THREE)
        site.start("n3")
        await assert_stay_empty(site, "n3")
        assert "do not all belong to the same cluster" in not_ready(site.servers["n3"])[0]

    play(scenario, ["n1"])


async def begin_alone(site, host="n1"):
    """Fills a single node whose peer port only its own machine reaches, and stops it."""
    site.bootstrap([host])
    line = site.commands[host]
    config = replace(line.config, members=(Member(host, host, 23_456),))
    site.commands[host] = replace(line, config=config)
    site.start(host)
    await ready(site)
    await site.call("the messages", fill)
    await site.stop(host)


async def replicated(site):
    """Waits until every group has its final replicas, on three nodes."""

    def is_replicated():
        if not site.is_settled():
            return False
        groups = site.servers[site.nodes[0]].metadata.machine.groups()
        return all(len(group.replicas) == 3 for group in groups)

    await site.until("three replicas", is_replicated, seconds=120)


async def assert_waits_alone(site, host):
    await asyncio.sleep(12)
    [reason] = not_ready(site.servers[host])
    assert "waits for its seeds" in reason
    assert (await status_of(site, host))["problem"] == reason
    assert not any(group.leading for group in site.servers[host].host.groups.values())


async def until_joined(site, *hosts):
    def has_joined(host):
        return host in site.servers and len(identity(site, host).members) == len(hosts)

    await site.until("the members", lambda: all(map(has_joined, hosts)))


async def grow(site):
    site.list_seeds(THREE)
    site.start(*THREE)
    await replicated(site)


def move(site, **hosts):
    """Kills nodes, and puts their volumes on other hosts. Every node gets the new list at its next start."""
    site.kill(*hosts)
    for old, new in hosts.items():
        site.restore(new, site.copy(old))
    site.list_seeds([hosts.get(host, host) for host in site.nodes])


async def assert_addresses_stored(site):
    def is_stored():
        listed = [(host, PEER_PORT) for host in site.nodes]
        stored = (identity(site, host).members for host in site.nodes)
        return all([(each.host, each.port) for each in members] == listed for members in stored)

    await ready(site)
    await site.until("the new addresses", is_stored)


@pytest.mark.parametrize("first", ["n1", "n3"])
@pytest.mark.parametrize("order", ["at once", "empty first", "data first"])
def test_a_single_node_grows_to_three(first, order):
    async def scenario(site):
        await begin_alone(site, first)
        empty = [host for host in THREE if host != first]
        site.list_seeds(THREE)
        if order == "empty first":
            site.start(*empty)
            await assert_stay_empty(site, *empty)
        site.start(first)
        if order == "data first":
            await assert_waits_alone(site, first)
        if order != "empty first":
            site.start(*empty)
        await replicated(site)
        lose_volumes(site, first)
        await assert_intact(site)

    play(scenario, hosts=())


@pytest.mark.campaign("seed")
@pytest.mark.parametrize("seed", range(1, 41))
def test_crashes_and_lost_volumes_while_a_single_node_grows(seed):
    async def scenario(site):
        draw = random.Random(seed)
        await begin_alone(site)
        site.list_seeds(THREE)
        site.start(*THREE)
        for _ in range(5):
            await asyncio.sleep(draw.uniform(0.05, draw.choice([1, 6])))
            if (host := draw.choice(THREE)) == "n2" and draw.random() < 0.5:
                lose_volumes(site, host)
            else:
                site.power_loss(host)
                site.start(host)
        await replicated(site)
        lose_volumes(site, "n1")
        await assert_intact(site)

    play(scenario, hosts=(), seed=seed)


def test_a_single_node_serves_throughout_a_growth_that_starts_the_new_seeds_first():
    async def scenario(site):
        site.list_seeds(THREE)
        site.start("n2")
        await until_joined(site, "n1", "n2")
        assert not_ready(site.servers["n1"]) == []
        site.start("n3")
        await replicated(site)
        site.kill("n1")
        await ready(site, "n2", "n3")
        site.start("n1")
        await assert_intact(site)

    play(scenario, ["n1"])


def test_a_new_seed_is_not_told_to_recover_a_single_node_that_waits(caplog):
    async def scenario(site):
        await begin_alone(site)
        site.list_seeds(FIVE)
        site.start("n1", "n2")
        await assert_waits_alone(site, "n1")
        assert "waits for its seeds" in not_ready(site.servers["n2"])[0]

    play(scenario, hosts=())
    assert "waiting for the other seeds" in caplog.text
    assert "cluster recover" not in caplog.text


def test_a_growing_cluster_is_not_ready_while_it_confirms_on_one_disk():
    async def scenario(site):
        await begin_alone(site)
        site.list_seeds(THREE)
        site.start("n1", "n2")
        await until_joined(site, "n1", "n2")
        await asyncio.sleep(12)
        for host in ("n1", "n2"):
            [reason] = not_ready(site.servers[host])
            assert reason.endswith("still confirms on one disk; start n3")
        site.start("n3")
        await ready(site, "n2")
        groups = site.servers["n1"].host.groups.values()
        assert {len(group.raft.membership.voters) for group in groups} == {3}

    play(scenario, hosts=())


def test_the_first_volume_is_awaited_while_it_has_the_only_copy():
    async def scenario(site):
        await begin_alone(site)
        site.list_seeds(THREE)
        site.start("n1", "n2")
        await until_joined(site, "n1", "n2")
        site.kill("n1")
        volume = site.copy("n1")
        lose_volumes(site, "n1")
        site.start("n3")
        await assert_stay_empty(site, "n1", "n3")
        site.kill("n1")
        site.restore("n1", volume)
        site.start("n1")
        await assert_intact(site)

    play(scenario, hosts=())


@pytest.mark.parametrize("since", ["grown", "replaced", "founded anew"])
def test_a_volume_from_before_the_growth_does_not_serve_beside_the_cluster(since):
    async def scenario(site):
        await begin_alone(site)
        volume = site.copy("n1")
        if since == "founded anew":
            site.restore("n1", {})
        await grow(site)
        if since == "replaced":
            lose_volumes(site, "n1")
            await ready(site)
            await replicated(site)
        site.kill("n1")
        site.restore("n1", volume)
        site.start("n1")
        await site.until("its start", lambda: "n1" in site.exits or "n1" in site.servers)
        assert "with an empty --data" in site.exits["n1"]
        lose_volumes(site, "n1")
        await (ready(site) if since == "founded anew" else assert_intact(site))

    play(scenario, hosts=())


@pytest.mark.parametrize("is_replaced", [False, True])
def test_a_volume_from_before_the_growth_waits_for_its_seeds_and_then_stops(is_replaced):
    async def scenario(site):
        await begin_alone(site)
        volume = site.copy("n1")
        await grow(site)
        if is_replaced:
            lose_volumes(site, "n1")
        await ready(site)
        await replicated(site)
        site.kill(*THREE)
        site.restore("n1", volume)
        site.start("n1")
        await assert_waits_alone(site, "n1")
        site.start("n2", "n3")
        await site.until("its exit", lambda: "with an empty --data" in site.exits.get("n1", ""))

    play(scenario, hosts=())


def test_two_single_nodes_do_not_both_serve_under_one_list():
    async def scenario(site):
        await begin_alone(site, "n2")
        await begin_alone(site, "n1")
        site.list_seeds(THREE)
        site.start("n1", "n2")
        await site.until("an exit", lambda: site.exits)
        assert all("two different clusters" in text for text in site.exits.values())
        site.kill("n1")
        lose_volumes(site, "n2")
        site.start("n1", "n3")
        await assert_intact(site)

    play(scenario, hosts=())


@pytest.mark.parametrize("is_empty", [False, True])
@pytest.mark.parametrize("host", ["n1", "n3"])
def test_a_node_returns_at_a_new_address(host, is_empty):
    async def scenario(site):
        move(site, **{host: f"{host}.new"})
        if is_empty:
            site.restore(f"{host}.new", {})
        site.start(f"{host}.new")
        await assert_addresses_stored(site)
        await replicated(site)
        lose_volumes(site, "n2")
        await assert_intact(site)

    play(scenario)


@pytest.mark.parametrize("lost", [None, "n1.new", "n3.new"])
def test_all_nodes_return_at_new_addresses(lost):
    async def scenario(site):
        move(site, n1="n1.new", n2="n2.new", n3="n3.new")
        if lost:
            site.restore(lost, {})
        site.start(*site.nodes)
        await assert_addresses_stored(site)
        await assert_intact(site)

    play(scenario)


@pytest.mark.parametrize(
    ("hosts", "lost"), [(("n2", "n1", "n3"), None), (("n2", "n1", "n3"), "n1"), (("n2", "n3", "n1"), "n1")]
)
def test_nodes_return_at_each_others_addresses(hosts, lost):
    seeds = tuple(Member(name, host, PEER_PORT) for name, host in zip(THREE, hosts, strict=True))

    async def scenario(site):
        site.kill(*THREE)
        volumes = {name: site.copy(name) for name in THREE if name != lost}
        for seed in seeds:
            site.restore(seed.host, volumes.get(seed.name, {}))
            line = site.commands[seed.host]
            config = replace(line.config, name=seed.name, members=seeds)
            site.commands[seed.host] = replace(line, config=config)
        site.nodes = hosts
        site.start(*hosts)
        await assert_addresses_stored(site)
        await assert_intact(site)

    play(scenario)


@pytest.mark.campaign("milliseconds")
@pytest.mark.parametrize("milliseconds", [100, *range(1, 40), *range(40, 1_200, 41)])
@pytest.mark.parametrize("host", ["n1", "n3"])
def test_a_volume_is_lost_while_the_cluster_is_founded(host, milliseconds):
    async def scenario(site):
        site.list_seeds(THREE)
        site.start(*THREE)
        await asyncio.sleep(milliseconds / 1_000)
        lose_volumes(site, host)
        await ready(site)
        assert len({identity(site, each).cluster for each in THREE}) == 1

    play(scenario, hosts=())


@pytest.mark.campaign("seed")
@pytest.mark.parametrize("seed", range(1, 41))
def test_crashes_while_a_volume_is_replaced(seed):
    async def scenario(site):
        draw, cluster = random.Random(seed), identity(site, "n1").cluster
        for _ in range(2):
            lost = draw.choice(site.nodes)
            lose_volumes(site, lost)
            for _ in range(3):
                await asyncio.sleep(draw.uniform(0.05, 1.5))
                if (host := draw.choice(site.nodes)) == lost and draw.random() < 0.5:
                    lose_volumes(site, lost)
                else:
                    site.power_loss(host)
                    site.start(host)
            await ready(site)
        await assert_intact(site)
        assert identity(site, "n1").cluster == cluster

    play(scenario, THREE if seed % 2 else FIVE, seed=seed)
