"""Goal: sends on the caller's thread keep every promise of those that go through the client's loop.

Method: real nodes in this process. A test sends until a loan is in use, disturbs it, and reads the log.
"""

import asyncio
import itertools
import os
import signal
import socket
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager

import pytest
from support.waiting import until

import raftq
from raftq.base.env.lent_socket import LentSocket
from raftq.base.env.tls import certificates
from raftq.client import blocking
from raftq.client.options import read_options
from raftq.client.producing import producer
from raftq.client.producing.outgoing import Envelope, OutgoingBatch
from raftq.client.transport import borrowed_connection, connection
from raftq.embedded import Cluster, Node
from raftq.jobs import Jobs

pytestmark = pytest.mark.skipif(os.name != "posix", reason="only POSIX has poll")

WARM_UP = b"warm-up"
_names = (f"q{number}" for number in itertools.count())
_missed = set()
"""The queues and offsets of sends that found no loan, because a request in the background had just ended it."""


class Interrupt(BaseException):
    pass


@pytest.fixture(autouse=True)
def steady_loans(monkeypatch):
    """On a loaded machine, a loan must not end by a timer in the middle of a test."""
    monkeypatch.setattr(borrowed_connection, "RESPONSE_WAIT_SECONDS", 30)
    monkeypatch.setattr(connection, "TICK_SECONDS", 30)
    monkeypatch.setattr(producer, "REFRESH_US", 600_000_000)
    monkeypatch.setattr(blocking, "_RUN_MAX", blocking.RUN_MIN)


@pytest.fixture(scope="module")
def plain_node(tmp_path_factory):
    with Node(data=tmp_path_factory.mktemp("plain")) as node:
        yield node


@pytest.fixture(scope="module")
def secure_node(tmp_path_factory):
    root = tmp_path_factory.mktemp("secure")
    certs = root / "certs"
    certificates.create(certs, ["127.0.0.1"], 30)
    files = {"tls_cert": certs / "node.pem", "tls_key": certs / "node.key", "tls_ca": certs / "ca.pem"}
    with Node(data=root / "data", admin_password="a long password", **files) as node:
        yield node


@pytest.fixture(params=["plain-uvloop", "secure-uvloop", "secure-asyncio"])
def node(request, monkeypatch):
    security, loop = request.param.split("-")
    found = request.getfixturevalue(f"{security}_node")
    monkeypatch.setenv("RAFTQ_EVENT_LOOP", "asyncio" if loop == "asyncio" else "")
    return found


@contextmanager
def sender(node, **options):
    """A client and a new queue, with a loan in use."""
    queue = next(_names)
    with node.client() as client:
        client.create_queue(queue, **options)
        warm_up(client, queue)
        yield client, queue


def is_direct(bridge, send):
    before = bridge.calls
    send()
    return bridge.calls == before


def warm_up(client, queue):
    until(lambda: is_direct(client._bridge, lambda: client.send(queue, WARM_UP)), every=0)


def stored(node, queue):
    with node.client() as client, client.reader(queue, follow=False, skip_duplicates=False) as reader:
        messages = [message for message in reader if message.body != WARM_UP]
    return [message for message in messages if (queue, message.offset) not in _missed]


def bodies(node, queue):
    return [message.body for message in stored(node, queue)]


def send_with_pause(client, queue, body, pause, monkeypatch, *, step="wait"):
    """Send `body` on this thread, and call `pause` before this step of the wait for the response."""
    original, paused = getattr(LentSocket, step), []

    def pausing(lent, *arguments):
        if not paused and arguments != (0,):
            paused.append(True)
            pause()
        return original(lent, *arguments)

    while True:
        warm_up(client, queue)
        with monkeypatch.context() as patch:
            patch.setattr(LentSocket, step, pausing)
            receipt = client.send(queue, body)
        if paused:
            return receipt
        _missed.add((queue, receipt.offset))


def test_a_run_of_sends_leaves_the_loop_alone(node):
    with sender(node, priorities=3) as (client, queue):
        sent = []

        def send():
            body = b"%d" % len(sent)
            sent.append(client.send(queue, body, key=b"k", headers={"h": "v"}, priority=2))

        until(lambda: all(is_direct(client._bridge, send) for _ in range(5)), every=0)
        client.send(queue, b"x" * 100_000)
        *messages, large = stored(node, queue)
        assert [each.offset for each in messages] == [each.offset for each in sent]
        assert [each.body for each in messages] == [b"%d" % each for each in range(len(sent))]
        assert {(each.key, each.headers["h"]) for each in messages} == {(b"k", "v")}
        assert len(large.body) == 100_000
        assert {status.state for status in client.message_status(queue, sent)} == {"ready"}
        assert len(client._inner._router._connections) == 1
        [first] = client.receive(queue)
        assert first.offset == sent[0].offset  # Its priority puts it before the warm-up.


@pytest.mark.parametrize("node", ["plain-uvloop", "secure-asyncio"], indirect=True)
def test_an_interrupt_at_any_line_loses_doubles_and_reorders_nothing(node):
    traced_files = ("direct_sends.py", borrowed_connection.__file__, "lent_socket.py")

    def send_interrupted(body, line):
        """Return whether the send has that many lines."""
        lines = itertools.count()

        def trace(frame, event, _):
            is_policy = frame.f_code.co_qualname.startswith("DirectSendPolicy.")
            is_traced = is_policy or frame.f_code.co_filename.endswith(traced_files)
            if not is_traced or frame.f_code.co_name == "__del__":
                return None
            if event == "line" and next(lines) == line:
                raise Interrupt
            return trace

        previous = sys.gettrace()
        sys.settrace(trace)
        try:
            client.send(queue, body)
        except Interrupt:
            return True
        finally:
            sys.settrace(previous)
        return False

    with sender(node) as (client, queue), pytest.MonkeyPatch.context() as patch:
        # Unlike a signal, a tracer can also raise just before a `with` releases its lock.
        patch.setattr(borrowed_connection, "_LOCK_SECONDS", 0.05)
        line = 0
        while True:
            warm_up(client, queue)
            is_interrupted = send_interrupted(b"%03d a" % line, line)
            client.send(queue, b"%03d b" % line)
            if not is_interrupted and line > 60:
                break
            line += 1
    log = bodies(node, queue)
    assert log == sorted(set(log))
    assert [each for each in log if each.endswith(b"b")] == [b"%03d b" % n for n in range(line + 1)]
    assert 1 < sum(each.endswith(b"a") for each in log) < line


@pytest.mark.parametrize("step", ["wait", "read"])
@pytest.mark.parametrize("error", [KeyboardInterrupt, TimeoutError])
def test_a_signal_handlers_exception_reaches_the_caller(node, monkeypatch, error, step):
    def handle(*_):
        raise error

    previous = signal.signal(signal.SIGUSR1, handle)
    try:
        with sender(node) as (client, queue):
            with pytest.raises(error):
                send_with_pause(
                    client, queue, b"1", lambda: signal.raise_signal(signal.SIGUSR1), monkeypatch, step=step
                )
            client.send(queue, b"2")
    finally:
        signal.signal(signal.SIGUSR1, previous)
    assert bodies(node, queue) == [b"1", b"2"]


@pytest.mark.parametrize("step", ["wait", "read"])
def test_a_signal_handler_can_send(node, monkeypatch, step):
    monkeypatch.setattr(borrowed_connection, "_LOCK_SECONDS", 0.05)
    with sender(node) as (client, queue):
        first = send_with_pause(client, queue, b"1", lambda: client.send(queue, b"2"), monkeypatch, step=step)
    log = stored(node, queue)
    assert [each.body for each in log] == [b"1", b"2"]
    assert (first.offset, first.duplicate) == (log[0].offset, False)


def test_close_on_another_thread_waits_for_the_send(node, monkeypatch):
    with sender(node) as (client, queue), ThreadPoolExecutor(1) as pool:
        receipt = send_with_pause(client, queue, b"1", lambda: pool.submit(client.close).result(), monkeypatch)
        with pytest.raises(raftq.InvalidArgument, match="closed"):
            client.send(queue, b"2")
    assert [(each.body, each.offset) for each in stored(node, queue)] == [(b"1", receipt.offset)]


def test_a_recall_wakes_the_waiting_caller():
    near, far = socket.socketpair()
    with near, far, ThreadPoolExecutor(1) as pool:
        lent = borrowed_connection.BorrowedConnection(LentSocket(near.fileno(), None), 1, 2, stream=7)
        waiting = pool.submit(lent.exchange, 0, "request", [b"body"], bytes)
        assert far.recv(100).endswith(b"body")
        returned = lent.end()
        assert waiting.result(20) is None
    assert (returned.answered, returned.pending, returned.is_broken) == (0, "request", False)


def test_a_send_that_is_overtaken_after_taking_its_number_is_no_duplicate(plain_node, monkeypatch):
    exchange = borrowed_connection.BorrowedConnection.exchange

    def overtaken(*arguments):
        monkeypatch.setattr(borrowed_connection.BorrowedConnection, "exchange", exchange)
        client.send(queue, b"first")
        return exchange(*arguments)

    with sender(plain_node) as (client, queue):
        monkeypatch.setattr(borrowed_connection.BorrowedConnection, "exchange", overtaken)
        while borrowed_connection.BorrowedConnection.exchange is overtaken:
            client.send(queue, b"second")
    assert bodies(plain_node, queue)[-2:] == [b"first", b"second"]


def test_a_slow_response_goes_to_the_loop_and_is_not_sent_again(plain_node, monkeypatch):
    with sender(plain_node) as (client, queue):
        [used] = client._inner._router._connections.values()
        original = LentSocket.wait
        monkeypatch.setattr(LentSocket, "wait", lambda self, seconds: not seconds and original(self, 0))
        receipts = [client.send(queue, b"%02d" % number) for number in range(30)]
        assert used.is_open
    assert [each.offset for each in stored(plain_node, queue)] == [each.offset for each in receipts]
    assert client._inner._producers[queue]._buffered == 0


def test_threads_keep_their_own_orders(node):
    def send_all(name):
        for number in range(60):
            client.send(queue, b"%d %02d" % (name, number))
            if name and number % 3 == 0:
                threading.Event().wait(0.02)  # The other threads then have runs of their own.

    with sender(node) as (client, queue), ThreadPoolExecutor(3) as pool:
        list(pool.map(send_all, range(3)))
    log = bodies(node, queue)
    for name in range(3):
        own = [each for each in log if each.startswith(b"%d" % name)]
        assert own == [b"%d %02d" % (name, number) for number in range(60)]


def test_a_send_does_not_overtake_a_submitted_message(plain_node):
    with sender(plain_node) as (client, queue), client.producer(queue) as other:
        for number in range(0, 30, 3):
            warm_up(client, queue)
            other.submit(b"%02d" % number)
            client._bridge.start(client._inner.send(queue, b"%02d" % (number + 1)))
            client.send(queue, b"%02d" % (number + 2))
    assert bodies(plain_node, queue) == [b"%02d" % number for number in range(30)]


def test_a_caller_inside_another_event_loop(plain_node):
    async def main():
        with sender(plain_node) as (client, queue):
            client.send(queue, b"1")
        return queue

    assert bodies(plain_node, asyncio.run(main())) == [b"1"]


def test_refusals_keep_their_outcomes(node):
    with sender(node) as (client, queue), node.client() as admin:
        with pytest.raises(raftq.InvalidArgument, match="priority"):
            client.send(queue, b"1", priority=-1)
        admin.delete_queue(queue, force=True)
        admin.create_queue(queue)
        client.send(queue, b"2")
        assert bodies(node, queue) == [b"2"]
        warm_up(client, queue)
        admin.delete_queue(queue, force=True)
        with pytest.raises(raftq.QueueNotFound) as caught:
            client.send(queue, b"3")
        assert caught.value.outcome == "not_applied"


def test_a_run_does_not_take_a_message_for_another_queue(plain_node):
    with sender(plain_node) as (_, other), sender(plain_node) as (client, queue):
        client.send(other, b"other")
    assert (bodies(plain_node, queue), bodies(plain_node, other)) == ([], [b"other"])


def test_a_run_puts_each_key_into_its_partition(plain_node):
    queue = next(_names)
    keys = [b"%d" % number for number in range(30)]
    with plain_node.client() as client:
        client.create_queue(queue, partitions=2)
        partitions = [client.send(queue, b"", key=key).partition for key in keys]
        assert partitions == [client.partition_of(queue, key) for key in keys]


def test_a_duplicate_is_reported(plain_node):
    with sender(plain_node, dedup_window=600) as (client, queue):
        first = client.send(queue, b"1", dedup_id="same")
        second = client.send(queue, b"2", dedup_id="same")
    assert (second.offset, second.duplicate) == (first.offset, True)


def test_an_encrypted_queue_stores_no_plain_text(plain_node):
    queue = next(_names)
    with plain_node.client(encryption_keys={queue: os.urandom(32)}) as client:
        client.create_queue(queue, encrypted=True)
        for _ in range(20):
            client.send(queue, b"a secret text")
        assert {each.body for each in client.receive(queue, max_messages=20)} == {b"a secret text"}
    files = [path for path in plain_node.data.rglob("*") if path.is_file() and "durable-" not in path.name]
    assert not any(b"a secret text" in path.read_bytes() for path in files)


def test_a_node_that_has_gone_during_a_loan_has_stored_nothing(tmp_path):
    with Node(data=tmp_path) as node:
        client = node.client()
        client.create_queue("q")
        warm_up(client, "q")
    client._inner._producers["q"]._seconds_us = 300_000  # Only this send has a short timeout.
    with closing(client), pytest.raises(raftq.RaftqError) as caught:
        client.send("q", b"1")
    assert caught.value.outcome == "not_applied"


def test_a_killed_leader_costs_no_message(tmp_path, monkeypatch):
    with Cluster(3, data=tmp_path, groups=1) as cluster, sender(cluster) as (client, queue):
        leader = client.describe_queue(queue).partitions[0].leader
        send_with_pause(client, queue, b"1", lambda: cluster.kill_node(leader), monkeypatch)
        warm_up(client, queue)
        client.send(queue, b"2")
        assert bodies(cluster, queue) == [b"1", b"2"]


def test_a_run_of_enqueues(plain_node):
    jobs = Jobs(f"raftq://{plain_node.client_address}", queue_prefix=f"{next(_names)}-")
    task = jobs.task(name="count")(lambda number: None)
    sent = []
    with closing(jobs):
        bridge = jobs._backend()._thread._bridge
        until(lambda: is_direct(bridge, lambda: sent.append(task.enqueue(len(sent)))), every=0)
        delayed = task.using(delay=3_600).enqueue(0)
        assert {jobs.get(job.id).status().state for job in sent} == {"ready"}
        assert delayed.status().state == "delayed"
        assert len({job.id for job in sent}) == len(sent)


_FORKING = """
import os, sys, raftq
client, queue = raftq.Client(sys.argv[1]), sys.argv[2]

def warm_up():
    calls = -1
    while calls != client._bridge.calls:
        calls = client._bridge.calls
        client.send(queue, b"warm-up")

warm_up()
if os.fork() == 0:
    warm_up()
    client.send(queue, b"child")
    sys.exit()
assert os.wait()[1] == 0
client.send(queue, b"parent")
warm_up()
"""

_DAEMON = """
import os, sys, raftq
from raftq.client.transport import connection
connection.TICK_SECONDS = 30
client, queue = raftq.Client(sys.argv[1]), sys.argv[2]
calls = -1
while calls != client._bridge.calls:
    calls = client._bridge.calls
    client.send(queue, b"warm-up")
if os.fork() == 0:
    os.closerange(3, 100)
    files = [os.open(os.devnull, os.O_RDONLY) for _ in range(3, 100)]
    client.send(queue, b"daemon")
    assert all(os.path.samestat(os.fstat(each), os.stat(os.devnull)) for each in files)
    sys.exit()
assert os.wait()[1] == 0
"""

_GREENLETS = """
from gevent import monkey; monkey.patch_all()
import sys, raftq
with raftq.Client(sys.argv[1]) as client:
    calls = client._bridge.calls
    for _ in range(20):
        client.send(sys.argv[2], b"warm-up")
    client.send(sys.argv[2], b"%d calls" % (client._bridge.calls - calls))
"""


@pytest.mark.parametrize(
    ("program", "expected"),
    [(_FORKING, [b"child", b"parent"]), (_DAEMON, [b"daemon"]), (_GREENLETS, [b"20 calls"])],
    ids=["fork", "daemon", "gevent"],
)
def test_other_kinds_of_process(plain_node, program, expected):
    queue = next(_names)
    with plain_node.client() as client:
        client.create_queue(queue)
    url = f"raftq://{plain_node.client_address}"
    command = [sys.executable, "-W", "ignore::DeprecationWarning", "-c", program, url, queue]
    done = subprocess.run(command, capture_output=True, text=True, timeout=300, check=False)
    assert (done.returncode, done.stderr) == (0, "")
    assert bodies(plain_node, queue) == expected


@pytest.mark.parametrize(
    "options",
    [
        {"priority": 3, "acks": "quorum"},
        {"priority": 3, "delay": 5},
        {"priority": 3, "ttl": 5},
        {"deliver_at": 2e9},
        {"timestamp": 1e9},
        {"dedup_id": "id"},
    ],
)
def test_the_short_encoding_of_one_message_drops_no_option(options, monkeypatch):
    def encoded():
        extras, shared = read_options(options, 2 * 10**15)
        batch = OutgoingBatch(until=0, shared=shared)
        batch.add(b"body", Envelope(extras=extras, shared=shared))
        batch.producer, batch.sequence, batch.time = 1, 0, 10**15 + 1
        return batch.encode(7, 0)

    short = encoded()
    monkeypatch.setattr(OutgoingBatch, "_has_only_priority", lambda _: False)
    assert short == encoded()
