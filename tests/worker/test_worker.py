"""`raftq.Worker` and `raftq worker`, against a real node."""

import asyncio
import dataclasses
import json
import signal
import subprocess
import sys
import threading
import time
from collections import Counter, defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial

import pytest
from support import waiting
from typer.testing import CliRunner

import raftq
from raftq.cli.main import app
from raftq.client.consuming.prefetch import DEFAULT_PREFETCH
from raftq.client.thread_bridge import Bridge
from raftq.worker.worker import CONCURRENCY_MAX

until = partial(waiting.until, seconds=40, every=0.02)


@contextmanager
def running(url, handler, queue="jobs", **options):
    worker = raftq.Worker(handler, queue, url=url, **options)
    with ThreadPoolExecutor() as pool:
        done = pool.submit(worker.run)
        try:
            yield worker
        finally:
            worker.stop()
            done.result()


def drain(cluster, client, handler, **options):
    with running(cluster.url, handler, **options) as worker:
        until(lambda: not client.describe_queue("jobs").depth)
    return worker.stats


def sync_job(message):
    if message.body == b"reject":
        message.nack(reject=True, reason="hopeless")
    elif message.body != b"fine":
        raise ValueError("bad") if message.body == b"raise" else SystemExit


async def async_job(message):
    if message.body == b"reject" and isinstance(message, raftq.Message):
        await message.nack(reject=True, reason="hopeless")
    else:
        sync_job(message)


@pytest.mark.parametrize("handler", [sync_job, async_job, lambda *args: async_job(args[0])])
def test_ack_on_return_and_nack_on_exception(cluster, client, handler):
    client.create_queue("jobs", delivery_limit=2)
    client.send_many("jobs", [b"raise", b"exit", b"reject", b"fine"])
    stats = drain(cluster, client, handler, backoff=0)
    assert (stats.succeeded, stats.failed) == (2, 4)
    errors = [letter.error for letter in client.dead_letters("jobs")]
    assert errors == ["ValueError: bad", "SystemExit", "hopeless"]


@pytest.mark.parametrize("method", ["ack", "nack"])
def test_a_message_that_another_client_cannot_settle_fails(cluster, client, method):
    client.create_queue("jobs", delivery_limit=1)
    client.send("jobs", b"x")
    drain(cluster, client, getattr(client, method))
    [letter] = client.dead_letters("jobs")
    assert "only messages that it received itself" in letter.error


def test_the_back_off_doubles(cluster, client):
    client.create_queue("jobs", delivery_limit=4)
    client.send("jobs", b"x")
    times = []
    drain(cluster, client, lambda _: (times.append(time.monotonic()), 1 / 0), backoff="200ms")
    assert times[3] - times[2] > 0.3


@pytest.mark.parametrize("ordering", [{}, {"ordering": "key"}])
def test_order_per_key_under_concurrency(cluster, client, ordering):
    client.create_queue("jobs", partitions=2, **ordering)
    keys = [b"%d" % (number // 30 % 4) for number in range(240)]
    client.send_many("jobs", [b"%d" % number for number in range(240)], keys=keys)
    all_keys_run, runs, done = threading.Barrier(4), Counter(), defaultdict(list)

    def handle(message):
        number = int(message.body)
        runs[number] += 1
        if not done[message.key]:
            all_keys_run.wait(30)
        time.sleep(number % 3 / 1_000)
        if ordering and number % 30 == 7 and runs[number] == 1:
            raise ValueError
        done[message.key].append(number)

    drain(cluster, client, handle, concurrency=8, backoff=0.02)
    assert done == {key: [n for n in range(240) if keys[n] == key] for key in set(keys)}


def test_a_handler_that_blocks_its_loop_keeps_its_message(cluster, client):
    client.create_queue("jobs", visibility_timeout=2)
    client.send("jobs", b"x")

    async def handle(_):
        threading.Event().wait(3)

    assert drain(cluster, client, handle).succeeded == 1
    assert client.dead_letters("jobs") == []


def test_a_hung_async_handler_is_cancelled(cluster, client):
    client.create_queue("jobs", delivery_limit=2)
    client.send("jobs", b"x")

    async def handle(_):
        await asyncio.Event().wait()

    assert drain(cluster, client, handle, max_handling_time=0.2, backoff=0).failed == 2


@pytest.mark.parametrize("prefetch", [None, 3])
def test_a_stuck_function_fails_and_leaves_the_rest_to_others(cluster, client, caplog, prefetch):
    client.create_queue("jobs")
    client.send_many("jobs", [b"stuck", b"other"])
    gate = threading.Event()
    options = {"max_handling_time": 0.2, "backoff": "4m", "prefetch": prefetch}
    with running(cluster.url, lambda _: gate.wait(60), **options) as worker:
        until(lambda: client.describe_queue("jobs").delayed)
        assert "handled for more than 0.2 s" in caplog.text
        [message] = client.receive("jobs", wait=30)
        assert message.body == b"other"
        message.nack(count=False)
        gate.set()
        until(lambda: worker.stats.succeeded)
    assert (worker.stats.succeeded, worker.stats.failed) == (1, 1)


def test_a_worker_follows_the_queues_time_limit(cluster, client, monkeypatch):
    monkeypatch.setattr("raftq.worker.dispatch._OPTIONS_SECONDS", 0.02)
    client.create_queue("jobs", delivery_limit=1)

    async def handle(_):
        await asyncio.sleep(0.05)

    def is_next_counted_as(name):
        before = dataclasses.replace(worker.stats)
        client.send("jobs", b"x")
        until(lambda: worker.stats != before)
        return getattr(worker.stats, name) > getattr(before, name)

    with running(cluster.url, handle) as worker:
        assert is_next_counted_as("succeeded")
        client.update_queue("jobs", max_handling_time=0.01)
        until(lambda: is_next_counted_as("failed"))
        client.update_queue("jobs", max_handling_time=600)
        until(lambda: is_next_counted_as("succeeded"))
    assert client.dead_letters("jobs")[0].error.endswith("handled for more than 0.01 s")


def test_a_worker_waits_for_a_cluster_that_is_down(cluster, client, caplog):
    client.create_queue("jobs")
    client.send("jobs", b"fine")
    url = cluster.url
    cluster.bridge.run(cluster.stop_node("n1"))
    with running(url, sync_job, timeout=0.1):
        until(lambda: "unavailable" in caplog.text)
    caplog.clear()
    with running(url, sync_job, timeout=1) as worker:
        until(lambda: "unavailable" in caplog.text)
        cluster.bridge.run(cluster.start_node("n1"))
        until(lambda: worker.stats.succeeded)


def test_cancelling_serve_lets_the_handler_finish(cluster, client):
    client.create_queue("jobs")
    client.send_many("jobs", [b"x"] * 3)

    async def main():
        serving = asyncio.current_task()

        async def handle(_):
            serving.cancel()
            await asyncio.sleep(0.1)

        await raftq.Worker(handle, "jobs", url=cluster.url).serve()

    with pytest.raises(asyncio.CancelledError):
        asyncio.run(main())
    assert [message.offset for message in client.receive("jobs", max_messages=9, wait=9)] == [1, 2]


def test_queues_take_turns(cluster, client):
    for queue, count in (("jobs", 2_000), ("mail", 10), ("idle", 0)):
        client.create_queue(queue)
        client.send_many(queue, [b"x"] * count)
    order = []

    def handle(message):
        order.append(message.queue)
        time.sleep(0.005)

    with running(cluster.url, handle, ["jobs", "idle", "mail", "jobs"]):
        until(lambda: order.count("mail") == 10 and "jobs" in order)
        assert order.count("jobs") < 1_000


def test_a_busy_worker_leaves_its_other_queues_to_others(cluster, client):
    client.create_queue("jobs")
    client.create_queue("mail", delivery_limit=1)
    client.send_many("jobs", [b"x"] * 3)
    order, gate = [], threading.Event()

    def handle(message):
        order.append(message.queue)
        gate.wait(60)

    with running(cluster.url, handle, ["jobs", "mail"]):
        until(lambda: order)
        client.send("mail", b"x")
        [message] = client.receive("mail", wait=30)
        message.nack(count=False)
        gate.set()
        until(lambda: sorted(order) == ["jobs"] * 3 + ["mail"])


def test_a_traceback_forges_no_log_line(cluster, client, caplog):
    client.create_queue("jobs", delivery_limit=1)
    client.send("jobs", "x\nFORGED \x1b[2J\r\u2028\u202e".encode())

    def handle(message):
        text = message.body.decode()
        inner = ValueError(text)
        inner.add_note(text)
        raise ExceptionGroup(text, [inner]) from OSError(text)

    drain(cluster, client, handle)
    lines = caplog.text.split("\n")
    assert all(map(str.isprintable, lines))
    assert caplog.text.count("x\\nFORGED") == caplog.text.count("FORGED") == 4
    assert any(record.exc_info for record in caplog.records)


def test_a_missing_queue_ends_the_worker(cluster):
    with pytest.raises(raftq.QueueNotFound):
        raftq.Worker(print, "jobs", url=cluster.url).run()


@pytest.mark.parametrize(
    ("handler", "options"),
    [
        ("text", {}),
        (lambda: None, {}),
        (lambda _: (yield), {}),
        (print, {"concurrency": 0}),
        (print, {"concurrency": 4, "prefetch": 2}),
        (print, {"backoff": "soon"}),
        (print, {"processes": 0}),
        (print, {"processes": 2, "concurrency": 501}),
        (print, {"processes": 2, "prefetch": 1}),
        (print, {"queue": []}),
        (print, {"queue": ["jobs", 7]}),
    ],
)
def test_bad_arguments_are_refused(handler, options):
    with pytest.raises(raftq.InvalidArgument):
        raftq.Worker(handler, **{"queue": "jobs", **options})


@pytest.mark.parametrize(
    ("target", "text"), [("tasks", "expected MODULE"), ("no_such:job", "cannot import"), ("json:job", "no function")]
)
def test_the_command_explains_a_bad_handler(target, text, monkeypatch):
    monkeypatch.setattr(sys, "path", list(sys.path))
    result = CliRunner().invoke(app, ["worker", target, "--queue", "jobs"])
    assert result.exit_code
    assert text in result.output


TASKS = """
import os
def job(message):
    print("started", flush=True)
    os.read(0, 1)
"""


@pytest.mark.parametrize("ending", ["finish", "timeout", "second signal"])
def test_sigterm(cluster, client, tmp_path, ending):
    client.create_queue("jobs", delivery_limit=1)
    client.send_many("jobs", [b"x"] * 5)
    (tmp_path / "tasks.py").write_text(TASKS)
    command = [sys.executable, "-m", "raftq", "worker", "tasks:job", "--queue", "jobs", "--json"]
    command += ["--url", cluster.url, "--prefetch", "5"]
    command += ["--shutdown-timeout", "0.1" if ending == "timeout" else "1h"]
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    with subprocess.Popen(command, cwd=tmp_path, text=True, **pipes) as process:
        try:
            assert process.stdout.readline() == "started\n"
            process.send_signal(signal.SIGHUP)
            process.send_signal(signal.SIGTERM)
            assert any("stopping" in line for line in process.stderr)
            if ending == "finish":
                process.stdin.close()
            elif ending == "second signal":
                process.send_signal(signal.SIGINT)
            abandoned = int(ending != "finish")
            assert process.wait(30) == abandoned
            assert json.load(process.stdout)["abandoned"] == abandoned
        finally:
            process.kill()
    until(lambda: client.describe_queue("jobs").ready == 4 + abandoned)
    assert client.describe_queue("jobs").depth == 4 + abandoned


def test_threads_share_a_blocking_consumer_and_cross_over_per_batch(client, monkeypatch):
    client.create_queue("jobs")
    bodies = [b"%05d" % number for number in range(8_000)]
    client.send_many("jobs", bodies)
    crossings, seen, run = [], [], Bridge.run
    monkeypatch.setattr(Bridge, "run", lambda *args: crossings.append(1) or run(*args))

    def consume(consumer):
        for _ in range(2_000):
            message = next(consumer)
            seen.append(message.body)
            message.ack()

    with client.consumer("jobs", prefetch=1_000) as consumer, ThreadPoolExecutor(4) as pool:
        list(pool.map(consume, [consumer] * 4))
    assert sorted(seen) == bodies
    assert client.describe_queue("jobs").depth == 0
    assert len(crossings) < 200


def test_with_prefetch_0_quick_jobs_do_not_make_a_worker_fetch_ahead(cluster, client):
    client.create_queue("jobs")
    client.send_many("jobs", [b"quick"] * 50 + [b"look"] + [b"quick"] * 50)
    seen = []

    def handle(message):
        if message.body == b"look":
            until(lambda: client.describe_queue("jobs").in_flight == 1)
        seen.append(message.delivery_count)

    drain(cluster, client, handle, prefetch=0)
    assert seen == [1] * 101


def test_with_prefetch_0_queues_do_not_fetch_for_the_same_slot(cluster, client):
    for queue in "jobs", "more":
        client.create_queue(queue)
        client.send_many(queue, [b"x"] * 3)
    counts = []

    def handle(message):
        time.sleep(0.1)  # For the other queue's message to arrive, if one was asked for.
        until(lambda: sum(client.describe_queue(each).in_flight for each in ("jobs", "more")) == 1)
        counts.append(message.delivery_count)

    with running(cluster.url, handle, ["jobs", "more"], prefetch=0):
        until(lambda: len(counts) == 6)
    assert counts == [1] * 6


def test_the_automatic_prefetch_can_fill_the_most_slots():
    assert CONCURRENCY_MAX <= DEFAULT_PREFETCH
