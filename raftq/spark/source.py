"""Registers and implements the Spark data source "raftq".

It reads tables from log files (`files`), or reads and writes the queues of a running cluster (`pipeline`),
depending on the options.

    register(spark)
    spark.read.format("raftq").option("queue", "orders").load("data")
    read_table(spark, ["data"], "batches", ["node", "queue", "base_offset", "count"])

`docs/reference/spark.md` lists the tables and options of file reads.
"""

import json
import warnings
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import ClassVar, Final

from pyspark.errors import PySparkException
from pyspark.sql import DataFrame, SparkSession
from pyspark.sql.datasource import DataSource, DataSourceReader
from pyspark.sql.types import StructType

from raftq.errors import InvalidArgument
from raftq.spark import time_zones
from raftq.spark.files.file_options import parse_options
from raftq.spark.files.table_reader import RaftqReader
from raftq.spark.pipeline import live
from raftq.spark.pipeline.writing import sink
from raftq.spark.source_options import DataSourceOptions, is_live
from raftq.spark.table_schemas import WITH_BODY, arrow_schema, schema_of
from raftq.spark.versions import check_streams

__all__ = ["FORMAT", "RaftqDataSource", "RaftqReader", "arrow_schema", "read_table", "register"]

FORMAT: Final = "raftq"


class RaftqDataSource(DataSource):
    """Spark creates one for each `format("raftq")`."""

    registered_zone: ClassVar[str | None] = None
    """The session's time zone when `register` was called."""

    @classmethod
    def name(cls) -> str:
        return FORMAT

    def schema(self) -> StructType:
        if is_live(self.options):
            return live.default_schema(self.options)
        options = parse_options(self.options)
        columns = schema_of(options.table).fieldNames()
        if options.with_body:
            columns.insert(columns.index("marked"), "body")
            columns += WITH_BODY
        if options.is_physical:
            columns.append("kind")
        return schema_of(options.table, columns)

    def reader(self, schema: StructType) -> DataSourceReader:
        self._check_options_arrived()
        if DataSourceOptions(self.options).text("cursor") is not None:
            raise InvalidArgument("option cursor follows a stream's checkpoint: use readStream, or leave it out")
        if is_live(self.options):
            return live.LiveReader(self.options, schema, self.registered_zone)
        return RaftqReader(self.options, schema)

    def streamReader(self, schema: StructType) -> live.LiveStreamReader:  # noqa: N802
        check_streams()
        self._check_options_arrived()
        if not is_live(self.options):
            raise InvalidArgument("readStream reads a cluster: set the options servers and queue")
        return live.LiveStreamReader(self.options, schema, self.registered_zone)

    def writer(self, schema: StructType, overwrite: bool) -> sink.QueueWriter:
        self._check_options_arrived()
        return sink.QueueWriter(self.options, schema, overwrite)

    def streamWriter(self, schema: StructType, overwrite: bool) -> sink.QueueStreamWriter:  # noqa: N802, ARG002
        check_streams()
        self._check_options_arrived()
        # Output mode "complete" sets `overwrite`. As with Kafka, each result is appended.
        return sink.QueueStreamWriter(self.options, schema)

    def _check_options_arrived(self) -> None:
        if not {name.lower() for name in self.options} - {"checkpointlocation", "queryname"}:
            raise InvalidArgument(
                "the raftq data source got no options. Spark does not pass the OPTIONS of CREATE "
                "TABLE to a Python data source: use CREATE TEMPORARY VIEW name USING raftq OPTIONS "
                "(servers '...', queue '...'), or set servers and queue, or a path, with .option()"
            )


_REDACTION = "spark.sql.redaction.options.regex"
_HIDDEN_OPTIONS = r"(?is:^(?:servers|encryption_?keys|passwor[d]|toke[n])$|rqt_\w{16}\.|(?:raftqs?|s3)://.*@)"
"""Spark hides an option whose name or value matches.

Spark Connect refuses to return a setting that contains "password" or "token". The brackets keep this
one readable, so that `register` can be called again.
"""


def _hide_secrets(spark: SparkSession) -> None:
    try:
        hidden = str(spark.conf.get(_REDACTION))
    except PySparkException as error:
        if "SQL_CONF_NOT_FOUND" not in str(error):
            raise
        # Replacing a pattern that cannot be read would show the secrets that it hides now.
        warnings.warn(
            f"Spark Connect withholds {_REDACTION}, so raftq cannot add to it, and plans may show "
            "the options servers and encryptionKeys; in that setting, write words such as "
            "password, secret and token with brackets: passwor[d]",
            stacklevel=3,
        )
        return
    if _HIDDEN_OPTIONS not in hidden:
        spark.conf.set(_REDACTION, f"(?:{hidden})|{_HIDDEN_OPTIONS}")


def register(spark: SparkSession) -> None:
    """Make `format("raftq")` available in the session `spark`, and hide its secrets in plans."""
    _hide_secrets(spark)
    zone = str(spark.conf.get(time_zones.SETTING))
    spark.conf.set(time_zones.SETTING, zone)  # Tasks are not told a default.
    sink.tag_requests(spark)

    class Registered(RaftqDataSource):
        """Spark pickles a local class with its attributes."""

        registered_zone = zone

    spark.dataSource.register(Registered)


def read_table(
    spark: SparkSession,
    directories: Iterable[str | Path],
    table: str,
    columns: Sequence[str] | None = None,
    **options: str,
) -> DataFrame:
    """Read a table from data directories.

    Args:
        spark: A session that was passed to `register`.
        directories: The data directories of nodes.
        table: The name of the table.
        columns: The columns to compute; by default all but the expensive ones.
        **options: Options of the data source.

    Raises:
        InvalidArgument: The table or a column is unknown.
    """
    paths = [directories] if isinstance(directories, (str, Path)) else directories
    reader = spark.read.format(FORMAT).schema(schema_of(table, columns))
    return reader.options(paths=json.dumps(list(map(str, paths))), table=table, **options).load()
