"""Checks that all replicas of a group have the same log.

Equal chain values at an index mean equal logs up to there, so one comparison for each entry is enough,
provided that the values verify. A replica whose entry fails its hash chain has other bytes than the rest,
even if it records the same value. Entries past the commit mark may differ, since they are not agreed yet.

A lagging replica gets a note. It is a violation if fewer than a majority of the replicas have a committed
entry, unless a node was running while its files were read. That check needs all data directories of the
cluster.

Replicas compact independently, so one may have entries that another lacks. They are compared wherever
both have an entry; replacing a body with its digest does not change the chain value. The chain value at
which a truncated log starts is compared with the other replicas too.
"""

from collections.abc import Sequence
from typing import Final

from pyspark.sql import DataFrame
from pyspark.sql import functions as F  # noqa: N812

from raftq.spark.audits.query_result import QueryResult, findings, joined, summary

NAME: Final = "replicas"


def replicas(
    replica_table: DataFrame, entries: DataFrame, unknown_majorities: Sequence[int] = ()
) -> QueryResult:
    """`entries` needs the columns node, group, index, kind, commands, chain, chain_ok and marked."""
    marked = entries.where("marked and chain is not null")
    held = marked.groupBy("group", "index").agg(
        F.min("chain").alias("lowest"),
        F.max("chain").alias("highest"),
        F.max("chain_ok").alias("is_right_somewhere"),
        F.min("chain_ok").alias("is_right_everywhere"),
        F.count("*").alias("copies"),
    )
    # Differences are rare, so only they are listed node by node.
    differs = "lowest != highest or (is_right_somewhere and not is_right_everywhere)"
    different = marked.join(F.broadcast(held.where(differs)), ["group", "index"])
    return QueryResult(
        joined(
            _diverged(different.where("lowest != highest")),
            _other_bytes(different.where("lowest = highest and not chain_ok")),
            _other_starts(replica_table, marked),
            _behind(replica_table),
            _recovered(entries),
            _on_a_minority(replica_table.where(~F.col("group").isin(*unknown_majorities))),
        ),
        summary(held, F.count("*"), copies=F.sum("copies")),
    )


def _diverged(different: DataFrame) -> DataFrame:
    has = F.concat_ws(" has ", "node", F.hex("chain"))
    first = (
        different.groupBy("group", "index")
        .agg(F.array_join(F.sort_array(F.collect_list(has)), ", ").alias("held"))
        .groupBy("group")
        .agg(
            F.min("index").alias("index"),
            F.count("*").alias("entries"),
            F.min_by("held", "index").alias("held"),
        )
    )
    detail = F.format_string(
        "the replicas differ from entry %d on, in %d entries: %s",
        F.col("index"),
        F.col("entries"),
        F.col("held"),
    )
    return findings(first, NAME, detail)


def _other_bytes(different: DataFrame) -> DataFrame:
    first = different.groupBy("node", "group").agg(
        F.min("index").alias("index"), F.count("*").alias("entries")
    )
    detail = F.format_string(
        "%d entries, the first at %d, have other bytes than on the other replicas",
        F.col("entries"),
        F.col("index"),
    )
    return findings(first, NAME, detail)


def _other_starts(replica_table: DataFrame, marked: DataFrame) -> DataFrame:
    """The truncated logs that start from a different chain value than other replicas have at that index."""
    bases = replica_table.where("base_index > 0").select(
        "node", "group", "base_index", "base_chain"
    )
    others = marked.select(
        F.col("group"),
        F.col("index").alias("base_index"),
        F.col("chain"),
        F.col("node").alias("other"),
    )
    different = (
        others.join(F.broadcast(bases), ["group", "base_index"])
        .where("chain != base_chain")
        .groupBy("node", "group", "base_index")
        .agg(F.array_join(F.sort_array(F.collect_list("other")), ", ").alias("others"))
    )
    detail = F.format_string(
        "starts after entry %d with a different chain value than %s has there",
        F.col("base_index"),
        F.col("others"),
    )
    return findings(different, NAME, detail)


def _with_mark(replica_table: DataFrame) -> DataFrame:
    mark = replica_table.groupBy("group").agg(F.max("marked_through").alias("mark"))
    return replica_table.join(F.broadcast(mark), "group")


def _behind(replica_table: DataFrame) -> DataFrame:
    short = _with_mark(replica_table).where("marked_through < mark")
    detail = F.format_string(
        "is behind: holds what was committed up to entry %d of %d%s",
        F.col("marked_through"),
        F.col("mark"),
        F.when(F.col("running"), " (or was scanned earlier)").otherwise(""),
    )
    return findings(short, NAME, detail, is_note=True)


def _recovered(entries: DataFrame) -> DataFrame:
    decided = entries.where("kind = 'membership' and commands > 1").select("group", "index")
    detail = F.format_string(
        "the group lost its majority after entry %d, and was recovered by force from one replica "
        "(raftq cluster recover; raftq log inspect --entries has details)",
        F.col("index") - 1,
    )
    return findings(decided.distinct(), NAME, detail, is_note=True)


def _on_a_minority(replica_table: DataFrame) -> DataFrame:
    by_group = (
        _with_mark(replica_table)
        .groupBy("group")
        .agg(
            F.max("mark").alias("mark"),
            F.max("running").alias("running"),
            F.sort_array(F.collect_list("marked_through"), asc=False).alias("ends"),
        )
        .withColumn("majority", F.floor(F.size("ends") / 2) + 1)
        .withColumn("held", F.element_at("ends", F.col("majority").cast("int")))
        # Of two replicas or four, one more may exist that was not given.
        .where("held < mark and size(ends) % 2 = 1")
    )
    detail = F.format_string(
        "entries %d to %d are committed, but fewer than %d of %d replicas hold them",
        F.col("held") + 1,
        F.col("mark"),
        F.col("majority"),
        F.size("ends"),
    )
    # Running nodes are scanned at different times, so their ends cannot be compared.
    return findings(by_group.where("not running"), NAME, detail)
