"""Crash recovery: turns the files in a directory into a durable log that is ready for appends.

`GroupLog.open` runs it. A segment consists of *units*, which are numbered, atomic appends (`segment.py`). Each
records the commit index at its time, the *commit mark*. A spare is a preallocated segment. The steps are:

 1. List the directory, ignoring temporary files.
 2. Follow the headers' `continues` pointers back from the newest segment.
 3. Scan the units, and find M, the highest unit number known to be synced.
 4. Classify any break as a torn tail, corruption or lost durable state (`walk.py`).
 5. Replay the records (`replay.py`). A tail truncation at or below the commit mark is corruption.
 6. Take term, vote, log end and chain hash from the last retained unit; compare them with the replay.
 7. Select the snapshot. One that is beyond the log or disagrees with its hash chain is installed, by a reset.
 8. Copy the units after M to a new segment (temporary name, sync, rename, directory sync), and
    delete unfinished and unused files.
 9. Only now may the caller vote, acknowledge or report a last index.
10. The commit index is the higher of the snapshot and the commit mark, unless an intact entry contradicts the mark.

A crash at any point leaves either the old files untouched or the new segment durable. Only files
that provably hold no data are deleted: temporary files, blank spares, and segments whose units have
all been copied. Corruption never deletes a file.

`ReadGuard` keeps a read error from being taken for damage in these steps.
"""

import errno
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from typing import Any, Final, NamedTuple, cast

from raftq.base.env import Buffer, Disk, File
from raftq.base.ids import NOBODY, Index, WriteSeq
from raftq.errors import Corrupted
from raftq.log.raft.entry import ENTRY_HEADER_BYTES, GENESIS, HEADER, parse, verify
from raftq.log.raft.membership import Membership
from raftq.log.raft.membership import decode as decode_membership
from raftq.log.raft.membership import encode as encode_membership
from raftq.log.raft.ready import HardState, SnapshotMeta
from raftq.log.storage import horizon, index_file, small_file
from raftq.log.storage import walk as durable_end
from raftq.log.storage.entry_index import FileLocation
from raftq.log.storage.file_access import CachedFile, FileCache
from raftq.log.storage.horizon import Horizon
from raftq.log.storage.index_file import SealedIndex, TailDiscard
from raftq.log.storage.replay import NO_BASE, LogContents, UnitReplay
from raftq.log.storage.segment import (
    AMNESIAC,
    BLOCK_BYTES,
    EMPTY_STATE,
    AppendedState,
    Appender,
    Readable,
    UnitHeader,
    encode_reset,
    index_name,
    is_blank,
    is_index,
    is_segment,
    is_spare,
    segment_name,
    sequence_of,
    state_of,
)
from raftq.log.storage.segment import HEADER as UNIT_HEADER
from raftq.log.storage.small_file import TEMPORARY
from raftq.log.storage.snapshot_store import SnapshotStore
from raftq.log.storage.walk import Condition, LiveSegment, SegmentLayout, SegmentWalk, lay_out

MEMBERS: Final = "members"
"""The first membership, as a small file."""

Progress = Callable[[int, int], None]
"""Called with the number of segments read so far, and their total."""

PADDING_SHARE: Final = 8
"""A new segment is padded with zeros only if the disk has space for this many of them.

Nor is it if the log has this many segments that are less than 1/PADDING_SHARE used. Each opening begins a segment,
so a node that exits and restarts over and over would fill its disk with zeros.
"""

_TOLERATED_MAX: Final = 20_000
"""More failed reads than a whole segment has blocks. Beyond that, the disk has failed, and not a file."""

_SHORTAGES: Final = frozenset({errno.EMFILE, errno.ENFILE, errno.ENOMEM})
"""These errors say nothing about the file, however long they last."""


@dataclass(slots=True)
class RecoveredLog:
    """A recovered log, durable up to its end, and the appender that continues it."""

    appender: Appender
    contents: LogContents
    snapshots: SnapshotStore
    state: HardState
    commit: tuple[Index, bytes]
    condition: Condition
    damage: tuple[str, ...]
    contradictions: tuple[str, ...]
    """Inconsistencies that no peer can repair, such as valid units that disagree."""
    tail_cut: bool
    """Whether a torn write at the end of the log was discarded."""
    voided: TailDiscard
    """The tail truncations and resets in the segment being written."""


def create(
    disk: Disk,
    directory: str,
    *,
    incarnation: int,
    boot: int,
    membership: Membership,
    segment_bytes: int,
    keeps_history: bool = False,
) -> RecoveredLog:
    """Create an empty replica durably. An interrupted earlier creation is started over.

    Raises: FileExistsError if the directory already holds a log; OSError.
    """
    disk.make_directory(directory)
    names = disk.names(directory)
    if any(is_segment(name) for name in names):
        raise FileExistsError(f"{directory} holds a log already")
    durable_end.forget_durable_end(disk, directory, names)
    appender = Appender(incarnation=incarnation, boot=boot)
    meta = NO_BASE._replace(membership=membership)
    # Otherwise the only copy would be in the first unit, which no peer can repair.
    small_file.save(disk, f"{directory}/{MEMBERS}", encode_membership(membership))

    def write() -> None:
        _append_reset(appender, meta, EMPTY_STATE, synced_through=0)

    _new_segment(disk, directory, appender, segment_bytes, write, may_pad=True)
    _drop_temporaries(disk, directory, disk.names(directory))
    contents = LogContents(keeps_history=keeps_history)
    contents.reset(meta)
    state = appender.state
    return RecoveredLog(
        appender=appender,
        contents=contents,
        snapshots=SnapshotStore(disk, directory, incarnation),
        state=HardState(state.term, state.vote, Index(0), state.write_seq),
        commit=(Index(0), GENESIS),
        condition=Condition.OK,
        damage=(),
        contradictions=(),
        tail_cut=False,
        voided=TailDiscard(reset=meta),
    )


class LogRecovery:
    """Recovers the log in one directory, by the steps in this module's docstring."""

    def __init__(
        self,
        disk: Disk,
        directory: str,
        *,
        incarnation: int,
        boot: int,
        segment_bytes: int,
        progress: Progress | None = None,
        keeps_history: bool = False,
        check_end: Callable[[SegmentWalk], None] | None = None,  # It may raise, to prevent step 8.
        is_inherited: bool = False,
    ) -> None:
        self._is_inherited = is_inherited  # A new replica takes the log over, and has made no promise to lose.
        self._check_end = check_end
        self._disk = disk
        self._progress = progress
        self._segments_read = 0
        self._directory = directory
        self._incarnation = incarnation  # The replica's random id.
        self._boot = boot  # The system's boot id. While it is the same, the page cache is intact.
        self._segment_bytes = segment_bytes
        self._files: dict[int, CachedFile] = {}
        self._names: dict[int, str] = {}
        self._all_names: list[str] = []
        self._snapshots = SnapshotStore(disk, directory, incarnation)
        self._missing: list[str] = []
        self._horizon = self._load_horizon()  # What compaction has removed.
        self._replay = UnitReplay(self._horizon, keeps_history=keeps_history)

    def run(self) -> RecoveredLog:
        """Recover the log. It is durable when this returns.

        Raises: OSError if the disk cannot be written.
        """
        names = self._all_names = self._disk.names(self._directory)
        with FileCache(lambda name: self._disk.open(f"{self._directory}/{name}")) as cache:
            self._open_files(names, cache)
            packed = () if self._horizon is None else self._horizon.packed
            layout = lay_out(self._files, self._incarnation, packed, names=names)
            replay = self._replay
            self._rewind(layout)
            walk = SegmentWalk(layout, replay, boot=self._boot, indexes=self)
            walk.run()
            self._check_newest_segment(walk)
            if self._check_end is not None:
                self._check_end(walk)
            if self._is_inherited:
                walk.amnesia.clear()
            self._restore_base()
            self._snapshots.scan()
            self._rename_used_spares(walk)
            appender = self._rewrite_tail(walk)
            self._undo_useless_rewind()
            if walk.durable is not None and walk.durable[0] in self._names:
                index_file.seal(self._disk, self._directory, walk.durable[0])
            condition = walk.condition
            if condition is Condition.OK and (replay.problems or self._missing):
                condition = Condition.DAMAGED
            commit = self._commit(appender)
            if condition is Condition.OK:
                self._drop_rewritten(walk)
            self._drop_blank_spares(walk)
            _drop_temporaries(self._disk, self._directory, names)
            durable_end.forget_durable_end(self._disk, self._directory, names)
        state = appender.state
        # `amnesia` lists the signs that durable state, such as a vote, is lost. The replica is then AMNESIAC.
        damage = (*walk.amnesia, *walk.problems, *replay.problems, *self._missing)
        return RecoveredLog(
            appender=appender,
            contents=replay.contents,
            snapshots=self._snapshots,
            state=HardState(state.term, state.vote, commit[0], state.write_seq),
            commit=commit,
            condition=condition,
            damage=(*damage, *self._snapshots.problems),
            contradictions=(*replay.problems, *self._unknown_membership()),
            tail_cut=walk.tail_cut,
            voided=replay.voided,
        )

    def _load_horizon(self) -> Horizon | None:
        try:
            return horizon.load(self._disk, self._directory)
        except (Corrupted, OSError) as error:
            self._missing.append(str(error))
            return None

    def _rewind(self, layout: SegmentLayout) -> None:
        """Read the entries below the horizon's base too, if their messages may never have been copied."""
        contents = self._replay.contents
        oldest = layout.segments[0].header if layout.segments else None
        if self._horizon is not None and oldest is not None and contents.keeps_history:
            contents.start_at(self._horizon.rewound(oldest))

    def _undo_useless_rewind(self) -> None:
        """Return to the stored horizon unless a reset has kept committed entries below its base.

        Without a reset record, nothing tells which of those entries a snapshot has replaced.
        """
        contents, stored = self._replay.contents, self._horizon
        if stored is None or contents.horizon is stored:
            return
        entries = contents.entries
        if contents.keeping_resets and entries.location(entries.first_index) is not None:
            return
        contents.horizon = stored
        if contents.base.index <= stored.base.index <= entries.last_index:
            contents.drop_through(stored.base)

    def _check_newest_segment(self, walk: SegmentWalk) -> None:
        """Detect a missing newest segment: an index file proves that a later segment existed."""
        indexed = (sequence_of(name) or 0 for name in self._all_names if is_index(name))
        sealed = max(indexed, default=0)
        # A power loss may undo the rename and the first write of the next segment. Any later blank spare
        # was prepared for a segment after that one.
        has_successor = any(
            sequence == sealed + 1 or not (is_spare(name) and is_blank(self._files[sequence]))
            for sequence, name in self._names.items()
            if sequence > sealed
        )
        if sealed and not has_successor:
            walk.amnesia.append(f"the segment that continued segment {sealed} is missing")

    def _restore_base(self) -> None:
        """If the first unit is lost, read the initial membership from the `members` file.

        A replica that inherits the log starts without members, like any other that joins a group.
        """
        contents = self._replay.contents
        if contents.base is not NO_BASE:
            return
        path = f"{self._directory}/{MEMBERS}"
        if self._is_inherited:
            small_file.save(self._disk, path, encode_membership(Membership(())))
        try:
            stored = small_file.load(self._disk, path)
        except (Corrupted, OSError) as error:
            self._missing.append(str(error))
            return
        if stored is not None:
            membership = decode_membership(memoryview(stored))
            contents.base = contents.base._replace(membership=membership)

    def _unknown_membership(self) -> tuple[str, ...]:
        # A known membership can be empty: a replacement replica starts with no members.
        known = self._replay.contents.base is not NO_BASE or self._snapshots.newest
        return () if known else ("the first membership is lost, and no snapshot has one",)

    def _open_files(self, names: list[str], cache: FileCache) -> None:
        """Open the segments, and the spares too: a crash may have undone a spare's rename."""
        for name in names:
            sequence = sequence_of(name)
            if sequence is None or not (is_segment(name) or is_spare(name)):
                continue
            if sequence not in self._files:  # Sorted, segments come before spares.
                self._files[sequence] = cache.open(name)
                self._names[sequence] = name

    def load(self, segment: LiveSegment) -> SealedIndex | None:
        """The index of a sealed segment, if it has a valid one."""
        if self._progress is not None:
            self._progress(self._segments_read, len(self._files))
        self._segments_read += 1
        name = index_name(segment.sequence)
        if segment.stop is None or name not in self._all_names:
            return None
        try:
            with closing(self._disk.open(f"{self._directory}/{name}")) as file:
                data = file.read(0, file.size())
        except OSError:
            return None
        sealed = index_file.load(
            data, segment.readable, sequence=segment.sequence, incarnation=self._incarnation, stop=segment.stop
        )
        return sealed if sealed is not None and self._lists_all(segment, sealed) else None

    def _lists_all(self, segment: LiveSegment, sealed: SealedIndex) -> bool:
        """Whether an index has all entries that the log needs from its segment.

        It omits those before a reset, and those that were truncated when it was written.
        """
        assert segment.header is not None
        contents, voided = self._replay.contents, sealed.voided
        first_written = segment.header.last_index + 1
        if voided.reset is not None:
            if contents.may_keep_before(voided.reset.index):
                return False
            first_written = voided.reset.index + 1
        elif voided.truncate_from:
            first_written = min(first_written, voided.truncate_from)
        return sealed.entries.first_index <= max(first_written, contents.base.index + 1)

    def rebuild(self, segment: LiveSegment, last: UnitHeader) -> None:
        """Write a segment's missing or invalid index file."""
        contents = self._replay.contents
        # An index file would hide the entries that a reset has skipped.
        has_skipped = 0 in contents.entries.run_of(segment.sequence).lengths
        if not self._replay.problems and not has_skipped:
            data = index_file.encode(
                sequence=segment.sequence,
                incarnation=self._incarnation,
                last_header=UNIT_HEADER.pack(*last),
                voided=self._replay.voided,
                entries=contents.entries,
                batches=contents.batches,
            )
            index_file.save(self._disk, self._directory, segment.sequence, data)

    def _rename_used_spares(self, walk: SegmentWalk) -> None:
        """Redo spare renames that a power loss undid. These need not be durable either."""
        for segment in walk.layout.segments:
            name = self._names[segment.sequence]
            if is_spare(name):
                used = self._names[segment.sequence] = segment_name(segment.sequence)
                self._disk.rename(f"{self._directory}/{name}", f"{self._directory}/{used}")
                self._files[segment.sequence].name = used

    def _rewrite_tail(self, walk: SegmentWalk) -> Appender:
        """Copy the unsynced tail to a new segment, then reset the log if it does not lead to its snapshot."""
        flags = AMNESIAC if walk.condition is Condition.AMNESIAC else 0  # Lost state stays flagged.
        appender = Appender(incarnation=self._incarnation, boot=self._boot, flags=flags)
        if walk.durable is not None:  # The last unit that is known to be synced, and its segment.
            sequence, header = walk.durable
            appender.resume(sequence=sequence, header=header)
        # Skip the numbers of missing units up to M, so that the next recovery finds the loss too.
        appender.number = synced_through = walk.marked

        def write() -> None:
            self._replay.begin_segment()
            if walk.tail:
                appender.number = walk.tail[0][1].number - 1
            for _, header, body in walk.tail:
                rewritten = appender.append(
                    (body,) if body else (),
                    len(body),
                    flags=header.flags,
                    records=header.records,
                    synced_through=synced_through,
                    commit_index=header.commit_index,
                    commit_chain=header.commit_chain,
                    state=state_of(header),
                )
                self._replay.accept(appender.sequence, rewritten, body)
            winner = self._winning_snapshot(appender)
            if winner is not None:
                self._replay.reset(winner, appender.sequence, appender.position)
                state = appender.state
                _append_reset(
                    appender,
                    winner,
                    state._replace(
                        write_seq=WriteSeq(state.write_seq + 1),
                        term=max(state.term, winner.term),
                        vote=state.vote if state.term >= winner.term else NOBODY,
                    ),
                    synced_through=synced_through,
                )
            appender.write_header()

        may_pad = self._count_barely_used(walk.layout) < PADDING_SHARE
        _new_segment(self._disk, self._directory, appender, self._segment_bytes, write, may_pad=may_pad)
        return appender

    def _count_barely_used(self, layout: SegmentLayout) -> int:
        """Count the segments that are superseded, or that hold far less than a new one is padded to."""
        least_bytes = self._segment_bytes // PADDING_SHARE
        used = [each for each in layout.segments if each.stop is None or each.stop >= least_bytes]
        return len(self._files) - len(used)

    def _winning_snapshot(self, appender: Appender) -> SnapshotMeta | None:
        """The snapshot that has to be installed, if any (step 7)."""
        contents, newest = self._replay.contents, self._snapshots.newest
        if newest is not None and newest.index >= contents.base.index:
            if newest.index > contents.entries.last_index:
                return newest
            if self._chain(appender, newest.index) not in {None, newest.chain}:
                if self._is_valid(appender, newest.index):
                    return newest
                contents.lose(newest.index, newest.index)
                self._missing.append(f"entry {newest.index}, the snapshot's last, is damaged")
        begins = max(contents.base.index, contents.reset_index)
        if begins and (newest is None or newest.index < begins):
            self._missing.append(f"the snapshot at {begins} is missing or damaged")
        return None

    def _is_valid(self, appender: Appender, index: Index) -> bool:
        """Whether an entry follows from its predecessor.

        If not, it is corrupted, and its chain is no reason to drop the acknowledged log after it.
        """
        previous, file, location = (self._chain(appender, Index(index - 1)), *self._locate(appender, index))
        if previous is None or file is None or location is None:
            return False
        try:
            entry = parse(memoryview(file.read(location.position, location.length)))
        except Corrupted:
            return False
        return entry.index == index and verify(entry, previous)

    def _commit(self, appender: Appender) -> tuple[Index, bytes]:
        """The higher of the snapshot's index and the commit mark, unless an intact entry contradicts the mark.

        A mark on a lost entry counts. A follower would otherwise discard committed entries to replace the lost
        ones, and the next recovery would take that truncation for damage beyond repair.
        """
        contents, newest = self._replay.contents, self._snapshots.newest
        best = (contents.base.index, contents.base.chain)
        if newest is not None and newest.index > best[0]:
            best = (newest.index, newest.chain)
        marked, marked_chain = self._replay.commit_index, self._replay.commit_chain
        has_chain = marked_chain != GENESIS  # A writer that lacks the hash records zeros.
        if not has_chain or not best[0] < marked <= contents.entries.last_index:
            return best
        is_contradicted = self._chain(appender, marked) != marked_chain and self._is_valid(appender, marked)
        return best if is_contradicted else (marked, marked_chain)

    def _chain(self, appender: Appender, index: Index) -> bytes | None:
        contents = self._replay.contents
        if index == contents.base.index:
            return contents.base.chain
        file, location = self._locate(appender, index)
        return None if file is None or location is None else read_chain(file, location)

    def _locate(self, appender: Appender, index: Index) -> tuple[Readable | None, FileLocation | None]:
        """An entry's file and location; (None, None) if it is lost."""
        location = self._replay.contents.entries.location(index)
        if location is None:
            return None, None
        is_new = location.segment == appender.sequence
        return appender.file if is_new else self._files[location.segment], location

    def _drop_rewritten(self, walk: SegmentWalk) -> None:
        """Delete the segments whose units were all copied to the new one."""
        living = walk.durable[0] if walk.durable else 0
        for segment, _, _ in walk.tail:
            name = self._names.get(segment.sequence)
            if segment.sequence > living and segment.sequence in walk.clean and name:
                del self._names[segment.sequence]
                self._disk.remove(f"{self._directory}/{name}")

    def _drop_blank_spares(self, walk: SegmentWalk) -> None:
        """Delete the spares that hold only zeros."""
        live = {segment.sequence for segment in walk.layout.segments}
        for sequence, name in self._names.items():
            if is_spare(name) and sequence not in live and is_blank(self._files[sequence]):
                self._disk.remove(f"{self._directory}/{name}")


def read_chain(file: Readable, location: FileLocation) -> bytes | None:
    """The chain value in the header of the entry at `location`."""
    data = file.read(location.position, ENTRY_HEADER_BYTES)
    return bytes(HEADER.unpack(data)[10]) if len(data) == ENTRY_HEADER_BYTES else None


def _append_reset(appender: Appender, meta: SnapshotMeta, state: AppendedState, *, synced_through: int) -> None:
    """Append a reset record, which starts a new log or restarts one after a snapshot."""
    record = encode_reset(meta)
    after = state._replace(last_index=meta.index, last_term=meta.term, last_chain=meta.chain)
    appender.append(
        (record,),
        len(record),
        flags=0,
        records=1,
        synced_through=synced_through,
        commit_index=meta.index,
        commit_chain=meta.chain,
        state=after,
    )


def _new_segment(
    disk: Disk, directory: str, appender: Appender, segment_bytes: int, write: Callable[[], None], *, may_pad: bool
) -> None:
    """Create a segment that gets its final name only once the output of `write` is durable."""
    # Temporary and spare files count, so that no sequence is reused for different bytes.
    names = disk.names(directory)
    known = [sequence_of(name) for name in names]
    sequence = max((number for number in known if number is not None), default=0) + 1
    path = f"{directory}/{segment_name(sequence)}"
    file = disk.open(path + TEMPORARY, create=True)
    appender.begin(file, sequence=sequence, segment_bytes=segment_bytes)
    try:
        write()
        # Zero padding saves later syncs a size change. A nearly full disk goes without.
        missing = segment_bytes - appender.position
        if may_pad and missing > 0 and disk.free_bytes() >= PADDING_SHARE * segment_bytes:
            file.write(appender.position, [bytes(missing)])
        _sync_and_close(file)
    except OSError:
        # Repeated attempts leave one temporary file, which records the highest sequence used.
        file.close()
        _drop_temporaries(disk, directory, names)
        raise
    disk.rename(path + TEMPORARY, path)
    disk.sync_directory(directory)
    appender.file = disk.open(path)


def _sync_and_close(file: File) -> None:
    file.sync_now()
    file.close()


def _drop_temporaries(disk: Disk, directory: str, names: list[str]) -> None:
    for name in names:
        if name.endswith(TEMPORARY):
            disk.remove(f"{directory}/{name}")


class FailedRead(NamedTuple):
    """A read that has failed. One of no bytes stands for opening the file."""

    path: str
    position: int
    length: int
    error: OSError

    def fails_again(self, disk: Disk) -> bool:
        try:
            with suppress(FileNotFoundError), closing(disk.open(self.path)) as file:
                file.read(self.position, self.length)
        except OSError:
            return True
        return False


class UnreadableLogError(OSError):
    """A log was not opened, because of this read error."""

    def __init__(self, read: FailedRead) -> None:
        super().__init__(read.error.errno, f"{read.path} cannot be read: {read.error.strerror}")
        self.read = read


class _RecoveryAbortedError(Exception):
    """Unwinds a recovery. It is no OSError, which the readers of files would handle."""


class ReadGuard:
    """Watches the reads through `disk` during a `with` block, which may raise UnreadableLogError.

    Recovery treats what it cannot read like corrupted bytes. At the end of a log, those mean a torn write or lost
    durable state, and it would cut off acknowledged entries or never vote again because of a passing error.
    So a node opens its logs through a `ReadGuard`, which has two modes:

        strict     The first read error ends the recovery, as a crash at that point would.
        tolerant   Unreadable blocks count as corruption, which peers can repair. This is for errors that have lasted.
                   The recovery still ends before it writes, if such a block may hold the end of the log.
    """

    def __init__(self, disk: Disk, *, is_tolerant: bool) -> None:
        self._disk = disk
        self._is_tolerant = is_tolerant
        self._is_watching = True
        self._opened: list[File] = []
        self.failures: list[FailedRead] = []
        self.disk = cast("Disk", _GuardedDisk(disk, self._open))

    def __enter__(self) -> "ReadGuard":
        return self

    def __exit__(self, _kind: object, error: BaseException | None, _trace: object) -> None:
        self._is_watching = False
        opened, self._opened = self._opened, []
        if isinstance(error, _RecoveryAbortedError):
            for file in opened:
                file.close()
            raise UnreadableLogError(self.failures[-1]) from None

    def _open(self, path: str, create: bool) -> File:
        if not self._is_watching:
            return self._disk.open(path, create=create)
        try:
            file = self._disk.open(path, create=create)
        except OSError as error:
            if not create and not isinstance(error, FileNotFoundError):
                self._failed(FailedRead(path, 0, 0, error))
            raise
        self._opened.append(file)
        return _GuardedFile(file, self._failed)

    def _failed(self, read: FailedRead) -> None:
        if not self._is_watching:
            return
        self.failures.append(read)
        may_be_damage = read.error.errno not in _SHORTAGES and len(self.failures) <= _TOLERATED_MAX
        if not (self._is_tolerant and may_be_damage):
            raise _RecoveryAbortedError

    def check_end(self, walk: SegmentWalk) -> None:
        """End the recovery if a failed read may have hidden the log's last writes.

        Recovery continues the log from the last unit that it knows to be synced, which supersedes all
        after that for good. A segment's header says which data it has superseded, and is needed too.
        """
        if not self.failures:
            return
        if walk.amnesia or walk.durable is None:
            raise _RecoveryAbortedError
        sequence, last = walk.durable
        for read in self.failures:
            name = read.path.rpartition("/")[2]
            # The scanner repeats a longer read in blocks, which tell where the error is.
            is_in_log = (is_segment(name) or is_spare(name)) and read.length <= BLOCK_BYTES
            stop = (sequence_of(name) or 0, read.position + read.length)
            if is_in_log and (read.position == 0 or stop > (sequence, last.end)):
                self.failures.append(read)  # The last one is reported.
                raise _RecoveryAbortedError


class _GuardedDisk:
    """A disk whose files are opened by a guard."""

    def __init__(self, disk: Disk, open_file: Callable[[str, bool], File]) -> None:
        self._disk = disk
        self._open_file = open_file

    def open(self, path: str, *, create: bool = False) -> File:
        return self._open_file(path, create)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._disk, name)


class _GuardedFile:
    """A file that reports its read errors before it raises them."""

    def __init__(self, file: File, failed: Callable[[FailedRead], None]) -> None:
        self._file = file
        self._failed = failed

    @property
    def path(self) -> str:
        return self._file.path

    def read(self, position: int, length: int) -> bytes:
        try:
            return self._file.read(position, length)
        except OSError as error:
            self._failed(FailedRead(self.path, position, length, error))
            raise

    def size(self) -> int:
        try:
            return self._file.size()
        except OSError as error:
            self._failed(FailedRead(self.path, 0, 0, error))
            raise

    def write(self, position: int, vectors: Sequence[Buffer]) -> None:
        self._file.write(position, vectors)

    def sync(self, done: Callable[[OSError | None], None]) -> None:
        self._file.sync(done)

    def sync_now(self) -> None:
        self._file.sync_now()

    def drop_cache(self, stop: int) -> None:
        self._file.drop_cache(stop)

    def close(self) -> None:
        self._file.close()
