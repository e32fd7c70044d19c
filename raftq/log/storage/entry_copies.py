"""The entries that a forced recovery has found, in packed rows.

A log may have 20 million entries. As objects in dictionaries they would take 600 bytes each, and a node that
runs well could not be recovered. Here they take about 90.
"""

from collections.abc import Iterator, Mapping
from struct import Struct
from typing import Final, NamedTuple

from raftq.base.ids import Index, Term

_PAGE_ROWS: Final = 256
_ROW: Final = Struct("<Q16s16s5?IQI")
_NUMBER: Final = Struct("<I")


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
