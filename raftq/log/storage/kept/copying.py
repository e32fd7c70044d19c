"""Copies the live batches of old log entries to a kept file, so that those entries can be deleted.

Kept files store old messages outside the log. A message is live while a consumer may read it, or while its
queue retains it as history for audits. A batch is live if one of its messages is. Of a mostly dead batch,
only the live messages are copied (`splitting.py`).
A hole is a range of entries that this replica lost to corruption.

A copy first selects the entries that hold live batches, then reads only those, and then commits the file.
It is a generator, so the log may change between its steps. Each step yields its cost in bytes, by which the
caller throttles it, or 0 while it waits for the disk.

Rules:

1. Between steps, a copy remembers only offsets and entry indexes. A position in a file would go stale,
   because repair and compaction move entries to other files.
2. Batches come from entries that the log's hash chain has verified. A kept file has only checksums of
   its own, so it would make corrupted bytes look valid for ever.
3. The entry after a hole cannot be verified by the chain. Its batches are copied if their checksums
   hold and the log's batch index agrees, since they may be the last copy.
4. A copy that met a hole still lets the entries be deleted: the peers may have deleted theirs, so the
   hole might never be filled. But it is not recorded as complete. The replica then cannot lead until
   it has fetched the missing batches by offset (`log/host/repair/fetch_kept.py`).
"""

from collections.abc import Generator, Iterable, Iterator
from typing import Final, NamedTuple

from raftq.base import batch
from raftq.base.ids import Index, Offset
from raftq.errors import Corrupted, RaftqError
from raftq.log.raft.entry import COMMANDS, Command, Entry, command_count, commands
from raftq.log.storage.damage import LogDamage
from raftq.log.storage.file_reads import LogFiles, StoredBatch, check_batch, published_at
from raftq.log.storage.kept.kept_format import PlacementKey
from raftq.log.storage.kept.kept_store import CopiedEntries, KeptStore
from raftq.log.storage.kept.splitting import BatchSplitter, FindLive, LiveOffsets, ScanWidth
from raftq.log.storage.kept.writer import STEP_BYTES
from raftq.log.storage.patch_store import PatchStore
from raftq.log.storage.replay import LogContents

_STEP_ENTRIES: Final = 64
"""One step reads at most this many entries."""
_STEP_COMMANDS: Final = 96
"""It also reads only about this many commands, but whole entries."""
_STEP_COMMANDS_MAX: Final = 160
"""One step copies at most this many commands, in a millisecond or two. A larger entry takes several."""
_STEP_LOOKUPS: Final = 25
"""One step of the selection makes this many lookups."""
_RANGES_PER_LOOKUP: Final = 4
"""Finding this many live ranges costs as much as one more lookup."""
_STRIDE_BATCHES: Final = 64
"""The selection tries to mark the entries of this many live batches with one lookup."""
_STRIDE_ENTRIES_MAX: Final = 2 * _STRIDE_BATCHES
"""If those batches are spread over more entries, too many would be read in vain."""


class _IndexedBatch(NamedTuple):
    """A batch as the log's batch index knows it: offsets [start, stop), in the entry `entry`."""

    start: int
    stop: int
    entry: int


class _CopySelection:
    """The live offsets in the entries (after, through], and the entries that must be read for them."""

    def __init__(self, after: Index, through: Index) -> None:
        self.after = after
        self.through = through
        self.live: dict[PlacementKey, LiveOffsets] = {}
        """By partition. The key also tells apart the partition's times in this group."""
        self._first = after + 1
        self._is_marked = bytearray()
        """One byte for each entry from `_first` to the last marked one. A hole after that may be very long."""

    def mark(self, first: int, last: int) -> None:
        """Mark the entries `first` to `last`, as far as they belong to this copy."""
        low = max(first - self._first, 0)
        high = min(last, self.through) + 1 - self._first
        if low < high:
            self._is_marked += bytes(max(high - len(self._is_marked), 0))
            self._is_marked[low:high] = b"\1" * (high - low)

    def next_marked(self, start: int) -> Index | None:
        """The first marked entry from `start` on."""
        position = self._is_marked.find(1, max(start - self._first, 0))
        return None if position < 0 else Index(self._first + position)

    def end_of_marked(self, start: Index, count_max: int) -> Index:
        """The first unmarked entry from `start` on, but at most `start + count_max`."""
        low = start - self._first
        high = min(low + count_max, len(self._is_marked))
        unmarked = self._is_marked.find(0, low, high)
        return Index(self._first + (high if unmarked < 0 else unmarked))


class _EntryCommands(NamedTuple):
    """Consecutive commands of one entry."""

    entry: Entry
    commands: list[Command]


class _ReadStep(NamedTuple):
    """The entries that one step has read."""

    entries: list[Entry]
    met_hole: bool


class KeptBatchCopier:
    """Copies batches from one replica's log to its kept files."""

    def __init__(
        self, store: KeptStore, *, contents: LogContents, files: LogFiles, patches: PatchStore, damage: LogDamage
    ) -> None:
        self._store = store
        self._contents = contents
        self._files = files
        self._patches = patches
        self._damage = damage

    def copy(
        self, through: Index, partitions: Iterable[PlacementKey], find_live: FindLive
    ) -> Generator[int, None, bool]:
        """Copy the live batches of the entries up to `through`.

        Returns whether those entries may now be deleted. If not, the caller tries again later.

        Raises: OSError.
        """
        store = self._store
        contents = self._contents
        # The entries up to here are deleted, or have nothing left to copy.
        after = max(contents.base.index, store.complete_through)
        if through <= after:
            # An earlier copy covers these entries, but it may have failed to save the manifest.
            yield from store.save()
            return True
        resets_before = contents.resets  # A reset installs a snapshot.
        base_before = contents.base.index
        selection = _CopySelection(after, through)
        is_lossless = yield from self._select(selection, partitions, find_live)
        with store.writing() as writer:  # Leaving this block without a commit deletes the file.
            splitter = BatchSplitter(store, writer)
            try:
                for step in self._read(selection):
                    if step.met_hole:
                        is_lossless = False
                    yield from _add_live_batches(step.entries, selection.live, splitter)
            except Corrupted:
                # The corrupted entries become a hole. A repair may fill it before the next try, which
                # otherwise goes on without them (rule 4).
                return False
            if contents.resets != resets_before or contents.base.index != base_before:
                return False  # The log has a new start, which the selection does not describe.
            copied = CopiedEntries(after=after, through=through) if is_lossless else None
            yield from store.commit(writer, copied=copied)
        return True

    # --- Selecting ------------------------------------------------------------------------------

    def _select(
        self, selection: _CopySelection, partitions: Iterable[PlacementKey], find_live: FindLive
    ) -> Generator[int, None, bool]:
        """Fill in the selection, and return whether it has seen every batch.

        The batch index lacks the batches of a hole. So the selection may have missed some if there was
        a hole at any time: at its start, at its end, or one that opened and was repaired in between.
        """
        had_hole = self._has_hole(selection)
        repaired_before = self._patches.repaired_entries
        lookups = 0
        for key in partitions:
            for cost in self._select_partition(selection, key, find_live):
                lookups += cost
                if lookups >= _STEP_LOOKUPS:
                    lookups = 0
                    yield 1
        was_repaired = self._patches.repaired_entries != repaired_before
        return not (had_hole or was_repaired or self._has_hole(selection))

    def _has_hole(self, selection: _CopySelection) -> bool:
        holes = self._contents.entries.holes
        return any(hole.first <= selection.through and hole.last > selection.after for hole in holes)

    def _batch_from(self, key: PlacementKey, offset: int) -> _IndexedBatch | None:
        """The batch that holds `offset`, or else the next one."""
        batches = self._contents.batches
        located = batches.first_from(key.queue, key.partition, Offset(offset))
        # The index covers only the partition's latest move into the group (`arrival`). If that is not the
        # key's, the batch has the right offsets, but is from another time that the partition was here.
        if located is None or batches.arrival(key.queue, key.partition) != key.arrival:
            return None
        start, count, location = located
        entry = self._contents.entries.index_at(location.segment, location.position)
        assert entry is not None, "a batch is part of an entry"
        return _IndexedBatch(start=start, stop=start + count, entry=entry)

    def _select_partition(self, selection: _CopySelection, key: PlacementKey, find_live: FindLive) -> Iterator[int]:
        """Add one partition to the selection. It yields its work in lookups, to let the caller pause."""
        scan_stop = 0
        marked_to = 0
        width = ScanWidth()
        while True:
            next_batch = self._batch_from(key, scan_stop)
            if next_batch is None or next_batch.entry > selection.through:
                break
            scan_start = max(next_batch.start, scan_stop)
            scan_stop = scan_start + width.messages
            ranges = find_live(key, scan_start, scan_stop)
            width.adapt(len(ranges))
            selection.live.setdefault(key, LiveOffsets()).ranges += ranges
            yield 1 + len(ranges) // _RANGES_PER_LOOKUP
            for start, stop in ranges:
                if stop > marked_to:  # Otherwise it is in the same batch as an earlier range.
                    marked_to = yield from self._mark_entries(selection, key, start, stop)
        yield 1  # This counts the last lookup, so that many idle partitions take several steps too.

    def _mark_entries(
        self, selection: _CopySelection, key: PlacementKey, start: int, stop: int
    ) -> Generator[int, None, int]:
        """Mark the entries that hold offsets [start, stop), and a few others. It yields 1 for each lookup.

        Returns the offset after the last batch that it has marked.
        """
        while start < stop:
            first = self._batch_from(key, start)
            if first is None or first.start >= stop or first.entry > selection.through:
                break
            # A lookup for every batch would be slow. So this guesses that the next batches are as
            # large as the first, looks up one far ahead, and marks all entries up to that one.
            ahead = first.start + _STRIDE_BATCHES * (first.stop - first.start)
            last = self._batch_from(key, min(ahead, stop - 1))
            if last is None or last.entry - first.entry > _STRIDE_ENTRIES_MAX:
                last = first
            selection.mark(first.entry, last.entry)
            start = last.stop
            yield 1
        return start

    # --- Reading --------------------------------------------------------------------------------

    def _read(self, selection: _CopySelection) -> Iterator[_ReadStep]:
        """Read the marked entries, a step at a time. Raises: Corrupted."""
        first = selection.next_marked(0)
        step_bytes = STEP_BYTES
        while first is not None:
            step_entries: list[Entry] = []
            met_hole = False
            bytes_left = step_bytes
            entries_left = _STEP_ENTRIES
            while first is not None and bytes_left > 0 and entries_left > 0:
                stop = selection.end_of_marked(first, entries_left)
                # The locations end before any hole, so there are none if `first` itself is lost.
                locations = self._files.locations(first, stop, bytes_left)
                try:
                    entries = self._files.entries(first, locations)
                except Corrupted as error:
                    self._damage.suspect(first, stop, str(error))
                    raise
                follows_hole = self._contents.entries.is_lost(Index(first - 1))
                if follows_hole and not self._has_intact_batches(entries[:1], selection.live):
                    entries = entries[1:]  # Rule 3.
                step_entries += entries
                if follows_hole or not locations:
                    met_hole = True
                bytes_left -= sum([location.length for location in locations])
                # The read itself counts as one entry, so that a step over lost entries ends too.
                entries_left -= len(locations) + 1
                first = selection.next_marked(first + max(len(locations), 1))
            step_bytes = _next_step_bytes(step_entries)
            yield _ReadStep(step_entries, met_hole)

    def _has_intact_batches(self, entries: list[Entry], live: dict[PlacementKey, LiveOffsets]) -> bool:
        """Whether each live batch passes its checksum, and is where the batch index says."""
        try:
            for key, batches in live_batches(entries, live).items():
                for stored in batches:
                    start = stored.base_offset
                    check_batch(stored.data, start, stored.count)
                    claimed = _IndexedBatch(start=start, stop=start + stored.count, entry=stored.index)
                    if self._batch_from(key, start) != claimed:
                        return False
        except RaftqError:
            return False
        return True


def _next_step_bytes(entries: list[Entry]) -> int:
    """The bytes that the next step should read, if its commands are as large as those of `entries`."""
    count = sum(map(command_count, entries))
    if not count:
        return STEP_BYTES
    return min(sum([entry.size for entry in entries]) * _STEP_COMMANDS // count, STEP_BYTES)


def _add_live_batches(
    entries: list[Entry], live: dict[PlacementKey, LiveOffsets], splitter: BatchSplitter
) -> Iterator[int]:
    """Add the live batches of entries that were just read, in one step or more."""
    # The cost is at least 1, because 0 would mean a wait for the disk.
    cost = 1 + sum([entry.size for entry in entries])
    for parts in _in_steps(entries):
        batches_by_key = _live_batches_of(parts, live)
        yield cost
        cost = 1
        for key, batches in batches_by_key.items():
            yield from splitter.add_copied(key, batches, live[key])


def _in_steps(entries: list[Entry]) -> Iterator[list[_EntryCommands]]:
    """Divide the entries' commands into steps. There is at least one, because reading was work too."""
    parts: list[_EntryCommands] = []
    commands_left = _STEP_COMMANDS_MAX
    for entry in entries:
        remaining = commands(entry) if entry.kind == COMMANDS else []
        while remaining:
            if not commands_left:
                yield parts
                parts = []
                commands_left = _STEP_COMMANDS_MAX
            taken = remaining[:commands_left]
            del remaining[:commands_left]
            parts.append(_EntryCommands(entry, taken))
            commands_left -= len(taken)
    yield parts


def live_batches(entries: list[Entry], live: dict[PlacementKey, LiveOffsets]) -> dict[PlacementKey, list[StoredBatch]]:
    """Copy the published batches that have a live offset out of `entries`."""
    parts = [_EntryCommands(entry, commands(entry)) for entry in entries if entry.kind == COMMANDS]
    return _live_batches_of(parts, live)


def _live_batches_of(
    parts: list[_EntryCommands], live: dict[PlacementKey, LiveOffsets]
) -> dict[PlacementKey, list[StoredBatch]]:
    batches_by_key: dict[PlacementKey, list[StoredBatch]] = {}
    for part in parts:
        entry = part.entry
        for header, body in part.commands:
            # Only a publish has a batch. Its header, the stamp, has the batch's partition and offsets.
            is_publish = len(header) == batch.STAMP_BYTES and header[0] == batch.PUBLISH
            # Compaction replaces a settled body by its digest, which is shorter than any batch.
            if not is_publish or len(body) < batch.HEADER_BYTES:
                continue
            stamp = batch.read_stamp(header)
            # This runs for every batch, so `tuple.__new__` builds the key without a Python call.
            key = tuple.__new__(PlacementKey, (stamp.queue, stamp.partition, stamp.arrival))
            start = stamp.base_offset
            offsets = live.get(key)
            if offsets is not None and offsets.overlaps(start, start + stamp.count):
                log_time = published_at(stamp, entry.log_time)
                found = StoredBatch(start, stamp.count, entry.index, log_time, bytes(body))
                batches_by_key.setdefault(key, []).append(found)
    return batches_by_key
