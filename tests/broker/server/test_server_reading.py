"""Where readers and subscriptions begin: offsets by log time, and cursors that survive."""

from collections import Counter

import pytest
from support.server_world import SECOND, ServerCluster, bodies_of, read_bodies

from raftq.base.wire import cbor, reading
from raftq.base.wire.frames import FrameKind
from raftq.errors import InvalidArgument, OffsetOutOfRange, QueueNotFound
from raftq.log.host.tuning import Tuning
from raftq.sim.environment.network import Latency

DIFFERENCE = SECOND // 2
"""Clocks of machines differ by less."""


@pytest.fixture(scope="module")
def world():
    with ServerCluster(tuning=Tuning(expire_us=500_000)) as world:
        yield world
        assert world.failures == []


@pytest.fixture
def client(world):
    client = world.connect("n2")
    yield client
    client.transport.abort()


def now(world):
    """The clock by which clients say when."""
    return world.client_environment.clock.wall()


def publish_slowly(world, client, queue, count, **options):
    """A batch of two messages every two seconds; when each was sent."""
    moments = []
    for number in range(count):
        moments.append(now(world))
        client.publish(queue, [b"%d" % number] * 2, **options)
        world.run(2)
    return moments


def offsets_at(client, queue, time):
    return client.control(do="offsets_at", name=queue["name"], time=time)["offsets"]


def test_offsets_by_the_time_of_the_log(world, client):
    queue = client.create("by-time", partitions=2)
    moments = publish_slowly(world, client, queue, 5, partition=1)
    assert offsets_at(client, queue, 0) == [[0, 0, True], [1, 0, True]]
    assert offsets_at(client, queue, moments[3] - DIFFERENCE) == [[0, 0, True], [1, 6, True]]
    assert offsets_at(client, queue, moments[3] + DIFFERENCE) == [[0, 0, True], [1, 8, True]]
    assert offsets_at(client, queue, now(world)) == [[0, 0, True], [1, 10, True]]
    assert read_bodies(client.read(queue, 6, partition=1))[:2] == [b"3", b"3"]
    with pytest.raises(QueueNotFound):
        client.try_control(do="offsets_at", name="nothing", time=0)
    with pytest.raises(InvalidArgument, match="time"):
        client.try_control(do="offsets_at", name="by-time", time=1 << 63)


def test_an_offset_lookup_before_the_retained_range_is_marked_incomplete(world, client):
    queue = client.create("forgets", partitions=1, retain_seconds=5)
    moments = publish_slowly(world, client, queue, 5)
    [[_, offset, complete]] = offsets_at(client, queue, moments[0])
    assert (offset, complete) == (client.read(queue).first_offset, False)
    assert offset > 0
    [[_, later, complete]] = offsets_at(client, queue, moments[4] - DIFFERENCE)
    assert (later, complete) == (8, True)


def test_a_subscription_begins_at_a_moment(world, client):
    queue = client.create("late", partitions=1)
    moments = publish_slowly(world, client, queue, 3)
    start = {"time": moments[1] - DIFFERENCE}
    client.control(do="subscribe", name="late", subscription="audit", start=start)
    group = queue["partitions"][0]["group"]
    session = client.open_session(group)
    found = client.receive(session, queue, subscription="audit")
    assert bodies_of(found) == [b"1", b"1", b"2", b"2"]
    # What is settled is not handed out again, also if it came since then.
    client.settle(session, queue, found, subscription="audit")
    session = client.open_session(group)
    client.settle(session, queue, client.receive(session, queue))
    client.control(do="subscribe", name="late", subscription="later", start=start)
    client.publish(queue, [b"new"])
    assert bodies_of(client.receive(session, queue, subscription="later")) == [b"new"]
    for wrong in ({}, {"time": -1}, {"time": 0, "x": 1}, {"time": "now"}, 1.5):
        with pytest.raises(InvalidArgument, match="start of subscribe"):
            client.try_control(do="subscribe", name="late", subscription="x", start=wrong)


def test_a_subscription_that_cannot_begin_everywhere_begins_nowhere(client):
    queue = client.create("uneven", partitions=2)
    client.publish(queue, [b"1", b"2", b"3"])
    with pytest.raises(OffsetOutOfRange, match=r"partition 1 .* cannot start at 2 in every"):
        client.try_control(do="subscribe", name="uneven", subscription="audit", start=2)
    described = client.control(do="describe_queue", name="uneven")["partitions"]
    assert [list(row["subscriptions"]) for row in described] == [["default"]] * 2
    client.control(do="subscribe", name="uneven", subscription="audit", start="latest")
    client.control(do="subscribe", name="uneven", subscription="audit", start=2)


# --- What readers cost others --------------------------------------------------------------------


def test_reads_through_another_node_are_bounded(world, client):
    """A hundred bytes ask for eight megabytes; raft's messages go the same way."""
    queue = client.create("large")
    group = queue["partitions"][0]["group"]
    leader = world.leader(group)
    for _ in range(9):
        world.connect(leader).publish(queue, [b"x" * 1_000_000])
    other = next(name for name in world.names if name != leader)
    reader = world.connect(other)
    read = reading.encode_read(reading.ReadRequest(queue["id"], 0, 0, 8_000_000, 0))
    asked = [reader.ask(FrameKind.READ, *read) for _ in range(20)]
    epoch = world.nodes[leader].host.links.link(other).epoch
    world.until(lambda: all(asked), 10)
    kinds = Counter(kind for ((kind, _),) in asked)
    assert kinds == {FrameKind.BATCHES: 20}
    assert max(len(body) for ((_, body),) in asked) <= 1024 * 1024
    assert world.nodes[leader].host.links.link(other).epoch == epoch


def test_a_burst_of_requests_on_one_connection_does_not_starve_others(world, client):
    client.control(do="list_queues")  # Waits for the first election.
    busy = world.connect("n2")
    request = cbor.encode({"do": "list_queues"})
    # Requests take no simulated time, so the other one must arrive in the same instant as the burst.
    world.fabric.set_latency(Latency(micros_min=100, micros_max=100, spike_us=0, bytes_per_micro=10**9))
    asked = [busy.ask(FrameKind.CONTROL, request) for _ in range(500)]
    quick = client.ask(FrameKind.CONTROL, request)
    world.until(lambda: quick, 1)
    world.fabric.set_latency(None)
    assert sum(map(bool, asked)) < 250
    world.until(lambda: all(asked), 10)
    assert {kind for ((kind, _),) in asked} == {FrameKind.CONTROLLED}
