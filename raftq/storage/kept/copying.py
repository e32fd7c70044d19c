"""Copies batches from the log to a kept file, before their entries are released.

Repair and packing may move entries between two steps, so a copy remembers only offsets and indexes.
It takes the batches from entries that the chain has verified, and reads no entry without one.
The entry after a hole has no chain value to start from, so checksums and the index vouch for its batches.
"""

from bisect import bisect_left
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from typing import Final

from raftq import batch
from raftq.errors import Corrupted, RaftqError
from raftq.ids import Index, Offset
from raftq.raft.entry import COMMANDS, Entry, commands
from raftq.storage.damage import Damage
from raftq.storage.kept.format import Key
from raftq.storage.kept.store import KeptStore
from raftq.storage.kept.writer import STEP_BYTES
from raftq.storage.patches import Patches
from raftq.storage.reading import LogFiles, StoredBatch, check_batch, published_at
from raftq.storage.replay import LogContents

_STEP_ENTRIES: Final = 64
_STEP_LOOKUPS: Final = 100
_SCAN_MESSAGES: Final = 5_000

FindLive = Callable[[Key, int, int], Sequence[tuple[int, int]]]
"""The ascending ranges in [start, stop) whose bodies must stay."""


class Live:
    """Ascending offset ranges."""

    def __init__(self, ranges: Iterable[tuple[int, int]] = ()) -> None:
        self.ranges = list(ranges)

    def overlaps(self, start: int, stop: int) -> bool:
        at = bisect_left(self.ranges, (stop, 0))
        return at > 0 and self.ranges[at - 1][1] > start


class Copier:
    """Copies from one log."""

    def __init__(
        self,
        store: KeptStore,
        *,
        contents: LogContents,
        files: LogFiles,
        patches: Patches,
        damage: Damage,
    ) -> None:
        self._store = store
        self._contents = contents
        self._files = files
        self._patches = patches
        self._damage = damage

    def copy(
        self, through: Index, partitions: Iterable[Key], find_live: FindLive
    ) -> Generator[int, None, bool]:
        """Returns whether the entries up to `through` may be released; if not, try again.

        Raises: OSError.
        """
        store, contents = self._store, self._contents
        after = max(contents.base.index, store.complete_through)
        if through <= after:
            yield from store.save()
            return True
        log = contents.resets, contents.base.index
        holes = self._holes_in(after, through)
        repaired = self._patches.repaired_entries
        live: dict[Key, Live] = {}
        is_wanted = bytearray(through - after)
        for lookups, _ in enumerate(self._select(after, is_wanted, live, partitions, find_live), 1):
            if not lookups % _STEP_LOOKUPS:
                yield 1
        # The selection misses the batches of a hole, even of one that was repaired meanwhile.
        is_lossless = not holes and repaired == self._patches.repaired_entries
        is_lossless &= not self._holes_in(after, through)
        with store.writing() as writer:
            try:
                for entries, has_all in self._read(after, is_wanted, live):
                    is_lossless &= has_all
                    batches = live_batches(entries, live)
                    yield 1 + sum([entry.size for entry in entries])
                    for key, found in batches.items():
                        yield from writer.add(key, found)
            except Corrupted:
                return False
            if log != (contents.resets, contents.base.index):
                return False
            yield from store.commit(writer, copied=(after, through) if is_lossless else None)
        return True

    def _holes_in(self, after: Index, through: Index) -> bool:
        holes = self._contents.entries.holes
        return any(hole.first <= through and hole.last > after for hole in holes)

    def _at(self, key: Key, offset: int) -> tuple[int, int, int] | None:
        """The offsets and the entry of the batch that holds `offset`, or else of the next one."""
        contents = self._contents
        found = contents.batches.first_from(key[0], key[1], Offset(offset))
        if not found or contents.batches.arrival(key[0], key[1]) != key[2]:
            return None
        start, count, location = found
        index = contents.entries.index_at(location.segment, location.position)
        assert index is not None, "a batch is part of an entry"
        return start, start + count, index

    def _select(
        self,
        after: Index,
        is_wanted: bytearray,
        live: dict[Key, Live],
        partitions: Iterable[Key],
        find_live: FindLive,
    ) -> Iterator[None]:
        """Fill `live`, and mark the entries after `after` that hold those messages. Yields for each lookup."""
        through = after + len(is_wanted)
        for key in partitions:
            end = 0
            while (first := self._at(key, end)) and first[2] <= through:
                end = max(first[0], end) + _SCAN_MESSAGES
                ranges = find_live(key, end - _SCAN_MESSAGES, end)
                live.setdefault(key, Live()).ranges += ranges
                for start, stop in ranges:
                    for low, high in self._entries_of(key, start, stop, through):
                        marked = slice(max(low - after - 1, 0), max(high - after, 0))
                        is_wanted[marked] = b"\1" * len(is_wanted[marked])
                        yield
                yield
            yield

    def _entries_of(
        self, key: Key, start: int, stop: int, through: int
    ) -> Iterator[tuple[int, int]]:
        """Inclusive ranges of entries, which have the batches in [start, stop) and few others."""
        while (
            start < stop
            and (first := self._at(key, start))
            and first[0] < stop
            and first[2] <= through
        ):
            # If the next batches are like this one and close together, take them at once.
            last = self._at(key, min(first[0] + _STEP_ENTRIES * (first[1] - first[0]), stop - 1))
            if last is None or last[2] - first[2] > 2 * _STEP_ENTRIES:
                last = first
            start = last[1]
            yield first[2], last[2]

    def _read(
        self, after: Index, is_wanted: bytearray, live: dict[Key, Live]
    ) -> Iterator[tuple[list[Entry], bool]]:
        """The marked entries, a step at a time, and whether none was lost. Raises: Corrupted."""
        at, stored = is_wanted.find(1), self._contents.entries
        while at >= 0:
            found, has_all, room, left = list[Entry](), True, STEP_BYTES, _STEP_ENTRIES
            while at >= 0 and room > 0 and left > 0:
                count = (is_wanted[at : at + left] + b"\0").find(0)
                first, stop = Index(after + 1 + at), Index(after + 1 + at + count)
                locations = self._files.locations(first, stop, room)
                try:
                    read = self._files.entries(first, locations)
                except Corrupted as error:
                    self._damage.suspect(first, stop, str(error))
                    raise
                follows_hole = stored.is_lost(Index(first - 1))
                found += read[1:] if follows_hole and not self._is_intact(read[:1], live) else read
                has_all &= bool(locations) and not follows_hole
                room -= sum([each.length for each in locations])
                left -= len(locations) + 1
                at = is_wanted.find(1, at + max(len(locations), 1))
            yield found, has_all

    def _is_intact(self, entries: list[Entry], live: dict[Key, Live]) -> bool:
        try:
            for key, batches in live_batches(entries, live).items():
                for start, count, index, _, data in batches:
                    check_batch(data, start, count)
                    if self._at(key, start) != (start, start + count, index):
                        return False
        except RaftqError:
            return False
        return True


def live_batches(entries: list[Entry], live: dict[Key, Live]) -> dict[Key, list[StoredBatch]]:
    found: dict[Key, list[StoredBatch]] = {}
    for entry in entries:
        for header, body in commands(entry) if entry.kind == COMMANDS else ():
            # The digest of a packed body is shorter than any batch.
            if (
                len(body) < batch.HEADER_BYTES
                or len(header) != batch.STAMP_BYTES
                or header[0] != batch.PUBLISH
            ):
                continue
            stamp = batch.read_stamp(header)
            key, start = Key(stamp.queue, stamp.partition, stamp.arrival), stamp.base_offset
            if key in live and live[key].overlaps(start, start + stamp.count):
                log_time = published_at(stamp, entry.log_time)
                stored = StoredBatch(start, stamp.count, entry.index, log_time, bytes(body))
                found.setdefault(key, []).append(stored)
    return found
