"""Nodes store, count, move and repair partitions that have jumped, and begin new ones at the floor."""

import pytest
from support.recovery_world import Disaster
from support.server_moves import call, move
from support.small_segments import SMALL

from raftq.base.jumps import floor_at
from raftq.base.wire import operations as ops
from raftq.broker.metadata import commands
from raftq.broker.queue.commands.recovery_commands import encode_jump
from raftq.broker.server.stats.queue_metrics import QueueMetrics
from raftq.errors import Conflict

LOG = {"retain": "log", "index_keys": True}


@pytest.fixture
def world():
    with Disaster(3, tuning=SMALL) as world:
        yield world


def floor_now(world):
    world.run(0.01)
    return floor_at(world.client_environment.clock.wall())


def jump(world, name):
    floor = floor_now(world)
    group = world.metadata.queue_by_name(name).groups[0]
    world.call(world.nodes["n1"].calls.call(ops.GROUP_PROPOSE(group=group, header=encode_jump(floor))))
    return floor


def raise_floor(world, **fields):
    command = commands.RaiseFloor(floor_now(world), **fields)
    world.call(world.nodes["n1"].calls.propose(command))
    return command.floor


def commit_cursor(world, offset):
    world.call(call(world.client, ops.COMMIT_CURSOR(name="log", partition=0, cursor="indexer", offset=offset)))


def described(world, name):
    return world.call(world.client.describe_queue(name))


def state_of(world, name):
    queue = world.metadata.queue_by_name(name)
    return world.group("n1", queue.groups[0]).machine.partition_state(queue.queue, 0)


def send(world, name, count, *, size=1_000, keys=5):
    """Send each message in a batch of its own; returns their offsets."""
    sends = (world.client.send(name, b"%d" % at + bytes(size), key=b"%d" % (at % keys)) for at in range(count))
    return [world.call(each).offset for each in sends]


def consume(world, name):
    found = []
    while messages := world.call(world.client.receive(name, wait=0.5)):
        found += [message.offset for message in messages]
        world.call(world.client.ack(messages))
    return sorted(found)


def test_new_queues_and_added_partitions_begin_at_the_floor(world):
    world.call(world.client.create_queue("old"))
    world.call(world.client.create_queue("other"))
    floor = raise_floor(world, queue=world.metadata.queue_by_name("old").queue)
    for name in "old", "other":
        world.call(world.client.update_queue(name, partitions=2))
    assert [each.jumps for each in described(world, "old").partitions] == [(), ((0, floor),)]
    assert [each.jumps for each in described(world, "other").partitions] == [(), ()]
    floor = raise_floor(world)
    world.call(world.client.create_queue("log", **LOG))
    (partition,) = described(world, "log").partitions
    assert (partition.next_offset, partition.retained, partition.removed) == (floor, 0, 0)
    [receipt] = world.call(world.client.append("log", [b"first"], expected_offset=0))
    assert receipt.offset == floor
    with pytest.raises(Conflict):
        world.call(world.client.append("log", [b"second"], expected_offset=0))
    world.call(world.client.create_queue("empty", retain="log"))
    world.call(world.client.delete_queue("empty"))


def test_counts_and_lags_leave_a_jump_out(world):
    client = world.client
    world.call(client.create_queue("log", ordering="key", **LOG))
    world.call(client.subscribe("log", "billing"))
    send(world, "log", 3)
    commit_cursor(world, 1)
    floor = jump(world, "log")
    send(world, "log", 2)
    found = world.call(client.describe_queue("log", subscription="billing"))
    assert (found.ready, found.discarded, found.settled, found.lag.messages) == (5, 0, 0, 5)
    assert [(each.jumps, each.retained, each.removed) for each in found.partitions] == [(((3, floor),), 5, 0)]
    node = world.nodes[found.partitions[0].leader]
    text = world.call(QueueMetrics(node.context, node.stats).render()).decode()
    values = [float(line.split()[-1]) for line in text.splitlines() if 'queue="log"' in line]
    assert values
    assert max(values) < 10**12


@pytest.mark.parametrize("options", [{}, {"ordering": "key"}, {"priorities": 3}])
def test_an_old_message_behind_a_jump_survives_truncation_a_move_and_a_repair(world, options):
    client = world.client
    world.call(client.create_queue("jobs", audit_retention=0, **options))
    world.call(client.send("jobs", b"old", delay=40))
    for _ in range(2):
        sent = send(world, "jobs", 40)
        jump(world, "jobs")
        sent += send(world, "jobs", 40)
        assert consume(world, "jobs") == sent
    world.until(lambda: state_of(world, "jobs").bounds.is_folded, 60)
    world.call(move(client, "jobs"))
    group = world.metadata.queue_by_name("jobs").groups[0]
    world.lose("n3")
    world.replace("n3")
    world.until(lambda: world.is_ready() and not world.metadata.group(group).is_changing, 60)
    world.call(client.cluster.transfer(group, "n3"))
    assert [each.body for each in world.call(client.receive("jobs", wait=40))] == [b"old"]


def test_keep_last_and_key_reads_pass_a_jump(world):
    world.call(world.client.create_queue("table", keep_last=1, audit_retention=0, **LOG))
    [unchanged] = world.call(world.client.append("table", [b"kept"], keys=b"unchanged"))
    send(world, "table", 40)
    jump(world, "table")
    last = send(world, "table", 40)
    world.until(lambda: state_of(world, "table").bounds.retained_messages == 6, 60)
    world.kill(*world.names)
    world.start()
    for key, offset in (b"unchanged", unchanged.offset), (b"4", last[-1]):
        page = world.call(world.client.read_key("table", key))
        assert (page.version, [each.offset for each in page.messages]) == (offset, [offset])
    assert described(world, "table").partitions[0].removed == 75


@pytest.mark.parametrize("limit", [{"retain_bytes": 20_000}, {"retain_seconds": 5}])
def test_retention_passes_a_jump(world, limit):
    world.call(world.client.create_queue("log", retain="log", audit_retention=0, **limit))
    send(world, "log", 10)
    floor = jump(world, "log")
    send(world, "log", 100)
    world.until(lambda: state_of(world, "log").bounds.floor > floor, 60)
    assert described(world, "log").partitions[0].retained < 100


def test_a_position_at_the_start_of_a_jump_outlasts_a_trim(world):
    client = world.client
    world.call(client.create_queue("log", retain="log"))
    send(world, "log", 3)
    commit_cursor(world, 3)
    floor = jump(world, "log")
    world.call(client.trim("log", floor))  # No cursor is behind.
    send(world, "log", 1)
    world.call(client.subscribe("log", "late", start=3))
    assert [each.offset for each in world.call(client.receive("log", subscription="late", wait=1))] == [floor]
