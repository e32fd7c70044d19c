"""Compares the messages of the source with the rows that have their offsets, value by value, in a Spark task.

It returns sets of offsets and judges nothing; `verdict` does.
"""

from collections.abc import AsyncGenerator, Callable, Collection, Mapping, Sequence
from contextlib import aclosing, nullcontext
from typing import Final, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from raftq.base.env.entropy import RealEntropy
from raftq.base.limits import MIB, OFFSET_MAX
from raftq.client.encryption import Keyring, Keys
from raftq.client.transport.queue_info import QueueInfo
from raftq.spark.connection import Connection, iterate
from raftq.spark.export_audit import senders
from raftq.spark.export_audit.evidence import Evidence
from raftq.spark.export_audit.rows import PartitionRows, RowGroup
from raftq.spark.headers import header_maps
from raftq.spark.pipeline import blocks
from raftq.spark.pipeline.recordings.recording import InputSplit, QueuePartition
from raftq.spark.time_span import TimeSpan
from raftq.spark.view.kinds import Kind, PartitionKinds

_JOINED_BYTES: Final = 4 * MIB
_JOINED_BLOCKS: Final = 1_000
_DISOWNED: Final = pa.array([Kind.DUPLICATE, Kind.CANCELLED, Kind.ERASED, Kind.REMOVED], pa.string())


class ComparisonSettings(NamedTuple):
    """What all tasks share."""

    connection: Connection | None
    span: TimeSpan
    columns: Collection[str]
    """Those to compare, where a file has them."""
    decrypted: Mapping[str, QueueInfo]
    """The queues whose rows may have decrypted bodies, as a stream writes them."""
    keys: Keys


class PartitionTask(NamedTuple):
    """What a split's messages of one partition are compared with."""

    groups: Sequence[RowGroup]
    sends: np.ndarray
    kinds: PartitionKinds
    """Only what cannot be told from offsets, and the delays."""


class SplitTask(NamedTuple):
    """A split of the source, and those of its partitions that are audited."""

    split: InputSplit
    partitions: Mapping[QueuePartition, PartitionTask]


def compare(settings: ComparisonSettings, tasks: Sequence[SplitTask]) -> Evidence:
    """Read splits and compare them. Raises: what the source raises; AccessDenied without a key that is needed."""
    evidence = Evidence()
    keyring = Keyring(settings.keys, RealEntropy()) if settings.decrypted else None
    for split, partitions in tasks:
        rows = {
            key: PartitionRows(own.groups, settings.columns, split.offsets[key] or range(OFFSET_MAX))
            for key, own in partitions.items()
        }
        for key, messages in iterate(_messages(settings.connection, split)):
            if key not in partitions:
                continue
            offsets = messages["offset"].to_numpy()
            spanned = range(offsets[0], offsets[-1] + 1)
            evidence.add(key, _describe(messages, settings.span, partitions[key].kinds))
            if len(sends := senders.beginning_in(partitions[key].sends, spanned)):
                evidence.add(key, senders.check_bodies(sends, offsets, messages["body"]))
            queue = settings.decrypted.get(key[0])
            decrypt = keyring.unscoped_opener(queue) if keyring and queue else None
            expected = partitions[key].kinds.with_queue_delay(messages)
            for table in rows[key].within(spanned):
                evidence.add(key, _compare_rows(table, expected, decrypt))
        for each in rows.values():
            evidence.damage |= each.damage
    return evidence


def _describe(messages: pa.RecordBatch, span: TimeSpan, kinds: PartitionKinds) -> dict[str, np.ndarray]:
    offsets, log_times = messages["offset"].to_numpy(), blocks.micros(messages["log_time"])
    found = {"stored": offsets}
    if span.since is not None:
        found["early"] = offsets[log_times < span.since]
    if span.until is not None:
        found["late"] = offsets[log_times >= span.until]
    if kinds.columns:
        names = kinds.kinds(messages)
        found |= {kind.value: offsets[np.asarray(pc.equal(names, kind))] for kind in (Kind.ERASED, Kind.DUPLICATE)}
    return found


async def _messages(
    connection: Connection | None, split: InputSplit
) -> AsyncGenerator[tuple[QueuePartition, pa.RecordBatch]]:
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
    if "kind" in rows.column_names:  # A message's kind can change, so `verdict` judges it.
        found["disowned"] = offsets[np.asarray(pc.is_in(rows["kind"], _DISOWNED))]
        rows = rows.drop_columns("kind")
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
