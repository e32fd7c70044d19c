"""A finding's command, pasted into a shell, predicts the waits of real workers and runs no real job."""

import pytest

pytest.importorskip("pyspark", reason="pyspark is not installed")

import raftq
from bench import replay_prediction as bench
from raftq.bench.brokers.driver import blocking_cluster
from raftq.bench.brokers.raftq_client import Raftq

TOLERANCE = 0.35
"""Half or twice the slots would be off by 50% or more."""
SLACK_SECONDS = 0.3
"""For a busy machine, which delays the replay and the worker by different amounts."""


def end_offsets(client, queue):
    return [partition.next_offset for partition in client.describe_queue(queue).partitions]


@pytest.mark.cluster
@pytest.mark.soak
@pytest.mark.parametrize("load", ["campaign", "hot-key"])
def test_the_command_of_a_finding_predicts_real_workers(load, spark, tmp_path):
    calls = bench.LOADS[load]()
    with (
        blocking_cluster(Raftq(nodes=1)) as production,
        blocking_cluster(Raftq(nodes=1)) as staging,
        raftq.Client(production.url) as real,
        raftq.Client(staging.url) as other,
    ):
        original = bench.real_waits(production.url, calls, bench.SLOTS, tmp_path)
        command = bench.printed_command(production.url, tmp_path / "it's an $archive", spark)

        unchanged = bench.pasted(command)
        assert unchanged.returncode == 2
        assert "replace TEST_CLUSTER_URL" in unchanged.stderr

        # The target has a real queue of the same name too.
        other.create_queue(bench.QUEUE)
        before = (real.list_queues(), end_offsets(real, bench.QUEUE))
        report = bench.replayed(command, staging.url)
        assert (real.list_queues(), end_offsets(real, bench.QUEUE)) == before
        assert not any(end_offsets(other, bench.QUEUE))
        assert {queue.name for queue in other.list_queues()} == {bench.QUEUE, *report["created"]}

        slots = report["subscriptions"][0]["replayed"]["slots"]
        achieved = bench.real_waits(production.url, calls, slots, tmp_path)

    result = bench.comparison(original, report, achieved)
    assert result["jobs"] == {"true": len(calls), "replayed": len(calls)}, result
    waits = result["wait_seconds"]
    for figure in ("mean", "p90"):
        error = abs(waits["predicted"][figure] - waits["achieved"][figure])
        assert error <= TOLERANCE * waits["achieved"][figure] + SLACK_SECONDS, result
    assert waits["predicted"]["mean"] < waits["original"]["mean"] / 2, result
