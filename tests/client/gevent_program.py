"""A program under gevent: `gevent_program.py WHEN DIRECTORY`. It prints each check that passed.

WHEN says whether the patch comes before the import of raftq ("first"), after it ("imported"), or
after a node and a client have started ("running").
"""

import sys
import warnings

from gevent import monkey

WHEN = sys.argv[1]
warnings.simplefilter("ignore", monkey.MonkeyPatchWarning)
warnings.filterwarnings("ignore", ".*fork.*", DeprecationWarning)
if WHEN == "first":
    monkey.patch_all()

import asyncio  # noqa: E402
import os  # noqa: E402
import signal  # noqa: E402
from contextlib import suppress  # noqa: E402
from pathlib import Path  # noqa: E402

import gevent  # noqa: E402

import raftq  # noqa: E402
from raftq.base.env.tls import certificates  # noqa: E402
from raftq.embedded import Node  # noqa: E402

if WHEN == "imported":
    monkey.patch_all()


def report_unraisable(unraisable):
    """On new Pythons, gevent's own fork hook fails on any thread that is older than the patch."""
    if WHEN != "running" or "_ThreadHandle._set_done()" not in str(unraisable.exc_value):
        sys.__unraisablehook__(unraisable)


sys.unraisablehook = report_unraisable
DATA = Path(sys.argv[2])
node = Node(data=DATA / "plain").open()
client = node.client().connect()
if WHEN == "running":
    monkey.patch_all()


def bodies(queue):
    return [message.body for message in client.reader(queue, follow=False)]


def greenlets_share_a_client(queue):
    def send(number):
        assert asyncio._get_running_loop() is None  # Django refuses queries if there is one.
        client.send(queue, b"%d" % number)

    gevent.joinall([gevent.spawn(send, number) for number in range(300)], raise_error=True)
    assert sorted(map(int, bodies(queue))) == list(range(300))


def greenlets_share_arguments(queue):
    body, headers = bytearray(), {}
    with client.producer(queue) as producer:
        calls = [
            lambda: client.send(queue, body, headers=headers),
            lambda: client.send_many(queue, (memoryview(body),), headers=[headers]),
            lambda: producer.submit(body, headers=headers),
        ]

        def send(number):
            body[:] = headers["number"] = b"%d" % number
            calls[number % 3]()

        gevent.joinall([gevent.spawn(send, number) for number in range(10)], raise_error=True)
    stored = [(each.body, each.headers["number"]) for each in client.reader(queue, follow=False)]
    assert sorted(stored) == [(b"%d" % number,) * 2 for number in range(10)]


def a_wait_does_not_block_the_hub(queue):
    waiting = gevent.spawn(client.receive, queue, wait=600)
    gevent.spawn_later(0.05, client.send, queue, b"1")
    assert [message.body for message in waiting.get()] == [b"1"]


def a_timeout_or_a_kill_ends_a_call(queue):
    with gevent.Timeout(0.05, False):
        client.receive(queue, wait=600)
        raise AssertionError
    waiting = gevent.spawn(client.receive, queue, wait=600)
    gevent.sleep(0.05)
    waiting.kill()
    client.send(queue, b"1")
    assert [message.body for message in client.receive(queue, wait=60)] == [b"1"]


def interrupted(call):
    """Interrupt `call` once its result is on its way, and return what it got, if anything."""
    caller = gevent.spawn(call)
    gevent.sleep(0)
    gevent.get_hub().loop.run_callback(monkey.get_original("time", "sleep"), 0.05)
    caller.kill()
    return None if isinstance(caller.value, gevent.GreenletExit) else caller.value


def an_interrupted_call_loses_no_message(queue):
    sent = [b"%d" % number for number in range(4)]
    client.send_many(queue, sent)
    reader = client.reader(queue, follow=False)
    first = interrupted(reader.__next__)
    assert [each.body for each in (first, *reader) if each] == sent
    with client.consumer(queue, subscription="default", visibility_timeout=3600) as consumer:
        first = interrupted(consumer.__next__) or next(consumer)
        assert first.body == sent[0]
        first.ack()
    got = interrupted(lambda: client.receive(queue, max_messages=3, visibility_timeout=3600)) or []
    while len(got) < 3:
        got += client.receive(queue, max_messages=3, wait=60)
    assert sorted(each.body for each in got) == sent[1:]


def a_signal_handler_can_send(queue):
    signal.signal(signal.SIGUSR1, lambda *_: client.send(queue, b"1"))
    gevent.get_hub().loop.run_callback(os.kill, os.getpid(), signal.SIGUSR1)
    assert client.receive(queue, wait=60)


def a_forked_child_can_send(queue):
    if not (child := os.fork()):
        client.producer(queue, linger=60).__enter__().submit(b"flushed at exit")
        sys.exit()
    assert os.waitpid(child, 0)[1] == 0
    assert bodies(queue) == [b"flushed at exit"]


def a_federated_client_works(_):
    with raftq.FederatedClient(node.url) as federated:
        federated.add_cluster("a", node.url)
        federated.create_queue("spread")
        with federated.consumer("spread") as consumer:
            gevent.spawn_later(0.05, federated.send, "spread", b"1")
            assert next(consumer).body == b"1"


def tls_names_and_logins_work(queue):
    certificates.create(tls := DATA / "tls", ["localhost", "127.0.0.1"], 90)
    files = {"tls_cert": tls / "node.pem", "tls_key": tls / "node.key", "tls_ca": tls / "ca.pem"}

    def credentials():
        gevent.sleep(0.01)
        return "admin", "a long password"

    with Node(data=DATA / "secured", admin_password="a long password", **files) as secured:
        secured.ready()
        url = secured.url.replace("127.0.0.1", "localhost")
        with raftq.Client(url, tls_ca=files["tls_ca"], credentials=credentials) as other:
            other.create_queue(queue)


def a_node_runs_in_a_child_process(queue):
    with Node(data=DATA / "shared", shared=True) as shared, shared.client() as other:
        shared.ready()
        other.create_queue(queue)


def closed_clients_leave_no_descriptors(queue):
    def count():
        with suppress(raftq.QueueNotFound), raftq.Client(url) as other:
            other.send("missing", b"")
        return len(list(Path("/dev/fd").iterdir()))

    url = node.url.replace("127.0.0.1", "localhost")
    before = count()
    assert min([count() for _ in range(12)][-4:]) < before + 6


for check in (
    greenlets_share_a_client,
    greenlets_share_arguments,
    a_wait_does_not_block_the_hub,
    a_timeout_or_a_kill_ends_a_call,
    an_interrupted_call_loses_no_message,
    a_signal_handler_can_send,
    a_forked_child_can_send,
    a_federated_client_works,
    tls_names_and_logins_work,
    a_node_runs_in_a_child_process,
    closed_clients_leave_no_descriptors,
):
    client.create_queue(check.__name__)
    check(check.__name__)
    print(check.__name__, flush=True)
client.close()
node.stop()
