"""Searches a partition's key index and log, on its leader, for what `delete_key`, `keep_last` and `forget_keys` remove.

`KeyLookup` finds the retained offsets of key hashes, and reads the keys at those offsets. With it, `WindowSearch` finds
the messages that have N newer ones of their key, and `find_forgettable` the keys that have no retained message.

A message is retained unless it has expired, was removed or lost, or is settled in a queue without `retain="log"`.
Once it is not retained, it stays so. The generators here yield between steps, and the log may advance there.

Rules:

1. A message belongs to a key only if both its hash column and its key's bytes match, as in `read_key`.
   Otherwise a collision could remove another key's message.
2. A retained message that cannot be read raises an error. Passing over it would leave a deleted key's message
   behind. Only an intact batch with an invalid payload is passed over: no reader can get its messages, and it
   would block its keys for ever.
3. A missing batch is an error only if its message is retained at that step. It may have been removed and
   compacted since the search began.
"""

from array import array
from bisect import bisect_left
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import count, islice, pairwise
from typing import Final, NamedTuple, TypeVar

from raftq.base.batch import KEYS, Batch, column, key_digest, read_header
from raftq.base.limits import MIB
from raftq.broker.queue.administration.undelivered import is_duplicate
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.structures.ranges import RangeSet
from raftq.broker.server.keys.indexer import ReplicaIndexes, rebuild
from raftq.broker.server.time_slices import Search
from raftq.errors import Corrupted, ProtocolError
from raftq.log.storage.file_reads import StoredBatch
from raftq.log.storage.key_index import DamagedRun, KeyIndex, Rows

STEP_MESSAGES = 1_024
"""One step handles at most this many offsets."""
_NEAR_OFFSETS: Final = 64
"""Offsets up to this far apart share a read, which also fetches the batches between them."""
_DENSE_SHARE: Final = 32
"""If at least one in this many of a batch's keys is wanted, it is faster to take all than each."""

WINDOW_MESSAGES = 4_000_000
"""A window has at most this many messages, and a group of hashes this many older ones. Each takes 4 to 12 bytes."""
_WINDOW_KEY_BYTES: Final = 32 * MIB
"""A window ends once its distinct keys take this much memory."""
_KEY_OVERHEAD_BYTES: Final = 200

# Keys are numbered, and the first two numbers are reserved.
_STAYS: Final = 0
_HIDDEN: Final = 1

_Item = TypeVar("_Item")

_CANDIDATES_MAX: Final = 20_000
"""The table is scanned in parts, each of which ends at about this many hashes to forget."""


class StoredKeys(NamedTuple):
    """The hash column and the key at each of some ascending offsets. Without a key they are 0 and None."""

    offsets: Sequence[int]
    hashes: list[int]
    keys: list[bytes | None]

    def offsets_of(self, digest: bytes, key_hash: int) -> list[int]:
        """Return the offsets that belong to a key (rule 1)."""
        rows = zip(self.offsets, self.hashes, self.keys, strict=True)
        return [offset for offset, hashed, key in rows if hashed == key_hash and key and key_digest(key) == digest]


class KeyScanResult(NamedTuple):
    """A key's unremoved offsets from the start of a scan up to `stop`."""

    offsets: list[int]
    stop: int
    compacted_below: int
    """The offset after the last settled message there that this replica no longer stores, or 0."""


@dataclass(frozen=True)
class KeyLookup:
    """Searches one partition on its leader. Its methods raise Corrupted, NotInstalled or OSError."""

    indexes: ReplicaIndexes
    partition: Partition
    skipped: RangeSet
    """The offsets that were skipped when a standby queue was promoted to a primary."""

    def retained_among(self, offsets: Sequence[int]) -> Sequence[int]:
        """Return those of the ascending offsets that are retained."""
        if not offsets or self.partition.bounds.retains_all(offsets[0], offsets[-1] + 1):
            return offsets
        return list(filter(self.retention_test(), offsets))

    def retention_test(self) -> Callable[[int], bool]:
        """Return a function that tells whether an offset is retained. It is valid during this step."""
        partition = self.partition
        earliest = partition.bounds.earliest  # Nothing below it is retained.
        overlaps_removed = partition.bounds.removed.overlaps
        # From this offset on only a removal can have ended a message, which spares the slower test.
        # From `keep_from` on, settled messages are retained. A forced recovery has given up the `lost` ones.
        logged_from = partition.next_offset if partition.bounds.lost else partition.bounds.keep_from

        def is_retained(offset: int) -> bool:
            if offset < earliest or overlaps_removed(offset, offset + 1):
                return False
            return offset >= logged_from or not partition.may_lack(offset, offset + 1)

        return is_retained

    def skip_unretained(self, offset: int) -> int:
        """Pass over unretained offsets from `offset` on. It may stop early, so the result need not be retained."""
        partition = self.partition
        offset = max(offset, partition.bounds.earliest)
        if offset < partition.bounds.keep_from:
            offset = partition.first_needed(offset)
        return partition.bounds.skip_bodiless(offset)  # Those that no replica serves.

    def hidden_among(self, offsets: Sequence[int]) -> set[int]:
        """Return those of the ascending, retained offsets that `read_key` leaves out: duplicates and skipped ones."""
        hidden: set[int] = set()
        if not offsets:
            return hidden
        partition = self.partition
        start = offsets[0]
        stop = offsets[-1] + 1
        # A duplicate is `annulled`, and that set is much faster to search than the records of duplicates.
        if self.skipped.overlaps(start, stop) or partition.bounds.annulled.overlaps(start, stop):
            for offset in offsets:
                is_annulled = partition.bounds.annulled.overlaps(offset, offset + 1)
                is_skipped = self.skipped.overlaps(offset, offset + 1)
                if is_skipped or (is_annulled and is_duplicate(partition, offset)):
                    hidden.add(offset)
        return hidden

    # --- From hashes to offsets -----------------------------------------------------------------

    def index_up_to(self, stop: int) -> Search[KeyIndex]:
        """Build the index until it has all offsets below `stop`, and return it."""
        index = self.indexes.advance(self.partition, stop)
        while index.end < stop:
            yield
            index = self.indexes.advance(self.partition, stop)
        return index

    def next_offsets(self, key_hash: int, start: int, stop: int) -> tuple[list[int], int]:
        """Return some of the hash's first retained offsets in [start, stop), and where the search continues.

        The index must have reached `stop` in this step.
        """
        index = self.indexes.advance(self.partition, stop)
        start = min(self.skip_unretained(start), stop)
        try:
            offsets = list(islice(index.offsets(key_hash, start, stop, reverse=False), STEP_MESSAGES))
        except DamagedRun as damage:
            rebuild(index, damage)
            return [], start
        continue_at = offsets[-1] + 1 if len(offsets) == STEP_MESSAGES else stop
        return list(self.retained_among(offsets)), continue_at

    def visit_rows(self, hashes: Collection[int], stop: int, visit: Callable[[Rows], None]) -> Search[None]:
        """Call `visit` with the retained rows below `stop` that have one of these hashes, a few at a time.

        They come in no order. A row may come again if a merge replaces its run during the search.
        """
        start = self.partition.bounds.earliest
        while hashes and start < stop:
            index = yield from self.index_up_to(stop)
            search = index.search(hashes, start, stop)
            try:
                for rows in search.steps:
                    is_retained = self.retention_test()
                    visit([(key_hash, offset) for key_hash, offset in rows if is_retained(offset)])
                    yield
                    if search.run is not None and search.run not in index.runs:
                        break  # Its file is deleted. The same offsets are searched in its successor.
                else:
                    start = search.stop
            except DamagedRun as damage:
                rebuild(index, damage)

    # --- Settled messages, which the index leaves out -------------------------------------------

    def first_settled(self, start: int, stop: int) -> int:
        """Return the first offset in [start, stop) that may be settled and no longer retained, or else `stop`."""
        for subscription in self.partition.subscriptions.values():
            if start >= self.partition.bounds.skip_unneeded(subscription.start):
                start, _ = next(subscription.finished.covered(start, stop), (stop, stop))
        return start if start < self.partition.bounds.keep_from else stop

    def scan(self, digest: bytes, key_hash: int, start: int, stop: int) -> KeyScanResult:
        """Search the first stored batches in [start, stop) for a key, without the index."""
        removed = self.partition.bounds.removed
        batches = self.indexes.batches(self.partition, start, stop)
        if not batches:
            return KeyScanResult([], stop, self._end_of_compacted(start, stop))
        offsets: list[int] = []
        compacted_below = 0
        for batch in batches:
            base = batch.base_offset
            if start < base:
                compacted_below = max(compacted_below, self._end_of_compacted(start, base))
            in_batch = range(max(start, base), min(base + batch.count, stop))
            start = in_batch.stop
            hashes = column(batch.data, read_header(batch.data), "key_hash")
            if hashes is None or key_hash not in hashes:
                continue
            candidates = [
                offset
                for offset in in_batch
                if hashes[offset - base] == key_hash and not removed.overlaps(offset, offset + 1)
            ]
            if candidates and (stored := _keys_in(batch, candidates)):
                offsets += stored.offsets_of(digest, key_hash)
        return KeyScanResult(offsets, start, compacted_below)

    def _end_of_compacted(self, start: int, stop: int) -> int:
        """Return the end of those offsets in a gap of this replica that another replica may still serve, or 0."""
        partition = self.partition
        ranges = [(start, stop)]
        for unserved in *partition.bounds.bodiless, self.skipped:
            ranges = [part for low, high in ranges for part in unserved.missing(low, high)]
        for low, high in ranges:
            if not partition.is_gone(low, high):  # Rule 2.
                raise Corrupted(f"offsets {low} to {high - 1} are missing from this replica")
        return max((high for _, high in ranges), default=0)

    # --- From offsets to keys -------------------------------------------------------------------

    def keys_at(self, offsets: Sequence[int]) -> Iterator[StoredKeys]:
        """Yield the keys at those of the ascending offsets that are retained, one step's worth at a time."""
        return self.stored_keys_at(self.retained_among(offsets))

    def stored_keys_at(self, offsets: Sequence[int]) -> Iterator[StoredKeys]:
        """Like `keys_at`, but also for messages that are not retained."""
        remaining = offsets
        while remaining:
            stored = self._read_first(remaining)
            yield stored
            remaining = remaining[len(stored.offsets) :]

    def _read_first(self, offsets: Sequence[int]) -> StoredKeys:
        """Read the keys at one or more of the first offsets."""
        partition = self.partition
        is_retained = self.retention_test()
        hashes: list[int] = []
        keys: list[bytes | None] = []

        def pass_over(count: int) -> None:
            hashes.extend([0] * count)
            keys.extend([None] * count)

        def pass_gap(stop: int) -> None:
            missing = offsets[len(keys) : bisect_left(offsets, stop)]
            for offset in missing:
                if is_retained(offset) and not self.skipped.overlaps(offset, offset + 1):  # Rule 2.
                    raise Corrupted(f"offset {offset} is missing from this replica")
            pass_over(len(missing))

        stop = _end_of_near(offsets)
        batches = self.indexes.batches(partition, offsets[0], stop)
        if not batches:
            pass_gap(stop)
        for batch in batches:
            if len(keys) < len(offsets) and offsets[len(keys)] < batch.base_offset:
                pass_gap(batch.base_offset)
            wanted = offsets[len(keys) : bisect_left(offsets, batch.base_offset + batch.count)]
            in_batch = _keys_in(batch, wanted) if wanted else None
            if in_batch is None:
                pass_over(len(wanted))
            else:
                hashes += in_batch.hashes
                keys += in_batch.keys
        return StoredKeys(offsets[: len(keys)], hashes, keys)


def _end_of_near(offsets: Sequence[int]) -> int:
    """Return the offset after the last one that shares a read with the first."""
    if offsets[-1] - offsets[0] >= len(offsets):
        for offset, following in pairwise(offsets):
            if following - offset > _NEAR_OFFSETS:
                return offset + 1
    return offsets[-1] + 1


def _keys_in(stored: StoredBatch, offsets: Sequence[int]) -> StoredKeys | None:
    """Read the keys at these offsets of a batch; None if it has no keys, or its payload is invalid (rule 2)."""
    header = read_header(stored.data)
    if not header.flags & KEYS:
        return None
    try:
        batch = Batch(stored.data, header)
    except ProtocolError:
        return None
    base = stored.base_offset
    first = offsets[0] - base
    stop = offsets[-1] - base + 1
    column = batch.key_hashes
    if stop - first == len(offsets):
        return StoredKeys(offsets, list(column[first:stop]), batch.keys(first, stop))
    positions = [offset - base for offset in offsets]
    if stop - first <= _DENSE_SHARE * len(offsets):
        spanned = batch.keys(first, stop)
        keys = [spanned[position - first] for position in positions]
    else:
        keys = [batch.keys(position, position + 1)[0] for position in positions]
    return StoredKeys(offsets, [column[position] for position in positions], keys)


class ExaminedWindow(NamedTuple):
    """The result of examining the offsets below `stop`."""

    stop: int
    superseded: RangeSet
    is_full: bool
    """Whether it ended before the log did."""


class _NumberedMessages(NamedTuple):
    """Ascending offsets, and the number of the key at each."""

    offsets: Sequence[int]
    key_numbers: Sequence[int]


def _in_steps(items: Iterator[_Item], size: int) -> Iterator[list[_Item]]:
    while part := list(islice(items, size)):
        yield part


class WindowSearch:
    """Examines a partition's next window. Use it once.

    The log is examined in windows of new offsets. Below the window, each key has at most N messages already.

        offsets   earliest ............ examined_to ======= stop ....... next_offset
                  older messages        the window          the next window

    1. Read the window's keys, and go through them newest first. Each key has N slots, and the messages that find
       no free one are superseded.
    2. Count the older messages of the window's hashes in the key index. A hash is overfull if they do not all fit.
    3. Read the keys of the overfull hashes' older messages, and go on as in the first part.

    The first part takes well under a microsecond for a message. The others, and the removal itself, cost far more,
    but at most once for each message that the window keeps. So when a writer gets ahead, the windows grow and each
    write costs less. The loops run for every message, and are dense for that reason.

    Rules:

    1. Duplicates, and offsets that a standby's promotion left out, take no slot, and are removed. Otherwise one
       could evict the value that `read_key` returns.
    2. Messages without a key stay.
    3. A decision is made from messages that were retained when they were read, and stays right: whatever removes
       a newer message of a key removes the older ones first.
    4. Memory is bounded by ending the window early, and by taking the overfull hashes in groups.
    """

    def __init__(self, keys: KeyLookup) -> None:
        self._lookup = keys
        self._keep_last = keys.partition.config.keep_last
        self._start = keys.skip_unretained(keys.partition.examined_to)
        self._numbers: dict[tuple[int, bytes | None], int] = defaultdict(count(_HIDDEN + 1).__next__)
        """The number of each hash and key in the window. Looking up a new one numbers it."""
        self._free_slots = array("Q", [1 << 63, 0])
        """By key number, how many more messages are kept. `_STAYS` never runs out, and `_HIDDEN` has none."""
        self._superseded = RangeSet()

    def run(self) -> Search[ExaminedWindow]:
        end = self._lookup.partition.next_offset
        window: list[_NumberedMessages] = []
        stop = yield from self._read_window(end, window)
        while window:
            self._decide(window.pop())
            yield
        overfull = yield from self._overfull_hashes()
        group_size = max(WINDOW_MESSAGES // self._keep_last, 1)
        for group in _in_steps(iter(overfull), group_size):
            yield from self._decide_older(set(group))
        return ExaminedWindow(stop=stop, superseded=self._superseded, is_full=stop < end)

    def _read_window(self, end: int, window: list[_NumberedMessages]) -> Search[int]:
        """Append the window's messages, and return the offset at which it stops."""
        numbers = self._numbers
        offset = self._start
        message_count = 0
        key_bytes = 0
        while offset < end and message_count < WINDOW_MESSAGES and key_bytes < _WINDOW_KEY_BYTES:
            stop = min(offset + STEP_MESSAGES, end)
            for stored in self._lookup.keys_at(range(offset, stop)):
                known = len(numbers)
                identities = zip(stored.hashes, stored.keys, strict=True)
                key_numbers = array("I", map(numbers.__getitem__, identities))
                window.append(self._messages(stored, key_numbers))
                message_count += len(key_numbers)
                for _, key in islice(reversed(numbers), len(numbers) - known):
                    key_bytes += _KEY_OVERHEAD_BYTES + len(key or b"")
                self._free_slots.extend([self._keep_last] * (len(numbers) - known))
                yield
            offset = self._lookup.skip_unretained(stop)
            yield
        return min(offset, end)

    def _messages(self, stored: StoredKeys, key_numbers: "array[int]") -> _NumberedMessages:
        """Give the reserved numbers to the messages that take no slot (rules 1 and 2)."""
        hidden = self._lookup.hidden_among(stored.offsets)
        if hidden or None in stored.keys:
            for position, offset in enumerate(stored.offsets):
                if stored.keys[position] is None:
                    key_numbers[position] = _STAYS
                elif offset in hidden:
                    key_numbers[position] = _HIDDEN
        offsets = stored.offsets if isinstance(stored.offsets, range) else array("Q", stored.offsets)
        return _NumberedMessages(offsets, key_numbers)

    def _decide(self, messages: _NumberedMessages) -> None:
        """Keep or supersede messages that are older than all that were decided for their keys."""
        free_slots = self._free_slots
        low = 0
        high = 0  # [low, high) is superseded, and not yet recorded.
        newest_first = zip(reversed(messages.offsets), reversed(messages.key_numbers), strict=True)
        for offset, number in newest_first:
            if free_slots[number]:
                free_slots[number] -= 1
            elif offset + 1 == low:
                low = offset
            else:
                if high:
                    self._superseded.add(low, high)
                low = offset
                high = offset + 1
        if high:
            self._superseded.add(low, high)

    def _overfull_hashes(self) -> Search[list[int]]:
        """Return the hashes that may have more than N messages. Counting a row twice only costs a read."""
        counts = Counter[int]()
        for part in _in_steps(iter(self._numbers.items()), STEP_MESSAGES):
            for (key_hash, key), number in part:
                if key is not None:
                    kept = self._keep_last - self._free_slots[number]
                    counts[key_hash] = counts.get(key_hash, 0) + kept
            yield
        overfull: dict[int, None] = {}

        def count_rows(rows: Rows) -> None:
            for key_hash, _ in rows:
                counts[key_hash] += 1
                if counts[key_hash] > self._keep_last:
                    overfull[key_hash] = None

        yield from self._lookup.visit_rows(counts, self._start, count_rows)
        return list(overfull)

    def _decide_older(self, hashes: set[int]) -> Search[None]:
        # The offsets are collected in blocks, so that no step has to sort them all.
        blocks: dict[int, array[int]] = defaultdict(partial(array, "Q"))
        block_size = STEP_MESSAGES

        def collect(rows: Rows) -> None:
            for _, offset in rows:
                blocks[offset // block_size].append(offset)

        yield from self._lookup.visit_rows(hashes, self._start, collect)
        for block in sorted(blocks, reverse=True):
            in_block = []
            for stored in self._lookup.keys_at(sorted(set(blocks.pop(block)))):
                # A colliding key that is not in the window has no new message, so its messages stay.
                identities = zip(stored.hashes, stored.keys, strict=True)
                key_numbers = [self._numbers.get(identity, _STAYS) for identity in identities]
                in_block.append(self._messages(stored, array("I", key_numbers)))
                yield
            for messages in reversed(in_block):
                self._decide(messages)


class ForgettableKeys(NamedTuple):
    """The result for one part of the table."""

    versions: list[tuple[int, int]]
    """Pairs of a hash and its version."""
    last_hash: int | None
    """The scan continues above this hash. It is None at the table's end."""


def find_forgettable(lookup: KeyLookup, after_hash: int) -> Search[ForgettableKeys]:
    """Examine the next part of the table. A scan begins after hash 0.

    A partition with `index_keys` has a table of versions, with the offset of the last message of each key hash.
    Without forgetting, that table would only grow.

    Rules:

    1. A hash whose last message is no longer retained may still have an older one: that of a colliding key, or an
       unsettled one in a queue without `retain="log"`. Forgetting the hash would make that message unreadable, so
       the key index is checked. That is needless if the last message has expired, because all older ones have too.
    2. Duplicates, and offsets that a standby's promotion left out, keep no hash: `read_key` does not return them.
    """
    partition = lookup.partition
    assert partition.versions is not None
    candidates: dict[int, int] = {}
    last_hash: int | None = after_hash
    while last_hash is not None and len(candidates) < _CANDIDATES_MAX:
        page = partition.versions.page_after(last_hash)
        is_retained = lookup.retention_test()
        candidates |= {key_hash: version for key_hash, version in page if not is_retained(version)}
        last_hash = page[-1][0] if page else None
        yield

    def spare(rows: Rows) -> None:
        hidden = lookup.hidden_among(sorted([offset for _, offset in rows]))
        for key_hash, offset in rows:
            if offset not in hidden:
                candidates.pop(key_hash, None)

    earliest = partition.bounds.earliest
    uncertain = {key_hash for key_hash, version in candidates.items() if version >= earliest}
    yield from lookup.visit_rows(uncertain, max(candidates.values(), default=0), spare)
    return ForgettableKeys(versions=list(candidates.items()), last_hash=last_hash)
