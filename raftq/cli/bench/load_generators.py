"""Chooses where the generators of `raftq bench load` run: on this machine, or on Spark executors."""

from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Annotated

import typer

from raftq.bench.load.report import Report
from raftq.bench.load.run import run_load
from raftq.bench.load.workload import Workload
from raftq.cli.framework.output import print_note
from raftq.cli.framework.spark_jobs import spark_errors

Master = Annotated[
    str | None,
    typer.Option(
        metavar="URL",
        help=(
            "Run the generators on the executors of this Spark master, like spark://HOST:7077; by default, "
            "one in each task slot."
        ),
    ),
]


@contextmanager
def load_runner(
    workload: Workload, master: str | None, generators: int | None
) -> Iterator[Callable[..., Awaitable[Report]]]:
    """`run_load` with its generators chosen. Enter it outside the event loop, because Spark blocks."""
    if master is None:
        yield partial(run_load, generators=generators)
        return
    with spark_errors():
        from raftq.bench.load.spark.executors import spark_executors  # noqa: PLC0415

        print_note("Starting Spark, and waiting for its executors")
        with spark_executors(master) as executors:
            clients = workload.all_producers + workload.all_consumers
            reserved = executors.reserve(generators and min(generators, clients))
            yield partial(executors.run_load, generators=reserved)
