"""Compares the bodies in Parquet files with the digests in their senders' ledgers.

A digest covers all bodies of a batch, so it says nothing where the files lack one of them, such as a duplicate.
"""

from array import array
from collections.abc import Iterable, Mapping, Sequence
from typing import Final

import numpy as np
import pyarrow as pa
from xxhash import xxh3_64_intdigest

from raftq.spark.export_audit.comparison import Evidence
from raftq.spark.export_audit.offset_runs import OffsetRuns
from raftq.spark.export_audit.rows import PartitionRows, RowGroup
from raftq.spark.ledger import LedgerRow
from raftq.spark.pipeline.recordings.recording import QueuePartition

_SEND: Final = np.dtype([("start", "i8"), ("stop", "i8"), ("digest", "u8"), ("has_digest", "i8")])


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


def check_digests(key: QueuePartition, sends: np.ndarray, groups: Sequence[RowGroup]) -> Evidence:
    """Check sends of one partition, as many at a time as begin in one row group."""
    evidence = Evidence()
    sends = sends[sends["has_digest"] == 1]
    rows = PartitionRows(groups, ["body"], offsets_of(sends).hull)
    for some in np.split(sends, sends["start"].searchsorted(sorted(each.offsets.start for each in groups))):
        tables = [table for table in rows.within(offsets_of(some).hull) if "body" in table.column_names]
        if not tables:
            continue
        offsets, firsts = np.unique(np.concatenate([each["offset"].to_numpy() for each in tables]), return_index=True)
        chunks = [chunk.cast(pa.large_binary()) for each in tables for chunk in each["body"].chunks]
        bodies = pa.concat_arrays(chunks).take(firsts)
        starts, stops = offsets.searchsorted(some["start"]), offsets.searchsorted(some["stop"])
        is_whole = stops - starts == some["stop"] - some["start"]
        _, ends_buffer, data_buffer = bodies.buffers()
        ends, data = np.frombuffer(ends_buffer, np.int64), memoryview(data_buffer or b"")
        spans = map(slice, ends[starts[is_whole]].tolist(), ends[stops[is_whole]].tolist())
        digests = np.fromiter(map(xxh3_64_intdigest, map(data.__getitem__, spans)), np.uint64)
        whole = some[is_whole]
        evidence.add(key, "confirmed", offsets_of(whole[digests == whole["digest"]]))
        evidence.add(key, "altered", offsets_of(whole[digests != whole["digest"]]))
    evidence.damage = rows.damage
    return evidence
