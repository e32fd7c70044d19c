"""Running clients of release 0.2.0 through an exact move between current clusters."""

import subprocess

import pytest
from compat_processes import HERE, WAIT_SECONDS, spawn, wait_for

import raftq
from raftq.embedded import Node

pytestmark = pytest.mark.cluster


def test_released_clients_follow_an_exact_move(second_release, tmp_path):
    with (
        Node(data=tmp_path / "east") as east,
        Node(data=tmp_path / "west") as west,
        raftq.FederatedClient(east.url, timeout=WAIT_SECONDS) as client,
    ):
        for name, node in (("east", east), ("west", west)):
            with raftq.Client(node.url) as direct:
                wait_for("level 3", lambda: direct.status()["feature_level"] >= 3)
            client.add_cluster(name, node.url)
        client.create_queue("jobs", clusters=["east"], visibility_timeout=600)
        client.create_queue("held", clusters=["east"], visibility_timeout=600)
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        with spawn(second_release, HERE / "compat_federated.py", east.url, **pipes) as released:
            seen = {}

            def ask(line):
                print(line, file=released.stdin, flush=True)
                return released.stdout.readline().strip()

            def progress(text, *_):
                step = text.rpartition(" ")[2]
                if step not in seen:
                    seen[step] = ask("status")

            def acknowledge(text, *_):
                if text.endswith("waiting for consumers"):
                    assert ask("ack") == "acknowledged"

            try:
                assert ask("send") == "east east 1"
                assert client.move_queue("jobs", "west", progress=progress).is_exact
                assert seen == {
                    "preparing": "copying",
                    "consumers": "copying",
                    "copying": "copying",
                    "switching": "switching",
                }
                assert ask("send") == "west west 2"
                assert f"has moved to cluster 'west' at {west.url}" in ask("direct")
                assert ask("hold") == "east"
                moved = client.move_queue("held", "west", progress=acknowledge)
                assert (moved, moved.is_exact) == (0, True)
            finally:
                released.kill()
