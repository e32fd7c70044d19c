"""Copies a simulated cluster's files to a real directory, and reads them there without a JVM."""

import asyncio

import pyarrow as pa

from raftq.past.files import Files
from raftq.past.lives import history
from raftq.spark.pipeline import blocks
from raftq.spark.pipeline.recordings.recording import RecordingCursor
from raftq.spark.pipeline.recordings.recording_sources import open_recording
from raftq.spark.run import audit_with
from raftq.spark.source import RaftqDataSource
from raftq.spark.table_schemas import arrow_schema, schema_of


def save(world, root):
    for node in world.names:
        disk = world.machines[node].disk
        for name in disk.paths():
            path = root / node / name
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(disk.contents(name))


def rows(root, table, columns, **options):
    schema = schema_of(table, columns)
    reader = RaftqDataSource({"path": str(root), "table": table, **options}).reader(schema)
    found = [each for partition in reader.partitions() for each in reader.read(partition)]
    table = pa.Table.from_batches(found, arrow_schema(schema))
    return sorted(zip(*table.to_pydict().values(), strict=True))


def exported(root, name="q"):
    """The offset, body and log time of each message, in the order in which an export gets them."""

    async def read():
        recording = open_recording(root, [name])
        cursor = RecordingCursor(recording, None)
        return [
            message
            for split in recording.splits
            async for window in cursor.read(split)
            for found in window.values()
            for block in found
            for message in zip(
                blocks.offsets_of(block), block["body"].to_pylist(), block["log_time"].to_pylist(), strict=True
            )
        ]

    return asyncio.run(read())


def life(root, offset, name="q"):
    events = asyncio.run(history(Files(root), name, offset))
    return [each for each in events if each.subscription != "idle"]


def audited(root):
    """The violations of all audits but `machine`, and the figures of `moves`."""
    audits = {each.name: each for each in audit_with(None, root, machine_entries_max=0).audits}
    found = [each for audit in audits.values() for each in audit.findings if not each.is_note]
    return found, audits["moves"].figures
