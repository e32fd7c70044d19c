"""Sorts a recorded partition into the order in which a queue with `ordering="timestamp"` delivered it.

`raftq replay` publishes in that order, because the target would take the old timestamps for late messages.
"""

from collections.abc import Iterator
from typing import Final

import numpy as np
import pyarrow as pa

from raftq.base.limits import MIB
from raftq.spark.pipeline import blocks

_SMALL_BYTES: Final = 4 * MIB


class TimeOrder:
    """Buffers each message until no earlier one can follow. The order does not depend on the blocks' boundaries."""

    def __init__(self, window_us: int) -> None:
        self._window_us = window_us
        self._buffered: list[pa.Table] = []
        self._times: list[np.ndarray] = []
        self._schema = blocks.BLOCK
        self._bytes = self._sorted_bytes = 0

    def add(self, block: pa.RecordBatch) -> None:
        # The queue caps a timestamp from the future. A late message goes where it arrived.
        arrived, window = blocks.micros(block["log_time"]), self._window_us
        times = blocks.micros(block["timestamp"])
        self._times.append(np.clip(times, arrived - window, arrived + window))
        # A long window can hold more than the 2 GiB of a binary array.
        self._schema = block.schema
        large = [each.with_type(pa.large_binary()) if each.type == pa.binary() else each for each in block.schema]
        self._buffered.append(pa.Table.from_batches([block]).cast(pa.schema(large)))
        self._bytes += block.nbytes

    def let_through(self, log_time: int | None) -> Iterator[pa.RecordBatch]:
        """Yield the rows whose order is final once the log has reached `log_time`; with None, all rows."""
        # Sorting a large backlog again for every block would take quadratic time.
        is_early = self._sorted_bytes > _SMALL_BYTES and self._bytes < 2 * self._sorted_bytes
        if not self._buffered or (is_early and log_time is not None):
            return
        buffered = pa.concat_tables(self._buffered).combine_chunks()
        times = np.concatenate(self._times)
        order = np.argsort(times, kind="stable")
        count = len(order)
        if log_time is not None:
            count = int(np.searchsorted(times[order], log_time - self._window_us))
        kept = buffered.take(order[count:])
        self._buffered, self._times = ([kept], [times[order[count:]]]) if len(kept) else ([], [])
        self._bytes = self._sorted_bytes = kept.nbytes
        step = max(len(buffered) * _SMALL_BYTES // buffered.nbytes, 1)
        for at in range(0, count, step):
            yield from (buffered.take(order[at : min(at + step, count)]).cast(self._schema).to_batches())
