"""Credentials that change while clients run."""

import asyncio
import itertools
import os
import pickle
import threading
import time
import traceback
from contextlib import suppress
from functools import partial

import pytest
from kombu import Connection
from typer.testing import CliRunner

import raftq
import raftq.contrib.kombu
from raftq import AuthenticationFailed, CredentialsExpired, InvalidArgument
from raftq.cli.framework.connect import cluster_logins
from raftq.cli.main import app
from raftq.client.transport import credentials
from raftq.client.transport.url import parse_url
from raftq.embedded import Node
from raftq.gateway.clients import GatewayClients
from raftq.gateway.settings import Settings
from raftq.spark.cluster_connection import Connection as SparkConnection

PASSWORD = "planted-Zq9-password"
UNKNOWN = f"rqt_{'1' * 16}.{'2' * 64}"
_names = (f"user{number}" for number in itertools.count())


@pytest.fixture(scope="module")
def admin(tmp_path_factory):
    data = tmp_path_factory.mktemp("node")
    with Node(data=data, admin_password=PASSWORD) as node, node.client() as client:
        client.url = node.url
        yield client


class Account:
    """An administrator with a queue of the same name, and a token in a file."""

    def __init__(self, admin, path):
        self.admin, self.path, self.name = admin, path, next(_names)
        admin.create_user(self.name)
        admin.grant(self.name, ["admin"])
        admin.create_queue(self.name)
        self.renew()

    def renew(self):
        self.token = self.admin.create_token(self.name).secret
        self.path.write_text(f"{self.token}\n")

    def rotate(self):
        old = self.token
        self.renew()
        self.admin.revoke_token(old)


@pytest.fixture
def account(admin, tmp_path):
    return Account(admin, tmp_path / "token")


@pytest.mark.parametrize("way", ["function", "async", "path", "text", "token_file", "variable"])
def test_a_client_outlives_its_token(admin, account, monkeypatch, way):
    async def fetch():
        return account.token

    options = {
        "function": {"credentials": lambda: account.token},
        "async": {"credentials": fetch},
        "path": {"credentials": account.path},
        "text": {"credentials": str(account.path)},
        "token_file": {"token_file": account.path},
        "variable": {},
    }[way]
    monkeypatch.setenv("RAFTQ_TOKEN", UNKNOWN)
    if not options:
        monkeypatch.setenv("RAFTQ_TOKEN_FILE", str(account.path))
    with raftq.Client(admin.url, **options) as client:
        for offset in range(3):
            assert client.send(account.name, b"x").offset == offset
            account.rotate()
        assert client.whoami().name == account.name


def test_a_function_may_return_a_password(admin, account):
    admin.set_password(account.name, password := "first")
    with raftq.Client(admin.url, credentials=lambda: (account.name, password)) as client:
        admin.set_password(account.name, password := "second")
        assert client.whoami().name == account.name


@pytest.mark.parametrize("content", [None, "", "rqt_1111", UNKNOWN])
def test_a_lapse_is_retriable_and_ends_with_a_new_token(admin, account, content):
    async def whoami(client):
        while True:
            with suppress(raftq.Timeout, raftq.ConnectionFailed):  # A slow machine.
                return (await client.whoami()).name

    async def main():
        client = raftq.AsyncClient(admin.url, token_file=account.path, timeout=0.5)
        try:
            assert await whoami(client) == account.name
            account.path.unlink() if content is None else account.path.write_text(content)
            admin.revoke_token(account.token)
            with pytest.raises(CredentialsExpired):
                await whoami(client)
            account.renew()
            assert await whoami(client) == account.name
        finally:
            await client.close()

    asyncio.run(main())


def test_a_worker_waits_for_a_late_token(admin, account, caplog):
    handled = threading.Semaphore(0)

    def current():
        return account.token

    worker = raftq.Worker(lambda _: handled.release(), account.name, url=admin.url, credentials=current, timeout=0.5)
    thread = threading.Thread(target=lambda: asyncio.run(worker.serve()))
    thread.start()
    try:
        admin.send(account.name, b"before")
        assert handled.acquire(timeout=30)
        old, account.token = account.token, UNKNOWN
        admin.revoke_token(old)
        while "waiting for new credentials" not in caplog.text:
            assert thread.is_alive()
            time.sleep(0.02)
        account.renew()
        while handled.acquire(blocking=False):
            pass
        admin.send(account.name, b"after")
        assert handled.acquire(timeout=30)
    finally:
        worker.stop()
        thread.join()


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_a_forked_child_reads_the_file_again(admin, account):
    with raftq.Client(admin.url, token_file=account.path) as client:
        account.rotate()
        if not (child := os.fork()):
            try:
                os._exit(client.send(account.name, b"child").offset)
            finally:
                os._exit(1)
        assert os.waitpid(child, 0)[1] == 0


def test_federated_clients_rotate_on_every_cluster(admin, account):
    with raftq.FederatedClient(admin.url, token_file=account.path) as client:
        client.add_cluster("home", admin.url)
        client.create_queue("federated")
        client.send("federated", b"before")
        account.rotate()
        assert client.send("federated", b"after").offset == 1


def test_kombu_rotates(admin, account):
    options = {"token_file": str(account.path), "queue_name_prefix": f"{account.name}."}
    with Connection(admin.url, transport_options=options) as link, link.SimpleQueue("q") as queue:
        for number in range(2):
            queue.put(number)
            while (message := queue.get(timeout=30)).payload != number:
                message.ack()
            message.ack()
            account.rotate()


def test_a_gateway_rotates_and_never_lends_its_login(admin, account):
    async def main():
        clients = GatewayClients(Settings(url=admin.url, client_options={"token_file": account.path}))
        try:
            with clients.for_user("admin") as client:
                assert (await client.whoami()).name == "admin"
            account.rotate()
            with clients.for_user("admin") as client:
                assert (await client.whoami()).name == "admin"
            with pytest.raises(AuthenticationFailed), clients.for_user(None) as client:
                await client.connect()
            with pytest.raises(AuthenticationFailed):
                await clients.create(user="", password=UNKNOWN, token=None).connect()
        finally:
            await clients.close()

    asyncio.run(main())


def test_commands_and_spark_read_a_token_file(admin, account, monkeypatch):
    run = partial(CliRunner().invoke, app)
    arguments = ["queue", "list", "--token-file", str(account.path), "--url"]
    assert account.name in run([*arguments, admin.url]).stdout
    assert "RAFTQ_TOKEN_FILE" not in os.environ
    assert run([*arguments, admin.url.replace("://", "://a:b@")]).exit_code == 2
    monkeypatch.setenv("RAFTQ_CLUSTER_LOGINS", f"east={account.path}")
    assert cluster_logins() == {"east": {"token_file": str(account.path)}}
    monkeypatch.setenv("RAFTQ_TOKEN_FILE", str(account.path))
    assert SparkConnection.resolve(admin.url).login["password"] == account.token


def _raises():
    raise KeyError(PASSWORD)


@pytest.mark.parametrize(
    ("given", "message"),
    [
        (_raises, "raised KeyError at .*test_credentials.py"),
        (iter(()).__next__, "raised"),
        (lambda: PASSWORD, "must return"),
        (lambda: None, "must return"),
        (lambda: UNKNOWN, "authentication failed"),
        (PASSWORD, "cannot read the token file"),
        pytest.param(__file__, "must hold one token", id="not a token"),
        ("/", "cannot read"),
    ],
)
def test_a_first_login_fails_at_once_without_the_secret(admin, given, message):
    with pytest.raises(AuthenticationFailed, match=message) as raised:
        raftq.Client(admin.url, credentials=given).__enter__()
    assert not raised.value.retriable
    assert PASSWORD not in "".join(traceback.format_exception(raised.value))


def test_a_function_that_hangs_is_given_up(monkeypatch):
    monkeypatch.setattr(credentials, "PROVIDER_SECONDS", 0.01)
    with pytest.raises(AuthenticationFailed, match="did not return"):
        asyncio.run(credentials.get_credentials(partial(asyncio.sleep, 60), None))


@pytest.mark.parametrize(
    "options",
    [
        {"credentials": 1},
        {"credentials": UNKNOWN},
        {"credentials": str, "token": UNKNOWN},
        {"credentials": str, "token_file": "file"},
        {"token_file": ""},
        {"token_file": "file", "password": ""},
    ],
)
def test_wrong_arguments_are_refused(options):
    with pytest.raises(InvalidArgument):
        raftq.AsyncClient("raftq://127.0.0.1", **options)


def test_the_variable_yields_to_any_other_login(monkeypatch):
    monkeypatch.setenv("RAFTQ_TOKEN_FILE", "token")
    bare = parse_url("raftq://host")
    assert pickle.loads(pickle.dumps(bare.with_login())).with_login().provider.path.is_absolute()
    assert bare.with_login(user="", password="").provider is None
    assert bare.with_login(user="shop").provider is None
    assert parse_url(f"raftq://{UNKNOWN}@host").with_login().provider is None


def test_a_gateway_closes_the_unused_clients_of_deleted_users(admin, account):
    async def main():
        clients = GatewayClients(Settings(url=admin.url, client_options={"token_file": account.path}))
        try:
            with clients.for_user("deleted-but-busy"):
                for user in ("admin", *(f"deleted-{number}" for number in range(40))):
                    with clients.for_user(user) as last:
                        pass
                await clients._sweeper._keys._task
            assert set(clients._by_user) == {"deleted-but-busy", "admin"}
            assert last._router.is_closed
        finally:
            await clients.close()

    asyncio.run(main())


@pytest.mark.parametrize("federation", [False, True])
def test_a_gateway_stops_logging_in_as_a_deleted_user(admin, account, monkeypatch, federation):
    monkeypatch.setattr("raftq.client.transport.connection_pool.POLL_SECONDS", 0.1)
    admin.create_user(name := next(_names), PASSWORD)

    async def main():
        options = {"token_file": account.path}
        clients = GatewayClients(Settings(url=admin.url, client_options=options, federation=federation))
        try:
            with clients.for_user(name) as client:
                await client.whoami()
            await clients.own.delete_user(name)
            router = (client.home_client if federation else client)._router
            async with asyncio.timeout(30):
                while not router.is_closed:  # noqa: ASYNC110
                    await asyncio.sleep(0.05)
            await clients.own.create_user(name, PASSWORD)
            with clients.for_user(name) as client:
                assert (await client.whoami()).name == name
        finally:
            await clients.close()

    asyncio.run(main())
