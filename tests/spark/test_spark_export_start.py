"""A first export of a queue whose settled messages were compacted behind a dead letter."""

from unittest.mock import patch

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
from raftq.spark.export_audit.audit_tasks import audit_export
from raftq.spark.pipeline import blocks
from raftq.spark.pipeline.export import export
from raftq.spark.pipeline.recordings.export_files import PartWriter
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


def test_a_first_export_of_a_cluster_has_the_dead_letter_and_a_later_one_fails_at_a_hole(world):
    async def read(resume, *, is_first):
        async with PipelineClient(URL, outside=world.client_environment) as client:
            recording = (await _open_cluster(client, Connection(URL), ["jobs"], None)).filtered()
            complete_from = {("jobs", 0): recording.kinds_in(("jobs", 0)).start} if is_first else {}
            cursor = RecordingCursor(recording, client, resume, complete_from=complete_from)
            found = [block async for window in cursor.read(*recording.splits) for block in window["jobs", 0]]
        return [offset for block in found for offset in blocks.offsets_of(block)], cursor

    offsets, cursor = finish(world, read({}, is_first=True))
    assert 1 < offsets[1] <= END - 3
    assert (offsets, cursor.skipped) == ([0, *range(offsets[1], END)], offsets[1] - 1)
    with pytest.raises(OffsetOutOfRange, match="offsets 1 to"):
        finish(world, read({("jobs", 0): 1}, is_first=False))


@pytest.mark.parametrize("is_interrupted", [False, True])
def test_a_first_export_of_directories_has_the_dead_letter(world, tmp_path, monkeypatch, is_interrupted):
    close = PartWriter.close

    def die_after_a_file(writer):
        close(writer)
        if writer.finished:
            raise InterruptedError

    run_backwards(monkeypatch)
    archive(world, store := MemoryStore())
    directories = save_both(world, store, tmp_path).directories
    root = tmp_path / "export"
    if is_interrupted:
        with patch.object(PartWriter, "close", die_after_a_file), pytest.raises(InterruptedError):
            export(directories, root)
        assert len(list(root.glob("queue_name=jobs/*/*.parquet"))) == 1
    report = export(directories, root)
    assert 0 < report.skipped < END - 3
    assert not report.warnings
    assert [row["offset"] for row in played(root)["jobs", 0]] == [0, *range(report.skipped + 1, END)]
    assert audit_export(root, directories).verdict == "passed"
    assert export(directories, root).messages == 0
    with pytest.raises(OffsetOutOfRange, match="offsets 1 to"):
        played(directories)
