"""Goal: what cannot run beside this release is refused with one sentence that says what to do."""

from subprocess import PIPE

import pytest
from compat_load import is_serving, restart, wait_for_level
from compat_processes import CURRENT, EIGHTH, LAST_LEVEL, SEVENTH, WAIT_SECONDS, Nodes, spawn, wait_for
from compat_site import drain

import raftq
from raftq.embedded import Node

pytestmark = pytest.mark.cluster

CONNECT = """
import sys, raftq
try:
    with raftq.Client(sys.argv[1], timeout=60) as client:
        client.list_queues()
except raftq.UnsupportedVersion as error:
    print(error)
"""


def check_refuses_to_start(nodes, name, remedy):
    nodes.stop(name)
    files = nodes.files(name)
    assert nodes.start(name, CURRENT).wait(WAIT_SECONDS) == 1
    assert remedy in nodes.log(name)
    assert "Traceback" not in nodes.log(name)
    assert nodes.files(name) == files


def test_a_node_beside_released_peers_at_a_lower_level_starts_once_that_is_raised(release, tmp_path):
    with Nodes(tmp_path, 3) as nodes:
        for name in nodes.names:
            nodes.start(name, release, "--max-feature-level", LAST_LEVEL - 1)
        wait_for_level(nodes, LAST_LEVEL - 1)
        check_refuses_to_start(nodes, "n3", f"raftq cluster raise-level {LAST_LEVEL}")

        for name in reversed(nodes.names):
            restart(nodes, name, release)
        with spawn(release, "-m", "raftq", "cluster", "raise-level", LAST_LEVEL, "--url", nodes.url) as command:
            assert command.wait(WAIT_SECONDS) == 0
        wait_for_level(nodes, LAST_LEVEL)
        restart(nodes, "n3", CURRENT)
        assert nodes.status("n3")["version"] == raftq.__version__


def test_a_released_node_refuses_a_newer_queue_option_and_still_carries_a_load(release, tmp_path):
    with Nodes(tmp_path, 1) as nodes:
        nodes.start("n1", release)
        wait_for_level(nodes, LAST_LEVEL)
        with raftq.Client(nodes.url, timeout=WAIT_SECONDS) as client:
            client.create_queue("old")
            for call, name in ((client.create_queue, "new"), (client.update_queue, "old")):
                for option in ("expires_after", "max_backoff"):
                    remedy = f"{option} needs feature level 10; leave it out, or upgrade every node"
                    with pytest.raises(raftq.UnsupportedVersion, match=remedy):
                        call(name, **{option: 300})
        load = ("bench", "load", "--url", nodes.url, "--backlog", 5, "--producers", 0, "--generators", 1)
        with spawn(CURRENT, "-m", "raftq", *load) as command:
            assert command.wait(WAIT_SECONDS) == 0


@pytest.mark.soak
def test_a_cluster_of_0_8_0_upgrades_with_a_stop_and_then_refuses_a_peer_of_that_release(tree_of, tmp_path):
    with Nodes(tmp_path, 3) as nodes:
        for name in nodes.names:
            nodes.start(name, tree_of(EIGHTH))
        with spawn(tree_of(EIGHTH), "-m", "raftq", "queue", "create", "q", "--url", nodes.url, "--timeout", 90) as old:
            assert old.wait(WAIT_SECONDS) == 0
        with pytest.raises(raftq.UnsupportedVersion, match=r"upgrade"), raftq.Client(nodes.url) as client:
            client.list_queues()
        check_refuses_to_start(nodes, "n1", "stop")

        for name in "n2", "n3":
            nodes.stop(name)
        for name in "n1", "n2":
            nodes.start(name, CURRENT)
        wait_for("the upgraded majority", lambda: is_serving(nodes, "n1") and is_serving(nodes, "n2"))
        nodes.start("n3", tree_of(EIGHTH))
        wait_for("the refusal", lambda: "upgrade raftq on that node" in nodes.log("n3"))
        with raftq.Client(f"raftq://{nodes.listen['n1']}", timeout=WAIT_SECONDS) as client:
            restart(nodes, "n3", CURRENT)
            client.send("q", b"after")
            assert drain(client, "q", 1) == [b"after"]
        wait_for_level(nodes, LAST_LEVEL)


def test_a_client_of_0_7_0_is_told_to_upgrade(tree_of, tmp_path):
    """The client of 0.8.0 has the handshake of 0.9.0, so no node can refuse it."""
    with Node(data=tmp_path) as node, spawn(tree_of(SEVENTH), "-c", CONNECT, node.url, stdout=PIPE) as old:
        output, _ = old.communicate(timeout=WAIT_SECONDS)
    assert output == "this client is too old for the cluster; upgrade it to raftq 0.9.0 or later\n"
