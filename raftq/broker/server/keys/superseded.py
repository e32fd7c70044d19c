"""Finds the messages that `keep_last=N` removes: those with N newer messages of their key. `upkeep.py` runs it.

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

from array import array
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from functools import partial
from itertools import count, islice
from typing import Final, NamedTuple, TypeVar

from raftq.base.limits import MIB
from raftq.broker.queue.structures.ranges import RangeSet
from raftq.broker.server.keys import lookup
from raftq.broker.server.keys.lookup import KeyLookup, StoredKeys
from raftq.broker.server.time_slices import Search
from raftq.log.storage.keys.runs import Rows

WINDOW_MESSAGES = 4_000_000
"""A window has at most this many messages, and a group of hashes this many older ones. Each takes 4 to 12 bytes."""
_WINDOW_KEY_BYTES: Final = 32 * MIB
"""A window ends once its distinct keys take this much memory."""
_KEY_OVERHEAD_BYTES: Final = 200

# Keys are numbered, and the first two numbers are reserved.
_STAYS: Final = 0
_HIDDEN: Final = 1

_Item = TypeVar("_Item")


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
    """Examines a partition's next window. Use it once."""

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
            stop = min(offset + lookup.STEP_MESSAGES, end)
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
        for part in _in_steps(iter(self._numbers.items()), lookup.STEP_MESSAGES):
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
        block_size = lookup.STEP_MESSAGES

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
