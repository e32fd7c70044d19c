"""What `raftq replay --consumers` makes of flows and aborted jobs."""

import asyncio

import pytest

pytest.importorskip("pyspark", reason="pyspark is not installed")

from spark_incident_site import played

from raftq.base.limits import SECOND
from raftq.spark.analysis.history import read_history
from raftq.spark.pipeline.consumers import recorded_attempts
from raftq.spark.pipeline.replay import check_consumers


def test_flows_get_slots_only_if_they_are_named():
    for_all, _ = check_consumers(8)
    assert for_all.covers("shop-mails", "default")
    assert not for_all.covers("shop-raftq-flows", "default")
    named, _ = check_consumers({"shop-raftq-flows": 8})
    assert named.covers("shop-raftq-flows", "default")


def test_an_aborted_job_has_had_a_slot_until_its_abort(spark, tmp_path):
    async def abort(client, _machine):
        receipt = await client.send("jobs", b"x")
        running = await client.receive("jobs")
        await asyncio.sleep(20)
        await client.nack(running, delay=30, count=False)
        await client.cancel("jobs", [receipt], ready=True)

    def play(site):
        site.queue("jobs")
        site.spawn(abort)

    played(play, tmp_path, until=30)
    with read_history(spark, tmp_path, queues="jobs") as history:
        [block] = recorded_attempts.blocks_of(recorded_attempts._attempt_rows(history, 0)).collect()
    assert (block.handled, block.slots) == (1, 1)
    assert block.handling / SECOND == pytest.approx(20, abs=1)
