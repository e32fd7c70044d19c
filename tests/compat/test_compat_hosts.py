"""A rolling upgrade from 0.7.0, whose planner disregards hosts, of four nodes on three hosts."""

import sys
import time

import pytest
from compat_processes import CURRENT, SEVENTH, WAIT_SECONDS, Nodes, wait_for
from compat_site import drain

import raftq
from raftq.base.limits import SECOND
from raftq.log.host.tuning import Tuning

pytestmark = [
    pytest.mark.cluster,
    pytest.mark.soak,
    pytest.mark.skipif(sys.platform != "linux", reason="needs several loopback addresses"),
]

BODIES = [b"%03d" % number for number in range(400)]


def test_replicas_leave_a_shared_host_only_after_the_last_upgrade(tree_of, tmp_path):
    def voters(name="n1"):
        return [group["voters"] for group in nodes.status(name).get("placement", ())]

    def is_serving(name):
        return [len(names or ()) for names in voters(name)] == [3] * 5

    def is_safe():
        found = voters()
        return found and all(names and names[1:] == ["n3", "n4"] for names in found)

    def upgrade(name):
        nodes.stop(name)
        nodes.start(name, CURRENT, "--max-feature-level", 7)
        wait_for(f"{name} to rejoin", lambda: is_serving(name))

    def placement():
        return [group["target"] for group in client.status()["placement"]]

    with Nodes(tmp_path, 4) as nodes:
        for number in (3, 4):
            nodes.members = nodes.members.replace(f"n{number}=127.0.0.1", f"n{number}=127.0.0.{number}")
        for name in nodes.names:
            nodes.start(name, tree_of(SEVENTH), "--groups", 4)
        wait_for("the cluster", lambda: all(map(is_serving, nodes.names)))
        with raftq.Client(nodes.url, timeout=WAIT_SECONDS) as client:
            client.create_queue("backlog", partitions=4)
            client.send_many("backlog", BODIES, keys=BODIES)
            before = placement()
            assert any({"n1", "n2"} < set(names) for names in before[1:])
            # The last node has no vote in the metadata group, so an upgraded one leads that.
            first = client.status()["placement"][0]["voters"]
            [last] = set(nodes.names) - set(first)
            for name in first:
                upgrade(name)
            time.sleep(Tuning().calm_micros / SECOND + 2)
            assert placement() == before
            upgrade(last)
            wait_for("the repair", is_safe)
            assert client.status()["feature_level"] == 7
            for name in ("n1", "n2"):
                nodes.processes[name].kill()
            assert sorted(drain(client, "backlog", len(BODIES))) == BODIES
