"""Finds out which streaming query a write belongs to, from what Spark tells a driver and a task."""

from pathlib import Path
from typing import Final, NamedTuple

from pyspark import TaskContext

from raftq.spark import versions

_STREAM_SETTINGS: Final = (
    "spark.sql.cbo.enabled",
    "spark.sql.requireAllClusterKeysForDistribution",
)
"""Spark sets these to false in the session of a stream. Tasks see only settings that were set."""


class MicroBatch(NamedTuple):
    """The query's id comes from its checkpoint, and the numbers start at 0 in a new one."""

    query_id: str
    number: int


def micro_batch(task: TaskContext) -> MicroBatch | None:
    """The micro-batch of a task that the stream's own thread has started, also in `foreachBatch`."""
    query_id = task.getLocalProperty("sql.streaming.queryId")
    number = task.getLocalProperty("streaming.sql.batchId")
    return None if query_id is None or number is None else MicroBatch(query_id, int(number))


def may_be_in_stream(task: TaskContext, *, has_version: bool) -> bool:
    """Whether a task without a `micro_batch` may still belong to a `foreachBatch`.

    Spark Connect runs such a write on another thread than the stream's, and so does a thread pool.
    """
    if all(task.getLocalProperty(name) == "false" for name in _STREAM_SETTINGS):
        return True
    is_connect = "SparkConnect_OperationTag" in (task.getLocalProperty("spark.job.tags") or "")
    if not is_connect or versions.VERSION >= (4, 3):
        return False
    # An older server runs the write in the user's session, like a batch write. Only the text of the
    # request names the micro-batch's rows, and Spark shortens that text.
    request = task.getLocalProperty("callSite.long") or ""
    return has_version or "cached_remote_relation" in request


class CheckpointName(NamedTuple):
    """One spelling for the URLs and paths of a checkpoint, and another that releases up to 0.5.0 used."""

    current: str
    former: str | None = None


def checkpoint_name(location: str) -> CheckpointName:
    """Call it on the driver, after Spark has created the checkpoint."""
    path = location.removeprefix("file://").removeprefix("file:")
    if not path or "://" in path:
        return CheckpointName(path.rstrip("/"))
    local = Path(path).resolve()
    if Path(path).is_absolute() or (local / "metadata").exists():
        return CheckpointName(str(local))
    # The checkpoint is in another file system, like HDFS, where the driver's working directory has no
    # meaning. That directory changes with each attempt of a YARN application, for example.
    return CheckpointName(str(Path(path)), former=str(local))
