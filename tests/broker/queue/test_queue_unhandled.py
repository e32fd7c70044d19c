"""A partition remembers which of its dedup ids' messages have ended unhandled."""

import pytest
from queue_world import QUEUE, CheckedQueue, Client, copy_of

from raftq.broker.queue.commands import SESSIONLESS, encode_purge
from raftq.broker.queue.commands.core import encode_activate_level
from raftq.broker.queue.commands.offset_commands import encode_cancel

WINDOW_SECONDS = 100


def publish(world, name, **options):
    hashes = {"dedup_hashes": [name.encode().ljust(16)]} if name else {}
    return world.publish(**hashes, **options).base_offset


def cancel(world, offset):
    world.apply(encode_cancel(SESSIONLESS, queue=QUEUE, partition=0, offsets=[offset], ready=True))
    return offset


def partition_of(world):
    [partition] = world.machine.partitions_of(QUEUE)
    return partition


def remembered(world):
    [restored] = copy_of(world.machine).partitions_of(QUEUE)
    assert list(restored.unhandled) == list(partition_of(world).unhandled)
    return [offset for start, stop in restored.unhandled for offset in range(start, stop)]


@pytest.mark.parametrize("level", [9, 10])
@pytest.mark.parametrize("is_folded", [False, True], ids=["truncated", "folded"])
def test_the_record_outlasts_the_status_and_ends_with_the_window(level, is_folded):
    world = CheckedQueue(configure=False)
    world.apply(encode_activate_level(level))
    world.configure(dedup_window=WINDOW_SECONDS)
    client = Client(world)
    expired = publish(world, "expired", ttl_us=1)
    publish(world, "rejected")
    world.tick(1)
    client.nack(client.take(), reject=True)
    world.operate(encode_purge, dead=True)
    if is_folded:
        publish(world, "")
        client.nack(client.take(), reject=True)  # It keeps the log from being truncated.
    cancelled = cancel(world, publish(world, "cancelled"))
    publish(world, "acked")
    client.ack(client.take())
    cancel(world, publish(world, ""))
    publish(world, "acked")
    purged = publish(world, "purged")
    world.operate(encode_purge)
    world.release_past()
    assert not partition_of(world).subscriptions["default"].discarded_ranges
    assert remembered(world) == ([expired, cancelled, purged] if level == 10 else [])

    world.tick(WINDOW_SECONDS + 1)
    publish(world, "later")
    client.ack(client.take())
    world.release_past()
    assert remembered(world) == []
