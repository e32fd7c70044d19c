"""Compares an export's rows with the source's messages and the senders' ledgers, value by value, in a Spark task.

It returns sets of offsets, its `Evidence`, and judges nothing; `partition_verdict` does.

A ledger's digest covers all bodies of a batch, and an export can leave some out, such as duplicates. So it is compared
with the source's bodies, which are compared with the rows. Only where the source lacks them do the rows serve.
"""

from array import array
from collections import defaultdict
from collections.abc import AsyncGenerator, Callable, Collection, Iterable, Mapping, Sequence
from contextlib import aclosing, nullcontext
from dataclasses import dataclass, field
from typing import Final, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from xxhash import xxh3_64_intdigest

from raftq.base.env.entropy import RealEntropy
from raftq.base.limits import MIB, OFFSET_MAX
from raftq.client.encryption import Keyring, Keys
from raftq.client.transport.router_cache import QueueInfo
from raftq.spark.cluster_connection import Connection, iterate
from raftq.spark.export_audit.offset_runs import NO_RUNS, OffsetRuns
from raftq.spark.export_audit.parquet_rows import PartitionRows, RowGroup
from raftq.spark.header_arrays import header_maps
from raftq.spark.ledger import LedgerRow
from raftq.spark.pipeline import blocks
from raftq.spark.pipeline.recordings.recording import InputSplit, QueuePartition
from raftq.spark.time_span import TimeSpan
from raftq.spark.view.message_kinds import Kind, PartitionKinds

_SEND: Final = np.dtype([("start", "i8"), ("stop", "i8"), ("digest", "u8"), ("has_digest", "i8")])
NO_SENDS: Final = np.empty(0, _SEND)

_JOINED_BYTES: Final = 4 * MIB
_JOINED_BLOCKS: Final = 1_000
_DISOWNED: Final = pa.array([Kind.DUPLICATE, Kind.CANCELLED, Kind.ERASED, Kind.REMOVED], pa.string())


@dataclass
class Evidence:
    """What tasks have found, as sets of offsets by partition and name.

    | name | offsets |
    |---|---|
    | `stored` | The source has their messages. `early` and `late` are those outside the span |
    | `erased`, `duplicate` | Their key or their dedup id shows this kind, which the source does not list |
    | `compared` | Their rows were compared with the source. `changed COLUMN` are those that differ |
    | `disowned` | Their rows have a `kind` which says that consumers were not given them |
    | `acknowledged` | A ledger has them. Their bodies are `confirmed` or `altered`, or could not be checked |
    """

    sets: dict[QueuePartition, dict[str, list[OffsetRuns]]] = field(default_factory=dict)
    damage: dict[str, str] = field(default_factory=dict)
    """By file, why it cannot be read."""

    def add(self, key: QueuePartition, found: Mapping[str, OffsetRuns | np.ndarray]) -> None:
        """Add sets, or arrays of ascending offsets."""
        for name, offsets in found.items():
            if runs := offsets if isinstance(offsets, OffsetRuns) else OffsetRuns.of(offsets):
                self.sets.setdefault(key, {}).setdefault(name, []).append(runs)

    def include(self, other: Evidence) -> None:
        self.damage |= other.damage
        for key in other.sets:
            self.add(key, other.of(key))

    def of(self, key: QueuePartition) -> defaultdict[str, OffsetRuns]:
        united = {name: OffsetRuns.united(parts) for name, parts in self.sets.get(key, {}).items()}
        return defaultdict(lambda: NO_RUNS, united)


def sends_in(rows: Iterable[LedgerRow], names: Mapping[int, str]) -> dict[QueuePartition, np.ndarray]:
    """Collect the acknowledged batches of the queues with these ids, by ascending offset."""
    found: dict[QueuePartition, array[int]] = {}
    for row in rows:
        if row.queue in names and row.count:
            send = (row.offset, row.offset + row.count, row.digest or 0, row.digest is not None)
            found.setdefault((names[row.queue], row.partition), array("q")).extend(send)
    sends = {key: np.frombuffer(values, _SEND) for key, values in found.items()}
    return {key: own[own["start"].argsort(kind="stable")] for key, own in sends.items()}


def offsets_of(sends: np.ndarray) -> OffsetRuns:
    return OffsetRuns.of_ranges(np.column_stack([sends["start"], sends["stop"]]))


def beginning_in(sends: np.ndarray, offsets: range) -> np.ndarray:
    start, stop = sends["start"].searchsorted([offsets.start, offsets.stop])
    return sends[start:stop]


def check_bodies(sends: np.ndarray, offsets: np.ndarray, bodies: pa.Array) -> dict[str, OffsetRuns]:
    """Check the sends that have a digest and all their messages among these, whose offsets ascend."""
    starts, stops = offsets.searchsorted(sends["start"]), offsets.searchsorted(sends["stop"])
    is_whole = (stops - starts == sends["stop"] - sends["start"]) & (sends["has_digest"] == 1)
    _, ends_buffer, data_buffer = bodies.cast(pa.large_binary()).buffers()
    ends, data = np.frombuffer(ends_buffer, np.int64)[bodies.offset :], memoryview(data_buffer or b"")
    spans = map(slice, ends[starts[is_whole]].tolist(), ends[stops[is_whole]].tolist())
    whole = sends[is_whole]
    is_sound = np.fromiter(map(xxh3_64_intdigest, map(data.__getitem__, spans)), np.uint64) == whole["digest"]
    return {"confirmed": offsets_of(whole[is_sound]), "altered": offsets_of(whole[~is_sound])}


def check_rows(key: QueuePartition, sends: np.ndarray, groups: Sequence[RowGroup]) -> Evidence:
    """Check sends of one partition against its rows, as many at a time as begin in one row group."""
    evidence = Evidence()
    rows = PartitionRows(groups, ["body"], offsets_of(sends).hull)
    for some in np.split(sends, sends["start"].searchsorted(sorted(each.offsets.start for each in groups))):
        if tables := [table for table in rows.within(offsets_of(some).hull) if "body" in table.column_names]:
            listed = np.concatenate([each["offset"].to_numpy() for each in tables])
            offsets, firsts = np.unique(listed, return_index=True)
            chunks = [chunk.cast(pa.large_binary()) for each in tables for chunk in each["body"].chunks]
            evidence.add(key, check_bodies(some, offsets, pa.concat_arrays(chunks).take(firsts)))
    evidence.damage = rows.damage
    return evidence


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
            if len(sends := beginning_in(partitions[key].sends, spanned)):
                evidence.add(key, check_bodies(sends, offsets, messages["body"]))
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
    if "kind" in rows.column_names:  # A message's kind can change, so `partition_verdict` judges it.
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
