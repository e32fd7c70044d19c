"""Makes the target of a replay discard the same duplicates as its source did.

The target cannot decide that by itself, because its `dedup_window` runs by the time of the replay.
`DuplicateMarker` finds the messages that the source discarded. `TargetIds` then chooses ids that lead the
target to the same result.
"""

from collections import OrderedDict
from typing import Final

import pyarrow as pa
from xxhash import xxh3_64_intdigest

from raftq.base.batch import ALWAYS_REPEATED, NO_DEDUP
from raftq.base.jumps import NO_JUMPS, Jumps
from raftq.base.limits import SECOND
from raftq.spark.pipeline import blocks
from raftq.spark.pipeline.recordings.duplicate_records import DuplicateRecord

IS_REPEAT: Final = "is_repeat"
"""The column that `DuplicateMarker` adds."""

_IN_FLIGHT_SECONDS: Final = 30.0
"""Allowed for the time between sending a batch and the target appending it."""


class DuplicateMarker:
    """Marks the duplicates of one source partition, which must be read in order.

    Where the source's own `record` of duplicates says nothing, the window is applied to the log times. That is
    a guess, unless the window has never changed or the guesses add up to `discarded`: an offset, and how many
    messages the source has discarded from there on. Duplicates beyond that number are delivered.
    """

    def __init__(
        self,
        window_us: int,
        discarded: tuple[int, int] | None,
        record: DuplicateRecord | None = None,
        *,
        has_one_window: bool = False,
        jumps: Jumps = NO_JUMPS,
    ) -> None:
        self._window_us = window_us
        self._record = record or DuplicateRecord([], [])
        self._has_one_window = has_one_window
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

    def mark(self, block: pa.RecordBatch) -> pa.RecordBatch:
        """The block with the column `IS_REPEAT`."""
        offsets, times = blocks.offsets_of(block), blocks.micros(block["log_time"])
        if offsets.start > self._jumps.skip(self._next_offset):
            self._blind_until = int(times[0]) + self._window_us
        self._next_offset = offsets.stop
        if block["dedup_hash"].null_count == len(block):
            return block.append_column(IS_REPEAT, pa.repeat(False, len(block)))
        ids, bodies = blocks.to_list(block["dedup_hash"]), blocks.to_list(block["body"])
        marks = list(map(self._is_repeat, ids, bodies, offsets, times.tolist()))
        return block.append_column(IS_REPEAT, pa.array(marks, pa.bool_()))

    def _is_repeat(self, dedup: bytes | None, body: bytes, offset: int, time: int) -> bool:
        if dedup is None or dedup == NO_DEDUP:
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


class TargetIds:
    """Chooses the dedup ids that one producer sends to a target partition. Times are monotonic seconds."""

    def __init__(self, window_us: int) -> None:
        self._window = window_us / SECOND
        self._sent: OrderedDict[bytes, float] = OrderedDict()
        self._knows_times = True

    def resume(self, rows: pa.RecordBatch, now: float) -> None:
        """Note rows that an earlier attempt has sent."""
        self._knows_times = False
        self.assign(rows, now)

    def assign(self, rows: pa.RecordBatch, now: float) -> pa.RecordBatch:
        """Give marked rows the ids to send. An id that the target may still know is not reused."""
        if rows["dedup_hash"].null_count == len(rows):
            return rows
        sent = self._sent
        while sent and next(iter(sent.values())) < now - self._window - _IN_FLIGHT_SECONDS:
            sent.popitem(last=False)
        surely_known = now - self._window + _IN_FLIGHT_SECONDS
        ids = blocks.to_list(rows["dedup_hash"])
        for at, is_repeat in enumerate(blocks.to_list(rows[IS_REPEAT])):
            dedup = ids[at]
            if is_repeat:
                if not (self._knows_times and sent.get(dedup, surely_known) > surely_known):
                    ids[at] = ALWAYS_REPEATED
            elif dedup in sent:
                ids[at] = None
            elif dedup is not None and dedup != NO_DEDUP:
                sent[dedup] = now
        column = rows.schema.get_field_index("dedup_hash")
        return rows.set_column(column, "dedup_hash", pa.array(ids, pa.binary()))
