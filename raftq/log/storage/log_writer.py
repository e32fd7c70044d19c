"""The write path of one group's log: appends and syncs writes, and rolls over to new segments.

    write -> [queue] -> unit in the page cache -> sync -> persisted(seq)

Each write becomes one *unit*, an atomic and checksummed append to the newest segment, and requests a sync.
More units may be written while that sync is in flight; the next sync, requested when it returns, covers them.
Writes are queued during a roll, and while the sync in flight is over 20 ms old, because a stalled disk would
block the write call too. An idle log appends a *mark*, an empty unit that records what is synced and committed.

Rules

1.  At most one sync is in flight. It covers only its own file, and only data written before it was
    requested. So a new segment's first unit waits for the old segment's last sync.
2.  A failed sync or write is never retried. `on_failure` is called once, and nothing follows it.
3.  A roll waits for a preallocated file (`spare.py`), so that the event loop does not wait for the disk.
    Only if none could be prepared (a full disk) is an empty file created synchronously.
4.  Queued writes are already part of the log. `pending` holds their entries, except discarded ones.
5.  A file is extended with zeros before a unit is written past its end. If the disk has no space for
    that, no part of the unit has been written: it stays queued, unacknowledged, and is retried.
6.  A reset that keeps the log gets a segment of its own, which compaction can pack without copying anything
    (`resets.py`). An idle log begins the next segment with two marks, so that packing need not wait for a write.
7.  If a file cannot be opened or measured, nothing is lost, so writes wait as under rule 5. Otherwise a passing
    read error would stop the node. The log fails once that has lasted for `UNREADABLE_EXIT_US`.
8.  The durable end is recorded (`durable_end.py`) after a mark, once a second, and at the close. That is done
    just after a sync has returned, because a stalled disk would block the call.
9.  A follower that writes fast drops its synced pages from the cache. The kernel then reuses them, where it would
    otherwise spend much of the node's CPU on fresh ones. A leader keeps its pages, because consumers read them.
"""

import errno
from collections import deque
from collections.abc import Callable
from typing import NamedTuple

from raftq.base.env import Clock, Disk, NotOpenedError
from raftq.base.ids import NEVER, Index, Micros, WriteSeq
from raftq.base.limits import (
    IDLE_MARK_US,
    KIB,
    MIB,
    SECOND,
    STALLED_SYNC_US,
    UNREADABLE_EXIT_US,
    UNSYNCED_BYTES_MAX,
)
from raftq.log.raft.entry import Buffer, Entry
from raftq.log.raft.ready import Write
from raftq.log.storage import index_file
from raftq.log.storage.append import AppendedState, state_after
from raftq.log.storage.durable_end import DurableEnd
from raftq.log.storage.index_file import TailDiscard
from raftq.log.storage.reading import LogFiles, is_read_error
from raftq.log.storage.recovery import RecoveredLog
from raftq.log.storage.replay import ResetPlace
from raftq.log.storage.segment import SEGMENT_HEADER_BYTES, segment_name
from raftq.log.storage.sizes import Sizes
from raftq.log.storage.spare import PreparedSegment, SpareSegment
from raftq.log.storage.unit import MARK, SHUTDOWN, UNIT_HEADER_BYTES, encode_reset, encode_truncate

SPACE_CHECK_US = 100_000
"""The interval between checks of free space, each one cheap system call."""

RECORD_END_US = SECOND
"""How often a log that is never idle records its durable end."""

FAST_BYTES_PER_SECOND = 16 * MIB
"""Above this write rate, the next segment is only allocated, not filled with zeros."""

LARGE_UNIT_BYTES = 64 * KIB
"""The same holds if units of at least this size make up most of the current segment."""

CACHE_STEP_BYTES = 2 * MIB
"""Pages are dropped in aligned steps of this size, because the kernel frees no part of a huge page."""

CACHED_TAIL_BYTES = 2 * MIB
"""At least this much stays cached, because a follower's key index reads what has just been committed."""

_SHORTAGES = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EMFILE, errno.ENFILE})


class _QueuedWrite(NamedTuple):
    """An encoded write."""

    write: Write
    control: int
    """Bytes of the record in front of the entries that discards the log's tail, or resets it to a snapshot."""
    vectors: list[Buffer]
    size: int


class LogWriter:
    """The writing half of `GroupLog`, which sets the two callbacks."""

    on_persisted: Callable[[WriteSeq], None]
    on_failure: Callable[[OSError], None]

    def __init__(
        self, disk: Disk, clock: Clock, directory: str, recovered: RecoveredLog, files: LogFiles, *, sizes: Sizes
    ) -> None:
        appender = recovered.appender
        self.newest: AppendedState = appender.state
        """The state after the newest write, including queued ones."""
        self.pending: dict[Index, Entry] = {}
        """The live entries of queued writes, ascending. They have no file position yet."""
        self.is_full = False
        """Too little free space for new messages. Commands that free space are still written."""
        self.is_pressed = False
        """So little free space that history must be compacted, whatever its age."""
        self.is_critical = False
        """Half of the reserve is gone too. The rest is for acks and compaction, not for fetching history."""
        self.is_following = False
        """Whether another replica serves the reads of this log (rule 9)."""
        self.shortage: str | None = None
        """Why writes are paused (no disk space, no descriptor, a read error), or None."""
        self._unreadable_since = NEVER
        """Since when the reason has been a read error (rule 7)."""
        self._paused_at = Micros(0)
        self._file_bytes = 0
        """The newest segment's file is at least this long."""
        self._next_segment: PreparedSegment | None = None
        self._unsaved_index: tuple[int, bytes] | None = None
        """The previous segment's sequence and index, until the newest one is synced."""
        self.synced_segment = 0
        """The newest segment in which a unit has been synced since the log was opened."""
        self.marked_segment = 0
        """The newest segment with a unit that a restart would know to be synced; 0 if not known yet."""
        self._first_number = appender.number + 1
        """The first unit that this writer has written, or will write, to the newest segment."""
        self.syncs = 0
        self.on_sync: Callable[[int], None] = lambda _us: None
        """Called with the duration of each completed sync, in microseconds."""
        self.bytes_written = 0
        self._disk = disk
        self._clock = clock
        self._directory = directory
        self._sizes = sizes
        self._appender = appender
        self._contents = recovered.contents  # The in-memory indexes of entries and batches.
        self._files = files
        self._voided = recovered.voided
        """The tail truncations and resets in the newest segment."""
        self._spare = SpareSegment(disk, directory, last_sequence=appender.sequence, settled=self._spare_settled)
        self._commit = recovered.commit
        """The commit index, and the log's running hash (chain) there."""
        self.synced_commit_index: Index = recovered.commit[0]
        """After a restart, the replica applies at least this far without a leader."""
        self._queue: deque[_QueuedWrite] = deque()
        self._queued_bytes = 0
        self._unsynced = 0
        """Bytes written and not yet covered by a sync that has returned."""
        self._synced_number = appender.number
        self._last_write_number = appender.number
        """The number of the newest unit that is not a mark."""
        self._marked = (0, Index(0))
        """synced_through and commit index as the newest unit states them."""
        self._syncing: tuple[int, WriteSeq, int, tuple[int, Index]] | None = None
        """The unit number, write sequence, byte count and `_marked` that the sync in flight covers."""
        self._sync_started = Micros(0)
        self._last_sync = self._segment_began = clock.monotonic()
        self._durable_end = DurableEnd(disk, directory, appender.incarnation)
        self._end_recorded_at = self._last_sync
        self._large_bytes = 0
        """Bytes of large units since `_segment_began`."""
        self._dropped_bytes = 0
        """The newest segment's pages before this position have been dropped from the cache."""
        self.next_space_check = Micros(0)
        """When `tick` next checks free space. The check alone does not move `deadline`."""
        self.deadline: Micros = Micros(self._last_sync + IDLE_MARK_US)
        """The latest time for the next call of `tick`."""
        self._failed = False
        self._closed = False
        self._wants_roll = self._has_keeping_reset

    @property
    def tail(self) -> tuple[int, int]:
        """The sequence of the segment being written, and how many bytes of it are written."""
        return self._appender.sequence, self._appender.position

    @property
    def _has_keeping_reset(self) -> bool:
        """Whether the newest segment is to be closed under rule 6."""
        resets = self._contents.keeping_resets
        return bool(resets) and resets[-1].segment == self._appender.sequence

    # --- Writing ------------------------------------------------------------------------------

    def write(self, write: Write, *, at_close: bool = False) -> None:
        """Append a write. `on_persisted` reports its sync; with `at_close`, `close` syncs it."""
        assert write.seq > self.newest.write_seq, "writes come in order"
        assert not self._closed, "written after close"
        assert not at_close or self._syncing is None, "close writes nothing during a sync"
        if self._failed:
            return
        queued = self._encode(write)
        self.newest = state_after(write)
        if write.commit_index > self._commit[0]:
            self._commit = (write.commit_index, write.commit_chain)
        if not at_close and not self._queue and self._may_write(queued):
            self._put(queued, waited=False)
            return
        self._queue.append(queued)
        self._queued_bytes += queued.size
        for entry in write.entries:
            self.pending[entry.index] = entry

    def _encode(self, write: Write) -> _QueuedWrite:
        """Encode the unit's records. Entries that the write discards become unreadable now."""
        vectors: list[Buffer] = []
        size = 0
        if write.reset is not None or write.truncate_from:
            control = self._discard_entries(write)
            vectors.append(control)
            size = len(control)
        control_bytes = size
        for entry in write.entries:
            vectors += entry.vectors
            size += entry.size
        return _QueuedWrite(write, control_bytes, vectors, size)

    def _discard_entries(self, write: Write) -> bytes:
        if write.reset is not None:
            assert not write.truncate_from, "a write resets or truncates"
            self.pending.clear()
            commit_index, commit_chain = self._commit
            segment, position = self.tail  # `_put` corrects these.
            place = ResetPlace(segment, position, commit_index, commit_chain)
            self._contents.reset(write.reset, place)
            if self._has_keeping_reset:
                self.roll_soon()
            return encode_reset(write.reset)
        start = write.truncate_from
        assert start > self._contents.base.index, "what a snapshot covers is not discarded"
        for index in range(start, self.newest.last_index + 1):
            self.pending.pop(Index(index), None)
        if start <= self._contents.entries.last_index:
            self._contents.truncate(start)
        return encode_truncate(start)

    def _may_write(self, queued: _QueuedWrite) -> bool:
        if self._syncing is not None and (self._clock.monotonic() - self._sync_started >= STALLED_SYNC_US):
            return False
        must_roll = self._wants_roll or not self._appender.fits(queued.size)
        if (must_roll and not self._roll(discards=queued.control > 0)) or not self._allocate(queued.size):
            return False
        self.shortage = None
        return True

    def _allocate(self, body_bytes: int) -> bool:
        """Make the file long enough for the next unit; False if that failed."""
        file, end = self._appender.file, self._appender.position + UNIT_HEADER_BYTES + body_bytes
        if end <= self._file_bytes:
            return True
        assert file is not None
        try:
            size = file.size()
        except OSError as error:
            self._pause_or_fail(error, is_read=True)
            return False
        try:
            if size < end:
                file.write(size, [bytes(end - size)])
        except OSError as error:
            self._pause_or_fail(error, is_read=False)
            return False
        self._file_bytes = max(size, end)
        return True

    def _pause_or_fail(self, error: OSError, *, is_read: bool) -> None:
        """Handle an error that occurred before any byte of a unit was written."""
        now = self._clock.monotonic()
        if self.shortage is None:
            self._paused_at = now
            self._unreadable_since = NEVER
        if error.errno in _SHORTAGES:
            self._unreadable_since = NEVER
            self.is_full = True
        else:
            self._unreadable_since = min(self._unreadable_since, now)
            if not is_read or now - self._unreadable_since >= UNREADABLE_EXIT_US:
                self.fail(error)
                return
        self.shortage = error.strerror or str(error)
        self.deadline = min(self.deadline, Micros(now + SPACE_CHECK_US))

    def _put(self, queued: _QueuedWrite, *, waited: bool) -> None:
        """Write the unit to the page cache and index its entries. Unless it `waited`, request a sync."""
        write, control_bytes, vectors, size = queued
        entries = write.entries
        position = self._append(
            vectors,
            size,
            flags=0,
            records=len(entries) + (1 if control_bytes else 0),
            state=state_after(write) if waited else self.newest,
            # A queued write keeps its own commit index. The newest commit may refer to entries of a
            # later queued write, whose indexes still hold other entries at this point of the file.
            commit=(write.commit_index, write.commit_chain) if waited else self._commit,
        )
        if position is None:
            return
        self._last_write_number = self._appender.number
        if not waited:
            self._sync()  # First, so that the disk works while the entries are indexed.
        if write.reset is not None:
            self._voided.note_reset(write.reset)
            if self._contents.place_reset(write.reset.index, self._appender.sequence, position):
                self.roll_soon()
        elif write.truncate_from:
            self._voided.note_truncate(write.truncate_from)
        position += control_bytes
        contents, segment, pending = self._contents, self._appender.sequence, self.pending
        for entry in entries:
            # A later write, still queued, may have discarded this entry.
            if not waited or pending.get(entry.index) is entry:
                contents.entries.append(entry.term, segment, position, entry.size)
                contents.batches.add_entry(entry.vectors[0], segment, position)
                if waited:
                    del pending[entry.index]
            else:
                contents.batches.note_discarded(entry.vectors[0], segment)
            position += entry.size
        if self._appender.position * 2 > self._appender.segment_bytes and self._spare.is_wanted:
            self._prepare_spare()

    def _append(
        self,
        vectors: list[Buffer],
        size: int,
        *,
        flags: int,
        records: int,
        state: AppendedState,
        commit: tuple[Index, bytes],
    ) -> int | None:
        """The position of the unit's body, or None when the write failed."""
        commit_index, commit_chain = commit
        try:
            header = self._appender.append(
                vectors,
                size,
                flags=flags,
                records=records,
                synced_through=self._synced_number,
                commit_index=commit_index,
                commit_chain=commit_chain,
                state=state,
            )
        except OSError as error:
            self.fail(error)
            return None
        self._marked = (self._synced_number, commit_index)
        self._unsynced += UNIT_HEADER_BYTES + size
        self.bytes_written += UNIT_HEADER_BYTES + size
        if size >= LARGE_UNIT_BYTES:
            self._large_bytes += size
        return header.position + UNIT_HEADER_BYTES

    def _flush(self) -> None:
        """Write as many queued units as is allowed, and request a sync."""
        while self._queue and not self._failed and self._may_write(self._queue[0]):
            queued = self._queue.popleft()
            self._queued_bytes -= queued.size
            self._put(queued, waited=True)
        self._sync()

    # --- Syncing ------------------------------------------------------------------------------

    def _sync(self) -> None:
        appender = self._appender
        if self._syncing is not None or self._failed or appender.number == self._synced_number:
            return
        assert appender.file is not None
        self._syncing = (appender.number, appender.state.write_seq, self._unsynced, self._marked)
        self._sync_started = self._clock.monotonic()
        if self.deadline == NEVER:
            self.deadline = Micros(self._sync_started + IDLE_MARK_US)
        appender.file.sync(self._synced)

    def _synced(self, error: OSError | None) -> None:
        if self._closed or self._failed:
            return
        assert self._syncing is not None, "a sync completed that was never requested"
        number, seq, size, (synced_through, committed) = self._syncing
        self._syncing = None
        if error is not None:
            self.fail(error)
            return
        self.syncs += 1
        self._synced_number = number
        self.synced_commit_index = max(self.synced_commit_index, committed)
        self.synced_segment = self._appender.sequence
        if synced_through >= self._first_number:
            self.marked_segment = self._appender.sequence
        self._unsynced -= size
        self._last_sync = self._clock.monotonic()
        self.on_sync(self._last_sync - self._sync_started)
        self._save_index()
        self.on_persisted(seq)
        is_idle = number > self._last_write_number
        is_due = is_idle or self._last_sync - self._end_recorded_at >= RECORD_END_US
        if not self._closed:
            if is_due:
                self._record_end()
            self._flush()
            if self.is_following and not self._failed:
                self._drop_cache()  # Last, so that the disk works meanwhile.

    def _drop_cache(self) -> None:
        file = self._appender.file
        unneeded = self._appender.position - self._unsynced - CACHED_TAIL_BYTES
        stop = unneeded - unneeded % CACHE_STEP_BYTES
        if stop > self._dropped_bytes and self._is_fast():
            assert file is not None
            self._dropped_bytes = stop
            file.drop_cache(stop)

    def _is_fast(self) -> bool:
        """Whether the newest segment has grown faster than `FAST_BYTES_PER_SECOND`."""
        elapsed = max(self._clock.monotonic() - self._segment_began, 1)
        return self._appender.position * SECOND > elapsed * FAST_BYTES_PER_SECOND

    def _record_end(self) -> None:
        self._end_recorded_at = self._last_sync
        last_synced = min(self._last_write_number, self._synced_number)
        if not self._failed and last_synced > 1:  # The first unit only repeats the file `members`.
            self._durable_end.record(segment=self._appender.sequence, unit=last_synced)

    @property
    def has_failed(self) -> bool:
        return self._failed

    def fail(self, error: OSError) -> None:
        """Stop for good, because the disk cannot be trusted any more. Nothing is written or reported after this."""
        if not self._failed:
            self._failed = True
            self.on_failure(error)

    # --- Rolling ------------------------------------------------------------------------------

    def _may_roll(self) -> bool:
        """Whether the current segment is synced: a sync of the next one does not cover it."""
        return self._appender.number <= self._synced_number

    def roll_soon(self) -> None:
        """Start a small segment with the next write, so that the current one can be compacted."""
        self._wants_roll = self._appender.position > SEGMENT_HEADER_BYTES

    def _roll(self, *, discards: bool) -> bool:
        """Switch to the next segment, whose first unit `discards` entries or not; False if that must wait."""
        appender = self._appender
        if not self._may_roll():
            self._sync()
            return False
        try:
            if self._wants_roll:
                self._spare.discard_above(self._sizes.segment_bytes_first)
            prepared = self._next_segment or self._spare.take()
            if prepared is None:
                if self._spare.is_wanted and not self._spare.has_failed:
                    self._prepare_spare()
                if not self._spare.has_failed:
                    return False
                prepared = self._spare.make_now(self._sizes.segment_bytes_first)
        except OSError as error:
            self._pause_or_fail(error, is_read=isinstance(error, NotOpenedError))
            return False
        self._next_segment = prepared
        try:
            file = self._disk.open(f"{self._directory}/{segment_name(prepared.sequence)}")
        except OSError as error:
            self._pause_or_fail(error, is_read=is_read_error(error))
            return False
        self._next_segment, self._wants_roll, self._file_bytes = None, False, 0
        # With a discard, the in-memory index already lacks entries that the segment still holds.
        is_indexed = not discards and not any(queued.control for queued in self._queue)
        self._unsaved_index = (appender.sequence, self._encode_index() if is_indexed else b"")
        self._voided = TailDiscard()
        appender.begin(file, sequence=prepared.sequence, segment_bytes=prepared.segment_bytes)
        self._segment_began = self._clock.monotonic()
        self._large_bytes = 0
        self._dropped_bytes = 0
        self._first_number = appender.number + 1
        self._files.current(appender)
        return True

    def _encode_index(self) -> bytes:
        """The finished segment's index, so that recovery need not scan it; empty if it can have none."""
        appender, contents = self._appender, self._contents
        if 0 in contents.entries.run_of(appender.sequence).lengths:
            return b""  # Recovery finds holes by scanning the segment; an index file would hide them.
        return index_file.encode(
            sequence=appender.sequence,
            incarnation=appender.incarnation,
            last_header=appender.last_header,
            voided=self._voided,
            entries=contents.entries,
            batches=contents.batches,
        )

    def _save_index(self) -> None:
        """Write the previous segment's index file, once the newest segment has been synced.

        Even an empty one tells recovery that a later segment had data. If it came earlier, a power loss
        during the roll could look like the loss of that segment, and the replica would never vote again.
        """
        if self._unsaved_index is not None:
            sequence, data = self._unsaved_index
            self._unsaved_index = None
            if data:
                index_file.save(self._disk, self._directory, sequence, data)
            else:
                index_file.seal(self._disk, self._directory, sequence)

    def _prepare_spare(self) -> None:
        wanted = min(2 * self._appender.segment_bytes, self._sizes.segment_bytes_max)
        if self._wants_roll or self._disk.free_bytes() - wanted < self._sizes.reserve_bytes:
            wanted = self._sizes.segment_bytes_first
        # Filling a spare with zeros makes later syncs cheaper, but doubles the bytes written. A
        # fast log needs the bandwidth more, and must not wait for its next segment. A log of large
        # units has few syncs to gain from, and the zeros would delay those of the other logs.
        bulky = 2 * self._large_bytes > self._appender.position
        self._spare.prepare(wanted, written=not (self._is_fast() or bulky))

    def _spare_settled(self) -> None:
        if self._failed:
            return
        if self._spare.error is not None and self._spare.error.errno == errno.ENOSPC:
            self.is_full = True
        self._flush()

    # --- Time ---------------------------------------------------------------------------------

    @property
    def commit_index(self) -> Index:
        return self._commit[0]

    @property
    def commit_chain(self) -> bytes:
        """The chain value at `commit_index`, which is known without a read."""
        return self._commit[1]

    def set_commit(self, index: Index, chain: bytes) -> None:
        """Record the newest commit, for the next unit or idle mark."""
        if index > self._commit[0]:
            self._commit = (index, chain)
            if self.deadline == NEVER:
                self.deadline = Micros(self._last_sync + IDLE_MARK_US)

    def tick(self, monotonic: Micros) -> None:
        """Check free space and write an idle mark, when they are due."""
        if self._closed or self._failed:
            self.deadline = NEVER
            return
        if monotonic >= self.next_space_check:
            self.next_space_check = Micros(monotonic + SPACE_CHECK_US)
            if self.shortage is not None:
                self._resume()
                if self.has_failed:
                    return
            free = self._disk.free_bytes()
            lacks_resources = self.shortage is not None and self._unreadable_since == NEVER
            self.is_full = free < self._sizes.reserve_bytes or lacks_resources
            self.is_critical = free < self._sizes.reserve_bytes // 2
            self.is_pressed = free < self._sizes.pressed_bytes
        is_idle = self._syncing is None and not self._queue
        idle_since = self._last_sync if is_idle else monotonic
        if idle_since + IDLE_MARK_US > monotonic:
            self.deadline = Micros(idle_since + IDLE_MARK_US)
            return
        self.deadline = NEVER
        if self._has_keeping_reset and not self.is_full and not self._roll(discards=False):
            self.deadline = Micros(monotonic + IDLE_MARK_US)  # The next segment is not ready.
        if self._wants_mark and not self.has_failed and self._allocate(0):
            self._append([], 0, flags=MARK, records=0, state=self._appender.state, commit=self._commit)
            self._sync()

    def _resume(self) -> None:
        """Retry the paused writes, or the paused mark."""
        if self._queue:
            self._flush()
        elif self._allocate(0):
            self.shortage = None

    @property
    def _wants_mark(self) -> bool:
        """Whether a sync or a commit is not yet recorded in any unit."""
        synced, committed = self._marked
        if self._contents.keeping_resets and synced < self._first_number:
            return True  # Rule 6.
        return synced < self._last_write_number or committed < self._commit[0]

    @property
    def unsynced_bytes(self) -> int:
        """Written or queued, and not synced."""
        return self._unsynced + self._queued_bytes

    @property
    def is_busy(self) -> bool:
        return self.unsynced_bytes > UNSYNCED_BYTES_MAX

    def sync_age(self, monotonic: Micros) -> Micros:
        """How long the outstanding sync, or a pause of writes, has lasted; 0 when there is none."""
        if self.shortage is not None and self._queue:
            return Micros(monotonic - self._paused_at)
        return Micros(0 if self._syncing is None else monotonic - self._sync_started)

    def close(self) -> None:
        """Write and sync the queued writes and a final mark. Blocks. No callback runs after this.

        If a sync is in flight, the log ends as if the process were killed: that sync may have
        failed, and Linux reports the error to only one caller, so a second sync proves nothing.
        """
        if self._closed:
            return
        self._closed = True
        self._spare.close()
        if not self._failed and self._syncing is None and self.shortage is None:
            self._write_end()
        self._record_end()

    def _write_end(self) -> None:
        appender = self._appender
        assert appender.file is not None
        while self._queue:
            # This may exceed the segment's size, because a roll would have to wait.
            self._put(self._queue.popleft(), waited=True)
            if self._failed:
                return  # A valid unit after the gap would look like corruption.
        if appender.number > self._synced_number:
            appender.file.sync_now()
            self._synced_number = appender.number
        self._append([], 0, flags=MARK | SHUTDOWN, records=0, state=appender.state, commit=self._commit)
        appender.file.sync_now()
