"""Celery's workers do the same on raftq and on RabbitMQ, except where a test says otherwise."""

import re
import time
from functools import partial

import pytest
from celery import chain, chord, group, signals
from celery.exceptions import TaskRevokedError
from celery.worker.consumer import Consumer
from celery_brokers import Broker, new_prefix
from celery_comparison import FEATURES, Play
from celery_pools import CONCURRENT, POOLS, PROCESSES, on_pools
from celery_site import Site
from comparisons import Difference, at_any_pace, check_leftovers, table
from support.contrib_processes import kill
from support.waiting import until

import raftq
from raftq.embedded import Node

soak = pytest.mark.soak
only_on_raftq = pytest.mark.parametrize("broker", ["raftq"], indirect=True)
WITHOUT_REFERENCE = {
    # It runs one task at a time, and on RabbitMQ sends an early ack only after the task.
    "solo": (Play.scale_up, Play.kill_after_an_early_ack),
}
LIMITED = {"x-queue-type": "quorum", "x-dead-letter-exchange": ""}


@pytest.fixture
def site(broker, tmp_path, pool):
    with Site(broker, tmp_path, pool) as site:
        yield site


def stop(worker):
    worker.terminate()
    assert worker.wait(60) == 0


def compare(rabbitmq_url, directories, steps, seed, pool, pace):
    """Even seeds use `rpc://` and Celery's early acks, and odd ones a backend with chords and late acks."""
    prefix, transcripts = new_prefix(), []
    options = {"solo": (), "threads": ("-c", 2), "gevent": ("-c", 2)}.get(pool, ("--autoscale=2,1",))
    with Node(data=directories.mktemp("node")) as node, node.client() as client:
        for url in (rabbitmq_url, node.url):
            directory = directories.mktemp("site")
            backend = f"file://{directories.mktemp('results')}" if seed % 2 else "rpc://"
            settings = {"result_backend": backend, "task_acks_late": bool(seed % 2)}
            with Site(Broker(url, prefix), directory, pool) as site:
                transcripts.append(list(Play(site, seed, pace, options, settings).run(steps)))
                reply_queue = site.app.thread_oid
        if differences := [(ours, theirs) for theirs, ours in zip(*transcripts, strict=True) if ours != theirs]:
            raise Difference("\n".join(f"raftq: {ours}\nRabbitMQ: {theirs}" for ours, theirs in differences))
        check_leftovers(client, rabbitmq_url, permanent=[f"{prefix}jobs"], ended=[reply_queue], stored_prefix=prefix)


def test_every_feature_and_pool_of_the_table_is_compared():
    rows = table("What is supported")
    *features, last = rows["Celery"].split(", ")
    assert {*features, *last.split(" and ")} == FEATURES.keys()
    assert set(re.findall(r"\w+", rows["Pools"].replace("spawned", "spawn"))) - {"forked", "or", "and"} == POOLS.keys()


@pytest.mark.rabbitmq
@pytest.mark.campaign("seed")
@pytest.mark.parametrize("seed", range(4))
@on_pools(default=["prefork"])
@pytest.mark.soak
def test_random_steps_with_two_workers(rabbitmq_url, tmp_path_factory, pool, seed):
    steps = [step for steps in FEATURES.values() for step in steps if step not in WITHOUT_REFERENCE.get(pool, ())]
    at_any_pace(partial(compare, rabbitmq_url, tmp_path_factory, steps, seed, pool))


@only_on_raftq
def test_two_workers_of_one_name_do_not_disturb_each_other(site):
    """With RabbitMQ, they need the same exclusive mailbox."""
    app = site.configure()
    old, new = site.worker("-Q", "other"), site.worker()
    assert len(app.control.ping(timeout=60, limit=2)) == 2
    site.send("record", "long", "go")
    until(site.events)
    stop(old)
    assert len(app.control.ping(timeout=60, limit=1)) == 1
    site.release()
    stop(new)
    assert site.events() == ["start-long", "done-long"]
    assert "Connection to broker lost" not in new.log()


@soak
def test_mingle_passes_revocations_to_a_new_worker(site):
    app = site.configure()
    site.worker("-n", "old@test")
    app.control.revoke("some-id", destination=["old@test"], reply=True, timeout=60)
    site.worker("-n", "new@test", mingle=True)
    assert app.control.inspect(["new@test"], timeout=60).revoked() == {"new@test": ["some-id"]}


@on_pools(default=["prefork"])
@only_on_raftq
def test_revocations_outlive_all_workers(site):
    """With RabbitMQ, the revoked task runs."""
    app = site.configure()
    app.control.revoke([site.send("record", "revoked", countdown=0.1).id, "reused"], timeout=60)
    site.send("record", "reused", task_id="reused", countdown=0.2)
    site.worker()
    assert until(lambda: site.events("done")) == ["done-reused"]


@on_pools(PROCESSES)
def test_a_task_that_kills_its_process_stops_at_the_delivery_limit(site):
    site.configure(LIMITED | {"x-delivery-limit": 2}, task_reject_on_worker_lost=True)
    dead_letter = site.dead_letters()
    site.worker()
    site.send("poison")
    assert dead_letter().headers["x-first-death-reason"] == "delivery_limit"
    assert site.events() == ["poison"] * 3


@soak
@only_on_raftq
def test_a_task_that_kills_its_worker_takes_no_other_task_with_it(site):
    """With RabbitMQ, the prefetched tasks reach the limit too."""
    site.configure(LIMITED | {"x-delivery-limit": 1})
    dead_letter = site.dead_letters()
    site.send("poison", True)
    site.send("record", "innocent")
    for _ in range(3):
        site.worker().wait(60)
    site.worker()
    assert dead_letter().headers["task"] == "poison"
    until(lambda: "done-innocent" in site.events())
    assert len(site.events("poison")) == 3


@pytest.mark.parametrize("arguments", [{}, pytest.param({"x-queue-type": "quorum"}, marks=soak)])
def test_a_worker_uses_its_whole_pool_after_evictions(site, arguments):
    site.configure(arguments)
    for number in range(6):
        site.send("record", number, "go")
    for started in (3, 6, 9):
        worker = site.worker("-P", "threads", "-c", 3)
        until(lambda: len(site.events("start")) == started, seconds=25)  # noqa: B023
        kill(worker)


@on_pools()
def test_countdowns_retries_and_expiry_in_a_queue_with_a_ttl(site):
    site.configure({"x-message-ttl": 3000}, result_backend="rpc://")
    site.worker()
    retried = site.send("flaky", 3.5)
    expired = site.send("record", "expired", countdown=3, expires=2)
    assert retried.get(timeout=60) == 1
    with pytest.raises(TaskRevokedError):
        expired.get(timeout=60)
    assert site.events() == ["try-0", "try-1"]


@on_pools()
def test_a_countdown_survives_a_restart(site):
    site.configure({"x-message-ttl": 4000} if site.broker.is_raftq else {}, {"visibility_timeout": 2})
    worker = site.worker()
    due = time.time() + 10
    site.send("record", "later", countdown=10)
    kill(worker)
    site.worker()
    until(lambda: site.events("done"))
    assert time.time() >= due
    assert site.events() == ["start-later", "done-later"]


@soak
def test_a_stale_backlog_expires(site):
    site.configure({"x-message-ttl": 1000})
    site.send("record", "stale")
    site.send("record", "stale-countdown", countdown=0.5)
    time.sleep(2)
    site.worker()
    site.send("record", "fresh")
    assert until(lambda: site.events("done")) == ["done-fresh"]


@on_pools(default=["gevent"])
def test_pools(site, pool):
    size = {"gevent": 20, "solo": 1}.get(pool, 3)
    use_the_pool(site, size, "-c", size)


@on_pools(PROCESSES)
@pytest.mark.parametrize(("size", "options"), [(1, "--max-tasks-per-child=1"), (3, "--autoscale=3,1")])
def test_pools_whose_processes_change(site, size, options):
    use_the_pool(site, size, options)


def use_the_pool(site, size, *options):
    app = site.configure({"x-dead-letter-exchange": ""}, result_backend="rpc://")
    dead_letter = site.dead_letters()
    worker = site.worker("-E", "-n", "w@test", *options, mingle=True)
    for number in range(size):
        site.send("record", number, "go")
    until(lambda: len(site.events("start")) == size)
    site.release()
    total = app.tasks["total"]
    assert group(total.s([n, 1]) for n in range(5))().get(timeout=60) == [1, 2, 3, 4, 5]
    assert site.send("flaky", 0.1).get(timeout=60) == 1
    site.send("refuse")
    assert dead_letter().headers["task"] == "refuse"
    assert app.control.ping(timeout=60, limit=1) == [{"w@test": {"ok": "pong"}}]
    stop(worker)
    assert len(set(site.events())) == len(site.events())


@on_pools()
def test_chords_and_chains(site):
    (site.directory / "results").mkdir()
    app = site.configure(result_backend=f"file://{site.directory}/results")
    site.worker("-c", 2)
    total, record = app.tasks["total"], app.tasks["record"]
    header = [total.s([n, n]) for n in range(4)]
    canvas = chain(chord(header, total.s(more=1), app=app), record.s())
    assert canvas.delay().get(timeout=60) == 13


@on_pools(default=["solo"])
def test_a_chord_header_that_is_published_twice_runs_twice(site):
    (site.directory / "results").mkdir()
    app = site.configure(result_backend=f"file://{site.directory}/results")
    site.worker("-c", 2)

    def publish_a_copy(body, exchange, routing_key, headers, signal, **_):
        """Like Celery's own test of this, it passes on a keyword that is no AMQP property."""
        if headers["task"] == "record":
            with app.producer_pool.acquire(block=True) as producer:
                producer.publish(body, routing_key, exchange=exchange, headers=headers, signal=signal)

    signals.before_task_publish.connect(publish_a_copy)
    site.callback(signals.before_task_publish.disconnect, publish_a_copy)
    header = [app.tasks["record"].si(1), app.tasks["record"].si(2)]
    assert chord(header)(app.tasks["total"].s(), interval=0.1).get(timeout=60, interval=0.1) == 3
    until(lambda: sorted(site.events("done")) == ["done-1", "done-1", "done-2", "done-2"], seconds=20)


@on_pools()
def test_broadcast_reaches_every_worker(site):
    site.configure(has_broadcast=True)
    site.worker("-n", "a@test")
    site.worker("-n", "b@test")
    site.send("record", "all", exchange=f"{site.broker.prefix}all", routing_key="all")
    until(lambda: site.events("done") == ["done-all"] * 2)


@on_pools()
def test_events_arrive_in_order(site):
    app = site.configure(options={"gossip": True})
    seen = []
    with app.connection() as connection:
        receiver = app.events.Receiver(connection, {"*": lambda event: seen.append(event["type"])})
        with receiver.consumer_context(wakeup=False) as (events, *_):
            worker = site.worker("-E")
            site.send("record", 1)
            until(lambda: site.events("done"))
            stop(worker)
            while "task-succeeded" not in seen:
                events.drain_events(timeout=60)
    expected = ["worker-online", "task-received", "task-started", "task-succeeded"]
    assert [each for each in seen if each in expected] == expected


@on_pools(CONCURRENT)
def test_priorities_and_prefetch(site):
    app = site.configure({"x-max-priority": 9}, worker_prefetch_multiplier=1)
    site.worker("-n", "w@test")
    site.send("record", "first", "go")
    until(site.events)
    for priority in (1, 9, 0, 5):
        site.send("record", priority, priority=priority)
    assert app.control.inspect(["w@test"], timeout=60).reserved() == {"w@test": []}
    site.release()
    until(lambda: len(site.events("done")) == 5)
    assert site.events("done") == [f"done-{name}" for name in ("first", 9, 5, 1, 0)]


@soak
def test_beat(site):
    site.configure(beat_schedule={"tick": {"task": "record", "schedule": 0.3, "args": ["tick"]}})
    site.worker()
    beat = site.start("beat", ready="beat: Starting")
    until(lambda: len(site.events("done")) >= 3)
    stop(beat)


@pytest.mark.skipif(not hasattr(Consumer, "call_soon_ack"), reason="this Celery defers acks to its main loop")
def test_a_gevent_worker_acks_before_a_task_starts(site):
    site.configure(task_acks_late=False)
    site.send("poison")
    site.start("worker", "-P", "gevent", "--without-mingle", ready=" ready.").wait(60)
    assert site.events() == ["poison"]
    if site.broker.is_raftq:
        with raftq.Client(site.broker.url) as client:
            counts = client.describe_queue(f"{site.broker.prefix * 2}jobs").counts
        assert counts == raftq.SubscriptionCounts(settled=1)
    else:
        time.sleep(1.5)
        assert site.app.control.purge() == 0
