"""`raftq bench`: the canonical workload against a cluster, with figures that can be compared.

Every case becomes one JSON line in the results file: what was asked, what was reached, what it cost
the client and, where the nodes run on this machine, the nodes. Nothing in that file is ever changed;
rows of different machines or loads are not comparable, rows of one run are.
"""

import json
import os
import secrets
import signal
import statistics
import tempfile
from collections.abc import Callable, Iterator
from contextlib import AsyncExitStack, ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Annotated, Any, Final

import typer
from rich.progress import Progress, SpinnerColumn, TextColumn, TimeElapsedColumn
from typer.core import TyperGroup

from raftq.bench import features
from raftq.bench.brokers.processes import costs_of
from raftq.bench.results import NODES, row_of
from raftq.bench.workloads import CASES, Bench
from raftq.cli.bench.tables import print_workloads
from raftq.cli.framework import spark_jobs
from raftq.cli.framework.declared import App
from raftq.cli.framework.options import DIRECTORY, DURATION, FILE, JsonOption, canonical
from raftq.cli.framework.output import print_json, print_text
from raftq.cli.framework.passwords import local_admin_password
from raftq.cli.framework.tables import console, error_console, print_table
from raftq.client.client import DEFAULT_TIMEOUT, AsyncClient
from raftq.client.transport.url import parse_url
from raftq.embedded.ledger import LedgerRow, write_ledger
from raftq.env import loop
from raftq.env.signals import exit_after
from raftq.errors import QueueNotFound
from raftq.launcher.processes import Processes
from raftq.parsing import is_empty


class _RunUnlessNamed(TyperGroup):
    """`raftq bench drain` means `raftq bench run drain`."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        if not args or (args[0] not in self.commands and args[0] != "--help"):
            args = ["run", *args]
        return super().parse_args(ctx, args)


app = App(
    cls=_RunUnlessNamed,
    rich_markup_mode="markdown",
    help="""Benchmark raftq, alone or against other brokers.

    `raftq bench` and `raftq bench CASE...` mean `raftq bench run`.
    """,
)


_LOCAL: Final = tuple(name for name in features.WORKLOADS if name not in CASES)
"""Workloads that start their own nodes."""

Cases = Annotated[
    list[str] | None,
    typer.Argument(
        metavar="[CASE]...",
        help=f"By default: {', '.join(CASES)}. Others, which start their own nodes: {', '.join(_LOCAL)}.",
    ),
]
Messages = Annotated[
    int | None,
    typer.Option(
        min=1,
        help="Messages in the backlog of fifo, keys, priorities, delays and dedup (default "
        "1,000,000), and of failed-retry and failed-reject (default 500,000).",
    ),
]
Secure = Annotated[bool, typer.Option("--secure", help="Start the nodes with TLS and users.")]
Recorded = Annotated[
    list[str] | None,
    typer.Option(
        "--replay",
        metavar="SOURCE",
        help=f"Replay a recorded log instead of running cases. {spark_jobs.SOURCE_HELP}",
    ),
]


@app.command("run")
def bench(
    workload: Cases = None,
    url: Annotated[
        str | None,
        typer.Option(help="A running cluster. By default, three temporary nodes are started."),
    ] = None,
    seconds: Annotated[
        float, typer.Option(**DURATION, help="How long each timed case runs.")
    ] = 5.0,
    rounds: Annotated[int, typer.Option(help="Number of rounds; each runs every case once.")] = 1,
    messages: Messages = None,
    results: Annotated[
        Path | None,
        typer.Option(**FILE, help="Append one JSON line per case and round to this file."),
    ] = None,
    ledger: Annotated[
        Path | None,
        typer.Option(**FILE, help="Record acknowledged sends, for `raftq audit --ledger`."),
    ] = None,
    keep: Annotated[
        Path | None,
        typer.Option(**DIRECTORY, help="Keep the nodes' data in this new or empty directory."),
    ] = None,
    secure: Secure = False,
    recorded: Recorded = None,
    speed: Annotated[str, typer.Option(help="With --replay: a factor like 10, or max.")] = "max",
    master: spark_jobs.MasterOption = spark_jobs.DEFAULT_MASTER,
    as_json: JsonOption = False,
) -> None:
    """Benchmark saturated publishing, synchronous publishers and draining a backlog.

    One client process measures three local nodes, or the cluster at --url. Every acknowledged
    message is synced on a majority. Medians over rounds are printed.

        raftq bench run
        raftq bench jobs-5 jobs-500 flood-6 --json
        raftq bench --replay history --rounds 3
        raftq bench publish-100 drain --seconds 10 --rounds 5 --results results.jsonl
        raftq bench publish-100 --keep ./b --ledger ./b.jsonl && raftq audit ./b --ledger ./b.jsonl
    """
    if recorded and (workload or ledger):
        raise typer.BadParameter("--replay cannot be combined with cases or --ledger")
    if secure and (url or recorded):
        raise typer.BadParameter("--secure cannot be combined with --url or --replay")
    cases, local = _cases(workload, may_start_nodes=not (url or keep or ledger or secure))
    if not 0.2 <= seconds <= 3_600 or not 1 <= rounds <= 1_000:
        raise typer.BadParameter("--seconds must be 0.2 to 3600, and --rounds 1 to 1000")
    if keep is not None and not is_empty(keep):
        raise typer.BadParameter(f"--keep {keep}: the directory is not empty")
    rows: list[LedgerRow] | None = [] if ledger is not None else None
    for file in (results, ledger):
        if file is not None:  # What cannot be written is known now, not after minutes.
            file.parent.mkdir(parents=True, exist_ok=True)
            file.touch()
    measured: list[dict[str, Any]] = []

    def note(row: dict[str, Any]) -> None:
        measured.append(row)
        if results is not None:
            with results.open("a", encoding="ascii") as file:
                file.write(json.dumps(row) + "\n")
        if as_json:
            print_json(row)

    with cleaning_up():
        if recorded:
            _replay(recorded, note, url=url, speed=speed, rounds=rounds, keep=keep, master=master)
        elif cases:
            run = partial(_run, url=url, seconds=seconds, rounds=rounds, keep=keep, rows=rows)
            loop.run(run(cases, note, secure=secure))
        run_local(local, note, seconds=seconds, rounds=rounds, messages=messages)
    if ledger is not None and rows is not None:
        write_ledger(ledger, rows)
    if not as_json:
        _print([row for row in measured if row["case"] not in local])
        print_workloads([row for row in measured if row["case"] in local])


def _cases(names: list[str] | None, *, may_start_nodes: bool) -> tuple[list[str], list[str]]:
    """The cases that share a cluster, and those that start their own."""
    known = (*CASES, *_LOCAL)
    cases = [canonical(name, known) for name in names or CASES]
    for case in cases:
        if case not in known:
            raise typer.BadParameter(f"unknown case {case!r}; choose from {', '.join(known)}")
        if case in _LOCAL and not may_start_nodes:
            raise typer.BadParameter(
                f"{case} starts its own nodes; leave out --url, --keep, --ledger and --secure"
            )
    return [case for case in cases if case in CASES], [case for case in cases if case in _LOCAL]


def run_local(
    cases: list[str],
    note: Callable[[dict[str, Any]], None],
    *,
    seconds: float,
    rounds: int,
    messages: int | None,
) -> None:
    """Run workloads of the comparison on raftq alone, each on fresh nodes."""
    if not cases:
        return
    with progress_bar() as progress:
        task = progress.add_task("", total=rounds * len(cases))
        for number in range(rounds):
            for case in cases:
                progress.update(task, description=f"round {number + 1}: {case}")
                row = loop.run(features.measure(case, messages=messages, seconds=seconds))
                note(row | {"round": number})
                progress.advance(task)


_CLEANUP_SECONDS = 25.0


@contextmanager
def cleaning_up() -> Iterator[None]:
    """Treat SIGTERM like Ctrl-C, even where that is ignored, so that temporary data is removed."""

    def end(*_: object) -> None:
        exit_after(_CLEANUP_SECONDS)
        if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
            signal.signal(signal.SIGINT, signal.default_int_handler)
        os.kill(os.getpid(), signal.SIGINT)

    before = signal.signal(signal.SIGTERM, end)
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, before)


async def _run(
    cases: list[str],
    note: Callable[[dict[str, Any]], None],
    *,
    url: str | None,
    seconds: float,
    rounds: int,
    keep: Path | None,
    secure: bool = False,
    rows: list[LedgerRow] | None,
) -> None:
    """`note` hears each case's line when it is over."""
    queue = f"bench-{secrets.token_hex(4)}"
    noted: set[tuple[int, int]] = set()
    async with AsyncExitStack() as stack:
        nodes: Processes | None = None
        if url is None:
            data = keep or Path(stack.enter_context(tempfile.TemporaryDirectory()))
            password = local_admin_password(data, create=True) if secure else None
            nodes = Processes(NODES, data=data, tls=secure, admin_password=password)
            url = (await stack.enter_async_context(nodes)).url
        tls_ca = nodes.tls_ca if nodes else None
        client = await stack.enter_async_context(AsyncClient(url, tls_ca=tls_ca))
        if nodes is None:
            stack.push_async_callback(_remove, client, queue)
        progress = stack.enter_context(progress_bar())
        task = progress.add_task("", total=rounds * len(cases))
        for number in range(rounds):
            for case in cases:
                progress.update(task, description=f"round {number + 1}: {case}")
                before = await _costs(nodes)
                found = await CASES[case](Bench(client, url, queue, seconds, rows, noted, tls_ca))
                after = await _costs(nodes)
                spent = _spent(found.messages, before, after)
                note(
                    {
                        "case": case,
                        "round": number,
                        "tls": parse_url(url).tls,
                        **row_of(found),
                        **spent,
                    }
                )
                progress.advance(task)


def _replay(
    recorded: list[str],
    note: Callable[[dict[str, Any]], None],
    *,
    url: str | None,
    speed: str,
    rounds: int,
    keep: Path | None,
    master: str,
) -> None:
    with spark_jobs.spark_errors(), ExitStack() as stack:
        from raftq.bench.recorded import local_cluster, measure_replay  # noqa: PLC0415
        from raftq.spark import tasks as spark_tasks  # noqa: PLC0415
        from raftq.spark.pipeline import replay  # noqa: PLC0415
        from raftq.spark.pipeline.recordings import sources  # noqa: PLC0415

        # Refuse wrong arguments before starting anything.
        replay.parse_speed(speed)
        source = spark_jobs.read_source(recorded, DEFAULT_TIMEOUT)
        sources.open_recording(source)
        nodes = None
        if url is None:
            data = keep or Path(stack.enter_context(tempfile.TemporaryDirectory()))
            nodes = stack.enter_context(local_cluster(NODES, data))
            url = nodes.url
        spark = stack.enter_context(spark_tasks.own_session(master, "raftq bench"))
        for number in stack.enter_context(progress_bar()).track(
            range(rounds), description="replay"
        ):
            before = loop.run(_costs(nodes))
            row = measure_replay(spark, source, url, speed=speed, keep=bool(nodes and keep))
            spent = _spent(row["messages"], before, loop.run(_costs(nodes)))
            note({"case": "replay", "round": number, **row, **spent})


async def _remove(client: AsyncClient, queue: str) -> None:
    """Leave a cluster of somebody else's as it was."""
    with suppress(QueueNotFound):
        await client.delete_queue(queue, force=True)


def progress_bar() -> Progress:
    """What case of what round is running, for people, on standard error."""
    return Progress(
        SpinnerColumn(),
        TextColumn("{task.description}"),
        TextColumn("{task.completed}/{task.total}"),
        TimeElapsedColumn(),
        console=error_console(),
        transient=True,
    )


async def _costs(nodes: Processes | None) -> dict[str, float]:
    """What the nodes have spent so far; only of processes that we started."""
    if nodes is None:
        return {}
    spent = costs_of([nodes.process_id(name) for name in nodes.names])
    return {
        "node_cpu_seconds": spent.cpu_seconds,
        "node_rss_bytes": spent.resident_bytes,
        "syncs": await nodes.count_syncs(),
    }


def _spent(messages: int, before: dict[str, float], after: dict[str, float]) -> dict[str, float]:
    """What a line says of the nodes. They also worked while the case was set up: an upper bound."""
    if not after:
        return {}
    spent = after["node_cpu_seconds"] - before["node_cpu_seconds"]
    return {
        "node_cpu_seconds": round(spent, 2),
        "node_cpu_seconds_per_million": round(spent / messages * 1e6, 2),
        "node_syncs": int(after["syncs"] - before["syncs"]),
        "node_rss_megabytes_max": round(after["node_rss_bytes"] / 1e6, 1),
    }


def _print(measured: list[dict[str, Any]]) -> None:
    if not measured:
        return
    table = []
    for case in dict.fromkeys(row["case"] for row in measured):
        rows = [row for row in measured if row["case"] == case]

        def middle(name: str, digits: int, rows: list[dict[str, Any]] = rows) -> str:
            values = [row[name] for row in rows if row.get(name) is not None]
            return f"{statistics.median(values):,.{digits}f}" if values else "-"

        table.append(
            [
                case,
                middle("messages_per_second", 0),
                middle("megabytes_per_second", 1),
                middle("p50_ms", 2),
                middle("p99_ms", 2),
                middle("client_us_per_message", 2),
                middle("node_cpu_seconds_per_million", 2),
                middle("node_rss_megabytes_max", 0),
            ]
        )
    print_table(
        [
            "case",
            "messages/s",
            "MB/s",
            "p50 ms",
            "p99 ms",
            "client us/msg",
            "nodes CPU s/M",
            "RSS MB",
        ],
        table,
    )
    if console().is_terminal:
        print_text("Medians over the rounds. Compare rows of one run only.")
