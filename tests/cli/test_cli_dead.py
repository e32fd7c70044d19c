"""`raftq dead` against a real node: it holds one message at a time, however many it shows."""

import json
import subprocess
import sys

import pytest

from raftq.base.limits import MIB
from raftq.embedded import Node

pytestmark = pytest.mark.cluster

COUNT = 48
MEASURED = """
import atexit, sys, tracemalloc
import raftq.cli
from raftq.cli.registry import preload
preload(sys.argv[1:])
tracemalloc.start()
atexit.register(lambda: print(tracemalloc.get_traced_memory()[1], file=sys.stderr))
raftq.cli.main()
"""


@pytest.fixture(scope="module")
def url(tmp_path_factory):
    """A node with dead letters of 1 MiB. Those of the queue "zstd" are compressed, so that all fit in one page."""
    with Node(data=tmp_path_factory.mktemp("dead")) as node, node.client(timeout=60) as client:
        for name, options in ("plain", {}), ("zstd", {"compression": "zstd"}):
            client.create_queue(name, partitions=2, **options)
            for _ in range(COUNT):
                client.send(name, b"x" * MIB)
            while client.describe_queue(name).depth:
                client.nack(client.receive(name, max_messages=COUNT, wait=1), reject=True)
        yield node.url


@pytest.mark.parametrize("queue", ["plain", "zstd"])
@pytest.mark.parametrize(
    ("command", "other_lines"), [("list", 2), ("list --json", 0), ("peek --json --limit 1000", 0)], ids=str
)
def test_large_dead_letters_are_not_held_together(url, queue, command, other_lines):
    arguments = ["dead", *command.split(), queue, "--url", url]
    done = subprocess.run([sys.executable, "-c", MEASURED, *arguments], capture_output=True, timeout=120, check=True)
    assert len(done.stdout.splitlines()) == COUNT + other_lines
    assert int(done.stderr) < COUNT // 2 * MIB


def test_a_limit_counts_across_pages(url, run):
    lines = run("dead", "list", "plain", "--limit", 5, "--json", "--url", url).stdout.splitlines()
    assert len({(row["partition"], row["offset"]) for row in map(json.loads, lines)}) == len(lines) == 5
