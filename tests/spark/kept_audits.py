"""Writes kept files, alters them, and audits them."""

import asyncio

from support.pieces import encode_piece
from support.server_world import SECOND

from raftq.log.host.tuning import Tuning
from raftq.log.storage import small_file
from raftq.log.storage.kept import format as formats
from raftq.log.storage.sizes import Sizes
from raftq.past.kept import open_kept, read_piece
from raftq.past.location import list_names

TUNING = Tuning(
    snapshot_entries=20,
    retention_us=SECOND,
    live_batches=20,
    sizes=Sizes(segment_bytes_first=32 * 1024, segment_bytes_max=32 * 1024),
)


async def churn(client, events):
    for event in events:
        await client.send("events", event)
        for name in "jobs", "other":
            await client.send(name, bytes(8_000))
            await client.ack(await client.receive(name, wait=5))
    await asyncio.sleep(5)


def violations(report):
    return [each for one in report.audits for each in one.findings if not each.is_note]


def rewrite_kept(directory, change):
    """Merge the kept files into one with valid checksums. `change` turns a piece's batches into new pieces'."""
    files = open_kept(directory, list_names(directory))
    pieces = []
    data = b""
    for old in (piece for file in files.files.values() for piece in file.pieces):
        for batches in filter(None, change(read_piece(directory, old).intact)):
            piece, encoded = encode_piece(old.key, batches, file=999, position=len(data))
            pieces.append(piece)
            data += encoded
    checksum, end = formats.encode_rows(pieces)
    for path in directory.glob("*.kept"):
        path.unlink()
    (directory / formats.file_name(999)).write_bytes(data + end)
    manifest = formats.encode_manifest(files.manifest._replace(checksums={999: checksum}))
    (directory / "kept").write_bytes(small_file.encode(manifest))
