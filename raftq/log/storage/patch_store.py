"""Loads, verifies and writes one log's patches, and adds them to its index.

A *patch* is a file of entries that takes the place of a range of the log: entries that repair has fetched
from a peer to fill a hole, or that compaction has rewritten without unneeded bodies (`patch.py`).

Only this module decides whether a running log may use a patch. It checks against the current log's hash
chain, because a hole may have been discarded and overwritten while its repair was in flight.
"""

from collections.abc import Callable
from contextlib import closing, suppress
from typing import Protocol

from raftq.base.env import Disk, File
from raftq.base.ids import Index
from raftq.errors import Corrupted
from raftq.log.raft.entry import Entry, verify
from raftq.log.storage import index_file
from raftq.log.storage.entry_index import PATCH, Hole
from raftq.log.storage.file_reads import LogFiles, is_read_error
from raftq.log.storage.index_file import IndexedPatch, index_name_of, index_patch
from raftq.log.storage.listings import FileListings
from raftq.log.storage.patch import PATCH_HEADER_BYTES, Patch, encode, patch_name, range_of, read
from raftq.log.storage.replay import LogContents
from raftq.log.storage.segment import AppendedState
from raftq.log.storage.small_file import TEMPORARY


class LogEnd(Protocol):
    """The log's end, including queued writes that are not yet in a file."""

    newest: AppendedState
    pending: dict[Index, Entry]


class PatchStore:
    """The patch files of one log."""

    def __init__(
        self,
        disk: Disk,
        directory: str,
        *,
        incarnation: int,
        contents: LogContents,
        files: LogFiles,
        listings: FileListings,
        end: LogEnd,
        lost: Callable[[str], None],
        indexed_bytes_min: int,
    ) -> None:
        self._disk = disk
        self._directory = directory
        self._incarnation = incarnation  # The replica's random id.
        self._contents = contents
        self._files = files
        self._listings = listings
        self._end = end
        self._lost = lost
        self._indexed_bytes_min = indexed_bytes_min  # A smaller patch gets no index file.
        self._numbers = PATCH
        self._serial = 0
        self._waiting: dict[str, Hole] = {}
        """The stored patches that would fill part of a hole, if the log could prove them. The last comes first."""
        self._listed_at_resets = 0
        self.closed = False
        self.repaired_entries = 0
        """Lost entries restored since the log was opened."""
        self._unread_before: set[Index] = set()
        """The entries before which a stored patch may be, if a read error has not let it be checked."""

    def load(self) -> list[str]:
        """Use the stored patches that fit the log's hash chain. Returns a message for each invalid file."""
        problems = []
        stored = self._stored()
        overlapping = _overlapping(stored)
        for name in stored:
            try:
                # Under an index, a corrupted patch would hide the one that has repaired a part of it.
                self._load(name, trusts_index=name not in overlapping)
            except (Corrupted, OSError) as error:
                problems.append(str(error))
        self._list_waiting(stored)
        return problems

    def read_again(self) -> None:
        """Try the stored patches that a read error has kept out of use. No peer may have their entries."""
        lost = self._lost_entries()
        for first in sorted(self._unread_before, reverse=True):
            self._unread_before.remove(first)
            self._load_preceding(first)
        self.repaired_entries += lost - self._lost_entries()

    def _load_preceding(self, filled_from: Index) -> None:
        """Use the stored patches that could not be proved until the entries from `filled_from` on were filled."""
        entries = self._contents.entries
        if self._listed_at_resets != self._contents.resets:
            try:
                self._list_waiting(self._stored())  # A reset may have set patches aside.
            except OSError:
                self._unread_before.add(filled_from)
                return
        proved_from = filled_from
        overlapping = _overlapping(self._waiting)
        for name, stored in list(self._waiting.items()):
            reaches_hole = stored.first < proved_from <= stored.last + 1
            if reaches_hole and entries.is_lost(Index(proved_from - 1)):
                is_alone = name not in overlapping and stored.last < filled_from
                try:
                    self._load(name, trusts_index=is_alone)
                except (Corrupted, OSError) as error:  # Its entries are requested from the peers.
                    if is_read_error(error):
                        self._unread_before.add(proved_from)
                        continue
                del self._waiting[name]
                if not entries.is_lost(stored.first):
                    proved_from = stored.first

    def _list_waiting(self, stored: dict[str, Hole]) -> None:
        holes = self._contents.entries.holes
        self._listed_at_resets = self._contents.resets
        self._waiting = {
            name: indexes
            for name, indexes in stored.items()
            if any(hole.first <= indexes.last and indexes.first <= hole.last for hole in holes)
        }

    def _stored(self) -> dict[str, Hole]:
        """The patch files and their ranges.

        The last comes first, because a later patch may supply the chain value that proves an earlier one.
        """
        ranges = {name: range_of(name) for name in self._disk.names(self._directory)}
        found = [(Hole(*indexes), name) for name, indexes in ranges.items() if indexes]
        return {name: indexes for indexes, name in sorted(found, reverse=True)}

    def _load(self, name: str, *, trusts_index: bool) -> None:
        """Use as much of a stored patch as the log proves. Raises: Corrupted, OSError."""
        indexed = self._read_index(name) if trusts_index else None
        if indexed is not None and self._joins_whole(indexed):
            self._contents.add_patch(self._number(name), indexed)
            return
        with closing(self._disk.open(f"{self._directory}/{name}")) as file:
            patch = read(file, incarnation=self._incarnation)
            header = file.read(0, PATCH_HEADER_BYTES)
        if self.joins(patch):
            self._use(patch, name, header=header)
            return
        # A reset may have cut the log within the patch. The part up to there is committed.
        for reset in self._contents.keeping_resets:
            if patch.first < reset.first_skipped <= patch.last:
                committed = patch.entries[: reset.first_skipped - patch.first]
                part = Patch(patch.previous_chain, committed)
                if self.joins(part):
                    self._contents.patch(self._number(name), part)

    def _read_index(self, name: str) -> IndexedPatch | None:
        path = f"{self._directory}/{name}"
        try:
            with closing(self._disk.open(index_name_of(path))) as file:
                data = file.read(0, file.size())
            with closing(self._disk.open(path)) as file:
                return index_file.load_patch_index(data, file, self._incarnation)
        except OSError:
            return None

    def _joins_whole(self, indexed: IndexedPatch) -> bool:
        run = indexed.entries
        return self.joins_after(run.last_index, indexed.last_chain) and self.joins_before(
            run.first_index, indexed.previous_chain
        )

    def _read(self, name: str) -> Patch:
        with closing(self._disk.open(f"{self._directory}/{name}")) as file:
            return read(file, incarnation=self._incarnation)

    # --- Verifying ----------------------------------------------------------------------------

    def joins(self, patch: Patch) -> bool:
        """Whether the patch matches the log's chain at both ends.

        Any part of it at or below the log's base is ignored.
        """
        base = self._contents.base  # The entry before the first stored one.
        first, previous = patch.first, patch.previous_chain
        if first <= base.index < patch.last:
            first, previous = Index(base.index + 1), patch.entries[base.index - first].chain
        return self.joins_after(patch.last, patch.entries[-1].chain) and self.joins_before(first, previous)

    def joins_after(self, last: Index, chain: bytes) -> bool:
        """Whether the log after `last` follows from this chain value."""
        return self._follows(last, chain) is True

    def contradicts(self, last: Index, chain: bytes) -> bool:
        """Whether the log after `last` can be read, and does not follow from this chain value."""
        return self._follows(last, chain) is False

    def _follows(self, last: Index, chain: bytes) -> bool | None:
        if last == self._end.newest.last_index:
            return chain == self._end.newest.last_chain
        if (known := self._contents.known_chains.get(last)) is not None:
            return chain == known
        try:
            entry = self._end.pending.get(Index(last + 1)) or self._files.entry(Index(last + 1))
        except Corrupted:
            return None
        return None if entry is None else verify(entry, chain)

    def joins_before(self, first: Index, previous: bytes) -> bool:
        """Whether `previous` agrees with the chain value before `first`, if that is known."""
        entries = self._contents.entries
        if not entries.first_index <= first <= entries.last_index:
            return False
        own = self.chain_before(first)
        return own is None or own == previous

    def chain_before(self, first: Index) -> bytes | None:
        """The verified chain value of the entry before `first`; None if it is lost."""
        try:
            return self._files.chain(Index(first - 1))
        except Corrupted:
            return None

    def refute(self, index: Index) -> None:
        """Mark the entry after a hole as lost, because it does not follow from peers' entries."""
        entries = self._contents.entries
        if self._files.is_unreadable(index):
            return  # It contradicts nothing, and `damage.py` adds it to the hole.
        if entries.first_index <= index <= entries.last_index and not entries.is_lost(index):
            self._contents.lose(index, index)
            self._lost(f"entry {index}")

    # --- Writing ------------------------------------------------------------------------------

    def write(self, patch: Patch, done: Callable[[bool], None]) -> None:
        """Make the patch durable and use it, then call `done` with whether that succeeded."""
        self._serial += 1
        name = patch_name(patch.first, patch.last)
        path = f"{self._directory}/{name}"
        temporary = f"{path}.{self._serial}{TEMPORARY}"
        try:
            file = self._disk.open(temporary, create=True)
        except OSError:
            done(False)
            return
        vectors = encode(patch, self._incarnation)
        try:
            file.write(0, vectors)
        except OSError:
            self._give_up(file, temporary)
            done(False)
            return

        def synced(error: OSError | None) -> None:
            if self.closed:
                return
            # If a remote reader has listed a patch of this name, only a repair may replace it.
            is_read = self._listings.having(name) and not self._contents.entries.holes
            if error is not None or is_read or not self.joins(patch):
                self._give_up(file, temporary)
                done(False)
                return
            try:
                self._disk.rename(temporary, path)
            except OSError:
                self._give_up(file, temporary)
                done(False)
                return
            file.close()
            try:
                self._disk.sync_directory(self._directory)
            except OSError:
                if name in self._files.patch_names.values():  # Its old positions no longer hold.
                    self._use(patch, name, header=bytes(vectors[0]))
                done(False)
                return
            lost = self._lost_entries()
            self._use(patch, name, header=bytes(vectors[0]))
            self._load_preceding(patch.first)
            self.repaired_entries += lost - self._lost_entries()
            done(True)

        file.sync(synced)

    def _lost_entries(self) -> int:
        return sum(hole.last - hole.first + 1 for hole in self._contents.entries.holes)

    def _give_up(self, file: File, temporary: str) -> None:
        file.close()
        with suppress(OSError):  # The next start deletes it.
            self._disk.remove(temporary)

    def _use(self, patch: Patch, name: str, *, header: bytes) -> None:
        """Read from a verified patch that joins the log, and save its index file."""
        indexed = index_patch(patch, self._contents.entries.first_index)
        self._contents.add_patch(self._number(name), indexed)
        is_whole_file = indexed.entries.first_index == patch.first
        if is_whole_file and sum(indexed.entries.lengths) >= self._indexed_bytes_min:
            data = index_file.encode_patch_index(indexed, header, self._incarnation)
            index_file.save_as(self._disk, self._directory, index_name_of(name), data)

    def _number(self, name: str) -> int:
        """Give a patch the file number by which the log's index knows it."""
        number = self._numbers
        self._numbers += 1
        self._files.patch_names[number] = name
        return number

    def in_use(self) -> list[Hole]:
        """The ranges that are read from patches. `Hole` is only the type of a range here: none is lost."""
        return self._contents.entries.patched()

    def check(self, part: Hole) -> int:
        """Verify the patch that holds `part` and return its size. A bad one becomes a hole.

        Raises: Corrupted or OSError if it cannot be read.
        """
        location = self._contents.entries.location(part.first)
        if location is None or location.segment < PATCH:
            return 0
        name = self._files.patch_names[location.segment]
        try:
            return sum(entry.size for entry in self._read(name).entries)
        except (Corrupted, OSError) as error:
            if is_read_error(error):
                raise
            if part in self.in_use():
                self._contents.lose(*part)
                self._lost(name)
            return 0

    def names(self) -> dict[Hole, str]:
        """The patch file from which each repaired or rewritten range is read."""
        entries = self._contents.entries
        found = {}
        for part in entries.patched():
            location = entries.location(part.first)
            assert location is not None
            found[part] = self._files.patch_names[location.segment]
        return found


def _overlapping(stored: dict[str, Hole]) -> set[str]:
    """The patches that share an entry with another."""
    found: set[str] = set()
    furthest_name, furthest_last = "", 0
    for name in sorted(stored, key=stored.__getitem__):
        if stored[name].first <= furthest_last:
            found.update((name, furthest_name))
        if stored[name].last > furthest_last:
            furthest_name, furthest_last = name, stored[name].last
    return found
