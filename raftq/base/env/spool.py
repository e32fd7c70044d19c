"""A FIFO queue of byte strings that spills from memory into a temporary file, for what a reader must buffer."""

import os
import tempfile
import weakref
from collections import deque
from contextlib import suppress
from typing import NamedTuple

from raftq.base.limits import MIB

MEMORY_BYTES = 32 * MIB


class _SpilledRecord(NamedTuple):
    position: int
    length: int


class Spool:
    """A queue of records. Its nameless file is freed with it. Without a usable file, all stay in memory."""

    def __init__(self) -> None:
        self._records: deque[bytes | _SpilledRecord] = deque()
        self._total_bytes = 0
        self._file_bytes = 0
        self._descriptor: int | None = None

    def put(self, data: bytes) -> None:
        if not self._records:  # The memory and the file are free again.
            self._total_bytes = 0
            self._file_bytes = 0
        self._total_bytes += len(data)
        record: bytes | _SpilledRecord = data
        if self._total_bytes > MEMORY_BYTES:
            with suppress(OSError):  # The disk may be full or read-only.
                if os.pwrite(self._file(), data, self._file_bytes) == len(data):
                    record = _SpilledRecord(self._file_bytes, len(data))
                    self._file_bytes += len(data)
        self._records.append(record)

    def take(self) -> bytes:
        """Remove and return the oldest record. Raises: OSError, after which the record is still there."""
        record = self._records[0]
        if isinstance(record, _SpilledRecord):
            record = os.pread(self._file(), record.length, record.position)
        self._records.popleft()
        return record

    def _file(self) -> int:
        if self._descriptor is None:
            with tempfile.TemporaryFile(prefix="raftq-") as file:
                self._descriptor = os.dup(file.fileno())
            weakref.finalize(self, os.close, self._descriptor)
        return self._descriptor
