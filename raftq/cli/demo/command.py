"""The `raftq demo` command, which sends files through a local cluster and verifies them after a failover.

Its phases are: start, publish, kill, restart, drain, compare, audit, replay, report. Everything but the nodes
runs in this process. The producer and each consumer have their own client, and share only the queue's name.
"""

import asyncio
import shutil
import tempfile
import time
from pathlib import Path
from typing import Annotated, Final

import typer

from raftq.base.env import loop
from raftq.base.task_groups import cancel_all
from raftq.base.text.parsing import is_empty
from raftq.cli.demo import input as inputs
from raftq.cli.demo.audit import run_audit
from raftq.cli.demo.nodes import ReplicaDigests, kill_leader, restart_later
from raftq.cli.demo.publish import CHUNK_MESSAGES, DemoPublisher
from raftq.cli.demo.rebuild import RebuiltFiles, consume
from raftq.cli.demo.replay import run_replay
from raftq.cli.demo.verdict import DemoVerdict
from raftq.cli.framework.options import DIRECTORY, FILE, JsonOption
from raftq.cli.framework.output import print_error, print_json, print_note, print_text
from raftq.cli.framework.progress import ProgressBar
from raftq.cli.framework.tables import print_table
from raftq.embedded.launcher.processes import Processes
from raftq.embedded.ledger import write_ledger

QUEUE: Final = "stdlib"
PARTITIONS: Final = 4
NODES: Final = 3
CONSUMERS: Final = 2
STALL_SECONDS: Final = 45.0
"""After this long without a new message, the missing ones count as lost. It exceeds the visibility timeout."""

LEDGER_NAME: Final = "ledger.jsonl"
"""The producer's file of acknowledged sends, which the audit compares with the nodes' logs."""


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
