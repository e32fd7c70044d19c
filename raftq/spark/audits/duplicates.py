"""Checks that no message of a producer is in the log twice.

A producer numbers its messages in each partition. If two batches of one epoch have overlapping sequence
numbers and different offsets, a retry was stored as a new batch. Batches without a producer have no
sequence numbers, and compacted batches have lost theirs, so neither can be checked. The figure
`without_body` counts the compacted messages.

Each arrival of a partition is checked by itself, together with the batches that it imported.
"""

from typing import Final

from pyspark.sql import DataFrame, Window
from pyspark.sql import functions as F  # noqa: N812

from raftq.spark.audits.query_result import QueryResult, findings, numbered_summary

NAME: Final = "duplicates"


def duplicates(batches: DataFrame) -> QueryResult:
    """`batches` needs the columns node, group, queue, partition, base_offset, count, producer, epoch,
    sequence, body_released and arrival.
    """
    numbered = batches.where("producer != 0 and base_offset is not null")
    # By node, because the audit `replicas` reports replicas that have diverged.
    before = (
        Window.partitionBy("node", "group", "queue", "partition", "arrival", "producer", "epoch")
        .orderBy("sequence", "base_offset")
        .rowsBetween(Window.unboundedPreceding, -1)
    )
    reach = F.struct((F.col("sequence") + F.col("count")).alias("end"), F.col("base_offset"))
    twice = (
        numbered.withColumn("reach", F.max(reach).over(before))
        .where("sequence < reach.end")
        .withColumnRenamed("base_offset", "offset")
    )
    detail = F.format_string(
        "sequence %d of producer %d, epoch %d, is also in the batch at offset %d",
        F.col("sequence"),
        F.col("producer"),
        F.col("epoch"),
        F.col("reach.base_offset"),
    )
    found = findings(twice, NAME, detail)
    return QueryResult(found, numbered_summary(batches))
