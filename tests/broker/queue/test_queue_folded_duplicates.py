"""Goal: a replay of a folded partition takes no live message for a duplicate."""

import asyncio
from types import SimpleNamespace

import pytest

pytest.importorskip("pyspark", reason="pyspark is not installed")

from queue_world import QUEUE, SECOND, CheckedQueue, Client

from raftq.base.batch import encode
from raftq.base.wire import operations as ops
from raftq.base.wire.reading import StoredBatch
from raftq.broker.queue.commands.activate import encode_activate_level
from raftq.spark.pipeline import blocks
from raftq.spark.pipeline.recordings import duplicate_records
from raftq.spark.pipeline.replaying.dedup_ids import IS_REPEAT, DuplicateMarker

WINDOW_SECONDS = 10
FIRST_ID = b"1" * 16
SECOND_ID = b"2" * 16
THIRD_ID = b"3" * 16


def publish(world, *ids):
    """Publish one batch, and return it as a reader would get it."""
    bodies = [b"same"] * len(ids)
    reply = world.publish(bodies=bodies, dedup_hashes=ids)
    data = encode(bodies, queue=QUEUE, partition=0, dedup_hashes=ids)
    return StoredBatch(partition=0, base_offset=reply.base_offset, log_time=world.now, data=data)


def record_from_backup(world):
    [partition] = world.machine.partitions_of(QUEUE)
    return duplicate_records.read_partition(partition)


def record_from_cluster(world):
    async def call(request):
        if request["do"] == ops.UNSETTLED.name:
            return world.machine.unsettled(QUEUE, 0, request["start"])
        [partition] = world.machine.partitions_of(QUEUE)
        return {"partitions": [{"partition": 0, "released": partition.bounds.released}]}

    records = asyncio.run(duplicate_records.read_cluster(SimpleNamespace(call=call), "orders", 1))
    return records[0]


@pytest.mark.parametrize("page_ranges", [1, 2_000])
@pytest.mark.parametrize("read_record", [record_from_backup, record_from_cluster])
def test_a_guess_does_not_drop_a_live_message_between_folded_ones(read_record, page_ranges, monkeypatch):
    monkeypatch.setattr("raftq.broker.queue.administration.unsettled._PAGE_RANGES", page_ranges)
    world = CheckedQueue(configure=False)
    world.apply(encode_activate_level(3))
    world.configure(dedup_window=WINDOW_SECONDS)
    client = Client(world)
    world.publish()
    client.nack(client.take(), reject=True)  # Offset 0 keeps the log from being truncated.
    publish(world, FIRST_ID)  # Offset 1 is settled, and compaction removes its batch.
    client.ack(client.take())
    world.tick(WINDOW_SECONDS - 2)
    retained = [publish(world, FIRST_ID, SECOND_ID)]  # Offset 2 is a duplicate, and 3 is live.
    world.tick(4)
    retained.append(publish(world, FIRST_ID))  # The window has passed, so offset 4 is live.
    retained.append(publish(world, THIRD_ID, THIRD_ID))  # Offset 5 is live, and 6 a duplicate.
    world.release_past()
    assert world.machine.unsettled(QUEUE, 0, 0)["recorded_from"] == 7

    marker = DuplicateMarker(WINDOW_SECONDS * SECOND, None, read_record(world), has_one_window=True)
    marks = []
    for block in blocks.decode(retained):
        marks += marker.mark(block)[IS_REPEAT].to_pylist()
    is_dropped = dict(enumerate(marks, start=2))
    assert [is_dropped[live] for live in (3, 4, 5)] == [False, False, False]
    assert is_dropped[6], "a folded duplicate is still guessed"
