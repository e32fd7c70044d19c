"""A group refuses sends before its per-message state outgrows a snapshot."""

from random import Random

import pytest
import queue_world
from queue_groups import Group, Transfer
from queue_world import QUEUE, SECOND, CheckedQueue, Client

from raftq.base.batch import encode, read_header
from raftq.broker.queue import commands
from raftq.broker.queue.commands.core import encode_activate_level
from raftq.broker.queue.config import QueueConfig
from raftq.broker.queue.producing import admission_budgets
from raftq.broker.queue.replies import Published
from raftq.errors import QueueFull, RaftqError

LIMIT = 40_000
BATCH = 200


@pytest.fixture(autouse=True)
def _small_limit(monkeypatch):
    # These visit every message after each command.
    for check in "check_invariants", "check_digest":
        monkeypatch.setattr(queue_world, check, lambda _: None)
    monkeypatch.setattr(admission_budgets, "MAX_STATE_BYTES", LIMIT)
    monkeypatch.setattr(admission_budgets, "STATE_CEILING_BYTES", LIMIT * 3 // 2)


def world_with(partitions=1, **options):
    world = CheckedQueue(partitions=partitions, configure=False)
    world.apply(encode_activate_level())
    world.configure(**options)
    return world


def snapshot_bytes(machine):
    return sum(map(len, machine.snapshot()))


def fill(world, column=None):
    """Send random values of a column to the partitions in turn, and return the refusal."""
    draw = Random(1)
    for number in range(60):
        if column in {"due", "expire"}:
            values = [draw.randrange(SECOND, 900 * SECOND) + world.now for _ in range(BATCH)]
        else:
            values = [draw.randbytes(16) for _ in range(BATCH)]
        options = {column: values} if column else {}
        reply = world.publish(BATCH, partition=number % world.partitions, **options)
        if not isinstance(reply, Published):
            return reply
    return None


@pytest.mark.parametrize(
    ("options", "column"),
    [
        ({"ordering": "key", "retain": "log", "partitions": 4}, "keys"),
        ({"fair": True}, "keys"),
        ({}, "due"),
        ({}, "expire"),
        ({"dedup_window": 60}, "dedup_hashes"),
    ],
)
def test_sends_are_refused_when_the_snapshot_is_near_the_limit(options, column):
    world = world_with(**options)
    refusal = fill(world, column)
    assert isinstance(refusal, QueueFull)
    assert "move partitions" in str(refusal)
    assert LIMIT / 2 < snapshot_bytes(world.machine) < LIMIT * 3 / 2
    new_leader = world.machine.admission()
    batch = read_header(encode([b""], queue=QUEUE, partition=0, producer=7))
    assert new_leader.stamp_plain(batch, world.index + 1) is None


def test_a_plain_backlog_is_not_limited():
    assert fill(world_with()) is None


def test_the_error_texts_of_dead_letters_count():
    world, draw = world_with(), Random(1)
    client = Client(world)
    world.publish(90)
    for _ in range(90):
        client.nack(client.take(1), reject=True, reason=draw.randbytes(500).hex())
    assert isinstance(world.publish(BATCH), QueueFull)


def test_consumers_and_small_queues_go_on_and_make_room():
    world = world_with(ordering="key")
    world.configure(QUEUE + 1, ordering="key")
    assert fill(world, "keys")
    assert isinstance(world.publish(9, queue=QUEUE + 1), Published)
    client, again = Client(world), [encode([b""], queue=QUEUE, partition=0)]
    assert isinstance(world.admit_commit(client.by(), [], again), QueueFull)
    assert not isinstance(client.commit(client.take(1), publishes=again), RaftqError)
    assert isinstance(world.publish(), QueueFull)
    client.ack(client.take(4_000))
    assert isinstance(world.publish(), Published)


def test_expired_dedup_ids_do_not_block_the_send_that_removes_them():
    world = world_with(dedup_window=60)
    assert fill(world, "dedup_hashes")
    world.tick(61)
    assert isinstance(world.publish(dedup_hashes=[b"x" * 16]), Published)
    assert snapshot_bytes(world.machine) < LIMIT / 4


def keyed_group(queue, partitions):
    """Filled until each partition refuses."""
    group = Group(queue)
    config = QueueConfig.from_user({"partitions": partitions, "ordering": "key"})
    for number in range(partitions):
        group.send(commands.encode_configure(queue, number, 1, config))
        batch = encode([b""] * 40, queue=queue, partition=number)
        assert any(isinstance(group.send(b"\x01", batch), QueueFull) for _ in range(200))
    return group


def test_small_partitions_do_not_add_up_beyond_the_ceiling():
    partitions = keyed_group(1, 30).state.partitions.values()
    assert LIMIT < sum(each.traits.size for each in partitions) < LIMIT * 3 / 2 + 30 * 40 * 8


def test_a_full_partition_moves_only_to_a_group_with_room():
    source = keyed_group(1, 1)
    for number, target in enumerate([keyed_group(2, 1), Group(3)], 1):
        transfer = Transfer(number, source, target, 1)
        transfer.begin()
        transfer.fence()
        replies = list(transfer.state_steps(transfer.encoded_state(), size=4_000))
        assert isinstance(replies[-1], QueueFull) == (number == 1)
        assert transfer.abort().phase
        assert transfer.unfence().phase
    assert isinstance(source.send(b"\x01", encode([b""], queue=1, partition=0)), QueueFull)
    Transfer(3, source, target, 1).run()
    assert isinstance(target.send(b"\x01", encode([b""], queue=1, partition=0)), QueueFull)
