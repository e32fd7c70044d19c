"""One simulated file: its contents in the page cache, and what survives a power loss.

Only the page cache's version of the bytes is stored. Each unsynced write keeps its position and the
bytes that it overwrote, so that a power loss can undo it; appends overwrite nothing and so cost no
memory. `disk.py` triggers power losses and handles file names.
"""

from collections.abc import Sequence

from raftq.base.env import Buffer, Entropy

SECTOR_BYTES = 512
ZEROS_BYTES = 64 * 1024


class UnsyncedWrite:
    """A write that no sync has covered: its range, the bytes it overwrote, and the file size after it."""

    __slots__ = ("failed", "length", "old", "position", "size_after")

    def __init__(self, position: int, length: int, old: bytes, size_after: int) -> None:
        self.position = position
        self.length = length
        self.old = old
        self.size_after = size_after
        self.failed = False

    def replaces(self, other: "UnsyncedWrite") -> bool:
        return 0 <= other.position - self.position <= self.length - other.length


class Inode:
    """One file. Bytes from `len(data)` up to `size` are zeros that were never overwritten."""

    __slots__ = ("data", "durable_size", "preparing", "size", "writes")

    def __init__(self) -> None:
        self.data = bytearray()
        self.size = 0
        self.durable_size = 0
        self.preparing = 0
        self.writes: list[UnsyncedWrite] = []

    def put(self, position: int, vectors: Sequence[Buffer], length: int) -> None:
        data = self.data
        stored = len(data)
        old = bytes(data[position : position + length]) if position < stored else b""
        if position >= stored:
            # A long run of zeros at the end, such as a segment's padding, need not be stored.
            if length < ZEROS_BYTES or vectors[0] != bytes(length):
                if position > stored:
                    data.extend(bytes(position - stored))
                for vector in vectors:
                    data += vector
        else:
            data[position : position + length] = b"".join(vectors)
        self.size = max(self.size, position + length)
        self.writes.append(UnsyncedWrite(position, length, old, self.size))

    def mark_durable(self, count: int) -> None:
        """Mark the first `count` writes durable, except those whose sync failed earlier.

        A failed write no longer matters once a later one has replaced all its bytes durably.
        """
        kept: list[UnsyncedWrite] = []
        for write in self.writes[:count]:
            if write.failed:
                kept.append(write)
            else:
                self.durable_size = max(self.durable_size, write.size_after)
                kept = [each for each in kept if not write.replaces(each)] if kept else kept
        self.writes[:count] = kept

    def copy(self, *, with_unsynced: bool) -> "Inode":
        """A synced file with the bytes of this one, without its unsynced writes unless `with_unsynced`."""
        copy = Inode()
        copy.data = self.data.copy()
        copy.size = copy.durable_size = self.size if with_unsynced else self.durable_size
        for write in () if with_unsynced else reversed(self.writes):
            copy._restore(write, write.position, write.position + write.length)
        del copy.data[copy.size :]
        return copy

    def lose(self, entropy: Entropy) -> None:
        """Simulate a power loss: undo a random part of the unsynced writes."""
        if self.preparing:
            self.size = self.durable_size = entropy.below(self.preparing + 1)
            self.preparing = 0
            return
        if not self.writes:
            return
        mode = entropy.below(4)
        size = self._surviving_size(mode, entropy)
        survives = self._surviving_writes(mode, entropy)
        if mode == 3 or any(write.failed for write in self.writes):
            self._lose_sectors(mode, entropy)
        else:
            for write, survived in zip(reversed(self.writes), reversed(survives), strict=True):
                if not survived:
                    self._restore(write, write.position, write.position + write.length)
        self.writes.clear()
        self.size = self.durable_size = size
        del self.data[size:]

    def _surviving_size(self, mode: int, entropy: Entropy) -> int:
        if mode < 2:
            return self.durable_size if mode == 0 else self.size
        sizes = [self.durable_size, *(write.size_after for write in self.writes)]
        return sizes[entropy.below(len(sizes))]

    def _surviving_writes(self, mode: int, entropy: Entropy) -> list[bool]:
        if mode == 2:
            return [entropy.below(2) == 1 for _ in self.writes]
        return [mode == 1] * len(self.writes)

    def _lose_sectors(self, mode: int, entropy: Entropy) -> None:
        """Each sector independently keeps a prefix of the writes that touched it."""
        touching: dict[int, list[int]] = {}
        for ordinal, write in enumerate(self.writes):
            first = write.position // SECTOR_BYTES
            last = (write.position + write.length - 1) // SECTOR_BYTES
            for sector in range(first, last + 1):
                touching.setdefault(sector, []).append(ordinal)
        for sector, ordinals in touching.items():
            if mode == 0:
                keep = 0
            elif mode == 1:
                keep = len(ordinals)
            else:
                keep = entropy.below(len(ordinals) + 1)
            for index, ordinal in enumerate(ordinals):
                if self.writes[ordinal].failed:
                    keep = min(keep, index)
                    break
            start, stop = sector * SECTOR_BYTES, (sector + 1) * SECTOR_BYTES
            for ordinal in reversed(ordinals[keep:]):
                write = self.writes[ordinal]
                end = min(stop, write.position + write.length)
                self._restore(write, max(start, write.position), end)

    def _restore(self, write: UnsyncedWrite, start: int, stop: int) -> None:
        old = write.old[start - write.position : stop - write.position]
        stop = min(stop, len(self.data))
        if start < stop:
            self.data[start:stop] = (old + bytes(stop - start))[: stop - start]


def finish_sync(inode: Inode, covered: list[UnsyncedWrite], error: OSError | None) -> None:
    if error is not None:
        for write in covered:
            write.failed = True
        return
    # Writes become durable in order, so this sync covers a prefix of the remaining ones.
    left = len(inode.writes)
    if left and covered:
        last = covered[-1]
        count = next((n + 1 for n in range(left) if inode.writes[n] is last), 0)
        inode.mark_durable(count)
