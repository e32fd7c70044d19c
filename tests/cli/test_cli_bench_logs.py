"""The benchmarks of a log with indexed keys, on one real node."""

import pytest

from raftq.bench.brokers.ours import Raftq
from raftq.bench.cases import CASES
from raftq.bench.clusters import cluster
from raftq.env import loop

FIGURES = {"appends-1": "plain_share", "key-read": "length_factor", "key-memory": "bytes_per_key"}


@pytest.mark.cluster
def test_each_workload_reports_its_figure():
    async def measure():
        async with cluster(Raftq(nodes=1, groups=1)) as node:
            return {name: await CASES[name].sized(2_000).measure(node, 0.1) for name in FIGURES}

    for name, result in loop.run(measure()).items():
        assert result.measured.messages > 0
        assert FIGURES[name] in result.row()
