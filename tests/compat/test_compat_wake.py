"""Jobs that were delayed on release 0.7.0 can run now after a rolling upgrade, and not before."""

from contextlib import closing

import pytest
from compat_load import check_healthy, wait_for_level
from compat_processes import CURRENT, SEVENTH, WAIT_SECONDS, Nodes, wait_for
from compat_site import command, drain

import raftq
from raftq.errors import UnsupportedVersion
from raftq.jobs import Jobs

pytestmark = pytest.mark.cluster

RETRIES = 300


def upgrade(nodes, name):
    def is_serving():
        return sum(bool(group["leader"]) for group in nodes.status(name).get("groups", ())) == 2

    nodes.stop(name)
    nodes.start(name, CURRENT, "--groups", 1)
    wait_for(f"{name} to rejoin", is_serving)


def test_a_backlog_of_the_release_is_woken_after_a_rolling_upgrade(tree_of, tmp_path):
    with Nodes(tmp_path, 3) as nodes:
        for name in nodes.names:
            nodes.start(name, tree_of(SEVENTH), "--groups", 1)
        wait_for_level(nodes, 7)
        with (
            raftq.Client(nodes.url, timeout=WAIT_SECONDS) as client,
            closing(Jobs(nodes.url, timeout=WAIT_SECONDS)) as jobs,
        ):
            client.create_queue("default", ordering="key")  # Mixed priorities would raise the level.
            task = jobs.task(name="charge", key="{number}")(lambda number: number)
            scheduled = task.using(delay=3_600).enqueue(-1)
            bodies = [b'{"task": "charge", "args": [%d]}' % number for number in range(RETRIES)]
            client.send_many("default", bodies, keys=bodies)
            while client.describe_queue("default").ready:
                messages = client.receive("default", max_messages=100, wait=20)
                client.nack(messages, delay=3_600, reason="down")
            for name in nodes.names:
                with pytest.raises(UnsupportedVersion, match="needs feature level 8"):
                    scheduled.run_now()
                upgrade(nodes, name)
            wait_for_level(nodes, 8)
            [result] = command(nodes.url, "job", "run", "--queue", "default")
            assert (result["ready"], result["raised_groups"]) == (RETRIES, [1])
            assert drain(client, "default", RETRIES) == bodies
            assert scheduled.run_now()
            assert len(drain(client, "default", 1)) == 1
        check_healthy(nodes)
