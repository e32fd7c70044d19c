"""The last release finishes its move that publishes the messages again, on current nodes."""

import pytest
from compat_processes import WAIT_SECONDS, run_script

import raftq
from raftq.embedded import Node

pytestmark = pytest.mark.cluster


def test_the_last_release_finishes_its_interrupted_merge(release, tmp_path):
    sent = [b"%d" % number for number in range(10)]
    with (
        Node(data=tmp_path / "east") as east,
        Node(data=tmp_path / "west") as west,
        raftq.FederatedClient(east.url, timeout=WAIT_SECONDS) as client,
    ):
        client.add_cluster("east", east.url)
        client.add_cluster("west", west.url)
        client.create_queue("q", clusters=["east", "west"])
        client.send_many("q", sent)
        run_script(release, "compat_moves.py", east.url, "switching")
        with pytest.raises(raftq.Busy, match=r"of raftq 0\.9\.0"):
            client.move_queue("q", "west")
        assert run_script(release, "compat_moves.py", east.url, "no phase").split() == ["False"]
        with raftq.FederatedClient(east.url, timeout=WAIT_SECONDS) as other:
            assert other.get_queue("q").clusters == ("west",)
            received = []
            while len(received) < len(sent):
                received += other.receive("q", max_messages=20, wait=WAIT_SECONDS) or pytest.fail("messages are lost")
            assert sorted(each.body for each in received) == sent
            assert other.describe_queue("q").ready == 0
