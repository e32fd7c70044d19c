"""`raftq bench compare` and `queues`: raftq and other brokers, with the same workloads on this machine."""

import re
from contextlib import suppress
from pathlib import Path
from typing import Annotated, Final

import typer

from raftq.base.env import loop
from raftq.bench import many_queues
from raftq.bench import shards as sharded
from raftq.bench.brokers.driver import Driver
from raftq.bench.brokers.nats import Nats
from raftq.bench.brokers.ours import Raftq
from raftq.bench.brokers.rabbitmq import RabbitMQ
from raftq.bench.brokers.registry import PEERS, provide
from raftq.bench.cases import CASES
from raftq.bench.extra import library
from raftq.bench.plots import draw
from raftq.bench.rounds import ComparisonRounds
from raftq.cli.bench.commands import Messages, check_length, choose
from raftq.cli.bench.reporter import reporting
from raftq.cli.framework.options import DIRECTORY, DURATION, FILE, JsonOption
from raftq.cli.framework.output import note_json, print_note

_OUTPUT: Final = Path("-")
_QUEUE_PEERS: Final = [name for name, peer in PEERS.items() if issubclass(peer, (RabbitMQ, Nats))]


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
            reporter.add(loop.run(sharded.measure(shards, plan.counts[-1])))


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
