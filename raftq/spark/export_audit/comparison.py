"""Compares the messages of the source with the rows that have their offsets, value by value, in a Spark task.

It returns sets of offsets and judges nothing; `verdict` does.
"""

from collections import defaultdict
from collections.abc import AsyncGenerator, Callable, Collection, Mapping, Sequence
from contextlib import aclosing, nullcontext
from dataclasses import dataclass, field
from typing import Final, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from raftq.base.env.entropy import RealEntropy
from raftq.base.limits import MIB, OFFSET_MAX
from raftq.client.encryption import Keyring, Keys
from raftq.client.transport.queue_info import QueueInfo
from raftq.spark.connection import Connection, iterate
from raftq.spark.export_audit.offset_runs import NO_RUNS, OffsetRuns
from raftq.spark.export_audit.rows import PartitionRows, RowGroup
from raftq.spark.headers import header_maps
from raftq.spark.pipeline import blocks
from raftq.spark.pipeline.recordings.recording import InputSplit, QueuePartition
from raftq.spark.time_span import TimeSpan

_JOINED_BYTES: Final = 4 * MIB
_JOINED_BLOCKS: Final = 1_000


@dataclass
class Evidence:
    """What tasks have found, as sets of offsets by partition and name.

    | name | offsets |
    |---|---|
    | `stored` | The source has their messages. `early` and `late` are those outside the span |
    | `compared` | Their rows were compared with the source. `changed COLUMN` are those that differ |
    | `acknowledged` | A ledger has them. Their bodies are `confirmed` or `altered`, or could not be checked |
    """

    sets: dict[QueuePartition, dict[str, list[OffsetRuns]]] = field(default_factory=dict)
    damage: dict[str, str] = field(default_factory=dict)
    """By file, why it cannot be read."""

    def add(self, key: QueuePartition, name: str, offsets: OffsetRuns) -> None:
        if offsets:
            self.sets.setdefault(key, {}).setdefault(name, []).append(offsets)

    def include(self, other: "Evidence") -> None:
        self.damage |= other.damage
        for key in other.sets:
            for name, offsets in other.of(key).items():
                self.add(key, name, offsets)

    def of(self, key: QueuePartition) -> defaultdict[str, OffsetRuns]:
        united = {name: OffsetRuns.united(parts) for name, parts in self.sets.get(key, {}).items()}
        return defaultdict(lambda: NO_RUNS, united)


class ComparisonSettings(NamedTuple):
    """What all tasks share."""

    connection: Connection | None
    span: TimeSpan
    columns: Collection[str]
    """Those to compare, where a file has them."""
    decrypted: Mapping[str, QueueInfo]
    """The queues whose rows may have decrypted bodies, as a stream writes them."""
    keys: Keys


class SplitTask(NamedTuple):
    """A split of the source, and the row groups that may have its offsets."""

    split: InputSplit
    groups: Mapping[QueuePartition, Sequence[RowGroup]]


def compare(settings: ComparisonSettings, tasks: Sequence[SplitTask]) -> Evidence:
    """Raises: what reading the source raises; AccessDenied without a key that is needed."""
    evidence = Evidence()
    keyring = Keyring(settings.keys, RealEntropy()) if settings.decrypted else None
    for split, groups in tasks:
        rows = {
            key: PartitionRows(own, settings.columns, split.offsets[key] or range(OFFSET_MAX))
            for key, own in groups.items()
        }
        for key, messages in iterate(_messages(settings.connection, split)):
            offsets = messages["offset"].to_numpy()
            log_times = blocks.micros(messages["log_time"])
            evidence.add(key, "stored", OffsetRuns.of(offsets))
            if settings.span.since is not None:
                evidence.add(key, "early", OffsetRuns.of(offsets[log_times < settings.span.since]))
            if settings.span.until is not None:
                evidence.add(key, "late", OffsetRuns.of(offsets[log_times >= settings.span.until]))
            queue = settings.decrypted.get(key[0])
            decrypt = keyring.unscoped_opener(queue) if keyring and queue else None
            for table in rows[key].within(range(offsets[0], offsets[-1] + 1)) if key in rows else ():
                for name, found in _compare_rows(table, messages, decrypt).items():
                    evidence.add(key, name, OffsetRuns.of(found))
        for each in rows.values():
            evidence.damage |= each.damage
    return evidence


async def _messages(
    connection: Connection | None, split: InputSplit
) -> AsyncGenerator[tuple[QueuePartition, pa.RecordBatch], None]:
    """Read a split in few blocks. A log with removed messages can have a block for each message."""
    waiting: dict[QueuePartition, list[pa.RecordBatch]] = {}
    sizes: dict[QueuePartition, int] = {}
    async with connection.client() if connection else nullcontext() as client, aclosing(split.read(client, {})) as read:
        async for window in read:
            for key, found in window.items():
                waiting.setdefault(key, []).extend(found)
                sizes[key] = sizes.get(key, 0) + sum(_size(block) for block in found)
                if sizes[key] >= _JOINED_BYTES or len(waiting[key]) >= _JOINED_BLOCKS:
                    del sizes[key]
                    for joined in _joined(waiting.pop(key)):
                        yield key, joined
    for key, rest in waiting.items():
        for joined in _joined(rest):
            yield key, joined


def _size(block: pa.RecordBatch) -> int:
    """Estimate the bytes of a block. `nbytes` is slow."""
    ends = blocks.boundaries(block["body"])
    return int(ends[-1] - ends[0]) + 64 * len(block)


def _joined(some: list[pa.RecordBatch]) -> list[pa.RecordBatch]:
    return [each for each in pa.Table.from_batches(some, blocks.BLOCK).combine_chunks().to_batches() if len(each)]


def _compare_rows(
    rows: pa.Table, messages: pa.RecordBatch, decrypt: Callable[[bytes], bytes] | None
) -> dict[str, np.ndarray]:
    """Compare rows whose offsets lie between those of the first and the last message."""
    stored, offsets = messages["offset"].to_numpy(), rows["offset"].to_numpy()
    positions = stored.searchsorted(offsets)
    has_message = stored[positions] == offsets
    if not has_message.all():
        rows, offsets, positions = rows.filter(has_message), offsets[has_message], positions[has_message]
    originals = messages.take(positions)
    found = {"compared": offsets}
    for name in rows.column_names:
        actual, expected = rows[name].combine_chunks(), _expected(originals, name)
        if name == "body" and decrypt and not actual.equals(expected):
            pairs = zip(blocks.to_list(actual), blocks.to_list(expected), strict=True)
            expected = pa.array([row if row == body else decrypt(body) for row, body in pairs], pa.binary())
        if not actual.equals(expected):
            found[f"changed {name}"] = offsets[_differ(actual, expected)]
    return found


def _expected(messages: pa.RecordBatch, column: str) -> pa.Array:
    if column == "headers":
        return header_maps(messages["raw_headers"])
    if column == "date":
        return messages["log_time"].cast(pa.timestamp("us")).cast(pa.date32())
    return messages[column]


def _differ(actual: pa.Array, expected: pa.Array) -> np.ndarray:
    """For each row, whether the values differ. A null equals only a null."""
    if pa.types.is_map(actual.type):  # Arrow cannot compare single maps.
        return np.array([one != other for one, other in zip(actual.to_pylist(), expected.to_pylist(), strict=True)])
    both_null = pc.and_(actual.is_null(), expected.is_null())
    return ~np.asarray(pc.coalesce(pc.equal(actual, expected), both_null))
