"""Goal: in a cluster of both releases, each client keeps its own rules for missing subscriptions and deletions."""

from subprocess import PIPE

import pytest
from compat_load import wait_for_level
from compat_processes import CURRENT, LAST_LEVEL, WAIT_SECONDS, Nodes, spawn

import raftq

pytestmark = pytest.mark.cluster

RELEASED_PROGRAM = """
import sys, raftq
for number, url in enumerate(sys.argv[1:]):
    with raftq.Client(url, timeout=90) as client:
        name = f"released-{number}"
        client.create_queue(name, retain="log", partitions=4)
        client.send(name, b"x")
        assert client.receive(name, subscription="new", wait=30)
        client.unsubscribe(name, "new")
        client.purge_queue(name)
        client.delete_queue(name)
"""


def check_current_rules(client, name):
    client.create_queue(name, retain="log", partitions=4)
    client.send(name, b"x")
    with pytest.raises(raftq.InvalidArgument) as refused:
        client.receive(name, subscription="new")
    assert refused.value.reason == "no_subscription"
    client.subscribe(name, "new")
    with pytest.raises(raftq.QueueNotEmpty, match="1 unfinished message"):
        client.unsubscribe(name, "new")
    client.unsubscribe(name, "new", force=True)
    client.purge_queue(name)
    with pytest.raises(raftq.QueueNotEmpty, match="1 retained message"):
        client.delete_queue(name)
    client.delete_queue(name, force=True)


def test_each_client_keeps_its_rules_through_a_node_of_either_release(release, tmp_path):
    with Nodes(tmp_path, 3) as nodes:
        for name, tree in zip(nodes.names, (release, release, CURRENT), strict=True):
            nodes.start(name, tree)
        wait_for_level(nodes, LAST_LEVEL)
        urls = [f"raftq://{nodes.listen[name]}" for name in ("n1", "n3")]
        for number, url in enumerate(urls):
            with raftq.Client(url, timeout=WAIT_SECONDS) as client:
                check_current_rules(client, f"current-{number}")
        with spawn(release, "-c", RELEASED_PROGRAM, *urls, stderr=PIPE) as process:
            _, errors = process.communicate(timeout=WAIT_SECONDS)
        assert process.returncode == 0, errors
