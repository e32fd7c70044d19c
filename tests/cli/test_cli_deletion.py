"""Deleting a log from the command line, on a real node."""

import pytest

import raftq
from raftq.cli.queues import queue
from raftq.embedded import Node


@pytest.mark.parametrize("noun", ["queue", "federation"])
def test_a_terminal_is_asked_and_a_script_is_refused(run, tmp_path, monkeypatch, noun):
    def delete(*flags, answer="", name="events"):
        return run(noun, "delete", name, "--url", node.url, *flags, input=answer)

    with (
        Node(data=tmp_path) as node,
        node.client(timeout=60) as client,
        raftq.FederatedClient(node.url, timeout=60) as federation,
    ):
        federation.add_cluster("home", node.url)
        for name in "events", "forced", "plain":
            federation.create_queue(name, retain="until_settled" if name == "plain" else "log")
            client.send_many(name, [b"x"] * 12)
            client.purge_queue(name)
        refused = delete(answer="y\n").stderr
        assert "still holds 12 retained messages" in refused
        assert "force" in refused

        monkeypatch.setattr(queue, "can_ask", lambda: True)
        for flag in "--yes", "--json":
            assert "QueueNotEmpty" in delete(flag, answer="y\n").stderr
        for answer in "n\n", "\n", "":
            declined = delete(answer=answer)
            assert declined.exit_code != 0
            assert "would be deleted, read or not: 12" in declined.stderr
        assert delete(answer="y\n").exit_code == 0
        assert delete("--force", name="forced").exit_code == 0
        assert delete(name="plain").exit_code == 0
        assert client.list_queues() == []
