"""The benchmarks of logs, on one real node."""

import pytest

from raftq.base import batch
from raftq.base.env import loop
from raftq.bench.brokers.driver import cluster
from raftq.bench.brokers.raftq_client import Raftq
from raftq.bench.cases import CASES
from raftq.log.raft.entry import commands
from raftq.past.verify import entries_of, verify_logs

FIGURES = {"appends-1": "plain_share", "key-read": "length_factor", "key-memory": "bytes_per_key"}


@pytest.mark.cluster
def test_each_workload_reports_its_figure():
    async def measure():
        async with cluster(Raftq(nodes=1, groups=1)) as node:
            return {name: await CASES[name].sized(2_000).measure(node, 0.1) for name in FIGURES}

    for name, result in loop.run(measure()).items():
        assert result.measured.messages > 0
        assert FIGURES[name] in result.row()


@pytest.mark.cluster
def test_singles_are_sent_once_and_each_is_a_batch_and_an_entry(tmp_path):
    async def measure():
        async with cluster(Raftq(nodes=1, groups=1), tmp_path) as node:
            names = ("drain-singles", "drain-singles", "replay-singles")
            return [(await CASES[name].sized(100).measure(node, 0.05)).row() for name in names]

    rows = loop.run(measure())
    stored = [
        [batch.read_header(body).count for _, body in commands(found.entry) if bytes(100) in bytes(body)]
        for replica in verify_logs([tmp_path])[0]
        for found in entries_of(replica.directory)
    ]
    sent = [counts for counts in stored if counts]
    assert sent == [[1]] * len(sent)
    assert rows[2]["messages"] == rows[2]["passes"] * len(sent)
    for row in rows:
        assert row["messages"] >= row["passes"] * 100
        assert row["client_us_per_message"] > 0
        assert row["node_cpu_seconds_per_million"] > 0
