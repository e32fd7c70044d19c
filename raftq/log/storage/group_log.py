"""One group's durable log: stores writes in order, reports syncs, and reads entries and batches.

Each replica (`raftq.log.host.group`) has one. `GroupLog` is a `LogWriter` that also implements the Raft core's
`LogReader`. `recovery` loads it from a directory, `reading` reads its files, and `snapshots` stores the state
machine's snapshots. A *hole* is a range of entries lost to corruption, which `patches` fills from peers.
Messages that outlive their entries are in *kept files* (`kept`), which `below` searches.

Rule 1. `on_persisted(seq)` is called on the event loop once a sync has returned that was requested
        after write `seq` went to the same file. `seq` never decreases.
Rule 2. Reads see everything passed to `write` and not discarded since, synced or not.
Rule 3. Only `create`, `open`, `close` and directory syncs after a rename or a new file wait for
        the disk.
Rule 4. After `on_failure` nothing more is written or reported, and the node stops.
"""

from collections.abc import Callable, Iterator
from contextlib import suppress

from raftq.base.env import Clock, Disk
from raftq.base.ids import Index, Micros, Offset, PartitionNumber, QueueId, Term, WriteSeq
from raftq.errors import Corrupted
from raftq.log.raft.entry import Entry
from raftq.log.raft.membership import Membership
from raftq.log.raft.ready import HardState, SnapshotMeta
from raftq.log.storage import recovery
from raftq.log.storage.batch_index import FoundRun, highest_arrival, up_to_gap
from raftq.log.storage.compaction import Compaction
from raftq.log.storage.damage import LogDamage, UnrecordedDamageError
from raftq.log.storage.erasure import AgedFiles
from raftq.log.storage.extent import LogLookup
from raftq.log.storage.imported import PublishTimes
from raftq.log.storage.index import Hole
from raftq.log.storage.kept.copying import KeptBatchCopier, live_batches
from raftq.log.storage.kept.format import PlacementKey
from raftq.log.storage.kept.live import LiveOffsets
from raftq.log.storage.kept.lookup import NO_END, KeptLookup
from raftq.log.storage.kept.store import KeptStore
from raftq.log.storage.log_writer import LogWriter
from raftq.log.storage.patch import Patch
from raftq.log.storage.patches import PatchStore
from raftq.log.storage.reading import LogFiles, StoredBatch, UnreadableEntry, batches_in
from raftq.log.storage.recovery import RecoveredLog
from raftq.log.storage.scrub import scrub
from raftq.log.storage.segment import is_segment
from raftq.log.storage.sizes import DEFAULT_SIZES, Sizes
from raftq.log.storage.snapshots import SnapshotStore, SnapshotWriter
from raftq.log.storage.unconfirmed import UnconfirmedEntries
from raftq.log.storage.walk import Condition, SegmentWalk

__all__ = ["Condition", "GroupLog", "Sizes", "StoredBatch"]


def _raise_failure(error: OSError) -> None:
    raise error


class GroupLog(LogWriter):
    """One replica's log on disk, with its snapshots, compaction and repair state."""

    def __init__(self, disk: Disk, clock: Clock, directory: str, recovered: RecoveredLog, *, sizes: Sizes) -> None:
        files = LogFiles(disk, directory, recovered.contents, recovered.snapshots)
        files.current(recovered.appender)
        super().__init__(disk, clock, directory, recovered, files, sizes=sizes)
        self.on_persisted: Callable[[WriteSeq], None] = lambda _: None
        self.on_failure: Callable[[OSError], None] = _raise_failure
        self.state: HardState = recovered.state
        """The recovered state, from which the Raft core starts."""
        self.is_amnesiac: bool = recovered.condition is Condition.AMNESIAC
        """Whether the replica may have lost a vote or an acknowledged entry, and so must not vote."""
        self.contradictions: tuple[str, ...] = recovered.contradictions
        """Inconsistencies that no peer can repair."""
        self.tail_cut: bool = recovered.tail_cut
        """Whether recovery discarded a torn write at the end of the log."""
        self._snapshots = recovered.snapshots
        self.listings = recovered.snapshots.listings
        """Keeps deleted files readable for the remote tools that have listed them."""
        self._damage = LogDamage(disk, directory, recovered, self._files)
        self.unreadable = self._damage.unreadable
        """The entries that are lost only because of a read error."""
        self.unreadable.commit_index = lambda: self.commit_index
        self.opening_error = ""
        """A read error that recovery has taken for damage, until that is repaired."""
        self._patches = PatchStore(
            disk,
            directory,
            incarnation=recovered.appender.incarnation,
            contents=recovered.contents,
            files=self._files,
            listings=self.listings,
            end=self,
            lost=lambda name: self._damage.note(f"{name} does not verify"),
            indexed_bytes_min=sizes.segment_bytes_first // 4,
        )
        for problem in self._patches.load():
            self._damage.note_harmless(problem)
        self.unconfirmed = UnconfirmedEntries(recovered.contents, files)
        self._times = PublishTimes(recovered.contents, self._files)
        contents, damage = recovered.contents, self._damage
        self.kept = KeptStore(
            disk, directory, contents=contents, damage=damage, marks=self, listings=self.listings, sizes=sizes
        )
        self.below = KeptLookup(self.kept, contents)
        self.copier = KeptBatchCopier(self.kept, contents=contents, files=files, patches=self._patches, damage=damage)
        self.extent = LogLookup(contents, files, self._times, self.below)
        """Converts between indexes, times and offsets."""
        self.aged = AgedFiles(disk, directory, contents, files, active=recovered.appender.sequence)
        """Tracks how old each file's messages can be, for erasure."""
        self.compaction = Compaction(
            disk,
            directory,
            appender=recovered.appender,
            contents=recovered.contents,
            files=self._files,
            patches=self._patches,
            snapshots=recovered.snapshots,
            damage=self._damage,
            writing=self,
        )

    @classmethod
    def create(
        cls,
        disk: Disk,
        clock: Clock,
        directory: str,
        *,
        incarnation: int,
        boot: int,
        membership: Membership,
        sizes: Sizes = DEFAULT_SIZES,
        keeps_history: bool = False,
    ) -> "GroupLog":
        """A new, empty replica; durable when it returns. `keeps_history` is as for `open`.

        Raises: FileExistsError if the directory already holds a log; OSError.
        """
        created = recovery.create(
            disk,
            directory,
            incarnation=incarnation,
            boot=boot,
            membership=membership,
            segment_bytes=sizes.segment_bytes_first,
            keeps_history=keeps_history,
        )
        return cls(disk, clock, directory, created, sizes=sizes)

    @classmethod
    def open(
        cls,
        disk: Disk,
        clock: Clock,
        directory: str,
        *,
        incarnation: int,
        boot: int,
        sizes: Sizes = DEFAULT_SIZES,
        progress: recovery.Progress | None = None,
        keeps_history: bool = False,
        check_end: Callable[[SegmentWalk], None] | None = None,
        is_inherited: bool = False,
    ) -> "GroupLog":
        """Recover the log in `directory`. All of it is durable when this returns.

        `boot` is the operating system's boot id: while it is unchanged, the page cache has
        survived. Check `condition` before trusting the replica. What cannot be read counts as
        corrupted, unless `disk` and `check_end` are those of a `ReadGuard`.

        With `keeps_history`, the installation of a snapshot keeps the committed entries before it (`resets.py`).
        A log with messages needs that. Otherwise only those resets do that the horizon names.

        With `is_inherited`, the log is no longer amnesiac once it is closed. The caller must see to it that the
        replica which has lost state never votes with it.

        Raises: OSError if the disk cannot be written.
        """
        recovered = recovery.LogRecovery(
            disk,
            directory,
            incarnation=incarnation,
            boot=boot,
            segment_bytes=sizes.segment_bytes_first,
            progress=progress,
            keeps_history=keeps_history,
            check_end=check_end,
            is_inherited=is_inherited,
        ).run()
        return cls(disk, clock, directory, recovered, sizes=sizes)

    @staticmethod
    def exists(disk: Disk, directory: str) -> bool:
        """Whether a log was created here. An interrupted creation does not count."""
        return any(is_segment(name) for name in disk.names(directory))

    def close(self) -> None:
        """Write and sync the queued writes and a shutdown marker, then close the files. Blocks.

        Nothing is written if a sync is in flight; the later writes were never reported as
        persisted. No callback runs after this.

        Raises: OSError. Writes already reported as persisted are still safe.
        """
        try:
            super().close()
        finally:
            self._patches.closed = self.compaction.closed = True
            self._files.close()
            self.kept.close()
            self._snapshots.close()

    # --- Damage -------------------------------------------------------------------------------

    @property
    def condition(self) -> Condition:
        """How far the replica can be trusted. A log whose holes are repaired is `OK` again."""
        if self.is_amnesiac:
            return Condition.AMNESIAC
        if self.holes or self.contradictions or self.needs_snapshot or not self.kept.is_complete:
            return Condition.DAMAGED
        return Condition.OK

    @property
    def fetches(self) -> int:
        """A number that rises whenever a repair or a snapshot has brought old data from a peer."""
        return self._contents.resets + self._patches.repaired_entries + self.kept.repairs

    def listen_to_damage(self, listener: Callable[[], None]) -> None:
        """Call `listener` whenever stored data is found to be corrupted."""
        self._damage.listener = listener

    @property
    def holes(self) -> list[Hole]:
        """Ranges of entries that are lost here, ascending."""
        return self._contents.entries.holes

    @property
    def installed_index(self) -> Index:
        """The index of the last snapshot that was installed in this log, or 0."""
        return self._contents.reset_index

    def unconfirmed_entries(self) -> Iterator[Entry]:
        """The readable entries that a snapshot has set aside, and that repair may still need."""
        return self.unconfirmed.readable()

    def length(self, index: Index) -> int:
        """An entry's size in bytes; 0 if it is not stored or is lost."""
        pending = self.pending.get(index)
        location = self._contents.entries.location(index) if pending is None else None
        return pending.size if pending is not None else 0 if location is None else location.length

    @property
    def patches(self) -> PatchStore:
        return self._patches

    @property
    def needs_snapshot(self) -> bool:
        """Whether the snapshot that a replay of this log must start from is lost."""
        newest = self._snapshots.newest
        return self._earliest_start > (0 if newest is None else newest.index)

    @property
    def _earliest_start(self) -> Index:
        """The index of the oldest snapshot from which this log could be replayed; 0 if it needs none."""
        contents = self._contents
        # The entry before the log, the last installed snapshot, and the last entry with compacted bodies.
        return max(contents.base.index, contents.reset_index, contents.not_whole_through)

    def scrub(self) -> Iterator[int]:
        """Verify all files once, yielding the bytes read in each step."""
        yield from scrub(self._damage, self._patches)
        yield from self.kept.scrub()
        yield from self.below.scrub()

    @property
    def damage(self) -> tuple[str, ...]:
        """Every problem found so far, repaired or not."""
        return self._damage.reasons

    @property
    def read_error(self) -> str:
        """The latest error of a read of entries or kept files."""
        in_log = self.opening_error or self.unreadable.error
        return in_log if self.holes or self.needs_snapshot else self.kept.files.read_error

    def reject_snapshot(self, index: Index, problem: str) -> bool:
        """Record that a snapshot is invalid, and stop using it. Returns False if it was not in use."""
        was_used = self._snapshots.reject(index, problem)
        self._damage.note_snapshot_problems()
        return was_used

    @property
    def lost_snapshot(self) -> bool:
        """Whether a corrupted snapshot is newer than all valid ones."""
        return self._snapshots.has_lost_newest

    @property
    def lost_spare_snapshot(self) -> bool:
        """Whether corruption has left the log a single snapshot to be replayed from."""
        if not (self._snapshots.corrupted and self._earliest_start):
            return False
        return sum(meta.index >= self._earliest_start for meta in self._snapshots.good) == 1

    # --- Reading (the core's LogReader) -------------------------------------------------------

    @property
    def snapshot(self) -> SnapshotMeta:
        """The newest durable snapshot; index 0 with the first membership when there is none."""
        return self._snapshots.newest or self._contents.base

    @property
    def first_index(self) -> Index:
        """The first index from which all entries have their bodies. `held` reads older ones."""
        contents = self._contents
        after = max(contents.reset_index, contents.not_whole_through)
        return max(contents.entries.first_index, Index(after + 1))

    @property
    def last_index(self) -> Index:
        return self.newest.last_index

    def term(self, index: Index) -> Term | None:
        if index == self.newest.last_index:
            return self.newest.last_term
        pending = self.pending.get(index)
        if pending is not None:
            return pending.term
        known = self._contents.entries.term(index)
        return self.snapshot.term if known is None and index == self.snapshot.index else known

    def chain(self, index: Index) -> bytes | None:
        """The log's running hash at `index`; None if that entry is not stored or is lost."""
        if index == self.newest.last_index:
            return self.newest.last_chain
        pending = self.pending.get(index)
        if pending is not None:
            return pending.chain
        if index == self.snapshot.index:
            return self.snapshot.chain
        try:
            return self._files.chain(index)
        except Corrupted as error:
            self._damage.suspect(index, Index(index + 1), str(error))
            return None

    def log_time(self, index: Index) -> Micros | None:
        pending = self.pending.get(index)
        if pending is not None:
            return pending.log_time
        if index == self.snapshot.index:
            return self.snapshot.log_time
        if index == self.last_index:
            return self._last_known_log_time(index)
        return self._files.log_time(index)

    def _last_known_log_time(self, index: Index) -> Micros | None:
        """The last entry's log time, which must exist: if it is lost, the nearest earlier one."""
        while index > self._contents.entries.first_index:
            try:
                found = self._files.log_time(index)
            except UnreadableEntry as error:
                self._damage.lose_unreadable(index, index, str(error))
                raise
            except Corrupted:
                found = None
            if found is not None:
                return found
            index = Index(index - 1)
        return self._files.log_time(index) or self._contents.base.log_time

    def entries(self, start: Index, stop: Index, max_bytes: int) -> list[Entry]:
        """Entries [start, stop), verified by the hash chain: up to `max_bytes`, but at least one.

        Raises: Corrupted if they are corrupted or their predecessor is lost; LookupError if they
            are not stored.
        """
        if start < self.first_index:
            raise LookupError(f"entry {start} is compacted; the log starts at {self.first_index}")
        before, snapshot = Index(start - 1), self.snapshot
        if before != snapshot.index and self._contents.entries.is_lost(before):
            raise Corrupted(f"entry {before} was lost to corruption, so the next one cannot be verified")
        return self.held(start, stop, max_bytes)

    def held(self, start: Index, stop: Index, max_bytes: int) -> list[Entry]:
        """Like `entries`, but for repair and audits, which verify the result themselves.

        Also returns entries that lack bodies, precede an installed snapshot or follow a hole.
        """
        if not self._contents.entries.first_index <= start <= self.last_index:
            raise LookupError(f"entry {start} is not stored")
        written = self._contents.entries.last_index
        found: list[Entry] = []
        if start < stop and start <= written:
            locations = self._files.locations(start, min(stop, Index(written + 1)), max_bytes)
            if not locations:
                raise Corrupted(f"entry {start} was lost to corruption")
            try:
                found = self._files.entries(start, locations)
            except Corrupted as error:
                is_recorded = self._damage.suspect(start, Index(start + len(locations)), str(error))
                if not is_recorded and isinstance(error, UnreadableEntry) and len(locations) == 1:
                    # The error has passed already, but Raft skips this entry and must learn of its return.
                    self._damage.lose_unreadable(start, start, str(error))
                raise
        size = sum([entry.size for entry in found])
        for index in range(start + len(found), min(stop, self.last_index + 1)):
            entry = self.pending.get(Index(index))
            if entry is None or (found and size + entry.size > max_bytes):
                break
            size += entry.size
            found.append(entry)
        return found

    # --- Reading stored batches ---------------------------------------------------------------

    def batches(
        self,
        queue: QueueId,
        partition: PartitionNumber,
        start: Offset,
        stop: Offset,
        max_bytes: int,
        *,
        records_damage: bool = True,
    ) -> list[StoredBatch]:
        """Batches that overlap [start, stop), in order: up to `max_bytes`, but at least one.

        Raises: Corrupted. A needed batch that is missing or fails its checksum is never skipped.
            Without `records_damage`, new damage raises UnrecordedDamageError or UnrecordedLossError instead.
        """
        if start >= stop:
            return []
        if not self.below.concerns(queue, partition, start):
            return self._batches_in_log(queue, partition, start, stop, max_bytes, records_damage)
        queued = highest_arrival(list(self.pending.values()), queue, partition)
        key = max(self.below.key(queue, partition), PlacementKey(queue, partition, queued))
        found, is_cut = self.below.batches(key, start, stop, max_bytes, records_damage=records_damage)
        if not is_cut and (end := found[-1].base_offset + found[-1].count if found else start) < stop:
            budget = max_bytes - sum([len(each.data) for each in found])
            rest = self._batches_in_log(queue, partition, Offset(end), stop, budget, records_damage)
            is_cut = bool(rest)
            found += [] if found and rest and len(rest[0].data) > budget else rest
        gaps, end = list[tuple[int, int]](), start
        for each in found:
            if end < each.base_offset:
                gaps.append((end, each.base_offset))
            end = each.base_offset + each.count
        if not is_cut and end < stop:
            gaps.append((end, stop))
        self.below.check_gaps(key, gaps, records_damage=records_damage)
        return found

    def verified_batches(self, key: PlacementKey, start: int, stop: int, max_bytes: int) -> list[StoredBatch]:
        """Return the first batches in [start, stop) for a peer's repair, skipping lost ones.

        Unlike `batches`, it verifies their timestamps too.
        """
        if key != self.below.key(key.queue, key.partition):
            return []
        found, _ = self.below.batches(key, start, stop, max_bytes)
        find = self._contents.batches.find
        while not found and (runs := find(key.queue, key.partition, Offset(start), Offset(stop), max_bytes)):
            live = {key: LiveOffsets([(start, stop)])}
            for index in self._entries_of(runs):
                with suppress(Corrupted):
                    if not self._contents.entries.is_lost(Index(index - 1)):
                        found += live_batches(self.held(index, Index(index + 1), 0), live).get(key, [])
            start = runs[-1].bases[-1] + runs[-1].counts[-1]
        return found

    def _batches_in_log(
        self,
        queue: QueueId,
        partition: PartitionNumber,
        start: Offset,
        stop: Offset,
        max_bytes: int,
        records_damage: bool,
    ) -> list[StoredBatch]:
        contents = self._contents
        runs = contents.batches.find(queue, partition, start, stop, max_bytes)
        # The arrival rises each time that the partition moves into this group. Only the highest counts.
        arrival = contents.batches.arrival(queue, partition)
        waiting = list(self.pending.values()) if self.pending else None
        if waiting and (queued := highest_arrival(waiting, queue, partition)) > arrival:
            arrival, runs = queued, []
        has_holes = bool(contents.entries.holes)
        if has_holes:
            is_gap = not runs or runs[0].bases[0] > start
            if is_gap and contents.is_lost(queue, partition, start):
                raise Corrupted(f"offset {start} may be in entries that this replica has lost")
            runs = up_to_gap(runs)
        found: list[StoredBatch] = []
        try:
            for run in runs:
                read = self._files.batches(run)
                found += self._times.restored(queue, partition, run, read) if arrival else read
        except Corrupted as error:
            for index in self._entries_of(runs):
                if records_damage:
                    self.record_damage(index, index, str(error))
                    if isinstance(error, UnreadableEntry) and contents.entries.is_lost(index):
                        break  # The reads of the others may fail too, and slowly.
                elif unsound := self._files.unsound_around(index, Index(index + 1)):
                    raise UnrecordedDamageError(unsound.first, unsound.last, str(error)) from error
            raise
        if waiting:
            size = sum([len(batch.data) for batch in found])
            after = found[-1].base_offset + found[-1].count if found else start
            if found and contents.batches.first_from(queue, partition, Offset(after)):
                return found  # The next batch is a written one, which was left out.
            for batch in batches_in(waiting, queue, partition, Offset(after), stop, arrival):
                if (found and size + len(batch.data) > max_bytes) or (has_holes and batch.base_offset > after):
                    break
                size += len(batch.data)
                after = batch.base_offset + batch.count
                found.append(batch)
        return found

    def _entries_of(self, runs: list[FoundRun]) -> Iterator[Index]:
        """Yield the index of each entry with these batches once, unless it is lost by then."""
        entries = self._contents.entries
        found = [Index(at) for run in runs for at, _ in entries.containing(run.file, run.positions)]
        return filter(entries.location, dict.fromkeys(found))

    def record_damage(self, first: Index, last: Index, reason: str) -> None:
        """Turn the first run of invalid entries among these into a hole, which starts a repair."""
        self._damage.suspect(first, Index(last + 1), reason)

    def is_intact(self, first: Index, last: Index) -> bool:
        """Whether all these entries are stored and valid. It records no damage."""
        stored, indexes = self._contents.entries, map(Index, range(first, last + 1))
        return all(stored.location(each) and self._files.is_sound(each) for each in indexes)

    def offsets(self, queue: QueueId, partition: PartitionNumber) -> tuple[Offset, Offset] | None:
        """The first stored offset, and the one after the last written."""
        return self.below.bounds(queue, partition)

    def first_offset(self, queue: QueueId, partition: PartitionNumber) -> Offset | None:
        """The first offset that `batches` can return, whether it is written or not."""
        written = self.offsets(queue, partition)
        if written is not None:
            return written[0]
        return next((each.base_offset for each in self.unwritten_batches(queue, partition)), None)

    def unwritten_batches(self, queue: QueueId, partition: PartitionNumber) -> Iterator[StoredBatch]:
        """Yield the batches that still wait for the disk. Followers can commit them while this disk stalls."""
        waiting = list(self.pending.values())
        written_arrival = self.below.key(queue, partition).arrival
        arrival = max(written_arrival, highest_arrival(waiting, queue, partition))
        return batches_in(waiting, queue, partition, Offset(0), NO_END, arrival)

    # --- Snapshots ----------------------------------------------------------------------------

    @property
    def snapshots(self) -> SnapshotStore:
        return self._snapshots

    def begin_snapshot(self, meta: SnapshotMeta, done: Callable[[], None]) -> SnapshotWriter:
        """Start writing a state machine snapshot. `done` is called once, when the attempt ends.

        On success `snapshot` is the new one; otherwise, as on a full disk, the writer's `problem`
        gives the reason. If a sync fails, `on_failure` is called instead of `done`.
        """
        return SnapshotWriter(self._snapshots, meta, done, self.fail)

    def read_snapshot(self) -> tuple[SnapshotMeta, Iterator[bytes]] | None:
        """The newest snapshot and its slices, or None. Iterating the slices may raise Corrupted."""
        return self._snapshots.read()


def suffix(log: GroupLog, first: Index, last: Index, max_bytes: int) -> Patch | None:
    """The last entries of [first, last]: about `max_bytes` of them, but at least one.

    None if `last` is not stored. `previous_chain` is empty if that value is lost here; the
    receiver can then verify the first entry only if it knows the value itself.
    """
    start, size = Index(last + 1), 0
    lost = sum(hole.last - hole.first + 1 for hole in log.holes)
    while start > max(first, log.compaction.base.index + 1):
        length = log.length(Index(start - 1))
        if not length or (size and size + length > max_bytes):
            break
        size += length
        start = Index(start - 1)
    if start > last or last > log.last_index:
        return None
    try:
        found = log.held(start, Index(last + 1), size)
    except Corrupted:
        # If the read found a new hole, retry without it. Otherwise the requester retries.
        known = sum(hole.last - hole.first + 1 for hole in log.holes)
        return suffix(log, first, last, max_bytes) if known > lost else None
    if found[-1].index != last:
        return None
    return Patch(log.chain(Index(start - 1)) or b"", tuple(found))
