"""Decoding a whole response gives what decoding each of its batches gives."""

import asyncio
import random
import tracemalloc
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import pairwise
from types import SimpleNamespace

import pytest

from raftq import Client
from raftq.base import batch
from raftq.base.batch.format import checksum
from raftq.base.wire import reading, requests
from raftq.broker.queue.moving import pieces
from raftq.client import message
from raftq.client.consuming.settle import runs_of
from raftq.client.consuming.unacked import UnackedMessages
from raftq.client.hybrid_clock import HybridClock
from raftq.client.reading import partition
from raftq.client.reading.absent import NO_OFFSETS
from raftq.embedded import Cluster
from raftq.errors import ProtocolError, RaftqError

NOW = 1_800_000_000_000_000
TARGET = message.Target("orders", 7, "default", 1, 1)


def random_batch(chance, number):
    count = 1 if chance.random() < 0.9 else chance.choice([2, 5, 257])

    def column(share, *values):
        return chance.choices(values, k=count) if chance.random() < share else None

    return batch.encode(
        [chance.randbytes(3) * chance.randrange(40) for _ in range(count)],
        queue=7, partition=number, producer=chance.randrange(1, 4),
        keys=column(0.4, None, b"k", chance.randbytes(30)),
        headers=column(0.4, None, {"a": chance.randrange(999)}, {"b": b"\0", "é": "x" * 30}),
        times=column(1, 0, NOW + chance.randrange(10**6), 2 * NOW),
        due=column(0.1, 0, 9), expire=column(0.1, 0, NOW), priorities=column(0.1, 0, 3),
        dedup_hashes=column(0.3, b"d" * 16), ttl_us=chance.choice([0, 0, 0, 5]),
        compression=chance.choice(["none", "none", *batch.CODECS]),
    )  # fmt: skip


def altered(chance, data):
    """Cut short, damaged, or written wrongly under a correct checksum."""
    how, changed = chance.random(), bytearray(data)
    if how < 0.1:
        return data[: chance.randrange(len(data))]
    changed[chance.randrange(len(data))] ^= 1 << chance.randrange(8)
    if how > 0.3:
        changed[120:128] = checksum(changed[:120], changed[128:]).to_bytes(8, "little")
    return bytes(changed)


def random_log(chance, number=0):
    rows, offset = [], 0
    for log_time in range(100, 100 + chance.choice([1, 8, 60])):
        data = random_batch(chance, number)
        offset += chance.random() < 0.03
        kept = altered(chance, data) if chance.random() < 0.02 else data
        rows.append(reading.StoredBatch(number, offset, log_time, kept))
        offset += batch.read_header(data).count
    return rows, offset


def outcome(work, *arguments):
    try:
        return work(*arguments)
    except RaftqError as error:
        return repr(error)


def fields(one):
    return (
        one.body, one.key, outcome(lambda: one.headers), one.timestamp, one.receipt, one.failures,
        one.delivery_count, one.duplicate, one.source.suspicion, one.source.log_time_us(one.offset),
    )  # fmt: skip


def new_clock():
    return HybridClock(SimpleNamespace(wall=lambda: NOW))


def receive(reply, clock, unread):
    decoded = requests.decode_delivered(memoryview(b"".join(requests.encode_delivered(reply))))
    assert decoded.batches == reply.batches
    return message.delivered_messages(decoded, TARGET, None, message.Message, clock, unread)


def received(seed):
    chance, rows, deliveries = random.Random(seed), [], []
    for number in range(chance.choice([1, 2])):
        log, end = random_log(chance, number)
        cuts = sorted({0, end, *chance.choices(range(end), k=4)})
        ranges = [requests.DeliveredRange(*each, chance.randrange(2, 5)) for each in pairwise(cuts)]
        ranges = chance.sample(ranges, max(len(ranges) - 1, 1))
        marks = [tuple(chance.choices([0, 1], k=len(ranges))) for _ in range(2)]
        deliveries.append(requests.Delivery(number, 9, 0, tuple(ranges), *marks))
        rows += log[5:] + log[:5]
    clock, unread, unacked = new_clock(), {}, UnackedMessages()
    found = receive(requests.Delivered(tuple(deliveries), tuple(rows)), clock, unread)
    unacked.add(found)
    unacked.end(found[::2])
    return list(map(fields, found)), unread, clock.now(), unacked.bytes, runs_of(found)


def replayed(seed):
    chance = random.Random(seed)
    rows, end = random_log(chance)

    def decrypt(body):
        if len(body) == 30 and seed % 2:
            raise ProtocolError("an altered body")
        return body[::-1]

    last = {"end": end, "recorded_from": end, "repeated": [], "discarded": []}
    page = last | {"repeated": [(2, 9)], "discarded": [(12, 30)], "folded": [(40, 43)]}
    results = {
        "opener": decrypt,
        "raw_read": reading.BatchesReply(0, end, tuple(rows)),
        "held": range(end),
        "skipped": NO_OFFSETS,
    }
    calls = {name: partial(returning, value) for name, value in results.items()}
    info = SimpleNamespace(name="orders", id=7, groups=[1], config={})
    pages = iter([page, page | {"repeated": []}])
    reads = SimpleNamespace(info=info, unsettled=lambda *_: returning(next(pages, last)), **calls)
    unpacking = partition.UnpackSettings(message.Message, None, new_clock(), chance.random() < 0.5)
    reader = partition.PartitionReader(reads, 0, partition.ReaderStart(seed % 3), unpacking)
    reader.end = end - chance.randrange(3)
    with pytest.raises(StopIteration):
        reader.fetch(wait_us=0).send(None)
    found = []
    while step := outcome(reader.unpack):
        found.append(fields(reader.ready.popleft()) if step is True else (step, reader.position))
    return found, reader.position


async def returning(value, *_, **__):
    return value


@pytest.mark.parametrize(("decode", "module"), [(received, message), (replayed, partition)])
def test_runs_equal_batch_by_batch(decode, module, monkeypatch):
    at_once = [outcome(decode, seed) for seed in range(60)]
    assert sum(len(each[0]) > 20 for each in at_once) >= 5
    monkeypatch.setattr(module, "read_singles", lambda *_: None)
    for seed, found in enumerate(at_once):
        assert found == outcome(decode, seed), seed


def test_a_backups_piece_is_verified_as_batch_by_batch():
    chance, intact = random.Random(2), 0
    for _ in range(80):
        rows = [each[1:] for each in random_log(chance)[0] if len(each.data) >= batch.HEADER_BYTES]
        piece = pieces.encode(rows + rows[-1:] * (chance.random() < 0.1))
        piece = chance.choice([piece[:-1], piece + b"x", *[piece] * 8])
        expected, found = outcome(pieces.decode, piece, 0), outcome(pieces.ranges_of, piece, 0)
        if not isinstance(expected, str):
            intact += 1
            expected = [one.base_offset + at for one, head in expected for at in range(head.count)]
            found = [offset for each in found for offset in range(*each)]
        assert found == expected
    assert 20 < intact < 70


def test_a_run_accepts_exactly_the_valid_singles():
    chance, accepted = random.Random(1), 0
    for _ in range(200):
        intact = random_batch(chance, 0)
        for data in [intact, *(altered(chance, intact) for _ in range(60))]:
            one, run = outcome(batch.Batch, data), batch.read_singles([(0, 0, 0, data)], 0, 7)
            header = None if isinstance(one, str) else one.header
            if header and (header.count, header.queue, header.partition) == (1, 7, 0):
                accepted += 1
                assert (run[1], [run[0].keys.get(0)]) == (one.bodies(), one.keys())
            else:
                assert run is None
    assert 1_000 < accepted < 10_000


@pytest.mark.parametrize("headers", [None, {"trace": "x" * 50}, {"trace": "x" * 1_500}])
def test_a_held_message_keeps_little_of_its_response(headers):
    data = batch.encode([bytes(1_000)], queue=7, partition=0, headers=[headers])
    rows = tuple(reading.StoredBatch(0, offset, NOW, data) for offset in range(600))
    reply = requests.Delivered((requests.Delivery(0, 9, 0, (requests.DeliveredRange(0, 600, 1),)),), rows)
    tracemalloc.start()
    try:
        found = receive(reply, new_clock(), {})
        assert runs_of(found) == {TARGET: [(0, 9, 0, 600)]}
        found = found[300:301]
        while_held, _ = tracemalloc.get_traced_memory()
        found.clear()
        assert 1_000 < while_held - tracemalloc.get_traced_memory()[0] < 6_000
    finally:
        tracemalloc.stop()


def test_threads_that_share_a_blocking_reader_get_each_message_once(tmp_path):
    def read(url):
        with Client(url) as client, ThreadPoolExecutor(4) as threads:
            client.create_queue("log", retain="log")
            for number in range(300):
                client.send("log", b"%d" % number)
            reader = client.reader("log")
            shares = threads.map(lambda _: [int(next(reader).body) for _ in range(70)], range(4))
            assert sorted(each for share in shares for each in share) == list(range(280))
            assert reader.next_offset == 280
            reader.close()
            assert next(reader, None) is None

    async def main():
        async with Cluster(1, data=tmp_path) as cluster:
            await asyncio.to_thread(read, cluster.url)

    asyncio.run(main())
