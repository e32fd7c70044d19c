"""`raftq bench run` and `raftq bench features`: the benchmarks that measure raftq without other brokers.

A case is one named workload from `raftq.bench`. The other bench commands share this module's options and
checks.
"""

import tempfile
from collections.abc import Collection, Iterable
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Annotated, Final, NamedTuple

import typer

from raftq.base.env import loop
from raftq.base.limits import MAX_RECEIVE_MESSAGES
from raftq.base.text.parsing import is_empty
from raftq.bench import shared
from raftq.bench.clusters import blocking_cluster
from raftq.bench.features import WORKLOADS, measure
from raftq.bench.results import Row
from raftq.bench.shared import SHARED, SharedRaftq
from raftq.cli.bench.reporter import BenchReporter, reporting
from raftq.cli.framework import spark_jobs
from raftq.cli.framework.options import DIRECTORY, DURATION, FILE, JsonOption, canonical
from raftq.cli.framework.passwords import local_admin_password
from raftq.client.client import DEFAULT_TIMEOUT
from raftq.embedded.ledger import write_ledger

_LOCAL: Final = tuple(name for name in WORKLOADS if name not in SHARED)
"""Cases that start their own nodes."""

Seconds = Annotated[float, typer.Option(**DURATION, help="How long each timed case runs.")]
Cases = Annotated[
    list[str] | None,
    typer.Argument(
        metavar="[CASE]...",
        help=f"By default: {', '.join(SHARED)}. Others, which start their own nodes: {', '.join(_LOCAL)}.",
    ),
]
Messages = Annotated[
    int | None,
    typer.Option(
        min=1,
        help="Messages in the backlog of fifo, keys, priorities, delays and dedup (default "
        "1,000,000), of failed-retry and failed-reject (default 500,000), and of drain-singles "
        "and replay-singles (default 50,000, and at most that many for each of --seconds).",
    ),
]
ResultsFile = Annotated[Path | None, typer.Option(**FILE, help="Append one JSON line per case and round to this file.")]
LedgerFile = Annotated[
    Path | None, typer.Option(**FILE, help="Record the batches of the publish-* cases, for `raftq audit --ledger`.")
]
KeptData = Annotated[
    Path | None, typer.Option(**DIRECTORY, help="Keep the nodes' data in this new or empty directory.")
]
Secure = Annotated[bool, typer.Option("--secure", help="Start the nodes with TLS and users.")]
Recorded = Annotated[
    list[str] | None,
    typer.Option(
        "--replay", metavar="SOURCE", help=f"Replay a recorded log instead of running cases. {spark_jobs.SOURCE_HELP}"
    ),
]
Consumers = Annotated[
    int | None,
    typer.Option(
        min=1,
        max=MAX_RECEIVE_MESSAGES,
        metavar="N",
        help="With --replay: also play the recorded consumers, with N slots for each subscription.",
    ),
]


def run(
    workload: Cases = None,
    url: Annotated[
        str | None, typer.Option(help="A running cluster. By default, three temporary nodes are started.")
    ] = None,
    seconds: Seconds = 5.0,
    rounds: Annotated[int, typer.Option(help="Number of rounds; each runs every case once.")] = 1,
    messages: Messages = None,
    results: ResultsFile = None,
    ledger: LedgerFile = None,
    keep: KeptData = None,
    secure: Secure = False,
    recorded: Recorded = None,
    speed: Annotated[str, typer.Option(help="With --replay: a factor like 10, or max.")] = "max",
    consumers: Consumers = None,
    since: spark_jobs.SinceOption = None,
    until: spark_jobs.UntilOption = None,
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
    if not recorded and any(option is not None for option in (consumers, since, until)):
        raise typer.BadParameter("--consumers, --since and --until need --replay")
    if secure and (url or recorded):
        raise typer.BadParameter("--secure cannot be combined with --url or --replay")
    names = choose(workload or SHARED, (*SHARED, *_LOCAL), "unknown case")
    cases, local = ([name for name in names if name in each] for each in (SHARED, _LOCAL))
    if local and (url or keep or ledger or secure):
        raise typer.BadParameter(f"{local[0]} starts its own nodes; leave out --url, --keep, --ledger and --secure")
    check_length(seconds, rounds)
    if keep is not None and not is_empty(keep):
        raise typer.BadParameter(f"--keep {keep}: the directory is not empty")
    for file in filter(None, (results, ledger)):  # Fail now, not after minutes.
        file.parent.mkdir(parents=True, exist_ok=True)
        file.touch()
    if ledger is not None:
        write_ledger(ledger, [])  # The clients append to it.
    total = rounds * (1 if recorded else len(names))
    with reporting(total, as_json=as_json, path=results, is_local=not url) as reporter:
        if recorded:
            options = _ReplayOptions(recorded, speed, consumers, since=since, until=until)
            _replay(reporter, options, rounds, url=url, keep=keep, master=master)
        elif cases:
            with ExitStack() as stack:
                data = keep or Path(stack.enter_context(tempfile.TemporaryDirectory()))
                password = local_admin_password(data, create=True) if secure else None
                broker = SharedRaftq(url, ledger, tls=secure, admin_password=password)
                stack.enter_context(blocking_cluster(broker, data))
                reporter.run(cases, rounds, partial(shared.measure, broker, seconds))
        reporter.run(local, rounds, partial(measure, messages, seconds))


class _ReplayOptions(NamedTuple):
    sources: list[str]
    speed: str
    consumers: int | None
    since: str | None
    until: str | None


def _replay(
    reporter: BenchReporter, options: _ReplayOptions, rounds: int, *, url: str | None, keep: Path | None, master: str
) -> None:
    """Benchmark the replay of a recorded log, `rounds` times."""

    def replay_once(_case: str) -> Row:
        before = loop.run(broker.totals())
        keeps_queues = keep is not None and not url
        row = measure_replay(
            spark,
            source,
            broker.url,
            speed=options.speed,
            consumers=options.consumers,
            since=since,
            until=until,
            keep=keeps_queues,
        )
        return row | loop.run(broker.costs_since(before, row["messages"]))

    with spark_jobs.spark_errors():
        from raftq.bench.recorded import measure_replay  # noqa: PLC0415
        from raftq.spark import tasks as spark_tasks  # noqa: PLC0415
        from raftq.spark.pipeline import replay  # noqa: PLC0415
        from raftq.spark.pipeline.consumers.recorded import open_logs  # noqa: PLC0415
        from raftq.spark.pipeline.recordings import sources  # noqa: PLC0415
        from raftq.spark.time_span import TimeSpan  # noqa: PLC0415

        # Refuse wrong arguments before starting anything.
        replay.parse_speed(options.speed)
        span = TimeSpan.parse(options.since, options.until)
        since, until = span.moments()  # A time like 24h must mean the same in every round.
        source = spark_jobs.read_source(options.sources, DEFAULT_TIMEOUT)
        if options.consumers is None:
            sources.open_recording(source, span=span)
        else:
            with open_logs(source, (), allow_gaps=False, span=span):
                pass
        with (
            blocking_cluster(SharedRaftq(url), keep) as broker,
            spark_tasks.own_session(master, "raftq bench") as spark,
        ):
            reporter.run(["replay"], rounds, replay_once)


def features(
    workload: Annotated[
        list[str] | None,
        typer.Argument(metavar="[CASE]...", help=f"Cases to run: {', '.join(WORKLOADS)}. Default: all."),
    ] = None,
    messages: Annotated[int, typer.Option(min=1, help="Messages in each backlog.")] = 200_000,
    seconds: Seconds = 3.0,
    as_json: JsonOption = False,
) -> None:
    """Measure what queue features, waiting workers, failed jobs and a flooded neighbour cost.

    Each case starts three local nodes. CPU time is that of all nodes, and factors compare with
    the case fifo.

        raftq bench features
        raftq bench features fifo keys priorities --messages 1000000
        raftq bench features failed-retry failed-reject --messages 500000 --json
    """
    cases = choose(workload or WORKLOADS, WORKLOADS, "unknown case")
    check_length(seconds)
    with reporting(len(cases), as_json=as_json) as reporter:
        reporter.run(cases, 1, partial(measure, messages, seconds))


def choose(names: Iterable[str], known: Collection[str], refusal: str) -> list[str]:
    """Return the canonical spelling of each name in `names`.

    Raises: typer.BadParameter for a name that is not in `known`. Its message starts with `refusal`.
    """
    chosen = [canonical(name.strip(), known) for name in names]
    for name in chosen:
        if name not in known:
            raise typer.BadParameter(f"{refusal} {name!r}; choose from {', '.join(known)}")
    return chosen


def check_length(seconds: float, rounds: int = 1) -> None:
    """Check that --seconds and --rounds are within their limits.

    Raises: typer.BadParameter.
    """
    if not 0.2 <= seconds <= 3_600:
        raise typer.BadParameter("--seconds must be 0.2 to 3600")
    if not 1 <= rounds <= 1_000:
        raise typer.BadParameter("--rounds must be 1 to 1000")
