"""Nodes of release 0.5.0 tolerate the record that a cursor reads all partitions."""

import pytest
from compat_processes import Nodes, wait_for
from compat_site import command

import raftq
from raftq.embedded import Node

pytestmark = [pytest.mark.cluster, pytest.mark.soak]


def test_a_released_node_hides_the_record_and_takes_commits(tree_of, tmp_path):
    with Node(data=tmp_path / "current") as node, node.client() as client:
        client.create_queue("events", retain="log")
        client.send("events", b"event")
        with client.reader("events", partition="all", cursor="report") as reader:
            reader.commit()
        command(node.url, "backup", "create", tmp_path / "backup")
    with Nodes(tmp_path, 1) as nodes:
        nodes.start("n1", tree_of("6ac28c56"))
        wait_for("the released node", lambda: nodes.status("n1"))
        command(nodes.url, "backup", "restore", tmp_path / "backup")
        with raftq.Client(nodes.url) as client:
            assert client.cursors("events") == {"report": {0: 0}}
            with client.reader("events", partition="all", cursor="report", follow=False) as reader:
                assert [each.body for each in reader] == [b"event"]
                reader.commit()
            assert client.cursors("events") == {"report": {0: 1}}
            client.trim("events", before=1)
