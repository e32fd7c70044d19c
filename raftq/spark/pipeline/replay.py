"""The driver's part of a replay: preparing the target, the schedule, verification and the report."""

import math
import secrets
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial
from typing import Any, Final

from pyspark.sql import SparkSession

from raftq.client.partitions import PartitionClient
from raftq.client.results import SubscriptionCounts
from raftq.client.transport.queue_info import QueueInfo
from raftq.errors import InvalidArgument, QueueNotFound, RaftqError
from raftq.limits import SECOND
from raftq.parsing import parse_choice
from raftq.queue_options import STORED, options_of
from raftq.spark import tasks as spark_tasks
from raftq.spark.pipeline.connection import Connection
from raftq.spark.pipeline.measurements import Measurements, ReplayReport
from raftq.spark.pipeline.recordings.recording import QueuePartition, RecordedQueue, Recording
from raftq.spark.pipeline.recordings.sources import Source, open_recording
from raftq.spark.pipeline.replaying import player
from raftq.spark.pipeline.replaying.deliverable import Outcomes
from raftq.spark.pipeline.replaying.player import Check, Played, ReplaySchedule, ReplayTarget

_NOT_COPIED: Final = frozenset(name for name, each in STORED.items() if not each.replay)
_LEAD_SECONDS: Final = 0.5
"""Added to the time that tasks were seen to need for starting."""

_Subscriptions = dict[QueuePartition, Mapping[str, SubscriptionCounts]]


def replay(
    source: Source,
    to: str | Connection,
    *,
    speed: float | str = 1,
    queues: Sequence[str] = (),
    prefix: str = "",
    timing: str = "log_time",
    verify: bool = True,
    allow_gaps: bool = False,
    tasks: int | None = None,
    spark: SparkSession | None = None,
    master: str = spark_tasks.DEFAULT_MASTER,
    progress: spark_tasks.Progress = spark_tasks.no_progress,
) -> ReplayReport:
    """Publish the messages of `source` to a cluster, creating the queues that it lacks.

    Args:
        source: A cluster's URL or `Connection`, data directories, or an export.
        to: The target cluster's URL or `Connection`.
        speed: A multiple of the recorded pace, or "max".
        queues: The queues to replay; all if empty.
        prefix: Put before each queue's name in the target.
        timing: Pace by "log_time" (when the source appended a message) or "timestamp".
        verify: Read the target back, compare, and check that its consumers can get the messages.
            The result is in the report's `verified`.
        allow_gaps: Continue if offsets are missing inside the source.
        tasks: The most Spark tasks to use; by default one for each executor core.
        spark: The session to run on. Without one, a session is started and stopped.
        master: The Spark master of that session.
        progress: Called with a description, the work done and the total.

    Raises:
        InvalidArgument: An argument is wrong, or a target queue cannot take the messages.
        OffsetOutOfRange: Offsets are missing and `allow_gaps` is false.
        RaftqError: The source or the target failed. What was published stays.

    """
    spark_tasks.refuse_connect(spark, master, "a replay")
    factor, column = parse_speed(speed), parse_choice(timing, ("log_time", "timestamp"), "timing")
    if tasks is not None and tasks < 1:
        raise InvalidArgument(f"tasks must be at least 1, not {tasks}")
    connection = to if isinstance(to, Connection) else Connection.resolve(to)
    recording = open_recording(source, queues, allow_gaps=allow_gaps)
    if not recording.queues:
        raise QueueNotFound(f"{recording.name} has no queues to replay")
    infos, created = connection.call(partial(_prepare, recording, prefix))
    target = ReplayTarget(connection, infos, secrets.token_hex(16))
    progress("starting Spark", 0, None)
    with spark_tasks.executors(spark, master, "raftq replay") as executors:
        executors.map(player.warm_up, [None] * executors.slots)
        parts = recording.split(tasks or executors.slots)
        counts, before = _subscriptions(target), _ends(target)
        schedule = None if factor is None else _schedule(executors, parts, column, factor)
        with _watching(target, sum(before.values()), recording.messages, progress):
            played = executors.map(partial(player.play, target, schedule), parts)
        report = _report(recording, target, played, created, factor)
        if not verify:
            return report
        progress("verifying the target", 0, None)
        mismatches = _verify(executors, target, played, before, counts)
    return replace(report, verified=not mismatches, mismatches=mismatches)


def parse_speed(speed: float | str) -> float | None:
    """A positive factor such as 10 or "10x", or None for "max". Raises: InvalidArgument."""
    text = str(speed).strip().lower()
    if text == "max":
        return None
    with suppress(ValueError):
        if 0 < (factor := float(text.removesuffix("x"))) < math.inf:
            return factor
    raise InvalidArgument(
        f"speed must be a positive number like 1 or 10, or max, not {text!r:.100}"
    )


def _target_options(queue: RecordedQueue) -> dict[str, Any]:
    """The options to create a target with."""
    copied = {name: value for name, value in queue.config.items() if name not in _NOT_COPIED}
    options = options_of({"partitions": queue.partitions} | copied)
    if options.get("ordering") == "timestamp":
        # Every recorded timestamp would be too late. The messages are published in that order.
        del options["ordering"], options["reorder_window"]
    return options


async def _prepare(
    recording: Recording, prefix: str, client: PartitionClient
) -> tuple[dict[str, QueueInfo], list[str]]:
    """The target's queues by source name, and those that had to be created."""
    cluster, found, created = await client.cluster_id(), {}, []
    for name, queue in recording.queues.items():
        try:
            info = found[name] = await client.queue_info(prefix + name)
        except QueueNotFound:
            continue
        if recording.connection is not None and queue.id == f"{cluster}/{info.id}":
            raise InvalidArgument(
                f"queue {name!r} would be replayed into itself; use another cluster or --prefix"
            )
        if info.is_encrypted != bool(queue.config.get("encrypted")):
            side = "target" if info.is_encrypted else "source"
            raise InvalidArgument(
                f"queue {info.name!r} is encrypted only in the {side}, and replay copies bodies "
                "as they are stored; use --prefix to replay into a new queue"
            )
    for name, queue in recording.queues.items():
        if name not in found:
            await client.create_queue(prefix + name, **_target_options(queue))
            found[name] = await client.queue_info(prefix + name)
            created.append(prefix + name)
    return found, created


def _ends(target: ReplayTarget) -> dict[QueuePartition, int]:
    async def look(client: PartitionClient) -> dict[QueuePartition, int]:
        return {
            (name, partition): held.stop
            for name, info in target.queues.items()
            for partition, held in enumerate(await client.bounds(info))
        }

    return target.connection.call(look)


def _subscriptions(target: ReplayTarget) -> _Subscriptions:
    async def look(client: PartitionClient) -> _Subscriptions:
        return {
            (name, each.partition): each.subscriptions
            for name, info in target.queues.items()
            for each in (await client.describe_queue(info.name)).partitions
        }

    return target.connection.call(look)


def _schedule(
    executors: spark_tasks.Tasks, parts: list[Recording], column: str, speed: float
) -> ReplaySchedule:
    """Start far enough in the future for every task to be running by then."""
    begun = time.monotonic()
    times = executors.map(partial(player.first_time, column), parts)
    start = time.time() + _LEAD_SECONDS + 2 * (time.monotonic() - begun)
    return ReplaySchedule(column, min(filter(None, times), default=0), start, speed)


@contextmanager
def _watching(
    target: ReplayTarget, before: int, total: int | None, progress: spark_tasks.Progress
) -> Iterator[None]:
    """Report the growth of the target's queues once a second."""
    done = threading.Event()

    def watch() -> None:
        while not done.wait(1.0):
            with suppress(RaftqError):  # The tasks report what is wrong with the target.
                stored = sum(_ends(target).values()) - before
                if not done.is_set():
                    progress("replaying", stored, total)

    progress("replaying", 0, total)
    if progress is not spark_tasks.no_progress:
        threading.Thread(target=watch, name="raftq-replay-progress", daemon=True).start()
    try:
        yield
    finally:
        done.set()


def _verify(
    executors: spark_tasks.Tasks,
    target: ReplayTarget,
    played: list[Played],
    before: dict[QueuePartition, int],
    counts_before: _Subscriptions,
) -> list[str]:
    checks, counts = [], _subscriptions(target)
    for (name, partition), end in _ends(target).items():
        expected: dict[int, player.Fingerprint] = {}
        for each in played:
            expected |= each.expected.get((name, partition), {})
        offsets = range(before[name, partition], end)
        repeats = sum(each.repeats[name, partition] for each in played)
        outcomes = Outcomes(counts_before[name, partition], counts[name, partition], repeats)
        checks.append(Check(target.queues[name], partition, offsets, expected, outcomes))
    count = min(executors.slots, len(checks))
    shares = [checks[at::count] for at in range(count)]
    results = executors.map(partial(player.verify, target.connection), shares)
    doubts = [
        f"queue {name!r}, partition {partition} of the source repeats dedup ids, and does not record "
        "which of those messages it delivered; if its dedup_window was ever changed, the target "
        "may deliver others. Replay from a cluster of release 0.3.0 or later, or a new export of it"
        for each in played
        for name, partition in each.doubts
    ]
    return sorted(problem for problems in [*results, doubts] for problem in problems)


def _notes(recording: Recording, target: ReplayTarget) -> Iterator[str]:
    """Settings that make a target queue deliver otherwise than its source."""
    for name, source in recording.queues.items():
        info = target.queues[name]
        ours, theirs = info.config, source.config
        if theirs.get("ordering") == "timestamp" and "ordering" not in ours:
            yield (
                f"queue {info.name!r} is ordered by arrival, because recorded timestamps would be "
                "late; its messages were published in timestamp order"
            )
        elif theirs.get("ordering") != ours.get("ordering"):
            yield f"queue {info.name!r} has another ordering than its source"
        if ours.get("priorities", 1) < theirs.get("priorities", 1):
            yield f"queue {info.name!r} has fewer priorities than its source"
        if delay := ours.get("delay_us"):
            yield f"queue {info.name!r} delivers each message {delay / SECOND:g} s after its replay"
        if ttl := ours.get("message_ttl_us"):
            yield f"queue {info.name!r} expires each message {ttl / SECOND:g} s after its replay"
        elif theirs.get("message_ttl_us"):
            yield f"queue {info.name!r} has no message_ttl, unlike its source"


def _report(
    recording: Recording,
    target: ReplayTarget,
    played: list[Played],
    created: list[str],
    speed: float | None,
) -> ReplayReport:
    total = Measurements()
    queues = {target.queues[name].name: 0 for name in recording.queues}
    for each in played:
        total.merge(each.measurements)
        for (name, _), expected in each.expected.items():
            queues[target.queues[name].name] += sum(one.messages for one in expected.values())
    messages, size = sum(queues.values()), sum(each.bytes for each in played)
    measured = total.acknowledged.total()
    rate = measured / total.seconds if total.seconds else 0.0
    return ReplayReport(
        source=recording.name,
        target=str(target.connection),
        speed=speed or "max",
        tasks=len(played),
        queues=queues,
        created=created,
        messages=messages,
        bytes=size,
        skipped=sum(each.skipped for each in played),
        resumed=messages - measured,
        seconds=round(total.seconds, 3),
        cpu_seconds=round(sum(each.cpu_seconds for each in played), 3),
        messages_per_second=round(rate, 6),
        megabytes_per_second=round(rate * size / max(messages, 1) / 1e6, 3),
        latency_ms=total.latency.percentiles_ms(),
        lag_ms=total.lag.percentiles_ms(),
        verified=None,
        mismatches=[],
        timeline=total.timeline(),
        notes=list(_notes(recording, target)),
    )
