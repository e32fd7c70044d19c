"""Owns a running replica's kept files, which hold the needed batches of log entries that were deleted.

A manifest lists the files. The replica is *complete* if they have every batch that it needs from
before its log. An incomplete replica cannot lead, and fetches batches from its peers
(`log/host/repair/fetch_kept.py`). A batch is dead once it is settled and no audit needs it.

Rules:

1. A file is listed only once it is durable, and deleted only once a manifest without it is durable.
   Otherwise a crash would leave a manifest that lists a missing file, which is a loss.
2. A file that leaves out dead messages is listed only once the commit index on disk covers the
   entries that made them dead. Otherwise all replicas could restart without applying those entries,
   need a message that none has, and so never elect the leader that would tell them it is settled.
3. `complete_through` advances only over entries that were copied without a loss. So a truncation over
   lost entries, or a snapshot from a peer, leaves the replica incomplete instead of silently lacking messages.
4. A file that is damaged, or that the manifest does not list, is not deleted until the replica is
   complete. Until then it may hold the last copy of a batch.
5. A file is listed only if it can be read back. On a disk that fails all reads, a repair would otherwise
   store the same batches in every pass, and that would count as progress until the disk was full.

Long operations are generators, which yield the bytes of each step, or 0 while they wait for the disk.

Consumed messages are left out, so only the state machine knows whether a missing batch is a loss. Storage may not
import it, and asks through `MessageNeeds`, which `raftq.log.machine.Retaining` satisfies.
"""

from collections.abc import Callable, Collection, Iterator
from contextlib import closing, contextmanager, suppress
from functools import partial
from typing import NamedTuple, Protocol

from raftq.base.env import Disk
from raftq.base.ids import Index, Offset, PartitionNumber, QueueId
from raftq.errors import Corrupted
from raftq.log.storage import small_file
from raftq.log.storage.damage import LogDamage
from raftq.log.storage.disk_space import Sizes
from raftq.log.storage.disk_wait import Done, wait_for
from raftq.log.storage.kept.files import DamagedBatches, KeptFiles
from raftq.log.storage.kept.kept_format import (
    MANIFEST,
    KeptFile,
    KeptManifest,
    PlacementKey,
    encode_manifest,
    file_name,
    number_of,
)
from raftq.log.storage.kept.writer import KeptWriter, SplitResidue
from raftq.log.storage.listings import FileListings
from raftq.log.storage.replay import LogContents


class PartitionBounds(Protocol):
    """Where the state machine expects one partition's batches to be.

    Below `released`, no batch is needed. From `passed` on, batches are still in the log. Those in
    between may be only in kept files. `arrival` rises each time the partition moves into the group.
    `splits_first` lets a batch's first message be stored alone. `keeps_last` (retention by key) asks for
    early rewrites.
    """

    @property
    def queue(self) -> QueueId: ...
    @property
    def partition(self) -> PartitionNumber: ...
    @property
    def arrival(self) -> int: ...
    @property
    def released(self) -> Offset: ...
    @property
    def passed(self) -> Offset: ...
    @property
    def splits_first(self) -> bool: ...
    @property
    def keeps_last(self) -> bool: ...


class PassingState(Protocol):
    """Records that a group's truncations may go past messages that are still needed."""

    @property
    def kept_after(self) -> Index:
        """The end of the last truncation that passed none. No earlier entry has a needed batch."""
        ...


class MessageNeeds(Protocol):
    """Tells which messages a replica must have."""

    @property
    def passing(self) -> PassingState | None:
        """None as long as every needed batch is in the log, so that no kept file is required."""
        ...

    def kept(self) -> Iterator[PartitionBounds]:
        """The group's partitions."""
        ...

    def kept_of(self, queue: QueueId, partition: PartitionNumber) -> PartitionBounds | None:
        """One partition, or None if it is deleted or unknown."""
        ...

    def first_needed(self, queue: QueueId, partition: PartitionNumber, start: Offset, stop: Offset) -> Offset | None:
        """The first offset in [start, stop) whose loss would be the loss of a message."""
        ...


class CommitMarks(Protocol):
    """The part of `LogWriter` that rule 2 reads."""

    @property
    def shortage(self) -> object:
        """None unless the log cannot write, for example because the disk is full."""
        ...

    @property
    def commit_index(self) -> Index: ...

    @property
    def synced_commit_index(self) -> Index:
        """The commit index that a restart would find in the log."""
        ...


class CopiedEntries(NamedTuple):
    """The log entries (after, through], whose needed batches were all copied."""

    after: Index
    through: Index


class KeptStore:
    """Adds, verifies and deletes one replica's kept files. Its generators raise OSError."""

    def __init__(
        self,
        disk: Disk,
        directory: str,
        *,
        contents: LogContents,
        damage: LogDamage,
        marks: CommitMarks,
        listings: FileListings,
        sizes: Sizes,
    ) -> None:
        self._disk = disk
        self._directory = directory
        self._contents = contents  # Its `base` is the entry before the log's first.
        self._damage = damage
        self._marks = marks
        self._listings = listings  # It deletes files, once no remote reader needs them.
        self.sizes = sizes
        self.machine: MessageNeeds | None = None
        """The host sets this. It defines which messages must be here."""
        names = disk.names(directory)
        files = KeptFiles(names, lambda name: disk.open(f"{directory}/{name}"))
        self.files = files
        self._copied_through = files.manifest.complete_through if files.manifest else Index(0)
        self._is_unchecked = False
        """A loss was recorded or a check has begun, and no check has succeeded since."""
        self._losses = 0
        self.repairs = 0
        """Counts the times that the replica has become complete again."""
        self._residues: dict[int, SplitResidue] = {}
        """By file number. They are not stored, so a restart costs such a file one rewrite in vain."""
        self._suspect_files = [] if self._copied_through else list(files.files)
        """A manifest records a loss as index 0, but not where it is. The repair must read every file."""
        self._has_manifest = files.manifest is not None
        self._is_saving = False
        self.bad_rows: set[int] = set()
        """The files whose rows, the table of contents, are corrupted on disk but still intact in memory."""
        on_disk = {number for number in map(number_of, names) if number is not None}
        self._last_number = max([0, *on_disk, *files.missing])
        self._to_delete_when_complete = sorted(on_disk.difference(files.files, files.missing))
        """Files that are not read, but that rule 4 protects."""
        self._to_delete: list[int] = []
        """Files that wait only for the next manifest (rule 1)."""
        self.is_unsaved = bool(self._to_delete_when_complete)
        """Whether the host should run `save`."""
        self._writers: list[KeptWriter] = []
        for problem in files.problems:
            self.lose(Corrupted(problem))

    @property
    def is_used(self) -> bool:
        """Whether any batch may belong in kept files, as far as this replica knows."""
        # `passing` is set once a log truncation has gone past needed messages.
        is_passing = self.machine is not None and self.machine.passing is not None
        return is_passing or self._has_manifest or self._is_unchecked

    @property
    def stored_bytes(self) -> int:
        return sum(file.size for file in self.files.files.values())

    def residue(self, number: int) -> SplitResidue:
        """What splitting could not drop when this file was written, as far as is known."""
        return self._residues.get(number, SplitResidue())

    def has_unlisted_files(self) -> bool:
        """Whether the directory has a kept file that is not in use, even a temporary one. Raises: OSError."""
        names = self._disk.names(self._directory)
        numbers = {number_of(name.removesuffix(small_file.TEMPORARY)) for name in names}
        return bool(numbers.difference(self.files.files, [None]))

    def close(self) -> None:
        for writer in self._writers:
            writer.close()

    # --- Completeness ---------------------------------------------------------------------------

    @property
    def complete_through(self) -> Index:
        """The entries up to this one have no needed batch that is not yet copied."""
        passing = None if self.machine is None else self.machine.passing
        # Until truncations may pass needed messages, a deleted entry cannot have had any.
        unneeded_through = self._contents.base.index if passing is None else passing.kept_after
        return max(self._copied_through, unneeded_through)

    @property
    def is_complete(self) -> bool:
        return not self._is_unchecked and self._contents.base.index <= self.complete_through

    def lose(self, error: Corrupted | DamagedBatches) -> None:
        """Record a damaged or missing batch. That makes the replica incomplete, which starts a repair."""
        if isinstance(error, DamagedBatches):
            self.files.exclude(error)
        self._copied_through = Index(0)
        self._is_unchecked = True
        self._losses += 1
        self.is_unsaved = True
        self._damage.note(str(error))

    def begin_check(self) -> Callable[[], None]:
        """Begin a search for every needed batch below the log. Call the result if it finds them all.

        That call makes the replica complete, unless a loss was recorded or a snapshot replaced the
        log meanwhile. In those cases a batch that the search had found may be gone again.
        """
        self._copied_through = self._contents.base.index
        self._is_unchecked = True
        losses_before = self._losses
        resets_before = self._contents.resets

        def declare_complete() -> None:
            if self._losses != losses_before or self._contents.resets != resets_before:
                return
            self._is_unchecked = False
            self.repairs += 1
            self.is_unsaved = True
            self._to_delete_when_complete += self.files.missing
            self.files.missing.clear()

        return declare_complete

    def reread_damage(self) -> Iterator[int]:
        """Read again what is damaged or suspect.

        The error may have been transient, or an operator may have put a file back.
        """
        files = self.files
        files.open_missing()
        # A piece is a file's run of one partition's batches. The excluded ones have damage.
        pieces = list(files.excluded)
        for number in self._suspect_files:
            if number in files.files:
                pieces += files.files[number].pieces
        self._suspect_files = []
        for piece in pieces:
            if piece.file not in files.files:
                continue  # A merge has replaced the file since the last step.
            files.include(piece)
            if (damage := files.verify(piece)) is not None:
                files.exclude(damage)
            yield piece.size

    def scrub(self) -> Iterator[int]:
        """Verify the manifest and the files.

        A corrupted manifest or corrupted rows are no loss, because they can be rewritten from memory.
        """
        files = self.files
        try:
            if self._has_manifest:
                files.read_manifest()
        except (Corrupted, OSError) as error:
            self.is_unsaved = True
            self._damage.note(f"the manifest of the kept files is lost: {error}")
        for file in list(files.files.values()):
            for piece in file.pieces:
                # A merge may delete the file between two steps, which must not count as a loss.
                damage = files.verify(piece) if file.number in files.files else None
                if damage is not None:
                    self.lose(damage)
                yield piece.size
            try:
                if file.number in files.files:
                    files.read_rows(file.number, file.checksum)
            except Corrupted as error:
                self.bad_rows.add(file.number)
                self._damage.note(str(error))

    @property
    def damaged(self) -> set[int]:
        """The numbers of the files that are still read, but have damage and should be rewritten."""
        return self.bad_rows | {piece.file for piece in self.files.excluded}

    # --- Changes --------------------------------------------------------------------------------

    @contextmanager
    def writing(self, replaced: Collection[int] = ()) -> Iterator[KeptWriter]:
        """Begin a new file, which is deleted again unless it is passed to `commit` inside the block."""

        def is_occupied(key: PlacementKey, start: int, stop: int) -> bool:
            pieces = self.files.pieces(key, start, stop)
            return any(piece.start >= start and piece.file not in replaced for piece in pieces)

        self._last_number += 1
        number = self._last_number
        # Writing a file frees space in the end, so it may use half of the disk's reserve.
        reserve = self.sizes.reserve_bytes // 2
        writer = KeptWriter(self._disk, self._directory, number, reserve_bytes=reserve, is_occupied=is_occupied)
        self._writers.append(writer)
        may_delete = True
        try:
            yield writer
        except GeneratorExit:
            # The job was dropped because the log is closed. The directory may belong to a new log
            # by now, whose file of the same name must not be deleted.
            may_delete = False
            raise
        finally:
            self._writers.remove(writer)
            is_committed = number in self.files.files or number in self._to_delete
            if may_delete and writer.added_bytes and not is_committed:
                writer.abandon()

    def commit(
        self, writer: KeptWriter, *, replaced: Collection[int] = (), copied: CopiedEntries | None = None
    ) -> Iterator[int]:
        """List the writer's file, unless it is empty, in place of the `replaced` files."""
        # Whatever the writer left out as dead was made dead by an entry up to this one.
        dead_through = self._marks.commit_index
        if not self._has_manifest:
            # After a crash, a kept file without any manifest would look as if that had been lost.
            yield from self.save()
        new_files = []
        if writer.added_bytes:
            file = yield from writer.finish()
            self._read_back(file)
            new_files.append(file)
        while self._marks.synced_commit_index < dead_through:  # Rule 2.
            if self._marks.shortage is not None:
                raise OSError("the log has no room for its commit mark")
            yield 0
        self.files.replace(replaced, new_files)
        for number in replaced:
            self._residues.pop(number, None)
        for file in new_files:
            self._residues[file.number] = writer.residue
        self._to_delete += replaced
        self.bad_rows.difference_update(replaced)
        # Rule 3: the copied entries must follow the complete ones without a gap.
        if copied is not None and copied.after <= self.complete_through:
            self._copied_through = max(self._copied_through, copied.through)
        yield from self.save()

    def _read_back(self, file: KeptFile) -> None:
        """Read the last byte of a new file (rule 5). Raises: OSError."""
        path = f"{self._directory}/{file_name(file.number)}"
        with closing(self._disk.open(path)) as stored:
            stored.read(file.size - 1, 1)

    def save(self) -> Iterator[int]:
        """Make the manifest durable, and then delete the files that it no longer lists."""
        self.is_unsaved = True
        # Saves run one at a time, or an older manifest could overwrite a newer one.
        while self._is_saving:
            yield 0
        if self.is_complete:
            self._to_delete += self._to_delete_when_complete
            self._to_delete_when_complete = []
        readable = {file.number: file.checksum for file in self.files.files.values()}
        # The manifest records an open loss, so that a restart does not forget it.
        manifest = KeptManifest(
            complete_through=Index(0) if self._is_unchecked else self._copied_through,
            checksums=readable | self.files.missing,
        )
        # A file that is replaced during the write is still listed in this manifest, and must stay.
        unlisted = list(self._to_delete)
        yield from wait_for(partial(self._write_manifest, encode_manifest(manifest)))
        self._to_delete = [number for number in self._to_delete if number not in unlisted]
        for number in unlisted:
            with suppress(OSError):  # The next restart finds the file again.
                self._listings.discard(file_name(number))

    def _write_manifest(self, payload: bytes, done: Done) -> None:
        def saved(error: OSError | None) -> None:
            self._is_saving = False
            if error is None:
                self._has_manifest = True
            else:
                self.is_unsaved = True
            done(error)

        self._is_saving = True
        self.is_unsaved = False
        small_file.save_later(self._disk, f"{self._directory}/{MANIFEST}", payload, saved)
