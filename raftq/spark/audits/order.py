"""Checks that a producer's messages with the same key are stored in the order in which it sent them.

Within a batch they are, because offsets and sequence numbers rise together. So the batch headers are
checked first: a batch stored after one with a higher sequence number makes its producer a suspect. Only
the suspects' messages are read. It is a violation if both batches have a message with the same key, where
all messages without a key count as one key. Compacted batches cannot be checked; the figure
`without_body` counts their messages.
"""

from typing import Final

from pyspark.sql import DataFrame, Window
from pyspark.sql import functions as F  # noqa: N812

from raftq.spark.audits.query_result import QueryResult, findings, numbered_summary

NAME: Final = "order"

_PRODUCER: Final = ("node", "group", "queue", "partition", "arrival", "producer")

_EPOCHS: Final = 1 << 32
_STALE_EPOCHS: Final = 1 << 24
"""Epochs wrap. One that is at most this far behind the previous one is older; any other is newer."""


def suspicions(batches: DataFrame) -> DataFrame:
    """The producers, by node, group, partition and arrival, that have a batch out of order.

    `batches` needs the columns in `_PRODUCER`, and epoch, sequence and base_offset.
    """
    numbered = batches.where("producer != 0 and base_offset is not null")
    return _out_of_order(numbered, _PRODUCER, "base_offset").select(*_PRODUCER).distinct()


def order(batches: DataFrame, suspects: DataFrame, messages: DataFrame | None) -> QueryResult:
    """`batches` needs the columns producer, base_offset, count and body_released. `messages` needs those
    in `_PRODUCER`, and epoch, sequence, offset and key_hash; it may be None if there are no suspects.
    """
    total = numbered_summary(batches)
    if messages is None:
        nothing = findings(suspects.where("false"), NAME, F.lit(""))
        return QueryResult(nothing, total)
    suspected = messages.join(F.broadcast(suspects), list(_PRODUCER), "left_semi")
    keyed = suspected.withColumn("key_hash", F.coalesce("key_hash", F.lit(0)))
    wrong = _out_of_order(keyed, (*_PRODUCER, "key_hash"), "offset")
    detail = F.format_string(
        "sequence %d of producer %d, epoch %d, is stored after %d, epoch %d, of the same key",
        F.col("sequence"),
        F.col("producer"),
        F.col("epoch"),
        F.col("latest.sequence"),
        F.col("latest.epoch"),
    )
    return QueryResult(findings(wrong, NAME, detail), total)


def _out_of_order(rows: DataFrame, keys: tuple[str, ...], position: str) -> DataFrame:
    """The rows whose sequence number is below that of an earlier row with the same `keys`."""
    in_order = Window.partitionBy(*keys).orderBy(position)
    change = F.col("epoch") - F.lag("epoch", 1, 0).over(in_order)
    step = F.pmod(change + _STALE_EPOCHS, F.lit(_EPOCHS)) - _STALE_EPOCHS
    unwrapped = F.sum("step").over(in_order.rowsBetween(Window.unboundedPreceding, 0))
    number = F.struct("unwrapped", "epoch", "sequence")
    latest = F.max(number).over(in_order.rowsBetween(Window.unboundedPreceding, -1))
    numbered = rows.withColumn("step", step).withColumn("unwrapped", unwrapped)
    return numbered.withColumn("latest", latest).where(number < F.col("latest"))
