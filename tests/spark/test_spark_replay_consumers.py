"""A replay with consumers, on a real node. Most tests make the attempts up, and so need no JVM."""

import asyncio
import json
import os
import time
from contextlib import nullcontext
from itertools import count
from types import SimpleNamespace

import pytest

pytest.importorskip("pyspark", reason="pyspark is not installed")

from spark_live import KEY, InProcess, TaskKilled, live_cluster, shipped
from support.waiting import until
from typer.testing import CliRunner

import raftq
from raftq.cli.main import app
from raftq.spark import task_runner as spark_tasks
from raftq.spark.cluster_connection import Connection
from raftq.spark.pipeline import replay_player
from raftq.spark.pipeline.consumers import consumer_slots, played_consumers, recorded_attempts
from raftq.spark.pipeline.consumers.played_consumers import pack
from raftq.spark.pipeline.consumers.scripts import RecordedAttempt
from raftq.spark.pipeline.export import export
from raftq.spark.pipeline.replay import replay


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with live_cluster(tmp_path_factory.mktemp("consumers")) as running:
        yield running


class MadeUp:
    """Stands in for the recorded attempts."""

    def __init__(self, cluster):
        self.cluster = cluster
        self.subscriptions = []
        self.notes = []
        self.backlog = None
        self.blocks = {}

    def add(self, queue, subscription="default", *, dies=lambda _: False, delay_us=0, keys=None):
        """Every message is handled for a millisecond. One whose body `dies` fails twice."""
        attempts = []
        for message in self.cluster.messages(queue, keys):
            for number, outcome in enumerate(["nacked", "dead"] if dies(message.body) else ["acked"]):
                due = delay_us + 2_000 * number
                times = {"sent": 0, "due": due, "delivered": due, "ended": due + 1_000}
                attempts.append(RecordedAttempt(message.partition, message.offset, outcome, **times, handling=1_000))
        self.blocks.setdefault(queue, []).append(pack(queue, subscription, attempts))
        self.subscriptions.append(
            played_consumers.RecordedSubscription(queue, subscription, len(attempts), 50_000, slots=1)
        )

    def map(self, task, parts):
        """One task at a time, as on a Spark with fewer cores than it promised."""
        return [self._run(task, part) for part in parts]

    def _run(self, task, part):
        blocks = [block for queue in part.queues for block in self.blocks.get(queue, ())]
        try:
            return shipped(asyncio.run(shipped(task)(shipped(part), blocks)))
        except TaskKilled:
            return self._run(task, part)


@pytest.fixture
def made_up(cluster, monkeypatch):
    attempts = MadeUp(cluster)
    monkeypatch.setattr(spark_tasks, "executors", lambda *_: nullcontext(InProcess()))
    monkeypatch.setattr(spark_tasks, "own_session", lambda *_: nullcontext())
    monkeypatch.setattr(recorded_attempts, "read_attempts", lambda *_, **__: nullcontext(attempts))
    monkeypatch.setattr(consumer_slots, "_POLL_SECONDS", 0.02)
    monkeypatch.setattr(played_consumers, "_ACKNOWLEDGEMENT_SECONDS", 0.1)
    return attempts


def copy(cluster, *queues, source=None, **options):
    options = {"speed": "max", "consumers": 3, "prefix": "copy-"} | options
    return replay(source or cluster.data, cluster.url, queues=queues, **options)


def dead_bodies(cluster, queue, subscription="default"):
    letters = cluster.client.dead_letters(queue, subscription=subscription)
    return sorted(int(letter.body) for letter in letters)


def run(*arguments):
    return CliRunner().invoke(app, list(map(str, arguments)), catch_exceptions=False)


def test_each_subscription_fails_on_its_own_messages(cluster, made_up):
    first = cluster.queue(20, partitions=2, delivery_limit=2, backoff=60, max_in_flight=50)
    second = cluster.queue(20, partitions=2, ordering="key")
    unconsumed = cluster.queue(3)
    cluster.client.pause_queue(first)
    made_up.add(first, dies=lambda body: int(body) % 5 == 0)
    made_up.add(first, "audit", dies=lambda body: body == b"7")
    made_up.add(second, dies=lambda body: int(body) in {3, 11})
    cluster.client.create_queue(f"copy-{second}", partitions=3, ordering="key")
    report = copy(cluster, first, second, unconsumed)
    assert (report.verified, report.messages, report.tasks) == (True, 43, 2)
    assert dead_bodies(cluster, f"copy-{first}") == [0, 5, 10, 15]
    assert dead_bodies(cluster, f"copy-{first}", "audit") == [7]
    assert dead_bodies(cluster, f"copy-{second}") == [3, 11]
    assert sorted(
        (one.messages, one.recorded.attempts, one.replayed.attempts, one.replayed.dead) for one in report.subscriptions
    ) == [(20, 21, 21, 1), (20, 22, 22, 2), (20, 24, 24, 4)]
    made = cluster.client.describe_queue(f"copy-{first}")
    assert set(made.subscriptions) == {"default", "audit"}
    assert made.options.items() >= {"backoff": 60, "max_in_flight": 50, "delivery_limit": 2}.items()
    assert cluster.client.describe_queue(f"copy-{unconsumed}").ready == 3
    assert report.notes == [f"no consumers were played for queue {unconsumed!r}, which had no deliveries"]


@pytest.mark.parametrize("forwards", [False, True])
def test_a_target_takes_a_second_run(cluster, made_up, forwards):
    name = cluster.queue(3)
    made_up.add(name, dies=lambda body: body == b"2")
    if forwards:
        cluster.client.create_queue(f"copy-{name}", dead_letter_queue=cluster.queue())
    for _run in range(2):
        report = copy(cluster, name)
        assert (report.mismatches, report.subscriptions[0].replayed.dead) == ([], 1)


def test_a_second_run_within_the_dedup_window_says_why_it_failed(cluster, made_up):
    name = cluster.queue(dedup_window=3_600)
    cluster.client.send(name, b"1", dedup_id="a")
    made_up.add(name)
    assert copy(cluster, name).verified
    assert "duplicates of an earlier run" in copy(cluster, name).mismatches[0]


def test_a_killed_task_continues(cluster, made_up, monkeypatch):
    name = cluster.queue(30, partitions=2)
    made_up.add(name, dies=lambda body: int(body) % 4 == 0)
    calls = count(1)
    settle = consumer_slots.ConsumerSlots._settle

    async def dying(*arguments):
        if next(calls) == 15:
            raise TaskKilled
        await settle(*arguments)

    monkeypatch.setattr(consumer_slots.ConsumerSlots, "_settle", dying)
    report = copy(cluster, name)
    assert (report.verified, report.messages) == (True, 30)
    assert dead_bodies(cluster, f"copy-{name}") == list(range(0, 30, 4))
    assert report.subscriptions[0].replayed.dead == 8
    assert "since Spark retried it" in report.notes[0]


def test_encrypted_messages_need_no_key_and_duplicates_no_slot(cluster, made_up):
    name = cluster.queue(encrypted=True, dedup_window=3_600)
    with raftq.Client(cluster.url, encryption_keys={name: KEY}) as client:
        client.send_many(name, [b"1", b"1", b"2"], dedup_id=["a", "a", "b"])
    made_up.add(name, dies=lambda body: body == b"2", keys={name: KEY})
    report = copy(cluster, name, source=cluster.url)
    assert (report.verified, report.subscriptions[0].messages) == (True, 2)
    with raftq.Client(cluster.url, encryption_keys={f"copy-{name}": KEY}) as client:
        assert [letter.body for letter in client.dead_letters(f"copy-{name}")] == [b"2"]


def test_a_delay_is_scaled_like_an_arrival_and_is_no_wait(cluster, made_up, monkeypatch):
    name = cluster.queue(1, delay=3_600)
    made_up.add(name, delay_us=3_600_000_000)
    handled = SimpleNamespace(after=None)
    settle = consumer_slots.ConsumerSlots._settle

    async def noting(self, message, step):
        handled.after = time.time() - message.source.log_time_us(message.offset) / 1e6
        await settle(self, message, step)

    monkeypatch.setattr(consumer_slots.ConsumerSlots, "_settle", noting)
    report = copy(cluster, name, speed=10_000)
    assert handled.after >= 0.36
    assert report.subscriptions[0].replayed.wait_seconds["max"] < handled.after * 1.01 - 0.35
    assert report.notes == []


def test_a_message_of_another_producer_is_never_settled(cluster, made_up):
    name = cluster.queue(5, delivery_limit=1)
    made_up.add(name)

    def progress(text, done, _total):
        if text == "replaying" and not sent:
            sent.append(cluster.client.send(f"copy-{name}", b"theirs"))

    sent = []
    with pytest.raises(raftq.InvalidArgument, match="from another producer"):
        copy(cluster, name, progress=progress)
    assert cluster.client.message_status(f"copy-{name}", sent)[0].state in {"ready", "in_flight"}
    assert set(cluster.client.describe_queue(f"copy-{name}").subscriptions) == {"default"}


@pytest.mark.parametrize(
    ("options", "messages", "problem"),
    [
        ({}, 2, "holds 2 other messages"),
        ({"paused": True}, 0, "is paused"),
        ({"ordering": "timestamp"}, 0, "would be late"),
        ({"max_messages": 9}, 0, "--no-verify"),
    ],
)
def test_an_unsuitable_target_is_refused_untouched(cluster, made_up, options, messages, problem):
    names = cluster.queue(1), cluster.queue(1)
    for name in names:
        made_up.add(name)
    cluster.client.create_queue(f"copy-{names[1]}", **options)
    if messages:
        cluster.fill(f"copy-{names[1]}", range(messages))
    before = cluster.client.list_queues()
    with pytest.raises(raftq.InvalidArgument, match=problem):
        copy(cluster, *names)
    assert cluster.client.list_queues() == before
    assert cluster.client.describe_queue(f"copy-{names[1]}").ready == messages


def test_refusals(cluster, made_up, tmp_path):
    name = cluster.queue(1)
    export(cluster.url, tmp_path, queues=[name])
    before = cluster.client.list_queues()
    with pytest.raises(raftq.InvalidArgument, match="has messages but no deliveries"):
        copy(cluster, source=tmp_path)
    with pytest.raises(raftq.InvalidArgument, match=f"no deliveries of queue '{name}'"):
        copy(cluster, name)
    with pytest.raises(raftq.InvalidArgument, match="into itself"):
        copy(cluster, name, prefix="")
    for consumers in (0, 1.5, True, "2", 10_001):
        with pytest.raises(raftq.InvalidArgument, match="whole number from 1 to 10,000"):
            copy(cluster, name, consumers=consumers)
    assert run("replay", cluster.data, "--to", cluster.url, "--consumers", 0).exit_code == 2
    assert run("bench", "--consumers", 1).exit_code == 2
    assert "no deliveries" in run("bench", "--replay", tmp_path, "--consumers", 1).stderr
    assert cluster.client.list_queues() == before


def test_verification_reads_what_the_consumers_have_settled(cluster, made_up, monkeypatch):
    name = cluster.queue(5)
    made_up.add(name)
    columns = replay_player._columns
    monkeypatch.setattr(replay_player, "_columns", lambda *given: columns(*given)._replace(keys=None))
    assert "differs from the source" in copy(cluster, name).mismatches[0]


def archived(cluster, directory):
    assert run("archive", directory, "--url", cluster.url).exit_code == 0
    return directory


def moment_between_sends():
    time.sleep(0.005)
    moment = time.time()
    time.sleep(0.005)
    return moment


@pytest.mark.parametrize("consumers", [[], ["--consumers", 2]])
def test_a_span_of_an_archive_is_replayed(made_up, tmp_path, consumers):
    with live_cluster(tmp_path / "data") as cluster:
        made_up.cluster = cluster
        name = cluster.queue(3)
        bounds = ["--since", moment_between_sends()]
        cluster.fill(name, range(3, 5))
        bounds += ["--until", moment_between_sends()]
        cluster.fill(name, range(5, 9))
        made_up.add(name)
        archive = archived(cluster, tmp_path / "archive")
        cluster.client.create_queue(f"a-{name}", retain="log")
        options = ["--to", cluster.url, "--prefix", "a-", "--speed", "max", *bounds, *consumers]
        assert "3 messages were before --since" in run("replay", archive, *options).stdout
        assert cluster.numbers(f"a-{name}") == [3, 4]
        benchmark = ["--url", cluster.url, "--json", *bounds, *consumers]
        assert json.loads(run("bench", "--replay", archive, *benchmark).stdout)["messages"] == 2
        for source in (cluster.url, cluster.data):
            assert "only if the source is a log archive" in run("replay", source, *options).stderr
        assert run("bench", *bounds).exit_code == 2


def test_a_gap_at_the_end_of_a_partition_is_reported(made_up, tmp_path):
    with live_cluster(tmp_path / "data") as cluster:
        name = cluster.queue(3)
        archive = archived(cluster, tmp_path / "archive")
        earlier = set(archive.rglob("*"))
        cluster.client.send(name, os.urandom(200_000))
        added = set(archived(cluster, archive).rglob("*")) - earlier
        lost = max(added, key=lambda path: path.stat().st_size)
        lost.unlink()
        report = copy(cluster, name, source=archive, consumers=None, allow_gaps=True)
    [note] = report.notes
    assert f"{lost.name} is missing" in note


def test_a_doubtful_estimate_is_reported_in_text_and_json(cluster, made_up):
    name = cluster.queue(2)
    made_up.add(name)
    command = ["replay", cluster.data, "--to", cluster.url, "-q", name, "--speed", "max"]
    assert run(*command, "--recorded-consumers", 2).exit_code == 2
    with pytest.raises(raftq.InvalidArgument, match="recorded_consumers must be a whole number"):
        copy(cluster, name, recorded_consumers=0)
    command += ["--consumers", 2]
    assert "doubtful" not in run(*command, "--prefix", "a-").output
    made_up.subscriptions[0] = made_up.subscriptions[0]._replace(is_doubtful=True)
    shown = run(*command, "--prefix", "b-")
    assert "doubtful" in shown.stdout
    assert "--recorded-consumers" in shown.output
    report = json.loads(run(*command, "--prefix", "c-", "--recorded-consumers", 7, "--json").stdout)
    assert report["recorded_consumers"] == 7
    assert report["subscriptions"][0]["estimate_is_doubtful"]
    assert "better than 7" in report["notes"][0]


def test_commands(made_up, tmp_path):
    with live_cluster(tmp_path / "data") as cluster:
        made_up.cluster = cluster
        name = cluster.queue(6)
        made_up.add(name, dies=lambda body: body == b"2")
        options = ["--url", cluster.url, "--consumers", 2]
        row = json.loads(run("bench", "--replay", cluster.url, *options, "--json").stdout)
        assert (row["consumers"], row["subscriptions"][0]["replayed"]["dead"]) == (2, 1)
        assert row["wait_p99_ms"] >= row["recorded_wait_p99_ms"]
        plot = tmp_path / "replay.svg"
        options = ["--to", cluster.url, "-q", name, "--consumers", 2, "--speed", "max"]
        shown = run("replay", cluster.data, *options, "--prefix", "a-", "--plot", plot).stdout
        lines = [line.split()[:4] for line in shown.splitlines()]
        assert ["recorded", "1", "7", "1"] in lines
        assert ["replayed", "2", "7", "1"] in lines
        assert f"Backlog of a-{name}" in plot.read_text()
        report = json.loads(run("replay", cluster.data, *options, "--prefix", "b-", "--json").stdout)
        assert report["subscriptions"][0]["replayed"]["backlog"][0].keys() == {"seconds", "messages"}


@pytest.mark.soak_cases("url", "data")
@pytest.mark.parametrize("kind", ["archive", "url", "data"])
def test_recorded_consumers_are_played_on_spark(cluster, spark, kind, tmp_path):
    name = cluster.queue(partitions=2, delivery_limit=2, backoff=None)
    client = cluster.client
    client.subscribe(name, "audit")
    begun = moment_between_sends()
    cluster.fill(name, range(8))
    # These two reach no handler, so they are neither failures nor handling times.
    client.nack(client.receive(name, max_messages=2), count=False)
    while messages := client.receive(name):
        time.sleep(0.03)
        if int(messages[0].body) % 3:
            client.ack(messages)
        else:
            client.nack(messages, reason="<boom>")
    client.ack(client.receive(name, subscription="audit"))
    client.receive(name, subscription="audit", visibility_timeout=3_600)
    client.send(name, b"8", delay=86_400)
    crashed = cluster.queue(1, delivery_limit=1)
    client.receive(crashed, visibility_timeout=0.05)
    until(lambda: client.describe_queue(crashed).dead)
    assert run("archive", tmp_path, "--url", cluster.url).exit_code == 0
    span = {"since": begun} if kind == "archive" else {}
    source = {"archive": tmp_path, "url": Connection.resolve(cluster.url), "data": cluster.data}[kind]
    report = copy(
        cluster, name, crashed, source=source, speed=100, consumers=2, recorded_consumers=3, spark=spark, **span
    )
    assert (report.verified, report.messages) == (True, 10)
    assert dead_bodies(cluster, f"copy-{name}") == dead_bodies(cluster, name) == [0, 3, 6]
    assert {letter.error for letter in client.dead_letters(f"copy-{name}")} == {"<boom>"}
    reports = {(one.queue, one.subscription): one for one in report.subscriptions}
    audit, default = reports[f"copy-{name}", "audit"], reports[f"copy-{name}", "default"]
    expired = reports[f"copy-{crashed}", "default"]
    assert (expired.replayed.dead, expired.assumed, expired.handling_seconds) == (1, 1, None)
    assert (default.recorded.attempts, default.replayed.attempts, default.assumed) == (11, 11, 0)
    assert (default.recorded.slots, default.estimate_is_doubtful) == (3, False)
    assert default.handling_seconds["p90"] >= 0.015
    assert (audit.recorded.attempts, audit.replayed.attempts, audit.assumed) == (2, 2, 7)
    assert client.describe_queue(f"copy-{name}", subscription="audit").settled == 9


def test_subscriptions_get_their_own_slots_and_each_run_its_own_queues(cluster, made_up):
    real_letters = cluster.queue()
    short = cluster.queue(2, dead_letter_queue=real_letters, dedup_window=3_600)
    long = "q" * 80
    cluster.client.create_queue(long)
    cluster.client.send(long, b"1")
    made_up.add(short, dies=lambda _: True)
    made_up.add(short, "audit")
    made_up.add(long)
    command = ["replay", cluster.data, "--to", cluster.url, "--speed", "max", "--json"]
    for amount in (f"{short}=4", f"{short}~audit=2.5x", f"{long}=7"):
        command += ["--consumers", amount]
    reports = [json.loads(run(*command, "--prefix", "r-{run}-").stdout) for _paste in range(2)]
    for report in reports:
        assert (report["verified"], len(report["created"])) == (True, 2)
        assert report["consumers"] == {short: 4, f"{short}~audit": "2.5x", long: 7}
        assert [each["replayed"]["slots"] for each in report["subscriptions"]] == [3, 4, 7]
    assert not reports[0]["queues"].keys() & reports[1]["queues"].keys()
    assert cluster.client.describe_queue(real_letters).depth == 0


@pytest.mark.parametrize(
    ("arguments", "problem"),
    [
        (["--consumers", "0x"], "or a multiple like 2x"),
        (["--consumers", "QUEUE="], "or a multiple like 2x"),
        (["--consumers", "=2"], "needs names like"),
        (["--consumers", "QUEUE~misspelled=2"], "no such subscription"),
        (["--consumers", "2", "--recorded-consumers", "2x"], "must be a whole number"),
        (["--consumers", "2", "--backlog"], "needs --consumers and --since"),
        (["--keys-in-turn"], "need --consumers"),
        (["--to", "TEST_CLUSTER_URL"], "replace TEST_CLUSTER_URL with the URL"),
    ],
)
def test_wrong_flags_are_refused_before_a_queue_is_created(cluster, made_up, arguments, problem):
    name = cluster.queue(1)
    made_up.add(name)
    before = cluster.client.list_queues()
    arguments = [argument.replace("QUEUE", name) for argument in arguments]
    result = run("replay", cluster.data, "--to", cluster.url, "--prefix", "x-", *arguments)
    assert result.exit_code
    assert problem in " ".join(result.stderr.replace("│", "").split())
    assert cluster.client.list_queues() == before


def test_the_backlog_is_what_waited_or_became_due_in_the_span(cluster, spark, tmp_path):
    name = cluster.queue()
    client = cluster.client
    client.subscribe(name, "unplayed")
    client.send(name, b"0")
    client.ack(client.receive(name))
    client.send(name, b"1", delay=86_400)
    client.send_many(name, [b"2", b"3"])
    client.send(name, b"4", delay=1)
    since = moment_between_sends()
    client.send(name, b"5")
    client.ack(client.receive(name, subscription="unplayed"))
    client.ack(client.receive(name))
    until(lambda: client.describe_queue(name).ready == 3)
    client.ack(client.receive(name))
    client.create_queue(f"copy-{name}", retain="log")
    report = copy(
        cluster,
        source=archived(cluster, tmp_path),
        consumers={f"{name}~default": 2},
        since=since,
        backlog=True,
        speed=10,
        spark=spark,
    )
    assert report.verified
    assert cluster.numbers(f"copy-{name}") == [2, 3, 4, 5]
    [played] = report.subscriptions
    assert (played.replayed.attempts, played.left_waiting) == (2, 2)
    assert played.replayed_all_wait_seconds["max"] >= played.replayed.wait_seconds["max"]
    assert any("3 messages from before --since" in note for note in report.notes)
