"""Writes a salvaged log (`log/storage/salvage.py`) to a new directory, for `recover`.

A log that is damaged or has lost durable state cannot be continued in place. So what is left of it is written
with a new incarnation; the old directory is only read. The entries up to the snapshot, compacted or not, are
written as patches, unless the log can be replayed from its first entry. An interrupted copy starts over.
"""

from collections.abc import Iterable, Iterator
from contextlib import closing
from typing import Final

from raftq.base.env import Disk, Environment
from raftq.base.ids import NOBODY, Index, Term, WriteSeq
from raftq.base.limits import MIB, SEGMENT_BYTES_MAX
from raftq.broker.server.replicas.bodies import SalvagedBodies
from raftq.broker.server.replicas.manifest import clear
from raftq.log.raft import membership as memberships
from raftq.log.raft.entry import Buffer, Entry
from raftq.log.raft.ready import SnapshotMeta
from raftq.log.storage import small_file
from raftq.log.storage.append import AppendedState, Appender
from raftq.log.storage.entry_search import read_around_errors
from raftq.log.storage.horizon import HORIZON, Horizon
from raftq.log.storage.horizon import encode as encode_horizon
from raftq.log.storage.kept import format as kept_format
from raftq.log.storage.kept.salvage import write_files
from raftq.log.storage.patch import Patch, patch_name
from raftq.log.storage.patch import encode as encode_patch
from raftq.log.storage.recovery import MEMBERS
from raftq.log.storage.salvage import SalvagedLog
from raftq.log.storage.segment import segment_name
from raftq.log.storage.snapshots import encode_file, snapshot_name
from raftq.log.storage.unit import MARK, encode_reset

CHUNK_BYTES: Final = MIB
"""The entries of one unit or patch. Later damage makes a hole of no more than this."""


def copy_bytes(log: SalvagedLog, bodies: SalvagedBodies | None) -> int:
    """An upper bound on the size of the copy, without the batches that move to kept files. Raises: OSError."""
    size = sum(copy.size for index, copy in log.confirmed.items() if log.base.index < index <= log.last.index)
    if log.snapshot.index:
        size += log.snapshot_bytes()
    if bodies is not None:
        size += sum(file.size for file in bodies.kept_files)
    return size + size // 20  # For headers, index files and partly used blocks.


def copy_log(environment: Environment, log: SalvagedLog, target: str, *, incarnation: int) -> None:
    """Write the log and its snapshot to the directory `target`. Durable on return.

    Raises: Corrupted if the source has changed; OSError.
    """
    disk = environment.disk
    clear(disk, target)
    disk.make_directory(target)
    small_file.save(disk, f"{target}/{MEMBERS}", memberships.encode(log.first_membership))
    if log.snapshot.index:
        write_snapshot(disk, target, log.snapshot, log.snapshot_slices(), incarnation=incarnation)
    start = log.base._replace(membership=log.first_membership) if log.is_replayable else log.snapshot
    previous_chain = log.base.chain
    for chunk in _chunks(log, log.base.index, start.index):
        patch = Patch(previous_chain, tuple(chunk))
        path = f"{target}/{patch_name(patch.first, patch.last)}"
        _write_file(disk, path, encode_patch(patch, incarnation))
        previous_chain = chunk[-1].chain
    _write_segments(environment, log, target, start, Appender(incarnation=incarnation, boot=environment.boot))
    if start.index:
        reset_index = start.index if start.index > log.base.index else Index(0)
        # A term of 0 would make the next start look for entries below the base (`horizon.py`).
        term = Term(max(log.base.term, 1) if log.base.index else 0)
        horizon = Horizon(log.base._replace(term=term), reset_index, packed=())
        small_file.save(disk, f"{target}/{HORIZON}", encode_horizon(horizon))
    disk.sync_directory(target)


def write_snapshot(
    disk: Disk, directory: str, meta: SnapshotMeta, slices: Iterable[bytes], *, incarnation: int
) -> None:
    """Write a snapshot into a directory that is not in use yet. Raises: OSError."""
    path = f"{directory}/{snapshot_name(meta.index)}"
    _write_file(disk, path, encode_file(meta, slices, incarnation))


def store_kept_files(disk: Disk, log: SalvagedLog, bodies: SalvagedBodies, target: str) -> None:
    """Give `target`, which may be the log's own directory, the kept files that `bodies` needs.

    Durable on return, and safe to repeat after a crash. Raises: OSError.
    """
    if target != log.directory:
        for file in bodies.kept_files:
            name = kept_format.file_name(file.number)
            with closing(log.open_file(name)) as old:
                parts = (read_around_errors(old, at, MIB) for at in range(0, file.size, MIB))
                _write_file(disk, f"{target}/{name}", parts)
    highest = max(kept_format.number_of(name) or 0 for name in log.names)
    files = [*bodies.kept_files, *write_files(disk, target, highest + 1, bodies.moved())]
    disk.sync_directory(target)
    manifest = kept_format.KeptManifest(
        # After a 0, the node verifies the files and rewrites the damaged ones.
        complete_through=log.base.index if bodies.has_sound_files else Index(0),
        checksums={file.number: file.checksum for file in files},
    )
    small_file.save(disk, f"{target}/{kept_format.MANIFEST}", kept_format.encode_manifest(manifest))


def _write_file(disk: Disk, path: str, parts: Iterable[Buffer]) -> None:
    with closing(disk.open(path, create=True)) as file:
        position = 0
        for part in parts:
            file.write(position, (part,))
            position += len(part)
        file.sync_now()


def _chunks(log: SalvagedLog, after: Index, through: Index) -> Iterator[list[Entry]]:
    chunk: list[Entry] = []
    size = 0
    for _, entry in log.entries(after, through):
        chunk.append(entry)
        size += entry.size
        if size >= CHUNK_BYTES:
            yield chunk
            chunk, size = [], 0
    if chunk:
        yield chunk


def _write_segments(
    environment: Environment, log: SalvagedLog, target: str, start: SnapshotMeta, appender: Appender
) -> None:
    """Write a log that begins after `start`. Nothing reads it before all of it is synced."""

    def end_segment() -> None:
        if appender.file is not None:
            with closing(appender.file) as file:
                file.sync_now()
            appender.file = None

    def append(records: list[Buffer], last: SnapshotMeta | Entry) -> None:
        size = sum(map(len, records))
        if appender.file is None or not appender.fits(size):
            end_segment()
            sequence = appender.sequence + 1
            file = environment.disk.open(f"{target}/{segment_name(sequence)}", create=True)
            appender.begin(file, sequence=sequence, segment_bytes=SEGMENT_BYTES_MAX)
        commit_index = min(log.commit_index, last.index)
        write_seq = WriteSeq(appender.state.write_seq + bool(records))
        appender.append(
            records,
            size,
            flags=0 if records else MARK,
            records=len(records),
            synced_through=appender.number,
            commit_index=commit_index,
            commit_chain=log.chain(commit_index),
            state=AppendedState(write_seq, log.term, NOBODY, last.index, last.term, last.chain),
        )

    try:
        append([encode_reset(start)], start)
        for chunk in _chunks(log, start.index, log.last.index):
            append([entry.vectors[0] for entry in chunk], chunk[-1])
        append([], log.last)
        end_segment()
    finally:
        if appender.file is not None:
            appender.file.close()
