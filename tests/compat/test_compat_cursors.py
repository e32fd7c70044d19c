"""A reader asks for its own cursor, which a node of the last release refuses. It must work beside such a node."""

import pytest
from compat_load import check_healthy, is_serving, restart
from compat_processes import CURRENT, WAIT_SECONDS, Nodes, wait_for

import raftq

pytestmark = pytest.mark.cluster


def test_a_reader_continues_through_any_node_while_a_released_one_leads(release, tmp_path):
    def read_one(name):
        url = f"raftq://{nodes.listen[name]}"
        with raftq.Client(url, timeout=WAIT_SECONDS) as client, client.reader("log", cursor="mine") as reader:
            body = next(iter(reader)).body
            reader.commit()
            return body

    with Nodes(tmp_path, 3) as nodes:
        for name in nodes.names:
            nodes.start(name, release)
        wait_for("the nodes", lambda: all(is_serving(nodes, name) for name in nodes.names))
        with raftq.Client(nodes.url, timeout=WAIT_SECONDS) as client:
            client.create_queue("log", retain="log", partitions=2)
            client.send_many("log", [b"first", b"second", b"third"], keys=b"key")
        assert read_one("n1") == b"first"
        restart(nodes, "n1", CURRENT)  # The others take over its groups.
        assert read_one("n1") == b"second"
        assert read_one("n2") == b"third"
        check_healthy(nodes)
