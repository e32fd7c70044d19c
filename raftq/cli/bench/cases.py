"""The commands of `raftq bench` that run cases: named workloads from `raftq.bench`.

run, features    measure raftq without other brokers
compare, queues  measure raftq and other brokers, with the same workloads on this machine
applications     measures the CPU cost of SQS requests, transactions and event stores
neighbours       measures how much each kind of noisy neighbour slows a quiet queue
"""

import re
import tempfile
from collections.abc import Collection, Iterable
from contextlib import ExitStack, suppress
from enum import StrEnum
from functools import partial
from pathlib import Path
from typing import Annotated, Final, NamedTuple

import typer

from raftq.base.env import loop
from raftq.base.limits import MAX_RECEIVE_MESSAGES
from raftq.base.text.parsing import is_empty
from raftq.bench import application_costs, many_queues, shared_cluster
from raftq.bench import many_queues as sharded
from raftq.bench.application_costs import ApplicationBenchPlan
from raftq.bench.brokers.driver import Driver, blocking_cluster, cluster
from raftq.bench.brokers.driver_registry import PEERS, provide
from raftq.bench.brokers.elasticmq import ElasticMQ
from raftq.bench.brokers.nats import Nats
from raftq.bench.brokers.rabbitmq import RabbitMQ
from raftq.bench.brokers.raftq_client import Raftq
from raftq.bench.cases import CASES, FEATURE_WORKLOADS, measure_feature
from raftq.bench.comparison import ComparisonRounds
from raftq.bench.comparison_charts import draw
from raftq.bench.isolation import NEIGHBOURS, measure
from raftq.bench.optional_packages import library
from raftq.bench.result_rows import Row
from raftq.bench.shared_cluster import SHARED, SharedRaftq
from raftq.cli.bench.reporter import BenchReporter, reporting
from raftq.cli.framework import spark_jobs
from raftq.cli.framework.output import note_json, print_note
from raftq.cli.framework.passwords import local_admin_password
from raftq.cli.framework.shared_options import DIRECTORY, DURATION, FILE, JsonOption, canonical
from raftq.client.client import DEFAULT_TIMEOUT
from raftq.embedded.ledger_file import write_ledger

_LOCAL: Final = tuple(name for name in FEATURE_WORKLOADS if name not in SHARED)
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

_OUTPUT: Final = Path("-")
_QUEUE_PEERS: Final = [name for name, peer in PEERS.items() if issubclass(peer, (RabbitMQ, Nats))]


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
                reporter.run(cases, rounds, partial(shared_cluster.measure, broker, seconds))
        reporter.run(local, rounds, partial(measure_feature, messages, seconds))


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
        from raftq.bench.recorded_replay import measure_replay  # noqa: PLC0415
        from raftq.spark import task_runner as spark_tasks  # noqa: PLC0415
        from raftq.spark.pipeline import replay  # noqa: PLC0415
        from raftq.spark.pipeline.consumers.recorded_attempts import open_logs  # noqa: PLC0415
        from raftq.spark.pipeline.recordings import recording_sources  # noqa: PLC0415
        from raftq.spark.time_span import TimeSpan  # noqa: PLC0415

        # Refuse wrong arguments before starting anything.
        replay.parse_speed(options.speed)
        span = TimeSpan.parse(options.since, options.until)
        since, until = span.moments()  # A time like 24h must mean the same in every round.
        source = spark_jobs.read_source(options.sources, DEFAULT_TIMEOUT)
        if options.consumers is None:
            recording_sources.open_recording(source, span=span)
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
        typer.Argument(metavar="[CASE]...", help=f"Cases to run: {', '.join(FEATURE_WORKLOADS)}. Default: all."),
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
    cases = choose(workload or FEATURE_WORKLOADS, FEATURE_WORKLOADS, "unknown case")
    check_length(seconds)
    with reporting(len(cases), as_json=as_json) as reporter:
        reporter.run(cases, 1, partial(measure_feature, messages, seconds))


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


def _note_output(context: typer.Context, rows_path: Path | None) -> Path | None:
    """The callback of --json. If the rows go to standard output, it makes errors print as JSON too."""
    note_json(context, rows_path == _OUTPUT)
    return rows_path


RowsPath = Annotated[
    Path | None,
    typer.Option(
        "--json",
        **FILE,
        callback=_note_output,
        help="Write one JSON line per workload, broker and round; - for standard output.",
    ),
]
PeerMessages = Annotated[
    int, typer.Option(min=1, help="Limit those backlogs to this size for the other brokers, except those of singles.")
]
Install = Annotated[bool, typer.Option(help="Install missing brokers. Debian packages need root.")]


def compare(
    peers: Annotated[str, typer.Option(help=f"Other brokers, comma-separated: {', '.join(PEERS)}.")] = "rabbitmq,nats",
    workloads: Annotated[
        str, typer.Option(help="Workloads to run, comma-separated. NAME:N gives one N rounds.")
    ] = ",".join(CASES),
    rounds: Annotated[int, typer.Option(help="Rounds of each workload; in a round, each broker runs it once.")] = 3,
    seconds: Annotated[float, typer.Option(**DURATION, help="How long a broker runs in each round.")] = 5.0,
    messages: Messages = None,
    peer_messages: PeerMessages = 100_000,
    rows_path: RowsPath = None,
    plots: Annotated[Path | None, typer.Option(**DIRECTORY, help="Write plots to this directory.")] = None,
    audit: Annotated[bool, typer.Option(help="Verify the logs of raftq's nodes when they stop.")] = True,
    install: Install = False,
) -> None:
    """Benchmark raftq against other brokers, with the same workloads on this machine.

    Each broker runs three nodes and replicates every message to all three. Their durability
    guarantees differ and are shown with each result; docs/benchmarks.md lists other differences.
    The brokers take turns at one workload, and a ratio is the median of those within each round.
    Use an idle machine.

    ```
    raftq bench compare
    raftq bench compare --peers nats --workloads publish-100,drain --rounds 5 --json rows.jsonl
    raftq bench compare --peers rabbitmq-new --workloads jobs-5,jobs-500,failed-retry --plots out
    ```
    """
    names = choose(peers.split(","), PEERS, "--peers: unknown value")
    chosen = [PEERS[name] for name in dict.fromkeys(names)]
    check_length(seconds, rounds)
    cases = _rounds_by_case(workloads, rounds)
    provide(chosen, install=install, announce=print_note)
    _check_output(chosen, plots)
    brokers = [Raftq(), *(broker() for broker in chosen)]
    total, as_json = len(brokers) * sum(cases.values()), rows_path == _OUTPUT
    with reporting(total, as_json=as_json, path=None if as_json else rows_path) as reporter:
        comparison = ComparisonRounds(
            cases,
            seconds,
            reporter.begin,
            reporter.add,
            is_audited=audit,
            messages=messages,
            peer_messages=peer_messages,
        )
        loop.run(comparison.run(brokers))
    if plots is not None:
        for path in draw(reporter.rows, plots):
            print_note(f"wrote {path}")


def queues(
    counts: Annotated[str, typer.Option(help="Numbers of queues, comma-separated.")] = "1000,10000,100000",
    peers: Annotated[
        str | None, typer.Option(help=f"Other brokers, comma-separated: {', '.join(_QUEUE_PEERS)}.")
    ] = None,
    users: Annotated[bool, typer.Option(help="Also measure raftq with users, who create the queues.")] = True,
    time_limit: Annotated[
        float, typer.Option(**DURATION, help="How long a broker may take to create one count.")
    ] = 3600.0,
    seconds: Annotated[float, typer.Option(**DURATION, help="How long each timed measurement runs.")] = 5.0,
    shards: Annotated[
        int, typer.Option(min=0, max=8, help="Also measure how this many registry shards share the lookups.")
    ] = 0,
    install: Install = False,
    as_json: JsonOption = False,
) -> None:
    """Measure what many queues cost: creates, memory, idle CPU, look-ups, listing and a restart.

    Each count gets three fresh local nodes. One queue is kept busy, and its p99 is measured alone
    and while the others are created. If a broker refuses a count or runs out of time or memory,
    the result says how many queues it reached. Use an idle machine.

    ```
    raftq bench queues
    raftq bench queues --counts 100,1000 --no-users --shards 4 --json
    raftq bench queues --peers rabbitmq-new,nats-new --time-limit 2m
    ```
    """
    plan = many_queues.QueueCountPlan(_counts(counts), time_limit, seconds)
    check_length(seconds)
    if time_limit < seconds:
        raise typer.BadParameter("--time-limit is at least --seconds")
    names = choose(peers.split(",") if peers else (), _QUEUE_PEERS, "--peers: unknown value")
    chosen = [PEERS[name] for name in dict.fromkeys(names)]
    provide(chosen, install=install, announce=print_note)
    for module in (name for broker in chosen for name in broker.libraries):
        library(module)
    runs: list[tuple[type[Driver], bool]] = [(Raftq, False)]
    if users:
        runs.append((Raftq, True))
    runs += [(broker, False) for broker in chosen]
    with reporting(len(runs) * len(plan.counts) + bool(shards), as_json=as_json) as reporter:
        for broker, has_users in runs:
            for row in many_queues.rows(broker, plan, reporter.begin, users=has_users):
                reporter.add(row)
        if shards:
            reporter.begin(f"{shards} shards")
            reporter.add(loop.run(sharded.measure_shards(shards, plan.counts[-1])))


def _rounds_by_case(workloads: str, default: int) -> dict[str, int]:
    """Parse --workloads into the number of rounds of each case, in the order in which the cases run.

    Raises: typer.BadParameter.
    """
    wanted = {}
    for word in workloads.split(","):
        text, colon, count = word.strip().partition(":")
        (name,) = choose([text], CASES, "--workloads: unknown value")
        if colon and not re.fullmatch("[1-9][0-9]{0,2}|1000", count):
            raise typer.BadParameter(f"--workloads: rounds must be 1 to 1000, as in {name}:3")
        wanted[name] = int(count or default)
    return {name: wanted[name] for name in CASES if name in wanted}


def _counts(text: str) -> list[int]:
    """Parse --counts into an ascending list of numbers of queues.

    Raises: typer.BadParameter.
    """
    low, high = many_queues.COUNT_MIN, many_queues.COUNT_MAX
    with suppress(ValueError):
        counts = sorted({int(word) for word in text.split(",")})
        if low <= counts[0] and counts[-1] <= high:
            return counts
    raise typer.BadParameter(f"--counts takes numbers from {low} to {high}, like 1000,10000")


def _check_output(chosen: list[type[Driver]], plots: Path | None) -> None:
    """Fail now, not after minutes, if a library or the directory for plots is missing."""
    for module in ("hdrh.histogram", *(name for broker in chosen for name in broker.libraries)):
        library(module)
    if plots is not None:
        library("matplotlib.figure")
        plots.mkdir(parents=True, exist_ok=True)


class Workload(StrEnum):
    """The measurements that `--only` selects."""

    SQS = application_costs.SQS_CASE
    TRANSACTIONS = application_costs.TRANSACTIONS_CASE
    EVENTS = application_costs.EVENT_SAVES_CASE


_MEASURE: Final = {
    Workload.SQS: application_costs.measure_sqs,
    Workload.TRANSACTIONS: application_costs.measure_transactions,
    Workload.EVENTS: application_costs.measure_event_saves,
}


def applications(
    messages: Annotated[int, typer.Option(min=64, max=1_000_000, help="Messages in each turn.")] = 2_560,
    rounds: Annotated[int, typer.Option(min=1, max=1_000, help="Rounds of each workload.")] = 5,
    only: Annotated[list[Workload] | None, typer.Option(help="Run only this workload. Repeat for more.")] = None,
    peers: Annotated[bool, typer.Option(help="Also measure ElasticMQ and SQLite.")] = True,
    install: Annotated[bool, typer.Option(help="Fetch ElasticMQ with Maven if it is missing.")] = False,
    as_json: JsonOption = False,
) -> None:
    """Measure the CPU of a message through SQS, in a transaction, and in an event store.

    sqs-singles: single requests of 16 senders and 16 workers, beside ElasticMQ, which needs Java.
    transactions: a transaction for each message from 64 tasks, beside a plain send and ack.
    event-saves: saves of the eventsourcing library from 16 threads, beside its SQLite module.

    Three local nodes are started. Each workload takes turns with what it is compared with, and
    each turn checks its result. What is not installed is reported as not measured.

        raftq bench applications --install
        raftq bench applications --only transactions --rounds 3 --json
    """
    chosen = [workload for workload in Workload if not only or workload in only]
    if install and peers and Workload.SQS in chosen:
        provide([ElasticMQ], install=True, announce=print_note)
    pairs = [workload for workload in chosen if peers or workload is Workload.TRANSACTIONS]
    with reporting((len(chosen) + len(pairs)) * rounds, as_json=as_json) as reporter:
        plan = ApplicationBenchPlan(
            messages=messages, rounds=rounds, has_peers=peers, begin=reporter.begin, add=reporter.add
        )
        loop.run(_measure(chosen, plan))


async def _measure(workloads: list[Workload], plan: ApplicationBenchPlan) -> None:
    plan.begin("starting the nodes")
    with tempfile.TemporaryDirectory(prefix="raftq-applications-") as directory:
        async with cluster(Raftq()) as nodes:
            await nodes.until_balanced()
            for workload in workloads:
                await _MEASURE[workload](nodes, Path(directory), plan)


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
