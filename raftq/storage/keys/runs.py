"""A run: an immutable file with the sorted (key hash, offset) rows of a range of offsets.

    name  keys-QUEUE-PARTITION-ARRIVAL-START-STOP-CHECKSUM-ROWS
    page  up to 255 rows of hash u64 | offset u64, big-endian | xxh3_64 of the rows

Only the last page is shorter. A page's checksum is seeded with its number and the name up to ROWS,
so it is valid in no other place.
"""

import re
from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Sequence
from contextlib import closing
from struct import Struct, unpack
from typing import Final, NamedTuple

from xxhash import xxh3_64_digest, xxh3_64_intdigest

from raftq.env import Disk, File
from raftq.ids import Partition, QueueId
from raftq.storage.kept.format import Key

ROW: Final = Struct(">QQ")
PAGE_ROWS: Final = 255
_CHECKSUM_BYTES: Final = 8
PAGE_BYTES: Final = PAGE_ROWS * ROW.size + _CHECKSUM_BYTES
_NAME: Final = re.compile("keys" + "-([0-9]+)" * 7)
_PLACE: Final = Struct("<7Q")
_GUESSES: Final = 5
_MERGED_PAGES: Final = 32
"""In one step."""


class Run(NamedTuple):
    """It has a row for every retained message with a key in [start, stop)."""

    queue: QueueId
    partition: Partition
    arrival: int
    start: int
    stop: int
    checksum: int
    """That of the batch at `stop` - 1."""
    rows: int

    @property
    def key(self) -> Key:
        return Key(self.queue, self.partition, self.arrival)

    @property
    def name(self) -> str:
        return "keys-" + "-".join(map(str, self))

    @property
    def pages(self) -> int:
        return -(-self.rows // PAGE_ROWS)

    def page_checksum(self, number: int, rows: bytes) -> bytes:
        return xxh3_64_digest(rows, xxh3_64_intdigest(_PLACE.pack(*self[:-1], number)))

    def encode(self, rows: Sequence[bytes], first_page: int = 0) -> bytes:
        pages = (b"".join(rows[at : at + PAGE_ROWS]) for at in range(0, len(rows), PAGE_ROWS))
        return b"".join([p + self.page_checksum(n, p) for n, p in enumerate(pages, first_page)])


class DamagedRun(Exception):
    """A run is missing or corrupted."""

    def __init__(self, run: Run) -> None:
        super().__init__(f"{run.name} is missing or corrupted")
        self.run = run


class _OpenRun:
    def __init__(self, run: Run, source: File | bytes) -> None:
        self._run, self._source = run, source

    def close(self) -> None:
        if not isinstance(self._source, bytes):
            self._source.close()

    def page(self, number: int) -> bytes:
        """Its verified rows."""
        source, position = self._source, number * PAGE_BYTES
        if isinstance(source, bytes):
            return source[position : position + PAGE_BYTES][:-_CHECKSUM_BYTES]
        try:
            data = source.read(position, PAGE_BYTES)
        except OSError as error:
            raise DamagedRun(self._run) from error
        rows = data[:-_CHECKSUM_BYTES]
        if data[-_CHECKSUM_BYTES:] != self._run.page_checksum(number, rows):
            raise DamagedRun(self._run)
        return rows

    def seek(self, key_hash: int, offset: int) -> tuple[int, bytes]:
        """The number and rows of a page in or next to which this row belongs.

        Hashes are uniform, so interpolation takes about two reads. Bisection bounds the other cases.
        """
        low, high, low_hash, high_hash, guesses = 0, self._run.pages, 0, 1 << 64, _GUESSES
        while True:
            number, guesses = (low + high) // 2, guesses - 1
            if guesses >= 0:
                number = low + (high - low) * (key_hash - low_hash) // (high_hash - low_hash + 1)
            page = self.page(number)
            first, last = ROW.unpack_from(page), ROW.unpack(page[-ROW.size :])
            if (key_hash, offset) < first and number > low:
                high, high_hash = number, first[0]
            elif (key_hash, offset) > last and number + 1 < high:
                low, low_hash = number + 1, last[0]
            else:
                return number, page


class RunFiles:
    """The runs in a replica's directory. No file stays open. Reads raise DamagedRun or OSError."""

    def __init__(self, disk: Disk, directory: str) -> None:
        self.disk, self._directory = disk, directory
        self._unwritten: dict[Run, bytes] = {}
        """The runs for which the disk had no room, until they are merged."""

    def path(self, run: Run) -> str:
        return f"{self._directory}/{run.name}"

    def stored(self) -> list[Run]:
        matches = map(_NAME.fullmatch, self.disk.names(self._directory))
        return [Run._make(map(int, each.groups())) for each in matches if each]

    def write(self, run: Run, rows: Sequence[bytes]) -> None:
        """It is not synced: a torn run is built again."""
        data = run.encode(rows)
        try:
            with closing(self.disk.open(self.path(run), create=True)) as file:
                file.write(0, (data,))
        except OSError:
            self.remove(run)
            self._unwritten[run] = data

    def remove(self, run: Run, suffix: str = "") -> None:
        self._unwritten.pop(run, None)
        try:
            self.disk.discard(self.path(run) + suffix)
        except OSError:
            return  # If it exists, the next start removes it.

    def _open(self, run: Run) -> "closing[_OpenRun]":
        try:
            return closing(
                _OpenRun(run, self._unwritten.get(run) or self.disk.open(self.path(run)))
            )
        except FileNotFoundError as error:
            raise DamagedRun(run) from error

    def _pages(self, run: Run, first: int, count: int = 1) -> bytes:
        with self._open(run) as opened:
            return b"".join(map(opened.page, range(first, min(first + count, run.pages))))

    def offsets(
        self, run: Run, key_hash: int, start: int, stop: int, *, reverse: bool
    ) -> Iterator[int]:
        """Those of the hash in [start, stop)."""
        if not run.rows:
            return
        with self._open(run) as opened:
            number, page = opened.seek(key_hash, stop if reverse else start)
        step = -1 if reverse else 1
        while True:
            low, high = (_position(page, ROW.pack(key_hash, each)) for each in (start, stop))
            yield from [offset for _, offset in ROW.iter_unpack(page[low:high])][::step]
            number += step
            if (low if reverse else high < len(page)) or not 0 <= number < run.pages:
                return
            page = self._pages(run, number)

    def merged(self, runs: Sequence[Run]) -> Iterator[list[bytes]]:
        """The rows of all runs, ascending, a step's worth at a time."""
        count = max(_MERGED_PAGES // len(runs), 1)
        unread = {run: 0 for run in runs if run.rows}
        buffers: dict[Run, list[bytes]] = {run: [] for run in unread}
        while unread:
            for run, page in list(unread.items()):
                if len(buffers[run]) < count * PAGE_ROWS:
                    data = self._pages(run, page, count)
                    buffers[run] += unpack("16s" * (len(data) // ROW.size), data)
                    unread[run] += count
                    if unread[run] >= run.pages:
                        del unread[run]
            bound = min([buffers[run][-1] for run in unread], default=b"\xff" * ROW.size)
            rows: list[bytes] = []
            for buffer in buffers.values():
                end = bisect_right(buffer, bound)
                rows += buffer[:end]
                del buffer[:end]
            yield sorted(rows)


def _position(page: bytes, row: bytes) -> int:
    """The bytes of the rows below `row`."""
    size = ROW.size
    return size * bisect_left(range(0, len(page), size), row, key=lambda at: page[at : at + size])
