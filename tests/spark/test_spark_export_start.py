"""A first export of a queue whose settled messages were compacted behind a dead letter."""

import pytest

pytest.importorskip("pyspark", reason="pyspark is not installed")

from support.archive_workload import save_both
from support.archive_world import archive, finish, work
from support.recordings import played, run_backwards
from support.server_world import CLIENT_PORT, ServerCluster
from support.small_segments import SMALL

from raftq.errors import OffsetOutOfRange
from raftq.sim.backups.copy_sites import MemoryStore
from raftq.spark.cluster_connection import Connection, PipelineClient
from raftq.spark.pipeline import blocks
from raftq.spark.pipeline.export import export
from raftq.spark.pipeline.recordings.recording import RecordingCursor
from raftq.spark.pipeline.recordings.recording_sources import _open_cluster

URL = f"raftq://n1:{CLIENT_PORT}"
END = 44


@pytest.fixture
def world():
    async def reject(client):
        await client.send("jobs", b"old")
        await client.nack(await client.receive("jobs", wait=5), reject=True)

    with ServerCluster("n1", groups=1, tuning=SMALL) as world:
        work(world, 0, partitions=1, audit_retention=0)
        world.carry_out(reject)
        work(world, 40, size=4_000)
        world.run(60)
        world.carry_out(lambda client: client.send_many("jobs", [b"new"] * 3))
        yield world


def test_an_export_of_a_cluster_starts_after_the_hole_and_does_not_continue_across_it(world):
    async def read(resume):
        async with PipelineClient(URL, outside=world.client_environment) as client:
            recording = (await _open_cluster(client, Connection(URL), ["jobs"], None)).filtered()
            cursor = RecordingCursor(recording, client, resume, starts_complete=True)
            found = [block async for window in cursor.read(*recording.splits) for block in window["jobs", 0]]
        return [offset for block in found for offset in blocks.offsets_of(block)], cursor

    offsets, cursor = finish(world, read({}))
    assert 1 < offsets[0] <= END - 3
    assert (offsets, cursor.skipped, cursor.passed_over) == (list(range(offsets[0], END)), offsets[0], {"jobs": 1})
    with pytest.raises(OffsetOutOfRange, match="offsets 1 to"):
        finish(world, read({("jobs", 0): 1}))


def test_an_export_of_directories_has_no_gap_unless_that_is_allowed(world, tmp_path, monkeypatch):
    def offsets(root, **options):
        return [row["offset"] for row in played(root, **options)["jobs", 0]]

    run_backwards(monkeypatch)
    archive(world, store := MemoryStore())
    directories = save_both(world, store, tmp_path).directories
    report = export(directories, tmp_path / "complete")
    assert 1 < report.skipped <= END - 3
    assert offsets(tmp_path / "complete") == list(range(report.skipped, END))
    export(directories, tmp_path / "all", allow_gaps=True)
    assert offsets(tmp_path / "all", allow_gaps=True)[0] == 0
    with pytest.raises(OffsetOutOfRange, match="offsets 1 to"):
        played(directories)
