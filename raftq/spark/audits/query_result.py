"""An audit's result: its findings, and one row that summarizes what it checked."""

from typing import Final, NamedTuple

from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F  # noqa: N812 - what everybody calls it.

_LOCATION: Final = {
    "node": "string",
    "group": "bigint",
    "queue": "bigint",
    "partition": "bigint",
    "offset": "bigint",
}


class QueryResult(NamedTuple):
    """The results of the functions `findings` and `summary`."""

    findings: DataFrame
    summary: DataFrame


def findings(rows: DataFrame, audit: str, detail: Column, *, is_note: bool = False) -> DataFrame:
    """One finding for each row. A location column that `rows` lacks is null."""
    location = [
        (F.col(name) if name in rows.columns else F.lit(None)).cast(kind).alias(name)
        for name, kind in _LOCATION.items()
    ]
    head = [F.lit(audit).alias("audit"), F.lit(is_note).alias("is_note")]
    return rows.select(*head, *location, detail.alias("detail"))


def summary(rows: DataFrame, checked: Column, **figures: Column) -> DataFrame:
    """One row; `checked` and the figures are aggregates over `rows`."""
    pairs: list[Column] = []
    for name, column in figures.items():
        pairs += [F.lit(name), F.coalesce(column, F.lit(0)).cast("bigint")]
    figure_map = F.create_map(*pairs) if pairs else F.expr("map()")
    return rows.agg(
        F.coalesce(checked, F.lit(0)).cast("bigint").alias("checked"),
        figure_map.cast("map<string,bigint>").alias("figures"),
    )


def numbered_summary(batches: DataFrame) -> DataFrame:
    """One row that counts the batches with sequence numbers, their messages, and compacted messages."""
    is_numbered = F.col("producer") != 0
    return summary(
        batches.where("base_offset is not null"),
        F.count(F.when(is_numbered, 1)),
        messages=F.sum(F.when(is_numbered, F.col("count"))),
        without_body=F.sum(F.when(F.col("body_released"), F.col("count"))),
    )


def joined(first: DataFrame, *others: DataFrame) -> DataFrame:
    """The union of the rows, by column name."""
    for other in others:
        first = first.unionByName(other)
    return first
