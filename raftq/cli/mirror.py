"""`raftq mirror`: keeps a continuous copy of a queue on another cluster.

A plain mirror (`raftq.federation.mirrors`) republishes the messages, and places a retention hold on the
source so that uncopied ones are kept. With --standby, `raftq.copies.standby` copies the queue's whole state instead.
"""

import asyncio
import signal
from contextlib import nullcontext, suppress
from dataclasses import asdict
from functools import partial
from typing import TYPE_CHECKING, Annotated, Any, Final, NamedTuple

import typer

from raftq.base.env import loop
from raftq.base.env.service_output import buffer_output
from raftq.base.env.signals import stop_on_signal, survive_hangup
from raftq.base.env.stdio import survive_broken_pipe
from raftq.base.task_groups import race
from raftq.base.text.quantities import counted
from raftq.cli.framework import spark_jobs
from raftq.cli.framework.connect import cluster_logins
from raftq.cli.framework.metrics_port import MetricsOption, serving_metrics
from raftq.cli.framework.output import print_json, print_note, print_result, print_text, print_warning
from raftq.cli.framework.progress_bars import ProgressBar
from raftq.cli.framework.shared_options import (
    DEFAULT_SERVERS,
    AllowOpenOption,
    JsonOption,
    QueueArgument,
    ServerOptions,
)
from raftq.cli.framework.tables import print_table
from raftq.cli.queues.standby_commands import follow
from raftq.errors import InvalidArgument
from raftq.federation.clusters.registry_cache import Registry
from raftq.federation.member_client import ClusterClient
from raftq.federation.mirrors.queue_mirror import Mirror, MirrorStats, unknown_hold
from raftq.federation.mirrors.retention_holds import HoldStatus, list_holds, remove_hold

if TYPE_CHECKING:
    from prometheus_client.registry import Collector

_SHUTDOWN_SECONDS: Final = 10.0
_REPORT_SECONDS: Final = 1.0

_Target = Annotated[str | None, typer.Option(metavar="CLUSTER", help="A URL, or a name in the federation at --url.")]
_Source = Annotated[str | None, typer.Option("--from", metavar="CLUSTER", help="Like --to. Default: --url itself.")]
_TargetQueue = Annotated[str | None, typer.Option(metavar="NAME", help="The name of the copy. Default: QUEUE.")]
_Hold = Annotated[str | None, typer.Option(metavar="NAME", help="With --remove: a hold's name, instead of --to.")]
_Standby = Annotated[bool, typer.Option("--standby", help="Follow acks too, and deliver nothing until promoted.")]
_Resend = Annotated[bool, typer.Option("--resend", help="After a failover, send what the promoted queues never got.")]
_AcceptRelocation = Annotated[
    bool, typer.Option("--accept-relocation", help="With --resend: the old primary was recovered or relocated.")
]
_AcceptDuplicates = Annotated[
    bool, typer.Option("--accept-duplicates", help="With --resend: even if an earlier run may be forgotten.")
]


class _MirrorSide(NamedTuple):
    """How to connect to the source or the target cluster.

    `pinned_id` is the cluster id to expect; "0" accepts any.
    """

    options: dict[str, Any]
    pinned_id: str = "0"

    def client(self) -> ClusterClient:
        client = ClusterClient(**self.options)
        client.pin(self.pinned_id)
        return client


async def _resolve(cluster: str | None, servers: ServerOptions) -> _MirrorSide:
    """Resolve the value of --from or --to: a URL, a name in the federation at --url, or None for --url
    itself.
    """
    if cluster is None or ":" in cluster:
        return _MirrorSide({"url": cluster or servers.url, "timeout": servers.timeout})
    registry = Registry(servers.url, {"timeout": servers.timeout}, cluster_logins())
    async with registry.home:
        record = await registry.registered(cluster)
    registry.check_transport(cluster, record.url)
    options = registry.options_for(cluster, record.url)
    return _MirrorSide({"url": record.url, **{k: v for k, v in options.items() if v is not None}}, record.id)


async def _resolve_if_known(cluster: str | None, servers: ServerOptions) -> _MirrorSide | None:
    """Resolve the value of --to, if there is one. A lost cluster may have left the federation."""
    with suppress(InvalidArgument):
        return await _resolve(cluster, servers) if cluster else None
    return None


def mirror(
    queue: QueueArgument,
    to: _Target = None,
    source: _Source = None,
    target_queue: _TargetQueue = None,
    metrics: MetricsOption = None,
    once: Annotated[bool, typer.Option("--once", help="Stop at the present end.")] = False,
    audit: Annotated[bool, typer.Option("--audit", help="Compare both sides with Spark.")] = False,
    remove: Annotated[bool, typer.Option("--remove", help="End a stopped mirror.")] = False,
    allow_gaps: spark_jobs.AllowGapsOption = False,
    master: spark_jobs.MasterOption = spark_jobs.DEFAULT_MASTER,
    servers: ServerOptions = DEFAULT_SERVERS,
    as_json: JsonOption = False,
    show: Annotated[bool, typer.Option("--list", help="List the source's holds.")] = False,
    hold: _Hold = None,
    standby: _Standby = False,
    resend: _Resend = False,
    accept_relocation: _AcceptRelocation = False,
    accept_duplicates: _AcceptDuplicates = False,
    allow_open: AllowOpenOption = False,
) -> None:
    """Copy a queue to another cluster continuously, exactly once and in order.

    It keeps no local state and continues where it stopped. Meanwhile a hold keeps uncopied messages
    on the source's disk, until you run it with --remove, which works without the target. The copy
    follows the source's options. --audit exits with 1 unless the copy delivers what the source does.

    With --standby, QUEUE can be several names or patterns, separated by commas. The copies get the
    queues' whole state, and serve no client until `raftq queue promote`. The source needs no hold.

    With --resend, the source is the old primary of such promoted queues. They get the messages that
    they lack and that are still to be delivered, each at its time. It ends then, and is safe to repeat.
    It exits with 1 while the old primary has dead letters that they lack.

    ```
    raftq mirror orders --from raftq://east:7400 --to raftq://west:7400
    raftq mirror orders --from east --to west --metrics 127.0.0.1:9400
    raftq mirror orders --from east --to west --audit
    raftq mirror orders --from east --list
    raftq mirror orders --from east --to west --remove
    raftq mirror 'orders*,mails' --from east --to west --standby
    raftq mirror 'orders*,mails' --from east --to west --resend
    ```
    """
    if once + audit + remove + show > 1:
        raise typer.BadParameter("give at most one of --once, --audit, --remove and --list")
    if resend and (standby or once or audit or remove or show or allow_gaps or metrics):
        raise typer.BadParameter(
            "--resend takes only --from, --to, --target-queue, --allow-open and the --accept options"
        )
    if (accept_relocation or accept_duplicates) and not resend:
        raise typer.BadParameter("--accept-relocation and --accept-duplicates need --resend")
    if standby and (audit or remove or show or allow_gaps):
        raise typer.BadParameter(
            "--standby takes no --audit, --remove, --list or --allow-gaps; to end it, stop it and "
            "delete or promote its queues"
        )
    _check_target(to, target_queue, hold, shows=show, removes=remove)
    _prepare_output(is_service=not (once or audit or remove or show or resend))
    origin = loop.run(_resolve(source, servers))
    if show:
        _list(origin, queue, as_json=as_json)
        return
    if remove:
        target = loop.run(_resolve_if_known(to, servers))
        loop.run(_remove(origin, target, queue, target_queue, hold))
        text = f"the source no longer keeps messages of {queue} for this mirror"
        print_result(as_json, text, queue=queue, removed=True)
        return
    sides = [origin, loop.run(_resolve(to, servers))]
    if audit:
        _audit(sides, queue, target_queue, master, as_json=as_json)
    elif resend:
        run = partial(_resend, accept_relocation=accept_relocation, accept_duplicates=accept_duplicates)
        loop.run(run(sides, queue, target_queue, allow_open=allow_open, as_json=as_json))
    elif standby:
        loop.run(_follow(sides, queue, target_queue, metrics, allow_open=allow_open, once=once, as_json=as_json))
    else:
        copy = partial(_copy, allow_gaps=allow_gaps, allow_open=allow_open, once=once, as_json=as_json)
        loop.run(copy(sides, queue, target_queue, metrics))


def _prepare_output(*, is_service: bool) -> None:
    if is_service:
        survive_hangup()
    buffer_output(stdout=is_service)
    survive_broken_pipe()


def _check_target(to: str | None, target_queue: str | None, hold: str | None, *, shows: bool, removes: bool) -> None:
    """Check that the options name a target exactly if the action needs one."""
    if hold is not None and not removes:
        raise typer.BadParameter("--hold needs --remove")
    if shows or hold is not None:
        if to or target_queue:
            raise typer.BadParameter("--list and --hold take no --to or --target-queue")
    elif to is None and not removes:
        raise typer.BadParameter("give --to, the cluster to copy to")


async def _copy(
    sides: list[_MirrorSide],
    queue: str,
    target_queue: str | None,
    metrics: str | None,
    *,
    allow_gaps: bool,
    allow_open: bool,
    once: bool,
    as_json: bool,
) -> None:
    async with sides[0].client() as reader, sides[1].client() as writer:
        job = Mirror(reader, writer, queue, target_queue, allow_gaps=allow_gaps, allow_open=allow_open)
        async with serving_metrics(metrics, _collector(queue, job.stats)) if metrics else nullcontext():
            await _run(job, queue, once=once, as_json=as_json)
        await writer.close(flush=False)  # The next run resumes after what was stored.


async def _follow(
    sides: list[_MirrorSide],
    patterns: str,
    target_queue: str | None,
    metrics: str | None,
    *,
    allow_open: bool,
    once: bool,
    as_json: bool,
) -> None:
    from raftq.copies.standby.mirror_metrics import StandbyCollector  # noqa: PLC0415
    from raftq.copies.standby.standby_mirror import StandbyMirror  # noqa: PLC0415

    async with sides[0].client() as reader, sides[1].client() as writer:
        job = StandbyMirror(reader, writer, patterns, target_queue, allow_open=allow_open)
        async with serving_metrics(metrics, StandbyCollector(job.progress)) if metrics else nullcontext():
            await follow(job, patterns, once=once, as_json=as_json)


async def _resend(
    sides: list[_MirrorSide], patterns: str, target_queue: str | None, *, as_json: bool, **consent: bool
) -> None:
    from raftq.copies.standby.resending import resend  # noqa: PLC0415

    async with sides[0].client() as reader, sides[1].client() as writer:
        results = await resend(reader, writer, patterns, target_queue, **consent)
    if as_json:
        for each in results:
            print_json(asdict(each))
    else:
        rows = [(each.name, each.resent, each.dead, each.left_out) for each in results]
        print_table(("queue", "resent", "dead", "left out"), rows)
    for each in results:
        if each.problem:
            print_warning(f"resending to {each.name} is incomplete: {each.problem}", as_json=as_json)
        for warning in each.warnings:
            print_warning(f"{each.name}: {warning}", as_json=as_json)
        if each.left_out:
            print_warning(
                f"the readers of the log {each.name} lack {counted(each.left_out, 'message')} that the source "
                "has finished or indexed by key; its writers must decide what to write again",
                as_json=as_json,
            )
        if each.dead:
            print_warning(
                f"{each.name} has {counted(each.dead, 'dead letter')} that only the source has; to "
                "go on, redrive or purge them there, and repeat this command",
                as_json=as_json,
            )
    # After a success the runbook deletes the old queues, with their dead letters.
    if any(each.problem or each.dead for each in results):
        raise typer.Exit(1)


def _list(source: _MirrorSide, queue: str, *, as_json: bool) -> None:
    async def fetch() -> list[HoldStatus]:
        async with source.client() as client:
            return await list_holds(client, queue)

    holds = loop.run(fetch())
    if as_json:
        print_json({"queue": queue, "holds": list(map(asdict, holds))})
    elif holds:
        rows = [(each.name, each.target or "(a subscription)", each.messages) for each in holds]
        print_table(("hold", "target", "messages"), rows)
    else:
        print_text(f"{queue} has no holds")


async def _remove(
    source: _MirrorSide, target: _MirrorSide | None, queue: str, target_queue: str | None, hold: str | None
) -> None:
    async with source.client() as reader:
        if target is not None:
            # Not connected up front, because it may be gone.
            writer = target.client()
            try:
                await Mirror(reader, writer, queue, target_queue).remove()
            finally:
                await writer.close()
        elif holds := await list_holds(reader, queue):
            if hold is None or hold not in [each.name for each in holds]:
                problem = f"there is no hold {hold!r}" if hold else "--to names no known cluster"
                raise unknown_hold(queue, problem, holds)
            await remove_hold(reader, queue, hold)
        if others := await list_holds(reader, queue):
            print_note(f"{queue} still has holds for other targets ({len(others)}); see --list")


async def _run(job: Mirror, queue: str, *, once: bool, as_json: bool) -> None:
    stopping = asyncio.Event()

    async def report() -> None:
        shown: dict[str, Any] = {}
        with ProgressBar() as progress:
            if not as_json:
                progress.phase(f"mirroring {queue}")
            while True:
                await asyncio.sleep(_REPORT_SECONDS)
                stats = await job.measure()
                progress.advance(stats.copied, _lag(stats))
                if as_json and not once and shown != (shown := asdict(stats)):
                    print_json({"queue": queue, **shown})

    numbers = () if once else (signal.SIGTERM,)
    with stop_on_signal(stopping.set, seconds=_SHUTDOWN_SECONDS, numbers=numbers):
        await race([lambda: job.run(once=once), report, stopping.wait])
    stats = await job.measure() if once else job.stats
    text = f"copied {counted(stats.copied, 'message', grouped=True)}, skipped {stats.skipped:,}, {_lag(stats)}"
    print_result(as_json, text, queue=queue, **asdict(stats))


def _lag(stats: MirrorStats) -> str:
    return "lag unknown" if stats.lag is None else f"lag {stats.lag:,}"


def _collector(queue: str, stats: MirrorStats) -> "Collector":
    from raftq.federation.mirrors.mirror_metrics import MirrorCollector  # noqa: PLC0415

    return MirrorCollector(queue, stats)


def _audit(sides: list[_MirrorSide], queue: str, target_queue: str | None, master: str, *, as_json: bool) -> None:
    with spark_jobs.spark_errors(), ProgressBar() as progress:
        from raftq.spark.cluster_connection import Connection  # noqa: PLC0415
        from raftq.spark.pipeline.mirror_audit import audit_mirror  # noqa: PLC0415

        progress.phase("comparing both sides")
        source, target = (Connection.resolve(**side.options) for side in sides)
        report = audit_mirror(source, target, queue, target_queue, master=master)
    if as_json:
        print_json({"queue": queue, "verdict": report.verdict, **asdict(report)})
    else:
        print_table(("finding", "messages"), asdict(report).items())
        print_text(f"verdict: {report.verdict}")
    if report.verdict != "match":
        raise typer.Exit(1)
