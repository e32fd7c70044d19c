"""`raftq demo`: send real files through three nodes, kill a leader halfway, and check every message.

Its phases are: start, publish, kill, restart, drain, compare, audit, replay, report. It compares the replicas, and
then Spark audits the files that the nodes wrote, as an independent check, and replays them into a new node.

Everything but the nodes runs in this process. The producer and each consumer (`demo_clients.py`) have their own
client, and share only the queue's name.

Rules
1. A message is acknowledged when its receipt arrives, and consumed when a consumer receives it.
   Separate clients record both by partition and offset, with a digest of the body. No check
   relies on counts alone.
2. The demo fails if a message is lost, duplicated, reordered or altered, or its outcome is unknown.
"""

import asyncio
import shutil
import tempfile
import time
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Annotated, Any, Final, NamedTuple

import typer

from raftq.base.env import loop
from raftq.base.ids import GroupId
from raftq.base.task_groups import cancel_all
from raftq.base.text.parsing import is_empty
from raftq.base.text.quantities import counted
from raftq.base.wire import operations as ops
from raftq.bench.brokers.driver import blocking_cluster
from raftq.bench.brokers.raftq_client import Raftq
from raftq.cli import demo_clients as inputs
from raftq.cli.demo_clients import CHUNK_MESSAGES, DemoPublisher, RebuiltFiles, consume
from raftq.cli.framework import spark_jobs
from raftq.cli.framework.output import print_error, print_json, print_note, print_text
from raftq.cli.framework.progress_bars import ProgressBar
from raftq.cli.framework.shared_options import DIRECTORY, FILE, JsonOption
from raftq.cli.framework.tables import print_table
from raftq.client.client import AsyncClient
from raftq.client.environment import real_outside
from raftq.client.transport.routing import Router
from raftq.client.transport.url import parse_url
from raftq.embedded.launcher.processes import Processes
from raftq.embedded.ledger_file import write_ledger
from raftq.errors import NoQuorum, RaftqError

DOWN_SECONDS: Final = 2.0
"""The killed node's downtime: long enough for a failover, and for it to fall behind."""

COMPARE_SECONDS: Final = 30.0
_POLL_SECONDS: Final = 0.1

QUEUE: Final = "stdlib"
PARTITIONS: Final = 4
NODES: Final = 3
CONSUMERS: Final = 2
STALL_SECONDS: Final = 45.0
"""After this long without a new message, the missing ones count as lost. It exceeds the visibility timeout."""

LEDGER_NAME: Final = "ledger.jsonl"
"""The producer's file of acknowledged sends, which the audit compares with the nodes' logs."""


async def kill_leader(processes: Processes, client: AsyncClient, queue: str, partition: int) -> tuple[str, float]:
    """Kill the partition's leader. Returns its name and the time, in monotonic seconds."""
    while True:
        found = await client.describe_queue(queue)
        leader = found.partitions[partition].leader
        if leader is not None:
            killed_at = time.monotonic()
            processes.kill(leader)
            return leader, killed_at
        await asyncio.sleep(_POLL_SECONDS)


async def restart_later(processes: Processes, name: str) -> None:
    """Restart the killed node after `DOWN_SECONDS`."""
    await asyncio.sleep(DOWN_SECONDS)
    processes.start_node(name)


class ReplicaDigests:
    """Compares the replicas' state digests, which it requests from each node directly."""

    def __init__(self, processes: Processes) -> None:
        outside = real_outside()
        self._routers = {
            name: Router(outside, parse_url(processes.url_of(name)), "raftq-demo") for name in processes.names
        }

    async def are_equal(self) -> bool:
        """Whether all replicas of all groups reach the same state; waits for those that lag."""
        try:
            async with asyncio.timeout(COMPARE_SECONDS):
                groups = await self._groups()
                for group in groups:
                    while not await self._agree(group):  # noqa: ASYNC110
                        await asyncio.sleep(_POLL_SECONDS)
        except TimeoutError, RaftqError:
            return False
        finally:
            for router in self._routers.values():
                await router.close()
        return True

    async def _groups(self) -> list[int]:
        first = next(iter(self._routers.values()))
        groups = (await first.call(ops.STATUS(), COMPARE_SECONDS))["groups"]
        if not groups:
            raise NoQuorum("the node has no groups")
        return [group["group"] for group in groups]

    async def _agree(self, group: int) -> bool:
        found = [
            await router.call(ops.DIGEST(group=GroupId(group)), COMPARE_SECONDS) for router in self._routers.values()
        ]
        return all(each == found[0] for each in found[1:])


class AuditOutcome(NamedTuple):
    """The audit's result. `verdict` is "passed", "failed", "incomplete", or why it did not run."""

    verdict: str
    seconds: float | None = None
    replicas_identical: bool | None = None
    violations: tuple[str, ...] = ()
    engine: str | None = None


def run_audit(data: Path, ledger: Path, progress: ProgressBar) -> AuditOutcome:
    """Run all audits on the nodes' data and the producer's ledger, as Spark tasks whatever their size."""
    # Spark comes with an extra.
    from raftq.spark.java import SparkUnavailableError  # noqa: PLC0415
    from raftq.spark.run import audit  # noqa: PLC0415
    from raftq.spark.session import SparkQueryError  # noqa: PLC0415

    try:
        report = audit([data], ledger=ledger, ledger_is_complete=True, engine="spark", progress=progress.step)
    except SparkUnavailableError as error:
        return AuditOutcome(f"not run: {error}")
    except SparkQueryError as error:
        return AuditOutcome("failed", violations=(str(error),))
    return AuditOutcome(
        report.verdict,
        round(report.seconds, 1),
        next(each.passed for each in report.audits if each.name == "replicas"),
        report.coverage.conflicts
        + report.coverage.missing
        + tuple(
            f"{each.name}: {finding}" for each in report.audits for finding in each.findings if not finding.is_note
        ),
        engine=report.engine,
    )


class ReplayOutcome(NamedTuple):
    """The result of the replay. `verdict` is "verified", or "failed: " and the reason."""

    verdict: str
    messages: int | None = None
    per_second: int | None = None


def run_replay(data: Path, progress: ProgressBar) -> ReplayOutcome:
    progress.phase("starting a new node for the replay")
    try:
        with spark_jobs.spark_errors():
            from raftq.spark.pipeline.replay import replay  # noqa: PLC0415

            with blocking_cluster(Raftq(nodes=1)) as target:
                report = replay(data, target.url, speed="max", progress=spark_jobs.steps(progress))
    except RaftqError as error:
        return ReplayOutcome(f"failed: {error}")
    verdict = "verified" if report.verified else f"failed: {report.mismatches[0]}"
    return ReplayOutcome(verdict, report.messages, round(report.messages_per_second))


@dataclass(slots=True, kw_only=True)
class DemoVerdict:
    """The final report. None means that a value could not be determined."""

    messages: int
    acknowledged: int
    consumed: int
    lost: int
    duplicated: int
    out_of_order: int
    files: int
    files_identical: int
    replicas_identical: bool | None
    failover_ms: int | None
    publish_per_second: int
    audit_seconds: float | None
    redelivered: int = 0
    phantom: int = 0
    """Consumed, but never sent or with another body."""
    killed: str | None = None
    lines: int = 0
    bytes: int = 0
    publish_seconds: float = 0.0
    drain_seconds: float = 0.0
    total_seconds: float = 0.0
    audit: str = "not run"
    audit_engine: str | None = None
    audit_violations: tuple[str, ...] = ()
    replay: str = "not run"
    replayed: int | None = None
    replay_per_second: int | None = None
    data: str | None = None

    def add_audit(self, audited: AuditOutcome) -> None:
        """Add the audit's result. Replicas count as identical only if the audit agrees with the digests."""
        self.audit = audited.verdict
        self.audit_seconds = audited.seconds
        self.audit_engine = audited.engine
        self.audit_violations = audited.violations
        if audited.replicas_identical is False:
            self.replicas_identical = False

    def add_replay(self, replayed: ReplayOutcome) -> None:
        self.replay, self.replayed, self.replay_per_second = replayed
        if self.replay == "verified" and self.replayed != self.messages:
            self.replay = f"failed: {self.replayed} of {counted(self.messages, 'message')} were replayed"

    def faults(self) -> list[str]:
        """A description of each failed check."""
        found = []
        for name in ("lost", "duplicated", "out_of_order", "phantom"):
            count = getattr(self, name)
            if count:
                found.append(f"{counted(count, 'message')} {name.replace('_', ' ')}")
        if self.acknowledged != self.messages:
            found.append(
                f"{counted(self.messages - self.acknowledged, 'message was', 'messages were')} not acknowledged"
            )
        if self.consumed != self.messages:
            found.append(f"{self.consumed} of {counted(self.messages, 'message')} were consumed")
        if self.files_identical != self.files:
            found.append(f"{counted(self.files - self.files_identical, 'file is', 'files are')} not identical")
        if not self.replicas_identical:
            found.append("the replicas are not identical, or could not be compared")
        if self.failover_ms is None:
            found.append("the failover was not seen")
        if self.audit in {"failed", "incomplete"}:
            first = self.audit_violations[0] if self.audit_violations else "see raftq audit"
            found.append(f"the audit failed: {first}")
        if self.replay.startswith("failed"):
            found.append(f"the replay {self.replay}")
        return found

    def to_map(self) -> dict[str, Any]:
        faults = self.faults()
        return {**asdict(self), "right": not faults, "faults": faults}

    def rows(self) -> list[tuple[str, str]]:
        """The rows of the summary table."""
        millions = self.bytes / 1_000_000
        return [
            (
                "input",
                (
                    f"{counted(self.files, 'file', grouped=True)}, {counted(self.lines, 'line', grouped=True)}, "
                    f"{millions:.1f} MB"
                ),
            ),
            ("messages", f"{self.messages:,}"),
            ("acknowledged", f"{self.acknowledged:,}"),
            ("consumed", f"{self.consumed:,}"),
            ("lost", f"{self.lost:,}"),
            ("duplicated", f"{self.duplicated:,}"),
            ("out of order", f"{self.out_of_order:,}"),
            ("redelivered", f"{self.redelivered:,}"),
            ("files identical", f"{self.files_identical:,} of {self.files:,}"),
            ("replicas identical", {True: "yes", False: "no", None: "not known"}[self.replicas_identical]),
            ("leader killed", f"{self.killed}; longest gap {self.failover_ms} ms"),
            ("published", f"{self.publish_per_second:,} messages/s in {self.publish_seconds:.1f} s"),
            ("drained after", f"{self.drain_seconds:.1f} s more"),
            ("audit", self._audit_text()),
            ("replay", self._replay_text()),
            ("in all", f"{self.total_seconds:.1f} s"),
        ]

    def _replay_text(self) -> str:
        if self.replay != "verified":
            return self.replay
        assert self.replayed is not None
        return f"{counted(self.replayed, 'message', grouped=True)} at {self.replay_per_second:,} messages/s, verified"

    def _audit_text(self) -> str:
        if self.audit_seconds is None:
            return self.audit
        return f"{self.audit} in {self.audit_seconds:.1f} s (engine: {self.audit_engine})"


def demo(
    given: Annotated[
        Path | None,
        typer.Option("--input", **FILE, help="A directory or file instead of Python's own standard library."),
    ] = None,
    keep: Annotated[
        Path | None,
        typer.Option("--keep", **DIRECTORY, help="Keep data, logs and ledger in this new or empty directory."),
    ] = None,
    audit: Annotated[bool, typer.Option("--audit/--no-audit", help="End with an audit and a replay on Spark.")] = True,
    as_json: JsonOption = False,
) -> None:
    """Send real files through a local cluster, kill a leader halfway, and verify the result.

    Three node processes, one producer, two consumers. Each line of the input is a message; the
    consumers rebuild every file. Halfway, the leader of the busiest partition is killed with
    SIGKILL, and started again later. Every file must arrive intact, with no message lost,
    duplicated or reordered. The replicas must be equal, and pass an audit on Spark.
    Last, Spark replays the log into a new node, which must then hold the same messages.
    Exits with status 0 only if every check passes.

    ```
    raftq demo
    raftq demo --input ~/src/project --keep ./demo-data
    raftq demo --json | tail -1 | jq .failover_ms
    ```
    """
    begun = time.monotonic()
    files = inputs.find_files(given)
    directory = _directory(keep)
    # The directory is removed only after a success, so that a failure can be investigated.
    try:
        with ProgressBar() as progress:
            verdict = loop.run(_Demo(directory, files, progress).run())
            if audit:
                progress.phase("auditing all replicas with Spark")
                verdict.add_audit(run_audit(directory, directory / LEDGER_NAME, progress))
            if verdict.audit == "passed":
                verdict.add_replay(run_replay(directory, progress))
    except BaseException:
        print_note(f"data and logs are in {directory}")
        raise
    faults = verdict.faults()
    if keep is not None or faults:
        verdict.data = str(directory)
    else:
        shutil.rmtree(directory)
    verdict.total_seconds = round(time.monotonic() - begun, 1)
    _print_verdict(verdict, as_json=as_json)
    raise typer.Exit(1 if faults else 0)


def _directory(keep: Path | None) -> Path:
    """Return the directory for the demo's data: `keep`, which must be empty, or else a temporary one."""
    if keep is None:
        return Path(tempfile.mkdtemp(prefix="raftq-demo-"))
    if not is_empty(keep):
        raise typer.BadParameter(f"--keep {keep}: the directory is not empty")
    keep.mkdir(parents=True, exist_ok=True)
    return keep.resolve()


def _print_verdict(verdict: DemoVerdict, *, as_json: bool) -> None:
    if as_json:
        print_json(verdict.to_map())
    else:
        print_table(("", ""), verdict.rows())
        if verdict.data is not None:
            print_text(f"data, logs and ledger are in {verdict.data}")
    faults = verdict.faults()
    if faults:
        print_error("DemoFailed", "; ".join(faults))
    elif not as_json:
        print_text("all checks passed")


class _Demo:
    """One run of the demo, up to the comparison of the replicas."""

    def __init__(self, directory: Path, files: list[inputs.SourceFile], progress: ProgressBar) -> None:
        self._directory = directory
        self._files = files
        self._progress = progress
        self._processes = Processes(NODES, data=directory)
        self._rebuild = RebuiltFiles()
        self._killed = ""
        self._killed_at = 0.0
        self._restart: asyncio.Task[None] | None = None

    async def run(self) -> DemoVerdict:
        progress = self._progress
        expected = inputs.count_messages(self._files)
        progress.phase(f"starting {NODES} nodes")
        async with self._processes as processes, processes.client() as client:
            made = await client.create_queue(QUEUE, partitions=PARTITIONS)
            publisher = DemoPublisher(client, QUEUE, made.id)
            progress.phase("publishing and consuming", total=expected)
            consumers = [asyncio.create_task(self._consumer()) for _ in range(CONSUMERS)]
            await publisher.run(
                inputs.chunks(self._files, min(CHUNK_MESSAGES, 1 + expected // 16)),
                half=expected // 2,
                half_way=lambda: self._kill(publisher),
                progress=lambda: self._show(publisher),
            )
            published_at = time.monotonic()
            await self._drain(publisher, consumers)
            drain_seconds = time.monotonic() - published_at
            await cancel_all(consumers)
            assert self._restart is not None, "half of the input is part of it"
            await self._restart
            progress.phase("waiting for the killed node to catch up, comparing replicas")
            await processes.ready()
            identical = await ReplicaDigests(processes).are_equal()
            status = await client.status()
        write_ledger(self._directory / LEDGER_NAME, publisher.rows, cluster=status["cluster"])
        verdict = self._verdict(publisher, identical=identical)
        verdict.killed = self._killed
        gap = publisher.longest_gap(self._killed_at)
        verdict.failover_ms = None if gap is None else round(1_000 * gap)
        verdict.drain_seconds = round(drain_seconds, 2)
        return verdict

    async def _consumer(self) -> None:
        async with self._processes.client() as client:
            await consume(client, QUEUE, self._rebuild)

    def _show(self, publisher: DemoPublisher) -> None:
        # A record is the set of messages that one side has seen.
        acknowledged, consumed = publisher.record.count, self._rebuild.record.count
        self._progress.advance(acknowledged, f"{consumed:,} consumed")

    async def _kill(self, publisher: DemoPublisher) -> None:
        partition = publisher.busiest_partition()
        # A separate client looks up the leader, because the producer's is busy.
        async with self._processes.client() as client:
            killed, killed_at = await kill_leader(self._processes, client, QUEUE, partition)
        self._killed, self._killed_at = killed, killed_at
        self._progress.note(f"killed {killed}, the leader of partition {partition}")
        self._restart = asyncio.create_task(restart_later(self._processes, killed))

    async def _drain(self, publisher: DemoPublisher, consumers: list[asyncio.Task[None]]) -> None:
        """Wait until every acknowledged message is consumed, or the consumers stall."""
        self._progress.phase("draining", total=publisher.record.count)
        last, changed_at = -1, time.monotonic()
        while not any(consumer.done() for consumer in consumers):
            consumed = self._rebuild.record.count
            self._progress.advance(consumed, "")
            if consumed >= publisher.record.count:
                return
            if consumed != last:
                last, changed_at = consumed, time.monotonic()
            elif time.monotonic() - changed_at > STALL_SECONDS:
                return
            await asyncio.sleep(0.02)
        for consumer in consumers:
            if consumer.done():
                consumer.result()

    def _verdict(self, publisher: DemoPublisher, *, identical: bool) -> DemoVerdict:
        rebuild = self._rebuild
        acknowledged, consumed = publisher.record, rebuild.record
        for error in publisher.failures:
            self._progress.note(f"{type(error).__name__}: {error}")
        manifests = publisher.manifests  # Each describes an input file as it was sent.
        return DemoVerdict(
            messages=publisher.messages,
            acknowledged=acknowledged.count,
            consumed=consumed.count,
            lost=sum(1 for _ in acknowledged.missing_in(consumed)),
            # Consumed but never acknowledged, or seen twice with different bodies.
            phantom=sum(1 for _ in consumed.missing_in(acknowledged)) + consumed.contradictions,
            duplicated=rebuild.duplicated,
            redelivered=rebuild.redelivered,
            out_of_order=rebuild.out_of_order(),
            files=len(manifests),
            files_identical=rebuild.identical(manifests),
            lines=sum(manifest.lines for manifest in manifests.values()),
            bytes=sum(manifest.size for manifest in manifests.values()),
            replicas_identical=identical,
            failover_ms=None,
            publish_per_second=round(acknowledged.count / max(publisher.seconds, 0.001)),
            publish_seconds=round(publisher.seconds, 2),
            audit_seconds=None,
        )
