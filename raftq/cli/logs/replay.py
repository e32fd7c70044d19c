"""`raftq replay`: publish a recorded log to a cluster from Spark executors."""

from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from raftq.base.text.quantities import counted
from raftq.cli.framework import spark_jobs
from raftq.cli.framework.output import print_error, print_json, print_note, print_text
from raftq.cli.framework.progress_bars import ProgressBar
from raftq.cli.framework.shared_options import FILE, AllowOpenOption, JsonOption, TimeoutOption, choice
from raftq.cli.framework.tables import print_table
from raftq.client.client import DEFAULT_TIMEOUT
from raftq.client.transport.url import parse_url
from raftq.errors import InvalidArgument, NotInstalled

if TYPE_CHECKING:
    from raftq.spark.pipeline.consumers.consumer_slots import Amounts
    from raftq.spark.pipeline.replay_report import ConsumerFigures, ReplayReport

Timing = Annotated[
    str,
    typer.Option(
        **choice(("log-time", "timestamp")),
        help="Pace by when the source appended each message, or by the producer's timestamp.",
    ),
]
Tasks = Annotated[int | None, typer.Option(min=1, help="Most Spark tasks. Default: one for each executor core.")]
Consumers = Annotated[
    list[str] | None,
    typer.Option(
        metavar="[NAME=]N",
        help="Also play the recorded consumers, with N slots for each subscription, and compare the waits. "
        "2x is twice the recorded slots. NAME is a QUEUE or QUEUE~SUBSCRIPTION; may be repeated.",
    ),
]
RecordedConsumers = Annotated[
    list[str] | None,
    typer.Option(
        metavar="[NAME=]N",
        help="With --consumers: the slots that each subscription had in the recording. Default: an estimate.",
    ),
]
Backlog = Annotated[
    bool,
    typer.Option(
        "--backlog",
        help="With --consumers and --since: also replay the earlier messages that waited or became due in the span.",
    ),
]
KeysInTurn = Annotated[
    bool | None,
    typer.Option(
        "--keys-in-turn/--keys-in-parallel",
        help="With --consumers: take a key's messages one at a time, as a worker does. Default: as recorded.",
    ),
]
Prefix = Annotated[str, typer.Option(help="Put this before each queue's name. {run} in it stands for a new random id.")]
IntoSource = Annotated[
    bool,
    typer.Option(
        "--into-source", help="Also publish to the queues that SOURCE was recorded from, which repeats their messages."
    ),
]
Plot = Annotated[Path | None, typer.Option(**FILE, help="Plot the measurements to a .png, .svg or .pdf file.")]


def replay(
    source: Annotated[list[str], typer.Argument(metavar="SOURCE...", help=spark_jobs.SOURCE_HELP)],
    to: Annotated[str, typer.Option(metavar="URL", help="The cluster to publish to.")],
    speed: Annotated[str, typer.Option(metavar="FACTOR|max", help="1 is the recorded pace; max does not wait.")] = "1",
    consumers: Consumers = None,
    recorded_consumers: RecordedConsumers = None,
    backlog: Backlog = False,
    keys_in_turn: KeysInTurn = None,
    queues: spark_jobs.QueuesOption = None,
    since: spark_jobs.SinceOption = None,
    until: spark_jobs.UntilOption = None,
    prefix: Prefix = "",
    backup: spark_jobs.BackupOption = None,
    timing: Timing = "log-time",
    verify: Annotated[bool, typer.Option(help="Read the target back and compare.")] = True,
    allow_gaps: spark_jobs.AllowGapsOption = False,
    allow_open: AllowOpenOption = False,
    into_source: IntoSource = False,
    plot: Plot = None,
    tasks: Tasks = None,
    master: spark_jobs.MasterOption = spark_jobs.DEFAULT_MASTER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT,
    as_json: JsonOption = False,
) -> None:
    """Replay a recorded log against a cluster, measure it, and verify the result.

    Missing queues are created. Keys, headers, timestamps, priorities, due times, order per key and
    relative timing are kept. Exit status 1 if the target does not have the source's messages, or its
    consumers cannot get them. Needs the extra `spark`.

    With --consumers, each message is also handled for as long as in the recording, and fails where it did.
    --speed scales only the arrivals. The source must be a log: an export or a backup has no deliveries.

    ```
    raftq replay raftq-data --to raftq://staging:7400 --speed 10
    raftq replay raftq-data --to raftq://staging:7400 --speed 10 --consumers 40
    raftq replay raftq-data --to raftq://staging:7400 --consumers mail=8 --consumers video=2x
    raftq replay /archives/raftq --to raftq://staging:7400 --since 2030-12-23 --until 2030-12-24
    raftq replay history --to raftq://staging:7400 --speed max --plot replay.png
    raftq replay raftq://broker:7400 --to raftq://broker:7400 --queue orders --prefix copy-
    ```
    """
    if plot is not None:
        _check_plot(plot)
    with spark_jobs.spark_errors(), ProgressBar() as progress:
        from raftq.spark import cluster_connection  # noqa: PLC0415
        from raftq.spark.pipeline import replay as pipeline  # noqa: PLC0415

        slots, recorded_slots = _checked_slots(to, speed, consumers, recorded_consumers)
        report = pipeline.replay(
            spark_jobs.read_source(source, timeout, backup=backup),
            cluster_connection.Connection.resolve(to, timeout=timeout),
            speed=speed,
            consumers=slots,
            recorded_consumers=recorded_slots,
            backlog=backlog,
            keys_in_turn=keys_in_turn,
            queues=queues or (),
            since=since,
            until=until,
            prefix=prefix,
            timing=timing,
            verify=verify,
            allow_gaps=allow_gaps,
            allow_open=allow_open,
            into_source=into_source,
            tasks=tasks,
            master=master,
            progress=spark_jobs.steps(progress),
        )
    _conclude(report, since, plot, as_json=as_json)


def _conclude(report: "ReplayReport", since: str | None, plot: Path | None, *, as_json: bool) -> None:
    """Show the report, and exit with 1 if the target differs."""
    if as_json:
        print_json(report.to_map())
    else:
        _show(report, since)
    if plot is not None:
        from raftq.spark.pipeline.replay_plots import plot_replay  # noqa: PLC0415

        plot_replay(report, plot)
    if report.mismatches:
        print_error("ReplayMismatch", "; ".join(report.mismatches[:10]))
        raise typer.Exit(1)


def _checked_slots(
    to: str, speed: str, consumers: list[str] | None, recorded_consumers: list[str] | None
) -> "tuple[Amounts | None, Amounts | None]":
    """Check the options, and parse --consumers and --recorded-consumers into numbers of concurrent handlers.

    Raises: typer.BadParameter for a wrong value of any of these options.
    """
    from raftq.spark.pipeline import replay as pipeline  # noqa: PLC0415
    from raftq.spark.pipeline.consumers.consumer_slots import amounts_of_flags  # noqa: PLC0415
    from raftq.spark.replay_names import refuse_placeholder  # noqa: PLC0415

    slots = amounts_of_flags(consumers or ())
    recorded_slots = amounts_of_flags(recorded_consumers or ())
    try:
        refuse_placeholder(to)
        pipeline.parse_speed(speed)
        pipeline.check_consumers(slots, recorded_slots)
        parse_url(to)
    except InvalidArgument as error:
        raise typer.BadParameter(str(error)) from error
    return slots, recorded_slots


def _check_plot(path: Path) -> None:
    """Fail before the replay instead of after it."""
    if path.suffix.lower() not in {".png", ".svg", ".pdf"}:
        raise typer.BadParameter("--plot must end in .png, .svg or .pdf")
    if find_spec("matplotlib") is None:
        raise NotInstalled('--plot needs matplotlib: pip install ".[spark]" in a checkout')
    path.parent.mkdir(parents=True, exist_ok=True)


def _show(report: "ReplayReport", since: str | None) -> None:
    def percentiles(found: dict[str, float] | None) -> str:
        shown = [f"{name} {value:,.1f}" for name, value in (found or {}).items()]
        return "  ".join(shown).replace("p999", "p99.9") or "-"

    rows = [
        (f"queue {name}", f"{counted(count, 'message', grouped=True)}{' (created)' * (name in report.created)}")
        for name, count in report.queues.items()
    ]
    rate = f"{report.messages_per_second:,.0f} messages/s, {report.megabytes_per_second:,.1f} MB/s"
    rows += [
        ("replayed", f"{counted(report.messages, 'message', grouped=True)} in {report.seconds:,.2f} s"),
        ("throughput", rate),
        ("latency (ms)", percentiles(report.latency_ms)),
        ("behind schedule (ms)", percentiles(report.lag_ms)),
    ]
    if report.skipped:
        where = "no longer in the source" if since is None else "before --since, or missing"
        rows.append(("skipped", f"{counted(report.skipped, 'message was', 'messages were', grouped=True)} {where}"))
    if report.resumed:
        rows.append(
            ("not measured", f"{counted(report.resumed, 'message', grouped=True)} of task attempts that failed")
        )
    verdicts = {
        True: "yes, the target holds what the source held, and consumers can get it",
        False: "NO",
        None: "not checked",
    }
    print_table(("", ""), [*rows, ("verified", verdicts[report.verified])])
    if report.subscriptions:
        _show_subscriptions(report)
    for note in report.notes:
        print_note(note)


def _show_subscriptions(report: "ReplayReport") -> None:
    def cells(figures: "ConsumerFigures") -> list[object]:
        waits = figures.wait_seconds
        shown = [f"{waits[name]:,.3f}" if waits else None for name in ("p50", "p99", "max")]
        return [figures.slots, figures.attempts, figures.dead, *shown, figures.backlog_max]

    for subscription in report.subscriptions:
        print_text("")
        print_text(f"queue {subscription.queue}, subscription {subscription.subscription}")
        print_table(
            ("", "slots", "attempts", "dead", "wait p50 (s)", "p99", "max", "largest backlog"),
            [["recorded", *cells(subscription.recorded)], ["replayed", *cells(subscription.replayed)]],
        )
        if subscription.left_waiting and (waits := subscription.replayed_all_wait_seconds):
            print_text(
                f"{counted(subscription.left_waiting, 'message was', 'messages were', grouped=True)} still waiting at "
                "the end of the recording. "
                f"With those, the replayed waits were {waits['p50']:,.3f} s (p50), "
                f"{waits['p99']:,.3f} s (p99) and {waits['max']:,.3f} s (max)."
            )
        if subscription.keys_in_turn:
            print_text("The slots took the messages of each key in turn.")
        if subscription.assumed:
            print_text(
                f"{counted(subscription.assumed, 'attempt has', 'attempts have', grouped=True)} no recorded handling "
                "time, and took the mean."
            )
        if subscription.estimate_is_doubtful:
            print_text("These waits rest on a doubtful estimate of the handling times.")
    estimates = "the recorded slots, and the time in a prefetch buffer, are estimates"
    if report.recorded_consumers is not None:
        estimates = "the recorded time in a prefetch buffer is an estimate"
    print_note(f"a wait lasts until a handler has the message, so it includes prefetching; {estimates}")
