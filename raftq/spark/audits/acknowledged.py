"""Checks that every acknowledged message is in the log, or was settled before it was compacted.

The log is compared with the clients' ledgers. There are four outcomes:

    present    The message is in the acknowledged entry, which the chain value identifies. The entry may
               be past the commit mark, as the newest are when nodes were killed.
    released   The message was settled and its body compacted. Either the acknowledged entry has a digest
               in place of the body, or no replica has the entry and the state machine confirms that a
               command truncated it after the message was settled.
    missing    The message is absent, is in another entry, has another body, or has an offset that was
               also acknowledged to another sender. This is a violation.
    phantom    The message is in the log and not in the ledger, although its producer is. If the ledger
               names no producers for a queue, every message of that queue counts.

The ledger has a digest of the bodies and the log has one of the whole batch, so they cannot be compared.
But the acknowledged chain value covers the batch, which proves that a compacted batch is what was sent.

A batch in a kept file has no chain value. It is present if it has the acknowledged offsets and bodies.

A receipt names the entry in the group that had the partition then. If that entry or its body is gone, the
imported copy is compared with the ledger. A retry after a move gets a receipt that names the entry in which
the new group loaded the partition's state.

A send with an unknown outcome may be in the log, and is in no ledger. So a phantom is a violation only
if the user declares the ledger complete, meaning that every send was acknowledged.
"""

from typing import Final, NamedTuple

from pyspark.sql import Column, DataFrame, Window
from pyspark.sql import functions as F  # noqa: N812

from raftq.spark.audits.query_result import QueryResult, findings, joined, summary

NAME: Final = "acknowledged"

_ROW: Final = ("queue", "partition", "index", "row_chain", "row_offset", "row_count")


class Compaction(NamedTuple):
    """Tells which entries were truncated, and that a command allowed it."""

    bounds: DataFrame
    """One row for each partition of a group: `raftq.spark.audits.history.CompactionBound`."""
    entries: DataFrame
    """The stored entries, with the columns group, index and chain."""
    unkept: DataFrame | None = None
    """The rows of `GroupHistory.unkept`; None if no group has passed messages."""


def acknowledged(
    batches: DataFrame,
    ledger: DataFrame,
    compaction: Compaction | None = None,
    *,
    loads: DataFrame | None = None,
    is_complete: bool = False,
) -> QueryResult:
    """`batches` needs the columns node, group, queue, partition, index, base_offset, count, producer,
    chain, chain_ok, checksum_ok, body_released, digest, run_offset, run_count, run_digest, marked,
    imported and chosen. Without `compaction`, no entry counts as truncated. `loads` has the queue,
    partition, index and chain of the entries that loaded a moved state; it is None if nothing has moved.
    """
    unkept = compaction.unkept if compaction else None
    log = _stored_batches(batches if unkept is None else _with_kept_once(batches))
    # A row that was recorded twice must not be counted twice, or it could hide a missing message.
    rows = ledger.dropDuplicates().withColumnsRenamed(
        {
            "base_offset": "row_offset",
            "count": "row_count",
            "chain": "row_chain",
            "digest": "row_digest",
            "group": "row_group",
        }
    )
    acked, originals = _with_release(rows, compaction), log.where("not imported")
    if loads is not None:
        acked = _redirected(acked, log, loads)
    if loads is None and unkept is None:
        compared = acked.withColumn("copy_digest", F.lit(None).cast("bigint"))
    else:
        compared = _with_copy(acked, log)
    outcomes = _outcomes(compared if unkept is None else _unless_lost(compared, unkept), log)
    acked = rows if loads is None else _of_originals(acked, originals)
    queues = _queues_without_producers(rows)
    found = joined(
        _missing(outcomes),
        _acknowledged_twice(rows),
        _phantoms(
            _unrecorded(acked, _of_known_producers(rows, originals, queues)),
            is_complete=is_complete,
        ),
        _of_unknown_producers(_unrecorded(acked, _without_producer(rows, originals, queues))),
    )
    messages = F.col("row_count")
    present = F.least("covered", "row_count")
    good = F.col("problem").isNull()
    figures = summary(
        outcomes,
        F.sum(messages),
        present=F.sum(F.when(good, present)),
        unmarked=F.sum(F.when(good & ~F.col("is_marked"), messages)),
        released=F.sum(F.when(good, messages - present)),
        missing=F.sum(F.when(~good, messages)),
        bodies_compared=F.sum(F.when(good & F.col("is_compared"), messages)),
    )
    return QueryResult(found, figures)


def _with_kept_once(batches: DataFrame) -> DataFrame:
    """Without the kept batches whose entry some log has. After an arrival, the others may be copies."""
    in_log = batches.where("chain is not null")
    kept = batches.where("chain is null").join(
        in_log.select("group", "index"), ["group", "index"], "left_anti"
    )
    return joined(in_log, kept.withColumn("imported", F.col("arrival") > 0))


def _unless_lost(rows: DataFrame, unkept: DataFrame) -> DataFrame:
    """The ledger's rows, without `is_released` where a message is still needed and has no copy."""
    ranges = unkept.groupBy("queue", "partition").agg(
        F.collect_list(F.struct("start", "stop")).alias("unkept")
    )
    is_lost = F.expr(
        "copy_digest is null and unkept is not null and "
        "exists(unkept, gap -> gap.start < row_offset + row_count and row_offset < gap.stop)"
    )
    known = rows.join(F.broadcast(ranges), ["queue", "partition"], "left")
    return known.withColumn("is_released", F.col("is_released") & ~is_lost).drop("unkept")


def _stored_batches(batches: DataFrame) -> DataFrame:
    """Each batch that some replica stores, once. It has its body if any replica has that."""
    # A compacted batch has no checksum, so its entry's chain value must verify instead.
    is_valid = F.when(F.col("body_released"), F.col("chain_ok")).otherwise(F.col("checksum_ok"))
    run = F.max_by(F.struct(*_RUN), "run_count").alias("run")
    held = (
        batches.where("base_offset is not null")
        .where(F.coalesce(is_valid, ~F.col("body_released")))
        .groupBy(*_BATCH)
        .agg(
            F.max("producer").alias("producer"),
            F.max("marked").alias("marked"),
            F.min("body_released").alias("body_released"),
            F.first("digest", ignorenulls=True).alias("digest"),
            F.max("imported").alias("imported"),
            F.max("chosen").alias("chosen"),
            run,
        )
    )
    return held.select("*", *(F.col(f"run.{name}").alias(name) for name in _RUN)).drop("run")


_BATCH: Final = ("group", "queue", "partition", "index", "base_offset", "count", "chain")
_RUN: Final = ("run_offset", "run_count", "run_digest")


def _with_release(rows: DataFrame, compaction: Compaction | None) -> DataFrame:
    """The ledger's rows, with `is_released`: the entry was truncated everywhere after it was settled."""
    if compaction is None:
        return rows.withColumn("is_released", F.expr("false"))
    bounds = compaction.bounds.dropDuplicates(["group", "queue", "partition"]).select(
        "queue", "partition", "released_index", "released", F.col("group").alias("known_group")
    )
    held = (
        compaction.entries.where("chain is not null")
        .select(F.col("group").alias("known_group"), "index", F.expr("true").alias("is_held"))
        .distinct()
    )
    is_released = (
        (F.col("index") <= F.col("released_index"))
        & (F.col("row_offset") + F.col("row_count") <= F.col("released"))
        & ((F.col("row_group") < 0) | (F.col("row_group") == F.col("known_group")))
        & F.col("is_held").isNull()
    )
    return (
        rows.join(F.broadcast(bounds), ["queue", "partition"], "left")
        .join(held, ["known_group", "index"], "left")
        .groupBy(*rows.columns)
        .agg(F.coalesce(F.max(is_released), F.expr("false")).alias("is_released"))
    )


def _with_copy(rows: DataFrame, log: DataFrame) -> DataFrame:
    """The ledger's rows, with the digest of their batch if only an imported or kept copy has its body."""
    copies = log.where("(imported or chain is null) and chosen and not body_released").select(
        "queue",
        "partition",
        F.col("base_offset").alias("row_offset"),
        F.col("count").alias("row_count"),
        F.col("digest").alias("copy_digest"),
    )
    keys = ["queue", "partition", "row_offset", "row_count"]
    return rows.join(copies.dropDuplicates(keys), keys, "left")


def _redirected(rows: DataFrame, log: DataFrame, loads: DataFrame) -> DataFrame:
    """The ledger's rows, with those that name the entry of a move now naming their batch's.

    If no log has that batch, it was compacted before the move, or the audit `moves` reports it.
    """
    entries = loads.withColumnRenamed("chain", "row_chain").distinct()
    keys = ["queue", "partition", "index", "row_chain"]
    batches = log.where("chosen").select(
        "queue",
        "partition",
        F.col("base_offset").alias("row_offset"),
        F.struct("group", "index", "chain").alias("batch"),
    )
    place = ["queue", "partition", "row_offset"]
    retried = (
        rows.join(F.broadcast(entries), keys, "left_semi")
        .join(batches.dropDuplicates(place), place, "left")
        .withColumn("is_released", F.col("batch").isNull())
        .withColumn("row_group", F.coalesce("batch.group", "row_group"))
        .withColumn("index", F.coalesce("batch.index", "index"))
        .withColumn("row_chain", F.coalesce("batch.chain", "row_chain"))
        .drop("batch")
    )
    return joined(rows.join(F.broadcast(entries), keys, "left_anti"), retried)


def _of_originals(rows: DataFrame, originals: DataFrame) -> DataFrame:
    """The ledger's ranges. One that names a copy in another group also stands for the original."""
    columns = ("queue", "partition", "index", "row_offset", "row_count")
    offsets = originals.withColumnRenamed("base_offset", "row_offset")
    place = ["queue", "partition", "row_offset"]
    elsewhere = (
        rows.drop("index")
        .join(offsets.select(*place, "group", "index"), place)
        .where("row_group >= 0 and row_group != `group`")
    )
    return joined(rows.select(*columns), elsewhere.select(*columns)).distinct()


def _shared() -> Column:
    """How many messages a ledger row and a batch have in common; 0 if either is null."""
    end = F.least(F.col("row_offset") + F.col("row_count"), F.col("base_offset") + F.col("count"))
    common = F.greatest(end - F.greatest("row_offset", "base_offset"), F.lit(0))
    # `least` and `greatest` ignore nulls.
    both = F.col("row_offset").isNotNull() & F.col("base_offset").isNotNull()
    return F.when(both, common).otherwise(F.lit(0))


def _outcomes(rows: DataFrame, log: DataFrame) -> DataFrame:
    """The ledger's rows, with how many messages of each are in the log, and the `problem` if any."""
    is_match = F.expr("chain is null or chain = row_chain") & (F.col("shared") > 0)
    batch_agrees = _digest_of("base_offset", "count", "digest")
    run_agrees = _digest_of("run_offset", "run_count", "run_digest")
    agrees = F.coalesce(run_agrees, batch_agrees)
    pairs = rows.join(log, ["queue", "partition", "index"], "left").withColumn("shared", _shared())
    has_body = is_match & ~F.col("body_released")
    totals = pairs.groupBy(*_ROW).agg(
        F.greatest(
            F.sum(F.when(has_body, F.col("shared")).otherwise(0)),
            F.max(F.when(F.col("copy_digest").isNotNull(), F.col("row_count"))),
        ).alias("covered"),
        F.min(F.col("copy_digest") == F.col("row_digest")).alias("copy_agrees"),
        F.sum(F.when(is_match, F.col("shared")).otherwise(0)).alias("known"),
        F.max("is_released").alias("is_released"),
        F.sum("shared").alias("elsewhere"),
        F.min(F.when(is_match, F.col("marked"))).alias("is_marked"),
        F.min(F.when(is_match, agrees)).alias("agrees"),
        F.max("group").alias("group"),
        F.max("row_group").alias("row_group"),
    )
    problem = (
        F.when(~F.col("agrees"), F.lit("the bodies are not those that were sent"))
        .when(~F.col("copy_agrees"), F.lit("the imported bodies are not those that were sent"))
        .when((F.col("known") >= F.col("row_count")) | F.col("is_released"), F.lit(None))
        .when(
            F.col("elsewhere") >= F.col("row_count"),
            F.lit("the entry has another chain value than was acknowledged"),
        )
        .otherwise(F.format_string("%d are there", F.col("known")))
    )
    return totals.withColumn("problem", problem).withColumn(
        "is_compared", F.coalesce("agrees", "copy_agrees").isNotNull()
    )


def _digest_of(offset: str, count: str, digest: str) -> Column:
    """Whether a digest in the log equals the row's; null if it covers another range or the row has none."""
    same_range = (F.col(offset) == F.col("row_offset")) & (F.col(count) == F.col("row_count"))
    return F.when(same_range, F.col(digest) == F.col("row_digest"))


def _missing(outcomes: DataFrame) -> DataFrame:
    lost = outcomes.where("problem is not null").withColumn(
        "group", F.coalesce("group", F.when(F.col("row_group") >= 0, F.col("row_group")))
    )
    detail = F.format_string(
        "missing: %d messages from here on were acknowledged in entry %d: %s",
        F.col("row_count"),
        F.col("index"),
        F.col("problem"),
    )
    return findings(lost.withColumnRenamed("row_offset", "offset"), NAME, detail)


def _acknowledged_twice(rows: DataFrame) -> DataFrame:
    """Rows that share an offset with an earlier row. Only one of the two messages can be in the log."""
    before = Window.partitionBy("queue", "partition").orderBy("row_offset", "row_count")
    end = F.max(F.col("row_offset") + F.col("row_count")).over(
        before.rowsBetween(Window.unboundedPreceding, -1)
    )
    again = rows.withColumn("end_before", end).where("end_before > row_offset")
    detail = F.format_string(
        "missing: an offset that was acknowledged before was acknowledged again in entry %d",
        F.col("index"),
    )
    return findings(again.withColumnRenamed("row_offset", "offset"), NAME, detail)


def _queues_without_producers(rows: DataFrame) -> DataFrame:
    by_queue = rows.groupBy("queue").agg(
        F.max("producer").alias("highest"), F.min("producer").alias("lowest")
    )
    return by_queue.where("highest = 0 and lowest = 0").select("queue")


def _of_known_producers(rows: DataFrame, log: DataFrame, queues: DataFrame) -> DataFrame:
    """The batches of the ledger's producers, and all batches of the queues for which it names none."""
    producers = rows.where("producer != 0").select("producer").distinct()
    return joined(
        log.join(F.broadcast(producers), "producer", "left_semi").select(log.columns),
        log.join(F.broadcast(queues), "queue", "left_semi").select(log.columns),
    )


def _without_producer(rows: DataFrame, log: DataFrame, queues: DataFrame) -> DataFrame:
    """The batches on the ledger's other queues whose producer is unknown, because they were compacted."""
    others = rows.select("queue").distinct().join(queues, "queue", "left_anti")
    unknown = log.where("body_released and producer is null")
    return unknown.join(F.broadcast(others), "queue", "left_semi").select(log.columns)


def _unrecorded(rows: DataFrame, batches: DataFrame) -> DataFrame:
    """The batches that have messages which no ledger row covers."""
    batches = batches.select(*_BATCH, "producer").distinct()
    ranges = rows.select("queue", "partition", "index", "row_offset", "row_count")
    pairs = batches.join(ranges, ["queue", "partition", "index"], "left").withColumn(
        "shared", _shared()
    )
    return (
        pairs.groupBy(*_BATCH, "producer")
        .agg(F.sum("shared").alias("known"))
        .withColumn("unknown", F.col("count") - F.col("known"))
        .where("unknown > 0")
    )


def _phantoms(unrecorded: DataFrame, *, is_complete: bool) -> DataFrame:
    if is_complete:
        detail = F.format_string(
            "phantom: %d of %d messages of producer %d in entry %d were never acknowledged",
            F.col("unknown"),
            F.col("count"),
            F.col("producer"),
            F.col("index"),
        )
        return findings(unrecorded.withColumnRenamed("base_offset", "offset"), NAME, detail)
    return _counted(
        unrecorded,
        "%d messages are in the log without being in the ledger, the first here: they were sent "
        "later, never acknowledged, or recorded elsewhere",
    )


def _of_unknown_producers(unrecorded: DataFrame) -> DataFrame:
    return _counted(
        unrecorded,
        "%d compacted messages are in no row of the ledger, the first here: their producer is no "
        "longer known",
    )


def _counted(unrecorded: DataFrame, text: str) -> DataFrame:
    """One note for each partition."""
    by_partition = unrecorded.groupBy("group", "queue", "partition").agg(
        F.sum("unknown").alias("unknown"), F.min("base_offset").alias("offset")
    )
    return findings(by_partition, NAME, F.format_string(text, F.col("unknown")), is_note=True)
