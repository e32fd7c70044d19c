"""Takes a snapshot or a digest of the queue state in small steps while the state keeps changing, by copy-on-write.

`QueueMachine.snapshot` starts it with the list of all items, such as partitions and sessions.
An item that is about to change before it was emitted is captured at once; the others are captured when they
are reached. So the result is the state at the start. Capturing copies only references to an item's chunks, and the
bytes are produced later, a slice at a time.

A digest is a hash of the state, by which replicas are compared. It is computed in the same way, but only the items
that have changed since the last digest are encoded again.
"""

from collections.abc import Callable, Generator, Iterator, Sequence
from typing import Final, Generic, Protocol, TypeVar

from xxhash import xxh3_128

ItemType = TypeVar("ItemType")

_SLICE_BYTES: Final = 128 * 1024
_SLICE_ITEMS: Final = 500
"""A slice ends at either limit."""
_ENCODED_PER_STEP: Final = 8
"""Encoding this many small items takes about 1 ms. An empty slice then lets other work run."""

Frames = bytes | Iterator[bytes]

Digesting = Generator[None, None, bytes]

_CACHED_PER_STEP: Final = 1_000


class IncrementalSnapshot(Generic[ItemType]):
    """An iterator over a snapshot's slices, some of which may be empty. To cancel it, drop it.

    `capture(item)` returns the item's bytes if it has them, or else an iterator, whose empty results end a slice.
    """

    def __init__(
        self, items: Sequence[ItemType], *, capture: Callable[[ItemType], Frames], head: bytes, tail: bytes
    ) -> None:
        self._items = iter(items)
        self._remaining: dict[ItemType, Frames | None] = dict.fromkeys(items)
        """Items not yet emitted, with their captured state if they have changed since the start."""
        self._capture = capture
        self._pieces = iter((head,))
        self._parts: list[bytes] = []
        """The start of the next slice."""
        self._tail: bytes | None = tail

    def keep(self, item: ItemType) -> None:
        """Capture the item, because it is about to change."""
        if self._remaining.get(item, ()) is None:
            self._remaining[item] = self._capture(item)

    def __iter__(self) -> Iterator[bytes]:
        return self

    def __next__(self) -> bytes:
        if self._tail is None:
            raise StopIteration
        parts, encoded = self._parts, 0
        size = sum(map(len, parts))
        while size < _SLICE_BYTES and len(parts) < _SLICE_ITEMS:
            piece = next(self._pieces, None)
            if piece:
                parts.append(piece)
                size += len(piece)
            elif piece is not None:
                break
            elif encoded == _ENCODED_PER_STEP:
                return b""
            elif (item := next(self._items, None)) is not None:
                found = self._remaining.pop(item) or self._capture(item)
                encoded += not isinstance(found, bytes)
                self._pieces = iter((found,)) if isinstance(found, bytes) else found
            else:
                parts.append(self._tail)
                self._tail = None
                break
        self._parts = []
        return b"".join(parts)


class Digested(Protocol):
    """An item of the state with a cached `digest`, which is empty after a change."""

    digest: bytes


DigestedType = TypeVar("DigestedType", bound=Digested)


class IncrementalDigest(Generic[DigestedType]):
    """One digest in progress. `capture(item)` freezes an item, and returns the steps that digest it."""

    def __init__(self, items: Sequence[DigestedType], capture: Callable[[DigestedType], Digesting]) -> None:
        self._items = items
        self._capture = capture
        self._remaining: dict[DigestedType, Digesting | bytes | None] = dict.fromkeys(items)
        """Items not yet digested, with what was saved of those that have changed."""
        self._unchanged: DigestedType | None = None
        """The item in progress, while its digest may be cached."""

    def keep(self, item: DigestedType) -> None:
        """Save the item, because it is about to change."""
        if item is self._unchanged:
            self._unchanged = None
        elif self._remaining.get(item, ()) is None:
            self._remaining[item] = item.digest or self._capture(item)

    def steps(self) -> Digesting:
        whole = xxh3_128()
        for number, item in enumerate(self._items, 1):
            saved = self._remaining.pop(item)
            found = saved or item.digest or self._capture(item)
            if not isinstance(found, bytes):
                self._unchanged = item if saved is None else None
                found = yield from found
                if item is self._unchanged:
                    item.digest = found
                self._unchanged = None
            whole.update(found)
            if number % _CACHED_PER_STEP == 0:
                yield
        return whole.digest()
