"""Log compaction on one replica: removes truncated entries and the bodies of settled messages from the disk.

`log/host/snapshots/retention.py` drives it. `release` removes the entries up to the truncation point, which a
command in the log sets. In the rest, `passes` *packs* each file of which at least half is dead: bodies that
are settled and old enough. Packing rewrites the entries into *patches* (files that overlay a range of the
log) with digests instead of those bodies, so the hash chain still verifies, and deletes the file. Before a
truncation goes past messages that are still needed, they are copied to other files (`kept/`).

Rules

1. Nothing above `bound` is compacted. Those entries may be applied again from the older snapshot if
   the newer one is corrupted, or sent to a peer after a snapshot that is in flight, or kept for a
   tool that is reading the files (a log lease). The one exception is `release_past_hole`.
2. The patches are made durable first, then the file that records what was deleted (`horizon.py`), and then
   the segment is deleted. A crash in between leaves an extra file, which `sweep` deletes.
3. The active segment and the one before it are kept, so that term and vote come from writes known to
   be synced. A reset's segment may go as soon as a later one has such a write (`resets.py`).
4. A file with a hole is not packed, and no file that could fill a hole is deleted. All others
   are, because a replica may need their space to fill the hole.
5. A pass is a generator. It yields the bytes read or examined in each step, and 0 while it waits
   for the disk. It stops if the log is reset.
6. Once a partition has moved into this group again, all batches with an earlier placement number (`arrival`)
   are dead. The new batches were appended after the earlier departure was committed.
"""

from bisect import bisect_left
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import suppress
from typing import Final, NamedTuple, Protocol

from raftq.base.env import Disk
from raftq.base.ids import Index, Offset, PartitionNumber, QueueId, Term
from raftq.base.limits import KIB, MIB
from raftq.errors import Corrupted
from raftq.log.raft.entry import Entry, without_bodies
from raftq.log.raft.ready import SnapshotMeta
from raftq.log.storage import horizon as horizons
from raftq.log.storage.append import Appender
from raftq.log.storage.batch_index import BatchIndex, BatchRun, arrival_of, stamped
from raftq.log.storage.damage import LogDamage
from raftq.log.storage.horizon import Horizon, Packed
from raftq.log.storage.index import PATCH, Hole
from raftq.log.storage.patch import Patch, patch_name, range_of
from raftq.log.storage.patch_index import indexed_patch_name
from raftq.log.storage.patches import PatchStore
from raftq.log.storage.reading import LogFiles
from raftq.log.storage.replay import LogContents
from raftq.log.storage.resets import KeepingReset
from raftq.log.storage.segment import index_name, is_segment, read_segment_header, segment_name, sequence_of
from raftq.log.storage.snapshots import SnapshotStore

READ_BYTES: Final = 512 * KIB
"""The bytes of entries to read, examine and hash in one step: a few milliseconds of work."""

REWRITE_BYTES: Final = 4 * MIB
"""The target size of a patch, which keeps writes short and memory use low."""

SCAN_MESSAGES: Final = 5_000
SCAN_PARTS: Final = 2_000
"""The messages per call of a `DeadRangeFinder`, and the calls and results per step."""
_MESSAGES_PER_PART: Final = 10
_PARTS_PER_RANGE: Final = 10
"""A range that is found counts this many times, so that a step among scattered dead letters is short too."""

SMALL_PATCH_BYTES: Final = 256 * KIB
MERGED_PATCHES_MIN: Final = 8
"""This many adjacent small patches are merged into one."""

_BEGIN: Final = Index(0)
_END: Final = Index(1 << 62)


class DeadRangeFinder(Protocol):
    """Returns the ranges in [start, stop) whose bodies are dead: ascending, adjacent ones merged.

    `last` is the last entry of the file that holds them, so they are at least as old as it.
    """

    def __call__(
        self, queue: QueueId, partition: PartitionNumber, start: Offset, stop: Offset, last: Index, /
    ) -> Sequence[tuple[int, int]]: ...


class _EntryFile(NamedTuple):
    """A segment or patch, and the range of its live entries."""

    number: int
    first: Index
    last: Index


class BlockedBytes(NamedTuple):
    """Dead bytes that rules 1 and 3 keep from being compacted, and what would lift those rules."""

    dead_bytes: int = 0
    needs_snapshot: bool = False
    needs_roll: bool = False


class WriterProgress(Protocol):
    """The part of `LogWriter` that compaction reads."""

    @property
    def synced_segment(self) -> int:
        """The newest segment with a synced write; 0 if not known yet."""
        ...

    @property
    def marked_segment(self) -> int:
        """The newest segment with a unit that a restart would know to be synced; 0 if not known yet."""
        ...


class Compaction:
    """Deletes and rewrites the files of one replica's log."""

    def __init__(
        self,
        disk: Disk,
        directory: str,
        *,
        appender: Appender,
        contents: LogContents,
        files: LogFiles,
        patches: PatchStore,
        snapshots: SnapshotStore,
        damage: LogDamage,
        writing: WriterProgress,
    ) -> None:
        self._disk = disk
        self._directory = directory
        self._appender = appender
        self._contents = contents
        self._files = files
        self._patches = patches
        self._snapshots = snapshots
        self._damage = damage
        self._writing = writing
        self._is_saving = self._is_patching = False
        self.closed = False
        self.truncated_segments = 0

    @property
    def bound(self) -> Index:
        """The highest index that may be compacted; see rule 1.

        Entries before an installed snapshot are never applied here, so they qualify too.
        """
        return max(self._snapshots.bound, self._contents.reset_index)

    @property
    def is_busy(self) -> bool:
        """Whether the horizon or a patch is being written."""
        return self._is_saving or self._is_patching

    @property
    def base(self) -> SnapshotMeta:
        """The entry before the first stored one."""
        return self._contents.base

    # --- Truncated entries --------------------------------------------------------------------

    def can_begin_before(self, base: Index) -> bool:
        return self._contents.starts_at_reset and self._contents.base.index > base

    def begin_before(self, base: SnapshotMeta) -> None:
        """Extend a log that starts at an installed snapshot back to `base`."""
        contents = self._contents
        if self.can_begin_before(base.index) and not self.is_busy:
            contents.begin_before(base)
            self._save(self._horizon(), lambda: None)
            with suppress(OSError):  # Repair lists the patches again.
                self._patches.load()

    def record_reset(self) -> None:
        """Name the last reset in the horizon if it has kept the log. Offline readers depend on that."""
        contents = self._contents
        named = 0 if contents.horizon is None else contents.horizon.reset_index
        if contents.keeping_resets and named < contents.reset_index and not self.is_busy:
            self._save(self._horizon(), lambda: None)

    def _horizon(self) -> Horizon:
        """The horizon that describes the log now."""
        contents = self._contents
        is_fetching = contents.reset_index > contents.base.index
        return Horizon(
            contents.base,
            contents.reset_index if is_fetching else Index(0),
            () if contents.horizon is None else contents.horizon.packed,
        )

    def release(self, through: Index, chain: bytes) -> bool:
        """Remove the truncated entries up to `through`; False if that is not possible now."""
        return through <= self.bound and self._release(through, chain)

    def release_past_hole(self, snapshot: SnapshotMeta) -> bool:
        """Remove the entries up to a snapshot, even the only one, because a hole keeps them from being replayed."""
        leased_after = self._snapshots.held_after
        is_leased = leased_after is not None and leased_after < snapshot.index
        return not is_leased and self._release(snapshot.index, snapshot.chain)

    def _release(self, through: Index, chain: bytes) -> bool:
        contents = self._contents
        if through > contents.entries.last_index:
            return False  # Its write is still queued, and `chain` fits no earlier entry.
        if self.is_busy or through <= contents.base.index:
            return False
        base = self._base_at(through, chain)
        first_kept = self._first_kept_segment(Index(through + 1))
        if self._would_expose_replaced(through, first_kept):
            return False
        horizon = self._horizon().with_base(base)
        if first_kept:
            before = max((s for s in self._sequences() if s < first_kept), default=0)
            # This marks all segments up to `before` as deleted.
            end = Packed(before, 0, 0, Index(1), Index(0))
            kept = [item for item in horizon.packed if item.sequence >= first_kept]
            packed = (end, *kept) if before else tuple(kept)
            horizon = Horizon(horizon.base, horizon.reset_index, packed)

        def saved() -> None:
            if through > contents.base.index:
                contents.drop_through(base)
            self.sweep()

        self._save(horizon, saved)
        return True

    def _would_expose_replaced(self, through: Index, first_kept: int) -> bool:
        """Whether a truncation must wait a moment, until it can delete the segment of a reset that it passes.

        Version 0.8.0 ignores a reset below the base, and would read a deposed leader's entries beyond it.
        """
        entries = self._contents.entries
        for reset in self._contents.keeping_resets:
            if reset.index <= through < reset.old_end and first_kept <= reset.segment:
                indexes = entries.indexes_of(reset.segment)
                if indexes is not None and indexes[1] <= through:
                    return True
        return False

    def _base_at(self, through: Index, chain: bytes) -> SnapshotMeta:
        contents = self._contents
        try:
            log_time = self._files.log_time(through)
        except Corrupted:
            log_time = None
        # A lost entry's term is unknown, but must not be stored as 0 (rule 6 in `horizon.py`).
        term = contents.entries.term(through) or max(contents.base.term, Term(1))
        return SnapshotMeta(
            through, term, chain, contents.base.log_time if log_time is None else log_time, contents.base.membership
        )

    def _first_kept_segment(self, first: Index) -> int:
        """The oldest segment needed for the entries from `first` on; 0 if none may be deleted."""
        contents, sealed = self._contents, self._sealed()
        if first > contents.entries.last_index or not sealed:
            return 0
        unconfirmed = [location.segment for index, location in contents.unconfirmed().items() if index >= first]
        always_kept = sealed[-1]  # Rule 3.
        if any(reset.index < first for reset in contents.keeping_resets):
            always_kept = max(always_kept, self._writing.marked_segment)
        segment = min(contents.entries.order(first)[0], always_kept, *unconfirmed)
        if segment not in contents.gone:
            return segment
        # The entries are in patches, so nothing is needed from before the segments that those replace.
        packed = () if contents.horizon is None else contents.horizon.packed
        for item in packed:
            if item.continues_segment < segment <= item.sequence:
                return item.continues_segment + 1
        return 0

    def _sealed(self) -> list[int]:
        """The segments that hold entries and are older than the newest with a synced write."""
        newest, gone = self._writing.synced_segment, self._contents.gone
        runs = self._contents.entries.runs()
        return [segment for _, segment in runs if segment < newest and segment not in gone]

    def _sequences(self) -> list[int]:
        """The sequences of all existing and packed segments, ascending."""
        horizon = self._contents.horizon
        packed = [] if horizon is None else [item.sequence for item in horizon.packed]
        return sorted({*packed, *self._existing_segments()})

    def _existing_segments(self) -> list[int]:
        names = self._disk.names(self._directory)
        return [sequence_of(name) or 0 for name in names if is_segment(name)]

    def end_of_file(self, first: Index) -> Index | None:
        """The last entry of the segment, patch or hole that has `first`; None if that is not written."""
        entries = self._contents.entries
        if not entries.first_index <= first <= entries.last_index:
            return None
        others = [part for part in (*entries.holes, *entries.patched()) if part.last >= first]
        if others and min(others).first <= first:
            return min(others).last
        in_segment = entries.indexes_of(entries.order(first)[0])
        assert in_segment is not None
        return Index(min([in_segment[1], *(part.first - 1 for part in others)]))

    def parts(
        self, after: Index, through: Index, cuts: Sequence[Index]
    ) -> Iterator[tuple[Index, Index, int, list[BatchRun]]]:
        """The first and last entry, bytes and batches of each file up to any hole. Files are split after `cuts`."""
        entries, batches = self._contents.entries, self._contents.batches
        while after < through and (end := self.end_of_file(first := Index(after + 1))):
            after = min(end, through, *(cut for cut in cuts if cut >= first))
            low, high = entries.location(first), entries.location(after)
            if low is None or high is None:
                return
            runs = batches.shared_runs_of(low.segment)
            inside = [_between(run, low.position, high.position + high.length) for run in runs]
            yield first, after, entries.bytes_in(first, after), inside

    # --- Packing ------------------------------------------------------------------------------

    def supersede(self, queue: QueueId, partition: PartitionNumber, arrival: int) -> None:
        """Mark a partition's batches from before this committed `arrival` as dead (rule 6).

        The log may have no batch of the new arrival.
        """
        self._contents.batches.note_arrival((queue, partition, arrival))

    def forget_arrivals(self, is_deleted: Callable[[QueueId, PartitionNumber], bool]) -> None:
        self._contents.batches.forget_arrivals(is_deleted)

    def passes(self, find_dead: DeadRangeFinder, *, after: Index = _BEGIN) -> Iterator[int]:
        """Run one packing pass over all files, oldest first.

        Files that start at or before `after` are skipped: they will be removed whole, which is cheaper.
        """
        contents = self._contents
        resets = contents.resets
        in_patches = contents.batches.runs_in_patches()
        for file in self._candidates(after):
            for step in self._pack_if_dead(file, in_patches.get(file.number, []), find_dead):
                yield step
                if contents.resets != resets or self.closed:
                    return
        for first, last in [part for part in self._small_neighbours() if part[0] > after]:
            yield from self._rewrite(_EntryFile(PATCH, first, last), find_dead)
            if contents.resets != resets or self.closed:
                return
        self.sweep()

    def find_blocked(self, find_dead: DeadRangeFinder) -> Generator[int, None, BlockedBytes]:
        """Find mostly dead segments that are too new to compact. Yields like `passes`."""
        contents, blocked = self._contents, BlockedBytes()
        resets, old_enough = contents.resets, set(self._sealed()[:-1])
        for _, segment in list(contents.entries.runs()):
            indexes = None if segment in contents.gone else contents.entries.indexes_of(segment)
            if indexes is None:
                continue
            needs_snapshot, needs_roll = indexes[1] > self.bound, segment not in old_enough
            if not needs_snapshot and not needs_roll:
                continue
            size = self._bytes_of(_EntryFile(segment, *indexes))
            runs = contents.batches.runs_of(segment)  # The batches of each partition.
            dead = yield from _dead_bytes(contents.batches, runs, find_dead, indexes[1])
            if contents.resets != resets or self.closed:
                return BlockedBytes()
            if 2 * dead >= size:
                blocked = BlockedBytes(
                    blocked.dead_bytes + dead,
                    blocked.needs_snapshot or needs_snapshot,
                    blocked.needs_roll or needs_roll,
                )
        return blocked

    def _candidates(self, after: Index) -> list[_EntryFile]:
        """The files whose entries are all above `after`, and at or below the bound."""
        contents, bound = self._contents, self.bound
        found = []
        for segment in self._sealed()[:-1]:
            indexes = contents.entries.indexes_of(segment)
            if indexes is not None and indexes[1] <= bound and not self._serves_open_reset(segment):
                found.append(_EntryFile(segment, *indexes))
        for part in self._patches.in_use():
            location = contents.entries.location(part.first)
            if location is not None and part.last <= bound:
                found.append(_EntryFile(location.segment, part.first, part.last))
        return sorted((file for file in found if file.first > after), key=lambda file: file.first)

    def _is_open(self, reset: KeepingReset) -> bool:
        """Whether a hole remains in or before the entries that a reset has skipped."""
        holes = self._contents.entries.holes
        return bool(holes) and holes[0].first <= reset.index

    def _serves_open_reset(self, segment: int) -> bool:
        """Whether rule 3 of `resets.py` protects a segment."""
        return any(
            reset.oldest_segment <= segment <= reset.segment and self._is_open(reset)
            for reset in self._contents.keeping_resets
        )

    def _closed_reset_file(self) -> _EntryFile | None:
        """The oldest segment with a reset record, if it may be packed now."""
        contents = self._contents
        if not contents.keeping_resets or self.is_busy:
            return None
        reset = contents.keeping_resets[0]
        # Term and vote must come from a later unit that is known to be synced.
        if reset.segment >= self._writing.marked_segment or self._serves_open_reset(reset.segment):
            return None
        indexes = contents.entries.indexes_of(reset.segment)
        assert indexes is not None, "the skipped entries belong to the reset's segment"
        file = _EntryFile(reset.segment, *indexes)
        return file if file.last <= self.bound and not self._has_hole(file) else None

    @property
    def can_pack_reset(self) -> bool:
        return self._closed_reset_file() is not None

    def pack_reset(self) -> Iterator[int]:
        """Pack the segment of a reset whose hole is closed (rule 4 of `resets.py`). Yields like `passes`."""
        if (file := self._closed_reset_file()) is not None:
            resets = self._contents.resets
            for step in self._rewrite(file, lambda *_: ()):
                yield step
                if self._contents.resets != resets or self.closed:
                    return

    def _own_parts(self, file: _EntryFile) -> list[Hole]:
        """The ranges of entries that a file holds. Those that a segment has skipped are in patches."""
        if file.number >= PATCH:
            return [Hole(file.first, file.last)]
        return self._contents.entries.unskipped(file.first, file.last)

    def _bytes_of(self, file: _EntryFile) -> int:
        return sum(self._contents.entries.bytes_in(*part) for part in self._own_parts(file))

    def _pack_if_dead(self, file: _EntryFile, in_patch: list[BatchRun], find_dead: DeadRangeFinder) -> Iterator[int]:
        """Rewrite a file if at least half of it is dead."""
        contents = self._contents
        if self._has_hole(file) or file.first <= contents.base.index:
            return
        # Patches are numbered from `PATCH` on, in place of a segment's number.
        runs = contents.batches.runs_of(file.number) if file.number < PATCH else in_patch
        dead = yield from _dead_bytes(contents.batches, runs, find_dead, file.last)
        if dead and 2 * dead >= self._bytes_of(file):
            yield from self._rewrite(file, find_dead)
        else:
            yield 1

    def _has_hole(self, file: _EntryFile) -> bool:
        return any(hole.first <= file.last and file.first <= hole.last for hole in self._contents.entries.holes)

    def _rewrite(self, file: _EntryFile, find_dead: DeadRangeFinder) -> Iterator[int]:
        """Rewrite a file's entries as patches. If it is a segment, delete it afterwards."""
        is_dead = _dead_in(self._contents.batches, find_dead, file.last)
        for part in self._own_parts(file):
            is_rewritten = yield from self._rewrite_entries(part.first, part.last, is_dead)
            if not is_rewritten:
                return
        if file.number < PATCH:
            yield from self._pack(file)

    def _rewrite_entries(
        self, first: Index, last: Index, is_dead: Callable[[bytes], bool]
    ) -> Generator[int, None, bool]:
        """Write the entries [first, last] to patches, and return whether all are read from those now."""
        if self._snapshots.listings.having(patch_name(first, last)):
            return False  # The new patch would overwrite one that is being read.
        index = first
        previous = self._patches.chain_before(index)  # The log's running hash there.
        buffered: list[Entry] = []
        while index <= last:
            locations = self._files.locations(index, Index(last + 1), READ_BYTES)
            try:
                found = self._files.entries(index, locations)
            except Corrupted as error:
                self._damage.suspect(index, Index(last + 1), str(error))
                return False
            if previous is None or not found:
                return False
            read = sum(entry.size for entry in found)
            buffered += [without_bodies(entry, is_dead) for entry in found]
            index = Index(found[-1].index + 1)
            yield read
            if index > last or sum(entry.size for entry in buffered) >= REWRITE_BYTES:
                if index <= self._contents.base.index + 1:
                    return False  # It was removed after a truncation meanwhile.
                if buffered[0].index == first and last > self.bound:
                    return False  # A log lease has claimed it meanwhile.
                yield from self._write(Patch(previous, tuple(buffered)))
                if not self._is_read_from_patch(buffered[0].index):
                    return False
                previous = buffered[-1].chain
                buffered = []
        return True

    def _is_read_from_patch(self, index: Index) -> bool:
        location = self._contents.entries.location(index)
        return location is not None and location.segment >= PATCH

    def _write(self, patch: Patch) -> Iterator[int]:
        self._is_patching = True

        def written(_is_used: bool) -> None:
            self._is_patching = False

        self._patches.write(patch, written)
        while self.is_busy and not self.closed:
            yield 0

    def _pack(self, file: _EntryFile) -> Iterator[int]:
        contents = self._contents
        if contents.base.index >= file.last or contents.entries.indexes_of(file.number) is None:
            return  # It was removed after a truncation meanwhile.
        header = self._header_of(file.number)
        if header is None:
            return
        added = Packed(file.number, *header, file.first, file.last)

        def saved() -> None:
            if contents.entries.indexes_of(file.number) is None:
                return  # A snapshot has begun a new log meanwhile.
            contents.pack(file.number, file.first, file.last)
            self.sweep()

        self._save(self._horizon().with_packed(added), saved)
        while self._is_saving and not self.closed:
            yield 0

    def _header_of(self, segment: int) -> tuple[int, int] | None:
        """The segment and position that `segment` continues."""
        file = self._damage.segment_file(segment)
        if file is None:
            return None
        header = read_segment_header(file, sequence=segment, incarnation=self._appender.incarnation)
        file.close()
        return None if header is None else (header.continues_segment, header.continues_position)

    def _small_neighbours(self) -> Iterator[tuple[Index, Index]]:
        """The index ranges that are spread over many adjacent small patches."""
        run: list[Hole] = []
        size = 0
        for part in [*self._patches.in_use(), Hole(_END, _END)]:
            length = self._contents.entries.bytes_in(*part) if part.first < _END else _END
            is_next = not run or part.first == run[-1].last + 1
            fits = length <= SMALL_PATCH_BYTES and size + length <= REWRITE_BYTES
            if run and not (is_next and fits):
                if len(run) >= MERGED_PATCHES_MIN and run[-1].last <= self.bound:
                    yield run[0].first, run[-1].last
                run, size = [], 0
            if length <= SMALL_PATCH_BYTES:
                run.append(part)
                size += length

    # --- Files --------------------------------------------------------------------------------

    def _save(self, horizon: Horizon, then: Callable[[], None]) -> None:
        self._is_saving = True

        def saved(error: OSError | None) -> None:
            self._is_saving = False
            if self.closed:
                return
            if error is not None:
                self._damage.note_harmless(f"the horizon was not saved: {error}")
                return
            self._contents.horizon = horizon
            then()

        horizons.save(self._disk, self._directory, horizon, saved)

    def sweep(self) -> None:
        """Delete the segments and patches that are no longer read."""
        with suppress(OSError):  # The directory cannot be listed. The next pass sweeps again.
            self._remove_unused_files()

    def _remove_unused_files(self) -> None:
        contents = self._contents
        if contents.horizon is None or self.closed:
            return
        unneeded = [
            item
            for item in contents.horizon.packed
            if item.is_empty or not self._has_hole(_EntryFile(item.sequence, item.first, item.last))
        ]
        for segment in self._existing_segments():
            if any(item.continues_segment < segment <= item.sequence for item in unneeded):
                self._files.close_file(segment)
                self._remove(segment_name(segment))
                self._remove(index_name(segment))
                self.truncated_segments += 1
        existing = set(self._existing_segments())
        # The partitions that each file has had, for erasure.
        ever_held = contents.batches.ever_held
        for deleted in [file for file in ever_held if file < PATCH and file not in existing]:
            del ever_held[deleted]
        used = set(self._patches.names().values())
        for name in self._disk.names(self._directory):
            patch = indexed_patch_name(name) or name  # An index file goes with its patch.
            indexes = range_of(patch)
            if indexes is None or patch in used or indexes[1] > contents.entries.last_index:
                continue
            if not self._has_hole(_EntryFile(PATCH, *indexes)):
                self._remove(name)

    def _remove(self, name: str) -> None:
        try:
            self._snapshots.listings.discard(name)
        except FileNotFoundError:
            pass  # A segment need not have an index.
        except OSError as error:
            self._damage.note_harmless(f"{name} cannot be removed: {error}")


def _between(run: BatchRun, start: int, stop: int) -> BatchRun:
    """The batches between two positions."""
    part = slice(bisect_left(run.positions, start), bisect_left(run.positions, stop))
    return BatchRun._make((*run[:2], *[column[part] for column in run[2:6]], run.arrival))


def _dead_bytes(
    batches: BatchIndex, runs: list[BatchRun], find_dead: DeadRangeFinder, last: Index
) -> Generator[int, None, int]:
    """The size of the batches that are entirely dead. Time is linear in the dead ranges."""
    dead = parts = 0
    for run in runs:
        if run.arrival < batches.arrival(run.queue, run.partition):
            dead += sum(run.lengths)
            continue
        for chunk in run.chunks(SCAN_MESSAGES):
            found = find_dead(run.queue, run.partition, *chunk, last)
            dead += sum(run.bytes_within(*part) for part in found)
            if found:
                parts += _PARTS_PER_RANGE * len(found)
            else:
                # Finding nothing can take long too, if the messages are scattered dead letters.
                parts += 1 + (chunk[1] - chunk[0]) // _MESSAGES_PER_PART
            if parts >= SCAN_PARTS:
                parts = 0
                yield READ_BYTES // 4
    return dead


def _dead_in(batches: BatchIndex, find_dead: DeadRangeFinder, last: Index) -> Callable[[bytes], bool]:
    def is_dead(header: bytes) -> bool:
        stamp = stamped(header)
        if stamp is None:
            return False
        arrival = batches.arrival(stamp[0], stamp[1])
        if arrival and arrival_of(header) < arrival:
            return True
        return [*find_dead(*stamp, last)] == [stamp[2:]]

    return is_dead
