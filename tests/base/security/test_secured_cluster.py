"""The runbook and the commands, against real sockets and disks."""

import asyncio
import json
import logging
import os
import re
import shlex
from pathlib import Path

import pytest
from typer.testing import CliRunner

from raftq import AsyncClient, AuthenticationFailed, InvalidArgument
from raftq.cli.framework.passwords import read_password
from raftq.cli.main import app
from raftq.client.transport.url import parse_url
from raftq.embedded import Cluster, Node

RUNBOOK = Path(__file__).parents[3] / "docs/operating/security.md"
PASSWORD = "p@ss:w/örd, 1"
ADMIN = {"RAFTQ_USER": "admin", "RAFTQ_PASSWORD": PASSWORD}


def run(line, url, env=ADMIN, status=0, **options):
    env = {"RAFTQ_URL": url, "RAFTQ_TIMEOUT": "30", **env}
    result = CliRunner().invoke(app, shlex.split(line), env=env, **options)
    assert result.exit_code == status, result.output
    assert PASSWORD not in result.output
    return result.output


@pytest.mark.parametrize("by_restart", [False, True])
def test_the_runbook_interrupts_no_application(tmp_path, monkeypatch, by_restart):
    monkeypatch.chdir(tmp_path)
    Path("shop.txt").write_text("shop's\n")
    Path("admin.txt").write_text(PASSWORD, "utf-8")
    commands = re.findall(r"^ +raftq (user .*)", RUNBOOK.read_text(), re.MULTILINE)
    assert len(commands) == 6

    async def secure(cluster):
        for command in commands:
            if by_restart and command.startswith("user create admin"):
                monkeypatch.setenv("RAFTQ_ADMIN_PASSWORD", PASSWORD)
                for name in cluster.names:
                    await cluster.stop_node(name)
                    await cluster.start_node(name)
                    await cluster.ready()
            else:
                await asyncio.to_thread(run, command, cluster.url)

    async def main():
        async with Cluster(3, data="data", groups=1) as cluster:
            async with cluster.client(user="shop", password="shop's") as shop:
                await shop.create_queue("orders")
                securing, count = asyncio.create_task(secure(cluster)), 0
                async with shop.producer("orders", name="till") as producer:
                    while not securing.done():
                        assert (await producer.send(b"%d" % count)).offset == count
                        [message] = await shop.receive("orders", wait=20)
                        assert message.body == b"%d" % count
                        await asyncio.sleep(0.02)
                        await message.ack()
                        count += 1
                    await securing
                    assert (await producer.send(b"last")).offset == count > 0
                assert (await shop.whoami()).name == "shop"
            for node in cluster.nodes.values():
                with pytest.raises(AuthenticationFailed):
                    await AsyncClient(node.url).connect()

    asyncio.run(main())


def test_one_command_creates_a_user_with_grants_and_a_token(tmp_path):
    token = tmp_path / "token"
    create = f"user create shop --save-token {token}"
    with Node(data=tmp_path / "data") as node:
        url = node.url
        assert "is open" in run(create, url, {}, status=1)
        run("user create early --staged --no-password --grant send --queues '*'", url, {})
        assert "would become its administrator" in run("user create shop", url, {}, input=PASSWORD, status=1)
        run("user create admin", url, {}, input=PASSWORD)
        for command in (f"{create} --grant send", "user grant early receive"):
            assert "must name its queues" in run(command, url, status=1)
        assert "not a permission" in run(f"{create} --grant sned", url, status=1)
        assert "cannot write" in run(f"{create}/below", url, status=1)
        run(f"{create} --queues orders", url, status=2)
        assert "shop" not in run("user list", url)

        run(f"{create} --grant Send,receive --queues 'shop.*'", url)
        assert token.stat().st_mode & 0o777 == 0o600
        os.mkfifo(tmp_path / "pipe")
        for path in (token, tmp_path / "pipe", "-"):
            assert "not an empty file" in run(f"user create b --save-token {path}", url, status=1)
        for grant in ("admin", "receive --queues 'a~b'"):
            assert "already exists" in run(f"{create}-2 --grant {grant}", url, status=1)
        shown = run("user whoami", url, {"RAFTQ_TOKEN_FILE": str(token)})
        assert shown.count(" on shop.*") == 2


def test_the_advice_of_a_denial_can_be_run(tmp_path):
    with Cluster(1, data=tmp_path / "data", admin_password=PASSWORD) as cluster:
        url = cluster.url
        run("queue create orders", url)
        run(f"user create shop --save-token {tmp_path}/token", url)
        shop = {"RAFTQ_TOKEN_FILE": f"{tmp_path}/token"}
        advice = run("queue describe orders", url, shop, status=1).split("`")[1]
        run(advice.removeprefix("raftq "), url)
        run("queue describe orders", url, shop)
        assert "granted manage on orders~billing" in run("user grant shop manage --queues 'orders~billing'", url)


def test_commands(tmp_path):
    with Cluster(1, data=tmp_path, admin_password=PASSWORD) as cluster:
        url = cluster.url
        assert "RAFTQ_PASSWORD" in run("queue list", url, {}, status=1)
        run("queue create orders", url)
        run("user create shop", url, input="secret\n")
        run("user grant shop Send,receive --queues 'orders*'", url)
        assert "send on orders*" in run("user list", url)
        shop = {"RAFTQ_TOKEN": run("user token create shop --expires-in 1h", url).strip()}
        run("send orders hello", url, shop)
        assert "hello" in run("receive orders", url, shop)
        assert "audit permission" in run("queue history orders --offset 0", url, shop, status=1)
        run("queue history orders --offset 0", url)
        run("user revoke shop send", url)
        assert "raftq user grant shop send" in run("send orders x", url, shop, status=1)
        [token] = json.loads(run("user token list --json", url))["tokens"]
        run(f"user token revoke {token['id']}", url)
        assert "AuthenticationFailed" in run("user whoami", url, shop, status=1)
        run("user passwd shop", url, input="other\n")
        assert run("user whoami", url.replace("//", "//shop:other@")).startswith("shop: receive")
        key = json.loads(run("user access-key create shop --json", url))
        assert key["id"] in run("user access-key list", url)
        run(f"user access-key delete {key['id']}", url)
        run("quota set --user shop --bytes-per-second 1MB", url)
        [changed] = json.loads(run("quota set --user shop --connections 5 --json", url))["quotas"]
        assert (changed["bytes_per_second"], changed["connections"]) == (1_000_000, 5)
        [changed] = json.loads(run("quota set --user shop --bytes-per-second 0 --json", url))["quotas"]
        assert (changed["bytes_per_second"], changed["connections"]) == (None, 5)
        assert "shop" in run("quota list", url)
        run("user delete shop", url)
        assert "no user" in run("user delete shop", url, status=1)


def test_a_node_joins_with_the_admin_password(tmp_path):
    with Node(data=tmp_path / "1", admin_password=PASSWORD) as first:
        first.ready()
        with pytest.raises(AuthenticationFailed):
            Node("n2", data=tmp_path / "2", join=first.url).open()
        for url in (first.url, first.url.replace("//", "//admin:outdated@")):
            with pytest.raises(AuthenticationFailed, match="give this node the current one"):
                Node("n2", data=tmp_path / "2", join=url, admin_password="outdated").open()
        with Node("n2", data=tmp_path / "3", join=first.url, admin_password=PASSWORD) as second:
            assert run("user whoami", second.url).startswith("admin")


@pytest.mark.parametrize(("host", "warns"), [("127.0.0.1", False), ("0.0.0.0", True)])
def test_an_open_node_warns_beyond_loopback(tmp_path, caplog, host, warns):
    with caplog.at_level(logging.WARNING), Node(data=tmp_path, listen=f"{host}:0", allow_open=True) as node:
        node.ready()
    assert caplog.text.count("open and listens beyond loopback") == warns


def test_an_empty_admin_password_does_not_start_an_open_node(tmp_path, monkeypatch):
    monkeypatch.setenv("RAFTQ_ADMIN_PASSWORD", "")
    with pytest.raises(InvalidArgument, match="empty"):
        Node(data=tmp_path)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_password_files(tmp_path, encoding):
    (tmp_path / "file").write_bytes(f"{PASSWORD}\r\n".encode(encoding))
    assert read_password(tmp_path / "file") == PASSWORD


def test_given_credentials_never_fall_back_to_others(monkeypatch):
    monkeypatch.setenv("RAFTQ_TOKEN", "from the environment")
    servers = parse_url("raftq://admin:secret@host")
    assert servers.with_login("admin", "").with_login().secret == ""
    assert servers.with_login(token="").with_login().secret == ""
    assert parse_url("raftq://host").with_login("shop").secret is None
    assert parse_url(servers.with_login("a@b", PASSWORD).private_url)[1:3] == ("a@b", PASSWORD)
