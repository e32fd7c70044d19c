"""Finds every log entry in a replica's files, whether the log still uses it or not. It changes nothing.

Crash recovery takes a unit or a patch as a whole, and skips what a later write has superseded. A forced recovery
has no peer to fetch the rest from, so this search also reads superseded segments, and looks inside units and
patches whose checksums fail. It may find several entries for one index. `salvage.py` chooses among them.

What it finds is kept in packed rows (`EntryCopies`).
A log may have 20 million entries. As objects in dictionaries they would take 600 bytes each, and a node that
runs well could not be recovered. Here they take about 90.
"""

import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, suppress
from struct import Struct
from typing import Final, NamedTuple

from raftq.base.ids import Index, Term
from raftq.errors import Corrupted
from raftq.log.raft.entry import ENTRY_HEADER_BYTES, GENESIS, MEMBERSHIP, Entry, is_whole, parse, verify
from raftq.log.storage import patch as patches
from raftq.log.storage.entry_flips import correct_entry, delimited, follows
from raftq.log.storage.file_access import OfflineFile, OpenFile
from raftq.log.storage.segment import (
    BLOCK_BYTES,
    SEGMENT_HEADER_BYTES,
    TRUNCATE,
    UNIT_HEADER_BYTES,
    UnitHeader,
    UnitScanner,
    is_segment,
    is_spare,
    read_segment_header,
    records,
    seed_of,
    sequence_of,
)

_PAGE_ROWS: Final = 256
_ROW: Final = Struct("<Q16s16s5?IQI")
_NUMBER: Final = Struct("<I")

_ENTRY_START: Final = re.compile(rb"(?s).{4}\x01[\x00-\x02]\x01[\x00\x01].{6}\x00\x00")
"""An entry's length, version, kind, hash, flags and index."""
_PATCH_PREVIOUS_CHAIN: Final = slice(32, 48)


class EntryCopy(NamedTuple):
    """One stored copy of an entry."""

    index: Index  # type: ignore[assignment]  # Shadows tuple.index.
    term: Term
    chain: bytes
    previous_chain: bytes | None
    """The chain hash from which it verifies, if that is known."""
    is_intact: bool
    """If not, any of its fields may be wrong."""
    is_own: bool
    """Its position shows that it is an entry of this replica, and not a part of a message."""
    is_whole: bool
    is_membership: bool
    name: str
    position: int
    size: int
    corrected: bytes = b""
    """Its bytes, if a flipped bit was corrected."""


class RowsByIndex(Mapping[Index, bytes]):
    """Byte strings of one length, by ascending index. Neighbors share a page."""

    def __init__(self, row_bytes: int) -> None:
        self._row_bytes = row_bytes
        self._pages: dict[int, bytearray] = {}
        """Each begins with one byte for each row, which says whether the row is used."""

    def __setitem__(self, index: Index, row: bytes) -> None:
        assert len(row) == self._row_bytes
        number, slot = divmod(index, _PAGE_ROWS)
        if number not in self._pages:
            self._pages[number] = bytearray(_PAGE_ROWS * (1 + self._row_bytes))
        page = self._pages[number]
        page[slot] = True
        start = _PAGE_ROWS + slot * self._row_bytes
        page[start : start + self._row_bytes] = row

    def __getitem__(self, index: Index) -> bytes:
        number, slot = divmod(index, _PAGE_ROWS)
        page = self._pages[number]
        if not page[slot]:
            raise KeyError(index)
        start = _PAGE_ROWS + slot * self._row_bytes
        return bytes(page[start : start + self._row_bytes])

    def __iter__(self) -> Iterator[Index]:
        for number in sorted(self._pages):
            yield from self._indexes_in(number)

    def __len__(self) -> int:
        return sum(page.count(True, 0, _PAGE_ROWS) for page in self._pages.values())

    def descending(self) -> Iterator[Index]:
        for number in sorted(self._pages, reverse=True):
            yield from reversed(self._indexes_in(number))

    def _indexes_in(self, number: int) -> list[Index]:
        page, first = self._pages[number], number * _PAGE_ROWS
        return [Index(first + slot) for slot in range(_PAGE_ROWS) if page[slot]]


class EntryCopies:
    """The copies of each entry, in the order in which they were added."""

    def __init__(self) -> None:
        self._layers: list[RowsByIndex] = [RowsByIndex(_ROW.size)]
        """The first copy of each entry, the second of those that have one, and so on."""
        self._names: list[str] = []
        self._corrected: dict[tuple[Index, int], bytes] = {}

    def add(self, copy: EntryCopy) -> None:
        number = sum(copy.index in layer for layer in self._layers)
        if number == len(self._layers):
            self._layers.append(RowsByIndex(_ROW.size))
        self.replace(number, copy)

    def replace(self, number: int, copy: EntryCopy) -> None:
        """Store `copy` as its entry's copy with this number."""
        if self._names[-1:] != [copy.name]:
            self._names.append(copy.name)
        if copy.corrected:
            self._corrected[copy.index, number] = copy.corrected
        self._layers[number][copy.index] = _ROW.pack(
            copy.term,
            copy.chain,
            copy.previous_chain or b"",
            copy.previous_chain is not None,
            copy.is_intact,
            copy.is_own,
            copy.is_whole,
            copy.is_membership,
            len(self._names) - 1,
            copy.position,
            copy.size,
        )

    def of(self, index: Index) -> list[EntryCopy]:
        return [self.numbered(index, number) for number, layer in enumerate(self._layers) if index in layer]

    def numbered(self, index: Index, number: int) -> EntryCopy:
        term, chain, previous_chain, is_linked, *flags, name, position, size = _ROW.unpack(self._layers[number][index])
        is_intact, is_own, is_whole, is_membership = flags
        return EntryCopy(
            index=index,
            term=term,
            chain=chain,
            previous_chain=previous_chain if is_linked else None,
            is_intact=is_intact,
            is_own=is_own,
            is_whole=is_whole,
            is_membership=is_membership,
            name=self._names[name],
            position=position,
            size=size,
            corrected=self._corrected.get((index, number), b""),
        )

    def descending(self) -> Iterator[Index]:
        """The indexes that have a copy."""
        return self._layers[0].descending()


class ChosenCopies(Mapping[Index, EntryCopy]):
    """One copy each of some entries, by ascending index."""

    def __init__(self, copies: EntryCopies) -> None:
        self._copies = copies
        self._numbers = RowsByIndex(_NUMBER.size)

    def choose(self, index: Index, number: int) -> None:
        self._numbers[index] = _NUMBER.pack(number)

    def __getitem__(self, index: Index) -> EntryCopy:
        (number,) = _NUMBER.unpack(self._numbers[index])
        return self._copies.numbered(index, number)

    def __iter__(self) -> Iterator[Index]:
        return iter(self._numbers)

    def __len__(self) -> int:
        return len(self._numbers)


class EntrySearch:
    """The entries in one directory, and what its unit headers say about them.

    `incarnation` seeds the checksums. `chains` has the chain hashes that are known to be committed, by index.
    A flipped bit in a body is corrected only above `replayed_after`, where it would cost all later entries.
    """

    def __init__(
        self,
        names: Sequence[str],
        open_file: OpenFile,
        *,
        incarnation: int,
        chains: Mapping[Index, bytes],
        replayed_after: Index,
    ) -> None:
        self._open_file = open_file
        self._incarnation = incarnation
        self._replayed_after = replayed_after
        self._chain = GENESIS
        """The chain hash from which the next entry probably follows."""
        self._next_index = 1
        self._log_time = 0
        """That of the last entry in a valid unit."""
        self._reading: tuple[str, OfflineFile] | None = None
        self.copies = EntryCopies()
        self._unlinked: set[Index] = set()
        """The entries with a copy that does not follow from the entry before it in its file."""
        self.committed = RowsByIndex(len(GENESIS))
        """The chain hashes that snapshots and commit marks vouch for."""
        for index, chain in chains.items():
            self.committed[index] = chain
        self.term = Term(0)
        """The highest term that the replica has recorded."""
        self.newest_segment = 0
        """The highest sequence of a file with a segment header or a unit."""
        self.has_units_after_damage = False
        """Whether the newest segment has a valid unit after an invalid one, which no kill can leave."""
        segments = [name for name in names if is_segment(name) or is_spare(name)]
        for name in sorted(segments, key=lambda name: sequence_of(name) or 0):
            with suppress(OSError), closing(open_file(name)) as file:
                self._search_segment(name, file)
        for name in filter(patches.range_of, names):
            with suppress(OSError), closing(open_file(name)) as file:
                self._search_patch(name, file)
        self._link_across_files()

    def read(self, copy: EntryCopy) -> Entry:
        """Read an entry again. Raises: Corrupted if it has changed since the search; OSError."""
        if self._reading is None or self._reading[0] != copy.name:
            self.close()
            self._reading = (copy.name, self._open_file(copy.name))
        _, file = self._reading
        data = copy.corrected or read_around_errors(file, copy.position, copy.size)
        entry = parse(memoryview(data))
        if copy.previous_chain is not None and not verify(entry, copy.previous_chain):
            raise Corrupted(f"entry {copy.index} in {file.path} has changed while it was read")
        return entry

    def close(self) -> None:
        """Close the file that `read` has left open. Another `read` may follow."""
        if self._reading is not None:
            self._reading[1].close()
            self._reading = None

    def _search_segment(self, name: str, file: OfflineFile) -> None:
        sequence = sequence_of(name) or 0
        start = read_segment_header(file, sequence=sequence, incarnation=self._incarnation)
        if start is not None:
            self._continue_after(start.last_index, start.last_chain)
            self.newest_segment = sequence
            self.has_units_after_damage = False
        seed = seed_of(self._incarnation, sequence)
        scanner = UnitScanner(file, seed, start=SEGMENT_HEADER_BYTES, stop=None)
        valid_to = SEGMENT_HEADER_BYTES
        has_damage = False
        for header, body in scanner:
            if header.position > valid_to:
                has_damage = True
                self._search_damage(name, file, valid_to + UNIT_HEADER_BYTES, header.position)
            self.has_units_after_damage |= has_damage
            body_position = header.position + UNIT_HEADER_BYTES
            if body is None:
                has_damage = True
                self._search_damage(name, file, body_position, header.end)
            else:
                self._take_unit(name, body_position, body)
            self._note_header(header)
            self.newest_segment = sequence
            valid_to = header.end
        if scanner.garbage:
            self._search_damage(name, file, valid_to + UNIT_HEADER_BYTES, file.size())

    def _take_unit(self, name: str, position: int, body: bytes) -> None:
        with suppress(Corrupted):
            for record in records(memoryview(body)):
                if record.kind < TRUNCATE:
                    entry = parse(record.data)
                    previous = self._chain if verify(entry, self._chain) else None
                    self._add(_copy_of(entry, previous, name, position + record.offset))
                    self._log_time = entry.log_time

    def _note_header(self, header: UnitHeader) -> None:
        self._continue_after(header.last_index, header.last_chain)
        self.term = max(self.term, header.term)
        # A writer that lacks the hash records zeros.
        if header.commit_chain != GENESIS and header.commit_index not in self.committed:
            self.committed[header.commit_index] = header.commit_chain

    def _search_patch(self, name: str, file: OfflineFile) -> None:
        position = patches.PATCH_HEADER_BYTES
        self._log_time = 0
        try:
            patch = patches.read(file, incarnation=self._incarnation)
        except Corrupted:
            first, _ = patches.range_of(name) or (1, 0)
            header = read_around_errors(file, 0, position)
            self._continue_after(first - 1, header[_PATCH_PREVIOUS_CHAIN])
            self._search_damage(name, file, position, file.size())
            return
        self._chain = patch.previous_chain
        for entry in patch.entries:
            self._add(_copy_of(entry, self._chain, name, position))
            position += entry.size

    def _search_damage(self, name: str, file: OfflineFile, start: int, stop: int) -> None:
        """Find the entries in bytes that no checksum vouches for. An entry is expected at `start`."""
        data = bytearray(read_around_errors(file, start, stop - start))
        position = 0
        is_own = True
        has_skipped = False
        own_index, own_time = self._next_index - 1, self._log_time
        while position + ENTRY_HEADER_BYTES <= len(data):
            is_intact = follows(data, position, self._chain)
            is_expected = is_own and not has_skipped
            is_corrected = False
            if is_expected and not is_intact:
                in_bodies = self._next_index > self._replayed_after
                is_corrected = correct_entry(data, position, self._chain, in_bodies=in_bodies)
            is_intact |= is_corrected
            if (entry := delimited(data, position)) is None:
                match = _ENTRY_START.search(data, position + 1)
                position = len(data) if match is None else match.start()
                has_skipped = True
                continue
            if has_skipped:
                # The search may have stopped inside a message that holds a log, which would be an older one.
                is_own = (is_own and is_intact) or (entry.index > own_index + 1 and entry.log_time >= own_time)
                has_skipped = False
            if is_own and is_intact:
                own_index, own_time = entry.index, entry.log_time
            copy = _copy_of(entry, self._chain if is_intact else None, name, start + position)
            corrected = bytes(entry.vectors[0]) if is_corrected else b""
            self._add(copy._replace(is_intact=is_intact, is_own=is_own, corrected=corrected))
            position += entry.size

    def _add(self, copy: EntryCopy) -> None:
        self.copies.add(copy)
        if copy.previous_chain is None:
            self._unlinked.add(copy.index)
        self._continue_after(copy.index, copy.chain)

    def _continue_after(self, index: int, chain: bytes) -> None:
        self._next_index = index + 1
        self._chain = chain

    def _link_across_files(self) -> None:
        """Verify the entries whose predecessors are not just before them, as after a tail truncation."""
        for index in sorted(self._unlinked):
            for number, copy in enumerate(self.copies.of(index)):
                if copy.previous_chain is not None:
                    continue
                with suppress(Corrupted, OSError):
                    data = bytearray(self.read(copy).vectors[0])
                    for chain in self._chains_at(Index(index - 1)):
                        if follows(data, 0, chain):
                            linked = copy._replace(previous_chain=chain, is_intact=True)
                            self.copies.replace(number, linked)
        self.close()

    def _chains_at(self, index: Index) -> Iterator[bytes]:
        if index in self.committed:
            yield self.committed[index]
        for copy in self.copies.of(index):
            yield copy.chain


def _copy_of(entry: Entry, previous_chain: bytes | None, name: str, position: int) -> EntryCopy:
    return EntryCopy(
        index=entry.index,
        term=entry.term,
        chain=entry.chain,
        previous_chain=previous_chain,
        is_intact=True,
        is_own=True,
        is_whole=is_whole(entry),
        is_membership=entry.kind == MEMBERSHIP,
        name=name,
        position=position,
        size=entry.size,
    )


def read_around_errors(file: OfflineFile, position: int, length: int) -> bytes:
    """Read a range. Unreadable blocks are returned as zeros."""
    if length <= 0:
        return b""
    with suppress(OSError):
        return file.read(position, length)
    blocks = []
    for start in range(position, position + length, BLOCK_BYTES):
        size = min(BLOCK_BYTES, position + length - start)
        try:
            blocks.append(file.read(start, size))
        except OSError:
            blocks.append(bytes(size))
    return b"".join(blocks)
