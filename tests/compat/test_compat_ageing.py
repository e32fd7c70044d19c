"""A cluster of release 0.4.0 that has grown behind old messages shrinks after a rolling upgrade."""

from subprocess import PIPE

import pytest
from compat_aged import SMALL_FILES
from compat_load import check_healthy, restart, under_load, wait_for_level
from compat_processes import CURRENT, FOURTH, Nodes, spawn, wait_for

import raftq

pytestmark = pytest.mark.cluster

READ = """
import sys, raftq
with raftq.Client(sys.argv[1], timeout=60) as client:
    client.redrive("jobs")
    found = [*client.reader("events", follow=False), *client.receive("jobs", wait=30)]
    print(*[each.body.decode() for each in found])
"""


def run_jobs(client, count):
    for _ in range(count):
        client.send("jobs", bytes(4_000))
        client.ack(client.receive("jobs", wait=30))


def packs(root, node, index):
    """Whether a patch starts at or before that entry."""
    return any(int(path.name.split("-")[1]) <= index for path in root.glob(f"{node}/*/patch-*.log"))


@pytest.mark.soak
def test_packed_entries_go_and_old_messages_stay(tree_of, tmp_path):
    events = [str(number) for number in range(60)]
    with Nodes(tmp_path, 3, program=("-c", SMALL_FILES)) as nodes:
        for name in nodes.names:
            nodes.start(name, tree_of(FOURTH))
        wait_for_level(nodes, 4)
        with raftq.Client(nodes.url, timeout=90) as client:
            client.create_queue("jobs", audit_retention=0, compression="none")
            client.create_queue("events", retain="log", colocate_with="jobs")
            client.send("jobs", b"old")
            client.nack(client.receive("jobs", wait=30), reject=True)
            for event in events:
                client.send("events", event.encode())
                run_jobs(client, 3)
        for name in nodes.names:
            wait_for("packing", lambda name=name: packs(tmp_path, name, 200))
        with under_load(nodes.url) as progress:
            for name in nodes.names:
                assert not any(tmp_path.glob("*/*/kept"))
                restart(nodes, name, CURRENT)
                progress()
            wait_for("a copy on each node", lambda: len([*tmp_path.glob("*/*/kept")]) == 3)
            # Merged patches are deleted only when the release has passed their end.
            with raftq.Client(nodes.url, timeout=90) as client:
                run_jobs(client, 150)
            wait_for("the patches to go", lambda: not packs(tmp_path, "*", 400))
            progress()
        assert all(any((tmp_path / name).glob("*/*.kept")) for name in nodes.names)
        with spawn(tree_of(FOURTH), "-c", READ, nodes.url, stdout=PIPE) as released:
            assert released.communicate()[0].split() == [*events, "old"]
        check_healthy(nodes)
