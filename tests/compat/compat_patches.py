"""A node whose log has patches of both kinds, repaired and packed, for the archives from release 0.4.0 on."""

import shutil
import tempfile
from pathlib import Path

from compat_processes import wait_for
from compat_site import command, settle

from raftq.embedded import Cluster

EVENTS = [b"event %04d" % number for number in range(40)]
PINNED = [b"pinned %d" % number for number in range(6)]


def _pack(client, group, data):
    """Leaves a few small messages among large ones that are settled."""
    client.create_queue("pinned")
    client.create_queue("settled", audit_retention=0, compression="none")
    for body in PINNED:
        client.send("pinned", body)
        client.send_many("settled", [bytes(100_000)] * 4)
        settle(client, "settled", 4)

    def is_packed():
        group.snapshotter.take_soon()
        group.log.roll_soon()
        client.send("settled", b"next entry")
        return is_only_in_a_patch(data, PINNED[3])

    wait_for("packing", is_packed)


def _corrupt(directory, text):
    [path] = [each for each in directory.glob("*.log") if text in each.read_bytes()]
    path.write_bytes(path.read_bytes().replace(text, text.upper()))


def fill(data):
    """The node is then recovered as a cluster of its own, so no peer can make up for a patch."""
    with tempfile.TemporaryDirectory() as directory:
        own = Path(directory) / "n1"
        with Cluster(3, data=directory, groups=1) as cluster, cluster.client(timeout=60) as client:

            def group(name="n1"):
                return cluster.nodes[name].server.host.groups[1]

            _pack(client, group(), own)
            client.create_queue("events", retain="log", compression="none")
            for body in EVENTS:
                client.send("events", body)
            last = max(group(name).applied_index for name in cluster.names)
            wait_for("n1 to catch up", lambda: group().applied_index >= last)
            cluster.stop_node("n1")
            _corrupt(own / "group-1", EVENTS[20])
            cluster.start_node("n1")
            wait_for("the repair", lambda: is_only_in_a_patch(own, EVENTS[20]))
            cluster.ready()
            url = cluster.url
        command(url, "cluster", "recover", "--data", own, "--all", "--yes")
        shutil.copytree(own, data)


def is_only_in_a_patch(data, body):
    try:
        names = [each.name for each in data.glob("group-1/*.log") if body in each.read_bytes()]
    except FileNotFoundError:  # Compaction is at work.
        return False
    return len(names) == 1 and names[0].startswith("patch-")
