"""Subscriptions of release 0.4.0, with their backlogs, through a rolling upgrade."""

from subprocess import PIPE

import pytest
from compat_load import check_healthy, restart, wait_for_level
from compat_processes import CURRENT, FOURTH, Nodes, spawn, wait_for

import raftq
from raftq.limits import FEATURE_LEVEL

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(400)]

FIRST_RECEIVE = """
import sys, raftq
with raftq.Client(sys.argv[1]) as client:
    client.ack(client.receive("q", subscription="released", wait=30))
"""


def holders(client, name):
    return sum(name in each.subscriptions for each in client.describe_queue("q").partitions)


def test_they_become_whole_and_expire_for_the_whole_queue(tree_of, tmp_path):
    keys = [b"%d" % number for number in range(60)]
    with Nodes(tmp_path, 3) as nodes:
        for name in nodes.names:
            nodes.start(name, tree_of(FOURTH))
        wait_for_level(nodes, 4)
        with raftq.Client(nodes.url, timeout=90) as client:
            client.create_queue("q", partitions=6)
            client.send_many("q", keys, keys=keys)
            client.subscribe("q", "lasting", expires_after=3600)
            client.ack(client.receive("q", subscription="partial", wait=30))
            assert holders(client, "partial") < 6
            for name in nodes.names:
                restart(nodes, name, CURRENT)
                client.subscribe("q", name)
            wait_for_level(nodes, FEATURE_LEVEL)
            with spawn(tree_of(FOURTH), "-c", FIRST_RECEIVE, nodes.url, stdout=PIPE) as released:
                assert released.wait() == 0
            assert holders(client, "released") == 6
            client.subscribe("q", "brief", expires_after=1)
            client.subscribe("q", "partial")
            wait_for("the expiry", lambda: not holders(client, "brief"))
            depths = {k: v.depth for k, v in client.describe_queue("q").subscriptions.items()}
        whole = dict.fromkeys(["default", "lasting", *nodes.names], 60)
        assert depths == whole | {"partial": 59, "released": 59}
        check_healthy(nodes)
