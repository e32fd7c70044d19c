"""One contract for the four public clients. The tables below list every intended difference."""

import asyncio
import gc
import inspect
import itertools
import pydoc
import subprocess
import sys
import textwrap
import threading
import typing
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from unittest import mock

import pytest
from support.waiting import until

import raftq
from raftq.base.env.threads import RealThread
from raftq.client.administration.cluster_admin import ClusterAdmin
from raftq.client.administration.user_admin import UserAdministration
from raftq.client.api import ClientOptions
from raftq.client.blocking import BlockingClusterAdmin
from raftq.client.thread_bridge import Bridge
from raftq.embedded import Node

CLIENTS = [raftq.AsyncClient, raftq.Client, raftq.AsyncFederatedClient, raftq.FederatedClient]

INTERNAL = {
    *("put_back", "isolate_after", "current_info", "confirm_held", "start_suspect", "finish_suspect"),
    *("settle_ack", "settle_nack", "settle_extend", "settled", "ack_nowait", "take_ready", "join"),
    *("batch_done", "other_send_queue", "ended", "is_done", "stop", "is_open"),
    *("when_done", "peek", "review", "is_unsettled", "promised", "unserved_callers"),
    *("has_unsettled", "is_idle", "may_store_more", "discard", "lend", "sends_to"),
    *("start", "drain", "log_failures", "send_encoded", "send_columns", "confirm_limit", "seems_refused"),
}
"""Calls between the parts of the library."""
ASYNC_ONLY = {"open", "cancel_if_lost"}
ONE_CLUSTER_ONLY = {
    *("transaction", "reader", "cursors", "drop_cursor", "why", "queue_stats"),
    *("cluster", "replace_node", "largest_keys", "partition_of", "message_status"),
    *(name for name in vars(UserAdministration) if not name.startswith("_")),
}
FEDERATION_ONLY = {"add_cluster", "drain_cluster", "remove_cluster", "move_queue", "cancel_move"}
FEDERATION_ONLY |= {"add_shard", "remove_shard"}
FEDERATION_ARGUMENTS = {
    "create_queue": {"clusters", "prefer"},
    "dead_letters": {"cluster"},
    "redrive": {"cluster"},
    "cancel": {"cluster"},
    "seek": {"cluster"},
    "skip": {"cluster"},
    "redeliver": {"cluster"},
}
FEDERATION_REFUSES = {"dead_letter_queue": "other", "ledger": "ledger"}
"""Constructor arguments. A federated client also refuses `producer(name=)`."""
UNRELATED = {"status", "append", "read_key", "delete_key", "trim"}
"""Both have them, but a federation refuses or has a different result, so `QueueClient` does not."""


def members(kind):
    return {
        name: member
        for name, member in inspect.getmembers(kind)
        if not name.startswith("_") and name not in INTERNAL
        if inspect.isfunction(member) or isinstance(member, property)
    }


def parameters(member, without=()):
    """Names, kinds, defaults and types; for a property, whether it can be set."""
    if isinstance(member, property):
        return member.fset is not None
    return [each for each in inspect.signature(member).parameters.values() if each.name not in without]


@pytest.mark.parametrize(
    ("asynchronous", "blocking"),
    [
        (raftq.AsyncClient, raftq.Client),
        (raftq.AsyncFederatedClient, raftq.FederatedClient),
        (raftq.Producer, raftq.BlockingProducer),
        (raftq.FederatedProducer, raftq.BlockingFederatedProducer),
        (raftq.Consumer, raftq.BlockingConsumer),
        (raftq.FederatedConsumer, raftq.BlockingFederatedConsumer),
        (raftq.Message, raftq.BlockingMessage),
        (raftq.FederatedMessage, raftq.BlockingFederatedMessage),
        (raftq.PendingReceipt, raftq.BlockingPendingReceipt),
        (raftq.Reader, raftq.BlockingReader),
        (raftq.Transaction, raftq.BlockingTransaction),
        (ClusterAdmin, BlockingClusterAdmin),
    ],
)
def test_a_blocking_class_has_the_methods_of_the_asynchronous_one(asynchronous, blocking):
    ours, theirs = members(asynchronous), members(blocking)
    assert ours.keys() - ASYNC_ONLY == theirs.keys()
    for name, member in theirs.items():
        assert parameters(ours[name]) == parameters(member), name
        assert not inspect.iscoroutinefunction(inspect.unwrap(member)), name
        assert inspect.getdoc(member), name
    if asynchronous in CLIENTS:
        assert parameters(asynchronous) == parameters(blocking)


@pytest.mark.parametrize(
    ("protocol", "single", "federated"),
    [
        (raftq.QueueClient, raftq.AsyncClient, raftq.AsyncFederatedClient),
        (raftq.QueueProducer, raftq.Producer, raftq.FederatedProducer),
        (raftq.QueueConsumer, raftq.Consumer, raftq.FederatedConsumer),
    ],
)
def test_both_kinds_have_the_methods_of_the_protocol(protocol, single, federated):
    declared, ours, theirs = members(protocol), members(single), members(federated)
    is_client = single in CLIENTS
    assert ours.keys() ^ declared.keys() == (ONE_CLUSTER_ONLY | UNRELATED if is_client else set())
    assert theirs.keys() ^ declared.keys() == (FEDERATION_ONLY | UNRELATED if is_client else set())
    for name, member in declared.items():
        expected = parameters(ours[name])
        assert parameters(theirs[name], FEDERATION_ARGUMENTS.get(name, ())) == expected, name
        if not isinstance(member, property):
            assert [each.name for each in parameters(member)] == [each.name for each in expected]


def test_the_federated_constructor_has_every_option():
    options = {each.name: each.annotation for each in parameters(raftq.AsyncClient, ["url"])}
    assert options == ClientOptions.__annotations__


def test_tools_see_the_signature_of_a_blocking_method():
    text = pydoc.plain(pydoc.render_doc(raftq.Client.delete_queue))
    assert "delete_queue(self, name: str, *, force: bool = False) -> None" in text
    assert "force: Delete it even if it holds messages." in text
    assert inspect.signature(raftq.Client.producer).return_annotation is raftq.BlockingProducer
    assert typing.get_type_hints(raftq.Client.send)["return"] is raftq.Receipt
    assert not isinstance(mock.Mock(spec=raftq.Client).send, mock.AsyncMock)


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with Node(data=tmp_path_factory.mktemp("contract")) as node:
        with raftq.FederatedClient(node.url) as federation:
            federation.add_cluster("east", node.url)
        yield node


@pytest.fixture(scope="module")
def observer(node):
    with raftq.FederatedClient(node.url) as client:
        yield client


_numbers = itertools.count()


@pytest.fixture
def queue(observer):
    return observer.create_queue(f"queue-{next(_numbers)}").name


@pytest.fixture(params=CLIENTS)
def kind(request):
    return request.param


class Driver:
    """Lets one blocking scenario use either style: `run(client.send(...))`."""

    def __init__(self, runner):
        self._runner = runner

    def __call__(self, result):
        async def wait():
            return await result

        return self._runner.run(wait()) if inspect.isawaitable(result) else result

    @contextmanager
    def block(self, subject):
        prefix = "a" if hasattr(subject, "__aenter__") else ""
        self(getattr(subject, f"__{prefix}enter__")())
        try:
            yield subject
        finally:
            self(getattr(subject, f"__{prefix}exit__")(None, None, None))

    def next(self, consumer):
        return self(anext(consumer, None)) if hasattr(consumer, "__anext__") else next(consumer, None)

    def submit(self, producer, body):
        """The pending receipt, which `__call__` would wait for."""
        result = producer.submit(body)
        return self._runner.run(result) if inspect.iscoroutine(result) else result


@pytest.fixture
def run():
    with asyncio.Runner() as runner:
        yield Driver(runner)


@pytest.fixture
def client(kind, node, run):
    with run.block(kind(node.url, timeout="20s")) as client:
        yield client


def is_federated(kind):
    return "Federated" in kind.__name__


def stored(node, queue):
    with node.client() as client:
        return sorted(message.body for message in client.reader(queue, follow=False))


def test_a_blocking_reader_opens_in_the_call_and_closes_from_another_thread(node, queue):
    with node.client() as client, ThreadPoolExecutor() as pool:
        missing = client.reader("missing", start="latest")
        with pytest.raises(raftq.QueueNotFound):
            next(missing)
        client.send(queue, b"before")
        reader = client.reader(queue, start="latest", cursor="c")
        client.send(queue, b"after")
        assert next(reader).body == b"after"
        rest = pool.submit(list, reader)
        assert stored(node, queue) == [b"after", b"before"]
        reader.close()
        assert rest.result() == []
        reader.commit()
        assert client.cursors(queue) == {"c": reader.positions} == {"c": {0: 2}}
    reader.close()


def test_sending_and_settling(client, run, queue):
    assert client.timeout == 20
    receipt = run(client.send(queue, b"0", key=b"k", headers={"h": 1}))
    assert [each.offset for each in run(client.send_many(queue, [b"1", b"2"]))] == [1, 2]
    first, second = run(client.receive(queue, max_messages=2, wait=20, visibility_timeout=60))
    assert (first.body, first.key, first.headers, first.offset) == (b"0", b"k", {"h": 1}, 0)
    cluster = "east" if is_federated(type(client)) else None
    assert {getattr(each, "cluster", None) for each in (receipt, first)} == {cluster}
    run(first.extend(90))
    run(first.ack())
    run(client.nack(second, count=False))
    with run.block(client.consumer(queue, prefetch=5, max_handling_time=60)) as consumer:
        assert consumer.prefetch == 5
        run(run.next(consumer).ack())
        run(run.next(consumer).ack())
        run(consumer.flush())
    assert run.next(consumer) is None
    assert run(client.describe_queue(queue)).depth == 0


def test_a_producer_lingers_until_it_is_flushed(client, run, queue):
    with run.block(client.producer(queue, linger=60, window=1)) as producer:
        pending = run.submit(producer, b"x")
        run(asyncio.sleep(0.05))
        assert (run(client.describe_queue(queue)).depth, pending.done()) == (0, False)
        run(producer.flush())
        assert pending.result().offset == 0
    for late in (producer.send, producer.submit):
        with pytest.raises(raftq.InvalidArgument, match="is closed"):
            run(late(b"x"))


def test_a_lingering_producer_sends_lists_at_once_and_single_messages_in_time(client, run, queue):
    with run.block(client.producer(queue, linger=60)) as producer:
        assert len(run(producer.send_many([b"x"]))) == 1
    with run.block(client.producer(queue, linger="10ms")) as producer:
        assert run(producer.send(b"x")).offset == 1
        with pytest.raises(raftq.MessageTooLarge):
            run(producer.send(bytes(2**22)))


def test_submit_refuses_a_large_message_at_once_and_keeps_the_others(client, run, queue):
    with run.block(client.producer(queue, linger=60)) as producer:
        run.submit(producer, b"before")
        with pytest.raises(raftq.MessageTooLarge):
            run.submit(producer, bytes(2**22))
    assert [each.body for each in run(client.receive(queue, wait=30))] == [b"before"]


def test_dead_letters_are_paged_and_redriven(client, run, queue):
    receipts = run(client.send_many(queue, [b"0", b"1", b"2"]))
    run(client.nack(run(client.receive(queue, max_messages=3, wait=20)), reject=True))
    letters = run(client.dead_letters(queue, partition=0, after_offset=0, limit=1))
    assert [each.body for each in letters] == [b"1"]
    assert run(client.redrive(queue, partition=0, dry_run=True)).count == 3
    assert run(client.redrive(queue, offsets=[])).count == 0
    assert run(client.redrive(queue, offsets=[receipts[0], (0, 2)])).count == 2
    assert [each.body for each in run(client.dead_letters(queue))] == [b"1"]


def test_errors(client, run, queue):
    for error, call in [
        (raftq.QueueNotFound, lambda: client.send("missing", b"x")),
        (raftq.QueueNotFound, lambda: client.receive("missing")),
        (raftq.QueueNotFound, lambda: run.block(client.producer("missing")).__enter__()),
        (raftq.QueueNotFound, lambda: run.block(client.consumer("missing")).__enter__()),
        (raftq.QueueExists, lambda: client.create_queue(queue, delivery_limit=9)),
        (raftq.MessageTooLarge, lambda: client.send(queue, bytes(2**22))),
        (raftq.InvalidArgument, lambda: client.send(queue, "text")),
        (raftq.InvalidArgument, lambda: client.send(queue, b"x", delay=-1)),
        (raftq.InvalidArgument, lambda: client.receive(queue, max_messages=0)),
        (raftq.InvalidArgument, lambda: client.producer(queue, linger=61)),
        (raftq.InvalidArgument, lambda: client.producer(queue, window=0)),
        (raftq.InvalidArgument, lambda: client.consumer(queue, prefetch=-1)),
        (raftq.InvalidArgument, lambda: client.dead_letters(queue, limit=0)),
        (raftq.InvalidArgument, lambda: client.redrive(queue, offsets=[7])),
        (raftq.InvalidArgument, lambda: client.redrive(queue, offsets=7)),
        (raftq.InvalidArgument, lambda: client.ack(None)),
        (TypeError, lambda: client.consumer(queue, prefech=1)),
    ]:
        with pytest.raises(error):
            run(call())


def test_the_advice_for_an_unopened_producer_suits_a_blocking_client(node, queue):
    with node.client() as client, pytest.raises(raftq.InvalidArgument, match="or `with`"):
        client.producer(queue).submit(b"x")


@pytest.mark.parametrize("kind", CLIENTS[2:])
def test_a_federated_client_says_what_it_cannot_do(kind, client, node):
    with pytest.raises(raftq.InvalidArgument, match="cannot have a name, because"):
        client.producer("queue", name="mine")
    for name, value in FEDERATION_REFUSES.items():
        with pytest.raises(raftq.InvalidArgument, match=f"does not support {name}: "):
            kind(node.url, **{name: value})


def test_closing_flushes_requeues_and_ends_every_use(client, run, queue, node, observer):
    run(client.send(queue, b"held"))
    [message] = run(client.receive(queue, wait=20, visibility_timeout=600))
    producer = client.producer(queue, linger=60)
    run(producer.__aenter__() if hasattr(producer, "open") else producer.__enter__())
    pending = run.submit(producer, b"buffered")
    run(client.close())
    run(client.close())
    assert pending.result().offset == 1
    until(lambda: observer.describe_queue(queue).ready == 2, seconds=30, every=0.02)
    for call in (
        lambda: client.connect(),  # noqa: PLW0108
        lambda: client.send(queue, b"x"),
        lambda: client.receive(queue),
        lambda: client.list_queues(),  # noqa: PLW0108
        lambda: client.ack(message),
        lambda: message.ack(),  # noqa: PLW0108
        lambda: producer.submit(b"x"),
        lambda: run.block(client.producer(queue)).__enter__(),
        lambda: run.block(client.consumer(queue)).__enter__(),
    ):
        with pytest.raises(raftq.InvalidArgument, match="closed"):
            run(call())


def test_closing_without_a_flush_fails_what_is_buffered(client, run, queue, node):
    producer = client.producer(queue, linger=60)
    run(producer.__aenter__() if hasattr(producer, "open") else producer.__enter__())
    pending = run.submit(producer, b"buffered")
    run(client.close(flush=False))
    with pytest.raises(raftq.ConnectionFailed, match="closed"):
        pending.result()
    assert stored(node, queue) == []


def test_a_dropped_client_is_closed_after_its_last_message(kind, run, queue, node, observer):
    observer.send(queue, b"x")
    client = kind(node.url)
    [message] = run(client.receive(queue, wait=20))
    inner = getattr(client, "_inner", client)
    routers = [inner._resources.router]
    if is_federated(kind):
        routers.append(inner._registry._members["east"]._router)
    del client, inner
    gc.collect()
    run(asyncio.sleep(0.05))
    run(message.ack())
    del message

    def are_closed():
        run(asyncio.sleep(0.02))
        gc.collect()
        return all(router.is_closed for router in routers)

    until(are_closed, seconds=30, every=0)


PRELUDE = """
import asyncio, inspect, os, sys, time, raftq
kind, url, queue = getattr(raftq, sys.argv[1]), *sys.argv[2:]
async def call(result):
    return await result if inspect.iscoroutine(result) else result
async def enter(block):
    return await block.open() if hasattr(block, "open") else block.__enter__()
"""


def run_program(source, kind, node, queue):
    command = [sys.executable, "-Wignore::DeprecationWarning", "-c", PRELUDE + textwrap.dedent(source)]
    done = subprocess.run([*command, kind.__name__, node.url, queue], capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (0, "")


@pytest.mark.soak_cases("Client-0.02", "FederatedClient-0.02")
@pytest.mark.parametrize("stall", [0, 0.02])
def test_an_unclosed_client_sends_its_messages_and_acks_at_exit(kind, node, queue, observer, stall):
    """After a stall, timers create tasks in the loop's last iteration, and those never start."""
    source = f"""
        kept = []
        async def main():
            client = kind(url)
            await call(client.send(queue, b"acked"))
            consumer = await enter(client.consumer(queue, prefetch=1))
            message = await anext(consumer) if hasattr(consumer, "open") else next(consumer)
            consumer.prefetch = 0
            lingering = await enter(client.producer(queue, linger=60))
            await call(lingering.submit(b"lingering"))
            busy = await enter(kind(url).producer(queue))
            kept.extend([client, busy])
            await call(busy.send(b"sent"))
            await call(busy.submit(b"in flight"))
            for _ in range(3):
                await asyncio.sleep(0)
            await call(busy.submit(b"buffered"))
            await call(message.ack())
            time.sleep({stall})
        asyncio.run(main())
    """
    run_program(source, kind, node, queue)
    assert stored(node, queue) == [b"acked", b"buffered", b"in flight", b"lingering", b"sent"]
    assert observer.describe_queue(queue).depth == 4


def test_a_client_works_on_both_sides_of_a_fork(kind, node, queue):
    source = """
        client = kind(url)
        def fork(work):
            if not os.fork():
                asyncio.run(work())
                os._exit(0)
            assert os.wait()[1] == 0
        async def child():
            await call(client.send(queue, b"child"))
        async def main():
            await call(client.send(queue, b"parent"))
            producer = await enter(client.producer(queue, linger=60))
            await call(producer.submit(b"buffered"))
            async def later_child():
                try:
                    await call(producer.submit(b"refused"))
                except raftq.InvalidArgument as error:
                    assert "parent process" in str(error)
                await child()
                await call(client.close())
            fork(later_child)
            await call(client.send(queue, b"parent"))
            await call(client.close())
        fork(child)
        asyncio.run(main())
    """
    run_program(source, kind, node, queue)
    assert stored(node, queue) == [b"buffered", b"child", b"child", b"parent", b"parent"]


@pytest.mark.parametrize("kind", [raftq.Client, raftq.FederatedClient])
def test_calls_and_closes_on_other_threads_end_when_a_client_closes(kind, node, queue):
    client, is_busy = kind(node.url), threading.Event()

    def send_until_closed():
        while True:
            client.send(queue, b"x")
            is_busy.set()

    with ThreadPoolExecutor(6) as pool:
        calls = [pool.submit(client.receive, queue, wait=600, subscription="default")]
        calls += [pool.submit(send_until_closed) for _ in range(3)]
        assert is_busy.wait(30)
        closes = [pool.submit(client.close) for _ in range(2)]
        assert [each.result(30) for each in closes] == [None, None]
        for call in calls:
            assert isinstance(call.exception(30), raftq.RaftqError | None)


def test_a_call_that_overlaps_the_end_of_the_thread_is_refused(monkeypatch):
    bridge = Bridge()

    def stop_first(_):
        """`run` asks for the thread after it has seen the bridge running."""
        monkeypatch.undo()
        bridge.stop()
        return False

    monkeypatch.setattr(RealThread, "is_current", property(stop_first))
    with pytest.raises(raftq.InvalidArgument, match="closed"):
        bridge.run(asyncio.sleep(0))
