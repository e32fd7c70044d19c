"""Finds out which streaming query a write belongs to, from what Spark tells a driver and a task.

The sink needs that to tell a repeated micro-batch, whose rows it must not publish again, from a new one.
"""

import os
from pathlib import Path
from typing import Any, Final, NamedTuple

from pyspark import TaskContext
from pyspark.sql import SparkSession

_STREAM_SETTINGS: Final = ("spark.sql.cbo.enabled", "spark.sql.requireAllClusterKeysForDistribution")
"""Spark sets these to false in the session of a stream. Tasks see only settings that were set."""

_CONNECT_JOB_TAG: Final = "SparkConnect_OperationTag"
"""Spark tags every job that a request through Spark Connect starts."""

_PROGRAM_TAG: Final = "raftq-outside-foreach-batch"


class MicroBatch(NamedTuple):
    """Identifies a micro-batch. The query's id comes from its checkpoint, and the numbers start at 0 in a new one."""

    query_id: str
    number: int


def micro_batch(task: TaskContext) -> MicroBatch | None:
    """The micro-batch of a task that the stream's own thread has started, also in `foreachBatch`."""
    query_id = task.getLocalProperty("sql.streaming.queryId")
    number = task.getLocalProperty("streaming.sql.batchId")
    return None if query_id is None or number is None else MicroBatch(query_id, int(number))


def tag_requests(spark: SparkSession) -> None:
    """Let tasks see that a request through Spark Connect comes from the program itself.

    The server runs a `foreachBatch` function in a process of its own, with another client. If that
    function writes through the program's session, only the missing tag tells it from a batch job.
    """
    is_connect = not hasattr(spark, "sparkContext")
    is_started_by_server = "SPARK_CONNECT_LOCAL_URL" in os.environ
    if not is_connect or is_started_by_server:
        return
    # `addTag` would tag the requests of this thread only, and only until `clearTags`.
    client: Any = spark.client
    own_tags = client.get_tags
    if _PROGRAM_TAG not in own_tags():
        client.get_tags = lambda: own_tags() | {_PROGRAM_TAG}


def may_be_in_stream(task: TaskContext) -> bool:
    """Whether a task without a `micro_batch` may still belong to a `foreachBatch`.

    Spark Connect runs such a write on another thread than the stream's, and so does a thread pool.
    """
    job_tags = task.getLocalProperty("spark.job.tags") or ""
    if _CONNECT_JOB_TAG in job_tags:
        return _PROGRAM_TAG not in job_tags
    return all(task.getLocalProperty(name) == "false" for name in _STREAM_SETTINGS)


def checkpoint_name(location: str) -> str:
    """Normalize a checkpoint's location. Call it on the driver, after Spark has created the checkpoint."""
    path = location.removeprefix("file://").removeprefix("file:")
    if not path or "://" in path:
        return path.rstrip("/")
    local = Path(path).resolve()
    if Path(path).is_absolute() or (local / "metadata").exists():
        return str(local)
    # The checkpoint is in another file system, like HDFS, where the driver's working directory has no
    # meaning. That directory changes with each attempt of a YARN application, for example.
    return str(Path(path))
