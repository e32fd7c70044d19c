"""The comparison of a mirror with its source finds each kind of difference."""

import asyncio

import pytest

from raftq.client.partitions import Columns
from raftq.embedded import Node
from raftq.federation.member_client import ClusterClient
from raftq.federation.mirrors.queue_mirror import Mirror, producer_name

audit = pytest.importorskip("raftq.spark.pipeline.mirror_audit", reason="needs the spark extra")


def test_a_faithful_mirror_matches_and_a_damaged_one_does_not(spark, tmp_path):
    async def copy(url):
        async with ClusterClient(url) as client:
            await client.create_queue("q")
            await client.send_many("q", [b"x"] * 50, keys=b"k", headers={"h": 1})
            await Mirror(client, client, "q", "copy").run(once=True)

    async def damage(url):
        async with ClusterClient(url) as client:
            await client.send_many("q", [b"y"] * 10)
            name = await producer_name(client, await client.queue_info("q"))
            writer = await client.writer(await client.queue_info("copy"), 0, name, min_sequence=53)
            writer.write(Columns([b"wrong"] * 2))
            await writer.flush()
            await client.send("copy", b"stranger")

    async def overflow(url):
        async with ClusterClient(url) as client:
            await client.update_queue("copy", max_messages=50, overflow="drop_oldest")
            # The last copy differs from its original, at which a mirror would stop.
            await Mirror(client, client, "q", "copy", allow_gaps=True).run(once=True)

    with Node(data=tmp_path) as node:
        side, reports = audit.Connection(node.url), []
        for step in (copy, damage, overflow):
            asyncio.run(step(node.url))
            reports.append(audit.audit_mirror(side, side, "q", "copy", spark=spark))
    assert reports == [
        audit.MirrorReport(matched=50),
        audit.MirrorReport(matched=50, missing=3, different=2, foreign=1, behind=5),
        audit.MirrorReport(matched=47, missing=3, different=2, foreign=1, undeliverable=8),
    ]
    assert [each.verdict for each in reports] == ["match", "mismatch", "mismatch"]


@pytest.mark.parametrize(
    ("runs", "released", "found", "verdict"),
    [
        ([], 0, {"behind": 10}, "behind"),
        ([], 10, {"unverified": 10}, "inconclusive"),
        ([range(2, 10)], 0, {"missing": 2}, "mismatch"),
        ([range(6), range(4, 10)], 0, {"duplicated": 2}, "mismatch"),
    ],
)
def test_missing_evidence_is_never_a_match(runs, released, found, verdict):
    assert audit.check_coverage(range(10), runs, released) == found
    assert audit.MirrorReport(**found).verdict == verdict


def test_copies_that_the_target_has_removed_are_not_missing():
    runs = [range(2), range(5, 8)]
    assert audit.check_coverage(range(10), runs, 0, holes=5) == {"unverified": 5}
    assert audit.check_coverage(range(10), runs, 0, holes=4) == {"unverified": 4, "behind": 1}


def test_a_copy_that_is_not_delivered_is_never_a_match():
    assert audit.MirrorReport(matched=1, undeliverable=9).verdict == "mismatch"
    assert audit.MirrorReport(expired=9).verdict == "inconclusive"


def test_gaps_that_are_older_than_the_mirror_are_not_missing():
    runs = [range(1), range(5, 7), range(8, 10)]
    assert audit.check_coverage(range(10), runs, 0, complete_from=5) == {"missing": 1}
    assert not audit.check_coverage(range(5), runs[:1], 0, complete_from=5)
