"""Chooses the engine of `raftq audit`: Spark tasks, or this process without a JVM.

`raftq.spark.run` calls it with the user's `--engine` and Spark master, and decides `auto` by the size of the
logs.
"""

from typing import TYPE_CHECKING, Final, Literal, cast

from raftq.base.text.parsing import parse_choice
from raftq.errors import InvalidArgument
from raftq.spark.session import names_local, submitted_master

if TYPE_CHECKING:
    from pyspark.sql import SparkSession

Engine = Literal["auto", "spark", "in-process"]
ENGINES: Final = ("auto", "spark", "in-process")


def engine_for_master(engine: str, master: str) -> Engine:
    """The engine of an audit that starts its own Spark. It stays `auto` where the size decides.

    Raises: InvalidArgument.
    """
    wanted = _parse(engine)
    if not names_local(master):
        return _on_cluster(wanted, "the master names a Spark cluster")
    submitted = submitted_master()
    if submitted is not None and not names_local(submitted):
        return _on_cluster(wanted, "spark-submit has sent this program to a Spark cluster")
    return wanted


def engine_for_session(engine: str, spark: "SparkSession | None") -> Engine:
    """The engine of an audit in the caller's session.

    `auto` uses the session whatever the size, because its start is already paid for.

    Raises: InvalidArgument.
    """
    wanted = _parse(engine)
    if spark is None:
        if wanted == "spark":
            raise InvalidArgument("the engine spark needs a session; `audit` starts its own")
        return "in-process"
    is_connect = not hasattr(spark, "sparkContext")
    if is_connect or not names_local(str(spark.sparkContext.master)):
        return _on_cluster(wanted, "the session belongs to a Spark cluster")
    return "spark" if wanted == "auto" else wanted


def _parse(engine: str) -> Engine:
    return cast("Engine", parse_choice(engine, ENGINES, "engine"))


def _on_cluster(wanted: Engine, reason: str) -> Engine:
    """The engine of an audit that was given a cluster.

    `reason` must not quote the master, because a Spark Connect URL can hold a token.
    """
    # Obeying either the engine or the cluster would use machines that the other rules out.
    if wanted == "in-process":
        raise InvalidArgument(
            f"the engine in-process runs on this machine, but {reason}: "
            "choose the engine spark or auto, or run without the cluster"
        )
    return "spark"
