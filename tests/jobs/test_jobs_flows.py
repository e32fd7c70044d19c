"""Flows on a real node: their steps, their endings, retries and aborts."""

import asyncio
import threading
import time
from collections import Counter
from dataclasses import dataclass
from decimal import Decimal

import jobs_album
import jobs_world as world
import pytest
from jobs_album import Album, failure_of, retry, wait_for_members
from jobs_world import working
from support.waiting import until
from typer.testing import CliRunner

from raftq.cli.main import app
from raftq.errors import InvalidArgument, InvalidCall, MessageTooLarge
from raftq.jobs import Progress, current

cluster, client, prefix = world.cluster, world.client, world.prefix
create, jobs = world.create, world.jobs
quick_discovery = jobs_album.quick_discovery

pytestmark = pytest.mark.cluster


@dataclass
class Price:
    amount: Decimal


@pytest.mark.parametrize("count", [0, 1, 300])
def test_one_slot_runs_the_steps_in_order(jobs, count, caplog):
    album = Album(jobs)
    job = album.start(count)
    assert job.progress() == Progress(0, count + 1)
    with working(jobs):
        assert job.result(60) == [photo * 10 for photo in range(count)]
    assert album.runs == [*range(count), "publish"]
    assert jobs.get(job.id).result(0) == job.result(0)
    assert job.progress() == Progress(count + 1, count + 1)
    assert not album.failures
    assert "deadlock" not in caplog.text


def test_an_empty_flow_succeeds(jobs):
    with jobs.flow() as flow:
        pass
    with working(jobs):
        assert flow.job.result(60) is None


def test_typed_values_pass_through_an_async_chain_that_a_task_starts(jobs):
    @jobs.task(name="price")
    async def price(base: Price) -> Price:
        earlier = [job.result().amount for job in await current().aprevious()]
        return Price(base.amount + sum(earlier))

    @jobs.task(name="start", keep_result=True)
    async def start() -> str:
        assert current().previous == []
        async with jobs.flow() as flow:
            for _ in range(3):
                flow.then(price, Price(Decimal("1.10")))
        return flow.job.id

    with working(jobs):
        assert jobs.get(start.enqueue().result(60)).result(60) == Price(Decimal("3.30"))


def test_a_burst_finishes_a_chain(jobs):
    album = Album(jobs)
    with jobs.flow() as flow:
        for photo in range(20):
            flow.then(album.resize, photo)
    jobs.worker(burst=True).run()
    assert flow.job.result(0) == 190


def test_a_burst_leaves_a_delayed_step_to_the_next_worker(jobs, client, prefix):
    album = Album(jobs)
    job = album.start(1, album.resize.using(delay="1h"))
    jobs.worker(burst=True).run()
    assert job.status().state == "ready"
    assert client.describe_queue(prefix + "default").delayed == 1
    assert not job.cancel()
    assert job.abort()
    assert client.describe_queue(prefix + "default").depth == 0


def test_a_delay_counts_from_its_step(jobs):
    times = []
    note = jobs.task(name="note")(lambda: times.append(time.time()))
    with jobs.flow() as flow:
        flow.add(note.using(delay=0.3))
        flow.then(note.using(delay=0.3))
    with working(jobs):
        flow.job.result(60)
    assert times[1] - times[0] >= 0.29


def test_a_retry_goes_on_from_the_failure_and_repeats_no_success(jobs, cluster):
    album = Album(jobs)
    album.broken = {1, 3}
    job = album.start(5)
    with working(jobs):
        error = failure_of(job).error
        assert error.startswith("step 1 has failed: resize (")
        assert "ValueError: photo 1 is broken" in error
        assert "photo 3" in error
        album.broken = {3}
        retry(cluster, job)
        assert "photo 1" not in failure_of(job).error
        album.broken = set()
        retry(cluster, job)
        assert job.result(60) == [0, 10, 20, 30, 40]
        until(lambda: len(album.failures) == 2)
    assert Counter(album.runs) == {0: 1, 1: 2, 2: 1, 3: 3, 4: 1, "publish": 1}
    assert (album.failures[0].job_id, album.failures[0].error) == (job.id, error)


def test_a_redrive_of_both_queues_works_too(jobs, client, prefix):
    album = Album(jobs)
    album.broken = {0}
    job = album.start(2)
    with working(jobs):
        failure_of(job)
        client.redrive(prefix + "raftq-flows")
        failure_of(job)
        album.broken = set()
        client.redrive(prefix + "default")
        client.redrive(prefix + "raftq-flows")
        assert job.result(60) == [0, 10]
    assert len(album.failures) == 1


@pytest.mark.parametrize("is_returned_first", [False, True])
def test_a_retry_follows_a_member_through_a_dead_letter_queue(create, cluster, client, prefix, is_returned_first):
    jobs = create(queue_options={"dead_letter_queue": prefix + "parked"})
    album = Album(jobs)
    album.broken = {1}
    job = album.start(2)
    with working(jobs):
        error = failure_of(job).error
        wait_for_members(client, prefix + "parked", 1)
    album.broken = set()
    if is_returned_first:
        retry(cluster, jobs.get(error.partition("(")[2].partition(")")[0]))
    retry(cluster, job)
    with working(jobs):
        assert job.result(60) == [0, 10]
    assert album.runs == [0, 1, 1, "publish"]
    assert client.describe_queue(prefix + "parked").depth == 0


ENDINGS = {
    "cancelled": lambda client, queue: client.cancel(queue, [(0, 0), (0, 1)], ready=True),
    "purged": lambda client, queue: client.purge_queue(queue),
    "forgotten": lambda client, queue: client.delete_queue(queue, force=True),
}


@pytest.mark.parametrize("reason", ENDINGS)
def test_an_ending_that_no_worker_sees_makes_the_flow_dead(jobs, cluster, client, prefix, reason):
    album = Album(jobs, queue="photos")
    job = album.start(2)
    with working(jobs, "default"):
        wait_for_members(client, prefix + "photos", 2)
        ENDINGS[reason](client, prefix + "photos")
        assert f"): {reason}" in failure_of(job).error
        until(lambda: album.failures)
    retry(cluster, job)
    with working(jobs):
        assert job.result(60) == [0, 10]
    assert album.runs == [0, 1, "publish"]


def test_a_member_that_expires_makes_the_flow_dead(jobs):
    album = Album(jobs, queue="photos", expires=0.1)
    with working(jobs, "default"):
        assert "): expired" in failure_of(album.start(1)).error


def test_an_abort_stops_running_and_waiting_members(jobs, client, prefix):
    album = Album(jobs)
    started = threading.Event()

    @jobs.task(name="endless")
    async def endless(_photo):
        started.set()
        await asyncio.Event().wait()

    job = album.start(50, endless)
    with working(jobs):
        assert started.wait(60)
        assert job.abort(timeout=60)
        assert failure_of(job).reason == "cancelled"
        assert client.describe_queue(prefix + "default").depth == 0
    assert not album.runs
    assert not album.failures


@pytest.mark.parametrize("stop", ["abort", "cancel"])
def test_a_flow_that_has_not_begun_is_stopped_without_a_worker(jobs, stop):
    album = Album(jobs)
    assert getattr(album.start(1), stop)()
    jobs.worker(burst=True).run()
    assert not album.runs


def test_a_plan_reaches_only_the_queues_that_the_worker_declares(create, client, prefix):
    sender, known = create(), create(unknown_task_timeout=0)
    with sender.flow() as flow:
        flow.add(sender.remote("transfer", queue="payments"))
    with working(known):
        until(lambda: "'payments' is not declared in this worker" in flow.job.status().error)
    assert client.describe_queue(prefix + "payments").depth == 0
    known.task(name="transfer", queue="payments")(lambda: 7)
    with working(known):
        assert flow.job.result(60) == 7


def test_a_send_that_can_never_succeed_makes_the_flow_dead(jobs, client, prefix):
    echo = jobs.task(name="echo")(lambda text: text)
    with jobs.flow() as flow:
        flow.add(echo, "x" * 5_000)
    client.update_queue(prefix + "default", max_message_bytes=1_000)
    with working(jobs):
        assert "step 1 cannot be sent: MessageTooLarge" in failure_of(flow.job).error


def test_a_result_that_the_journal_cannot_take_does_not_stop_the_flow(jobs, client, prefix):
    large = jobs.task(name="large")(lambda: "x" * 5_000)
    reasons = jobs.task(name="reasons")(lambda: [failure_of(job).reason for job in current().previous])
    with jobs.flow() as flow:
        flow.add(large)
        flow.then(reasons)
    client.update_queue(prefix + "raftq-journal", max_message_bytes=2_000)
    with working(jobs):
        assert flow.job.result(60) == ["unstorable_result"]


@pytest.mark.parametrize("option", [{"partitions": 2}, {"retain_seconds": 60}, {"keep_last": 1}])
def test_a_journal_that_would_lose_a_flow_is_refused(jobs, client, prefix, option):
    client.create_queue(prefix + "raftq-journal", retain="log", index_keys=True, **option)
    with pytest.raises(InvalidArgument, match="the journal of flows"):
        Album(jobs).start(1)


def test_a_message_that_is_no_plan_is_a_dead_letter(jobs, client, prefix):
    album = Album(jobs)
    job = album.start(1)
    bodies = [b"\xff", b'{"task":"raftq.flow"}', b'{"task":"a","plan":{"format":1,"calls":[]}}']
    client.send_many(prefix + "raftq-flows", bodies)
    with working(jobs):
        assert job.result(60) == [0]
        until(lambda: client.describe_queue(prefix + "raftq-flows").dead == len(bodies))


def test_a_full_worker_lets_flows_wait_in_their_queue(jobs, monkeypatch):
    monkeypatch.setattr("raftq.jobs.flows.flow_deliveries._IN_FLIGHT_MAX", 2)
    monkeypatch.setattr("raftq.jobs.flows.flow_consumer._PARKED_SECONDS", 0.05)
    album = Album(jobs)
    for _ in range(5):
        album.start(1, album.resize.using(delay="7d"))
    with working(jobs):
        assert album.start(2).result(60) == [0, 10]


def test_only_the_journals_of_ended_flows_are_removed(create, client, prefix):
    # Results last longer than journals here, so that none expires before a slow worker has read it.
    client.create_queue(prefix + "raftq-results", index_keys=True, retain_seconds=3_600)
    jobs = create(results_ttl=0.4)
    album = Album(jobs)
    album.broken = {1}

    def tokens():
        with client.reader(prefix + "raftq-journal", start="earliest", follow=False) as reader:
            return {message.key.decode().partition("/")[0] for message in reader}

    with working(jobs):
        dead = album.start(2)
        waiting = album.start(1, album.resize.using(delay="7d"))
        failure_of(dead)
        aborted = album.start(1, album.resize.using(delay="7d"))
        aborted.abort(timeout=60)
        album.start(1).result(60)
        until(lambda: tokens() == {job.id.rpartition(":")[2] for job in (dead, waiting)})
        client.purge_dead(prefix + "raftq-flows")
        until(lambda: len(tokens()) == 1)


def test_add_refuses_what_cannot_work(create, client, prefix):
    client.create_queue(prefix + "windowless")
    jobs = create(queues={"off": {"dedup_window": "0s"}, "timed": {"ordering": "timestamp"}})
    album = Album(jobs)
    refused = {
        "with unique": jobs.remote("a", unique="{photo}"),
        "with dedup_id": jobs.remote("b", dedup_id="{photo}"),
        "windowless' has no dedup_window": jobs.remote("c", queue="windowless"),
        "off' has no dedup_window": album.resize.using(queue="off"),
        "ordered by timestamp": album.resize.using(queue="timed", delay=1),
        "a task of its own": create().remote("d"),
    }
    with jobs.flow() as flow:
        for text, task in refused.items():
            for method in flow.add, flow.then, flow.on_failure:
                with pytest.raises(InvalidArgument, match=text):
                    method(task, photo=1)
        with pytest.raises(InvalidCall):
            flow.add(album.resize)
        with pytest.raises(MessageTooLarge):
            flow.add(jobs.remote("e"), text="x" * 2**20)
        with pytest.raises(InvalidArgument, match="once its `with` block has ended"):
            flow.job  # noqa: B018
        flow.add(album.resize, 4)
    with pytest.raises(InvalidArgument, match="inside the block"):
        flow.add(album.resize, 5)
    with working(jobs, "default"):
        assert flow.job.result(60) == 40


@pytest.mark.parametrize(
    ("text", "fewest"), [("", 10_000), ("x" * 900, 3_500), ('é"' * 50_000, 5)], ids=["tiny", "small", "large"]
)
def test_a_flow_that_add_has_filled_is_stored(jobs, text, fewest):
    echo = jobs.remote("echo")
    count = 0
    with jobs.flow() as flow, pytest.raises(MessageTooLarge):  # noqa: PT012
        while True:
            flow.then(echo, text=text)
            count += 1
    assert count >= fewest
    assert flow.job.progress() == Progress(0, count)


def test_an_exception_in_the_block_stores_nothing(jobs, client, prefix):
    album = Album(jobs)
    with pytest.raises(KeyError), jobs.flow() as flow:  # noqa: PT012
        flow.add(album.resize, 1)
        raise KeyError
    assert not [each for each in client.list_queues() if each.name.startswith(prefix)]


def test_flows_share_the_encryption_and_a_worker_without_the_key_leaves_them(create, client, prefix, caplog):
    jobs = create(encryption_keys={prefix + "default": bytes(32)})
    album = Album(jobs)
    job = album.start(2)
    for name in "raftq-flows", "raftq-journal":
        assert client.get_queue(prefix + name).config["encrypted"]
    keyless = create()
    ran = threading.Event()
    other = keyless.task(name="other", queue="plain")(lambda: ran.set())  # noqa: PLW0108
    with working(keyless):
        other.enqueue()
        assert ran.wait(60)
        until(lambda: "leaves flows to others" in caplog.text)
    assert job.status().delivery_count == 0
    with working(jobs):
        assert job.result(60) == [0, 10]


def test_an_encrypted_call_is_refused_if_plans_are_not_encrypted(create, prefix):
    Album(create()).start(1)
    jobs = create(encryption_keys={prefix + "secret": bytes(32)})
    with pytest.raises(InvalidArgument, match="without encryption"), jobs.flow() as flow:
        flow.add(jobs.remote("tell", queue="secret"))


def test_flows_go_on_after_a_restore(jobs, cluster, client, prefix, tmp_path):
    def backup(action, *flags):
        command = ["backup", action, str(tmp_path / "backup"), "--url", cluster.url, *flags]
        done = CliRunner().invoke(app, command)
        assert done.exit_code == 0, done.output

    album = Album(jobs)
    album.broken = {1}
    dead = album.start(2)
    later = jobs.task(name="later", queue="later")(lambda: 7)
    with jobs.flow() as waiting:
        waiting.add(album.resize, 5)
        waiting.add(later)
        waiting.then(album.publish)
    jobs.worker("default", burst=True).run()
    backup("create")
    names = [each.name for each in client.list_queues() if each.name.startswith(prefix)]
    for name in names:
        client.delete_queue(name, force=True)
    backup("restore", *(word for name in names for word in ("--queue", name)))
    album.broken = set()
    retry(cluster, dead)
    with working(jobs):
        assert waiting.job.result(60) == [50, 7]
        assert dead.result(60) == [0, 10]
    assert Counter(album.runs) == {0: 1, 1: 2, 5: 1, "publish": 2}


def test_the_testing_mode_runs_flows(jobs):
    album = Album(jobs)
    with jobs.testing() as recorded:
        job = album.start(3)
        assert [call.args for call in recorded.calls] == [[0], [1], [2]]
        assert job.progress() == Progress(0, 4)
        assert recorded.drain() == 4
        assert jobs.get(job.id).result() == [0, 10, 20]

        aborted = album.start(2)
        assert aborted.abort()
        assert recorded.drain() == 0
        assert failure_of(aborted).reason == "cancelled"

        album.broken = {0}
        dead = album.start(2)
        with pytest.raises(ValueError, match="broken"):
            recorded.drain()
        recorded.drain()
        assert "photo 0 is broken" in failure_of(dead).error
    assert [failure.job_id for failure in album.failures] == [dead.id]
    assert album.runs.count("publish") == 1
