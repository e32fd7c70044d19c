"""Goal: nothing listens beyond loopback without authentication, and a shared node has one set of security settings.

Method: a refused start binds nothing. A start that is allowed binds 127.0.0.2, which these tests declare exposed.
"""

import asyncio
import socket

import pytest
from typer.testing import CliRunner

from raftq import FederatedClient
from raftq.base.env import network
from raftq.base.env.tls import certificates
from raftq.base.limits import FEATURE_LEVEL, LOWEST_LIVE_LEVEL
from raftq.base.security.allow_open import is_open_allowed
from raftq.broker.server.access.access_policy import MARKER
from raftq.cli.main import app
from raftq.embedded import Node, shared_security
from raftq.errors import AuthenticationFailed, InvalidArgument
from raftq.gateway.server import serving
from raftq.gateway.settings import Settings

pytestmark = pytest.mark.cluster

PASSWORD = "a long password"
OUTSIDE = "127.0.0.2"
NOT_OURS = "192.0.2.1"
"""No machine has this address, so even a start that is wrongly allowed opens no port."""


@pytest.fixture(autouse=True)
def _outside(monkeypatch):
    for module in ("raftq.embedded.exposure", "raftq.gateway.clients"):
        monkeypatch.setattr(f"{module}.is_beyond_loopback", lambda host: host in (OUTSIDE, NOT_OURS))


@pytest.fixture(scope="module")
def tls(tmp_path_factory):
    directory = tmp_path_factory.mktemp("tls")
    certificates.create(directory, ["127.0.0.1", OUTSIDE], 30)
    return {"tls_cert": directory / "node.pem", "tls_key": directory / "node.key", "tls_ca": directory / "ca.pem"}


def contents(directory):
    return {path: path.is_file() and path.read_bytes() for path in directory.rglob("*")}


@pytest.mark.parametrize("host", ["0.0.0.0", "::", "0", "10.0.0.1", "fd00::1", "::ffff:10.0.0.1", "::ffff:0.0.0.0"])
def test_addresses_beyond_loopback(host):
    assert network.is_beyond_loopback(host)


@pytest.mark.parametrize("host", ["127.0.0.1", "127.9.9.9", "127.1", "::1", "::ffff:127.0.0.1", "localhost"])
def test_addresses_on_loopback(host):
    assert not network.is_beyond_loopback(host)


def test_a_name_counts_by_all_of_its_addresses(monkeypatch):
    rows = [(socket.AF_INET, 0, 0, "", (address, 0)) for address in ("127.0.0.1", "10.0.0.1")]
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: rows)
    assert network.is_beyond_loopback("localhost")
    assert network.is_beyond_loopback("127.example.com")


@pytest.mark.parametrize("how", [{}, {"run_in": "process"}, {"shared": True}])
@pytest.mark.parametrize(
    ("given", "remedy"),
    [
        ({"listen": f"{NOT_OURS}:0"}, "`admin_password`"),
        ({"peer_listen": f"{NOT_OURS}:0", "admin_password": PASSWORD}, "raftq tls init"),
        ({"members": {"n1": f"{NOT_OURS}:7500"}}, "raftq tls init"),
        ({"listen": f"{NOT_OURS}:7400", "seeds": "n1=127.0.0.1", "admin_password": PASSWORD}, "raftq tls init"),
    ],
)
def test_an_open_node_is_refused_before_it_has_a_directory(tmp_path, how, given, remedy):
    with pytest.raises(InvalidArgument, match=f"{remedy}.*`allow_open=True` or RAFTQ_ALLOW_OPEN=1"):
        Node(data=tmp_path / "data", **given, **how).open()
    assert contents(tmp_path) == {}


@pytest.mark.parametrize("mode", ["allow", "prefer"])
def test_peers_need_tls_that_is_required(tmp_path, tls, mode):
    with pytest.raises(InvalidArgument, match="without required TLS"):
        Node(data=tmp_path, peer_listen=f"{NOT_OURS}:0", tls_mode=mode, **tls).open()


def test_clients_need_tls_that_is_required_even_with_users_and_private_peers(tmp_path, tls):
    only_for_peers = {f"peer_{name}": path for name, path in tls.items()}
    for given in ({}, only_for_peers, tls | {"tls_mode": "allow"}, tls | {"tls_mode": "prefer"}):
        with pytest.raises(InvalidArgument, match=f"for clients on {OUTSIDE}:0 without required TLS.*raftq tls init"):
            Node(data=tmp_path, listen=f"{OUTSIDE}:0", admin_password=PASSWORD, **given).open().stop()
        assert contents(tmp_path) == {}
    Node(data=tmp_path, listen=f"{OUTSIDE}:0", admin_password=PASSWORD, allow_open=True).open().stop()


@pytest.mark.parametrize("processes", [1, 2])
def test_the_command_refuses_before_it_changes_anything(tmp_path, monkeypatch, processes):
    for name in ("survive_hangup", "buffer_output"):
        monkeypatch.setattr(f"raftq.cli.servers.node.{name}", lambda **_: None)
    monkeypatch.setattr("raftq.cli.servers.node.retire_surplus", lambda *_: pytest.fail("it moves directories"))
    monkeypatch.setenv("RAFTQ_SETTINGS_EXIT_STATUS", "2")
    words = f"node --name n1 --data {tmp_path}/n1 --listen {NOT_OURS}:7400 --seeds n1=127.0.0.1 --processes {processes}"
    result = CliRunner().invoke(app, words.split())
    assert result.exit_code == 2
    assert all(way in result.output for way in ("RAFTQ_ADMIN_PASSWORD", "raftq tls init", "--allow-open"))
    assert contents(tmp_path) == {}


def test_a_stored_peer_address_counts(tmp_path):
    Node(data=tmp_path, peer_listen=f"{OUTSIDE}:0", allow_open=True).open().stop()
    before = contents(tmp_path)
    with pytest.raises(InvalidArgument, match=f"for peers on {OUTSIDE}"):
        Node(data=tmp_path).open()
    assert contents(tmp_path) == before


def test_only_a_node_with_data_is_told_how_to_keep_serving(tmp_path):
    with pytest.raises(InvalidArgument) as empty:
        Node(data=tmp_path, listen=f"{NOT_OURS}:0").open()
    assert "security.md" not in str(empty.value)
    Node(data=tmp_path).open().stop()
    with pytest.raises(InvalidArgument, match=r"cuts off the nodes and clients.*docs/operating/security\.md"):
        Node(data=tmp_path, listen=f"{NOT_OURS}:0").open()


def test_the_variable_allows_it_unless_the_argument_forbids_it(tmp_path, monkeypatch):
    monkeypatch.setenv("RAFTQ_ALLOW_OPEN", "1")
    with pytest.raises(InvalidArgument, match="without users"):
        Node(data=tmp_path, listen=f"{OUTSIDE}:0", allow_open=False).open()
    with Node(data=tmp_path, listen=f"{OUTSIDE}:0") as node, node.client() as client:
        assert client.whoami().name is None


def test_only_a_clear_yes_is_the_switch(monkeypatch):
    for text in ("", "0", "false"):
        monkeypatch.setenv("RAFTQ_ALLOW_OPEN", text)
        assert not is_open_allowed(None)
    monkeypatch.setenv("RAFTQ_ALLOW_OPEN", "never")
    for given in (None, "false"):
        with pytest.raises(InvalidArgument, match=r"(?i)allow_open is"):
            is_open_allowed(given)


def test_metrics_need_no_login(tmp_path):
    with Node(data=tmp_path, admin_listen=f"{OUTSIDE}:0") as node:
        assert node.admin_address.startswith(OUTSIDE)


def test_a_cluster_with_users_restarts_and_grows_without_the_admin_password(tmp_path, tls):
    with Node(data=tmp_path / "1", listen=f"{OUTSIDE}:0", admin_password=PASSWORD, **tls) as first:
        first.ready()
    with Node(data=tmp_path / "1", listen=f"{OUTSIDE}:0", **tls) as first:
        url = first.url.replace("://", f"://admin:{PASSWORD.replace(' ', '%20')}@")
        ports = {"listen": f"{OUTSIDE}:0", "peer_listen": "127.0.0.1:0"}
        with Node("n2", data=tmp_path / "2", join=url, **ports, **tls) as second:
            second.ready()
            with pytest.raises(AuthenticationFailed), second.client() as stranger:
                stranger.list_queues()


def test_a_login_in_the_url_does_not_make_an_open_cluster_secured(tmp_path):
    with Node(data=tmp_path / "1") as first, pytest.raises(InvalidArgument, match="without users"):
        Node("n2", data=tmp_path / "2", listen=f"{OUTSIDE}:0", join=first.url.replace("://", "://a:b@")).open()
    assert not (tmp_path / "2").exists()


def test_a_node_that_expected_users_in_vain_serves_nobody(tmp_path, tls):
    with Node(data=tmp_path) as node:
        node.ready()
    (tmp_path / MARKER).touch()  # As after an attempt to secure the cluster has failed.
    with Node(data=tmp_path, listen=f"{OUTSIDE}:0", **tls) as node:
        with pytest.raises(AuthenticationFailed), node.client() as stranger:
            stranger.list_queues()
        assert "`allow_open`" in "".join(node.not_ready())


def test_a_gateway_needs_users_and_https_or_the_switch(tmp_path, tls):
    async def start(**settings):
        async with serving(Settings(url=node.url, host=OUTSIDE, port=0, **settings)) as endpoint:
            assert OUTSIDE in endpoint

    with Node(data=tmp_path / "data") as node, node.client() as client:
        with pytest.raises(InvalidArgument, match=r"raftq user create admin.*--allow-open"):
            asyncio.run(start(usage_log=tmp_path / "usage"))
        assert not (tmp_path / "usage").exists()
        asyncio.run(start(allow_open=True))
    with Node(data=tmp_path / "data", admin_password=PASSWORD) as node, node.client() as client:
        client.whoami()
        login = {"user": "admin", "password": PASSWORD}
        for public_url in None, "http://queues.example":
            with pytest.raises(InvalidArgument, match=r"plain HTTP.*--tls-cert.*--public-url.*--allow-open"):
                asyncio.run(start(client_options=login, public_url=public_url))
        asyncio.run(start(client_options=login, tls_cert=tls["tls_cert"], tls_key=tls["tls_key"]))
        asyncio.run(start(client_options=login, public_url="https://queues.example"))
        asyncio.run(start(client_options=login, allow_open=True))


def test_a_client_of_a_tls_federation_reaches_a_plain_member_only_with_the_switch(tmp_path, tls, monkeypatch):
    monkeypatch.delenv("RAFTQ_ALLOW_OPEN", raising=False)
    refusal = r"'east'.*plain text.*raftq federation add east raftqs://.*RAFTQ_ALLOW_OPEN=1"
    with Node(data=tmp_path / "home", **tls) as home, Node(data=tmp_path / "east") as east:
        with FederatedClient(home.url, tls_ca=tls["tls_ca"]) as client:
            with pytest.raises(InvalidArgument, match=refusal):
                client.add_cluster("east", east.url)
            monkeypatch.setenv("RAFTQ_ALLOW_OPEN", "1")
            client.add_cluster("east", east.url)
            client.create_queue("q")
        monkeypatch.delenv("RAFTQ_ALLOW_OPEN")
        with FederatedClient(home.url, tls_ca=tls["tls_ca"]) as client, pytest.raises(InvalidArgument, match=refusal):
            client.send("q", b"secret")


def test_a_shared_node_refuses_other_security_settings(tmp_path, tls):
    same = {"data": tmp_path, "shared": True, "admin_password": PASSWORD}
    changes = [
        {"admin_password": None},
        {"admin_password": "another password"},
        {"reset_admin_password": True},
        {"allow_open": True},
        {"seeds": "n1=127.0.0.1", "listen": "127.0.0.1:7400"},
        tls,
    ]
    with Node(**same) as first:
        for change in changes:
            with pytest.raises(InvalidArgument, match=f"other settings.*`{next(iter(change))}`.*stop all") as refusal:
                Node(**same | change).open()
            assert PASSWORD not in str(refusal.value)
        with Node(**same) as second, second.client() as client:
            assert (second.pid, client.whoami().name) == (first.pid, "admin")


def test_a_shared_node_refuses_a_limit_that_it_does_not_keep(tmp_path):
    same = {"data": tmp_path, "shared": True, "erase_within": "2h"}
    with Node(**same) as first:
        for name, value in ("erase_within", "1h"), ("max_feature_level", LOWEST_LIVE_LEVEL):
            with pytest.raises(InvalidArgument, match=f"other settings.*`{name}`.*stop all"):
                Node(**same | {name: value}).open()
        for harmless in {"erase_within": 7_200}, {"erase_within": None}, {"max_feature_level": FEATURE_LEVEL}:
            with Node(**same | harmless) as second:
                assert second.pid == first.pid


def test_a_process_says_what_the_shared_node_lacks(tmp_path, monkeypatch, caplog):
    with Node(data=tmp_path, shared=True):
        with Node(data=tmp_path, shared=True):
            assert "is ignored" not in caplog.text
        monkeypatch.setattr(shared_security, "VERSION", "99.0.0")
        with Node(data=tmp_path, shared=True, election_timeout=1):
            assert "raftq 99.0.0, `election_timeout`" in caplog.text


def test_only_the_owner_gets_a_digest_of_the_password(tmp_path):
    options = Node(data=tmp_path, admin_password=PASSWORD)._options
    assert "password" not in shared_security.describe(options, is_for_owner=False)
    assert PASSWORD not in str(shared_security.describe(options, is_for_owner=True))


@pytest.mark.parametrize("has_tls", [False, True])
@pytest.mark.parametrize("password", [None, PASSWORD])
def test_a_shared_node_that_does_not_describe_itself_is_tried(tmp_path, tls, has_tls, password):
    own = {"admin_password": password, **(tls if has_tls else {})}
    with Node(data=tmp_path, **own) as node:
        node.ready()
        shared_security.check_same(node._options, None, node.client_address)
        if password is None or not has_tls:
            stricter = Node(data=tmp_path, admin_password=PASSWORD, **tls)._options
            with pytest.raises(InvalidArgument, match="`admin_password`" if password is None else "`tls_cert`"):
                shared_security.check_same(stricter, None, node.client_address)
