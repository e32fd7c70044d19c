"""Filters and grants on a subscription, with the nodes, clients and tools of releases 0.6.0 and 0.7.0."""

from contextlib import contextmanager
from subprocess import PIPE, STDOUT

import pytest
from compat_load import check_healthy, restart, wait_for_level, with_backlog
from compat_processes import CURRENT, SEVENTH, SIXTH, WAIT_SECONDS, Nodes, spawn
from compat_site import PASSWORD

import raftq
from raftq.base.limits import AUTOMATIC_LEVEL
from raftq.embedded import Node

pytestmark = pytest.mark.cluster

FILTER = {"type": "order.*.paid"}
SEND_AND_RECEIVE = """
import sys, raftq
with raftq.Client(sys.argv[1], timeout=90) as sender, raftq.Client(sys.argv[2], timeout=90) as billing:
    sender.subscribe("orders", "billing")
    for kind in "order.eu.placed", "order.eu.paid", "refund":
        sender.send("orders", kind.encode(), headers={"type": kind})
    sender.describe_queue("orders")
    sender.list_users()
    wait = 60
    while messages := billing.receive("orders", subscription="billing", wait=wait):
        print(*(each.body.decode() for each in messages))
        billing.ack(messages)
        wait = 0.5
"""
BEGIN_AUDIT = """
import sys
from raftq.spark.pipeline.connection import Connection
from raftq.spark.files.remote import remote_nodes
assert [node.problem for node in remote_nodes(Connection(sys.argv[-1]))] == [""]
"""
READ_ARCHIVE = "import sys; from raftq.archive.source import Archive; Archive(sys.argv[1])"
OF_ALL_LOGS = {"archive": "level 7", "audit": "level 7", "archive reader": "format 3"}


def run(tree, *arguments):
    """The exit status of Python, and its output on one line."""
    with spawn(tree, *arguments, stdout=PIPE, stderr=STDOUT) as process:
        try:
            output, _ = process.communicate(timeout=WAIT_SECONDS)
        finally:
            process.kill()
    return process.returncode, " ".join(output.split())


def as_user(url, name):
    return url.replace("//", f"//{name}:{PASSWORD}@")


@pytest.mark.soak
def test_filters_and_grants_wait_for_a_rolling_upgrade_and_serve_old_clients(tree_of, tmp_path):
    released = tree_of(SIXTH)
    with Nodes(tmp_path, 3) as nodes:
        for name in nodes.names:
            nodes.start(name, released)
        wait_for_level(nodes, 6)
        with raftq.Client(nodes.url, timeout=WAIT_SECONDS) as client:
            client.create_user("admin", PASSWORD)
        nodes.login = f"admin:{PASSWORD}@"
        url, billing_url = as_user(nodes.url, "admin"), as_user(nodes.url, "billing")
        with raftq.Client(url, timeout=WAIT_SECONDS) as client, with_backlog(url):
            client.create_user("billing", PASSWORD)
            client.create_queue("orders", partitions=2)
            client.send("orders", b"earlier", headers={"type": "order.us.paid"})
            steps = [("n1", CURRENT), ("n2", CURRENT), ("n1", released), ("n1", CURRENT)]
            for name, tree in [*steps, ("n3", CURRENT)]:
                for address in nodes.listen.values():
                    check_both_are_refused(f"raftq://{nodes.login}{address}")
                restart(nodes, name, tree)
            wait_for_level(nodes, AUTOMATIC_LEVEL)
            client.subscribe("orders", "billing", filter=FILTER)
            client.grant("billing", ["receive"], "orders~billing")
            assert run(released, "-c", SEND_AND_RECEIVE, url, billing_url) == (0, "order.eu.paid")
            with raftq.Client(billing_url) as billing, pytest.raises(raftq.AccessDenied):
                billing.receive("orders")
        check_healthy(nodes)
        nodes.stop("n3")
        assert nodes.start("n3", released).wait(WAIT_SECONDS) == 1
        assert f"needs feature level {AUTOMATIC_LEVEL}" in nodes.log("n3")


def check_both_are_refused(url):
    with raftq.Client(url, timeout=WAIT_SECONDS) as client:
        with pytest.raises(raftq.UnsupportedVersion, match="level 7"):
            client.subscribe("orders", "billing", filter=FILTER)
        with pytest.raises(raftq.UnsupportedVersion, match="level 7"):
            client.grant("billing", ["receive"], "orders~billing")
        client.grant("billing", ["receive"], "orders")
        client.revoke("billing", ["receive"], "orders", keep_subscriptions=True)
        assert raftq.User("billing") in client.list_users()


def add_filter(client):
    """Returns what each tool that no longer works must say."""
    client.subscribe("orders", "billing", filter=FILTER)
    by_name = "queue 'orders' has used subscription filters"
    return {"backup": by_name, "standby": by_name, "history": "subscription filters"} | OF_ALL_LOGS


def add_grant(client):
    client.create_user("billing", PASSWORD)
    client.grant("billing", ["receive"], "orders~billing")
    return OF_ALL_LOGS


@contextmanager
def with_tools(released, tmp_path):
    """Yields a client of a current node, and a function that returns the output of each tool that fails."""

    def failures():
        receipt = client.send("orders", b"x")
        commands = {
            "backup": ("backup", "create", tmp_path / "backup", "--no-users"),
            "standby": ("mirror", "orders", "--standby", "--once", "--to", west.url),
            "history": ("queue", "history", "orders", "--offset", receipt.offset),
            "archive": ("archive", tmp_path / "archive"),
        }
        tools = {name: ("-m", "raftq", *command) for name, command in commands.items()}
        tools["audit"] = ("-c", BEGIN_AUDIT)
        tools["archive reader"] = ("-c", READ_ARCHIVE, tmp_path / "current")
        status, output = run(CURRENT, "-m", "raftq", "archive", tmp_path / "current", "--url", url)
        assert status == 0, output
        results = {name: run(released, *tool, "--url", url) for name, tool in tools.items()}
        return {name: output for name, (status, output) in results.items() if status}

    with (
        Node(data=tmp_path / "east", groups=1, admin_password=PASSWORD, max_feature_level=AUTOMATIC_LEVEL) as east,
        Node(data=tmp_path / "west", groups=1, max_feature_level=AUTOMATIC_LEVEL) as west,
    ):
        url = as_user(east.url, "admin")
        with raftq.Client(url, timeout=WAIT_SECONDS) as client:
            client.create_queue("orders", partitions=1)
            assert client.status()["feature_level"] == AUTOMATIC_LEVEL
            yield client, failures


@pytest.mark.parametrize("opt_in", [add_filter, add_grant])
@pytest.mark.soak
def test_released_tools_work_until_an_opt_in_and_then_ask_for_an_upgrade(tree_of, tmp_path, opt_in):
    with with_tools(tree_of(SIXTH), tmp_path) as (client, failures):
        assert failures() == {}
        expected = opt_in(client)
        found = failures()
    assert found.keys() == expected.keys(), found
    for name, text in expected.items():
        assert text in found[name]
        assert "upgrade raftq" in found[name]


@pytest.mark.soak
def test_the_tools_of_level_7_work_with_both_on_current_nodes(tree_of, tmp_path):
    with with_tools(tree_of(SEVENTH), tmp_path) as (client, failures):
        add_filter(client)
        add_grant(client)
        assert failures() == {}


@pytest.mark.soak
def test_a_change_waits_for_a_rolling_upgrade_and_keeps_the_backlog(tree_of, tmp_path):
    released = tree_of(SEVENTH)
    with Nodes(tmp_path, 3) as nodes:
        for name in nodes.names:
            nodes.start(name, released)
        wait_for_level(nodes, 7)
        url = nodes.url
        with raftq.Client(url, timeout=WAIT_SECONDS) as client, with_backlog(url):
            client.create_queue("orders", partitions=2)
            client.subscribe("orders", "billing", filter=FILTER)
            client.send("orders", b"earlier", headers={"type": "order.us.paid"})
            for name in nodes.names:
                with pytest.raises(raftq.UnsupportedVersion, match="level 8"):
                    client.update_subscription("orders", "billing", filter={"type": "refund"})
                restart(nodes, name, CURRENT)
            wait_for_level(nodes, AUTOMATIC_LEVEL)
            client.update_subscription("orders", "billing", filter={"type": "refund"})
            status, output = run(released, "-c", SEND_AND_RECEIVE, url, url)
            assert (status, sorted(output.split())) == (0, ["earlier", "refund"])
            backup = ("backup", "create", tmp_path / "backup", "--no-users", "--url", url)
            assert "need a tool for feature level 8" in run(released, "-m", "raftq", *backup)[1]
        check_healthy(nodes)
