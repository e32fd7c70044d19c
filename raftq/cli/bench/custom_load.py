"""`raftq bench load`: runs a workload of the user's choice, and prints its progress and its report.

The generators run on this machine, or on Spark executors. With `--find-rate`, the command prints each trial and the
rate that it has found. It deletes its queues, however often it is interrupted.
"""

import asyncio
import secrets
import signal
import tempfile
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager
from functools import partial
from pathlib import Path
from typing import Annotated, Any, Final, TypeVar

import typer

from raftq.base.env import loop
from raftq.base.env.signals import stop_on_signal
from raftq.base.text.quantities import counted
from raftq.base.text.rates import parse_rate
from raftq.bench.load import load_report
from raftq.bench.load.coordinator import run_load
from raftq.bench.load.generator_protocol import Target
from raftq.bench.load.load_report import BacklogDrain, Report, Second
from raftq.bench.load.rate_search import TRIAL_SECONDS_MIN, FoundRate, RateGoal, Trial, find_rate, p99_ms
from raftq.bench.load.workload import KEY_CHOICES, UNLIMITED_RATE, Workload
from raftq.bench.load.workload_file import read_workload
from raftq.bench.result_rows import PERCENTILES, Histogram
from raftq.cli.bench.reporter import interrupt_on_sigterm
from raftq.cli.framework.declaration import optional, takes
from raftq.cli.framework.output import print_json, print_note, print_text
from raftq.cli.framework.shared_options import (
    DIRECTORY,
    DURATION,
    FILE,
    SIZE,
    JsonOption,
    OptionalUrlOption,
    TimeoutOption,
    choice,
)
from raftq.cli.framework.spark_jobs import spark_errors
from raftq.cli.queues import option_flags
from raftq.client.client import DEFAULT_TIMEOUT
from raftq.client.transport.url import parse_url
from raftq.embedded.launcher.processes import Processes
from raftq.errors import InvalidArgument, RaftqError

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

Result = TypeVar("Result")

_SECOND_LINE: Final = "{:>6}  {:<7} {:>10} {:>10} {:>10} {:>11} {:>15}"
_SECOND_HEADINGS: Final = (*("second", "phase", "sent/s", "received/s", "backlog"), *("ack p99 ms", "receive p99 ms"))
_LATENCY_LINE: Final = "{:<20}" + " {:>9}" * len(PERCENTILES)

_LINE: Final = "{:>10} {:>10} {:>10} {:>9} {:>13} {:>10}  {}"
_HEADINGS: Final = "rate", "sent/s", "received/s", "p99 ms", "busiest node", "generator", "result"

_GENERATORS_MAX: Final = 256


@contextmanager
def load_runner(
    workload: Workload, master: str | None, generators: int | None
) -> Iterator[Callable[..., Awaitable[Report]]]:
    """`run_load` with its generators chosen. Enter it outside the event loop, because Spark blocks."""
    if master is None:
        yield partial(run_load, generators=generators)
        return
    with spark_errors():
        from raftq.bench.load.spark_generators import spark_executors  # noqa: PLC0415

        print_note("Starting Spark, and waiting for its executors")
        with spark_executors(master) as executors:
            clients = workload.all_producers + workload.all_consumers
            reserved = executors.reserve(generators and min(generators, clients))
            yield partial(executors.run_load, generators=reserved)


def run_to_cleanup(work: Coroutine[Any, Any, Result]) -> Result:
    """Run `work`. Only the first Ctrl-C cancels it. Raises: KeyboardInterrupt, once it has ended."""
    try:
        return loop.run(_cancel_once(work))
    except asyncio.CancelledError:
        raise KeyboardInterrupt from None


async def _cancel_once(work: Coroutine[Any, Any, Result]) -> Result:
    task = asyncio.create_task(work)
    is_interrupted = False

    def interrupt() -> None:
        nonlocal is_interrupted
        if is_interrupted:
            print_note("Still deleting the load's queues. That gives up after --timeout.")
        else:
            is_interrupted = True
            task.cancel()

    with stop_on_signal(interrupt, seconds=None, numbers=[signal.SIGINT]):
        return await task


def printer(*, as_json: bool) -> Callable[[str], None]:
    """With --json, standard output has only the report."""
    return print_note if as_json else print_text


def _public_url(url: str | None) -> str | None:
    return None if url is None else parse_url(url).public_url


def print_cluster(url: str | None, *, as_json: bool) -> None:
    local = "three temporary local nodes; for your cluster, give --url or set RAFTQ_URL"
    printer(as_json=as_json)(f"Measuring {_public_url(url) or local}")


class SecondPrinter:
    """Prints a line for each second, below a line of headings."""

    def __init__(self, *, as_json: bool) -> None:
        self._print = printer(as_json=as_json)
        self._has_headings = False

    def __call__(self, second: Second) -> None:
        if not self._has_headings:
            self._has_headings = True
            self._print(_SECOND_LINE.format(*_SECOND_HEADINGS))
        line = _SECOND_LINE.format(
            f"{second.second:.1f}",
            second.phase,
            f"{second.sent / second.seconds:,.0f}",
            f"{second.received / second.seconds:,.0f}",
            f"{second.backlog:,}",
            milliseconds(second.acknowledge_p99_ms),
            milliseconds(second.receive_p99_ms),
        )
        self._print(line + (f"  {second.failed:,} failed" if second.failed else ""))


def print_report(report: Report, url: str | None, *, as_json: bool) -> None:
    if as_json:
        print_json(report_row(report, url))
        return
    print_figures(report)
    for line in _conclusions(report):
        print_text(line)


def report_row(report: Report, url: str | None) -> dict[str, Any]:
    return {"url": _public_url(url), "local": url is None} | report.row()


def print_figures(report: Report) -> None:
    for line in ("", *_counts(report), "", *_latencies(report)):
        print_text(line)


def print_charts(paths: Sequence[Path], *, as_json: bool) -> None:
    for path in paths:
        printer(as_json=as_json)(f"wrote {path}")


def fail_on_loss(report: Report) -> None:
    """Fail the command if an acknowledged message was lost. Raises: RaftqError."""
    if not report.lost:
        return
    acks = report.workload.queue_options.get("acks", "quorum")
    lost = counted(report.lost, "acknowledged message was", "acknowledged messages were", grouped=True)
    hint = "" if acks == "quorum" else f"; --acks {acks} can cause that"
    raise RaftqError(f"{lost} lost{hint}")


def milliseconds(value: float | None) -> str:
    return "-" if value is None else f"{value:,.1f}"


def _counts(report: Report) -> Iterator[str]:
    flows = {"sent": (report.sent, report.sent_per_second), "received": (report.received, report.received_per_second)}
    for name, (messages, rate) in flows.items():
        megabytes = rate * report.workload.message_size / 1e6
        speed = f"  {rate:,.0f} per second, {megabytes:,.1f} MB/s" if rate else ""
        yield f"{name:<10} {messages:>12,}{speed}"
    for name in "lost", "duplicated", "reordered":
        yield f"{name:<10} {getattr(report, name):>12,}"


def _latencies(report: Report) -> Iterator[str]:
    histograms = {"to acknowledgement": report.acknowledge, "to receive": report.receive}
    shown = {name: histogram for name, histogram in histograms.items() if histogram.count}
    if shown:
        yield _LATENCY_LINE.format("latency, ms", "p50", "p90", "p99", "p99.9", "max")
        yield from (_latency_line(name, histogram) for name, histogram in shown.items())
        yield ""


def _latency_line(name: str, histogram: Histogram) -> str:
    values = (milliseconds(histogram.percentile_ms(at)) for at in PERCENTILES.values())
    return _LATENCY_LINE.format(name, *values)


def _drain_line(drain: BacklogDrain) -> str:
    backlog = f"The backlog of {counted(drain.backlog, 'message', grouped=True)}"
    speed = f"{drain.received_per_second:,.0f} received per second"
    if drain.has_caught_up:
        return f"{backlog} was drained in {drain.seconds:,.1f} s, at {speed}."
    return f"{backlog} was not drained: it stopped shrinking, and was given up after {drain.seconds:,.1f} s at {speed}."


def _handling_lines(report: Report) -> Iterator[str]:
    consumers_max, key_max = report.workload.consumers_rate_max, report.workload.hottest_key_rate_max
    if consumers_max is not None:
        yield (
            f"The consumers were busy {report.handling_share:.0%} of the time. "
            f"They have time for a rate of {consumers_max:,.1f} per second."
        )
    if key_max is not None:
        yield f"The hottest key allows a rate of {key_max:,.1f} per second, however many consumers there are."


def _conclusions(report: Report) -> Iterator[str]:
    workload = report.workload
    if report.kept_up and workload.rate is not None:
        yield f"The cluster carried the load of {workload.rate:,.10g} per second."
    if not report.producers_kept_up and workload.rate is not None:
        yield (
            f"The load was not carried: {report.sent_per_second:,.0f} of {workload.rate:,.10g} "
            "messages per second were acknowledged in time."
        )
    if report.unsent:
        yield (
            f"Scheduled, but never sent: {report.unsent:,}. They count with their wait until the end, "
            "so the latencies are lower bounds."
        )
    if report.failed:
        yield f"Failed sends: {report.failed:,}. The first failed with {report.failure}"
    if not report.consumers_kept_up and workload.producers:
        yield "The consumers fell behind the producers."
    if report.drain:
        yield _drain_line(report.drain)
    yield from _handling_lines(report)
    if report.unreceived:
        yield f"Still in the queues at the end, and not lost: {report.unreceived:,}."
    if report.discarded:
        causes = " or ".join(workload.discarding_options)
        yield f"Discarded because of the queues' {causes}, and not lost: {report.discarded:,}."
    if report.clock_error_ms:
        yield f"The executors' clocks leave the latency to receive uncertain by up to {report.clock_error_ms:,.10g} ms."
    if report.is_generator_limit:
        yield (
            f"The generator was the limit: it was busy {report.generator_share:.0%} of the time, and ran "
            f"{report.generator_delay_ms:,.1f} ms late at p99. The cluster may do better than this."
        )
        yield "Use more --generators, with a producer or consumer for each, on cores that no node needs."


def _condition(goal: RateGoal) -> str:
    latency = "" if goal.p99 is None else f"a p99 of at most {goal.p99 * 1_000:g} ms and "
    return f"{latency}no growing backlog"


def print_goal(goal: RateGoal, *, as_json: bool) -> None:
    show = printer(as_json=as_json)
    seconds = goal.workload.warm_up + goal.workload.seconds
    show(f"Finding the highest rate with {_condition(goal)}, in trials of {seconds:g} s")
    show(_LINE.format(*_HEADINGS))


def print_trial(trial: Trial, *, as_json: bool) -> None:
    report = trial.report
    busiest = max((node.busy for node in trial.nodes), default=None)
    line = _LINE.format(
        f"{trial.rate:,}",
        f"{report.sent_per_second:,.0f}",
        f"{report.received_per_second:,.0f}",
        milliseconds(p99_ms(report)),
        "-" if busiest is None else f"{busiest:.0%}",
        f"{report.generator_share:.0%}",
        trial.verdict,
    )
    printer(as_json=as_json)(line)


def print_found(found: FoundRate, url: str | None, *, as_json: bool) -> None:
    limit = found.bottleneck
    if as_json:
        search = {
            "rate": found.rate,
            "limited_by": limit.kind if limit else None,
            "limiting_node": limit.node if limit else None,
            "limit": limit.text if limit else None,
            "trials": [trial.row() for trial in found.trials],
        }
        print_json(search | report_row(found.report, url))
        return
    print_figures(found.report)
    if found.rate is not None:
        print_text(f"Highest rate with {_condition(found.goal)}: {found.rate:,} messages per second.")
    if limit is not None:
        print_text(f"Limited by {limit.text}.")


def fail_without_rate(found: FoundRate) -> None:
    """Fail the command if no rate held. Raises: RaftqError."""
    if found.rate is None:
        lowest = found.trials[-1].rate
        raise RaftqError(f"not even {lowest} messages per second had {_condition(found.goal)}")


def _option(kind: Any, text: str, **settings: Any) -> Any:
    return optional(kind, "Workload", text, **settings)


_WORKLOAD_FLAGS: Final = {
    "message_size": _option(int, "Bytes in each body, at least 16. Default: 1KiB.", **SIZE),
    "rate": _option(
        str,
        "Messages per second of all producers together, or like 600/m. Default, or 10000000: as many as possible.",
        metavar="RATE",
    ),
    "producers": _option(int, "Producers for each queue. Default: 1."),
    "consumers": _option(int, "Consumers for each subscription. 0 only sends. Default: 1."),
    "queues": _option(int, "Number of queues. Default: 1."),
    "partitions": _option(int, "Partitions of each queue. Default: 1."),
    "subscriptions": _option(int, "Subscriptions of each queue. Default: 1."),
    "keys": _option(int, "Give the messages this many different keys. Default: none."),
    "key_choice": _option(
        str,
        "How keys are chosen. With zipf, the nth key is 1/n as frequent as the first. Default: round-robin.",
        **choice(KEY_CHOICES),
    ),
    "backlog": _option(
        int, "Messages to store after the warm-up, while the consumers pause. Their whole drain is measured."
    ),
    "in_flight": _option(int, "Most unacknowledged messages of a producer. 1 waits for each. Default: 1000."),
    "batch": _option(int, "Messages in each call of a producer. Default: 1."),
    "prefetch": _option(int, "Most unacknowledged messages of a consumer. Default: automatic."),
    "handling_time": _option(
        float, "How long a consumer spends on each message, one at a time, like 20ms. Default: 0.", **DURATION
    ),
    "random_share": _option(
        float, "The part of each body that is random; the rest is zeros. Default: 1.", metavar="SHARE"
    ),
    "warm_up": _option(float, "Run the load this long before measuring.", **DURATION),
    "seconds": _option(
        float, "How long to measure, unless a backlog's drain decides that. Default: 10 seconds.", **DURATION
    ),
}
_QUEUE_FLAGS: Final = {
    name: flag
    for name, flag in option_flags.CREATE_FLAGS.items()
    if name not in {"exist_ok", "partitions", "dead_letter_queue", "colocate_with", "protected"}
}
Generators = Annotated[
    int | None,
    typer.Option(
        min=1,
        max=_GENERATORS_MAX,
        help="Processes that share the producers and consumers. Default: half of the cores, from 2 to 8.",
    ),
]
Plots = Annotated[
    Path | None, typer.Option(**DIRECTORY, help="Write charts to this directory. Needs the extra `bench`.")
]
Secure = Annotated[bool, typer.Option("--secure", help="Start the temporary nodes with TLS and users.")]
WorkloadFile = Annotated[
    Path | None,
    typer.Option(
        "--workload",
        **FILE,
        help="A workload file of the OpenMessaging Benchmark, which options override. Needs the extra `bench`.",
    ),
]
FindRate = Annotated[
    bool,
    typer.Option(
        "--find-rate",
        help="Find the highest rate with no growing backlog, and what limits it. "
        "Each trial lasts --seconds, and the first has --rate, or 1000.",
    ),
]
P99 = Annotated[
    float | None, typer.Option("--p99", **DURATION, help="With --find-rate: the latency to hold, like 20ms.")
]


@takes(_WORKLOAD_FLAGS | _QUEUE_FLAGS)
def load(
    url: OptionalUrlOption = None,
    timeout: TimeoutOption = DEFAULT_TIMEOUT,
    workload_file: WorkloadFile = None,
    seeks_rate: FindRate = False,
    p99: P99 = None,
    secure: Secure = False,
    generators: Generators = None,
    master: Master = None,
    plots: Plots = None,
    as_json: JsonOption = False,
    **options: Any,
) -> None:
    """Run a load of your choice, and report its rates, its latencies and any lost message.

    It creates queues of its own, with the options of `raftq queue create`, and deletes them at the
    end. Latencies count from the time for which a message was scheduled. The exit status is 1 if a
    message was lost, or if the load did not keep up with --rate.

        raftq bench load --message-size 1KiB --rate 20000 --producers 50 --consumers 10 --partitions 6 --seconds 60
        raftq bench load --url raftq://10.0.0.1:7400 --rate 5000 --keys 1000 --ordering key --json
        raftq bench load --backlog 1000000 --producers 0 --consumers 4 --plots charts
        raftq bench load --rate 200 --consumers 8 --handling-time 20ms --ordering key --keys 1000 --key-choice zipf
        raftq bench load --find-rate --p99 20ms --producers 50 --consumers 10 --partitions 6
        raftq bench load --workload workload.yaml --rate 5000 --seconds 60
        raftq bench load --url raftq://10.0.0.1:7400 --producers 200 --master spark://10.0.0.9:7077
    """
    if secure and url:
        raise typer.BadParameter("--secure starts temporary nodes; leave out --url and RAFTQ_URL")
    try:
        workload, goal = _plan(options, workload_file, seeks_rate=seeks_rate, p99=p99)
    except InvalidArgument as error:
        raise typer.BadParameter(str(error)) from error
    if plots is not None:
        load_report.prepare_charts(plots)

    async def measure() -> Report:
        async with _cluster(url, timeout, secure=secure) as target:
            printer = SecondPrinter(as_json=as_json)
            return await run_load(workload, target, on_second=printer)

    async def search(goal: RateGoal) -> FoundRate:
        async with _cluster(url, timeout, secure=secure) as target:
            print_goal(goal, as_json=as_json)
            printer = partial(print_trial, as_json=as_json)
            return await find_rate(goal, target, run_load, printer)

    print_cluster(url, as_json=as_json)
    with interrupt_on_sigterm(), load_runner(workload, master, generators) as run_load:
        result = run_to_cleanup(measure()) if goal is None else run_to_cleanup(search(goal))
    if isinstance(result, FoundRate):
        print_found(result, url, as_json=as_json)
        report = result.report
    else:
        print_report(result, url, as_json=as_json)
        report = result
    if plots is not None:
        print_charts(load_report.draw_charts(report, plots), as_json=as_json)
    fail_on_loss(report)
    if isinstance(result, FoundRate):
        fail_without_rate(result)
    elif workload.rate is not None and not (report.producers_kept_up and report.consumers_kept_up):
        raise RaftqError("the load did not keep up with --rate")


def _plan(
    options: dict[str, Any], file: Path | None, *, seeks_rate: bool, p99: float | None
) -> tuple[Workload, RateGoal | None]:
    """Return the workload, and the goal if its rate is to be found. Raises: InvalidArgument."""
    fields = {name: options[name] for name in _WORKLOAD_FLAGS if options[name] is not None}
    if "rate" in fields:
        rate = float(parse_rate(fields["rate"], "--rate"))
        fields["rate"] = None if rate == UNLIMITED_RATE else rate
    fields["queue_options"] = option_flags.given({name: options[name] for name in _QUEUE_FLAGS})
    if file is not None:
        fields, seeks_rate = read_workload(file, fields, seeks_rate=seeks_rate)
    if seeks_rate:
        fields.setdefault("warm_up", TRIAL_SECONDS_MIN)
        goal = RateGoal(Workload(**fields), p99)
        return goal.workload, goal
    if p99 is not None:
        raise InvalidArgument("--p99 needs --find-rate")
    return Workload(**fields), None


@asynccontextmanager
async def _cluster(url: str | None, timeout: float, *, secure: bool) -> AsyncIterator[Target]:  # noqa: ASYNC109 - it is the clients'.
    """The cluster at `url`, or else three temporary nodes."""
    if url is not None:
        yield Target(url, timeout)
        return
    with tempfile.TemporaryDirectory(prefix="raftq-load-") as data:
        password = secrets.token_hex() if secure else None
        nodes = Processes(data=data, tls=secure, admin_password=password)
        try:
            await nodes.start()
            yield Target(nodes.url, timeout, {"tls_ca": nodes.tls_ca})
        finally:
            nodes.kill_all()
