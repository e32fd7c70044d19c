"""Defines the tables that the Spark data source "raftq" reads from log files, and their columns.

    replicas   a row for each replica: what its files hold, and what is wrong with them
    entries    a row for each log entry
    batches    a row for each stored batch: its header, and whether its checksum verifies
    messages   a row for each message that consumers were given; in the physical log, for each stored one
    events     a row for each thing that happened to a message

Rules:

1. Only the requested columns are computed. Spark's Python readers have no column pruning, so the
   schema that the user gives is the projection. `schema_of(table, columns)` makes one.
2. Spark has no unsigned 64-bit type. Checksums, hashes and producer ids keep their bits and become
   BIGINT; `batch_arrays.signed` converts other numbers the same way.
3. `marked` is false past the commit index that the files record: the entry is stored, but may not be committed.
4. `digest` is the xxh3-64 of a batch's concatenated bodies. A run is the consecutive batches of one
   partition in one entry, which one acknowledgement may cover. Producers' ledgers have them.
5. The column `batches` of an entry has its rows of the table `batches`, so one read gives both tables.
6. Compacted data (`docs/STORAGE_FORMAT.md`, Compaction) is reported as such. A log that was truncated
   at `base_index` has no rows up to there. A batch whose body was replaced by its digest has
   `body_released` and the columns of its publish command (queue, partition, base_offset, count); the
   others are null. It has no rows in `messages`.
7. `error` is null unless `onError=row`, where it says why the rest of a row is missing.
8. A partition's move to another Raft group copies batches. `batches` and `messages` have only the `chosen`
   copy (see `logs.batch_copies`), unless `copies=all`. The column `batches` of an entry has all copies. A batch at
   offsets that the promotion of a standby queue has skipped is not chosen.
9. A batch that has outlived its truncated entry has no row in `entries`, and its `term`, `chain` (the entry's
   hash) and `chain_ok` are null.
"""

from collections.abc import Sequence
from typing import Final

import pyarrow as pa
from pyspark.sql.pandas.types import to_arrow_schema
from pyspark.sql.types import (
    ArrayType,
    BinaryType,
    BooleanType,
    DataType,
    IntegerType,
    LongType,
    MapType,
    StringType,
    StructField,
    StructType,
    TimestampType,
)

from raftq.errors import InvalidArgument
from raftq.spark.batch_arrays import signed as signed  # noqa: PLC0414 - for users of the tables.
from raftq.spark.versions import ARROW_IN_UTC

REPLICAS: Final = "replicas"
ENTRIES: Final = "entries"
BATCHES: Final = "batches"
MESSAGES: Final = "messages"
EVENTS: Final = "events"

_NODE: Final[dict[str, DataType]] = {"node": StringType(), "group": LongType()}
_ENTRY: Final[dict[str, DataType]] = {"index": LongType(), "term": LongType(), "log_time": TimestampType()}
_PUBLISH: Final[dict[str, DataType]] = {
    "queue": LongType(),
    "partition": LongType(),
    "base_offset": LongType(),
    "count": IntegerType(),
    "producer": LongType(),
    "epoch": LongType(),
    "sequence": LongType(),
}
_LAST: Final[dict[str, DataType]] = {"marked": BooleanType(), "error": StringType()}

_COPY: Final[dict[str, DataType]] = {"arrival": IntegerType(), "imported": BooleanType(), "chosen": BooleanType()}
_DIGESTS: Final[dict[str, DataType]] = {
    "digest": LongType(),
    "run_offset": LongType(),
    "run_count": LongType(),
    "run_digest": LongType(),
}
_IN_ENTRY: Final[dict[str, DataType]] = {
    **_PUBLISH,
    "checksum_ok": BooleanType(),
    "body_released": BooleanType(),
    **_DIGESTS,
    "error": StringType(),
}


def _structs(fields: dict[str, DataType]) -> ArrayType:
    return ArrayType(StructType([StructField(*item) for item in fields.items()]))


_COLUMNS: Final[dict[str, dict[str, DataType]]] = {
    REPLICAS: {
        **_NODE,
        "directory": StringType(),
        "condition": StringType(),
        "problems": ArrayType(StringType()),
        "running": BooleanType(),
        "base_index": LongType(),
        "base_chain": BinaryType(),
        "base_log_time": TimestampType(),
        "first_index": LongType(),
        "last_index": LongType(),
        "commit_index": LongType(),
        "marked_through": LongType(),
        "segments": IntegerType(),
        "bytes": LongType(),
    },
    ENTRIES: {
        **_NODE,
        **_ENTRY,
        "kind": StringType(),
        "commands": IntegerType(),
        "bodies_released": IntegerType(),
        "size": IntegerType(),
        "chain": BinaryType(),
        "chain_ok": BooleanType(),
        "segment": LongType(),
        "position": LongType(),
        "batches": _structs(_IN_ENTRY),
        **_LAST,
    },
    BATCHES: {
        **_NODE,
        **_ENTRY,
        **_PUBLISH,
        "payload_bytes": LongType(),
        "checksum": LongType(),
        "checksum_ok": BooleanType(),
        "body_released": BooleanType(),
        "chain": BinaryType(),
        "chain_ok": BooleanType(),
        **_DIGESTS,
        **_LAST,
        "queue_name": StringType(),
        **_COPY,
    },
    MESSAGES: {
        **_NODE,
        **_ENTRY,
        **{name: kind for name, kind in _PUBLISH.items() if name not in {"base_offset", "count"}},
        "offset": LongType(),
        "key": BinaryType(),
        "key_hash": LongType(),
        "headers": MapType(StringType(), StringType()),
        "time_us": LongType(),
        "size": IntegerType(),
        "body": BinaryType(),
        "body_hash": LongType(),
        "priority": IntegerType(),
        "deliver_at": TimestampType(),
        "raw_headers": BinaryType(),
        **_LAST,
        "queue_name": StringType(),
        **_COPY,
        "kind": StringType(),
    },
    EVENTS: {
        "event": StringType(),
        "queue_name": StringType(),
        **dict.fromkeys(("queue", "partition", "offset", "count"), LongType()),
        "subscription": StringType(),
        **dict.fromkeys(("log_time", "published_at", "due_at"), TimestampType()),
        **dict.fromkeys(("delivery", "delivery_count", "session"), LongType()),
        "reason": StringType(),
        **dict.fromkeys(("group", "index", "transaction"), LongType()),
        **_LAST,
    },
}

WITH_BODY: Final = ("headers", "priority", "deliver_at", "raw_headers")
"""The columns of `messages` that come with `body`. A copy through the sink would otherwise lose them."""

_ON_REQUEST: Final = frozenset(
    {"batches", "body", "body_hash", "digest", "due_at", "run_count", "run_digest", "run_offset", *WITH_BODY}
    | _COPY.keys()
)
"""Left out by default. Most of them cost a pass over the bodies, or Python work for each message."""

TABLES: Final = tuple(_COLUMNS)


def columns_of(table: str) -> tuple[str, ...]:
    """All columns of a table.

    Raises: InvalidArgument.
    """
    if table == "attempts":
        raise InvalidArgument(
            "the table 'attempts' is built with Spark SQL, which a data source cannot run; "
            "call raftq.spark.analysis.attempts.attempts(spark, source) instead"
        )
    if table not in _COLUMNS:
        raise InvalidArgument(f"there is no table {table!r}; choose one of {', '.join(TABLES)}")
    return tuple(_COLUMNS[table])


def schema_of(table: str, columns: Sequence[str] | None = None) -> StructType:
    """The schema with these columns, in this order; without any, all but the costly ones.

    Raises: InvalidArgument.
    """
    known = columns_of(table)
    if columns is None:
        columns = [name for name in known if name not in _ON_REQUEST and (table, name) != (MESSAGES, "kind")]
    unknown = [name for name in columns if name not in known]
    if unknown:
        raise InvalidArgument(f"table {table!r} has no column {', '.join(unknown)}; it has {', '.join(known)}")
    types = _COLUMNS[table]
    return StructType([StructField(name, types[name]) for name in columns])


def arrow_schema(schema: StructType) -> pa.Schema:
    """The exact Arrow schema that Spark expects of record batches."""
    return to_arrow_schema(schema, **ARROW_IN_UTC)
