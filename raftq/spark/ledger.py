"""Loads client ledgers, JSON lines or Parquet, into one Arrow table on the driver."""

from collections.abc import Iterable, Iterator
from itertools import islice
from pathlib import Path
from typing import Any, Final, NamedTuple

import pyarrow as pa
from pyarrow import parquet

from raftq.client.ledger import LedgerReader
from raftq.errors import Corrupted, InvalidArgument
from raftq.parsing import parse_path
from raftq.past.coverage import Coverage

_REQUIRED: Final = ("queue", "partition", "base_offset", "count", "index", "chain")
_OPTIONAL: Final = {"group": -1, "digest": None, "producer": 0, "epoch": 0, "sequence": 0}
_SCHEMA: Final = pa.schema(
    [(name, pa.binary() if name == "chain" else pa.int64()) for name in (*_REQUIRED, *_OPTIONAL)]
)
_ROWS_AT_ONCE: Final = 50_000


class Ledgers(NamedTuple):
    """The rows of all ledgers, and their readers, which know of gaps and torn lines."""

    rows: pa.Table
    readers: list[LedgerReader]

    def coverage(self, cluster_ids: tuple[int, ...], source: str = "the logs") -> Coverage:
        """Ledgers of another cluster, unfinished lines, and the absence of any row."""
        known = [f"{cluster:032x}" for cluster in cluster_ids]
        conflicts = [
            f"mixed clusters: the ledger {reader.path} is from cluster {cluster}, {source} from "
            f"cluster {known[0]}"
            for reader in self.readers
            for cluster in sorted(reader.clusters)
            if known and cluster.zfill(32) not in known
        ]
        notes = [
            f"line {number} of the ledger {reader.path} is cut off and was skipped"
            for reader in self.readers
            for number in reader.torn_lines
        ]
        if not self.rows.num_rows:
            notes.append("the ledger has no rows, so no acknowledgement was checked")
        missing = [
            f"the ledger {reader.path} lacks rows that its client could not write"
            for reader in self.readers
            if reader.has_gaps
        ]
        return Coverage(tuple(missing), tuple(conflicts), tuple(notes))


def read_ledger(path: str | Path) -> pa.Table:
    """The rows of one ledger. Raises: InvalidArgument."""
    return read_ledgers([path]).rows


def read_ledgers(paths: Iterable[str | Path]) -> Ledgers:
    """Raises: InvalidArgument when a file cannot be read or holds anything but ledger rows."""
    readers = [LedgerReader(parse_path(path)) for path in paths]
    batches = [batch for reader in readers for batch in _batches(reader)]
    return Ledgers(pa.Table.from_batches(batches, _SCHEMA), readers)


def _batches(reader: LedgerReader) -> Iterator[pa.RecordBatch]:
    path = reader.path
    try:
        source = (
            parquet.read_table(path).to_pylist() if path.suffix.lower() == ".parquet" else reader
        )
        rows = (_row(fields, number, path) for number, fields in enumerate(source, 1))
        while some := list(islice(rows, _ROWS_AT_ONCE)):
            yield pa.RecordBatch.from_pylist(some, _SCHEMA)
    except Corrupted as error:
        raise InvalidArgument(str(error)) from error
    except (OSError, pa.ArrowInvalid) as error:
        raise InvalidArgument(f"the ledger {path} cannot be read: {error}") from error


def _row(fields: dict[str, Any], number: int, path: Path) -> dict[str, Any]:
    row = {}
    for name in (*_REQUIRED, *_OPTIONAL):
        try:
            row[name] = _value(name, fields.get(name))
        except (TypeError, ValueError) as error:
            raise InvalidArgument(
                f"row {number} of the ledger {path} has no valid {name!r}: {fields.get(name)!r:.60}"
            ) from error
    return row


def _value(name: str, value: Any) -> int | bytes | None:
    if value is None and name in _OPTIONAL:
        return _OPTIONAL[name]
    if name == "chain":
        return value if isinstance(value, bytes) else bytes.fromhex(value)
    low, high = (-(1 << 63), 1 << 64) if name in _OPTIONAL else (0, 1 << 62)
    if not low <= value < high or value != int(value):
        raise ValueError(name)
    return int(value - (1 << 64) if value >= 1 << 63 else value)
