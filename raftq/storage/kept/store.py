"""A running replica's kept files: their manifest, and whether they are complete.

Rules:

1. A file is listed once it is durable, and deleted once a manifest without it is.
2. A change is made only when the log durably marks as committed all that was applied before it. So a batch
   that was left out as dead is dead after a restart too, even without a leader.
3. `complete_through` advances only over entries that were copied without a loss, so a release
   over a hole, or an installed snapshot, leaves the replica incomplete.
4. A file that is damaged, or of unknown origin, stays until the replica is complete.
"""

from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Protocol

from raftq.env import Disk
from raftq.errors import Corrupted
from raftq.ids import Index
from raftq.storage import small_file
from raftq.storage.damage import Damage
from raftq.storage.kept.files import DamagedBatches, KeptFiles
from raftq.storage.kept.format import MANIFEST, Key, Manifest, encode_manifest, file_name, number_of
from raftq.storage.kept.needs import Needs
from raftq.storage.kept.writer import KeptWriter, wait_for
from raftq.storage.listings import Listings
from raftq.storage.replay import LogContents
from raftq.storage.sizes import Sizes


class CommitMarks(Protocol):
    """The part of `LogWriter` that rule 2 reads."""

    @property
    def shortage(self) -> object: ...

    @property
    def commit_index(self) -> Index: ...

    @property
    def synced_commit_index(self) -> Index: ...


class KeptStore:
    """Its generators raise OSError."""

    def __init__(
        self,
        disk: Disk,
        directory: str,
        *,
        contents: LogContents,
        damage: Damage,
        marks: CommitMarks,
        listings: Listings,
        sizes: Sizes,
    ) -> None:
        self._disk = disk
        self._directory = directory
        self._contents = contents
        self._damage = damage
        self._marks = marks
        self._listings = listings
        self.sizes = sizes
        self.machine: Needs | None = None
        """Set by the host. It defines which messages must be here."""
        names = disk.names(directory)
        files = self.files = KeptFiles(names, lambda name: disk.open(f"{directory}/{name}"))
        self._through = files.manifest.complete_through if files.manifest else Index(0)
        self._is_unchecked = False
        self._losses = 0
        self._suspects = [*files.files] if not self._through else []
        """The manifest records a loss, but not its place."""
        self._has_manifest = files.manifest is not None
        self._is_saving = False
        self.bad_rows: set[int] = set()
        """The files whose rows are intact only in memory."""
        stored = {number for name in names if (number := number_of(name)) is not None}
        self._number = max([0, *stored, *files.missing])
        self._unknown = sorted(stored.difference(files.files, files.missing))
        self._unlisted: list[int] = []
        self.is_unsaved = bool(self._unknown)
        self._writers: list[KeptWriter] = []
        for problem in files.problems:
            self.lose(Corrupted(problem))

    @property
    def is_used(self) -> bool:
        """Whether a release has passed messages, as far as this replica knows."""
        is_passing = self.machine is not None and self.machine.passing is not None
        return is_passing or self._has_manifest or self._is_unchecked

    @property
    def stored_bytes(self) -> int:
        return sum(file.size for file in self.files.files.values())

    def close(self) -> None:
        for writer in self._writers:
            writer.close()

    # --- Completeness ---------------------------------------------------------------------------

    @property
    def complete_through(self) -> Index:
        """The last entry that need not be copied."""
        passing = self.machine.passing if self.machine is not None else None
        return max(self._through, passing[0] if passing else self._contents.base.index)

    @property
    def is_complete(self) -> bool:
        return not self._is_unchecked and self._contents.base.index <= self.complete_through

    def lose(self, error: Corrupted | DamagedBatches) -> None:
        """Record a damaged or missing batch, which starts a repair."""
        if isinstance(error, DamagedBatches):
            self.files.exclude(error)
        self._through, self._is_unchecked = Index(0), True
        self._losses += 1
        self.is_unsaved = True
        self._damage.note(str(error))

    def begin_check(self) -> Callable[[], None]:
        """Call the result after finding every needed batch below the log. A loss meanwhile voids it."""
        self._through, self._is_unchecked = self._contents.base.index, True
        began = self._losses, self._contents.resets

        def passed() -> None:
            if began == (self._losses, self._contents.resets):
                self._is_unchecked, self.is_unsaved = False, True
                self._unknown += self.files.missing
                self.files.missing.clear()

        return passed

    def reread_damage(self) -> Iterator[int]:
        """The error may have been transient, or an operator may have put a file back."""
        files = self.files
        files.open_missing()
        suspects, self._suspects = (
            [files.files[each] for each in self._suspects if each in files.files],
            [],
        )
        for piece in [*files.excluded, *(piece for file in suspects for piece in file.pieces)]:
            if piece.file in files.files:
                files.include(piece)
                if damage := files.verify(piece):
                    files.exclude(damage)
                yield piece.size

    def scrub(self) -> Iterator[int]:
        """Verify the files. A manifest or rows that fail are rewritten from memory."""
        files = self.files
        try:
            if self._has_manifest:
                files.read_manifest()
        except (Corrupted, OSError) as error:
            self.is_unsaved = True
            self._damage.note(f"the manifest of the kept files is lost: {error}")
        for file in list(files.files.values()):
            for piece in file.pieces:
                if file.number in files.files and (damage := files.verify(piece)):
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
        """The numbers of the files that are read, but should be rewritten."""
        return self.bad_rows | {piece.file for piece in self.files.excluded}

    # --- Changes --------------------------------------------------------------------------------

    @contextmanager
    def writing(self, replaced: Collection[int] = ()) -> Iterator[KeptWriter]:
        """A new file, which is removed again unless it is passed to `commit` inside the block."""

        def is_occupied(key: Key, start: int, stop: int) -> bool:
            found = self.files.pieces(key, start, stop)
            return any(each.start >= start and each.file not in replaced for each in found)

        number = self._number = self._number + 1
        reserve = self.sizes.reserve_bytes // 2
        writer = KeptWriter(
            self._disk, self._directory, number, reserve_bytes=reserve, is_occupied=is_occupied
        )
        self._writers.append(writer)
        is_running = True
        try:
            yield writer
        except GeneratorExit:
            is_running = False  # The log is closed, and the directory may belong to a new one.
            raise
        finally:
            self._writers.remove(writer)
            if (
                is_running
                and writer.added_bytes
                and number not in (*self.files.files, *self._unlisted)
            ):
                writer.abandon()

    def commit(
        self,
        writer: KeptWriter,
        *,
        replaced: Collection[int] = (),
        copied: tuple[Index, Index] | None = None,
    ) -> Iterator[int]:
        """List a new file, unless it is empty. It has all that is needed of the entries in `copied`: (after, through]."""
        applied = self._marks.commit_index
        if not self._has_manifest:
            yield from self.save()  # After a crash, a file without one would look like a loss.
        new = [(yield from writer.finish())] if writer.added_bytes else []
        while self._marks.synced_commit_index < applied:
            if self._marks.shortage is not None:
                raise OSError("the log has no room for its commit mark")
            yield 0
        self.files.replace(replaced, new)
        self._unlisted += replaced
        self.bad_rows.difference_update(replaced)
        if copied is not None and copied[0] <= self.complete_through:
            self._through = max(self._through, copied[1])
        yield from self.save()

    def save(self) -> Iterator[int]:
        """Make the manifest durable, and delete the files that it does not list."""
        self.is_unsaved = True
        while self._is_saving:
            yield 0
        if self.is_complete:
            self._unlisted += self._unknown
            self._unknown = []
        listed = {file.number: file.checksum for file in self.files.files.values()}
        through = Index(0) if self._is_unchecked else self._through
        payload = encode_manifest(Manifest(through, listed | self.files.missing))
        unlisted = list(self._unlisted)
        yield from wait_for(partial(self._write_manifest, payload))
        self._unlisted = [number for number in self._unlisted if number not in unlisted]
        for number in unlisted:
            with suppress(OSError):  # The next start finds it again.
                self._listings.discard(file_name(number))

    def _write_manifest(self, payload: bytes, done: Callable[[OSError | None], None]) -> None:
        def saved(error: OSError | None) -> None:
            self._is_saving = False
            self._has_manifest |= error is None
            self.is_unsaved |= error is not None
            done(error)

        self._is_saving, self.is_unsaved = True, False
        small_file.save_later(self._disk, f"{self._directory}/{MANIFEST}", payload, saved)
