"""`raftq worker --federation`, against real nodes. Moves and outages are in `tests/federation`."""

import signal
import subprocess
import sys

import pytest

import raftq
from raftq.embedded import Node

HANDLERS = """
import os

def plain(message):
    message.extend(60)
    os.write(1, f"{message.cluster} {type(message).__name__}\\n".encode())

async def awaited(message):
    await message.extend(60)
    os.write(1, f"{message.cluster} {type(message).__name__}\\n".encode())
"""


@pytest.mark.parametrize(
    ("arguments", "kind"),
    [("handlers:plain", "BlockingFederatedMessage"), ("handlers:awaited --processes 1", "FederatedMessage")],
)
def test_a_worker_consumes_every_part(tmp_path, arguments, kind):
    (tmp_path / "handlers.py").write_text(HANDLERS)
    with (
        Node(data=tmp_path / "east") as east,
        Node(data=tmp_path / "west") as west,
        raftq.FederatedClient(east.url) as client,
    ):
        client.add_cluster("east", east.url)
        client.add_cluster("west", west.url)
        client.create_queue("jobs", clusters=["east", "west"])
        client.send_many("jobs", [b"one", b"two"])
        line = f"-m raftq worker {arguments} --queue jobs --federation --url {east.url}"
        with subprocess.Popen(
            [sys.executable, *line.split()], cwd=tmp_path, stdout=subprocess.PIPE, text=True
        ) as worker:
            try:
                seen = {worker.stdout.readline().strip() for _ in range(2)}
            finally:
                worker.send_signal(signal.SIGTERM)
            assert worker.stdout.read().startswith("2 succeeded, 0 failed")
        assert seen == {f"east {kind}", f"west {kind}"}
        assert client.describe_queue("jobs").depth == 0


def test_cluster_options_need_a_federation():
    with pytest.raises(raftq.InvalidArgument, match="federation=True"):
        raftq.Worker(print, "jobs", cluster_options={"east": {"token": "secret"}})
