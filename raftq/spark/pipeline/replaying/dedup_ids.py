"""Chooses the dedup ids that `raftq replay` sends, so that the target takes none of its messages for a duplicate.

The source has delivered each of them, even one that reused an id after its window. The target's `dedup_window` runs by
the time of the replay, in which that window may not have passed.
"""

from collections import OrderedDict
from typing import Final

import pyarrow as pa

from raftq.base.batch import NO_DEDUP
from raftq.base.limits import SECOND
from raftq.spark.pipeline import blocks

_IN_FLIGHT_SECONDS: Final = 30.0
"""Allowed for the time between sending a batch and the target appending it."""


class TargetIds:
    """The ids that one producer has sent to a target partition. Times are monotonic seconds."""

    def __init__(self, window_us: int) -> None:
        self._window = window_us / SECOND
        self._sent: OrderedDict[bytes, float] = OrderedDict()

    def assign(self, rows: pa.RecordBatch, now: float) -> pa.RecordBatch:
        """Give rows the ids to send. An id that the target may still know is not reused."""
        if rows["dedup_hash"].null_count == len(rows):
            return rows
        sent = self._sent
        while sent and next(iter(sent.values())) < now - self._window - _IN_FLIGHT_SECONDS:
            sent.popitem(last=False)
        ids = blocks.to_list(rows["dedup_hash"])
        for at, dedup in enumerate(ids):
            if dedup in sent:
                ids[at] = None
            elif dedup is not None and dedup != NO_DEDUP:
                sent[dedup] = now
        column = rows.schema.get_field_index("dedup_hash")
        return rows.set_column(column, "dedup_hash", pa.array(ids, pa.binary()))
