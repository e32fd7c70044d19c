"""Consumers of a verified replay get what consumers of its source got.

The intended differences are these:

- Settlement is not replayed. A message that was purged, dropped, late or expired in the source is delivered by
  the target.
- A delay that has passed does not change the order in the target.
- A message that missed the reorder window is replayed where it arrived, as a consumer that keeps up gets it.
"""

import random
import time
from collections import defaultdict
from contextlib import nullcontext
from itertools import count, pairwise

import pytest
from support.waiting import until

pytest.importorskip("pyspark", reason="pyspark is not installed")

from spark_live import InProcess, live_cluster

from raftq.base import batch
from raftq.base.wire.read_requests import StoredBatch
from raftq.spark import task_runner as spark_tasks
from raftq.spark.pipeline import blocks
from raftq.spark.pipeline.export import export
from raftq.spark.pipeline.recordings.unfiltered import DuplicateGuesser, Unfiltered
from raftq.spark.pipeline.replay import replay
from raftq.spark.pipeline.replay_player import TargetIds, TimeOrder

WINDOW = 0.3
"""Of deduplication and reordering. The source's decisions count, so a slow machine changes nothing."""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with live_cluster(tmp_path_factory.mktemp("twin")) as running:
        yield running


@pytest.fixture(autouse=True)
def no_jvm(monkeypatch):
    monkeypatch.setattr(spark_tasks, "executors", lambda *_: nullcontext(InProcess()))


def drain(client, name):
    """Everything that a consumer gets once nothing is delayed any more."""
    until(lambda: not client.describe_queue(name).delayed, every=0.02)
    found = []
    while client.describe_queue(name).ready:
        messages = client.receive(name, max_messages=1000)
        client.ack(messages)
        found += messages
    return found


def copy(cluster, names, prefix="copy-", source=None, speed="max", **options):
    origin = source or cluster.url
    return replay(origin, cluster.url, queues=names, prefix=prefix, speed=speed, **options)


def random_options(chance):
    ordering = chance.choice(("arrival", "key", "timestamp"))
    choices = {
        "partitions": (2, 3),
        "dedup_window": (WINDOW, WINDOW, 3600),
        "message_ttl": (WINDOW, 3600),
        "on_expiry": ("discard",),
        "max_messages": (12,),
        "overflow": ("drop_oldest", "dead_letter"),
        "retain": ("log",),
        "compression": ("zstd",),
    }
    if ordering == "timestamp":
        choices["reorder_window"] = (WINDOW,)
    else:
        choices |= {"priorities": (3,), "delay": (0.05,)}
    options = {name: chance.choice(values) for name, values in choices.items() if chance.random() < 0.5}
    return {"ordering": ordering, **options}


class Twin:
    """A queue with random options and operations, and the check of its copy."""

    def __init__(self, cluster, seed):
        self.client, self.chance = cluster.client, random.Random(seed)
        self.options = random_options(self.chance)
        self.name = cluster.queue(**self.options)
        self.label = f"seed {seed}: {self.options}"
        self.numbers, self.accepted, self.scheduled, self.duplicates = count(), [], set(), 0
        self.delivered, self.overdue, self.cancelled = [], set(), 0

    def operate(self):
        for _ in range(10):
            self.send()
        if self.chance.random() < 0.1:
            self.client.purge_queue(self.name)

    def send(self):
        chance, body = self.chance, b"%d" % next(self.numbers)
        options = {"key": chance.choice((None, b"a", b"b")), "headers": {"n": chance.randrange(9)}}
        options["timestamp"] = time.time() + chance.choice((0, 0, -0.1, -0.05, 0.1, -60, 60))
        options["ttl"] = chance.choice((None, None, None, 0.01, 3600))
        if "dedup_window" in self.options:
            options["dedup_id"] = chance.choice((None, "x", "y", "z"))
        if "priorities" in self.options:
            options["priority"] = chance.randrange(3)
        if self.options["ordering"] != "timestamp" and chance.random() < 0.2:
            # A message that expires or is dropped before it is cancelled would wait in the copy.
            may_end = options["ttl"] == 0.01 or self.options.get("message_ttl") == WINDOW or "overflow" in self.options
            options["delay"] = 0.1 if may_end else chance.choice((0.1, 3600))
            self.scheduled.add(body)
        if self.options.get("overflow") or self.has_room():
            receipt = self.client.send(self.name, body, **options)
            self.duplicates += receipt.duplicate
            # It was stored before this moment, and the shortest window decides.
            if self.options["ordering"] == "timestamp" and options["timestamp"] < time.time() - WINDOW:
                self.overdue.add(body)
            if not receipt.duplicate:
                if options.get("delay") == 3600:
                    assert self.client.cancel(self.name, receipt) == 1
                    self.cancelled += 1
                else:
                    self.accepted.append(body)

    def has_room(self):
        if "max_messages" not in self.options:
            return True
        share = self.options["max_messages"] // self.options.get("partitions", 1)
        partitions = self.client.describe_queue(self.name).partitions
        return all(each.subscriptions["default"].depth < share for each in partitions)

    def check(self, copy_name):
        copied = drain(self.client, copy_name)
        assert sorted(each.body for each in copied) == sorted(self.accepted), self.label
        source = self.client.describe_queue(self.name).counts
        not_delivered = source.dead + source.discarded - self.duplicates - self.cancelled
        assert len(copied) == len(self.delivered) + not_delivered, self.label
        both = {each.body for each in self.delivered}
        assert self.view(copied, both) == self.view(self.delivered, both), self.label

    def view(self, messages, bodies):
        """Content and order, within each partition or, if that is all the queue promises, key."""
        found = defaultdict(list)
        for each in messages:
            if each.body in bodies:
                key = (each.key or each.body) if self.options["ordering"] == "key" else None
                lane = each.body if each.body in self.scheduled | self.overdue else (each.partition, key)
                found[lane].append((each.body, each.key, each.headers, each.timestamp))
        return found


@pytest.mark.parametrize("seeds", [range(12), pytest.param(range(12, 150), marks=pytest.mark.soak, id="many")])
@pytest.mark.usefixtures("unchecked_lifetimes")
def test_twins(cluster, tmp_path, seeds):
    twins = [Twin(cluster, seed) for seed in seeds]
    for _ in range(3):
        for twin in twins:
            twin.operate()
        time.sleep(WINDOW)
    for twin in twins:
        twin.delivered = drain(cluster.client, twin.name)
    assert sum(twin.duplicates for twin in twins) > 0
    names = [twin.name for twin in twins]
    export(cluster.url, tmp_path, queues=names)
    sources = [(cluster.url, "max"), (cluster.data, "max"), (tmp_path, 20)]
    for at, (source, speed) in enumerate(sources):
        report = copy(cluster, names, f"twin{at}-", source, speed)
        assert (report.verified, report.mismatches) == (True, [])
        for twin in twins:
            twin.check(f"twin{at}-{twin.name}")


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"max_messages": 4, "overflow": "dead_letter"}, "(overflow)"),
        ({"max_messages": 4, "overflow": "drop_oldest"}, "up to 6 replayed messages"),
        ({"message_ttl": 60, "delay": 60}, "message_ttl ends before"),
    ],
)
def test_a_target_that_will_not_deliver_is_not_verified(cluster, options, text):
    name = cluster.queue()
    for number in range(10):
        cluster.client.send(name, b"%d" % number, timestamp=5.0)
    cluster.client.create_queue(f"copy-{name}", **options)
    report = copy(cluster, [name])
    assert report.verified is False
    assert text in report.mismatches[0]


def test_a_target_that_has_delivered_a_later_timestamp_is_not_verified(cluster):
    name, client = cluster.queue(), cluster.client
    client.send_many(name, [b"old"] * 10, timestamp=5.0)
    client.create_queue(f"copy-{name}", ordering="timestamp")
    client.send(f"copy-{name}", b"newer", timestamp=6.0)
    client.ack(client.receive(f"copy-{name}", wait=30))
    report = copy(cluster, [name])
    assert report.verified is False
    assert "dead-lettered 10 replayed messages without delivering them" in report.mismatches[0]


def test_ids_that_the_target_already_knows_are_not_verified(cluster):
    name = cluster.queue(dedup_window=3600)
    cluster.client.send(name, b"1", dedup_id="x")
    assert [copy(cluster, [name]).verified for _ in range(2)] == [True, False]


def test_other_traffic_and_rejections_by_consumers_are_ignored(cluster):
    name, client = cluster.queue(4), cluster.client
    client.create_queue(f"copy-{name}", max_messages=5, overflow="drop_oldest")
    client.send_many(f"copy-{name}", [b"old"] * 4)

    def reject(text, *_):
        if text.startswith("verifying"):
            for message in client.receive(f"copy-{name}", max_messages=3, wait=30):
                message.nack(reject=True)

    assert copy(cluster, [name], progress=reject).verified


def test_a_target_without_deduplication_gets_no_duplicates(cluster):
    name = cluster.queue(dedup_window=3600)
    for body in (b"1", b"2"):
        cluster.client.send(name, body, dedup_id="x")
    cluster.client.create_queue(f"copy-{name}")
    assert copy(cluster, [name]).verified
    assert cluster.numbers(f"copy-{name}") == [1]


def reuse_an_id(cluster, later_window):
    """A queue that delivers a, a and b. It has also discarded a duplicate and a cancelled message."""
    name, client = cluster.queue(dedup_window=0.001), cluster.client
    for body in (b"a", b"a", b"b"):
        time.sleep(0.01)
        assert not client.send(name, body, dedup_id="x").duplicate
    client.cancel(name, client.send(name, b"c", delay=3600))
    client.update_queue(name, dedup_window=3600)
    assert client.send(name, b"duplicate", dedup_id="x").duplicate
    client.update_queue(name, dedup_window=later_window)
    return name


@pytest.mark.parametrize("later_window", [7200, 0.001, None])
def test_a_changed_window_changes_nothing_that_is_delivered(cluster, tmp_path, later_window):
    name = reuse_an_id(cluster, later_window)
    export(cluster.url, tmp_path / "live", queues=[name])
    export(cluster.data, tmp_path / "files", queues=[name])
    for at, source in enumerate((cluster.url, cluster.data, tmp_path / "live", tmp_path / "files")):
        assert copy(cluster, [name], f"copy{at}-", source).verified
        bodies = [each.body for each in drain(cluster.client, f"copy{at}-{name}")]
        assert bodies == [b"a", b"a", b"b"]


@pytest.mark.parametrize(
    ("discarded", "expected", "is_doubtful"),
    [(0, [0, 0, 0], False), (1, [0, 1, 0], True), (2, [0, 1, 1], False), (3, [0, 1, 1], True)],
)
def test_guessed_duplicates_must_add_up_to_the_discarded_ones(discarded, expected, is_doubtful):
    guesser = DuplicateGuesser(Unfiltered({0: 99}, dedup_window_us=10, discarded={0: (0, discarded)}), 0)
    marks = guessed(guesser, block_of([(at, b"%d" % at, b"x" * 16, 1) for at in (1, 2, 3)]))
    assert (marks, guesser.is_doubtful) == (expected, is_doubtful)


def guessed(guesser, block):
    """For each row of an earlier release's export, whether it is taken for a duplicate."""
    originals = guesser.originals(block)["offset"].to_pylist()
    return [offset not in originals for offset in block["offset"].to_pylist()]


def block_of(messages, first=0):
    """Messages as (log time, body, dedup id, timestamp)."""
    stored = [
        StoredBatch(
            *(0, offset, log_time), batch.encode([body], queue=1, partition=0, dedup_hashes=[dedup], times=timestamp)
        )
        for offset, (log_time, body, dedup, timestamp) in enumerate(messages, first)
    ]
    [block] = blocks.decode(stored)
    return block


@pytest.mark.parametrize(("first", "expected"), [(0, [0, 1, 1, 0, 1]), (9, [0, 1, 0, 1, 0])])
def test_an_id_whose_first_use_may_be_gone_hides_only_equal_messages(first, expected):
    sent = zip((1, 2, 9, 11, 12), (b"a", b"a", b"b", b"b", b"c"), strict=True)
    block = block_of([(at, body, b"x" * 16, 1) for at, body in sent], first)
    guesser = DuplicateGuesser(Unfiltered({0: 99}, dedup_window_us=10, has_one_window=True), 0)
    assert guessed(guesser, block) == expected


def test_an_id_is_sent_again_only_when_the_target_has_surely_forgotten_it():
    dedup, ids = b"x" * 16, TargetIds(100_000_000)
    for now, expected in [(0, dedup), (110, None), (200, dedup)]:
        assert ids.assign(block_of([(1, b"", dedup, 1)]), now)["dedup_hash"].to_pylist() == [expected]


@pytest.mark.parametrize("small_bytes", [1, 1 << 20])
def test_timestamp_order_does_not_depend_on_block_boundaries(monkeypatch, small_bytes):
    monkeypatch.setattr("raftq.spark.pipeline.replay_player._SMALL_BYTES", small_bytes)
    chance = random.Random(1)
    times = [(at, at + chance.randint(-15, 15)) for at in range(100, 300)]
    block = block_of([(at, b"", None, timestamp) for at, timestamp in times])
    capped = [min(max(timestamp, at - 10), at + 10) for at, timestamp in times]
    for _ in range(5):
        order, found = TimeOrder(10), []
        for start, stop in pairwise([0, *sorted(chance.sample(range(1, 200), 20)), 200]):
            order.add(block[start:stop])
            found += order.let_through(times[stop - 1][0])
        assert found
        found += order.let_through(None)
        offsets = [offset for each in found for offset in each["offset"].to_pylist()]
        assert offsets == sorted(range(200), key=capped.__getitem__)
