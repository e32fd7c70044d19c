"""Reads the Spark tables `entries`, `batches` and `messages` from Raft logs, on an executor.

A `LogSource` plans which portion of the logs each task reads. A partition's move to another group
leaves copies of a batch in several logs. Only the chosen one gives rows, unless the user asks for all.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Final

import pyarrow as pa

from raftq.errors import Corrupted
from raftq.spark.files.columns import batch_columns, entry_columns
from raftq.spark.files.messages import message_columns
from raftq.spark.files.options import FileOptions
from raftq.spark.files.shown import ShownMessages
from raftq.spark.logs import plan
from raftq.spark.logs.rows import BatchRow, EntryRow, batch_rows, entry_rows, with_runs
from raftq.spark.logs.source import BatchPortion
from raftq.spark.tables import ENTRIES, MESSAGES

_RUNS: Final = frozenset(("run_offset", "run_count", "run_digest", "batches"))
_CONTENTS: Final = _RUNS | {"body", "body_hash", "dedup_hash", "digest", "headers", "key", "raw_headers"}
"""Columns that need a batch decompressed."""


@dataclass(frozen=True)
class TableScan:
    """Turns one task's share of the logs into Arrow record batches."""

    options: FileOptions
    schema: pa.Schema
    queues: frozenset[int] | None
    names: Mapping[int, str]
    shown: ShownMessages | None = None
    """It is set for the table `messages`."""

    def read(self, portion: BatchPortion) -> Iterator[pa.RecordBatch]:
        """Yield the rows of one task's portion of the logs. Raises: Corrupted, if the read fails on errors."""
        columns = frozenset(self.schema.names).union(self.shown.columns if self.shown else ())
        entries = (self._checked(row) for chunk in portion.chunks for row in entry_rows(chunk))
        if self.options.table == ENTRIES:
            if "batches" in columns:
                entries = (row._replace(batches=tuple(self._batches(row, columns, portion))) for row in entries)
            return entry_columns(entries, self.schema, self.options.rows_at_once)
        batches = (batch for row in entries for batch in self._batches(row, columns, portion))
        if self.options.span.is_bounded:
            batches = (batch for batch in batches if self._is_in_span(batch))
        if not self.options.all_copies:
            batches = (batch for batch in batches if batch.chosen)
        if self.shown is not None:
            batches = (batch for batch in batches if not batch.body_released)  # Not compacted.
            return message_columns(batches, self.schema, self.shown)
        return batch_columns(batches, self.schema, self.options.rows_at_once)

    def _batches(self, row: EntryRow, columns: frozenset[str], portion: BatchPortion) -> list[BatchRow]:
        found = batch_rows(
            row,
            # Messages are decoded only from batches whose checksum is right.
            check=self.options.table == MESSAGES or not columns.isdisjoint(("checksum_ok", "batches")),
            contents=not columns.isdisjoint(_CONTENTS),
            queues=self.queues,
            partitions=self.options.partitions,
        )
        for batch in found:
            if self.options.fails and batch.error:
                raise Corrupted(f"{_position(row)}: {batch.error}")
        found = [
            each if portion.is_chosen(row.chunk.group, each.stamp) else each._replace(chosen=False) for each in found
        ]
        if "queue_name" in columns:
            found = [each._replace(queue_name=self.names.get(each.stamp.queue)) for each in found]
        return found if columns.isdisjoint(_RUNS) else with_runs(found)

    def _is_in_span(self, batch: BatchRow) -> bool:
        """Whether a batch is in the chosen time. An unreadable one has no time, and its error must show."""
        return batch.log_time is None or self.options.span.includes(batch.log_time)

    def _checked(self, row: EntryRow) -> EntryRow:
        if self.options.fails and (row.error or row.chain_ok is False):
            raise Corrupted(f"{_position(row)}: {row.error or 'its hash chain does not verify'}")
        return row


def _position(row: EntryRow) -> str:
    chunk = row.chunk
    if isinstance(chunk, plan.ArchivedChunk):
        return f"group {chunk.group} in {chunk.directory}"
    where = f"{chunk.directory}/{chunk.name}"
    if row.found is not None:
        where += f" at {row.found.position}"
    return f"node {chunk.node}, group {chunk.group}, entry {row.index} in {where}"
