"""Clients that are forked, dropped, left open at exit, or used from another thread's loop."""

import asyncio
import gc
import subprocess
import sys
import textwrap
import threading

import pytest

import raftq
from raftq.client.client import BaseClient
from raftq.embedded import Cluster, Node

KEYS = {"q": b"k" * 32}
PRELUDE = f"""
import asyncio, multiprocessing, os, sys, raftq
def make(kind):
    return kind(sys.argv[1], encryption_keys={KEYS})
def fork(work):
    if not os.fork():
        work()
        sys.exit()
    assert os.wait()[1] == 0
"""


@pytest.fixture
def run(tmp_path):
    """Run `scenario(cluster)`, and return the bodies that it left in the queue."""

    async def main(scenario):
        async with Cluster(1, data=tmp_path) as cluster, raftq.AsyncClient(cluster.url, encryption_keys=KEYS) as client:
            await client.create_queue("q", encrypted=True)
            await scenario(cluster)
            return sorted([each.body async for each in client.reader("q", follow=False)])

    return lambda scenario: asyncio.run(main(scenario))


def program(source):
    async def scenario(cluster):
        code = PRELUDE + textwrap.dedent(source)
        process = await asyncio.create_subprocess_exec(
            sys.executable, "-Wignore::DeprecationWarning", "-c", code, cluster.url, stderr=asyncio.subprocess.PIPE
        )
        _, errors = await process.communicate()
        assert (process.returncode, errors.decode()) == (0, "")

    return scenario


def test_a_blocking_client_works_on_both_sides_of_a_fork(run):
    source = """
        client = make(raftq.Client)
        for _ in range(2):
            fork(lambda: client.send("q", b"unopened"))
        client.send("q", b"parent")
        [message] = client.receive("q", wait=20)
        producer = client.producer("q", linger=60).__enter__()
        producer.submit(b"buffered")
        def child():
            client.send("q", b"opened")
            client.receive("q", wait=20)[0].ack()
            try:
                message.ack()
            except raftq.InvalidArgument as error:
                assert "parent process" in str(error)
            else:
                raise AssertionError
            client.close()
        fork(child)
        fork(child)
        with client.consumer("q", prefetch=0):
            fork(lambda: None)  # The child's exit passes through the block.
        message.ack()
        client.send("q", b"parent")
        client.close()
    """
    assert run(program(source)) == sorted([b"buffered", *[b"unopened", b"opened", b"parent"] * 2])


def test_an_async_client_works_on_both_sides_of_a_fork(run):
    source = """
        client = make(raftq.AsyncClient)
        def child():
            asyncio.run(client.send("q", b"child"))
        fork(child)
        fork(child)
        async def main():
            await client.send("q", b"parent")
            for _ in range(2):
                worker = multiprocessing.get_context("fork").Process(target=child)
                worker.start()
                worker.join()
            await client.send("q", b"parent")
        asyncio.run(main())
        fork(child)
    """
    assert run(program(source)) == [b"child"] * 5 + [b"parent"] * 2


def test_nonces_differ_after_a_fork(run):
    source = """
        from raftq.client.encryption import Keyring
        from raftq.base.env.entropy import RealEntropy
        seal = Keyring({"q": bytes(32)}, RealEntropy()).sealer("q", is_encrypted=True)
        seal(b"")
        reading, writing = os.pipe()
        for _ in range(3):
            fork(lambda: os.write(writing, seal(b"")[5:29]))
        assert len({os.read(reading, 24) for _ in range(3)}) == 3
    """
    assert run(program(source)) == []


def test_submitted_messages_are_sent_at_exit(run):
    source = """
        kept = []
        def submit(body):
            producer = make(raftq.Client).producer("q", linger=60).__enter__()
            producer.submit(body)
            return producer
        async def main():
            kept.append(await make(raftq.AsyncClient).producer("q", linger=60).open())
            await kept[-1].submit(b"async")
        asyncio.run(main())
        kept.append(submit(b"kept"))
        multiprocessing.get_context("fork").Process(target=lambda: kept.append(submit(b"worker"))).start()
        submit(b"dropped")
    """
    assert run(program(source)) == [b"async", b"dropped", b"kept", b"worker"]


def test_a_finalizer_can_close_a_client_as_the_interpreter_ends(run):
    source = """
        class Service:
            client = make(raftq.Client)
            def __del__(self):
                self.client.close()
        service = Service()
        service.client.producer("q", linger=60).__enter__().submit(b"last")
    """
    assert run(program(source)) == [b"last"]


def test_dropped_clients_release_threads_and_connections(run):
    async def scenario(cluster):
        def counts():
            threads = [each for each in threading.enumerate() if each.name == "raftq-client"]
            return len(threads), len(cluster.nodes["n1"].server.listener.connections)

        def blocking():
            raftq.Client(cluster.url, encryption_keys=KEYS).send("q", b"x")
            [message] = raftq.Client(cluster.url, encryption_keys=KEYS).receive("q", wait=20)
            gc.collect()
            message.ack()  # A message keeps its client open.

        threads, connections = counts()
        await asyncio.to_thread(blocking)
        await raftq.AsyncClient(cluster.url, encryption_keys=KEYS).send("q", b"x")
        async with raftq.AsyncClient(cluster.url, encryption_keys=KEYS).producer("q") as producer:
            gc.collect()
            await producer.send(b"x")
        del producer
        async with asyncio.timeout(30):
            while counts()[0] > threads or counts()[1] > connections:
                gc.collect()
                await asyncio.sleep(0.2)

    assert len(run(scenario)) == 3


def test_a_call_from_another_running_loop_is_refused(run):
    async def scenario(cluster):
        async with (
            raftq.AsyncClient(cluster.url, encryption_keys=KEYS) as client,
            client.producer("q", linger=60) as producer,
            client.consumer("q") as consumer,
        ):
            await producer.submit(b"own")
            for call in (
                producer.send(b"x"),
                producer.flush(),
                anext(consumer),
                consumer.flush(),
                consumer.close(),
                client.send("q", b"x"),
                client.receive("q"),
                client.list_queues(),
                client.close(),
            ):
                with pytest.raises(raftq.InvalidArgument, match="loop of another thread"):
                    await asyncio.to_thread(asyncio.run, call)

    assert run(scenario) == [b"own"]


def test_a_failed_with_statement_closes_a_connection_that_came_too_late(tmp_path, monkeypatch):
    connect, routers = raftq.AsyncClient.connect, []

    async def too_late(self):
        await connect(self)
        routers.append(self._router)
        raise raftq.Timeout("no answer")

    with Node(data=tmp_path) as node:
        node.ready()
        monkeypatch.setattr(BaseClient, "connect", too_late)
        with pytest.raises(raftq.Timeout), raftq.Client(node.url):
            pass
    assert [router.is_closed for router in routers] == [True]


def test_an_event_after_the_interpreter_has_ended_does_not_crash_it():
    """The C library's exit handler keeps the process alive while the loop's timers fall due."""
    source = """
        import asyncio, atexit, ctypes
        from raftq.client.thread_bridge import Bridge
        atexit.register(lambda: print(bridge.call(lambda: "usable in a late exit handler")))
        bridge = Bridge()
        def wake_at_the_very_end():
            asyncio.get_running_loop().call_later(0.5, int)
        atexit.register(bridge.call, wake_at_the_very_end)
        libc = ctypes.CDLL(None)
        getattr(libc, "__cxa_atexit")(libc.usleep, ctypes.c_void_p(800_000), None)
    """
    command = [sys.executable, "-c", textwrap.dedent(source)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert (done.returncode, done.stderr) == (0, "")
    assert done.stdout == "usable in a late exit handler\n"
