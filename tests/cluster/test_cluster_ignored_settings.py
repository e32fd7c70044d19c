"""`raftq node` warns of the settings that its cluster does not take, and the commands that it names work."""

import json
import os
import shlex
import socket
import subprocess
import sys
from contextlib import ExitStack, contextmanager

import pytest
from support.waiting import until
from typer.testing import CliRunner

import raftq
from raftq.cli.main import app
from raftq.embedded import Node

pytestmark = pytest.mark.cluster

RAFTQ = (sys.executable, "-m", "raftq")
OLD, NEW = "the first password", "the second password"


@contextmanager
def running(directory, *options, password):
    """Yields the URL of a node, which logs to the file `log`."""
    command = [*RAFTQ, "node", "--name=n1", "--data=n1", "--listen=127.0.0.1:0", "--json", *options]
    with (
        (directory / "log").open("w") as log,
        subprocess.Popen(
            command,
            cwd=directory,
            env=os.environ | {"RAFTQ_ADMIN_PASSWORD": password},
            stdout=subprocess.PIPE,
            stderr=log,
        ) as node,
    ):
        try:
            yield f"raftq://{json.loads(node.stdout.readline())['listen']}"
        finally:
            node.terminate()


def run_remedy(warning, url, password, user="admin"):
    words = shlex.split(warning.partition("run: raftq ")[2])
    login = {"RAFTQ_URL": url, "RAFTQ_USER": user, "RAFTQ_PASSWORD": password}
    login["RAFTQ_TIMEOUT"] = "60"
    subprocess.run([*RAFTQ, *words], env=os.environ | login, input=NEW, text=True, check=True)


def admin(url, password):
    return raftq.Client(url, user="admin", password=password, timeout=60)


def test_each_remedy_ends_its_warning(tmp_path):
    anywhere = ("127.0.0.1", 0)
    with socket.create_server(anywhere) as first, socket.create_server(anywhere) as second:
        old_port, port = first.getsockname()[1], second.getsockname()[1]
    peer_listen = f"--peer-listen=127.0.0.1:{old_port}"
    with running(tmp_path, peer_listen, password=OLD) as url, admin(url, OLD) as client:
        client.create_queue("jobs")
    assert "is ignored" not in (tmp_path / "log").read_text()

    (tmp_path / "n1.toml").write_text("groups = 2")
    options = ["--replication-factor=1", "--config=n1.toml", f"--peer-listen=0.0.0.0:{port}", "--allow-open"]
    with running(tmp_path, *options, password=NEW) as url:
        until(lambda: (tmp_path / "log").read_text().count("setting is ignored") == 4)
        with admin(url, OLD) as client:
            factor, groups, address, password = warnings = client.status()["warnings"]
        for warning in (factor, groups, password):
            run_remedy(warning, url, OLD)
        with admin(url, NEW) as client:
            assert client.status()["warnings"] == [address]
    shown = (tmp_path / "log").read_text() + "".join(warnings)
    assert OLD not in shown
    assert NEW not in shown

    options += address.partition("start it with: ")[2].split()
    with running(tmp_path, *options, password=NEW) as url, admin(url, NEW) as client:
        until(lambda: client.status()["nodes"][0]["peer"] == f"127.0.0.1:{port}")
        assert client.status()["warnings"] == []


def test_a_password_for_a_cluster_without_the_user_admin(tmp_path):
    with Node(data=tmp_path) as node:
        node.ready()
        arguments = ["user", "create", "alice", "--grant", "admin", "--url", node.url]
        assert CliRunner().invoke(app, arguments, input=OLD).exit_code == 0
    with (
        Node(data=tmp_path, admin_password=NEW) as node,
        raftq.Client(node.url, user="alice", password=OLD, timeout=60) as client,
    ):
        until(lambda: client.status()["warnings"])
        [warning] = client.status()["warnings"]
        assert "there is no user admin" in warning
        run_remedy(warning, node.url, OLD, user="alice")
        assert client.status()["warnings"] == []
        with admin(node.url, NEW) as created:
            assert len(created.list_users()) == 2


@pytest.mark.skipif(sys.platform != "linux", reason="needs 127.0.0.2")
def test_a_node_moves_to_the_address_in_its_changed_seeds(tmp_path):
    with ExitStack() as stack:
        hosts = ["127.0.0.1"] * 3 + ["127.0.0.2"]
        sockets = [stack.enter_context(socket.create_server((host, 0))) for host in hosts]
        client, old, new, peer = ("{}:{}".format(*each.getsockname()) for each in sockets)

    def first(*options):
        return running(tmp_path, f"--listen={client}", "--log-json", *options, password=OLD)

    def second():
        members = {"n1": old, "n2": peer}
        return Node("n2", data=tmp_path / "n2", members=members, admin_password=OLD)

    with first(f"--seeds=n1={old},n2={peer}") as url, second() as node:
        node.ready()

    with first(f"--seeds=n1={new},n2={peer}"), second(), admin(url, OLD) as user:
        until(lambda: [each["peer"] for each in user.status()["nodes"]] == [new, peer])
