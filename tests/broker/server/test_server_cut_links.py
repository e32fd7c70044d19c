"""A cluster works through every node while links are cut, as long as its nodes stay connected."""

import asyncio
import random
from dataclasses import replace
from itertools import combinations, pairwise, permutations, product

import pytest
from support.secured_world import SecuredWorld
from support.server_world import NAMES, SECOND, ServerCluster, read_bodies
from support.small_segments import SMALL

from raftq.base.limits import MIB
from raftq.base.wire.tunnel_frames import WINDOW_BYTES, TunnelMessage, TunnelStep, decode_tunnel, encode_tunnel
from raftq.embedded.readiness import not_ready
from raftq.errors import AccessDenied, Busy, ProtocolError
from raftq.gateway.ui.attention import cluster_problems
from raftq.log.host.transport.tunnels import Tunnels

FIVE = (*NAMES, "n4", "n5")


def both_ways(*pairs):
    return [*pairs, *[(b, a) for a, b in pairs]]


CUTS = {
    **{f"{a}-{b}": (NAMES, both_ways((a, b))) for a, b in combinations(NAMES, 2)},
    "n1>n3": (NAMES, [("n1", "n3")]),
    "n3>n1": (NAMES, [("n3", "n1")]),
    "five": (FIVE, [*both_ways(("n1", "n4")), ("n5", "n2")]),
    "chain": (FIVE, both_ways(*sorted({*combinations(FIVE, 2)} - {*pairwise(FIVE)}))),
}
SAMPLE = {("n1>n3", "admin"), ("n2-n3", None), ("chain", "admin")}


def terms(world):
    return [each.raft.term for node in world.nodes.values() for each in node.host.groups.values()]


def link(world, one, other):
    return world.nodes[one].host.links.link(other)


def cut(world, one, other):
    """Cut a link, and return the node that carries its tunnel."""
    world.fabric.partition([one], [other])
    world.until(lambda: link(world, one, other).via and link(world, other, one).via, 2)
    return link(world, one, other).via


async def use_everything(client, name):
    async with client:
        await client.create_queue(f"{name}-dead")
        await client.create_queue(name, partitions=3, delivery_limit=1, dead_letter_queue=f"{name}-dead")
        await client.subscribe(name, "audit")
        for key in (b"a", b"b", b"c"):
            await client.send(name, b"x", key=key)
        for queue, settle in (name, client.nack), (f"{name}-dead", client.ack):
            for _ in range(3):
                [message] = await client.receive(queue, max_messages=1, wait=3)
                await settle([message])
        await client.delete_queue(name, force=True)


@pytest.mark.parametrize(
    ("shape", "user"),
    [pytest.param(*case, marks=() if case in SAMPLE else pytest.mark.soak) for case in product(CUTS, ("admin", None))],
)
def test_everything_works_through_every_node_within_five_seconds(shape, user):
    names, blocks = CUTS[shape]
    with SecuredWorld(*names, secured=bool(user), groups=3) as world:

        def statuses():
            wires = [world.login(node=name) if user else world.connect(name) for name in names]
            return [wire.control(do="status") for wire in wires]

        async def use_every_node():
            clients = {name: world.client(user, node=name) for name in names}
            await asyncio.gather(*(use_everything(clients[name], name) for name in names))

        for pair in blocks:
            world.fabric.block(*pair)
        deadline = world.loop.now + 5 * SECOND
        world.wait(use_every_node())
        assert world.loop.now < deadline
        world.loop.run_for(deadline - world.loop.now)
        assert [not_ready(node) for node in world.nodes.values()] == [[]] * len(names)
        pairs = sorted({tuple(sorted(pair)) for pair in blocks})
        for status in statuses():
            assert [tuple(each["nodes"]) for each in status["cut_links"]] == pairs
            assert "between {} and {} is cut".format(*pairs[0]) in next(cluster_problems(status)).text

        world.fabric.heal()
        world.run(7)
        assert not any(each["cut_links"] or each["warnings"] for each in statuses())
        assert world.failures == []


@pytest.fixture
def world():
    with ServerCluster(groups=1) as world:
        world.run(2)
        yield world
        assert world.failures == []


@pytest.mark.soak_cases("pair1")
@pytest.mark.parametrize("pair", list(combinations(NAMES, 2)))
def test_neither_a_cut_nor_its_end_changes_a_leader(world, pair):
    before, epoch = terms(world), link(world, *pair).epoch
    cut(world, *pair)
    world.run(15)
    world.fabric.heal()
    world.run(5)
    assert terms(world) == before
    assert link(world, *pair).epoch == epoch + 2


@pytest.mark.parametrize(("lost", "other"), list(permutations(NAMES, 2)))
def test_a_new_connection_to_a_lost_node_does_not_delay_a_failover(world, lost, other):
    wire, renewed = world.connect(other), link(world, other, lost)
    epoch = renewed.epoch
    renewed.close("to be dialled again")
    world.until(lambda: renewed.epoch > epoch)
    world.isolate(lost)
    began = world.loop.now
    wire.create("q")
    assert world.loop.now - began < 1.5 * SECOND


def test_a_node_that_returns_gets_no_tunnel(world, monkeypatch):
    opened = []
    monkeypatch.setattr(Tunnels, "open", lambda _, *route: opened.append(route))
    for seconds in (2, 3.3, 4.6):
        world.isolate("n3")
        world.run(seconds)
        world.fabric.heal()
        world.run(4)
        assert len(world.nodes["n3"].host.links.direct()) == 2
    assert opened == []


@pytest.mark.parametrize("name", NAMES)
def test_a_node_restarts_during_a_cut(world, name):
    cut(world, "n1", "n2")
    world.kill(name)
    world.until(lambda: not any(each.host.links.tunnelled() for each in world.nodes.values()), 0.1)
    world.start(name)
    world.until(lambda: not any(map(not_ready, world.nodes.values())))


def test_the_node_between_the_ends_cannot_be_spared(world):
    cut(world, "n1", "n2")
    for name in NAMES:
        groups = world.connect().control(do="what_if", names=name)["groups"]
        assert [each["quorum"] for each in groups] == [name != "n3"] * 2


@pytest.mark.parametrize("unreachable", [["n1"], ["n1", "n2"]])
def test_a_node_is_not_removed_while_it_alone_connects_others(unreachable):
    async def remove(client):
        await client.cluster.remove("n3")

    def is_removed():
        return world.nodes["n1"].host.identity.member("n3") is None

    with ServerCluster(*NAMES, "n4", groups=1) as world:
        world.run(2)
        world.fabric.partition(unreachable, ["n4"])
        world.run(3)
        world.carry_out(remove)
        if "n2" in unreachable:
            world.run(20)
            assert not is_removed()
            assert "cut link" in world.connect().control(do="cluster_progress")["departing"]["n3"]
            world.fabric.heal()
        world.until(is_removed, 20)
        world.run(3)
        assert [not_ready(world.nodes[name]) for name in ("n1", "n2", "n4")] == [[]] * 3
        assert world.nodes["n3"].host.links.up() == []


def test_another_node_takes_over_a_tunnel():
    with ServerCluster(*FIVE, groups=1) as world:
        world.run(2)
        first, tunnel = cut(world, "n1", "n2"), link(world, "n1", "n2")
        world.isolate(first)
        world.until(lambda: tunnel.is_up and tunnel.via != first, 3)


def test_a_tunnel_carries_more_than_its_window(world):
    queue = world.connect().create("q")
    leader = world.leader(1)
    other = next(name for name in NAMES if name != leader)
    cut(world, leader, other)
    world.run(0.5)
    bodies = [random.Random(seed).randbytes(MIB // 2) for seed in range(10)]
    assert sum(map(len, bodies)) > WINDOW_BYTES
    wire = world.connect(other)
    wire.publish(queue, bodies)
    assert read_bodies(wire.read(queue)) == bodies


def test_a_snapshot_passes_through_a_tunnel():
    with ServerCluster(groups=1, tuning=replace(SMALL, snapshot_entries=10)) as world:
        world.run(2)
        leader = world.leader(1)
        far = next(name for name in NAMES if name != leader)
        queue = world.connect(leader).create("q", audit_retention=0)
        last = world.group(far, 1).log.last_index
        world.kill(far)
        wire = world.connect(leader)
        for _ in range(60):
            wire.publish(queue, [bytes(2000)])
        wire.control(do="delete_queue", force=True, name="q")
        world.until(lambda: world.group(leader, 1).log.first_index > last + 10, 60)
        for name in list(world.nodes):  # They still have the entries in memory.
            world.kill(name)
            world.start(name)
        leader = world.leader(1)
        world.fabric.partition([leader], [far])
        world.start(far)
        world.until(lambda: world.group(far, 1).applied_index > last + 60)
        assert link(world, leader, far).via
        assert world.group(far, 1).log.first_index > last + 10
        assert (world.leader(1), world.failures) == (leader, [])


@pytest.mark.parametrize("is_tunnel_lost", [False, True])
def test_a_revocation_holds_beyond_a_cut_within_two_seconds(is_tunnel_lost):
    with SecuredWorld(groups=1) as world:
        world.add_user("shop", manage="*")
        leader = world.leader(0)
        far = next(name for name in NAMES if name != leader)
        admin, shop = world.login(node=leader), world.login("shop", far)
        cut(world, leader, far)
        shop.create("before")
        if is_tunnel_lost:
            world.isolate(far)
        admin.control(do="revoke", user="shop", permissions="manage", queues="*")
        world.run(2)
        with pytest.raises(Busy if is_tunnel_lost else AccessDenied, match="permission"):
            shop.try_control(do="create_queue", name="after", config={})


@pytest.mark.parametrize("body", [b"", b"\x09\0\0\0", b"\1\0\5\0n1", b"\1\0\1\0\xff"])
def test_a_malformed_frame_is_refused(body):
    with pytest.raises(ProtocolError):
        decode_tunnel(memoryview(body))


def test_a_frame_has_the_documented_bytes():
    message, body = (TunnelMessage(TunnelStep.DATA, "n2", b"data", is_relayed=True), b"\4\1\2\0n2data")
    assert b"".join(encode_tunnel(message)) == body
    assert decode_tunnel(memoryview(body)) == message


def test_dialling_an_old_address_that_another_member_has_taken_breaks_no_link(world):
    network = world.nodes["n1"].environment.network
    connect = network.connect
    network.connect = lambda host, port, factory: connect(host.replace("n2", "n3"), port, factory)
    epoch = link(world, "n3", "n1").epoch
    world.kill("n2")
    world.run(5)
    assert link(world, "n3", "n1").epoch == epoch
    world.start("n2")
    world.until(lambda: link(world, "n1", "n2").is_direct)
    assert link(world, "n3", "n1").epoch == epoch
