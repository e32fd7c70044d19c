"""Reads a running log's files: entries by index, and batches by partition and offset.

`GroupLog` reads through it, from segments and from patches (files of repaired or compacted entries).
Entries are verified by the log's hash chain, and batches by their checksum. Data that fails raises
`Corrupted` and is never served; after a read error, that is an `UnreadableEntry`. Items that are close together in a
file share one read.
"""

from bisect import bisect_left
from collections import OrderedDict, deque
from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import groupby
from operator import attrgetter
from struct import Struct
from typing import Final, NamedTuple

import msgspec
from xxhash import xxh3_64_intdigest

from raftq.base import batch
from raftq.base.batch import HEADER_BYTES
from raftq.base.env import Disk, File
from raftq.base.ids import Index, Micros, Offset, PartitionNumber, QueueId
from raftq.base.limits import KIB
from raftq.errors import Corrupted, RaftqError
from raftq.log.raft.entry import COMMANDS, ENTRY_HEADER_BYTES, HEADER, Buffer, Entry, commands, is_whole, parse, verify
from raftq.log.storage.append import Appender
from raftq.log.storage.batch_index import FoundRun
from raftq.log.storage.index import PATCH, FileLocation
from raftq.log.storage.replay import LogContents
from raftq.log.storage.segment import segment_name
from raftq.log.storage.snapshots import SnapshotStore

OPEN_FILES: Final = 8
"""Open segments and patches per group. Small, because a node may have many groups."""

GAP_BYTES: Final = 4 * KIB
"""Items up to this far apart share a read, which spans unit headers and entry tables."""

SPAN_BYTES: Final = 256 * KIB
"""The longest read, unless a single item is longer. It is verified while still in the CPU's cache."""

_COPIED_BYTES: Final = KIB
"""Up to this size, a copy of a batch costs less than a view."""

_INDEX_AND_TIME: Final = Struct("<8xQ8xq")
"""Reads these two fields of an entry's header."""
_COUNT_AND_CHECKSUM: Final = Struct("<8xI108xQ")
"""Reads these two fields of a batch's header."""
assert _COUNT_AND_CHECKSUM.size == HEADER_BYTES
_CHECKED: Final = slice(HEADER_BYTES - 8)  # All but the checksum.
_PAYLOAD: Final = slice(HEADER_BYTES, None)

UNREADABLE_RUN_MAX: Final = 64
"""The most entries that one search finds unreadable. A disk that fails every read must not be read to its end."""

PROVED_CHAINS: Final = 8
"""Verified chain values to remember: one per sequential reader, such as a catch-up or repair."""


class UnreadableEntry(Corrupted):
    """A file of the log cannot be read at present. Its bytes may be intact."""


def is_read_error(error: BaseException) -> bool:
    """Whether this error, or its cause, says that a file exists but could not be read."""
    cause = error.__cause__ if isinstance(error, Corrupted) else error
    return isinstance(cause, OSError) and not isinstance(cause, FileNotFoundError)


class InvalidEntries(NamedTuple):
    """A run of entries that cannot be served."""

    first: Index
    last: Index
    read_error: str | None
    """Why they cannot be read, or None if they are corrupted."""


class StoredBatch(msgspec.Struct, frozen=True, gc=False):
    """One publish as it was stored; `data` is the untouched batch.

    A response may need thousands, and a named tuple would cost three times as much to make.
    """

    base_offset: Offset
    count: int
    index: Index
    log_time: Micros
    """When it was published. For a batch copied from another group, that is before its entry's time."""
    data: Buffer

    def single(self, offset: int, data: Buffer) -> "StoredBatch":
        """Its message at `offset`, which `data` holds as a batch of its own."""
        return StoredBatch(Offset(offset), 1, self.index, self.log_time, data)

    def copied(self) -> "StoredBatch":
        """The same batch, which no longer keeps the whole buffer of its read in memory."""
        return msgspec.structs.replace(self, data=bytes(self.data))


def _read_stops(positions: Sequence[int], lengths: Sequence[int]) -> Iterator[int]:
    """Where each read ends that is needed to fetch these ascending items of one file."""
    stop, limit = 0, 0
    for position, length in zip(positions, lengths, strict=True):
        end = position + length
        if end > limit or position - stop > GAP_BYTES:
            if stop:
                yield stop
            limit = position + SPAN_BYTES
        stop = end
    yield stop


class LogFiles:
    """The files of a log, opened when they are read."""

    def __init__(self, disk: Disk, directory: str, contents: LogContents, snapshots: SnapshotStore) -> None:
        self._disk = disk
        self._snapshots = snapshots
        self._directory = directory
        self._contents = contents
        self._open: OrderedDict[int, File] = OrderedDict()
        self._current = 0
        self._proved: deque[bytes] = deque(maxlen=PROVED_CHAINS)
        """The last chain value of each recent read, which a sequential reader needs next."""
        self.patch_names: dict[int, str] = {}
        """The names of the patch files in use, by file number."""
        contents.entries.on_patch_unused = self._forget_patch

    def _forget_patch(self, number: int) -> None:
        """Close an unused patch. An open descriptor would keep the file's disk space after it is deleted."""
        self.close_file(number)
        del self.patch_names[number]
        self._contents.batches.ever_held.pop(number, None)

    def current(self, appender: Appender) -> None:
        """Register the segment being written, which stays open until the next roll."""
        assert appender.file is not None
        self._current = appender.sequence
        self._open[appender.sequence] = appender.file
        self._close_some()

    def file(self, segment: int) -> File:
        file = self._open.get(segment)
        if file is None:
            # Patches are numbered from `PATCH` on, in place of a segment's number.
            name = segment_name(segment) if segment < PATCH else self.patch_names.get(segment)
            if name is None:
                raise FileNotFoundError("the patch is no longer in use")
            file = self._disk.open(f"{self._directory}/{name}")
            self._open[segment] = file
            self._close_some()
        else:
            self._open.move_to_end(segment)
        return file

    def _close_some(self) -> None:
        while len(self._open) > OPEN_FILES:
            self.close_file(next(segment for segment in self._open if segment != self._current))

    def close_file(self, segment: int) -> None:
        """Close a segment or patch, if it is open."""
        file = self._open.pop(segment, None)
        if file is not None:
            file.close()

    def close(self) -> None:
        for file in self._open.values():
            file.close()
        self._open.clear()

    def read(self, segment: int, start: int, stop: int) -> bytes:
        """The unverified bytes [start, stop) of a segment or patch. Raises: Corrupted."""
        try:
            data = self.file(segment).read(start, stop - start)
        except OSError as error:
            if segment != self._current:
                self.close_file(segment)  # The descriptor may be what has gone bad.
            kind = UnreadableEntry if is_read_error(error) else Corrupted
            name = self.patch_names.get(segment, f"segment {segment}")
            raise kind(f"{name} cannot be read at {start}: {error}") from error
        if len(data) != stop - start:
            raise Corrupted(f"segment {segment} ends at {start + len(data)}, not at {stop}")
        return data

    # --- Entries ------------------------------------------------------------------------------

    def _header(self, index: Index) -> tuple[int, ...] | None:
        location = self._contents.entries.location(index)
        if location is None:
            return None
        start = location.position
        fields = HEADER.unpack(self.read(location.segment, start, start + ENTRY_HEADER_BYTES))
        if fields[5] != index:
            raise Corrupted(f"segment {location.segment} holds no entry {index} at {start}")
        return fields

    def head(self, index: Index) -> tuple[FileLocation, bytes]:
        """An entry's location, and its unverified bytes up to the first body.

        Raises: Corrupted.
        """
        location, fields = self._contents.entries.location(index), self._header(index)
        if location is None or fields is None:
            raise Corrupted(f"entry {index} was lost to corruption")
        length = ENTRY_HEADER_BYTES + 8 * fields[8] + fields[9]
        if length > location.length:
            raise Corrupted(f"the command headers of entry {index} are longer than the entry")
        return location, self.read(location.segment, location.position, location.position + length)

    def _stated_chain(self, index: Index) -> bytes | None:
        """The unverified chain value at `index`, from its entry if that is stored."""
        # `base` is the entry before the first stored one.
        base, snapshot = self._contents.base, self._snapshots.newest
        if index == base.index:
            return base.chain
        fields = self._header(index)
        if fields is not None:
            return bytes(fields[10])
        if snapshot is not None and index == snapshot.index:
            return snapshot.chain
        return self._contents.known_chains.get(index)

    def chain(self, index: Index) -> bytes | None:
        """The verified chain value at `index`; None if the entry is not stored or is lost.

        Raises: Corrupted. Peers rely on this value, so an unverified one is never returned.
        """
        stated = self._stated_chain(index)
        if stated in self._proved:
            return stated
        if not self.is_sound(index):
            raise Corrupted(f"entry {index} breaks the chain")
        return stated

    def log_time(self, index: Index) -> Micros | None:
        base = self._contents.base
        if index == base.index:
            return base.log_time
        fields = self._header(index)
        return None if fields is None else Micros(fields[7])

    def locations(self, start: Index, stop: Index, max_bytes: int) -> list[FileLocation]:
        """Locate entries [start, stop), up to any hole or `max_bytes`, which the first may exceed."""
        locations: list[FileLocation] = []
        size = 0
        for index in range(start, stop):
            location = self._contents.entries.location(Index(index))
            if location is None:
                break
            size += location.length
            if locations and size > max_bytes:
                break
            locations.append(location)
        return locations

    def entries(self, start: Index, locations: Sequence[FileLocation]) -> list[Entry]:
        """Read the entries from `start` on. The first is unverified if its predecessor is lost.

        Raises: Corrupted.
        """
        if not locations:
            return []
        previous = self._stated_chain(Index(start - 1))
        found: list[Entry] = []
        for segment, in_file in groupby(locations, attrgetter("segment")):
            _, positions, lengths = zip(*in_file, strict=True)
            stops, stop = _read_stops(positions, lengths), 0
            for index, position in enumerate(positions, start + len(found)):
                if position >= stop:
                    first, stop = position, next(stops)
                    view = memoryview(self.read(segment, first, stop))
                entry = parse(view, position - first)
                if previous is not None and not verify(entry, previous):
                    raise Corrupted(f"entry {index} in segment {segment} breaks the chain")
                if entry.index != index:
                    raise Corrupted(f"segment {segment} holds no entry {index}")
                found.append(entry)
                previous = entry.chain
        self._proved.append(found[-1].chain)
        return found

    def entry(self, index: Index) -> Entry | None:
        """Read one entry without verifying it; None if it is not stored or is lost.

        Raises: Corrupted.
        """
        location = self._contents.entries.location(index)
        if location is None:
            return None
        start = location.position
        entry = parse(memoryview(self.read(location.segment, start, start + location.length)))
        if entry.index != index:
            raise Corrupted(f"segment {location.segment} holds no entry {index} at {start}")
        return entry

    def is_sound(self, index: Index) -> bool:
        """False if an entry is unreadable, or does not follow from its predecessor's chain."""
        try:
            entry = self.entry(index)
            previous = self._stated_chain(Index(index - 1))
        except Corrupted:
            return False
        return entry is None or previous is None or verify(entry, previous)

    def unsound_around(self, start: Index, stop: Index) -> InvalidEntries | None:
        """The first run of corrupted or unreadable entries in or just before [start, stop).

        A corrupted chain value also makes the next entry fail, so the run includes both.
        """
        entries = self._contents.entries
        for first in map(Index, range(max(entries.first_index, start - 1), stop)):
            try:
                if self._is_corrupted(first):
                    break
            except UnreadableEntry as error:
                return InvalidEntries(first, self._last_unreadable(first, stop), str(error))
        else:
            return None
        last = first
        with suppress(UnreadableEntry):
            while first > entries.first_index and self._is_corrupted(Index(first - 1)):
                first = Index(first - 1)
        with suppress(UnreadableEntry):
            while last < entries.last_index and self._is_corrupted(Index(last + 1)):
                last = Index(last + 1)
        return InvalidEntries(first, last, None)

    def _is_corrupted(self, index: Index) -> bool:
        """Whether an entry is invalid, as far as its predecessor can be read. Raises: UnreadableEntry."""
        try:
            entry = self.entry(index)
        except UnreadableEntry:
            raise
        except Corrupted:
            return True
        try:
            previous = self._stated_chain(Index(index - 1))
        except UnreadableEntry:
            return False
        except Corrupted:
            return True
        return entry is not None and previous is not None and not verify(entry, previous)

    def _last_unreadable(self, first: Index, stop: Index) -> Index:
        """The end of the run of unreadable entries from `first` on, below `stop`."""
        last = first
        while last + 1 < min(stop, first + UNREADABLE_RUN_MAX) and self.is_unreadable(Index(last + 1)):
            last = Index(last + 1)
        return last

    def is_unreadable(self, index: Index) -> bool:
        """Whether an entry is stored, but reading it fails."""
        try:
            self.entry(index)
        except Corrupted as error:
            return isinstance(error, UnreadableEntry)
        return False

    # --- Batches ------------------------------------------------------------------------------

    def batches(self, run: FoundRun) -> list[StoredBatch]:
        """Read and verify a run of batches.

        A response may have thousands, so the loop calls no Python function for a batch. Each was valid
        when it was stored, so a matching checksum also proves the fields of its header.

        Raises: Corrupted.
        """
        file, bases, counts, positions, lengths = run
        entries = self._contents.entries.containing(file, positions)
        stops, stop, known = _read_stops(positions, lengths), 0, 0
        entry_fields, batch_fields = _INDEX_AND_TIME.unpack_from, _COUNT_AND_CHECKSUM.unpack_from
        found = []
        for base, count, position, length, (index, entry_at) in zip(
            bases, counts, positions, lengths, entries, strict=True
        ):
            if position >= stop:
                start = entry_at if position - entry_at <= GAP_BYTES else position
                span = self.read(file, start, stop := next(stops))
            if index != known:
                if entry_at >= start:
                    known, log_time = entry_fields(span, entry_at - start)
                else:
                    header = self.read(file, entry_at, entry_at + ENTRY_HEADER_BYTES)
                    known, log_time = entry_fields(header)
                if known != index:
                    raise Corrupted(f"segment {file} holds no entry {index} at {entry_at}")
            at = position - start
            data = (span if length <= _COPIED_BYTES else memoryview(span))[at : at + length]
            checksum = xxh3_64_intdigest(data[_PAYLOAD], xxh3_64_intdigest(data[_CHECKED]))
            if length < HEADER_BYTES or batch_fields(data) != (count, checksum):
                check_batch(data, Offset(base), count)  # Raises, with the reason.
            found.append(StoredBatch(base, count, index, log_time, data))  # type: ignore[arg-type]
        for first, last in self._contents.entries.holes:  # The ranges that are lost to corruption.
            at = bisect_left(found, first, key=attrgetter("index"))
            if at < len(found) and found[at].index <= last:
                raise Corrupted(f"entry {found[at].index} was lost to corruption")
        return found


def check_batch(data: Buffer, base_offset: Offset, count: int) -> None:
    try:
        header = batch.verify_checksum(data)
    except RaftqError as error:
        # The batch was valid when it was stored, so any error now is corruption.
        raise Corrupted(str(error)) from error
    if header.count != count:
        raise Corrupted(f"the batch at offset {base_offset} has {header.count} messages")


def batches_in(
    entries: Sequence[Entry], queue: QueueId, partition: PartitionNumber, start: Offset, stop: Offset, arrival: int = 0
) -> Iterator[StoredBatch]:
    """Yield a partition's batches that overlap [start, stop), from entries in memory.

    Only those count that have this `arrival`, a number that rises with each move into the group.

    Entries with compacted bodies are skipped; newly written ones have all their bodies.
    """
    for entry in entries:
        if entry.kind != COMMANDS or not is_whole(entry):
            continue
        for header, body in commands(entry):
            if not body or len(header) != batch.STAMP_BYTES or header[0] != batch.PUBLISH:
                continue
            stamp = batch.read_stamp(header)  # The batch's partition and offsets.
            if (stamp.queue, stamp.partition, stamp.arrival) == (queue, partition, arrival) and (
                stamp.base_offset < stop and stamp.base_offset + stamp.count > start
            ):
                log_time = published_at(stamp, entry.log_time)
                yield StoredBatch(stamp.base_offset, stamp.count, entry.index, log_time, body)


def published_at(stamp: batch.Stamp, entry_time: Micros) -> Micros:
    """The log time of a batch's publish, given that of its entry in this log."""
    return Micros(min(stamp.appended_at, entry_time)) if stamp.is_imported else entry_time
