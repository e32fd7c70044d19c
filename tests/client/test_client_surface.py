"""The public face: urls, the blocking client, administration, connections, names."""

import asyncio
import contextlib
import itertools
import subprocess
import sys
import threading

import pytest
from fake_server import FakeCluster, K, run

import raftq
from raftq.base.addresses import Address
from raftq.base.wire.frames import HEADER
from raftq.base.wire.handshake import Hello
from raftq.client.environment import real_outside
from raftq.client.transport.connection import open_connection
from raftq.client.transport.url import parse_url
from raftq.errors import (
    TABLE,
    ConnectionFailed,
    InvalidArgument,
    InvalidQueueName,
    ProtocolError,
    QueueNotFound,
    UnsupportedVersion,
)


@pytest.mark.parametrize(
    ("url", "addresses", "user", "secret"),
    [
        ("raftq://a", [("a", 7400)], None, None),
        ("raftq://a:1,b:2,c", [("a", 1), ("b", 2), ("c", 7400)], None, None),
        ("raftq://u:swordfish@a:1/", [("a", 1)], "u", "swordfish"),
        ("raftq://u%40x:s%2C%3A@a:1", [("a", 1)], "u@x", "s,:"),
        (" RAFTQ://a:1 , b:2,\r\n", [("a", 1), ("b", 2)], None, None),
        ("a:1 b:2", [("a", 1), ("b", 2)], None, None),
        ("localhost", [("localhost", 7400)], None, None),
        ("raftq://a:1/, raftq://b:2", [("a", 1), ("b", 2)], None, None),
        ("raftq://u:x,@y@a:1,raftq://u:x,@y@b:2", [("a", 1), ("b", 2)], "u", "x,@y"),
        ("raftq://u@a", [("a", 7400)], "u", None),
        ("raftq://[::1]:5,[fe80::2]", [("::1", 5), ("fe80::2", 7400)], None, None),
    ],
)
def test_urls(url, addresses, user, secret):
    servers = parse_url(url)
    assert list(servers.addresses) == addresses
    assert (servers.user, servers.secret) == (user, secret)
    assert secret is None or secret not in repr(servers)


@pytest.mark.parametrize(
    "url",
    ["", "http://a", "raftq://", "raftq://a:0", "raftq://a:99999", "raftq://a:x", "raftq://a,,b",
     "raftq://[::1", "raftq://[::1]x", "raftq://:5"],
)  # fmt: skip
def test_bad_urls(url):
    with pytest.raises(InvalidArgument):
        parse_url(url)


@pytest.mark.parametrize(
    "url",
    ["raftq://u:swordfish", "u:swordfish/a:1", "raftq://u:swordfish@a,raftq://u:x@b", "raftq://a?password=swordfish"],
)
def test_url_errors_hide_the_secret(url):
    with pytest.raises(InvalidArgument) as refused:
        parse_url(url)
    assert "swordfish" not in str(refused.value)


def test_the_url_of_the_environment(monkeypatch):
    monkeypatch.setenv("RAFTQ_URL", "raftq://there:5")
    assert parse_url(None).addresses == (Address("there", 5),)
    monkeypatch.delenv("RAFTQ_URL")
    with pytest.raises(InvalidArgument, match="RAFTQ_URL"):
        parse_url(None)


def test_every_error_is_public():
    for error in TABLE.values():
        assert getattr(raftq, error.__name__) is error
    assert sorted(raftq.__all__) == raftq.__all__


def test_administration():
    async def scenario(cluster):
        async with cluster.client() as client:
            made = await client.create_queue("orders", partitions=3, visibility_timeout=5.0)
            assert (made.name, made.partitions, made.state) == ("orders", 3, "active")
            assert made.config["visibility_timeout_us"] == 5_000_000
            await client.send_many("orders", [b"x"] * 10, keys=[b"%d" % n for n in range(10)])
            await client.receive("orders", max_messages=4)
            described = await client.describe_queue("orders")
            assert (described.depth, described.in_flight, described.ready) == (10, 4, 6)
            assert (described.delayed, described.dead) == (0, 0)
            assert described.outlook == raftq.Outlook(2, 10.0, 40.0)
            assert await client.why("orders", subscription="default") == [
                raftq.Reason("empty", "done", {"dead": 0}, subscription="default")
            ]
            assert [each.leader for each in described.partitions] == ["n1", "n1", "n1"]
            assert sum(each.next_offset for each in described.partitions) == 10
            assert [queue.name for queue in await client.list_queues()] == ["orders"]
            letters = await client.dead_letters("orders", partition=0, after_offset=3)
            assert (letters[0].body, letters[0].reason, letters[0].timestamp) == (
                b"x", "delivery_limit", 5.0,
            )  # fmt: skip
            redriven = await client.redrive("orders", reason="expired", offsets=[(0, 4)])
            assert (redriven.count, redriven.by_reason) == (2, {"delivery_limit": 2})
            assert await client.purge_dead("orders") == 2
            assert await client.purge_queue("orders") == 3
            await client.subscribe("orders", "billing", start="latest")
            await client.unsubscribe("orders", "billing")
            assert (await client.update_queue("orders", delivery_limit=2)).name == "orders"
            assert (await client.status())["node"] == "n1"
            with pytest.raises(InvalidArgument, match="visability"):
                await client.create_queue("b", visability_timeout=5.0)
            with pytest.raises(InvalidArgument):
                await client.create_queue("b", partitions=0)
            with pytest.raises(InvalidQueueName):
                await client.create_queue("a b")
            await client.delete_queue("orders", force=True)
            with pytest.raises(QueueNotFound):
                await client.describe_queue("orders")

    run(scenario)


def test_a_delete_whose_answer_is_lost_succeeds():
    async def scenario(cluster):
        cluster.create_queue("orders")
        async with cluster.client() as client:
            cluster.n1.swallow[K.CONTROL] = 1
            await client.delete_queue("orders", force=True)
            with pytest.raises(QueueNotFound):
                await client.delete_queue("orders")

    run(scenario)


def test_idle_connections_are_pinged_and_silent_ones_closed():
    async def scenario(cluster):
        cluster.create_queue("orders")
        async with cluster.client() as client:
            await client.send("orders", b"1")
            cluster.n1.heard.clear()
            await asyncio.sleep(60)
            assert 20 <= cluster.n1.heard.count(K.PING) <= 61
            (silent,) = cluster.n1.connections
            assert cluster.n1.heard.count(K.HELLO) == 0
            cluster.n1.silent = True
            await asyncio.sleep(6)
            assert silent not in cluster.n1.connections

    run(scenario)


def test_a_spare_connection_is_pinged_rarely_until_it_is_used():
    async def scenario(cluster):
        cluster.create_queue("orders")
        async with cluster.client() as client:
            await client.list_queues()
            await asyncio.sleep(60)
            assert cluster.n1.heard.count(K.PING) <= 6
            (silent,) = cluster.n1.connections
            waiting = asyncio.create_task(client.receive("orders", wait=20))
            await asyncio.sleep(0.5)
            cluster.n1.silent = True
            await asyncio.sleep(6)
            assert silent not in cluster.n1.connections
            waiting.cancel()

    run(scenario)


def test_a_connection_to_a_former_leader_is_a_spare_again():
    async def scenario(cluster):
        cluster.create_queue("orders")
        cluster.n1.redirects = True
        async with cluster.client() as client:
            await client.send("orders", b"x")
            cluster.move_leader(1, "n2")
            await client.send("orders", b"y")
            await asyncio.sleep(60)
            assert cluster.n1.heard.count(K.PING) <= 6
            assert cluster.nodes["n2"].heard.count(K.PING) >= 15

    run(scenario, nodes=2)


def test_clients_that_start_together_do_not_poll_metadata_together():
    async def scenario(cluster):
        async with contextlib.AsyncExitStack() as stack:
            for _ in range(40):
                await stack.enter_async_context(cluster.client())
                await asyncio.sleep(0.001_137)
            counts = [cluster.n1.heard.count(K.CONTROL)]
            for _ in range(40):
                await asyncio.sleep(0.25)
                counts.append(cluster.n1.heard.count(K.CONTROL))
        assert counts[-1] - counts[0] >= 40
        assert max(after - before for before, after in itertools.pairwise(counts)) <= 25

    run(scenario)


class Stranger(asyncio.BufferedProtocol):
    """Says what it is told to, whatever it hears."""

    def __init__(self, says):
        self.says = says
        self.buffer = bytearray(1_000)

    def connection_made(self, transport):
        transport.write(self.says)

    def get_buffer(self, sizehint):
        return self.buffer

    def buffer_updated(self, count):
        pass


@pytest.mark.parametrize(
    ("says", "error"),
    [
        (b"HTTP/1.1 400 Bad Request\r\n\r\n", ProtocolError),
        (HEADER.pack(8, 9, 2, 0, 1), UnsupportedVersion),
        (HEADER.pack(8, 1, 17, 0, 1), ProtocolError),
        (b"", ConnectionFailed),
    ],
)
def test_servers_that_are_none(says, error):
    async def scenario(cluster):
        network = cluster.outside().network
        await network.listen("client1", 80, lambda: Stranger(says))
        loop = asyncio.get_running_loop()
        begun = loop.time()
        with pytest.raises(error):
            await open_connection(cluster.outside().network, Address("client1", 80), Hello((1,), (), "t"), lambda: None)
        assert loop.time() - begun < 5.1

    run(scenario)


def test_a_server_that_breaks_the_protocol_later():
    """What was asked fails with an unknown outcome, or is asked again; nothing hangs."""

    async def scenario(cluster):
        cluster.create_queue("orders")
        async with cluster.client() as client:
            await client.send("orders", b"1")
            cluster.n1.connections[0].transport.write(b"\xff" * 100)
            assert (await client.send("orders", b"2")).offset == 1

    run(scenario)


# --- The blocking client, over real sockets and a thread of its own -------------------------------


@contextlib.contextmanager
def real_cluster():
    """A fake cluster on a thread of its own, listening on a real port."""
    ready = threading.Event()
    state = {}

    async def serve():
        loop = asyncio.get_running_loop()
        cluster = FakeCluster.__new__(FakeCluster)
        outside = real_outside()
        cluster.loop, cluster.clock = loop, outside.clock
        cluster.fill(nodes=1, groups=2)
        node = cluster.n1
        listener = await node.listen_on(outside.network, "127.0.0.1", 0)
        cluster.addresses["n1"] = listener.address
        state.update(cluster=cluster, url=f"raftq://127.0.0.1:{listener.address[1]}", loop=loop)
        state["stop"] = loop.create_future()
        ready.set()
        await state["stop"]
        listener.close()
        node.break_connections()
        await asyncio.sleep(0.01)

    thread = threading.Thread(target=lambda: asyncio.run(serve()))
    thread.start()
    assert ready.wait(5)
    try:
        yield state
    finally:
        state["loop"].call_soon_threadsafe(state["stop"].set_result, None)
        thread.join()


def test_the_blocking_client():
    with real_cluster() as state, raftq.Client(state["url"]) as client:
        client.create_queue("orders", partitions=2)
        assert client.send("orders", b"a", key=b"k").offset == 0
        receipts = client.send_many("orders", [b"b"] * 100)
        assert len(receipts) == 100
        with client.producer("orders") as producer:
            pending = producer.submit(b"c", key=b"k")
            assert pending.result().partition == producer.send(b"d", key=b"k").partition
            assert pending.done()
        messages = client.receive("orders", max_messages=1, wait=1.0)
        messages[0].extend(30.0)
        messages[0].ack()
        client.ack(client.receive("orders", max_messages=2))
        with client.consumer("orders", prefetch=10) as consumer:
            consumer.prefetch = 20
            for number, message in enumerate(consumer):
                assert consumer.prefetch == 20
                message.ack()
                if number == 49:
                    break
            consumer.flush()
        assert client.describe_queue("orders").depth == 50
        client.nack(client.receive("orders"), delay=10.0)
        client.nack(client.receive("orders"), reject=True)
        client.receive("orders")[0].nack(reject=True)
        assert client.describe_queue("orders").counts.dead == 2
        bodies = [
            message.body
            for partition in range(2)
            for message in client.reader("orders", partition=partition, follow=False)
        ]
        assert sorted(bodies) == [b"a", *[b"b"] * 100, b"c", b"d"]
        later = client.send("orders", b"later", delay=60.0)
        assert client.cancel("orders", later) == 1
        client.subscribe("orders", "billing", start="latest", expires_after=60.0)
        assert "billing" in client.describe_queue("orders").subscriptions
        reader = client.reader("orders", partition=1, cursor="audit")
        next(iter(reader))
        reader.commit()
        assert client.cursors("orders") == {"audit": {1: 1}}
        client.drop_cursor("orders", "audit")
        with pytest.raises(QueueNotFound):
            client.send("nothing", b"x")
        threads = [threading.Thread(target=lambda: client.send("orders", b"t")) for _ in range(8)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        assert client.describe_queue("orders").depth == 56
        client.create_queue("done", partitions=2, colocate_with="orders")
        with client.transaction() as tx:
            for message in tx.receive("orders", max_messages=3):
                tx.send("done", message.body)
                message.ack()
        # A transaction receives from one group, which may have fewer than three left.
        moved = len(tx.receipts)
        assert 1 <= moved == client.describe_queue("done").depth <= 3
        with pytest.raises(QueueNotFound), client.transaction() as tx:
            tx.send("nowhere", tx.receive("orders")[0].body)
        assert client.describe_queue("orders").depth == 56 - moved
        client.delete_queue("orders", force=True)
    with pytest.raises(InvalidArgument, match="closed"):
        client.list_queues()
    client.close()


def test_a_blocking_client_that_cannot_connect():
    before = set(threading.enumerate())
    with pytest.raises(ConnectionFailed):
        raftq.Client("raftq://127.0.0.1:1", timeout=0.3).__enter__()
    with pytest.raises(InvalidArgument):
        raftq.Client("nowhere")
    assert "raftq-client" not in [each.name for each in set(threading.enumerate()) - before]


def test_the_public_names_load_when_they_are_asked_for():
    """Whoever only wants the command line can be interrupted at once, and waits for nothing."""
    code = (
        "import sys, raftq, raftq.cli\n"
        "def loaded(): return [name for name in sys.modules if name.startswith('raftq.client')]\n"
        "assert not loaded() and 'asyncio' not in sys.modules\n"
        "from raftq import Timeout\n"
        "assert not loaded()\n"
        "from raftq import *\n"
        "for name in raftq.__all__: assert getattr(raftq, name) is globals()[name]\n"
        "assert set(raftq.__all__) <= set(dir(raftq))\n"
        "assert 'raftq.broker.server' not in sys.modules\n"
    )
    subprocess.run([sys.executable, "-W", "error", "-c", code], check=True, timeout=30)


def test_a_name_that_there_is_not():
    with pytest.raises(AttributeError, match="has no attribute 'Brocker'"):
        raftq.Brocker  # noqa: B018
