"""`raftq.Worker`, `raftq worker` and tracing, against a real node."""

import asyncio
import json
import signal
import subprocess
import sys
import threading
import time
from collections import Counter, defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from typer.testing import CliRunner

import raftq
from raftq.cli.main import app
from raftq.client.blocking.bridge import Bridge


def until(condition):
    deadline = time.monotonic() + 40
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.02)


@contextmanager
def running(url, handler, **options):
    worker = raftq.Worker(handler, "jobs", url=url, **options)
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
    ],
)
def test_bad_arguments_are_refused(handler, options):
    with pytest.raises(raftq.InvalidArgument):
        raftq.Worker(handler, "jobs", **options)


@pytest.mark.parametrize(
    ("target", "text"),
    [("tasks", "expected MODULE"), ("no_such:job", "cannot import"), ("json:job", "no function")],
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


def test_trace_context_reaches_the_handler(cluster, client, monkeypatch, request):
    provider = TracerProvider()
    monkeypatch.setattr(trace, "get_tracer_provider", lambda: provider)
    request.addfinalizer(lambda: raftq.enable_tracing(enabled=False))
    client.create_queue("jobs", delivery_limit=1)
    with trace.get_tracer("test").start_as_current_span("request") as sender:
        client.send("jobs", b"fine")
        raftq.enable_tracing()
        client.send("jobs", b"fine", headers={"traceparent": 7})
        client.send("jobs", b"fine", headers={"own": 1})
        client.send_many("jobs", [b"fine"] * 2, headers=[None, {"own": 1}])
        with client.producer("jobs") as producer:
            producer.submit(b"fine")
        with client.transaction() as transaction:
            transaction.send("jobs", b"raise")
    spans = []
    drain(cluster, client, lambda each: (spans.append(trace.get_current_span()), sync_job(each)))
    parents = [span.parent and span.parent.span_id for span in spans]
    assert parents == [None] * 2 + [sender.context.span_id] * 5
    assert [span.status.is_ok for span in spans] == [True] * 6 + [False]


def test_tracing_names_its_extra(monkeypatch):
    monkeypatch.setitem(sys.modules, "opentelemetry", None)
    with pytest.raises(raftq.NotInstalled, match=r"\.\[otel\]"):
        raftq.enable_tracing()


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
