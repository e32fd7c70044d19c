"""TLS on all three ports of in-process nodes: trust, refusals, reloading and migration."""

import asyncio
import os
import shutil
import ssl
from contextlib import suppress

import pytest
from cryptography.x509.oid import ExtendedKeyUsageOID

import raftq
from raftq.base.env import loop
from raftq.base.env.tls import MODES, certificates, stream
from raftq.base.env.tls.contexts import covers
from raftq.base.ids import ClusterId
from raftq.base.limits import FEATURE_LEVEL
from raftq.base.wire import handshake
from raftq.base.wire.frames import FrameKind, encode_frame
from raftq.embedded import Cluster, Node
from raftq.embedded.address import parse_address

HOST = "127.0.0.1"


@pytest.fixture
def certs(tmp_path):
    certificates.create(tmp_path / "certs", [HOST], 30)
    return tmp_path / "certs"


def files(directory):
    return {"tls_cert": directory / "node.pem", "tls_key": directory / "node.key", "tls_ca": directory / "ca.pem"}


def lone_node(certs, **options):
    options = {"members": {"n2": f"{HOST}:0"}, **files(certs), **options}
    return Node("n2", data=certs.parent / "data", listen=f"{HOST}:0", admin_listen=f"{HOST}:0", **options)


async def exchange(address, request, context):
    """The first bytes of the response; empty if the connection is refused."""
    with suppress(OSError):
        reader, writer = await asyncio.open_connection(*parse_address(address), ssl=context)
        try:
            writer.write(request)
            return await reader.read(1 << 20)
        finally:
            writer.transport.abort()
    return b""


@pytest.mark.parametrize("run", [asyncio.run, loop.run], ids=["asyncio", "uvloop"])
@pytest.mark.end_to_end
def test_messages_of_all_sizes_survive_a_failover(certs, tmp_path, run):
    bodies = [os.urandom(size) for size in (0, 1, 16_384, 16_385, 262_144, 1_000_000, 1_000_000)]

    async def main():
        async with Cluster(3, data=tmp_path, groups=1, **files(certs)) as cluster, cluster.client() as client:
            await client.create_queue("q")
            await client.send_many("q", bodies)
            cluster.kill_node((await client.describe_queue("q")).partitions[0].leader)
            assert [each.body async for each in client.reader("q", follow=False)] == bodies

    run(main())


def test_a_connection_keeps_no_large_tls_buffers(certs, monkeypatch):
    """OpenSSL never shrinks a memory BIO, so its largest content is what an idle connection costs."""
    sizes = []

    class MeasuredBio:
        def __init__(self, bio):
            self.bio = bio

        def __getattr__(self, name):
            sizes.append(self.bio.pending)
            return getattr(self.bio, name)

    def handshake_and_measure(self, handshake=stream._TlsStream._handshake):
        handshake(self)
        self._incoming, self._outgoing = MeasuredBio(self._incoming), MeasuredBio(self._outgoing)

    async def main():
        async with lone_node(certs) as node:
            url, body = f"raftqs://{node.client_address}", os.urandom(1_000_000)
            async with raftq.AsyncClient(url, tls_ca=certs / "ca.pem") as client:
                await client.create_queue("q")
                await client.send("q", body)
                assert [each.body for each in await client.receive("q")] == [body]

    monkeypatch.setattr(stream._TlsStream, "_handshake", handshake_and_measure)
    asyncio.run(main())
    assert 16_384 < max(sizes) < 20_000


def test_every_way_to_name_the_ca(certs, monkeypatch):
    def status(url, **options):
        with raftq.Client(url, **options) as client:
            return client.status()["node"]

    async def main():
        context = ssl.create_default_context(cafile=certs / "ca.pem")
        context.verify_flags |= ssl.VERIFY_X509_STRICT
        context.maximum_version = ssl.TLSVersion.TLSv1_2
        async with lone_node(certs) as node:
            url = f"raftqs://{node.client_address}"
            for options in ({"tls_ca": str(certs / "ca.pem")}, {"ssl_context": context}):
                assert await asyncio.to_thread(status, url, **options) == "n2"
            monkeypatch.setenv("RAFTQ_TLS_CA", str(certs / "ca.pem"))
            assert await asyncio.to_thread(status, url) == "n2"

    asyncio.run(main())


def test_a_refusal_names_its_cause_and_is_not_retried(certs, tmp_path):
    async def refused(url, error, words, ca=certs / "ca.pem"):
        with pytest.raises(error, match=words):
            await raftq.AsyncClient(url, tls_ca=ca, timeout=3_600).connect()

    async def main():
        async with lone_node(certs) as node, Cluster(1, data=tmp_path / "open") as plain:
            url = f"raftqs://{node.client_address}"
            await refused(node.client_address, raftq.ProtocolError, "requires TLS.*raftqs://", None)
            await refused(url, raftq.TlsError, "RAFTQ_TLS_CA", None)
            await refused(plain.url.replace("raftq", "raftqs"), raftq.TlsError, "does not use TLS")
            await refused(plain.url, raftq.InvalidArgument, "use raftqs://")
            await refused(f"{url},{plain.url}", raftq.InvalidArgument, "the same for all hosts")
        for host, days, words in (
            ("other.test", 30, "not valid for '127.0.0.1'"),
            (HOST, -0.01, "certificate has expired"),
        ):
            certificates.issue(certs, [host], days)
            async with lone_node(certs) as node:
                await refused(f"raftqs://{node.client_address}", raftq.TlsError, words)

    asyncio.run(main())


def test_the_admin_port_serves_https_only(certs):
    async def main():
        request = b"GET /metrics HTTP/1.0\r\n\r\n"
        context = ssl.create_default_context(cafile=certs / "ca.pem")
        async with lone_node(certs) as node:
            assert b"raftq_tls_certificate_expiry" in await exchange(node.admin_address, request, context)
            assert b"use https://" in await exchange(node.admin_address, request, None)

    asyncio.run(main())


@pytest.mark.parametrize("caller", ["node", "client", "other host", "other CA", "anonymous", "plain"])
def test_only_a_node_certificate_opens_the_peer_port(certs, tmp_path, caller):
    own = tmp_path / "caller"
    if caller == "other CA":
        certificates.create(own, [HOST], 30)
    else:
        shutil.copytree(certs, own)
    if caller == "client":
        certificates.issue(own, [HOST], 30, [ExtendedKeyUsageOID.CLIENT_AUTH])
    elif caller == "other host":
        certificates.issue(own, ["app.test"], 30)
    context = None if caller == "plain" else ssl.create_default_context(cafile=certs / "ca.pem")
    if context and caller != "anonymous":
        context.load_cert_chain(own / "node.pem", own / "node.key")
    hello = handshake.PeerHello(handshake.VERSIONS, (f"level-{FEATURE_LEVEL}",), ClusterId(0), "n1", 1, 1)
    request = b"".join(encode_frame(FrameKind.PEER_HELLO, 0, handshake.encode_peer_hello(hello)))

    async def main():
        async with lone_node(certs, members={"n1": f"{HOST}:0", "n2": f"{HOST}:0"}) as node:
            return await exchange(str(node.server.peer_address), request, context)

    assert (handshake.PEER_MAGIC in asyncio.run(main())) == (caller == "node")


def test_files_reload_and_a_half_written_pair_is_not_used(certs, tmp_path, caplog):
    old, new = shutil.copytree(certs, tmp_path / "old"), tmp_path / "new"
    certificates.create(new, [HOST], 30)

    async def main():
        async with Cluster(2, data=tmp_path, **files(certs)) as cluster, cluster.client() as client:
            await client.create_queue("q")
            for replaced, trusted in (("ca.pem", old), ("node.key", old), ("node.pem", new)):
                shutil.copy(new / replaced, certs)
                async with raftq.AsyncClient(cluster.url, tls_ca=trusted / "ca.pem") as fresh:
                    await fresh.send("q", b"x")
            # The running peer and the running client both need the new CA to reconnect.
            for name in cluster.names:
                cluster.kill_node(name)
                await cluster.start_node(name)
                await client.send("q", b"x")
            assert (await client.describe_queue("q")).depth == 5

    asyncio.run(main())
    assert "keeping the previous TLS certificate" in caplog.text


def test_rolling_restarts_move_a_loaded_cluster_to_tls(certs, tmp_path):
    sent = []

    async def produce(clients, done):
        while not done.is_set():
            await clients[-1].send("q", b"%d" % len(sent))
            sent.append(b"%d" % len(sent))
            await asyncio.sleep(0.02)

    async def roll(cluster, mode):
        for name, old in cluster.nodes.items():
            await old.stop()
            members = {name: str(old.server.peer_address)}
            node = cluster.nodes[name] = Node(
                name,
                data=old.data,
                listen=old.client_address,
                members=members,
                expected_members={},
                tls_mode=mode,
                **files(certs),
            )
            await node.start()
            before = len(sent)
            while (  # noqa: ASYNC110
                len(node.server.host.links.up()) < 2 or len(sent) == before or cluster.not_ready()
            ):
                await asyncio.sleep(0.02)

    async def main():
        async with Cluster(3, data=tmp_path, groups=1) as cluster, cluster.client() as plain:
            await plain.create_queue("q")
            secure = raftq.AsyncClient(cluster.url.replace("raftq", "raftqs"), tls_ca=certs / "ca.pem")
            clients, done = [plain], asyncio.Event()
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(produce(clients, done))
                for mode in MODES:
                    if mode == "require":
                        clients.append(secure)
                    await roll(cluster, mode)
                done.set()
            async with secure:
                assert [each.body async for each in secure.reader("q", follow=False)] == sent
            with pytest.raises(raftq.ProtocolError, match="requires TLS"):
                await plain.send("q", b"x")

    asyncio.run(main())


@pytest.mark.parametrize(
    ("option", "name", "words"),
    [
        ("tls_key", None, "also needs `tls_key`"),
        ("tls_key", "ca.key", "does not match"),
        ("tls_key", "missing", "cannot read the TLS key"),
        ("tls_key", "-----BEGIN PRIVATE", "not its PEM content"),
        ("tls_cert", "node.key", "not a PEM certificate"),
        ("tls_ca", "ca.key", "holds no PEM certificate"),
    ],
)
def test_unusable_files_are_refused_at_start(certs, option, name, words):
    with pytest.raises(raftq.InvalidArgument, match=words):
        lone_node(certs, **{option: name and certs / name})


@pytest.mark.parametrize(
    ("name", "host", "expected"),
    [
        ("A.test", "a.test.", True),
        ("*.q.test", "a.q.test", True),
        ("*.q.test", "a.b.q.test", False),
        ("*.test", "a.test", False),
        ("0:0:0:0:0:0:0:1", "::1", True),
        ("*.0.0.1", HOST, False),
    ],
)
def test_host_matching(name, host, expected):
    assert covers([name], host) == expected
