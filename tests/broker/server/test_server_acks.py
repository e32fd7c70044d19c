"""What an acknowledgement means: a quorum's holds, a leader's may be lost with the leader."""

import pytest
from support.server_world import CLIENT_PORT, NAMES, ServerCluster, read_bodies

from raftq.base.limits import HOLD_US
from raftq.base.wire.requests import ACKS_LEADER, ACKS_NAMES, ACKS_NONE, ACKS_QUEUE, ACKS_QUORUM, NO_OFFSET
from raftq.client.client import AsyncClient
from raftq.errors import InvalidArgument, QueueFull

WEAKER = pytest.mark.parametrize("acks", [ACKS_NONE, ACKS_LEADER])


@pytest.fixture
def world():
    with ServerCluster(groups=1) as world:
        yield world


def alone(world, **config):
    """A queue whose leader nobody hears any more but its client."""
    queue = world.connect("n1").create("q", **config)
    leader = world.leader(1)
    client = world.connect(leader)
    client.publish(queue, [b"first"])
    world.run(0.2)
    world.isolate(leader)
    return queue, leader, client


def after_it(world, leader):
    """The queue as the others have it, when the leader is gone; then it comes back."""
    world.kill(leader)
    others = [name for name in NAMES if name != leader]
    new = world.leader(1, among=others)
    client = world.connect(new)
    world.fabric.heal()
    world.start(leader)
    return client


@WEAKER
def test_a_weaker_acknowledgement_may_be_lost_with_its_leader(world, acks):
    queue, leader, client = alone(world)
    published = client.publish(queue, [b"lost"], acks=acks)
    assert (published.acks, published.base_offset, published.duplicate) == (acks, NO_OFFSET, False)
    assert published.index == world.group(leader, 1).raft.last_index
    kept = client.ask_publish(queue, [b"never acknowledged"])
    world.run(0.2)
    assert not kept
    client = after_it(world, leader)
    client.publish(queue, [b"second"])
    assert read_bodies(client.read(queue)) == [b"first", b"second"]
    world.until(lambda: world.digests_agree(1))
    # The receipt proves it: another entry stands in its place.
    log = world.group(leader, 1).log
    assert log.chain(published.index) != published.chain


@WEAKER
def test_a_message_acknowledged_by_the_leader_alone_is_stored_normally(world, acks):
    client = world.connect(world.leader(1))
    queue = client.create("q")
    published = client.publish(queue, [b"a", b"b"], acks=acks)
    client.publish(queue, [b"c"])
    assert read_bodies(client.read(queue)) == [b"a", b"b", b"c"]
    leader = world.leader(1)
    assert world.group(leader, 1).log.chain(published.index) == published.chain


def test_a_publish_during_an_idle_logs_sync_waits_only_for_that_sync(world):
    leader = world.leader(1)
    client = world.connect(leader)
    queue = client.create("q")
    group = world.group(leader, 1)
    log, appended_at = group.log, []
    group.proposals.trailer = lambda *_: appended_at.append(world.loop.now)
    for _ in range(20):
        client.publish(queue, [b"x"])
        world.run(0.01)
        world.machines[leader].disk.stall(2_000)
        world.until(lambda: log.unsynced_bytes, 1)
        asked_at = world.loop.now
        client.publish(queue, [b"y"])
        assert 0 < appended_at[-1] - asked_at < HOLD_US


def test_a_leaders_own_sync_is_waited_for(world):
    client = world.connect(world.leader(1))
    queue = client.create("q")
    group = world.group(world.leader(1), 1)
    # Two followers may have it before: then it is committed, which is more than was asked for.
    index = client.publish(queue, [b"a"], acks=ACKS_LEADER).index
    assert index <= max(group.raft.durable_index, group.raft.commit_index)
    world.machines[world.leader(1)].disk.stall(100_000)  # Otherwise the sync may end before the response arrives.
    assert client.publish(queue, [b"b"], acks=ACKS_NONE).index > group.raft.durable_index


@pytest.mark.parametrize("acks", range(4))
def test_a_full_queue_refuses_a_publish_at_every_acks_level(world, acks):
    client = world.connect("n1")
    queue = client.create("q", max_messages=2)
    with pytest.raises(QueueFull):
        client.publish(queue, [b"a", b"b", b"c"], acks=acks)


def test_the_default_never_weakens(world):
    """What a queue is told holds from that moment on, whatever its senders have heard of it."""
    queue, leader, client = alone(world, acks="leader")
    assert client.publish(queue, [b"a"], acks=ACKS_QUEUE).acks == ACKS_LEADER
    assert not waits(world, client, queue, ACKS_LEADER)
    assert waits(world, client, queue, ACKS_QUORUM)
    client = after_it(world, leader)
    client.control(do="update_queue", name="q", config={"acks": "quorum"})
    assert client.publish(queue, [b"b"], acks=ACKS_QUEUE).acks == ACKS_QUORUM
    for config, expected in (({}, "quorum"), ({"acks": None}, "quorum"), ({"acks": "none"}, "none")):
        other = client.create(f"q-{len(config)}-{expected}", **config)
        published = client.publish(other, [b"a"], acks=ACKS_QUEUE)
        assert ACKS_NAMES[published.acks] == expected
    with pytest.raises(InvalidArgument, match="acks must be one of quorum, leader, none"):
        client.try_control(do="create_queue", name="x", config={"acks": "all"})


def waits(world, client, queue, acks):
    heard = client.ask_publish(queue, [b"x"], acks=acks)
    world.run(0.05)
    return not heard


def test_a_producer_continues_after_acknowledged_messages_were_lost(world):
    """Its numbers have a hole then; the library heals it, and the next messages are there, once."""
    queue, leader, _ = alone(world)
    world.fabric.heal()
    url = "raftq://" + ",".join(f"{name}:{CLIENT_PORT}" for name in NAMES)
    client = AsyncClient(url, outside=world.client_environment)

    def run(work):
        task = world.client_process.spawn(work)
        world.until(task.done, 20)
        return task.result()

    first = run(client.send("q", b"kept"))
    assert (first.acks, first.offset, first.group) == ("quorum", 1, 1)
    world.isolate(leader)
    lost = run(client.send("q", b"lost", acks="leader"))
    assert (lost.acks, lost.offset, lost.index > first.index) == ("leader", -1, True)
    world.kill(leader)
    later = run(client.send_many("q", [b"x", b"y"]))
    assert [receipt.offset for receipt in later] == [2, 3]
    assert read_bodies(world.connect(world.leader(1)).read(queue)) == [b"first", b"kept", b"x", b"y"]


def test_a_failed_write_to_one_client_does_not_block_responses_to_others():
    """Answers of one pass leave together: here the first of three cannot be written."""
    with ServerCluster(groups=1) as world:
        leader = world.leader(1)
        clients = [world.connect(leader) for _ in range(3)]
        queue = clients[0].create("q")
        first, *_ = world.nodes[leader].listener.connections.values()

        def fail(_vectors):
            raise MemoryError

        first._transport.writelines = fail
        asked = [client.ask_publish(queue, [b"x"]) for client in clients]
        world.until(lambda: clients[0].lost and asked[1] and asked[2], 1)
        assert not asked[0]
        for client in clients[1:]:
            client.publish(queue, [b"y"])
