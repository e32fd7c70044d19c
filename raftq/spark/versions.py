"""Hides the differences between the supported versions of pyspark. Importing it refuses one that is too old."""

from typing import TYPE_CHECKING, Any, Final

import pyspark

from raftq.spark.java import NEWEST_MAJOR, SparkUnavailableError

__all__ = [
    "ARROW_IN_UTC",
    "NEWEST_JAVA",
    "VERSION",
    "DataSourceStreamArrowWriter",
    "ReadAllAvailable",
    "ReadLimit",
    "ReadMaxRows",
    "SupportsTriggerAvailableNow",
    "check_streams",
]

VERSION: Final = tuple(map(int, pyspark.__version__.split(".")[:2]))

if VERSION < (4, 1):
    raise SparkUnavailableError(f"raftq needs Spark 4.1 or later, not {pyspark.__version__}")

NEWEST_JAVA: Final = NEWEST_MAJOR if VERSION >= (4, 2) else 21

ARROW_IN_UTC: Final[dict[str, Any]] = {"timezone": "UTC"} if VERSION >= (4, 2) else {}
"""Arguments of `to_arrow_schema`."""

if TYPE_CHECKING or VERSION >= (4, 2):
    from pyspark.sql.datasource import DataSourceStreamArrowWriter
    from pyspark.sql.streaming.datasource import ReadAllAvailable, ReadLimit, ReadMaxRows, SupportsTriggerAvailableNow
else:
    # The stream classes can then be defined. `check_streams` keeps them from being used.
    DataSourceStreamArrowWriter = SupportsTriggerAvailableNow = object
    ReadAllAvailable = ReadLimit = ReadMaxRows = object


def check_streams() -> None:
    """Raise SparkUnavailableError if this pyspark is too old for raftq's streams."""
    if VERSION < (4, 2):
        raise SparkUnavailableError(
            f"raftq streams need Spark 4.2 or later: {pyspark.__version__} lacks parts of the "
            "streaming API for Python data sources. Use spark.read, and DataFrame.write, which "
            "also works inside foreachBatch"
        )
