"""Verifies the checksums and the hash chain of every log.

Three hashes are recomputed. The scan that plans the read verifies each write unit, and reports failures
in the table `replicas`; the entries that it cannot read show as missing indexes. The hash chain is
verified over every entry, across units and segments. Each batch has its producer's checksum.

A compacted batch has no checksum. Its digest is in its entry, and the entry's chain value covers that.
The scan also reports kept files that are damaged or lack a needed message (`raftq.past.kept_checks`).
"""

from typing import Final

from pyspark.sql import DataFrame, Window
from pyspark.sql import functions as F  # noqa: N812

from raftq.spark.audits.query_result import QueryResult, findings, joined, summary

NAME: Final = "integrity"


def integrity(replicas: DataFrame, entries: DataFrame, batches: DataFrame) -> QueryResult:
    """`entries` needs the columns node, group, index, chain_ok, bodies_released and error. `batches`
    also needs queue, partition, base_offset and checksum_ok.
    """
    damage = findings(
        replicas.select("node", "group", F.explode("problems").alias("problem")),
        NAME,
        F.concat(F.lit("damaged: "), F.col("problem")),
    )
    broken = findings(
        entries.where("chain_ok = false or error is not null"),
        NAME,
        F.format_string(
            "entry %d: %s",
            F.col("index"),
            F.coalesce(F.col("error"), F.lit("its hash chain does not verify")),
        ),
    )
    bad = batches.where("checksum_ok = false or error is not null")
    corrupt = findings(
        bad.withColumnRenamed("base_offset", "offset"),
        NAME,
        F.format_string(
            "entry %d: %s",
            F.col("index"),
            F.coalesce(F.col("error"), F.lit("a batch fails its checksum")),
        ),
    )
    found = joined(damage, _holes(replicas, entries), broken, corrupt)
    return QueryResult(
        found, summary(entries, F.count("*"), bodies_released=F.sum("bodies_released"))
    )


def _holes(replicas: DataFrame, entries: DataFrame) -> DataFrame:
    """Indexes without an entry, between the first and the last that the replica should have."""
    borders = [
        replicas.select("node", "group", index.alias("index"))
        for index in (F.col("first_index") - 1, F.col("last_index") + 1)
    ]
    indexes = joined(entries.select("node", "group", "index"), *borders)
    before = F.lag("index").over(Window.partitionBy("node", "group").orderBy("index"))
    holes = indexes.withColumn("before", before).where("index > before + 1")
    detail = F.format_string(
        "entries %d to %d are missing", F.col("before") + 1, F.col("index") - 1
    )
    return findings(holes, NAME, detail)
