"""A file or folder that cannot be read is neither missing nor damaged."""

import asyncio
import errno
import os
from pathlib import Path

import pytest

pytest.importorskip("pyarrow", reason="needs the extra spark")

from raftq.spark.ledger import find_files
from raftq.spark.pipeline.recordings import export_files


@pytest.fixture
def root(tmp_path, monkeypatch):
    """An export, or a Parquet ledger, whose second folder cannot be listed."""
    root = tmp_path / "all.parquet"
    for day in 1, 2:
        folder = root / f"queue_name=q/date=2030-01-0{day}"
        folder.mkdir(parents=True)
        (folder / f"part-0-{day:020}-{day + 1:020}.parquet").write_bytes(b"1")

    def refusing(list_folder):
        def call(path):
            if Path(path) == folder:
                raise PermissionError(errno.EACCES, "Permission denied", str(path))
            return list_folder(path)

        return call

    with monkeypatch.context() as patch:
        for name in "listdir", "scandir":
            patch.setattr(os, name, refusing(getattr(os, name)))
        yield root


def test_an_export_with_an_unreadable_folder_is_not_shorter(root):
    with pytest.raises(PermissionError, match="2030-01-02"):
        export_files.exported_partitions(root, "q", export_files.ExportedQueue("id", 1, {}))


def test_a_ledger_with_an_unreadable_folder_is_not_shorter(root):
    with pytest.raises(PermissionError, match="2030-01-02"):
        find_files(root, [])


def test_an_io_error_is_no_damage_of_an_export(tmp_path, monkeypatch):
    def fail(*_, **__):
        raise OSError(errno.EIO, "Input/output error")

    monkeypatch.setattr(export_files.pq, "ParquetFile", fail)
    parts = [export_files.ExportedFile(0, 1, tmp_path / "part.parquet")]
    partition = export_files.ExportedPartition(("q", 0), range(1), parts)

    async def read():
        return [each async for each in partition.read(None, {("q", 0): 0})]

    with pytest.raises(OSError, match="Input/output"):
        asyncio.run(read())
