"""`raftq bench neighbours`: measures how much each kind of noisy neighbour slows a quiet queue."""

from functools import partial
from typing import Annotated

import typer

from raftq.bench.isolation.kinds import NEIGHBOURS
from raftq.bench.isolation.measuring import measure
from raftq.cli.bench.commands import ResultsFile, Seconds, check_length, choose
from raftq.cli.bench.reporter import reporting
from raftq.cli.framework.options import JsonOption


def neighbours(
    kind: Annotated[
        list[str] | None,
        typer.Argument(metavar="[KIND]...", help=f"Neighbours to run: {', '.join(NEIGHBOURS)}. Default: all."),
    ] = None,
    seconds: Seconds = 5.0,
    results: ResultsFile = None,
    as_json: JsonOption = False,
) -> None:
    """Measure a quiet queue's p99 beside each kind of neighbour, against its p99 alone.

    Both queues share one Raft group on three local nodes. A job is a send, a receive and an ack.
    Only the time in which the neighbour is at work counts. The nodes need about 4 GB of disk.

        raftq bench neighbours
        raftq bench neighbours keep-last erasure --seconds 20 --json
    """
    kinds = choose(kind or NEIGHBOURS, NEIGHBOURS, "unknown neighbour")
    check_length(seconds)
    with reporting(len(kinds), as_json=as_json, path=results) as reporter:
        reporter.run(kinds, 1, partial(measure, seconds))
