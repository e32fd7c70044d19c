"""`raftq bench move`, `backup`, `standby`, `fair` and `ageing`: benchmarks that run once, with their own
options.

Each command checks its options, runs a measurement from `raftq.bench` and reports one row.
"""

import shutil
import tempfile
from collections.abc import Callable, Coroutine
from enum import StrEnum
from functools import partial
from pathlib import Path
from typing import Annotated, Any, Final

import typer

from raftq.base.env import loop
from raftq.base.limits import DEFAULT_MESSAGE_BYTES, DISK_PRESSED_BYTES, MAX_MESSAGE_BYTES, MIB
from raftq.bench import ageing as aged
from raftq.bench import copy_workloads, fairness
from raftq.bench.brokers.job_queue import JOB_BYTES
from raftq.bench.optional_packages import library
from raftq.bench.result_rows import NODES, Row
from raftq.cli.bench.reporter import reporting
from raftq.cli.framework.shared_options import DURATION, SIZE, JsonOption

_MESSAGE_BYTES_MIN: Final = 10
_AUDITED_BYTES_MAX: Final = 2_048 * MIB
"""Twice the history that a node keeps for the audits of one partition."""

MessageSize = Annotated[int, typer.Option(**SIZE, help="Bytes per message.")]


def _report(case: str, measure: Callable[[], Coroutine[Any, Any, Row]], *, as_json: bool) -> None:
    with reporting(1, as_json=as_json) as reporter:
        reporter.begin(case)
        reporter.add({"case": case} | loop.run(measure()))


def move(
    size: Annotated[
        int, typer.Option(**SIZE, help="Bytes of messages in the partition.", show_default="2GB")
    ] = 2_000_000_000,
    message_size: MessageSize = 1_024,
    as_json: JsonOption = False,
) -> None:
    """Measure moving a partition to another group under a running producer and consumer.

    Three local nodes are started in the temporary directory, which needs room for six times --size.
    The pause is a client's longest time without a completed request.

        raftq bench move
        raftq bench move --size 200MB --message-size 100 --json
    """
    _check_sizes(size, message_size, copies=2 * NODES)
    _report("move", lambda: copy_workloads.measure_move(size, message_size), as_json=as_json)


def backup(
    size: Annotated[
        int, typer.Option(**SIZE, help="Bytes of messages in the queue.", show_default="1GB")
    ] = 1_000_000_000,
    message_size: MessageSize = 1_024,
    partitions: Annotated[int, typer.Option(min=1, max=64, help="Partitions of the queue.")] = 3,
    as_json: JsonOption = False,
) -> None:
    """Measure the speed and memory of a backup and a restore, and a sender's p99 during the backup.

    Three local nodes are started in the temporary directory, which needs room for seven times --size.
    The sender sends 500 messages a second. Each command's time includes its start.

        raftq bench backup
        raftq bench backup --size 10GB --partitions 1 --json
    """
    _check_sizes(size, message_size, copies=2 * NODES + 1)
    _report("backup", lambda: copy_workloads.measure_backup(size, message_size, partitions), as_json=as_json)


def standby(
    seconds: Annotated[float, typer.Option(min=1, help="How long to measure.")] = 20,
    rate: Annotated[int, typer.Option(min=1, help="Messages per second.")] = 5_000,
    message_size: MessageSize = 1_024,
    delayed: Annotated[int, typer.Option(min=0, help="Delayed messages in the queue.")] = 0,
    as_json: JsonOption = False,
) -> None:
    """Measure a standby's lag under a running producer and consumer, and its promotion.

    Two local clusters of three nodes are started in the temporary directory.

        raftq bench standby
        raftq bench standby --delayed 100000 --json
    """
    from raftq.bench.copy_workloads import measure_standby  # noqa: PLC0415

    if message_size > DEFAULT_MESSAGE_BYTES:
        raise typer.BadParameter(f"--message-size is at most {DEFAULT_MESSAGE_BYTES} bytes")
    _report("standby", lambda: measure_standby(seconds, rate, message_size, delayed), as_json=as_json)


class FairPart(StrEnum):
    """The measurements that `--only` selects."""

    QUIET = "quiet"
    KEYS = "keys"
    RATE = "rate"


def fair(
    messages: Annotated[int, typer.Option(min=100, help="Messages in a backlog.")] = 1_000_000,
    keys: Annotated[
        int | None, typer.Option(min=1, help="Keys in that backlog.", show_default="a tenth of --messages")
    ] = None,
    rate: Annotated[int, typer.Option(min=1, max=100_000, help="Deliveries per second.")] = 500,
    seconds: Annotated[int, typer.Option(min=1, max=3_600, help="How long the rate is measured.")] = 15,
    only: Annotated[list[FairPart] | None, typer.Option(help="Run only this measurement. Repeat for more.")] = None,
    as_json: JsonOption = False,
) -> None:
    """Measure fair queues and delivery rates on three local nodes.

    quiet: the position of one message in the next receive, behind a backlog of another key.
    keys: the nodes' CPU and memory for a backlog of many keys, relative to a plain queue.
    rate: the rate that 50 workers reach under a delivery_rate while the leader is killed.

        raftq bench fair
        raftq bench fair --messages 100000 --only keys --json
    """
    count, parts = keys or messages // 10, only or list(FairPart)
    if count > messages:
        raise typer.BadParameter("--keys is at most --messages")
    _check_disk_space(2 * NODES * JOB_BYTES * max(messages, rate * seconds), "--messages")

    async def measure() -> Row:
        row: Row = {"messages": messages, "keys": count, "rate": rate}
        if FairPart.QUIET in parts:
            row |= await fairness.quiet_key(messages)
        if FairPart.KEYS in parts:
            row |= await fairness.many_keys(messages, count)
        if FairPart.RATE in parts:
            row |= await fairness.limited_rate(rate, seconds)
        return row

    _report("fair", measure, as_json=as_json)


class AgeingPart(StrEnum):
    """The measurements that `--only` selects."""

    JOBS = "jobs"
    LOG = "log"
    COMPACTION = "compaction"
    DEAD = "dead"
    KEYS = "keys"
    SPLITTING = "splitting"


def ageing(
    jobs: Annotated[int, typer.Option(min=100, help="Jobs at the first measurement.")] = 120_000,
    messages: Annotated[int, typer.Option(min=100, help="Messages in the log at the first measurement.")] = 1_000_000,
    only: Annotated[list[AgeingPart] | None, typer.Option(help="Run only this measurement. Repeat for more.")] = None,
    plot: Annotated[Path | None, typer.Option(dir_okay=False, help="Write a chart to this PNG file.")] = None,
    as_json: JsonOption = False,
    keys: Annotated[int, typer.Option(min=1, help="Keys in the log with keep_last.")] = 100_000,
    value_size: Annotated[int, typer.Option(**SIZE, help="Bytes per value of a key.")] = 1_000,
    audit_retention: Annotated[
        float, typer.Option(**DURATION, help="Of the log with keep_last. A queue's default is 1d.")
    ] = 0,
) -> None:
    """Measure how a local node's disk, memory and restart time change with age.

    jobs: a group with a dead letter, a far reminder and a slow log, relative to a twin without
    them, after --jobs and after ten times as many.
    log: a log of ten times --messages single messages, relative to one of --messages.
    compaction: a sender's p99 while a log of --messages is compacted, relative to its usual.
    dead: the disk for ten times --jobs in batches, of which 1% are dead letters, beyond that of
    a twin without them, and relative to their bytes.
    keys: a log with keep_last=1 after ten times --messages writes, relative to after --messages,
    and the bytes and time of one pass over it.
    splitting: as compaction, for the log with keep_last=1.
    A log much shorter than the default is never compacted.

        raftq bench ageing --plot ageing.png
        raftq bench ageing --only jobs --jobs 500000 --json
        raftq bench ageing --only keys --keys 10000 --messages 100000
    """
    if not 1 <= value_size <= DEFAULT_MESSAGE_BYTES:
        raise typer.BadParameter(f"--value-size is 1 to {DEFAULT_MESSAGE_BYTES} bytes")
    keyed: dict[str, Any] = {"keys": keys, "value_bytes": value_size, "audit_retention": audit_retention}
    parts: dict[AgeingPart, tuple[Callable[..., Coroutine[Any, Any, Row]], int]] = {
        AgeingPart.JOBS: (aged.old_messages, jobs),
        AgeingPart.LOG: (aged.long_log, messages),
        AgeingPart.COMPACTION: (aged.compaction, messages),
        AgeingPart.DEAD: (aged.dead_letters, jobs),
        AgeingPart.KEYS: (partial(aged.newest_values, **keyed), messages),
        AgeingPart.SPLITTING: (partial(aged.splitting, **keyed), messages),
    }
    chosen = [each for each in parts if not only or each in only]
    if AgeingPart.LOG in chosen or AgeingPart.COMPACTION in chosen:
        growth = aged.GROWTH if AgeingPart.LOG in chosen else 1
        _check_disk_space(3 * aged.EVENT_BYTES * growth * messages, "--messages")
    if AgeingPart.KEYS in chosen or AgeingPart.SPLITTING in chosen:
        _check_disk_space(3 * keys * (value_size + aged.EVENT_BYTES), "--keys")
        if audit_retention:
            written = (aged.GROWTH + 1) * messages * (value_size + aged.EVENT_BYTES)
            _check_disk_space(min(written, _AUDITED_BYTES_MAX), "--messages")
    if plot:  # Fail now, not after minutes.
        library("matplotlib")
        plot.touch()
    row: Row = {"case": "ageing"}
    with reporting(1, as_json=as_json) as reporter:
        for measure, count in map(parts.__getitem__, chosen):
            row |= loop.run(measure(count, reporter.begin))
        reporter.add(row)
    if plot:
        aged.draw(row, plot)


def _check_sizes(size: int, message_size: int, *, copies: int) -> None:
    """Check --message-size, and that the temporary directory can hold `copies` times --size.

    Raises: typer.BadParameter.
    """
    if not _MESSAGE_BYTES_MIN <= message_size <= min(size, MAX_MESSAGE_BYTES):
        raise typer.BadParameter(
            f"--message-size is {_MESSAGE_BYTES_MIN} to {MAX_MESSAGE_BYTES} bytes, and at most --size"
        )
    _check_disk_space(copies * size, "--size")


def _check_disk_space(size: int, option: str) -> None:
    """Check that the temporary directory can hold `size` bytes.

    Raises: typer.BadParameter, which advises to lower `option`.
    """
    directory = tempfile.gettempdir()
    needed, free = size + DISK_PRESSED_BYTES, shutil.disk_usage(directory).free
    if needed > free:
        raise typer.BadParameter(
            f"this needs {needed / 1e9:.1f} GB, and {directory} has {free / 1e9:.1f} GB free; "
            f"lower {option} or set TMPDIR"
        )
