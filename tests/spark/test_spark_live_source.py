"""The live source against a real node, called as Spark calls it but without a JVM."""

import json
import random
import socket
import time
from datetime import UTC, datetime
from types import SimpleNamespace
from zoneinfo import ZoneInfo

import pytest
from support.waiting import until

pytest.importorskip("pyspark", reason="pyspark is not installed")

from pyspark.sql import types
from spark_live import KEY, live_cluster, read, rows_of

import raftq
from raftq.base import batch
from raftq.base.batch.format import checksum
from raftq.base.env.entropy import RealEntropy
from raftq.base.env.tls import certificates
from raftq.base.reserved_names import OwnLabels
from raftq.base.wire.read_requests import StoredBatch
from raftq.client.encryption import Keyring
from raftq.errors import Corrupted
from raftq.spark import cluster_connection
from raftq.spark.batch_arrays import BatchArrays
from raftq.spark.pipeline import blocks, live
from raftq.spark.source import RaftqDataSource


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with live_cluster(tmp_path_factory.mktemp("source")) as running:
        yield running


def numbers(rows):
    return [int(row["body"]) for row in rows]


def random_batch(chance):
    count = chance.choice((1, 1, 2, 9))

    def column(*values):
        return chance.choices(values, k=count) if chance.random() < 0.5 else None

    return batch.encode(
        chance.choices((b"", b"a", b"\xff" * 300), k=count),
        queue=1,
        partition=0,
        keys=column(None, b"k", b"other"),
        headers=column(None, {"a": 1}, {"b": b"\0", "c": None}),
        times=column(0, 5, 7),
        due=column(0, 9),
        priorities=column(0, 3),
        dedup_hashes=column(None, b"d" * 16),
        compression=chance.choice(list(batch.CODECS)),
    )


def test_blocks_equal_the_clients_decoding_for_any_mix_of_batches():
    chance, stored, expected, offset = random.Random(1), [], [], 0
    for log_time in range(100, 500):
        data = random_batch(chance)
        offset += chance.random() < 0.2
        stored.append(StoredBatch(0, offset, log_time, data))
        one = batch.Batch(data)
        times = [each or log_time for each in one.times]
        columns = one.keys(), one.bodies(), one.headers(), times, one.priorities, one.dedup_hashes
        expected += zip(range(offset, offset + one.count), *columns, strict=True)
        offset += one.count
    assert expected == [
        (
            *(row["offset"], row["key"], row["body"], batch.decode_headers(row["raw_headers"])),
            *(row["timestamp"].microsecond, row["priority"], row["dedup_hash"] or batch.NO_DEDUP),
        )
        for block in blocks.decode(stored)
        for row in block.to_pylist()
    ]
    with pytest.raises(Corrupted):
        list(blocks.decode([StoredBatch(0, 0, 0, data[:-1] + bytes([data[-1] ^ 1]))]))


def test_many_small_batches_decode_like_each_alone():
    chance = random.Random(2)
    stored, offset = [], 0
    for log_time in range(100, 300):
        stored.append(StoredBatch(0, offset, log_time, data := random_batch(chance)))
        offset += batch.read_header(data).count
    [block] = blocks.decode(stored)
    block.validate(full=True)
    alone = [row for each in stored for row in next(blocks.decode([each])).to_pylist()]
    assert block.to_pylist() == alone


def test_the_bulk_check_passes_no_invalid_batch():
    chance, altered = random.Random(3), []
    for _ in range(200):
        intact = random_batch(chance)
        for _ in range(50):
            data = bytearray(intact)
            data[chance.randrange(len(data))] ^= 1 << chance.randrange(8)
            if chance.random() < 0.8:
                data[120:128] = checksum(data[:120], data[128:]).to_bytes(8, "little")
            altered.append(bytes(data))
    for some in (altered, [b"short", *altered]):
        passed = [some[at] for at in BatchArrays(some).are_plain().nonzero()[0]]
        assert len(passed) > 500
        assert not any(batch.verify_checksum(data).codec for data in passed)


@pytest.mark.parametrize("compression", ["none", "zstd"])
def test_each_message_is_read_once(cluster, compression, monkeypatch):
    monkeypatch.setattr("raftq.client.reading.queue_reads.READ_BYTES", 1)
    name = cluster.queue(500, partitions=3, compression=compression)
    cluster.fill(name, range(500, 600))
    cluster.client.send(name, b"")
    rows = read(cluster.options(name, minPartitions="7"))
    assert [(*list(row.values())[:6], row["timestamp"].timestamp()) for row in rows] == [
        (
            *(name, each.partition, each.offset, each.key, each.body),
            *([(key, str(value)) for key, value in each.headers.items()], each.timestamp),
        )
        for each in cluster.messages(name)
    ]


def test_offsets_timestamps_and_several_queues(cluster):
    name, other = cluster.queue(10), cluster.queue(2)
    time.sleep(0.1)
    between = str(int(time.time() * 1000))
    time.sleep(0.1)
    cluster.fill(name, range(10, 13))
    first, last = (json.dumps({name: {"0": offset}}) for offset in (8, 11))
    options = cluster.options(name)
    assert numbers(read(options | {"startingOffsets": first, "endingOffsets": last})) == [8, 9, 10]
    assert numbers(read(options | {"startingTimestamp": between})) == [10, 11, 12]
    assert numbers(read(options | {"endingTimestamp": between})) == list(range(10))
    assert len(read(cluster.options(f"{name}, {other}"))) == 15


def test_keys_from_the_drivers_environment_reach_executors(cluster, monkeypatch):
    name = cluster.queue(encrypted=True)
    with raftq.Client(cluster.url, encryption_keys={name: KEY}) as client:
        client.send(name, b"7")
    with pytest.raises(raftq.AccessDenied):
        read(cluster.options(name))
    monkeypatch.setenv("RAFTQ_ENCRYPTION_KEYS", f"{name}={KEY.hex()}")
    reader = live.LiveReader(cluster.options(name), live.SCHEMA)
    monkeypatch.delenv("RAFTQ_ENCRYPTION_KEYS")
    assert numbers(rows_of(reader, reader.partitions())) == [7]


def test_messages_that_a_gateway_encrypted_are_decrypted(cluster):
    name = cluster.queue(labels=OwnLabels({"aws:CreatedTimestamp": "1"}))
    sealed = Keyring({name: KEY}, RealEntropy()).seal_marked(name, b"8")
    cluster.client.send_many(name, [b"7", sealed])
    with pytest.raises(raftq.AccessDenied):
        read(cluster.options(name))
    assert numbers(read(cluster.options(name) | {"encryptionKeys": f"*={KEY.hex()}"})) == [7, 8]


def test_the_drivers_ca_reaches_executors(tmp_path, monkeypatch):
    certificates.create(tmp_path, ["127.0.0.1"], 90)
    ca, cert, key = (tmp_path / name for name in ("ca.pem", "node.pem", "node.key"))
    monkeypatch.setenv("RAFTQ_TLS_CA", str(ca))
    with live_cluster(tmp_path / "data", tls_ca=ca, tls_cert=cert, tls_key=key) as secure:
        options = secure.options(secure.queue(2))
        reader = live.LiveReader(options, live.SCHEMA)
        monkeypatch.delenv("RAFTQ_TLS_CA")
        ca.unlink()
        assert numbers(rows_of(reader, reader.partitions())) == [0, 1]
        with pytest.raises(raftq.TlsError):
            read(options | {"timeout": "5s"})


def test_a_connection_prints_no_secret():
    made = cluster_connection.Connection.resolve("raftq://ada:hunter2@a:1", encryption_keys={"q": KEY})
    assert str(made) == repr(made) == "raftq://a:1"


@pytest.mark.parametrize(
    ("options", "error", "text"),
    [
        ({"queue": "absent"}, raftq.QueueNotFound, "absent"),
        ({"queue": " "}, raftq.InvalidArgument, "no queue is named"),
        ({"startingOffsets": "latest"}, raftq.InvalidArgument, "batch read"),
        ({"startingOffsets": "[1]"}, raftq.InvalidArgument, "JSON like"),
        ({"startingOffsets": '{"x": {"0": 1}}'}, raftq.InvalidArgument, "names the queues"),
        ({"startingOffsets": '{"NAME": {"1": 1}}'}, raftq.InvalidArgument, "partitions 0 to 0"),
        ({"endingOffsets": '{"NAME": {"0": 4}}'}, raftq.OffsetOutOfRange, "ends at 3"),
        ({"startingTimestamp": "noon"}, raftq.InvalidArgument, "startingTimestamp"),
        ({"failOnDataLoss": "no"}, raftq.InvalidArgument, "failOnDataLoss"),
        ({"minPartitions": "0"}, raftq.InvalidArgument, "at least 1"),
    ],
)
def test_wrong_options_are_refused(cluster, options, error, text):
    name = cluster.queue(3)
    given = {key: value.replace("NAME", name) for key, value in options.items()}
    with pytest.raises(error, match=text):
        read(cluster.options(name) | given)


def test_wrong_schema_unknown_option_and_unreachable_cluster(cluster):
    options = cluster.options(cluster.queue(1))
    assert read(options, types.StructType().add("offset", "long")) == [{"offset": 0}]
    with pytest.raises(raftq.InvalidArgument, match=r"`body string`.*body binary"):
        read(options, types.StructType().add("body", "string"))
    with pytest.raises(raftq.InvalidArgument, match="'startingOfsets'; did you mean 'startingOffsets'"):
        read(options | {"startingOfsets": "earliest"})
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{closed.getsockname()[1]}"
        with pytest.raises(raftq.ConnectionFailed, match=address):
            read(options | {"servers": address, "timeout": "200ms"})


def planned(options):
    """A reused DataFrame: planned once, and read with each call."""
    reader = live.LiveReader(options, live.SCHEMA)
    tasks = reader.partitions()
    return lambda: sorted(numbers(rows_of(reader, tasks)))


@pytest.mark.parametrize("messages", [0, 20])
@pytest.mark.parametrize("options", [{}, {"minPartitions": "5"}, {"endingTimestamp": "2999-01-01T00:00Z"}])
def test_a_reused_plan_reads_what_the_queue_holds_now(cluster, messages, options):
    name = cluster.queue(messages, partitions=2, retain="log")
    query = planned(cluster.options(name, **options))
    assert query() == list(range(messages))
    cluster.client.update_queue(name, partitions=5)
    until(lambda: cluster.fill(name, range(7)) or cluster.messages(name)[-1].partition > 1, every=0.02)
    assert query() == sorted(cluster.numbers(name))
    cluster.expire(name)
    cluster.fill(name, range(50, 60))
    if messages and "minPartitions" in options:  # A later task cannot tell when the first has run.
        with pytest.raises(raftq.OffsetOutOfRange, match="load it again"):
            query()
    else:
        assert query() == list(range(50, 60))
    cluster.client.delete_queue(name, force=True)
    cluster.client.create_queue(name)
    cluster.client.send(name, b"7")
    assert query() == [7]


def test_explicit_offsets_that_are_gone_are_an_error(cluster):
    name = cluster.queue(5, retain="log")
    options = cluster.options(name, startingOffsets=json.dumps({name: {"0": 0}}))
    strict, lenient = planned(options), planned(options | {"failOnDataLoss": "false"})
    ending = planned(cluster.options(name, endingOffsets=json.dumps({name: {"0": 3}})))
    since = planned(cluster.options(name, startingTimestamp="2001-01-01T00:00Z"))
    cluster.fill(name, [5])
    assert (strict(), ending()) == (list(range(6)), [0, 1, 2])
    cluster.expire(name)
    cluster.fill(name, [6])
    for query in (strict, ending, since):
        with pytest.raises(raftq.OffsetOutOfRange, match=r"offsets 0 to 5 .*failOnDataLoss"):
            query()
    with pytest.warns(UserWarning, match="offsets 0 to 5"):
        assert lenient() == [6]
    cluster.client.delete_queue(name, force=True)
    cluster.client.create_queue(name)
    with pytest.raises(raftq.OffsetOutOfRange, match="recreated"):
        strict()


def test_retention_that_overtakes_a_running_task_is_an_error(cluster, monkeypatch):
    monkeypatch.setattr("raftq.client.reading.queue_reads.READ_BYTES", 1)
    name = cluster.queue(retain="log")
    for number in range(4):
        cluster.fill(name, [number])
    reader = live.LiveReader(cluster.options(name), live.SCHEMA)
    batches = reader.read(reader.partitions()[0])
    next(batches)
    cluster.expire(name)
    with pytest.raises(raftq.OffsetOutOfRange, match="to 3 "):
        list(batches)


@pytest.mark.parametrize(
    "use",
    [
        lambda source: source.reader(live.SCHEMA),
        lambda source: source.streamReader(live.SCHEMA),
        lambda source: source.writer(live.SCHEMA, False),
        lambda source: source.streamWriter(live.SCHEMA, False),
    ],
)
def test_a_table_without_its_options_names_the_cause(use):
    with pytest.raises(raftq.InvalidArgument, match=r"CREATE TABLE.*TEMPORARY VIEW"):
        use(RaftqDataSource({}))


@pytest.fixture
def stream(cluster):
    readers = []

    def start(name, **options):
        readers.append(live.LiveStreamReader(cluster.options(name, **options), live.SCHEMA))
        return readers[-1]

    yield start
    for reader in readers:
        reader.stop()


def micro_batch(reader, start):
    end = json.loads(json.dumps(reader.latestOffset(start, reader.getDefaultReadLimit())))
    return end, numbers(rows_of(reader, reader.partitions(start, end)))


def test_a_stream_reads_new_partitions_from_their_start(cluster, stream):
    name = cluster.queue(10)
    reader = stream(name)
    checkpoint, _ = micro_batch(reader, reader.initialOffset())
    cluster.client.update_queue(name, partitions=4)
    cluster.fill(name, range(10, 50))
    for running_or_restarted in (reader, stream(name)):
        end, found = micro_batch(running_or_restarted, checkpoint)
        assert sorted(found) == list(range(10, 50))
        assert any(end[name]["next"][1:])
        assert micro_batch(running_or_restarted, end) == (end, [])


def test_available_now_keeps_the_limit_and_ends(cluster, stream):
    name = cluster.queue(100, partitions=3)
    reader = stream(name, maxOffsetsPerTrigger="40")
    reader.prepareForTriggerAvailableNow()
    offset, found = reader.initialOffset(), []
    cluster.fill(name, [100])
    for expected in (40, 40, 20, 0):
        offset, some = micro_batch(reader, offset)
        assert len(some) == expected
        found += some
    assert sorted(found) == list(range(100))
    assert micro_batch(stream(name), offset)[1] == [100]


def test_a_repeated_first_micro_batch_keeps_its_meaning_of_latest(cluster, stream):
    name = cluster.queue(3)
    reader = stream(name, startingOffsets="latest")
    start = reader.initialOffset()
    cluster.fill(name, [3, 4])
    end, found = micro_batch(reader, start)
    again = stream(name, startingOffsets="latest")
    assert found == numbers(rows_of(again, again.partitions(again.initialOffset(), end))) == [3, 4]


@pytest.mark.parametrize("loss", ["retention", "recreated"])
def test_a_stream_reports_data_loss(cluster, stream, loss):
    name = cluster.queue(3, retain="log")
    start = stream(name).initialOffset()
    if loss == "retention":
        cluster.expire(name)
    else:
        cluster.client.delete_queue(name, force=True)
        cluster.client.create_queue(name, partitions=2)
    cluster.fill(name, [8])
    with pytest.raises(raftq.OffsetOutOfRange, match=loss):
        micro_batch(stream(name), start)
    with pytest.warns(UserWarning, match=loss):
        assert micro_batch(stream(name, failOnDataLoss="False"), start)[1] == [8]


def test_a_new_stream_starts_at_what_is_retained_when_it_reads(cluster, stream):
    name = cluster.queue(3, retain="log")
    reader = stream(name)
    start = reader.initialOffset()
    cluster.expire(name)
    cluster.fill(name, [3])
    end, found = micro_batch(reader, start)
    assert found == [3]
    cluster.fill(name, [4])
    cluster.expire(name)
    with pytest.raises(raftq.OffsetOutOfRange, match="offsets 4 to 4"):
        micro_batch(reader, end)


def test_a_stream_that_began_on_an_empty_queue_misses_nothing(cluster, stream):
    name = cluster.queue(retain="log")
    reader = stream(name)
    start = reader.initialOffset()
    cluster.fill(name, [0])
    cluster.expire(name)
    with pytest.raises(raftq.OffsetOutOfRange, match="offsets 0 to 0"):
        micro_batch(reader, start)


def test_a_stream_returns_nothing_before_a_future_start(cluster, stream):
    name = cluster.queue(1)
    reader = stream(name, startingTimestamp="2999-01-01T00:00Z")
    offset = reader.initialOffset()
    cluster.client.update_queue(name, partitions=2)
    for running_or_restarted in reader, stream(name):
        cluster.fill(name, range(5))
        offset, found = micro_batch(running_or_restarted, offset)
        assert found == []
    assert sum(offset[name]["next"]) == 11


def test_messages_removed_before_the_starting_time_are_no_loss(cluster):
    name = cluster.queue(3, retain="log")
    cluster.expire(name)
    cluster.fill(name, [3])
    [row] = read(cluster.options(name), types.StructType().add("log_time", "timestamp"))
    query = planned(cluster.options(name, startingTimestamp=row["log_time"].isoformat()))
    assert query() == [3]
    cluster.client.delete_queue(name, force=True)
    cluster.client.create_queue(name)
    with pytest.raises(raftq.OffsetOutOfRange, match="recreated"):
        query()


def local_time_of_the_last_message(cluster, name, zone):
    rows = read(cluster.options(name), types.StructType().add("log_time", "timestamp"))
    return rows[-1]["log_time"].astimezone(ZoneInfo(zone)).replace(tzinfo=None).isoformat()


@pytest.mark.parametrize("zone", ["America/New_York", "Asia/Kolkata"])
def test_a_batch_read_takes_a_time_without_an_offset_in_the_sessions_zone(cluster, monkeypatch, zone):
    """The planner does not know the zone. In UTC, the New York time precedes a removed message."""
    name = cluster.queue(1, retain="log")
    cluster.expire(name)
    for number in range(1, 4):
        time.sleep(0.002)  # Log times must differ.
        cluster.fill(name, [number])
    text = local_time_of_the_last_message(cluster, name, zone)
    since = planned(cluster.options(name, startingTimestamp=text, minPartitions="2"))
    ending = planned(cluster.options(name, endingTimestamp=text, minPartitions="2"))
    task = SimpleNamespace(getLocalProperty={"spark.sql.session.timeZone": zone}.get)
    monkeypatch.setattr("pyspark.TaskContext.get", lambda: task)
    assert (since(), ending()) == ([3], [1, 2])


def test_a_time_in_a_zone_that_spark_does_not_tell_is_refused(cluster):
    name = cluster.queue(1)
    with pytest.raises(raftq.InvalidArgument, match="endingTimestamp has no UTC offset"):
        read(cluster.options(name, endingTimestamp="2999-01-01"))
    options = cluster.options(name, startingTimestamp="2100-01-01")
    with pytest.raises(raftq.InvalidArgument, match=r"give an offset, as in 2100-01-01T00:00:00\+09:00"):
        live.LiveStreamReader(options, live.SCHEMA, "JST").initialOffset()
    options = cluster.options(name, startingTimestamp="2100-01-01T00:00:00+09:00")
    offset = live.LiveStreamReader(options, live.SCHEMA).initialOffset()
    assert offset[name]["since"] == datetime(2099, 12, 31, 15, tzinfo=UTC).timestamp() * 1e6


def test_a_checkpoint_continues_although_its_starting_time_has_no_offset(cluster, stream):
    name = cluster.queue(2)
    stored, _ = micro_batch(stream(name), stream(name).initialOffset())
    cluster.fill(name, [2])
    assert micro_batch(stream(name, startingTimestamp="2001-01-01"), stored)[1] == [2]


def test_a_deleted_queue_is_data_loss(cluster, stream):
    gone = cluster.queue(1)
    names = f"{gone},{cluster.queue(2)}"
    query = planned(cluster.options(names, failOnDataLoss="false"))
    start = stream(names).initialOffset()
    cluster.client.delete_queue(gone, force=True)
    with pytest.raises(raftq.QueueNotFound):
        micro_batch(stream(names), start)
    with pytest.warns(UserWarning, match=gone):
        assert query() == micro_batch(stream(names, failOnDataLoss="false"), start)[1] == [0, 1]


def test_a_read_leaves_out_duplicates(cluster):
    name = cluster.queue(1, dedup_window=3600)
    cluster.client.send_many(name, [b"1", b"2", b"3"], dedup_id=["a", "b", "a"])
    cluster.client.send(name, b"4", dedup_id="b")
    cluster.client.send(name, b"5")
    assert numbers(read(cluster.options(name, view="physical"))) == [0, 1, 2, 3, 4, 5]
    for tasks in ("1", "6"):
        assert numbers(read(cluster.options(name, minPartitions=tasks))) == [0, 1, 2, 5]


def test_a_stream_neither_waits_for_a_cancellation_nor_retracts_a_row(cluster, stream):
    name = cluster.queue(dedup_window=3600)
    early, late = (cluster.client.send(name, body, delay=3600, dedup_id=body.decode()) for body in (b"1", b"2"))
    cluster.client.cancel(name, early)
    running = stream(name)
    offset, found = micro_batch(running, running.initialOffset())
    assert found == [2]
    cluster.client.cancel(name, late)
    cluster.client.send_many(name, [b"2", b"3"], dedup_id=["2", "3"])
    assert micro_batch(running, offset)[1] == [3]
