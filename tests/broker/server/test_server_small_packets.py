"""A link that passes only small packets is a cut link, and one that is only slow is not."""

import pytest
from support.server_world import NAMES, ServerCluster, read_bodies

from raftq.base.wire.frames import FrameKind
from raftq.embedded.readiness import not_ready
from raftq.sim.environment.slow_link import SimSlowLink

DIRECTIONS = {
    "both": [("n1", "n2"), ("n2", "n1")],
    "from the dialler": [("n1", "n2")],
    "to the dialler": [("n2", "n1")],
}


def directions(*always):
    """Parametrizes `pairs`. The other directions are soak tests."""
    cases = [
        pytest.param(pairs, id=name, marks=() if name in always else pytest.mark.soak)
        for name, pairs in DIRECTIONS.items()
    ]
    return pytest.mark.parametrize("pairs", cases)


def limit(world, pairs, size=1_400):
    for pair in pairs:
        world.fabric.limit_packets(*pair, size)


def ends(world):
    return [world.nodes["n1"].host.links.link("n2"), world.nodes["n2"].host.links.link("n1")]


def is_tunnelled(world):
    return all(end.is_up and end.via == "n3" for end in ends(world))


def is_direct(world):
    return all(end.is_direct and not end.is_cut for end in ends(world))


def assert_tunnel_stays(world, seconds):
    epochs = [end.epoch for end in ends(world)]
    world.run(seconds)
    assert is_tunnelled(world)
    assert [end.epoch for end in ends(world)] == epochs


def assert_large_messages_pass(world):
    for name in ("n1", "n2"):
        wire = world.connect(name)
        queue = wire.create(f"through-{name}")
        wire.publish(queue, [bytes(50_000)])
        assert read_bodies(wire.read(queue)) == [bytes(50_000)]


def settled(world):
    world.until(lambda: not any(map(not_ready, world.nodes.values())))
    world.run(1)


@directions("from the dialler", "to the dialler")
def test_an_idle_link_is_tunnelled_until_it_carries_large_packets_again(pairs):
    with ServerCluster(groups=1) as world:
        settled(world)
        limit(world, pairs)
        world.until(lambda: is_tunnelled(world), 5)
        assert_large_messages_pass(world)
        assert_tunnel_stays(world, 12)
        for name in NAMES:
            status = world.connect(name).control(do="status")
            assert status["cut_links"] == [{"nodes": ["n1", "n2"], "via": "n3"}]
            assert any("MTU" in text for text in status["warnings"]) == (name != "n3")

        world.fabric.heal()
        world.until(lambda: is_direct(world), 5)
        assert [node.host.warnings() for node in world.nodes.values()] == [[]] * 3
        assert world.failures == []


@pytest.mark.parametrize("size", [1_400, 100], ids=["greetings pass", "as with TLS, none passes"])
@directions("both")
def test_a_cluster_forms_over_such_a_link(pairs, size):
    with ServerCluster(groups=1, start=False) as world:
        limit(world, pairs, size)
        world.start()
        world.until(lambda: is_tunnelled(world), 6)
        assert_large_messages_pass(world)
        assert_tunnel_stays(world, 6)


@directions("to the dialler")
def test_jumbo_packets_are_tested_too(pairs):
    with ServerCluster(groups=1) as world:
        settled(world)
        limit(world, pairs, 8_500)
        for end in ends(world):
            end.request(FrameKind.PING, 1, bytes(20_000), lambda *_: None)
        world.until(lambda: is_tunnelled(world), 3)
        assert_tunnel_stays(world, 8)


@pytest.mark.parametrize("name", ["n1", pytest.param("n2", marks=pytest.mark.soak)])
def test_the_tunnel_returns_when_either_node_restarts(name):
    with ServerCluster(groups=1) as world:
        settled(world)
        limit(world, DIRECTIONS["both"])
        world.until(lambda: is_tunnelled(world), 5)
        world.kill(name)
        world.run(1)
        world.start(name)
        world.until(lambda: is_tunnelled(world), 5)
        assert_tunnel_stays(world, 6)


@directions("both")
def test_without_a_third_node_both_ends_name_the_fault(pairs):
    with ServerCluster("n1", "n2", groups=1) as world:
        settled(world)
        limit(world, pairs)
        world.until(lambda: all(end.is_cut for end in ends(world)), 30)
        assert "passes only small packets" in world.nodes["n1"].host.warnings()[0]
        world.fabric.heal()
        world.until(lambda: is_direct(world), 5)


@pytest.mark.parametrize(("delay_us", "bytes_per_second"), [(1_000, 32_000), (100_000, 125_000)])
def test_a_slow_link_is_not_cut_even_when_it_is_dialled_again(delay_us, bytes_per_second):
    with ServerCluster(groups=1) as world:
        settled(world)
        for pair in DIRECTIONS["both"]:
            world.fabric.lines[pair] = SimSlowLink(
                delay_us=delay_us, bytes_per_second=bytes_per_second, buffer_bytes=100_000
            )
        epoch = ends(world)[0].epoch
        world.run(5)
        world.fabric.reset_connections("n1", "n2")
        world.run(5)
        assert is_direct(world)
        assert ends(world)[0].epoch == epoch + 1
