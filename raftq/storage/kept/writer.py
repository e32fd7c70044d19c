"""Writes one kept file. It has a temporary name until it is synced."""

import errno
from collections.abc import Callable, Generator, Iterable, Iterator
from contextlib import suppress
from functools import partial
from typing import Final

from raftq.env import Disk, File
from raftq.limits import KIB, MIB
from raftq.storage.kept.format import KeptFile, Key, Piece, encode_piece, encode_rows, file_name
from raftq.storage.reading import StoredBatch
from raftq.storage.small_file import TEMPORARY

PIECE_BATCHES: Final = 2_048
PIECE_BYTES: Final = 512 * KIB
STEP_BYTES: Final = 64 * KIB
"""About a millisecond of work, if the batches are small."""

_BUFFER_BYTES: Final = 16 * MIB
_BUFFERED_BATCH_BYTES: Final = 256
_SYNC_BYTES: Final = MIB
"""One long sync would delay those of the logs."""


def wait_for(begin: Callable[[Callable[[OSError | None], None]], None]) -> Iterator[int]:
    """Start an operation of the disk, and wait for it. Raises: OSError."""
    results: list[OSError | None] = []
    begin(results.append)
    while not results:
        yield 0
    if results[0] is not None:
        raise results[0]


class KeptWriter:
    """Collects batches into pieces. After an OSError, call `abandon`.

    `is_occupied` tells whether another file has a piece in a range of offsets, which a new one must not span.
    """

    def __init__(
        self,
        disk: Disk,
        directory: str,
        number: int,
        *,
        reserve_bytes: int,
        is_occupied: Callable[[Key, int, int], bool],
    ) -> None:
        self._disk = disk
        self._directory = directory
        self._number = number
        self._path = f"{directory}/{file_name(number)}{TEMPORARY}"
        self._reserve_bytes = reserve_bytes
        self._is_occupied = is_occupied
        self._file: File | None = None
        self._pieces: list[Piece] = []
        self._buffers: dict[Key, list[StoredBatch]] = {}
        self._sizes: dict[Key, int] = {}
        self._buffered = self._written = self._synced = 0
        self.added_bytes = 0

    def add(self, key: Key, batches: Iterable[StoredBatch]) -> Iterator[int]:
        for batch in batches:
            size = len(batch.data)
            if buffer := self._buffers.get(key):
                start, stop = buffer[-1].base_offset + buffer[-1].count, batch.base_offset
                is_apart = start > stop or (start < stop and self._is_occupied(key, start, stop))
                if (
                    is_apart
                    or len(buffer) >= PIECE_BATCHES
                    or self._sizes[key] + size > PIECE_BYTES
                ):
                    yield from self._flush([key])
            self._buffers.setdefault(key, []).append(batch)
            self._sizes[key] = self._sizes.get(key, 0) + size
            self._buffered += size + _BUFFERED_BATCH_BYTES
            self.added_bytes += size
        if self._buffered > _BUFFER_BYTES:
            yield from self._flush(list(self._buffers))

    def _flush(self, keys: list[Key]) -> Iterator[int]:
        work = 0
        for key in keys:
            batches = self._buffers.pop(key)
            self._buffered -= self._sizes.pop(key) + len(batches) * _BUFFERED_BATCH_BYTES
            piece, data = encode_piece(key, batches, file=self._number, position=self._written)
            file = self._write(data)
            self._pieces.append(piece)
            if self._written - self._synced >= _SYNC_BYTES:
                self._synced = self._written
                yield from wait_for(file.sync)
            elif (work := work + len(data) + KIB) >= STEP_BYTES:
                work = 0
                yield 1

    def _write(self, data: bytes) -> File:
        if self._disk.free_bytes() - len(data) < self._reserve_bytes:
            raise OSError(errno.ENOSPC, "the rest of the disk is reserved for acknowledgements")
        file = self._file = self._file or self._disk.open(self._path, create=True)
        file.write(self._written, (data,))
        self._written += len(data)
        return file

    def finish(self) -> Generator[int, None, KeptFile]:
        """Make the file and its name durable."""
        yield from self._flush(list(self._buffers))
        checksum, rows = encode_rows(self._pieces)
        yield from wait_for(self._write(rows).sync)
        self.close()
        disk, path = self._disk, self._path.removesuffix(TEMPORARY)
        disk.rename(self._path, path)
        self._path = path
        sync = partial(disk.sync_directory, self._directory)
        yield from wait_for(partial(disk.in_background, sync))
        return KeptFile(self._number, checksum, self._written, self._pieces)

    def close(self) -> None:
        if self._file is not None:
            self._file.close()
            self._file = None

    def abandon(self) -> None:
        self.close()
        with suppress(OSError):
            self._disk.discard(self._path)
