"""`raftq bench load`: runs a workload of the user's choice."""

import secrets
import tempfile
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Annotated, Any, Final

import typer

from raftq.base.text.rates import parse_rate
from raftq.bench.load import charts
from raftq.bench.load.find_rate import FoundRate, RateGoal, find_rate
from raftq.bench.load.keys import KEY_CHOICES
from raftq.bench.load.protocol import Target
from raftq.bench.load.rate_search import TRIAL_SECONDS_MIN
from raftq.bench.load.report import Report
from raftq.bench.load.workload import UNLIMITED_RATE, Workload
from raftq.bench.load.workload_file import read_workload
from raftq.cli.bench import load_output, rate_output
from raftq.cli.bench.load_generators import Master, load_runner
from raftq.cli.bench.load_interrupts import run_to_cleanup
from raftq.cli.bench.reporter import interrupt_on_sigterm
from raftq.cli.framework.declared import optional, takes
from raftq.cli.framework.options import (
    DIRECTORY,
    DURATION,
    FILE,
    SIZE,
    JsonOption,
    OptionalUrlOption,
    TimeoutOption,
    choice,
)
from raftq.cli.queues import queue_options
from raftq.client.client import DEFAULT_TIMEOUT
from raftq.embedded.launcher.processes import Processes
from raftq.errors import InvalidArgument

_GENERATORS_MAX: Final = 256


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
    for name, flag in queue_options.CREATE_FLAGS.items()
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
    message was lost.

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
        charts.prepare(plots)

    async def measure() -> Report:
        async with _cluster(url, timeout, secure=secure) as target:
            printer = load_output.SecondPrinter(as_json=as_json)
            return await run_load(workload, target, on_second=printer)

    async def search(goal: RateGoal) -> FoundRate:
        async with _cluster(url, timeout, secure=secure) as target:
            rate_output.print_goal(goal, as_json=as_json)
            printer = partial(rate_output.print_trial, as_json=as_json)
            return await find_rate(goal, target, run_load, printer)

    load_output.print_cluster(url, as_json=as_json)
    with interrupt_on_sigterm(), load_runner(workload, master, generators) as run_load:
        result = run_to_cleanup(measure()) if goal is None else run_to_cleanup(search(goal))
    if isinstance(result, FoundRate):
        rate_output.print_found(result, url, as_json=as_json)
        report = result.report
    else:
        load_output.print_report(result, url, as_json=as_json)
        report = result
    if plots is not None:
        load_output.print_charts(charts.draw(report, plots), as_json=as_json)
    load_output.fail_on_loss(report)
    if isinstance(result, FoundRate):
        rate_output.fail_without_rate(result)


def _plan(
    options: dict[str, Any], file: Path | None, *, seeks_rate: bool, p99: float | None
) -> tuple[Workload, RateGoal | None]:
    """Return the workload, and the goal if its rate is to be found. Raises: InvalidArgument."""
    fields = {name: options[name] for name in _WORKLOAD_FLAGS if options[name] is not None}
    if "rate" in fields:
        rate = float(parse_rate(fields["rate"], "--rate"))
        fields["rate"] = None if rate == UNLIMITED_RATE else rate
    fields["queue_options"] = queue_options.given({name: options[name] for name in _QUEUE_FLAGS})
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
