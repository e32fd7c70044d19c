"""Goal: any node answers for all, and whatever a board says or suffers costs nothing that lasts.

Method: whole nodes on simulated machines; one of them says nonsense to the boards of the others.
"""

from random import Random

import pytest
from support.server_world import NAMES, ServerCluster, bodies_of

from raftq.base.wire import presence_messages
from raftq.base.wire.frames import FrameKind
from raftq.broker.presence.syncobj_engine import SyncObjEngine

BEGIN_SECONDS = 6


@pytest.fixture
def world():
    with ServerCluster() as world:
        world.client = world.connect("n1")
        world.queue = world.client.create("q", partitions=3)
        world.run(BEGIN_SECONDS)
        yield world
        assert world.failures == []


def loads(client):
    return {node["name"]: node["load"] for node in client.control(do="status")["nodes"]}


def presence_frames(world, count):
    """Have `count` called with the bodies that the nodes send to each other's boards."""
    for name, node in world.nodes.items():
        for other in NAMES:
            link = node.host.links.link(other)

            def send(kind, *parts, name=name, send=link.send, **options):
                if kind == FrameKind.PRESENCE:
                    parts = count(name, *parts)
                if parts:
                    send(kind, *parts, **options)

            link.send = send


def work(world, rounds):
    """Publish and settle; every message arrives once."""
    sessions = {
        group: world.client.open_session(group) for group in {each["group"] for each in world.queue["partitions"]}
    }
    for number in range(rounds):
        bodies = [b"%d-%d" % (number, partition) for partition in range(3)]
        for partition, body in enumerate(bodies):
            world.client.publish(world.queue, [body], partition=partition)
        got = []
        for session in sessions.values():
            delivered = world.client.receive(session, world.queue)
            got += bodies_of(delivered)
            assert world.client.settle(session, world.queue, delivered) == ()
        assert sorted(got) == bodies
        world.run(0.5)


def test_any_node_knows_how_the_others_are(world):
    work(world, 20)  # Leaderships are balanced after 10 s, and a row may be 7 s old.
    for name in NAMES:
        found = loads(world.connect(name))
        assert found.keys() == set(NAMES)
        assert all(load["age_us"] < 7_000_000 for load in found.values())
        assert sum(load["leads"] for load in found.values()) == len(world.nodes["n1"].host.groups)
        assert sum(load["published"] for load in found.values()) > 3
    busiest = world.client.control(do="status")["busiest"]
    assert sorted((each["queue"], each["partition"]) for each in busiest) == [
        ("q", 0), ("q", 1), ("q", 2),
    ]  # fmt: skip
    world.run(10)
    assert world.client.control(do="status")["busiest"] == []


def test_what_a_dead_node_said_is_shown_with_its_age(world):
    world.kill("n3")
    world.run(20)
    assert loads(world.client)["n3"]["age_us"] > 15_000_000
    world.run(50)
    assert loads(world.client)["n3"] is None
    world.start("n3")
    world.run(BEGIN_SECONDS)
    assert loads(world.client)["n3"]["age_us"] < 7_000_000
    assert loads(world.connect("n3"))["n2"]["age_us"] < 7_000_000


def test_what_a_dead_node_led_is_not_among_the_busiest(world):
    leader = world.leader(world.queue["partitions"][0]["group"])
    other = next(name for name in NAMES if name != leader)
    client = world.connect(other)
    for _ in range(8):
        client.publish(world.queue, [b"x"] * 50)
        world.run(0.5)
    (busy,) = client.control(do="status")["busiest"]
    assert (busy["queue"], busy["partition"]) == ("q", 0)
    world.kill(leader)
    world.run(1)
    assert loads(client)[leader]["published"] > 0, "it is told, with its age"
    assert client.control(do="status")["busiest"] == []


def test_idle_queues_cost_the_board_nothing(world):
    frames = dict.fromkeys(NAMES, 0)

    def count(name, body):
        frames[name] += 1
        sizes.append(len(body))
        return [body]

    sizes = []
    world.client.create("many", partitions=500)
    world.run(10)
    presence_frames(world, count)
    world.run(20)
    assert all(0 < frames[name] / 20 < 6 for name in NAMES)
    assert sum(sizes) / 20 < 1_500


@pytest.mark.campaign("seed")
@pytest.mark.parametrize("seed", [1, 2])
def test_a_lying_board_changes_nothing_that_lasts(world, seed):
    choose = Random(seed)
    connections = [world.nodes[a].host.links.link(b).epoch for a in NAMES for b in NAMES]

    def lie(name, body):
        if name != "n3":
            return [body]
        told = presence_messages.decode(body)
        if choose.random() < 0.3:
            return [choose.randbytes(choose.randrange(200))]
        told |= {name: choose.randrange(999) for name, value in told.items() if type(value) is int}
        if "facts" in told:
            told["facts"] = {"load": ["x"], "rates/1": 5, "trouble/1": "all is lost"}
        return [presence_messages.encode(told)]

    presence_frames(world, lie)
    work(world, 30)
    assert connections == [world.nodes[a].host.links.link(b).epoch for a in NAMES for b in NAMES]
    for group in world.nodes["n1"].host.groups:
        world.until(lambda group=group: world.digests_agree(group))
    assert loads(world.client).keys() == set(NAMES)


def test_an_exception_in_the_library_costs_a_board_and_no_node(world, monkeypatch):
    """It happens at every tick of every node."""

    def fail(*_):
        raise KeyError("a bug of the library")

    with monkeypatch.context() as patched:
        patched.setattr(SyncObjEngine, "tick", fail)
        work(world, 8)
        world.run(5)
    assert all(not node.stopped for node in world.nodes.values())
    world.run(BEGIN_SECONDS)
    assert all(load is not None for load in loads(world.client).values())
