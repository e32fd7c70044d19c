"""Subscriptions of release 0.4.0, with their backlogs, and conditional appends through a rolling upgrade."""

from contextlib import suppress
from subprocess import PIPE

import pytest
from compat_load import check_healthy, restart, wait_for_level
from compat_processes import CURRENT, FOURTH, Nodes, spawn, wait_for

import raftq
from raftq.base.limits import AUTOMATIC_LEVEL

pytestmark = pytest.mark.cluster

FIRST_RECEIVE = """
import sys, raftq
with raftq.Client(sys.argv[1]) as client:
    client.ack(client.receive("q", subscription="released", wait=30))
    client.send("keyed", b"released", key=b"k")
"""


def holders(client, name):
    return sum(name in each.subscriptions for each in client.describe_queue("q").partitions)


def check_conditions_are_never_ignored(client):
    """An older node refuses what a newer one checks."""
    end = client.describe_queue("log").partitions[0].next_offset
    with pytest.raises((raftq.Conflict, raftq.UnsupportedVersion)):
        client.append("log", [b"stale"], expected_offset=end - 1)
    with pytest.raises((raftq.Conflict, raftq.UnsupportedVersion)), client.transaction() as tx:
        tx.append("log", [b"stale"], expected_offset=end - 1)
    with pytest.raises((raftq.InvalidArgument, raftq.UnsupportedVersion)):
        client.append("log", [b"stale"], keys=[b"k"], expected_versions={b"k": None})
    with suppress(raftq.UnsupportedVersion):
        end += len(client.append("log", [b"current"], expected_offset=end))
    assert client.describe_queue("log").partitions[0].next_offset == end
    return end


def check_the_released_send_advanced(client, version):
    found = client.read_key("keyed", b"k")
    assert [each.body for each in found.messages] == [b"first", b"released"]
    with pytest.raises(raftq.Conflict) as refused:
        client.append("keyed", [b"stale"], keys=[b"k"], expected_versions={b"k": version})
    assert refused.value.versions == {b"k": found.version}


@pytest.mark.soak
def test_released_subscriptions_are_completed_and_expire_in_all_partitions(tree_of, tmp_path):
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
            client.create_queue("log", retain="log")
            client.send_many("log", keys, keys=keys)
            indexed = {"retain": "log", "index_keys": True, "colocate_with": "log"}
            for name in nodes.names:
                with pytest.raises(raftq.UnsupportedVersion):
                    client.create_queue("keyed", **indexed)
                check_conditions_are_never_ignored(client)
                restart(nodes, name, CURRENT)
                client.subscribe("q", name)
            wait_for_level(nodes, AUTOMATIC_LEVEL)
            end = check_conditions_are_never_ignored(client)
            assert client.append("log", [b"last"], expected_offset=end)[0].offset == end
            client.create_queue("keyed", **indexed)
            client.append("keyed", [b"first"], keys=[b"k"], expected_versions={b"k": None})
            version = client.read_key("keyed", b"k").version
            with spawn(tree_of(FOURTH), "-c", FIRST_RECEIVE, nodes.url, stdout=PIPE) as released:
                assert released.wait() == 0
            check_the_released_send_advanced(client, version)
            assert holders(client, "released") == 6
            client.subscribe("q", "brief", expires_after=1)
            client.subscribe("q", "partial")
            wait_for("the expiry", lambda: not holders(client, "brief"))
            depths = {k: v.depth for k, v in client.describe_queue("q").subscriptions.items()}
        whole = dict.fromkeys(["default", "lasting", *nodes.names], 60)
        assert depths == whole | {"partial": 59, "released": 59}
        check_healthy(nodes)
