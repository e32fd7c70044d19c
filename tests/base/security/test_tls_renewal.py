"""Certificates as authorities issue them: chains, separate peer files, bad renewals and lapses."""

import asyncio
import ipaddress
import socket
import ssl
from contextlib import ExitStack
from datetime import UTC, datetime, timedelta
from unittest.mock import Mock
from urllib.request import urlopen

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

import raftq
from raftq.base.env.tls import certificates, stream
from raftq.cli.servers.node import make_node
from raftq.cli.servers.node_settings import load_settings
from raftq.embedded import Cluster, Node, runtime
from raftq.embedded.address import parse_address

HOST = "127.0.0.1"
PEM = serialization.Encoding.PEM
SERVER, CLIENT = x509.ExtendedKeyUsageOID.SERVER_AUTH, x509.ExtendedKeyUsageOID.CLIENT_AUTH


def issue(name, signer=None, *, days=(-1, 90), host=None, usages=(SERVER, CLIENT)):
    """A certificate and its key. Without a host it is an authority."""
    key = ec.generate_private_key(ec.SECP256R1())
    subject = x509.Name.from_rfc4514_string(f"CN={name}")
    begins, ends = (datetime.now(UTC) + timedelta(days=each) for each in days)
    issuer = signer[0].subject if signer else subject
    builder = x509.CertificateBuilder(
        issuer, subject, key.public_key(), x509.random_serial_number(), begins, ends
    ).add_extension(x509.BasicConstraints(host is None, None), critical=True)
    if host:
        names = x509.SubjectAlternativeName([x509.IPAddress(ipaddress.ip_address(host))])
        builder = builder.add_extension(names, critical=False)
        builder = builder.add_extension(x509.ExtendedKeyUsage(usages), critical=False)
    return builder.sign(signer[1] if signer else key, hashes.SHA256()), key


def leaf(signer, **options):
    return issue("node", signer, **{"host": HOST, **options})


def install(directory, roots, *chain, prefix="tls"):
    """Write the files; returns them as arguments of a node."""
    private = chain[0][1].private_bytes(PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    contents = {
        f"{prefix}_cert": b"".join(each[0].public_bytes(PEM) for each in chain),
        f"{prefix}_key": private,
        f"{prefix}_ca": b"".join(each[0].public_bytes(PEM) for each in roots),
    }
    for name, data in contents.items():
        (directory / name).write_bytes(data)
    return {name: directory / name for name in contents}


def load(files, *, for_peers=True):
    log = Mock()
    loaded = certificates.TlsIdentity(*files.values(), for_peers=for_peers, log=log)
    loaded.expect_hosts([HOST])
    return loaded, log


ROOT = issue("root", days=(-9, 900))
MIDDLE = issue("middle", ROOT, days=(-9, 400))
UNUSABLE = {
    "does not match": lambda: [(leaf(MIDDLE)[0], ROOT[1]), MIDDLE],
    "has expired (CN=node)": lambda: [leaf(MIDDLE, days=(-2, -1)), MIDDLE],
    "has expired (CN=old)": lambda: [leaf(old := issue("old", ROOT, days=(-2, -1))), old],
    "is not valid before": lambda: [leaf(MIDDLE, days=(1, 2)), MIDDLE],
    "lacks the usage": lambda: [leaf(MIDDLE, usages=[CLIENT]), MIDDLE],
    "is not valid for 127.0.0.1": lambda: [leaf(MIDDLE, host="127.0.0.2"), MIDDLE],
    "is not trusted": lambda: [leaf(issue("root"))],
    "unable to get local issuer": lambda: [leaf(MIDDLE)],
}


@pytest.mark.parametrize("for_peers", [True, False])
@pytest.mark.parametrize("reason", UNUSABLE)
def test_an_unusable_renewal_is_refused_until_it_is_corrected(tmp_path, reason, for_peers):
    tls, log = load(install(tmp_path, [ROOT], leaf(MIDDLE), MIDDLE), for_peers=for_peers)
    before = tls.current()
    log.warning.assert_not_called()
    install(tmp_path, [ROOT], *UNUSABLE[reason]())
    assert tls.current() is before
    assert tls.is_stale()
    assert reason in log.warning.call_args.kwargs["reason"]
    install(tmp_path, [ROOT], leaf(MIDDLE), MIDDLE)
    assert tls.current() is not before
    assert not tls.is_stale()


@pytest.mark.parametrize("name", ["tls_cert", "tls_key", "tls_ca"])
def test_a_truncated_file_is_refused(tmp_path, name):
    files = install(tmp_path, [ROOT], leaf(MIDDLE), MIDDLE)
    tls, _ = load(files)
    before, whole = tls.current(), files[name].read_bytes()
    for size in range(0, len(whole) - 2, 37):
        files[name].write_bytes(whole[:size])
        assert tls.current() is before


def test_without_a_ca_file_hosts_and_chain_are_compared_with_the_previous_ones(tmp_path):
    files = install(tmp_path, [], leaf(MIDDLE), MIDDLE)
    tls = certificates.TlsIdentity(files["tls_cert"], files["tls_key"], None, for_peers=False, log=Mock())
    for chain, is_refused in (
        ([leaf(MIDDLE)], True),
        ([leaf(MIDDLE, host="127.0.0.2"), MIDDLE], True),
        ([leaf(issue("other"))], False),
    ):
        install(tmp_path, [], *chain)
        assert tls.is_stale() == is_refused


def test_a_flaw_that_is_already_there_does_not_block_a_renewal(tmp_path):
    flaws = {"host": "127.0.0.2", "usages": [SERVER]}
    tls, _ = load(install(tmp_path, [ROOT], leaf(ROOT, **flaws)))
    install(tmp_path, [ROOT], leaf(ROOT, **flaws))
    assert not tls.is_stale()


def test_a_refused_certificate_is_used_once_the_old_one_has_expired(tmp_path, monkeypatch):
    tls, _ = load(install(tmp_path, [ROOT], leaf(ROOT)))
    install(tmp_path, [ROOT], leaf(ROOT, days=(91, 200)))
    assert tls.is_stale()
    later = datetime.now(UTC) + timedelta(days=92)
    monkeypatch.setattr(certificates, "utc_now", lambda: later)
    assert not tls.is_stale()


def test_a_new_ca_is_trusted_while_the_certificate_is_refused(tmp_path):
    tls, _ = load(install(tmp_path, [ROOT], leaf(ROOT)))
    install(tmp_path, [ROOT, issue("next")], leaf(ROOT, usages=[SERVER]))
    assert tls.is_stale()
    assert len(tls.current().accept.get_ca_certs()) == 2


@pytest.mark.parametrize("short", range(3))
def test_expiry_is_that_of_the_first_certificate_on_the_path(tmp_path, short):
    days = [(-1, 5 if position == short else 90) for position in range(3)]
    root = issue("root", days=days[0])
    middle = issue("middle", root, days=days[1])
    path = [root, middle, leaf(middle, days=days[2])]
    unrelated = issue("root", days=(-9, -1))
    tls, log = load(install(tmp_path, [unrelated, root], path[2], middle))
    assert tls.expiry_timestamp() == path[short][0].not_valid_after_utc.timestamp()
    assert log.warning.call_args.args == ("TLS certificate expires soon",)


@pytest.mark.parametrize("separate", [True, False])
def test_a_server_only_certificate_serves_clients_and_keeps_the_quorum(tmp_path, separate):
    files = install(tmp_path, [ROOT], leaf(ROOT, usages=[SERVER] if separate else [SERVER, CLIENT]))
    if separate:
        private = issue("private")
        files |= install(tmp_path, [private], leaf(private), prefix="peer_tls")

    async def main():
        async with Cluster(2, data=tmp_path, **files) as cluster, cluster.client() as client:
            install(tmp_path, [ROOT], leaf(ROOT, usages=[SERVER]))
            link = cluster.nodes["n1"].server.host.links.link("n2")
            epoch = link.epoch
            link.close("a test")
            await client.create_queue("q")
            assert link.epoch > epoch

    asyncio.run(main())


def test_peer_files_come_from_toml_and_need_no_client_certificate(tmp_path):
    files = install(tmp_path, [ROOT], leaf(ROOT), prefix="peer_tls")
    values = {"name": "n1", "data": tmp_path / "data", "listen": f"{HOST}:0", **files}
    values["peer_listen"] = f"{HOST}:0"
    (tmp_path / "n1.toml").write_text("".join(f'{key} = "{each}"\n' for key, each in values.items()))

    async def main():
        async with make_node(load_settings(tmp_path / "n1.toml", {})) as node, node.client() as client:
            assert node.url.startswith("raftq://")
            assert node.server.environment.peer_network is not None
            await client.create_queue("q")

    asyncio.run(main())


def test_unusable_peer_options_are_refused_at_start(tmp_path):
    files = install(tmp_path, [ROOT], leaf(ROOT, usages=[SERVER]), prefix="peer_tls")
    for name in files:
        with pytest.raises(raftq.InvalidArgument, match=f"needs `{name}`;"):
            Node(data=tmp_path, **files | {name: None})
    with pytest.raises(raftq.InvalidArgument, match="needs the usages"):
        Node(data=tmp_path, **files)


def test_consumers_wait_through_a_lapse(tmp_path, caplog):
    files = install(tmp_path, [ROOT], leaf(ROOT))

    async def first_body(client, queue):
        async with client.consumer(queue, reconnect=True) as consumer:
            return (await anext(aiter(consumer))).body

    async def main():
        async with Cluster(1, data=tmp_path, **files) as cluster, cluster.client() as client:
            for queue in ("early", "late"):
                await client.create_queue(queue)
            async with cluster.client(timeout=1) as early:
                tasks = [asyncio.create_task(first_body(early, "early"))]
                cluster.kill_node("n1")
                install(tmp_path, [ROOT], leaf(ROOT, days=(-2, -1)))
                await cluster.start_node("n1")
                late = cluster.client()
                tasks.append(asyncio.create_task(first_body(late, "late")))
                while not all(f"'{each}' is unavailable" in caplog.text for each in ("early", "late")):
                    assert not any(task.done() for task in tasks)
                    await asyncio.sleep(0.05)
                with pytest.raises(raftq.TlsError, match="has expired"):
                    await early.list_queues()
                install(tmp_path, [ROOT], leaf(ROOT))
                for queue in ("early", "late"):
                    await client.send(queue, b"x")
                assert await asyncio.gather(*tasks) == [b"x", b"x"]
                await late.close()

    asyncio.run(main())


def test_probes_pass_among_unfinished_handshakes(tmp_path, monkeypatch):
    monkeypatch.setattr(runtime, "small_port_limit", lambda _: 8)
    files = install(tmp_path, [ROOT], leaf(ROOT))
    context = ssl.create_default_context(cafile=files["tls_ca"])
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT  # `issue` adds no key identifiers.
    with Node(data=tmp_path / "data", admin_listen=f"{HOST}:0", **files) as node, ExitStack() as stack:
        for number in range(30):
            idle = stack.enter_context(socket.create_connection(parse_address(node.admin_address)))
            idle.sendall(b"\x16\x03\x01"[: number % 4])
        with urlopen(f"https://{node.admin_address}/metrics", context=context) as response:
            page = response.read().decode()
    assert 'raftq_connections_refused_total{port="admin",reason="evicted"} 23.0' in page
    assert 'raftq_login_failures_total{reason="denied"} 0.0' in page
    assert "raftq_tls_reload_failed 0.0" in page


def test_handshakes_are_paced_and_limited_in_size(tmp_path):
    tls, _ = load(install(tmp_path, [ROOT], leaf(ROOT)))
    accept = Mock(side_effect=lambda: tls.current().accept)
    # A ClientHello that announces 100,000 bytes, in records of 16,000.
    body = (b"\x01" + (100_000).to_bytes(3)).ljust(80_000, b"\0")
    data = b"".join(b"\x16\x03\x01\x3e\x80" + body[at : at + 16_000] for at in range(0, 80_000, 16_000))

    async def main():
        acceptor = stream.TlsAcceptor(stream.TlsPolicy(accept=accept))
        transports = [Mock(is_closing=lambda: False) for _ in range(20)]
        for transport in transports:
            protocol = acceptor.wrap(Mock())
            protocol.connection_made(transport)
            protocol.get_buffer(-1)[: len(data)] = data
            protocol.buffer_updated(len(data))
        for passes in range(1, 6):
            await asyncio.sleep(0)
            assert accept.call_count == passes * stream.HANDSHAKES_PER_PASS
        assert all(transport.abort.called for transport in transports)

    asyncio.run(main())
