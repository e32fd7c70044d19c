"""Writes one kept file, which holds batches whose log entries are about to be deleted.

Batches are buffered for each partition, and written as *pieces*: ascending batches of one partition,
with a table that describes them. The methods are generators, which yield 0 while they wait for the disk
and 1 after a step of work.

Rules:

1. The file has a temporary name until it is synced, so a crash leaves no torn file under a real name.
2. A piece does not span the start of a piece in another file. Overlapping pieces make reads slower,
   and make retention by size count too few bytes.
3. A write never takes the last `reserve_bytes` of the disk. Consumers need them to acknowledge
   messages, without which a full disk would never empty.
"""

import errno
from collections.abc import Callable, Generator, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Final

from raftq.base.env import Disk, File
from raftq.base.limits import KIB, MIB
from raftq.log.storage.disk_wait import wait_for
from raftq.log.storage.file_reads import StoredBatch
from raftq.log.storage.kept.kept_format import (
    TABLE_ROW_BYTES,
    KeptFile,
    KeptPiece,
    PieceBuilder,
    PlacementKey,
    encode_rows,
    file_name,
)
from raftq.log.storage.small_file import TEMPORARY

PIECE_BATCHES: Final = 2_048
PIECE_BYTES: Final = 512 * KIB
STEP_BYTES: Final = 64 * KIB
"""The bytes to handle in one step. That is about a millisecond of work, if the batches are small."""

_BUFFER_BYTES: Final = 16 * MIB
"""Bounds the memory of all partitions' buffers together."""
_PIECE_COST_BYTES: Final = KIB
"""Each piece counts as this many more bytes of work, so that a step of tiny pieces ends too."""
_SYNC_BYTES: Final = MIB
"""The file is synced as it grows, because one long sync would delay the syncs of the logs."""


@dataclass(slots=True)
class SplitResidue:
    """The dead data that a file's writer should have dropped by splitting batches, but could not."""

    size: int = 0
    """The bytes that a plan's estimate would expect to free. It is too high for compressed batches."""
    dead_messages: int = 0
    """The dead messages in batches that could not be unpacked."""


class KeptWriter:
    """Collects batches into the pieces of one file. After an OSError, call `abandon`.

    `is_occupied(key, start, stop)` tells whether another file has a piece that starts in those offsets.
    """

    def __init__(
        self,
        disk: Disk,
        directory: str,
        number: int,
        *,
        reserve_bytes: int,
        is_occupied: Callable[[PlacementKey, int, int], bool],
    ) -> None:
        self._disk = disk
        self._directory = directory
        self._number = number
        self._path = f"{directory}/{file_name(number)}{TEMPORARY}"
        self._reserve_bytes = reserve_bytes
        self._is_occupied = is_occupied
        self._file: File | None = None
        self._pieces: list[KeptPiece] = []
        self._buffers: dict[PlacementKey, PieceBuilder] = {}
        """The batches of each partition's next piece."""
        self._memory_bytes = 0
        self._written_bytes = 0
        self._synced_bytes = 0
        self.added_bytes = 0
        self.residue = SplitResidue()

    def add(self, key: PlacementKey, batches: Iterable[StoredBatch]) -> Iterator[int]:
        buffer = self._buffers.get(key)
        for batch in batches:
            if buffer is not None and not self._continues_piece(key, buffer, batch):
                yield from self._flush([key])
                buffer = None
            if buffer is None:
                buffer = self._buffers[key] = PieceBuilder(key)
            buffer.add(batch)
            size = len(batch.data)
            self._memory_bytes += size + TABLE_ROW_BYTES
            self.added_bytes += size
        if self._memory_bytes > _BUFFER_BYTES:
            yield from self._flush(list(self._buffers))

    def _continues_piece(self, key: PlacementKey, buffer: PieceBuilder, batch: StoredBatch) -> bool:
        """Whether `batch` may join the buffered batches of its partition."""
        if batch.base_offset < buffer.stop:
            return False  # A piece must ascend, but a merge of overlapping pieces goes back.
        leaves_gap = batch.base_offset > buffer.stop
        if leaves_gap and self._is_occupied(key, buffer.stop, batch.base_offset):
            return False
        return buffer.batches < PIECE_BATCHES and buffer.size + len(batch.data) <= PIECE_BYTES

    def _flush(self, keys: list[PlacementKey]) -> Iterator[int]:
        """Write the buffer of each key as one piece."""
        work_bytes = 0
        for key in keys:
            buffer = self._buffers.pop(key)
            piece, data = buffer.encode(file=self._number, position=self._written_bytes)
            self._memory_bytes -= len(data)
            file = self._append(data)
            self._pieces.append(piece)
            if self._written_bytes - self._synced_bytes >= _SYNC_BYTES:
                self._synced_bytes = self._written_bytes
                yield from wait_for(file.sync)
                continue
            work_bytes += len(data) + _PIECE_COST_BYTES
            if work_bytes >= STEP_BYTES:
                work_bytes = 0
                yield 1

    def _append(self, data: bytes) -> File:
        """Append to the file, which the first call creates, and return it."""
        if self._disk.free_bytes() - len(data) < self._reserve_bytes:
            raise OSError(errno.ENOSPC, "the rest of the disk is reserved for acknowledgements")
        if self._file is None:
            self._file = self._disk.open(self._path, create=True)
        self._file.write(self._written_bytes, (data,))
        self._written_bytes += len(data)
        return self._file

    def finish(self) -> Generator[int, None, KeptFile]:
        """Write the rest, and make the file and its final name durable."""
        yield from self._flush(list(self._buffers))
        checksum, rows = encode_rows(self._pieces)
        file = self._append(rows)
        yield from wait_for(file.sync)
        self.close()
        final_path = self._path.removesuffix(TEMPORARY)
        self._disk.rename(self._path, final_path)
        self._path = final_path
        sync_directory = partial(self._disk.sync_directory, self._directory)
        yield from wait_for(partial(self._disk.in_background, sync_directory))
        return KeptFile(number=self._number, checksum=checksum, size=self._written_bytes, pieces=self._pieces)

    def close(self) -> None:
        if self._file is not None:
            self._file.close()
            self._file = None

    def abandon(self) -> None:
        """Close and delete the file."""
        self.close()
        with suppress(OSError):
            self._disk.discard(self._path)
