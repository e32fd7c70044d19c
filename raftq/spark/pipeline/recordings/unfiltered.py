"""Tells the duplicates in what releases before 0.10.0 have exported, so that `raftq replay` leaves them out.

Such an export has every stored message. Its manifest has what the source knew of the duplicates, and where that says
nothing they are guessed from `dedup_window` and the log times.
"""

from collections import OrderedDict
from typing import NamedTuple

import msgspec
import pyarrow as pa
from xxhash import xxh3_64_intdigest

from raftq.base.batch import ALWAYS_REPEATED, NO_DEDUP
from raftq.base.jumps import NO_JUMPS, Jumps
from raftq.broker.queue.structures.ranges import union
from raftq.client.reading.absent_offsets import OffsetSet
from raftq.spark.pipeline import blocks


class DuplicateRecord(NamedTuple):
    """Among the `known` offsets of a partition, exactly the `repeated` ones were duplicates."""

    known: list[tuple[int, int]]
    repeated: list[tuple[int, int]]

    def is_repeat(self, offset: int) -> bool | None:
        """Return whether the message was a duplicate, or None if that is not known."""
        return offset in OffsetSet(self.repeated) if offset in OffsetSet(self.known) else None

    def merged(self, other: "DuplicateRecord") -> "DuplicateRecord":
        return DuplicateRecord(
            known=list(union([*self.known, *other.known])), repeated=list(union([*self.repeated, *other.repeated]))
        )


class Unfiltered(msgspec.Struct):
    """The part of a queue's export that has duplicates and cancelled messages. The mappings are by partition."""

    ends: dict[int, int] = {}
    """The part ends before these offsets."""
    dedup_window_us: int = 0
    has_one_window: bool = False
    """Whether `dedup_window` had never changed."""
    discarded: dict[int, tuple[int, int]] = {}
    """An offset, and the most messages from there on that the queue had discarded, for any reason."""
    repeats: dict[int, DuplicateRecord] = {}

    def after(self, earlier: "Unfiltered | None") -> "Unfiltered":
        """Join this part to the one that an export already has."""
        if earlier is None:
            return self
        ends = {number: max(end, earlier.ends.get(number, 0)) for number, end in self.ends.items()}
        repeats = {number: each.merged(earlier.repeats.get(number, each)) for number, each in self.repeats.items()}
        return msgspec.structs.replace(self, ends=earlier.ends | ends, repeats=earlier.repeats | repeats)


class DuplicateGuesser:
    """Leaves out the duplicates of one partition, which must be read in order.

    Where the record says nothing, the window is applied to the log times. That is a guess, unless the window has never
    changed or the guesses add up to `discarded`. Duplicates beyond that number are delivered.
    """

    def __init__(self, unfiltered: Unfiltered, partition: int, jumps: Jumps = NO_JUMPS) -> None:
        discarded = unfiltered.discarded.get(partition)
        self._end = unfiltered.ends.get(partition, 0)
        self._window_us = unfiltered.dedup_window_us
        self._record = unfiltered.repeats.get(partition, DuplicateRecord([], []))
        self._has_one_window = unfiltered.has_one_window
        self._counted_from = discarded[0] if discarded else 0
        self._limit = discarded[1] if discarded else None
        self._counted = 0
        """Duplicates from `_counted_from` on, recorded or guessed."""
        self._has_guessed = False
        self._is_unconfirmed = False
        """Whether `discarded` does not cover some guess."""
        self._jumps = jumps
        self._next_offset = 0
        self._blind_until = 0
        """Until this log time the source may have known ids of messages that are not recorded."""
        self._first_uses: OrderedDict[bytes, tuple[int, int | None]] = OrderedDict()
        """Log time, and the hash of the body if this may not have been the first use."""

    @property
    def is_doubtful(self) -> bool:
        """Whether a guess may differ from what the source did. Final at the end of the partition."""
        return self._is_unconfirmed or (self._has_guessed and self._counted != self._limit)

    def originals(self, block: pa.RecordBatch) -> pa.RecordBatch:
        """The rows that are no duplicates."""
        offsets, times = blocks.offsets_of(block), blocks.micros(block["log_time"])
        if offsets.start > self._jumps.skip(self._next_offset):
            self._blind_until = int(times[0]) + self._window_us
        self._next_offset = offsets.stop
        if offsets.start >= self._end or block["dedup_hash"].null_count == len(block):
            return block
        ids, bodies = blocks.to_list(block["dedup_hash"]), blocks.to_list(block["body"])
        marks = map(self._is_repeat, ids, bodies, offsets, times.tolist())
        return block.filter([not is_repeat for is_repeat in marks])

    def _is_repeat(self, dedup: bytes | None, body: bytes, offset: int, time: int) -> bool:
        if dedup is None or dedup == NO_DEDUP or offset >= self._end:
            return False
        if dedup == ALWAYS_REPEATED:
            return True
        uses = self._first_uses
        while uses and next(iter(uses.values()))[0] <= time - self._window_us:
            uses.popitem(last=False)
        is_blind = time < self._blind_until
        if recorded := self._record.is_repeat(offset):
            self._counted += offset >= self._counted_from
            return True
        if dedup in uses:
            # If the start of the id's window is unknown, only an equal message is safe to drop.
            body_hash = uses[dedup][1]
            if recorded is None:
                is_equal = body_hash is None or body_hash == xxh3_64_intdigest(body)
                if self._guess(offset, is_equal=is_equal):
                    return True
            is_blind |= uses.pop(dedup)[1] is not None
        # The same holds if nothing can confirm the length of the window.
        is_blind |= self._limit is None and not self._has_one_window
        uses[dedup] = time, xxh3_64_intdigest(body) if is_blind else None
        return False

    def _guess(self, offset: int, *, is_equal: bool) -> bool:
        """Whether to drop a message whose id was used within the latest window."""
        if self._has_one_window:
            return is_equal
        if self._limit is None or offset < self._counted_from:
            self._is_unconfirmed = True
            return is_equal
        if not (is_equal and self._limit):
            return False
        self._has_guessed = True
        self._counted += 1
        return self._counted <= self._limit
