"""`raftq bench fair`: what fairness gains and costs, and how exact a delivery rate is."""

from collections.abc import Callable, Coroutine
from enum import StrEnum
from typing import Annotated, Any

import typer

from raftq.bench import fairness
from raftq.bench.brokers.job_queue import JOB_BYTES
from raftq.bench.metering import Row
from raftq.bench.results import NODES
from raftq.cli.bench.commands import cleaning_up, progress_bar
from raftq.cli.bench.move import check_room
from raftq.cli.framework.options import JsonOption
from raftq.cli.framework.output import print_json
from raftq.cli.framework.tables import print_table
from raftq.env import loop


class Part(StrEnum):
    """The measurements that `--only` selects."""

    QUIET = "quiet"
    KEYS = "keys"
    RATE = "rate"


def fair(
    messages: Annotated[int, typer.Option(min=100, help="Messages in a backlog.")] = 1_000_000,
    keys: Annotated[
        int | None,
        typer.Option(min=1, help="Keys in that backlog.", show_default="a tenth of --messages"),
    ] = None,
    rate: Annotated[int, typer.Option(min=1, max=100_000, help="Deliveries per second.")] = 500,
    seconds: Annotated[
        int, typer.Option(min=1, max=3_600, help="How long the rate is measured.")
    ] = 15,
    only: Annotated[
        list[Part] | None, typer.Option(help="Run only this measurement. Repeat for more.")
    ] = None,
    as_json: JsonOption = False,
) -> None:
    """Measure fair queues and delivery rates on three local nodes.

    quiet: where one message comes in the next receive, behind a backlog of another key.
    keys: the nodes' CPU and memory for a backlog of many keys, relative to a plain queue.
    rate: what 50 workers handle under a delivery_rate while the leader is killed.

        raftq bench fair
        raftq bench fair --messages 100000 --only keys --json
    """
    count = keys or messages // 10
    if count > messages:
        raise typer.BadParameter("--keys is at most --messages")
    check_room(2 * NODES * JOB_BYTES * max(messages, rate * seconds), "--messages")
    parts: dict[Part, Callable[[], Coroutine[Any, Any, Row]]] = {
        Part.QUIET: lambda: fairness.quiet_key(messages),
        Part.KEYS: lambda: fairness.many_keys(messages, count),
        Part.RATE: lambda: fairness.limited_rate(rate, seconds),
    }
    chosen = [part for part in Part if not only or part in only]
    row: Row = {"case": "fair", "messages": messages, "keys": count, "rate": rate}
    with cleaning_up(), progress_bar() as progress:
        task = progress.add_task("fair", total=len(chosen))
        for part in chosen:
            row |= loop.run(parts[part]())
            progress.advance(task)
    if as_json:
        print_json(row)
    else:
        print_table(["measure", "result", "target", "met"], _against_targets(row, chosen))


def _against_targets(row: Row, parts: list[Part]) -> list[list[str]]:
    lines = []
    if Part.QUIET in parts:
        place = row["quiet_key_position"]
        found = f"position {place}" if place else "missing"
        lines.append(("quiet key in the next receive", found, "present", bool(place)))
    if Part.KEYS in parts:
        ratio, most = row["cpu_ratio"], fairness.TARGET_CPU_RATIO
        memory, small = row["extra_rss_megabytes"], fairness.TARGET_EXTRA_MEGABYTES
        cpu = f"{row['fair_node_cpu_seconds']:,} s / {row['plain_node_cpu_seconds']:,} s = {ratio}"
        lines += [
            ("node CPU, fair / plain", cpu, f"<= {most}", ratio <= most),
            ("extra memory, MB", f"{memory:,}", f"<= {small}", memory <= small),
        ]
    if Part.RATE in parts:
        error, close = row["rate_error_percent"], fairness.TARGET_RATE_ERROR_PERCENT
        achieved, target = f"{row['achieved_rate']:,}", f"{row['rate']:,} +/- {close} %"
        lines += [
            ("deliveries per second", achieved, target, abs(error) <= close),
            ("client errors", f"{row['client_errors']:,}", "0", not row["client_errors"]),
        ]
    return [[name, value, target, "yes" if met else "no"] for name, value, target, met in lines]
