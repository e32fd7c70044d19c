"""Consumers and readers get the same messages whether the leader merges singles, or they do, or nobody."""

import asyncio
import random
import tracemalloc
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from itertools import groupby, pairwise
from types import SimpleNamespace

import pytest

from raftq import Client
from raftq.base import batch
from raftq.base.batch.format import checksum
from raftq.base.wire import read_requests, requests
from raftq.base.wire.frames import FrameKind
from raftq.broker.server.access import guard
from raftq.client import message
from raftq.client.consuming.prefetch import UnackedMessages
from raftq.client.consuming.settle import by_batch, ranges_of, runs_of
from raftq.client.hybrid_clock import HybridClock
from raftq.client.reading import partition_reader
from raftq.client.reading.absent_offsets import NOTHING_ABSENT, OffsetSet
from raftq.embedded import Cluster
from raftq.errors import Corrupted, ProtocolError, RaftqError, UnsupportedVersion

NOW = 1_800_000_000_000_000
TARGET = message.Target("orders", 7, "default", 1, 1)
SEEDS = 40
MALFORMED = batch.EncodedHeaders([b"\xff"])


def random_batch(chance, number, compressions):
    count = 1 if chance.random() < 0.95 else chance.choice([2, 5, 257])

    def column(share, *values):
        return chance.choices(values, k=count) if chance.random() < share else None

    headers = column(0.4, None, {"a": chance.randrange(999)}, {"b": b"\0", "é": "x" * 30})
    data = batch.encode(
        [chance.randbytes(3) * chance.choice([chance.randrange(40)] * 30 + [700, 3_000]) for _ in range(count)],
        queue=7, partition=number, producer=chance.randrange(1, 4),
        keys=column(0.4, None, b"k", chance.randbytes(30)),
        headers=MALFORMED if count == 1 and chance.random() < 0.02 else headers,
        times=column(1, 0, NOW + chance.randrange(10**6), 2 * NOW),
        due=column(0.1, 0, 9), expire=column(0.1, 0, NOW), priorities=column(0.1, 0, 3),
        dedup_hashes=column(0.3, None, chance.randbytes(16)),
        ttl_us=chance.choice([0] * 9 + [5]), delay_us=chance.choice([0] * 9 + [5]),
        compression=chance.choice(compressions),
    )  # fmt: skip
    if count > 1 and chance.random() < 0.5:
        return batch.Batch(data).single(1)  # It keeps the columns that have no value for its message.
    return memoryview(data) if chance.random() < 0.2 else data


def random_log(chance, number=0):
    rows, offset = [], 0
    compressions = chance.choice([["none"], ["none"] * 20 + [*batch.CODECS], [*batch.CODECS]])
    for log_time in range(100, 100 + chance.choice([1, 8, 60, 60, 400])):
        data = random_batch(chance, number, compressions)
        offset += chance.random() < 0.03
        rows.append(read_requests.StoredBatch(number, offset, log_time, data))
        offset += batch.read_header(data).count
    return rows, offset


def singles(count, *, body=b"body", **options):
    data = batch.encode([body], queue=7, partition=0, **options)
    return [read_requests.StoredBatch(0, offset, NOW, data) for offset in range(count)]


def merged_batches(rows):
    by_partition = groupby(rows, lambda row: row.partition)
    return tuple(each for number, found in by_partition for each in read_requests.merged_batches(number, list(found)))


def delivery_of(batches, count):
    return requests.Delivered((requests.Delivery(0, 9, 0, (requests.DeliveredRange(0, count, 1),)),), batches)


def outcome(work, *arguments):
    try:
        return work(*arguments)
    except RaftqError as error:
        return repr(error)


def fields(one):
    stored, position = one.source.batch, one.offset - one.source.base_offset
    return (
        one.body, one.key, outcome(lambda: one.headers), one.timestamp, one.receipt, one.failures,
        one.delivery_count, one.duplicate, one.source.suspicion, one.source.log_time_us(one.offset),
        stored.priorities[position], stored.dedup_hashes[position], stored.key_hashes[position],
    )  # fmt: skip


def new_clock():
    return HybridClock(SimpleNamespace(wall=lambda: NOW))


def receive(reply, clock, unread):
    decoded = requests.decode_delivered(memoryview(b"".join(requests.encode_delivered(reply))))
    assert decoded.batches == reply.batches
    return message.delivered_messages(decoded, TARGET, None, message.Message, clock, unread)


def received(seed, send):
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
    found = receive(requests.Delivered(tuple(deliveries), send(rows)), clock, unread)
    nacked = by_batch(ranges_of(found))
    unacked.add(found)
    unacked.end(found)
    assert (unacked.count, unacked.bytes) == (0, 0)
    return list(map(fields, found)), unread, clock.now(), runs_of(found), nacked


def replayed(seed, send):
    chance = random.Random(seed)
    rows, end = random_log(chance)

    def decrypt(body):
        if len(body) == 30 and seed % 2:
            raise ProtocolError("an altered body")
        return body[::-1]

    last = {"end": end, "recorded_from": end, "repeated": [], "discarded": []}
    page = last | {"repeated": [(2, 9)], "discarded": [(12, 30)], "folded": [(40, 43)]}
    # A gap just before skipped offsets is reported with or without them, so these edges follow a batch.
    ends = {each.base_offset + batch.read_header(each.data).count for each in rows}
    starts = [each.base_offset for each in rows if each.base_offset in ends]

    def some_batches():
        edges = sorted(chance.sample(starts, 4)) if len(starts) > 4 and chance.random() < 0.4 else []
        return list(zip(edges[::2], edges[1::2], strict=True))

    removed, skipped = some_batches(), some_batches()
    encoded = read_requests.encode_batches((0, end, send(rows), removed or None, ()))
    results = {
        "opener": decrypt,
        "raw_read": read_requests.decode_batches(memoryview(b"".join(encoded))),
        "held": range(end),
        "skipped": OffsetSet(skipped),
        "removed": NOTHING_ABSENT,
    }
    calls = {name: partial(returning, value) for name, value in results.items()}
    info = SimpleNamespace(name="orders", id=7, groups=[1], config={}, is_log=True)
    pages = iter([page, page | {"repeated": []}])
    reads = SimpleNamespace(info=info, unsettled=lambda *_: returning(next(pages, last)), **calls)
    unpacking = partition_reader.UnpackSettings(message.Message, None, new_clock(), chance.random() < 0.5)
    reader = partition_reader.PartitionReader(reads, 0, partition_reader.ReaderStart(min(seed % 3, end - 1)), unpacking)
    reader.end = chance.choice([end, end, *starts[-3:]])
    with pytest.raises(StopIteration):
        reader.fetch(wait_us=0).send(None)
    found = []
    while step := outcome(reader.unpack):
        found.append(fields(reader.ready.popleft()) if step is True else (step, reader.position))
    return found, reader.position


async def returning(value, *_, **__):
    return value


@contextmanager
def client_without_merging():
    with pytest.MonkeyPatch.context() as patch:
        for module in message, partition_reader:
            patch.setattr(module, "merge_first_run", lambda _: None)
        yield


@pytest.mark.parametrize("send", [merged_batches, read_requests.named_batches])
@pytest.mark.parametrize("decode", [received, replayed])
def test_merged_and_unmerged_give_equal_messages(decode, send, monkeypatch):
    saved_batches = messages = 0

    def merge_run(*arguments):
        nonlocal saved_batches
        run = batch.merge_run(*arguments)
        saved_batches += len(run.log_times) - 1 if run else 0
        return run

    monkeypatch.setattr(read_requests, "merge_run", merge_run)
    for seed in range(SEEDS):
        with client_without_merging():
            unmerged = decode(seed, read_requests.named_batches)
        assert decode(seed, send) == unmerged, seed
        messages += len(unmerged[0])
    assert min(saved_batches, messages) > 20 * SEEDS


def batch_counts(messages):
    return [opened.count for opened in dict.fromkeys(each.source.batch for each in messages)]


@pytest.mark.parametrize(
    ("options", "sent", "opened"),
    [
        ({}, [10], [10]),
        ({"keys": [b"k"], "headers": [{"a": 1}], "dedup_hashes": [b"d" * 16], "priority": 3}, [10], [10]),
        ({"delay_us": 5, "expire": [NOW]}, [10], [10]),
        ({"dedup_hashes": [b"d" * 16], "ttl_us": 5}, [10], [10]),
        ({"body": bytes(8_000)}, [8, 2], [8, 2]),
        ({"body": bytes(9_000)}, [1] * 10, [1] * 10),
        ({"body": bytes(500), "compression": "zstd"}, [1] * 10, [10]),
        ({"body": bytes(500), "compression": "lz4", "keys": [b"k"], "headers": [{"a": 1}]}, [1] * 10, [10]),
        ({"body": bytes(8_000), "compression": "zstd"}, [1] * 10, [8, 2]),
        ({"body": bytes(9_000), "compression": "zstd"}, [1] * 10, [1] * 10),
    ],
)
def test_which_singles_the_leader_and_the_client_merge(options, sent, opened):
    merged = merged_batches(singles(10, **options))
    assert [batch.verify(each.data).count for each in merged] == sent
    assert batch_counts(receive(delivery_of(merged, 10), new_clock(), {})) == opened


def test_singles_that_compression_did_not_shrink_do_not_cut_the_clients_run():
    compressed = singles(12, body=bytes(500), compression="lz4")
    rows = [plain if plain.base_offset % 4 else other for plain, other in zip(singles(12), compressed, strict=True)]
    assert batch_counts(receive(delivery_of(merged_batches(rows), 12), new_clock(), {})) == [12]


@pytest.mark.parametrize("compression", batch.CODECS)
def test_the_client_merges_no_single_with_a_flipped_bit(compression):
    rows = singles(4, body=bytes(60), keys=[b"k"], headers=[{"a": 1}], compression=compression)
    intact = rows[2].data
    flipped = [intact[:at] + bytes([intact[at] ^ 1]) + intact[at + 1 :] for at in range(len(intact))]
    for damaged in (*flipped, intact[:-1], intact[:20]):
        rows[2] = rows[2]._replace(data=damaged)
        with pytest.raises((Corrupted, UnsupportedVersion)):
            receive(delivery_of(tuple(rows), 4), new_clock(), {})


@pytest.mark.parametrize("compression", ["lz4", "zstd"])
def test_a_single_that_cannot_be_decompressed_does_not_fail_its_neighbours(compression):
    rows = singles(5, body=bytes(500), compression=compression)
    head, payload = rows[2].data[: batch.CHECKED_BYTES], rows[2].data[batch.HEADER_BYTES :]
    payload = payload[:8].ljust(len(payload), b"\xff")
    rows[2] = rows[2]._replace(data=head + checksum(head, payload).to_bytes(8, "little") + payload)
    unread = {}
    found = receive(delivery_of(tuple(rows), 5), new_clock(), unread)
    assert ([each.offset for each in found], batch_counts(found)) == ([0, 1, 3, 4], [2, 2])
    assert list(unread.values()) == [[(0, 9, 2, 3)]]


@pytest.mark.parametrize("compression", ["none", "lz4"])
@pytest.mark.parametrize("strays", [[0], [3], range(6)])
def test_merging_does_not_hide_a_batch_of_another_queue(strays, compression):
    rows = singles(6, body=bytes(500), compression=compression)
    for at in strays:
        rows[at] = rows[at]._replace(data=batch.with_queue(rows[at].data, 8))
    with pytest.raises(ProtocolError, match="another queue"):
        receive(delivery_of(merged_batches(rows), 6), new_clock(), {})


def test_a_merged_batch_needs_a_log_time_for_each_message():
    (merged,) = merged_batches(singles(3))
    merged.log_times.pop()
    with pytest.raises(ProtocolError, match="2 log times for 3 messages"):
        receive(delivery_of((merged,), 3), new_clock(), {})


@pytest.mark.parametrize("claimed", [0, 1_000])
def test_log_times_that_do_not_fit_their_row_are_refused(claimed):
    head, *rest = read_requests.encode_batches((0, 3, merged_batches(singles(3)), None, ()))
    body = head + claimed.to_bytes(4, "little") + b"".join(rest)[4:]
    with pytest.raises(ProtocolError, match=f"claims {claimed} log times"):
        read_requests.decode_batches(memoryview(body))


def test_merging_does_not_change_a_users_usage():
    kinds = [{}, {"keys": [b"key"]}, {"headers": [{"a": 1}]}, {"dedup_hashes": [b"d" * 16]}]
    rows = [singles(20, **kinds[offset % 4])[offset] for offset in range(20)]

    def usage(batches):
        read = read_requests.encode_batches((0, 20, batches, None, ()))
        delivered = requests.encode_delivered(delivery_of(batches, 20))
        return guard.received(FrameKind.BATCHES, read), guard.received(FrameKind.DELIVERED, delivered)

    assert usage(merged_batches(rows)) == usage(rows)


def test_a_held_message_keeps_little_of_its_response():
    reply = delivery_of(merged_batches(singles(2_000, body=bytes(1_000))), 2_000)
    tracemalloc.start()
    try:
        found = receive(reply, new_clock(), {})
        assert runs_of(found) == {TARGET: [(0, 9, 0, 2_000)]}
        found = found[300:301]
        while_held, _ = tracemalloc.get_traced_memory()
        found.clear()
        assert 1_000 < while_held - tracemalloc.get_traced_memory()[0] < 70_000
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
