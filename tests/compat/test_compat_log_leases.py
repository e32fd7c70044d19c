"""Log leases in a cluster that has a node of release 0.5.0."""

import asyncio
from functools import partial

import pytest
from compat_load import is_serving
from compat_processes import CURRENT, FIFTH, Nodes, wait_for

import raftq
from raftq.past.cluster import Cluster

pytestmark = [pytest.mark.soak, pytest.mark.cluster]


async def take(url, key):
    async with Cluster(url) as source:
        lease = source.lease("archive", hold_others=True, seconds=3_600, key=key)
        while not lease._granted or lease.problems:
            await lease.renew()


def test_a_released_node_is_reported_and_each_version_reads_the_others_file(tree_of, tmp_path):
    def start(**trees):
        for name, tree in trees.items():
            nodes.start(name, tree, "--max-feature-level", 5)
        for name in nodes.names:
            wait_for(name, partial(is_serving, nodes, name))

    with Nodes(tmp_path, 2) as nodes:
        start(n1=tree_of(FIFTH), n2=CURRENT)
        for key in (7, 8):
            asyncio.run(take(nodes.url, key))
        with raftq.Client(f"raftq://{nodes.listen['n1']}") as client:
            listed = client.cluster.log_leases()
            assert [lease["id"] for lease in listed["leases"]] == ["0-7", "0-8"]
            assert "upgrade" in listed["problems"]["n1"]
            result = client.cluster.end_log_leases("0-7")
            assert (len(result["ended"]), list(result["problems"])) == (1, ["n1"])
        for process in nodes.processes.values():
            process.kill()
            process.wait()
        start(n1=CURRENT, n2=tree_of(FIFTH))
        assert [len(nodes.status(name)["log_leases"]) for name in nodes.names] == [2, 1]
