"""Rebuilds a log's in-memory state from its files: the entry and batch indexes, its start and commit index.

A segment consists of *units*, which are atomic appends (`unit.py`). Recovery feeds them to `UnitReplay` in
order, which checks the log end in each header against the unit's records. The running log then keeps the
resulting `LogContents` up to date.

A *reset* continues the log after a snapshot, and may keep the entries before it (`resets.py`). A hole is a range of
lost entries, and a patch is a file of repaired or compacted entries (`patch.py`). The horizon says what compaction has
removed (`horizon.py`).
"""

from dataclasses import dataclass, field
from typing import NamedTuple

from raftq.base.ids import Index, Micros, Offset, PartitionNumber, QueueId, Term
from raftq.errors import Corrupted
from raftq.log.raft.entry import ENTRY_HEADER_BYTES, GENESIS, HEADER
from raftq.log.raft.membership import Membership
from raftq.log.raft.ready import SnapshotMeta
from raftq.log.storage.batch_index import BatchIndex
from raftq.log.storage.horizon import Horizon, Packed
from raftq.log.storage.index import FILE_END, NO_SEGMENT, PATCH, EntryIndex, FileLocation
from raftq.log.storage.index_file import SealedIndex, TailDiscard
from raftq.log.storage.patch import Patch
from raftq.log.storage.patch_index import IndexedPatch, index_patch
from raftq.log.storage.resets import KeepingReset
from raftq.log.storage.segment import SegmentHeader
from raftq.log.storage.unit import (
    RESET,
    TRUNCATE,
    UNIT_HEADER_BYTES,
    UnitHeader,
    UnitRecord,
    decode_reset,
    decode_truncate,
    records,
)

# Each entry has a chain value, a running hash of the log. `GENESIS` is the one before the first.
NO_BASE = SnapshotMeta(Index(0), Term(0), GENESIS, Micros(0), Membership(()))


class ResetPlace(NamedTuple):
    """Where a reset record is written, and what the log knew to be committed before it."""

    segment: int
    position: int
    commit_index: Index
    commit_chain: bytes


@dataclass(slots=True)
class LogContents:
    """The locations of all entries and batches that are neither discarded nor compacted away."""

    entries: EntryIndex = field(default_factory=EntryIndex)
    batches: BatchIndex = field(default_factory=BatchIndex)
    base: SnapshotMeta = NO_BASE
    """The entry before the first stored one: a reset that began the log, or a truncation point."""
    horizon: Horizon | None = None
    reset_index: Index = Index(0)  # noqa: RUF009 - a plain number.
    """The index of the last reset. The state machine starts there or later."""
    not_whole_through: Index = Index(0)  # noqa: RUF009
    """The last entry with compacted bodies. The state machine starts there or later."""
    resets: int = 0
    """The number of resets, by which a long operation detects that the log was replaced."""
    gone: set[int] = field(default_factory=set)
    """Segments that are no longer read: their entries are in patches, or not stored at all."""
    keeps_history: bool = False
    """Whether the state machine reads messages from the entries before a snapshot, so that a reset keeps them."""
    starts_at_reset: bool = False
    """Whether `base` is a reset's, so that the log may have to be extended back."""
    keeping_resets: list[KeepingReset] = field(default_factory=list)
    """Those whose record is still in a segment, oldest first."""
    known_chains: dict[Index, bytes] = field(default_factory=dict)
    """Chain values that are known without their entry: at the ends of what a reset skips, and before each patch."""

    def start_at(self, horizon: Horizon) -> None:
        """Start the log at the horizon's base."""
        self.horizon = horizon
        self.base = horizon.base
        self.entries.reset(horizon.base.index, horizon.base.term)

    def may_keep_before(self, index: Index) -> bool:
        """Whether a reset at `index` keeps the entries before it, if there are any."""
        is_named = self.horizon is not None and index <= self.horizon.reset_index
        return index > self.base.index and (self.keeps_history or is_named)

    def reset(self, meta: SnapshotMeta, place: ResetPlace | None = None) -> None:
        """Continue the log after a snapshot.

        Without a `place`, it begins a new log.
        """
        horizon = self.horizon
        if horizon is not None and meta.index <= horizon.base.index:
            # The log has been truncated past this reset. Any entries so far are those that it replaced.
            self.truncate(self.entries.first_index)
            return
        has_entries = self.entries.last_index > self.base.index
        # A snapshot at or below the commit index replaces the log only if it is of another history.
        is_same_history = place is not None and place.commit_index < meta.index
        if place and is_same_history and has_entries and self.may_keep_before(meta.index):
            self._skip_to_snapshot(meta, place)
        else:
            self._begin_at_snapshot(meta)
        self.reset_index = meta.index
        self.resets += 1

    def _skip_to_snapshot(self, meta: SnapshotMeta, place: ResetPlace) -> None:
        """Keep the committed entries, and make the rest up to the snapshot a hole."""
        entries = self.entries
        committed = max(self.base.index, min(place.commit_index, entries.last_index))
        first_skipped = Index(committed + 1)
        oldest_segment, _position = entries.order(max(committed, entries.first_index))
        old_end = entries.last_index
        unconfirmed = entries.in_segments(first_skipped, min(old_end, meta.index))
        self.truncate(first_skipped)
        entries.skip_to(meta.index, place.segment, place.position)
        if committed == place.commit_index:
            self.known_chains[committed] = place.commit_chain
        self.known_chains[meta.index] = meta.chain
        self.base = self.base._replace(membership=meta.membership)
        self.keeping_resets.append(
            KeepingReset(
                first_skipped=first_skipped,
                index=meta.index,
                old_end=old_end,
                oldest_segment=oldest_segment,
                segment=place.segment,
                unconfirmed=unconfirmed,
            )
        )

    def _begin_at_snapshot(self, meta: SnapshotMeta) -> None:
        self.base = meta
        self.starts_at_reset = True
        self.entries.reset(meta.index, meta.term)
        self.batches.clear()
        self.gone.clear()
        self.keeping_resets.clear()
        self.known_chains.clear()
        self.not_whole_through = Index(0)
        if self.horizon is not None and meta.index <= self.horizon.reset_index:
            self.begin_before(self.horizon.base)

    def place_reset(self, index: Index, segment: int, position: int) -> bool:
        """Record where the reset at `index` was written in the end. Returns whether it has kept the log."""
        for reset in self.keeping_resets:
            if reset.index == index:
                reset.segment = segment
                first_skipped = max(reset.first_skipped, self.entries.first_index)
                self.entries.move_skipped(first_skipped, segment, position)
                return True
        return False

    def unconfirmed(self) -> dict[Index, FileLocation]:
        """The entries that resets have set aside and that are still missing, ascending."""
        return {
            index: location
            for reset in self.keeping_resets
            for index, location in reset.unconfirmed.items()
            if self.entries.is_lost(index)
        }

    def discard_unconfirmed(self, start: Index) -> None:
        """Give up an unconfirmed entry that the hash chain contradicts, and those that were built on it."""
        for reset in self.keeping_resets:
            if start in reset.unconfirmed:
                reset.unconfirmed = {index: location for index, location in reset.unconfirmed.items() if index < start}

    def begin_before(self, base: SnapshotMeta) -> None:
        """Extend the log back to `base`. The added entries are a hole until they are fetched."""
        self.entries.begin_before(base.index, base.term)
        self.known_chains[self.base.index] = self.base.chain
        self.base = base
        self.starts_at_reset = False
        self.gone.add(NO_SEGMENT)

    def drop_through(self, base: SnapshotMeta) -> None:
        """Drop the entries and batches up to and including `base`."""
        self.batches.forget(self.entries.byte_ranges(self.entries.first_index, base.index))
        self.entries.drop_through(base.index, base.term)
        self.base = base
        self.starts_at_reset = False
        self.gone.intersection_update(segment for _, segment in self.entries.runs())
        self.keeping_resets = [each for each in self.keeping_resets if each.index > base.index]
        self.known_chains = {index: chain for index, chain in self.known_chains.items() if index > base.index}

    def pack(self, segment: int, first: Index, last: Index) -> None:
        """Record that a segment's entries [first, last] are now read from patches."""
        self.batches.forget([(segment, 0, FILE_END)])
        if first <= last:
            self.entries.forget_locations(first, last)
        self.gone.add(segment)
        self.keeping_resets = [each for each in self.keeping_resets if each.segment != segment]

    def truncate(self, start: Index) -> None:
        # An old truncate record may reach below the horizon's base; ignore that part.
        start = max(start, Index(self.base.index + 1))
        self.batches.truncate(self.entries.byte_ranges(start, self.entries.last_index))
        self.entries.truncate(start)
        self.known_chains = {index: chain for index, chain in self.known_chains.items() if index < start}

    def lose(self, first: Index, last: Index) -> None:
        """Turn the corrupted entries [first, last] into a hole."""
        ranges = self.entries.byte_ranges(first, last)
        # Patches are numbered from `PATCH` on, in place of a segment's number.
        self.batches.forget(each for each in ranges if each[0] >= PATCH)
        self.entries.lose(first, last)

    def patch(self, file: int, patch: Patch) -> None:
        """Read the entries of a verified patch from file number `file`."""
        self.add_patch(file, index_patch(patch, self.entries.first_index))

    def add_patch(self, file: int, indexed: IndexedPatch) -> None:
        """Read a patch's entries from file number `file`. They must all be above the base."""
        run = indexed.entries._replace(file=file)
        # Forget the segment's copies. Otherwise a corrupted batch would reappear when the patch
        # drops its body, also after a restart, since the index file does not record corruption.
        replaced = self.entries.byte_ranges(run.first_index, run.last_index)
        self.batches.add_patch(file, indexed.batches, replaced)
        self.entries.patch(run)
        self.known_chains[Index(run.first_index - 1)] = indexed.previous_chain
        self.not_whole_through = max(self.not_whole_through, indexed.not_whole_through)

    def is_lost(self, queue: QueueId, partition: PartitionNumber, offset: Offset) -> bool:
        """Whether the missing batch at `offset` may be in a hole."""
        holes = self.entries.holes
        if not holes:
            return False
        before, following = self.batches.around(queue, partition, offset)
        index_at = self.entries.index_at
        low = index_at(before.segment, before.position) if before is not None else None
        high = index_at(following.segment, following.position) if following is not None else None
        return any((low is None or hole.last > low) and (high is None or hole.first < high) for hole in holes)

    def add_sealed(self, segment: int, sealed: SealedIndex) -> bool:
        """Add a whole segment from its index file; False if it does not follow the log."""
        voided = sealed.voided  # The tail truncation or reset that the segment has.
        if voided.reset is None and voided.truncate_from:
            if voided.truncate_from <= self.base.index and self.horizon is None:
                return False
            self.truncate(voided.truncate_from)
        elif voided.reset is not None:
            self.reset(voided.reset)
        entries, dropped = sealed.entries, self.base.index + 1 - sealed.entries.first_index
        if dropped > 0 and self.horizon is not None:
            entries = entries.without_first(dropped)
        begins_here = bool(entries.positions) or entries is sealed.entries
        if begins_here and entries.first_index != self.entries.last_index + 1:
            return False
        self.entries.extend(segment, entries)
        for run in sealed.batches:
            self.batches.extend(segment, run if entries is sealed.entries else run.within(entries))
        return True


class UnitReplay:
    """Applies valid units to `contents`. Errors are collected in `problems`, not raised."""

    def __init__(self, horizon: Horizon | None = None, *, keeps_history: bool = False) -> None:
        self.contents = LogContents(keeps_history=keeps_history)
        if horizon is not None:
            self.contents.start_at(horizon)
        self.problems: list[str] = []
        self.commit_index = Index(0)
        self.commit_chain = GENESIS
        self.voided = TailDiscard()
        """The tail truncations and resets since `begin_segment`."""
        self._last_chain: bytes | None = GENESIS
        self._after_gap = False

    def begin_segment(self) -> None:
        self.voided = TailDiscard()

    def accept_sealed(self, segment: int, sealed: SealedIndex) -> None:
        """Apply a whole sealed segment. Its index must be verified and link to the log so far."""
        truncate_from = sealed.voided.truncate_from
        if truncate_from and truncate_from <= self.commit_index:
            self.problems.append(f"segment {segment} truncates from {truncate_from}, committed before")
        elif not self.contents.add_sealed(segment, sealed):
            self.problems.append(f"segment {segment} does not follow entry {self._last_index}")
            self._after_gap = True
        header = sealed.last
        self._last_chain = header.last_chain
        self._compare(segment, header)
        self._note_mark(header)

    @property
    def _last_index(self) -> Index:
        return self.contents.entries.last_index

    def skip_packed(self, packed: Packed, following: SegmentHeader) -> None:
        """Skip segments that compaction has replaced by patches. The next header, `following`, gives the log end."""
        contents = self.contents
        if not packed.is_empty:
            if packed.first > self._last_index + 1:
                self.gap()  # They had a reset, which may have replaced the uncommitted entries.
            contents.truncate(packed.first)
        contents.truncate(Index(following.last_index + 1))
        if following.last_index > self._last_index:
            contents.entries.skip_to(following.last_index, packed.sequence, 0)
        contents.gone.add(packed.sequence)
        self._last_chain = following.last_chain
        self._after_gap = False

    def gap(self) -> None:
        """Record missing units. They may have discarded uncommitted entries, so drop those."""
        certain = max(self.commit_index, self.contents.base.index)
        self.contents.truncate(Index(certain + 1))
        self._after_gap = True

    def accept(self, segment: int, header: UnitHeader, body: bytes) -> None:
        position = header.position + UNIT_HEADER_BYTES
        try:
            for record in records(memoryview(body)):
                if record.kind == TRUNCATE:
                    self._truncate(decode_truncate(record.data), header.number)
                elif record.kind == RESET:
                    self.reset(decode_reset(record.data), segment, header.position)
                elif record.kind < TRUNCATE:
                    self._entry(record, segment, position + record.offset, header)
                else:
                    raise Corrupted(f"a record has the unknown kind {record.kind}")
        except Corrupted as error:
            self.problems.append(f"unit {header.number} cannot be parsed: {error}")
            self._after_gap = True
        self._compare(segment, header)
        self._note_mark(header)

    def reset(self, meta: SnapshotMeta, segment: int, position: int) -> None:
        """Apply the reset record of the unit at `position`."""
        place = ResetPlace(segment, position, self.commit_index, self.commit_chain)
        self.contents.reset(meta, place)
        self.voided.note_reset(meta)
        self._last_chain = meta.chain
        self._after_gap = False

    def _note_mark(self, header: UnitHeader) -> None:
        """Keep the highest commit index that a unit has recorded."""
        if header.commit_index > self.commit_index:
            self.commit_index = header.commit_index
            self.commit_chain = header.commit_chain

    def _truncate(self, start: Index, number: int) -> None:
        contents = self.contents
        if start <= (contents.base.index if contents.horizon is None else 0) or (start <= self.commit_index):
            self.problems.append(f"unit {number} truncates from {start}, but {self.commit_index} is committed")
            return
        self.voided.note_truncate(start)
        if start <= contents.entries.last_index:
            contents.truncate(start)
            # The preceding entry's chain is not in memory, so `_compare` takes the header's.
            self._last_chain = None

    def _entry(self, record: UnitRecord, segment: int, position: int, header: UnitHeader) -> None:
        if len(record.data) < ENTRY_HEADER_BYTES:
            raise Corrupted(f"an entry has {len(record.data)} bytes")
        fields = HEADER.unpack_from(record.data)
        index, term = Index(fields[5]), Term(fields[6])
        entries = self.contents.entries
        if index <= self.contents.base.index and self.contents.horizon is not None:
            self._last_chain = fields[10]
            self._after_gap = False
            return
        if index != entries.last_index + 1:
            if not self._after_gap:
                self.problems.append(f"unit {header.number} holds entry {index}, expected {entries.last_index + 1}")
            if index <= entries.last_index:
                self.contents.truncate(max(index, entries.first_index))
            entries.skip_to(Index(index - 1), segment, header.position)
        self._after_gap = False
        entries.append(term, segment, position, len(record.data))
        self.contents.batches.add_entry(record.data, segment, position)
        self._last_chain = fields[10]

    def _compare(self, segment: int, header: UnitHeader) -> None:
        """Compare the header's log end with the replayed one. After a gap, trust the header."""
        entries = self.contents.entries
        last = entries.last_index
        if self.contents.horizon is not None and header.last_index <= self.contents.base.index:
            self._last_chain = header.last_chain
            return
        chain = header.last_chain if self._last_chain is None else self._last_chain
        self._last_chain = header.last_chain
        # The term of a packed or lost entry is unknown.
        term = entries.term(last) or header.last_term
        recomputed = (last, term, chain)
        if recomputed == (header.last_index, header.last_term, header.last_chain):
            return
        if not self._after_gap:
            self.problems.append(
                f"unit {header.number} says the log ends at {header.last_index}, term "
                f"{header.last_term}; its records say {last}, term {recomputed[1]}"
            )
        if header.last_index < last:
            self.contents.truncate(Index(max(header.last_index, self.contents.base.index) + 1))
        entries.skip_to(header.last_index, segment, header.position)
        self._after_gap = True
