"""Reads a snapshot as one stream of bytes, although it arrives as slices that may end anywhere."""

from collections.abc import Iterable

from raftq.errors import Corrupted


class SliceReader:
    """A buffered reader over an iterable of byte strings, which it consumes only as they are needed."""

    def __init__(self, slices: Iterable[bytes]) -> None:
        self._slices = iter(slices)
        self._buffer = bytearray()
        self.position = 0

    def peek(self, size: int) -> bytes:
        """The next `size` bytes, or all that are left."""
        while len(self._buffer) < size and (more := next(self._slices, None)) is not None:
            self._buffer += more
        return bytes(self._buffer[:size])

    def read(self, size: int) -> bytes:
        """Consume and return the next `size` bytes. Raises: Corrupted if fewer are left."""
        found = bytes(self._buffer[:size]) if size <= len(self._buffer) else self.peek(size)
        if len(found) < size:
            raise Corrupted("a snapshot of a queue machine is cut short")
        del self._buffer[:size]
        self.position += size
        return found

    def at_end(self) -> bool:
        return not self.peek(1)
