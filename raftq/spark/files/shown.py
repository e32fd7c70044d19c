"""Applies the filter of `raftq.spark.view` to the table `messages`, whose record batches mix partitions."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

import numpy as np
import pyarrow as pa

from raftq.errors import OffsetOutOfRange
from raftq.spark.batch_arrays import optional_times
from raftq.spark.files.options import FileOptions
from raftq.spark.logs.rows import BatchRow
from raftq.spark.tables import MESSAGES
from raftq.spark.view.kinds import ALL_MESSAGES, Kind, PartitionKinds, QueueKinds

_COPY: Final = "copy"
"""The kind of a row that another stored copy of its batch stands for, or that an unfinished move has imported."""


@dataclass(frozen=True)
class ShownMessages:
    """Judges the messages of some batches. `messages` has their offsets and the `columns`, in the same order."""

    options: FileOptions
    kinds: QueueKinds
    diverged: frozenset[tuple[str, int]] = frozenset()
    """The node and group of each replica whose newest entries no other leader has kept."""

    @property
    def columns(self) -> set[str]:
        return {"offset", *(name for kinds in self.kinds.values() for name in kinds.columns)}

    def check_no_loss(self) -> None:
        """Raise OffsetOutOfRange if a selected partition has a gap after the offset from which it is complete."""
        options = self.options
        if options.is_physical or not options.fails:
            return
        for (queue, partition), kinds in self.kinds.items():
            is_selected = options.partitions is None or partition in options.partitions
            for start, stop in kinds.lost.covered(kinds.start, kinds.end or 0) if is_selected else ():
                raise OffsetOutOfRange(
                    f"offsets {start} to {stop - 1} of queue {queue}, partition {partition} were lost in a forced "
                    "recovery; set onError=row to read what is left"
                )

    def names(self, rows: Sequence[BatchRow], messages: pa.RecordBatch) -> pa.Array:
        """The column `kind`."""
        names = np.empty(len(messages), object)
        for _, kinds, positions in self._by_partition(rows):
            names[positions] = kinds.kinds(messages.take(positions)).to_numpy(zero_copy_only=False)
        counts = [row.stamp.count for row in rows]
        names[np.repeat([not row.chosen for row in rows], counts) & (names != Kind.SKIPPED.value)] = _COPY
        names[np.repeat(list(map(self._is_diverged, rows)), counts)] = Kind.UNCOMMITTED.value
        return pa.array(names, pa.string())

    def due_times(self, rows: Sequence[BatchRow], messages: pa.RecordBatch) -> pa.Array:
        """The column `deliver_at`. `messages` has the messages' own, with `offset` and `log_time`."""
        due = np.zeros(len(messages), np.int64)
        for _, kinds, positions in self._by_partition(rows):
            due[positions] = (
                kinds.with_queue_delay(messages.take(positions))["deliver_at"].cast(pa.int64()).fill_null(0)
            )
        return optional_times(due)

    def _is_diverged(self, row: BatchRow) -> bool:
        return bool(self.diverged) and not row.row.marked and (row.row.chunk.node, row.row.chunk.group) in self.diverged

    def are_shown(self, rows: Sequence[BatchRow], messages: pa.RecordBatch) -> np.ndarray:
        """Tell which messages a default read gives. Raises: OffsetOutOfRange if `since` asks for incomplete history."""
        are_shown = np.ones(len(messages), bool)
        offsets = messages["offset"].to_numpy()
        for (queue, partition), kinds, positions in self._by_partition(rows):
            are_shown[positions] = kinds.is_shown(messages.take(positions))
            too_early = positions[offsets[positions] < kinds.start]
            if not self.options.fails or not len(too_early):
                continue
            if self.options.span.since is not None:
                raise OffsetOutOfRange(
                    f"messages of queue {queue}, partition {partition} since that time are gone: it is complete only "
                    f"from offset {kinds.start} on; choose a later time, or set onError=row to read what is left"
                )
            are_shown[too_early] = False
        return are_shown

    def _by_partition(self, rows: Sequence[BatchRow]) -> list[tuple[tuple[int, int], PartitionKinds, np.ndarray]]:
        """Each partition with its kinds and the positions of its messages."""
        numbers: dict[tuple[int, int], int] = {}
        of_row = [numbers.setdefault((row.stamp.queue, row.stamp.partition), len(numbers)) for row in rows]
        of_message = np.repeat(of_row, [row.stamp.count for row in rows])
        return [
            (key, self.kinds.get(key, ALL_MESSAGES), np.flatnonzero(of_message == number))
            for key, number in numbers.items()
        ]


def needs_kinds(options: FileOptions, schema: pa.Schema) -> bool:
    shows_kinds = "kind" in schema.names or "deliver_at" in schema.names
    return options.table == MESSAGES and (not options.is_physical or shows_kinds)
