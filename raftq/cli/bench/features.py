"""`raftq bench features`: what ordering, priorities, delays and busy neighbours cost."""

from typing import Annotated, Any

import typer

from raftq.bench.features import WORKLOADS
from raftq.cli.bench.commands import cleaning_up, run_local
from raftq.cli.bench.tables import print_workloads
from raftq.cli.framework.options import DURATION, JsonOption, canonical
from raftq.cli.framework.output import print_json


def features(
    workload: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[CASE]...", help=f"Cases to run: {', '.join(WORKLOADS)}. Default: all."
        ),
    ] = None,
    messages: Annotated[int, typer.Option(min=1, help="Messages in each backlog.")] = 200_000,
    seconds: Annotated[
        float, typer.Option(**DURATION, help="How long each timed case runs.")
    ] = 3.0,
    as_json: JsonOption = False,
) -> None:
    """Measure what queue features, waiting workers, failed jobs and a flooded neighbour cost.

    Each case starts three local nodes. CPU time is that of all nodes, and factors compare with
    the case fifo.

        raftq bench features
        raftq bench features fifo keys priorities --messages 1000000
        raftq bench features failed-retry failed-reject --messages 500000 --json
    """
    cases = [canonical(case, WORKLOADS) for case in workload or WORKLOADS]
    for case in cases:
        if case not in WORKLOADS:
            raise typer.BadParameter(f"unknown case {case!r}; choose from {', '.join(WORKLOADS)}")
    if not 0.2 <= seconds <= 3_600:
        raise typer.BadParameter("--seconds is 0.2 to 3600")
    rows = []

    def note(row: dict[str, Any]) -> None:
        rows.append(row)
        if as_json:
            print_json(row)

    with cleaning_up():
        run_local(cases, note, seconds=seconds, rounds=1, messages=messages)
    if not as_json:
        print_workloads(rows)
