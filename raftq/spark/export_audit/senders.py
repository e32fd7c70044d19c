"""Compares bodies with the digests in their senders' ledgers.

A digest covers all bodies of a batch, and an export can leave some out, such as duplicates. So it is compared with
the source's bodies, which `comparison` compares with the rows. Only where the source lacks them do the rows serve.
"""

from array import array
from collections.abc import Iterable, Mapping, Sequence
from typing import Final

import numpy as np
import pyarrow as pa
from xxhash import xxh3_64_intdigest

from raftq.spark.export_audit.evidence import Evidence
from raftq.spark.export_audit.offset_runs import OffsetRuns
from raftq.spark.export_audit.rows import PartitionRows, RowGroup
from raftq.spark.ledger import LedgerRow
from raftq.spark.pipeline.recordings.recording import QueuePartition

_SEND: Final = np.dtype([("start", "i8"), ("stop", "i8"), ("digest", "u8"), ("has_digest", "i8")])
NO_SENDS: Final = np.empty(0, _SEND)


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
