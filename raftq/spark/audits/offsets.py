"""Checks that each partition's offsets have no gap, from the first to the last acknowledged one.

On each replica, every batch must start where the previous one ended. A compacted batch counts by its
stamp. A missing tail leaves no gap, so the last offsets are compared with those in the ledger.

The first offset depends on how the log starts:

- A complete log starts at 0, or at the first offset of its generation if the group was abandoned.
- A truncated log starts, in each partition, at the lowest offset that the RELEASE command keeps. It may
  start lower, if the replica has not yet truncated all that it may, or if the release passes messages.
  Kept batches have gaps by design; the audit `integrity` checks those.
- A log that started from another replica's snapshot may start anywhere.

Each arrival of a partition is checked by itself. An import leaves out compacted batches, so it may have
gaps; the audit `moves` checks that nobody needed them.
"""

from collections.abc import Sequence
from typing import Final

from pyspark.sql import DataFrame, Window
from pyspark.sql import functions as F  # noqa: N812

from raftq.ids import GENERATION_OFFSETS
from raftq.past.moves import EVERYTHING
from raftq.spark.audits.query_result import QueryResult, findings, joined, summary

NAME: Final = "offsets"

_PARTITION: Final = ("node", "group", "queue", "partition")


def offsets(
    replicas: DataFrame,
    batches: DataFrame,
    ledger: DataFrame | None,
    bounds: DataFrame | None = None,
    passing: Sequence[int] = (),
) -> QueryResult:
    """`batches` needs the columns node, group, index, queue, partition, base_offset, count, arrival and
    imported. `bounds` has a `history.CompactionBound` for each partition of a compacted group.
    `passing` lists the groups whose releases pass messages.
    """
    known = batches.where("base_offset is not null")
    in_order = Window.partitionBy(*_PARTITION, "arrival", "imported").orderBy(
        "index", "base_offset"
    )
    end_before = F.lag(F.col("base_offset") + F.col("count")).over(in_order)
    gaps = (
        _with_first(known.withColumn("end_before", end_before), replicas, bounds, passing)
        .withColumn("expected", F.coalesce("end_before", "first"))
        .where(
            "base_offset != expected and (end_before is not null or base_offset > first or exact)"
        )
        .where("not imported or base_offset < end_before")
        .withColumnRenamed("base_offset", "offset")
    )
    detail = F.when(
        F.col("offset") > F.col("expected"),
        F.format_string("offsets %d to %d are missing", F.col("expected"), F.col("offset") - 1),
    ).otherwise(
        F.format_string(
            "entry %d gives offset %d again; %d was next",
            F.col("index"),
            F.col("offset"),
            F.col("expected"),
        )
    )
    found = findings(gaps, NAME, detail)
    if ledger is not None:
        found = joined(found, _short_ends(known, ledger, bounds))
    partitions = F.countDistinct("queue", "partition")
    return QueryResult(found, summary(known, F.count("*"), partitions=partitions))


def _with_first(
    batches: DataFrame, replicas: DataFrame, bounds: DataFrame | None, passing: Sequence[int]
) -> DataFrame:
    """Adds `first`, the expected first offset or null. Unless `exact` is set, it is an upper bound."""
    bases = F.broadcast(replicas.select("node", "group", "base_index"))
    based = batches.join(bases, ["node", "group"], "left")
    is_whole = (F.col("base_index") == 0) & (F.col("arrival") == 0)
    start = F.col("base_offset") - F.col("base_offset") % GENERATION_OFFSETS
    if bounds is None:
        first, exact = F.when(is_whole, start), is_whole
    else:
        columns = ("group", "queue", "partition", "released_index", "released")
        known = bounds.select(*columns).where(F.col("released") < EVERYTHING)
        based = based.join(F.broadcast(known), list(_PARTITION[1:]), "left")
        is_released = F.col("base_index").between(1, F.col("released_index"))
        first = F.when(is_whole, start).when(is_released, F.col("released"))
        is_at_release = F.col("base_index") == F.col("released_index")
        exact = is_whole | (is_at_release & ~F.col("group").isin(*passing))
    return based.withColumn("first", first).withColumn("exact", exact)


def _short_ends(batches: DataFrame, ledger: DataFrame, bounds: DataFrame | None) -> DataFrame:
    end = F.max(F.col("base_offset") + F.col("count"))
    of_log = batches.groupBy("queue", "partition").agg(end.alias("log_end"))
    if bounds is not None:
        # A partition that was truncated completely has no batch in the log.
        released = bounds.select("queue", "partition", F.col("released").alias("log_end"))
        of_log = (
            joined(of_log, released)
            .groupBy("queue", "partition")
            .agg(F.max("log_end").alias("log_end"))
        )
    of_ledger = ledger.groupBy("queue", "partition").agg(end.alias("ledger_end"))
    short = of_ledger.join(of_log, ["queue", "partition"], "left").where(
        "ledger_end > coalesce(log_end, 0)"
    )
    detail = F.format_string(
        "acknowledged up to offset %d, but the log ends before %d",
        F.col("ledger_end") - 1,
        F.coalesce("log_end", F.lit(0)),
    )
    return findings(short.withColumn("offset", F.coalesce("log_end", F.lit(0))), NAME, detail)
