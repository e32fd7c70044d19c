"""`raftq bench load` on a real, secured node: its figures, with planted faults too, and what it leaves behind."""

import asyncio
import json
import os
import re
import select
import shlex
import signal
import subprocess
import sys
import time
from contextlib import asynccontextmanager
from itertools import groupby
from pathlib import Path
from types import SimpleNamespace

import pytest

from raftq.base.task_groups import cancel_all
from raftq.bench.load import generator
from raftq.bench.load.coordinator import count_messages, own_queues, run_load
from raftq.bench.load.generator import Handler, receive
from raftq.bench.load.generator_protocol import Target
from raftq.bench.load.processes import local_processes
from raftq.bench.load.workload import Workload, read_stamp
from raftq.embedded.launcher.processes import Processes
from raftq.errors import ConnectionFailed, RaftqError, Timeout

pytestmark = pytest.mark.cluster

PASSWORD = "correct-horse-battery"
GUIDE = Path(__file__).parents[2] / "docs" / "load.md"


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    node = Processes(1, data=tmp_path_factory.mktemp("load"), tls=True, admin_password=PASSWORD)

    async def start():
        await node.start()
        async with node.client() as client:
            await client.create_queue("orders")
            await client.send("orders", b"kept")

    try:
        asyncio.run(start())
        yield node
    finally:
        node.kill_all()


@pytest.fixture(autouse=True)
def cluster_is_left_as_it_was(node, monkeypatch):
    monkeypatch.setenv("RAFTQ_URL", node.url)
    monkeypatch.setenv("RAFTQ_TLS_CA", str(node.tls_ca))
    yield

    async def check():
        async with node.client() as client:
            assert [queue.name for queue in await client.list_queues()] == ["orders"]
            [partition] = (await client.describe_queue("orders")).partitions
            assert partition.subscriptions["default"].ready == 1

    asyncio.run(check())


@asynccontextmanager
async def in_this_process(shares):
    """A launcher whose generator a test can patch."""
    [share] = shares
    requests, replies = asyncio.Queue(), asyncio.Queue()
    channel = SimpleNamespace(send=replies.put, receive=requests.get)
    task = asyncio.create_task(generator.generate(share, channel))
    try:
        yield [SimpleNamespace(send=requests.put, receive=replies.get)]
    finally:
        await cancel_all([task])


def measure(node, workload, timeout=30, **options):
    options = {"launcher": in_this_process, "generators": 1} | options
    return asyncio.run(run_load(workload, Target(node.url, timeout), **options))


def faults(report):
    return report.lost, report.duplicated, report.reordered


def test_two_generators_run_every_part_of_a_workload(run):
    workload = "--rate 100 --warm-up 0.5 --seconds 1 --backlog 51 --queues 2 --partitions 2"
    clients = "--producers 2 --consumers 2 --subscriptions 2 --generators 2"
    queues = "--keys 7 --ordering key --encrypted"
    result = run("bench", "load", *f"{workload} {clients} {queues} --json".split())
    assert result.exit_code == 0 or "did not keep up" in result.stderr, result.output  # The machine may be busy.
    report = json.loads(result.stdout)
    measured = report["sent"] - 50 - 51  # Without the warm-up and the backlog.
    assert measured >= 100  # More if the drain has outlasted the second.
    assert report["received"] == 2 * report["sent"]
    assert (report["lost"], report["duplicated"], report["reordered"]) == (0, 0, 0)
    assert report["acknowledge_latency"]["count"] == measured
    assert report["receive_latency"]["count"] == 2 * measured
    assert report["backlog_drain"]["backlog"] == 2 * 51
    assert sum(second["sent"] for second in report["timeline"]) == report["sent"]
    assert (report["local"], report["generators"]) == (False, 2)
    assert "receive p99 ms" in result.stderr
    assert PASSWORD not in result.output


def phases(report):
    return [phase for phase, _ in groupby(second.phase for second in report.timeline)]


def received_in(report, phase):
    return sum(second.received for second in report.timeline if second.phase == phase)


def test_a_backlog_is_stored_after_the_warm_up_and_measured_for_longer_than_the_seconds(node):
    workload = Workload(rate=10, warm_up=0.5, backlog=100, consumers=2, handling_time=0.02, seconds=0.2)
    report = measure(node, workload)
    assert phases(report)[:3] == ["warm-up", "fill", "measure"]
    assert (received_in(report, "warm-up"), received_in(report, "fill")) == (5, 0)
    assert (report.drain.backlog, report.drain.has_caught_up) == (100, True)
    assert report.measured_seconds >= report.drain.seconds >= 0.95
    assert round(report.received_per_second * report.measured_seconds) >= 100
    assert (report.received, *faults(report)) == (report.sent, 0, 0, 0)


def test_the_producers_of_a_catch_up_build_the_backlog_and_go_on_for_the_seconds_after_its_drain(node):
    workload = Workload(rate=50, warm_up=0.4, backlog=50, is_catch_up=True, subscriptions=2, seconds=0.5)
    report = measure(node, workload)
    assert phases(report)[:3] == ["warm-up", "fill", "measure"]
    assert report.drain.backlog >= 2 * 50
    assert report.drain.has_caught_up
    assert report.measured_seconds >= report.drain.seconds + 0.5
    assert round(report.received_per_second * report.measured_seconds) >= 2 * 50
    # All but the warm-up are timed, and the oldest has waited while the others were sent.
    assert report.acknowledge.count == report.sent - 20
    assert report.receive.percentile_ms(100) >= 950
    assert (report.received, *faults(report)) == (2 * report.sent, 0, 0, 0)


def test_a_catch_up_whose_sends_fail_ends_with_their_error(node, monkeypatch):
    def fail():
        raise Timeout("planted")

    count = generator.Sender._count
    monkeypatch.setattr(generator.Sender, "_count", lambda *arguments: count(*arguments[:-1], fail))
    with pytest.raises(RaftqError, match=r"the backlog was not built.*planted"):
        measure(node, Workload(rate=50, backlog=50, is_catch_up=True))


def test_a_backlog_that_never_shrinks_is_given_up_and_is_not_lost(node):
    report = measure(node, Workload(rate=100, backlog=100, handling_time=0.1, seconds=0.2), timeout=5)
    assert not report.drain.has_caught_up
    assert not report.kept_up
    assert report.unreceived == report.sent - report.received > 100
    assert faults(report) == (0, 0, 0)


def test_consumers_handle_one_message_at_a_time_beside_each_other(node, monkeypatch):
    busy, most = [], []
    handle = Handler.handle

    async def watched(handler):
        busy.append(handler)
        most.append(len(busy))
        try:
            return await handle(handler)
        finally:
            busy.remove(handler)

    monkeypatch.setattr(Handler, "handle", watched)
    report = measure(node, Workload(producers=0, backlog=60, consumers=3, handling_time=0.05, prefetch=5, seconds=0.2))
    assert (report.received, max(most)) == (60, 3)
    assert report.received_per_second <= 1.02 * 3 / 0.05
    assert report.received_per_second * report.measured_seconds == pytest.approx(60)


def test_the_guide_sizes_consumers(run):
    [command] = re.findall(r"^raftq (bench load .*--handling-time.*)", GUIDE.read_text(), re.MULTILINE)
    result = run(*shlex.split(command), "--backlog", 300, "--json")
    assert result.exit_code == 0, result.output
    report = json.loads(result.stdout)
    assert (report["workload"]["handling_time"], report["workload"]["key_choice"]) == (0.02, "zipf")
    assert (report["received"], report["lost"], report["reordered"]) == (300, 0, 0)
    for limit in "consumers_rate_max", "hottest_key_rate_max":
        assert f"rate of {report[limit]:,.1f} per second" in GUIDE.read_text()


def test_the_hottest_key_bounds_an_ordered_queue_whatever_its_consumers(node):
    keys = {"keys": 2, "key_choice": "zipf", "queue_options": {"ordering": "key"}}
    report = measure(node, Workload(producers=0, backlog=90, consumers=8, handling_time=0.02, **keys))
    assert (report.received, *faults(report)) == (90, 0, 0, 0)
    assert report.drain.seconds >= 0.95 * 45 * 0.02  # One of the keys has at least half of the messages.


def test_a_rate_that_is_not_kept_up_fails_the_command(run):
    result = run("bench", "load", "--rate", 100, "--seconds", 0.3, "--handling-time", "20ms", "--json")
    assert (result.exit_code, json.loads(result.stdout)["kept_up"]) == (1, False)
    assert "did not keep up" in result.stderr


def test_a_loss_fails_the_command_and_charts_are_still_drawn(run, tmp_path, monkeypatch):
    async def purge_first(client, names):
        await client.purge_queue(names[0])
        return await count_messages(client, names)

    monkeypatch.setattr("raftq.bench.load.coordinator.count_messages", purge_first)
    lossy = "--consumers 0 --rate 200 --seconds 0.2"
    result = run("bench", "load", *lossy.split(), "--plots", tmp_path)
    assert result.exit_code == 1
    assert "lost 40 duplicated 0" in " ".join(result.stdout.split())
    assert "40 acknowledged messages were lost" in result.stderr
    assert [chart.read_bytes()[1:4] for chart in tmp_path.iterdir()] == [b"PNG"] * 4


@pytest.mark.parametrize("overflow", ["drop_oldest", "dead_letter"])
def test_what_a_queue_option_discards_is_not_lost(node, overflow):
    options = {"max_messages": 10, "overflow": overflow}
    report = measure(node, Workload(producers=0, backlog=50, queue_options=options))
    assert (report.received, report.discarded, report.lost) == (10, 40, 0)
    assert not report.kept_up


def test_a_planted_loss_duplicate_and_swap_are_each_counted(node, monkeypatch):
    async def faulty(consumer):
        async for message in consumer:
            _, sequence, _ = read_stamp(message.body)
            if sequence in {3, 4, 5}:
                await message.ack()
            elif sequence == 10:
                overtaken = message
            else:
                yield message
            if sequence in {7, 8}:
                yield SimpleNamespace(body=message.body, partition=0, ack=lambda: asyncio.sleep(0))
            if sequence == 11:
                yield overtaken

    monkeypatch.setattr(generator, "receive", lambda real, *rest: receive(faulty(real), *rest))
    report = measure(node, Workload(rate=100, seconds=0.2))
    assert (report.sent, report.received, *faults(report)) == (20, 17, 3, 2, 1)


def test_messages_that_still_wait_in_the_queue_are_not_lost(node):
    report = measure(node, Workload(rate=100, seconds=0.2, batch=5, consumers=0))
    assert (report.sent, report.received, report.unreceived) == (20, 0, 20)
    assert faults(report) == (0, 0, 0)


def test_a_frozen_node_delays_every_message_that_was_scheduled_meanwhile(node):
    """A generator that timed only its calls would report five slow messages: those in flight."""
    frozen = []

    def freeze(second):
        if second.phase == "measure" and not frozen:
            frozen.append(second)
            node.pause("n1")
            asyncio.get_running_loop().call_later(1.5, node.resume, "n1")

    workload = Workload(rate=40, seconds=4, in_flight=5)
    report = measure(node, workload, launcher=local_processes, on_second=freeze)
    assert faults(report) == (0, 0, 0)
    for latency in report.acknowledge, report.receive:
        assert latency.percentile_ms(100) >= 1_400
        # Of the 60 messages that were due meanwhile, 40 waited for more than half a second.
        assert sum(count for millis, count in latency.row()["histogram"] if millis > 500) >= 38


def test_a_slow_generator_is_named_as_the_limit(node, monkeypatch):
    make = generator.Bodies.make

    def make_slowly(*arguments):
        until = time.thread_time() + 0.01
        while time.thread_time() < until:
            pass
        return make(*arguments)

    monkeypatch.setattr(generator.Bodies, "make", make_slowly)
    report = measure(node, Workload(rate=10_000, seconds=0.5))
    assert report.is_generator_limit
    assert not report.kept_up
    assert report.unsent == 5_000 - report.sent > 0
    assert report.acknowledge.count == 5_000
    assert report.acknowledge.percentile_ms(50) >= 1_900


def test_a_generator_that_dies_gives_an_error_and_no_report(node, monkeypatch):
    started, popen = [], subprocess.Popen

    def remember(*arguments, **options):
        started.append(popen(*arguments, **options))
        return started[-1]

    monkeypatch.setattr(subprocess, "Popen", remember)
    with pytest.raises(ConnectionFailed, match="has ended early"):
        measure(node, Workload(rate=10, seconds=600), launcher=local_processes, on_second=lambda _: started[0].kill())


@pytest.mark.parametrize(
    "load", ["--backlog 10000000000", "--rate 1000000000 --retain log", "--rate 1000000000 --delay 5s"]
)
def test_a_backlog_that_no_disk_holds_is_refused(run, load):
    result = run("bench", "load", *load.split(), "--message-size", "1MiB")
    assert result.exit_code == 1
    assert "StorageFull: the load would store" in result.stderr


def test_a_tenant_needs_permissions_only_on_the_queues_of_the_load(run, node):
    async def add_user():
        async with node.client() as client:
            await client.create_user("tester", PASSWORD)
            await client.grant("tester", ["manage", "send", "receive"], "bench-load-*")

    asyncio.run(add_user())
    url = node.url.replace("admin:", "tester:")
    result = run("bench", "load", "--url", url, "--backlog", 5, "--producers", 0)
    assert result.exit_code == 0, result.output
    assert "The backlog of 5 messages was drained" in result.stdout


@pytest.mark.parametrize(
    ("number", "is_local"), [(signal.SIGINT, False), (signal.SIGHUP, False), (signal.SIGINT, True)]
)
def test_an_interrupt_removes_the_queues_and_the_temporary_nodes(number, is_local, tmp_path):
    environment = os.environ | {"TMPDIR": str(tmp_path)}
    if is_local:
        del environment["RAFTQ_URL"], environment["RAFTQ_TLS_CA"]
    command = [sys.executable, "-m", "raftq", "bench", "load", "--rate", "10", "--seconds", "600"]
    with subprocess.Popen(
        command, env=environment, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, process_group=0
    ) as process:
        try:
            assert ("temporary local nodes" in process.stdout.readline()) is is_local
            assert "sent/s" in process.stdout.readline()
            os.killpg(process.pid, number)
            _, errors = process.communicate(timeout=120)
        finally:
            process.kill()
    assert (process.returncode, errors) == (130, "")
    assert not list(tmp_path.iterdir())


def test_the_queues_outlast_a_run_without_consumers_and_expire_after_a_kill(node):
    async def expiries():
        async with node.client() as client:
            return {queue.name: queue.options.get("expires_after") for queue in await client.list_queues()}

    async def of_a_default_run():
        async with node.client() as client, own_queues(client, Workload()) as (name,):
            return (await expiries())[name]

    assert asyncio.run(of_a_default_run()) == 60
    command = [sys.executable, "-m", "raftq", "bench", "load", "--rate", "10", "--seconds", "600"]
    options = ["--consumers", "0", "--expires-after", "4s"]
    with subprocess.Popen([*command, *options], text=True, stdout=subprocess.PIPE) as process:
        try:
            for _ in range(10):  # A line for each second.
                assert process.stdout.readline()
            assert set(asyncio.run(expiries()).values()) == {None, 4}
        finally:
            process.kill()
    deadline = time.monotonic() + 60
    while len(asyncio.run(expiries())) > 1 and time.monotonic() < deadline:
        time.sleep(0.2)
    assert list(asyncio.run(expiries())) == ["orders"]


def test_a_second_interrupt_does_not_keep_the_queues_from_being_deleted(node):
    command = [sys.executable, "-m", "raftq", "bench", "load", "--rate", "10", "--seconds", "600"]
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    with subprocess.Popen([*command, "--consumers", "0"], text=True, **pipes) as process:
        try:
            process.stdout.readline()
            assert "sent/s" in process.stdout.readline()
            node.pause("n1")
            while not select.select([process.stderr], [], [], 0.2)[0]:
                process.send_signal(signal.SIGINT)
            node.resume("n1")
            _, errors = process.communicate(timeout=120)
        finally:
            node.resume("n1")
            process.kill()
    assert process.returncode == 130
    assert "Still deleting" in errors
