"""Implements `raftq replay`: publishes recorded messages to a cluster at their recorded pace, as a load test.

This is the part that runs on Spark's driver. It creates the target's queues, sets the schedule, starts the
tasks (`pipeline.replay_player`), verifies the target and makes the report. With `--consumers`, the tasks also
simulate (play) the recorded consumers (`consumers`), with slots that each handle one message at a time.
"""

import math
import secrets
import threading
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Final

from pyspark.sql import SparkSession

from raftq.base.filters import encode_filter
from raftq.base.limits import SECOND
from raftq.base.queue_options import DELIVERY_OPTIONS, STORED, options_of
from raftq.base.security.allow_open import check_not_weaker, is_open_allowed
from raftq.base.text.parsing import parse_choice
from raftq.base.text.quantities import abridged
from raftq.client.administration.older_clusters import with_known_options
from raftq.client.partitions import PartitionClient
from raftq.client.results import SubscriptionCounts
from raftq.client.transport.router_cache import QueueInfo
from raftq.errors import InvalidArgument, QueueNotFound, RaftqError
from raftq.federation.copy_checks import is_secured
from raftq.jobs.calls.log_names import holds_flows
from raftq.spark import task_runner as spark_tasks
from raftq.spark.cluster_connection import Connection
from raftq.spark.pipeline import replay_checks, replay_player
from raftq.spark.pipeline.consumers import played_consumers, recorded_attempts
from raftq.spark.pipeline.consumers import replay_target as consumed_target
from raftq.spark.pipeline.consumers.consumer_slots import Amounts, SlotCounts
from raftq.spark.pipeline.consumers.replay_target import split_by_queue
from raftq.spark.pipeline.recordings.recording import QueuePartition, RecordedQueue, Recording
from raftq.spark.pipeline.recordings.recording_sources import Source, open_recording
from raftq.spark.pipeline.replay_checks import SubscriptionOutcomes, refuse_restored_source
from raftq.spark.pipeline.replay_player import PublishResults, ReplaySchedule, ReplayTarget, TargetCheck
from raftq.spark.pipeline.replay_report import Measurements, ReplayReport, SubscriptionReport
from raftq.spark.replay_names import RUN, prefixed, refuse_placeholder
from raftq.spark.time_span import Moment, TimeSpan

_NOT_COPIED: Final = frozenset(name for name, each in STORED.items() if not each.replay)
"""The source's queue options that a new target queue does not get."""
_NOT_COPIED_FOR_CONSUMERS: Final = _NOT_COPIED - set(DELIVERY_OPTIONS) | {"paused"}
"""The recorded waits include those for rate and concurrency limits, so played consumers get the same ones."""
_LISTED_MAX: Final = 10
_LEAD_SECONDS: Final = 0.5
"""Added to the time that tasks were seen to need for starting."""
_LEAD_SECONDS_PER_MESSAGE: Final = 0.0002
"""Added for each message of a backlog, whose script a task looks up before it publishes the message."""
_RUN_ID_BYTES: Final = 4

_Subscriptions = dict[QueuePartition, Mapping[str, SubscriptionCounts]]


@dataclass(frozen=True, kw_only=True)
class _ReplaySettings:
    """The checked arguments of `replay`. `speed` is None for "max"."""

    connection: Connection
    span: TimeSpan
    speed: float | None
    slots: SlotCounts
    """The argument `consumers`. Its `amounts` are empty without it."""
    recorded_slots: SlotCounts
    backlog: bool
    keys_in_turn: bool | None
    column: str
    prefix: str
    verify: bool
    allow_open: bool
    into_source: bool
    tasks: int | None
    spark: SparkSession | None
    master: str
    progress: spark_tasks.Progress

    def __post_init__(self) -> None:
        if self.tasks is not None and self.tasks < 1:
            raise InvalidArgument(f"tasks must be at least 1, not {self.tasks}")
        has_consumers = bool(self.slots.amounts)
        if self.keys_in_turn is not None and not has_consumers:
            raise InvalidArgument("--keys-in-turn and --keys-in-parallel need --consumers")
        has_start = self.span.since is not None and self.column == "log_time"
        if self.backlog and not (has_consumers and has_start):
            raise InvalidArgument("--backlog needs --consumers and --since, and the default --timing")


def replay(
    source: Source,
    to: str | Connection,
    *,
    speed: float | str = 1,
    consumers: Amounts | None = None,
    recorded_consumers: Amounts | None = None,
    backlog: bool = False,
    keys_in_turn: bool | None = None,
    queues: Sequence[str] = (),
    since: Moment | None = None,
    until: Moment | None = None,
    prefix: str = "",
    timing: str = "log_time",
    verify: bool = True,
    allow_gaps: bool = False,
    allow_open: bool | None = None,
    into_source: bool = False,
    tasks: int | None = None,
    spark: SparkSession | None = None,
    master: str = spark_tasks.DEFAULT_MASTER,
    progress: spark_tasks.Progress = spark_tasks.no_progress,
) -> ReplayReport:
    """Publish the messages of `source` to a cluster, creating the queues that it lacks.

    Args:
        source: A cluster's URL or `Connection`, data directories, a backup, a log archive, or an export.
        to: The target cluster's URL or `Connection`.
        speed: A multiple of the recorded pace of the arrivals, or "max".
        consumers: Also play the consumers, with this many slots for each subscription. A slot keeps a
            message for its recorded handling time, and fails where the recording did. Text such as "2.5x"
            is a multiple of the recorded slots. A mapping gives each "QUEUE" or "QUEUE~SUBSCRIPTION" its
            own amount. Other subscriptions are then played only if it has the name "*".
        recorded_consumers: With `consumers`, the slots that each subscription had in the recording: the
            sum of its workers' concurrency. By default they are estimated. A mapping has names as above.
        backlog: With `consumers` and `since`, also replay earlier messages that were due in the span.
        keys_in_turn: With `consumers`, whether the slots take the messages of a key one at a time, as a
            worker does. By default they do if the recorded consumers did.
        queues: The queues to replay. If it is empty, those that `consumers` names, or else all.
        since: For a log archive, the earliest log time: a datetime, ISO 8601, seconds since 1970, or an age like "24h".
        until: For a log archive, the log time before which the messages end.
        prefix: Put before each queue's name in the target, cut if too long. "{run}" stands for a new random id.
        timing: Pace by "log_time" (when the source appended a message) or "timestamp".
        verify: Read the target back, compare, and check that consumers can get the messages; see `verified`.
        allow_gaps: Continue if offsets are missing inside the source, or a log archive has a gap.
        allow_open: Also replay a secured cluster or its files into an open one. The default is RAFTQ_ALLOW_OPEN.
        into_source: Also publish to the queues that the source was recorded from, which repeats their messages.
        tasks: The most Spark tasks to use; by default one for each executor core.
        spark: The session to run on. Without one, a session is started and stopped.
        master: The Spark master of that session.
        progress: Called with a description, the work done and the total.

    Raises:
        InvalidArgument: An argument is wrong, or a target queue cannot take the messages. With
            `consumers`, also if the source has no deliveries, or a target queue has other traffic.
        OffsetOutOfRange: Offsets are missing and `allow_gaps` is false.
        RaftqError: The source or the target failed. What was published stays.

    """
    spark_tasks.refuse_connect(spark, master, "a replay")
    slots, recorded_slots = check_consumers(consumers, recorded_consumers)
    settings = _ReplaySettings(
        span=TimeSpan.parse(since, until),
        speed=parse_speed(speed),
        slots=slots,
        recorded_slots=recorded_slots,
        backlog=backlog,
        keys_in_turn=keys_in_turn,
        column=parse_choice(timing, ("log_time", "timestamp"), "timing"),
        connection=_connection(to),
        prefix=prefix.replace(RUN, secrets.token_hex(_RUN_ID_BYTES)),
        verify=verify,
        allow_open=is_open_allowed(allow_open),
        into_source=into_source,
        tasks=tasks,
        spark=spark,
        master=master,
        progress=progress,
    )
    return _replay(source, queues, settings, allow_gaps=allow_gaps)


def _replay(source: Source, queues: Sequence[str], settings: _ReplaySettings, *, allow_gaps: bool) -> ReplayReport:
    if not settings.slots.amounts:
        recording = open_recording(source, queues, allow_gaps=allow_gaps, span=settings.span)
        return _replay_messages(replace(recording.filtered(), starts_retained=True), settings)
    queues = queues or settings.slots.queues
    with recorded_attempts.open_logs(source, queues, allow_gaps=allow_gaps, span=settings.span) as recording:
        return _replay_with_consumers(source, recording.filtered(), settings)


def _connection(to: str | Connection) -> Connection:
    if isinstance(to, Connection):
        return to
    refuse_placeholder(to)
    return Connection.resolve(to)


def _replay_messages(recording: Recording, settings: _ReplaySettings) -> ReplayReport:
    existing = _existing_queues(recording, settings, may_feed_source=recording.connection is None)
    settings.progress("starting Spark", 0, None)
    with spark_tasks.executors(settings.spark, settings.master, "raftq replay") as executors:
        _refuse_by_messages(executors, recording, existing, settings)
        target, created = _create_missing(recording, existing, settings, _NOT_COPIED)
        executors.map(replay_player.warm_up, [None] * executors.slots)
        parts = recording.split(settings.tasks or executors.slots)
        counts = _subscriptions(target)
        before = _ends(target)
        first_times = partial(executors.map, partial(replay_player.first_time, settings.column), parts)
        schedule = _schedule(first_times, settings)
        with _watching(target, sum(before.values()), recording.messages, settings.progress):
            played = executors.map(partial(replay_player.play, target, schedule), parts)
        report = _report(recording, target, played, created, settings.speed)
        if not settings.verify:
            return report
        settings.progress("verifying the target", 0, None)
        mismatches = _verify(executors, target, played, before, counts)
    return replace(report, verified=not mismatches, mismatches=mismatches)


def _replay_with_consumers(source: Source, recording: Recording, settings: _ReplaySettings) -> ReplayReport:
    """Replay with simulated consumers. The target is changed only once it and the source are known to suit."""
    existing = _existing_queues(recording, settings, may_feed_source=False)
    settings.progress("starting Spark", 0, None)
    with spark_tasks.executors(settings.spark, settings.master, "raftq replay") as executors:
        settings.progress("reading the recorded attempts", 0, None)
        with recorded_attempts.read_attempts(
            executors,
            source,
            recording,
            settings.span,
            played=settings.slots,
            recorded=settings.recorded_slots,
            with_backlog=settings.backlog,
        ) as attempts:
            subscriptions = _subscriptions_to_play(attempts.subscriptions, recording, settings)
            fleet = played_consumers.Fleet(subscriptions, settings.slots, settings.speed)
            if attempts.backlog is not None:
                recording = _with_backlog(source, recording, attempts.backlog, settings.span)
                fleet = fleet._replace(backlog_before=settings.span.since)
            consumed_target.refuse_unsuitable(
                settings.connection, existing, subscriptions, prefix=settings.prefix, verify=settings.verify
            )
            _refuse_by_messages(executors, recording, existing, settings)
            target, created = _create_missing(recording, existing, settings, _NOT_COPIED_FOR_CONSUMERS)
            with consumed_target.subscribed(target, subscriptions, verify=settings.verify):
                report = _play_consumers(executors, attempts, recording, target, fleet, settings)
    return replace(
        report, created=created, consumers=settings.slots.given, recorded_consumers=settings.recorded_slots.given
    )


def _subscriptions_to_play(
    subscriptions: list[played_consumers.RecordedSubscription], recording: Recording, settings: _ReplaySettings
) -> list[played_consumers.RecordedSubscription]:
    """Apply the settings to the recorded subscriptions.

    Raises: InvalidArgument if there are none, or a name fits none, which is probably a misspelling.
    """
    pairs = [(subscription.queue, subscription.name) for subscription in subscriptions]
    flags = {"--consumers": settings.slots, "--recorded-consumers": settings.recorded_slots}
    for flag, counts in flags.items():
        if unused := counts.unused_names(pairs):
            raise InvalidArgument(
                f"{flag} names {unused[0]!r:.200}, but no such subscription is replayed and had "
                "deliveries; write QUEUE or QUEUE~SUBSCRIPTION, as the source has them"
            )
    if not subscriptions:
        raise InvalidArgument(
            f"{recording.name} has no deliveries of {_listed(recording.queues)}, so there are "
            "no consumers to play; leave out --consumers"
        )
    if settings.keys_in_turn is None:
        return subscriptions
    return [each._replace(keys_in_turn=settings.keys_in_turn) for each in subscriptions]


def _with_backlog(
    source: Source, recording: Recording, backlog: recorded_attempts.EarlierBacklog, span: TimeSpan
) -> Recording:
    """The recording from the backlog's first message on. The tasks pass over the other early ones."""
    longer = span._replace(since=backlog.first_send_us)
    queues = list(recording.queues)
    return open_recording(source, queues, allow_gaps=recording.allow_gaps, span=longer).filtered()


def _play_consumers(
    executors: spark_tasks.TaskRunner,
    attempts: recorded_attempts.RecordedAttempts,
    recording: Recording,
    target: ReplayTarget,
    fleet: played_consumers.Fleet,
    settings: _ReplaySettings,
) -> ReplayReport:
    weights = Counter[str]()
    for subscription in fleet.subscriptions:
        weights[subscription.queue] += subscription.attempts
    parts = split_by_queue(recording, weights, settings.tasks or executors.slots)
    counts = _subscriptions(target)
    before = _ends(target)
    dead_before = consumed_target.dead_letters(target)
    rehearse = partial(played_consumers.rehearse, settings.column, fleet.backlog_before)
    ahead = attempts.backlog.messages if attempts.backlog else 0
    schedule = _schedule(partial(attempts.map, rehearse, parts), settings, ahead=ahead)
    with _watching(target, sum(before.values()), recording.messages, settings.progress):
        results = attempts.map(partial(played_consumers.play, target, schedule, fleet), parts)
    played = [result.played for result in results]
    subscriptions = consumed_target.with_dead_letters(
        target, [report for result in results for report in result.subscriptions], dead_before
    )
    report = _report(recording, target, played, [], settings.speed, consumed=weights.keys())
    notes = [*report.notes, *attempts.notes, *_doubts(fleet, target, settings.recorded_slots)]
    notes += [note for result in results for note in result.notes]
    if unconsumed := recording.queues.keys() - weights.keys():
        reason = "had no deliveries"
        if settings.slots.queues or any(map(holds_flows, unconsumed)):
            reason += " or got no slots"
        notes.append(f"no consumers were played for {_listed(unconsumed)}, which {reason}")
    report = replace(report, subscriptions=subscriptions, notes=notes)
    if not settings.verify:
        return report
    settings.progress("verifying the target", 0, None)
    mismatches = _verify(executors, target, played, before, counts, consumed=weights.keys())
    mismatches += [problem for result in results for problem in result.problems]
    mismatches += _other_dead_letters(subscriptions)
    return replace(report, verified=not mismatches, mismatches=mismatches)


def _doubts(fleet: played_consumers.Fleet, target: ReplayTarget, given: SlotCounts) -> Iterator[str]:
    """Yield a note on each subscription whose recorded handling times could not be estimated well."""
    for subscription in fleet.subscriptions:
        if not subscription.is_doubtful:
            continue
        if given.covers(subscription.queue, subscription.name):
            reason = (
                "the log fits another number of slots better than "
                f"{given.number(subscription.queue, subscription.name):,}; check that "
                "--recorded-consumers is the sum of this subscription's workers' concurrency"
            )
        else:
            reason = "the log fits several numbers of slots; give the real one with --recorded-consumers"
        yield (
            f"queue {target.queues[subscription.queue].name!r}: the estimated handling times and "
            f"waits of subscription {subscription.name!r} are doubtful, because {reason}"
        )


def _other_dead_letters(subscriptions: list[SubscriptionReport]) -> list[str]:
    return [
        f"queue {report.queue!r}: subscription {report.subscription!r} has "
        f"{report.replayed.dead:,} new dead letters instead of {report.recorded.dead:,}"
        for report in subscriptions
        if report.replayed.dead != report.recorded.dead
    ]


def _listed(queues: Collection[str]) -> str:
    names = abridged([repr(name) for name in sorted(queues)], _LISTED_MAX, grouped=True)
    return f"queue {names}" if len(queues) == 1 else f"queues {names}"


def check_consumers(
    consumers: Amounts | None, recorded_consumers: Amounts | None = None
) -> tuple[SlotCounts, SlotCounts]:
    """The slots to play, and the recorded ones. Raises: InvalidArgument."""
    slots = SlotCounts.parse(consumers, "consumers", has_multiples=True)
    recorded_slots = SlotCounts.parse(recorded_consumers, "recorded_consumers", has_multiples=False)
    if consumers is None and recorded_consumers is not None:
        raise InvalidArgument("--recorded-consumers needs --consumers, the number of slots to play")
    return slots, recorded_slots


def parse_speed(speed: float | str) -> float | None:
    """A positive factor such as 10 or "10x", or None for "max". Raises: InvalidArgument."""
    text = str(speed).strip().lower()
    if text == "max":
        return None
    with suppress(ValueError):
        if 0 < (factor := float(text.removesuffix("x"))) < math.inf:
            return factor
    raise InvalidArgument(f"speed must be a positive number like 1 or 10, or max, not {text!r:.100}")


def _target_options(queue: RecordedQueue, not_copied: frozenset[str]) -> dict[str, Any]:
    """The options to create a target with."""
    copied = {name: value for name, value in queue.config.items() if name not in not_copied}
    options = options_of({"partitions": queue.partitions} | copied)
    if options.get("ordering") == "timestamp":
        # Every recorded timestamp would miss the window. The messages are published in that order.
        del options["ordering"], options["reorder_window"]
    return options


def _existing_queues(recording: Recording, settings: _ReplaySettings, *, may_feed_source: bool) -> dict[str, QueueInfo]:
    """The queues that the target already has, by source name.

    Raises: QueueNotFound; InvalidArgument if one cannot take the messages, or is a queue of the source,
    or if the target is open and the source secured. `may_feed_source` is whether `into_source` applies.
    """

    async def look(client: PartitionClient) -> dict[str, QueueInfo]:
        check_not_weaker(
            is_source_secured=recording.is_secured,
            is_target_secured=await is_secured(client),
            target="the target",
            allow_open=settings.allow_open,
        )
        cluster = await client.cluster_id()
        recorded_ids = {queue.id for queue in recording.queues.values()}
        existing = {}
        for name, queue in recording.queues.items():
            try:
                info = existing[name] = await client.queue_info(prefixed(settings.prefix, name))
            except QueueNotFound:
                continue
            if f"{cluster}/{info.id}" in recorded_ids and not (may_feed_source and settings.into_source):
                again = ", or --into-source to deliver its messages again" if may_feed_source else ""
                raise InvalidArgument(
                    f"queue {info.name!r} would be replayed into itself; use another cluster or --prefix{again}"
                )
            if info.is_encrypted != bool(queue.config.get("encrypted")):
                side = "target" if info.is_encrypted else "source"
                raise InvalidArgument(
                    f"queue {info.name!r} is encrypted only in the {side}, and replay copies bodies "
                    "as they are stored; use --prefix to replay into a new queue"
                )
        return existing

    if not recording.queues:
        raise QueueNotFound(f"{recording.name} has no queues to replay")
    return settings.connection.call(look)


def _refuse_by_messages(
    executors: spark_tasks.TaskRunner, recording: Recording, existing: dict[str, QueueInfo], settings: _ReplaySettings
) -> None:
    """Raise InvalidArgument for an existing queue that only the recorded messages show to be unsuitable."""
    if not settings.into_source:
        refuse_restored_source(executors, recording, settings.connection, existing)
    replay_checks.refuse_unfit(executors, recording, existing)


def _create_missing(
    recording: Recording, existing: dict[str, QueueInfo], settings: _ReplaySettings, not_copied: frozenset[str]
) -> tuple[ReplayTarget, list[str]]:
    """The target with all its queues, and the names of those that had to be created."""

    async def create_one(client: PartitionClient, name: str, options: dict[str, Any]) -> None:
        await client.create_queue(prefixed(settings.prefix, name), **options)

    async def create(client: PartitionClient) -> dict[str, QueueInfo]:
        created = {}
        for name, queue in recording.queues.items():
            if name not in existing:
                await with_known_options(partial(create_one, client, name), _target_options(queue, not_copied))
                created[name] = await client.queue_info(prefixed(settings.prefix, name))
        return created

    created = settings.connection.call(create)
    filters = settings.connection.call(partial(_filters_of, existing))
    target = ReplayTarget(settings.connection, existing | created, secrets.token_hex(16), filters)
    return target, [info.name for info in created.values()]


async def _filters_of(queues: dict[str, QueueInfo], client: PartitionClient) -> dict[str, dict[str, str]]:
    texts = {}
    for name, info in queues.items():
        if filters := (await client.describe_queue(info.name)).filters:
            texts[name] = {subscription: encode_filter(own) for subscription, own in filters.items()}
    return texts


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
    first_times: Callable[[], list[int | None]], settings: _ReplaySettings, *, ahead: int = 0
) -> ReplaySchedule | None:
    """Start far enough in the future for every task to be running by then.

    `first_times` runs tasks that start as slowly as those of the replay. The speed "max" has no schedule.
    `ahead` messages are to be published before the start.
    """
    if settings.speed is None:
        return None
    begun = time.monotonic()
    origin_us = min(filter(None, first_times()), default=0)
    lead_seconds = _LEAD_SECONDS + ahead * _LEAD_SECONDS_PER_MESSAGE
    start = time.time() + lead_seconds + 2 * (time.monotonic() - begun)
    return ReplaySchedule(settings.column, origin_us, start, settings.speed)


@contextmanager
def _watching(target: ReplayTarget, before: int, total: int | None, progress: spark_tasks.Progress) -> Iterator[None]:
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
    executors: spark_tasks.TaskRunner,
    target: ReplayTarget,
    played: list[PublishResults],
    before: dict[QueuePartition, int],
    counts_before: _Subscriptions,
    *,
    consumed: Collection[str] = (),
) -> list[str]:
    """Read the target back, and list the mismatches. `consumed` names the queues whose consumers were played."""
    checks, counts = [], _subscriptions(target)
    for (name, partition), end in _ends(target).items():
        expected: dict[int, replay_player.Fingerprint] = {}
        for each in played:
            expected |= each.expected.get((name, partition), {})
        offsets = range(before[name, partition], end)
        outcomes = None
        if name not in consumed:
            filtered = Counter[str]()
            for each in played:
                filtered.update(each.filtered.get((name, partition), {}))
            outcomes = SubscriptionOutcomes(counts_before[name, partition], counts[name, partition], filtered)
        checks.append(TargetCheck(target.queues[name], partition, offsets, expected, outcomes))
    count = min(executors.slots, len(checks))
    shares = [checks[at::count] for at in range(count)]
    results = executors.map(partial(replay_player.verify, target.connection), shares)
    doubts = [
        f"queue {name!r}, partition {partition} of the source repeats dedup ids, and does not record "
        "which of those messages it delivered; if its dedup_window was ever changed, the target "
        "may deliver others. Replay from the running cluster, or a new export of it"
        for each in played
        for name, partition in each.doubts
    ]
    return sorted(problem for problems in [*results, doubts] for problem in problems)


def _notes(recording: Recording, target: ReplayTarget, consumed: Collection[str]) -> Iterator[str]:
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
        delay = ours.get("delay_us")
        # Played consumers get each message after its recorded delay.
        if delay and name not in consumed and replay_checks.unrecorded_delay(source, info) is None:
            yield f"queue {info.name!r} delivers each message without a due time {delay / SECOND:g} s after its replay"
        if ttl := ours.get("message_ttl_us"):
            yield f"queue {info.name!r} expires each message {ttl / SECOND:g} s after its replay"
        elif theirs.get("message_ttl_us"):
            yield f"queue {info.name!r} has no message_ttl, unlike its source"


def _report(
    recording: Recording,
    target: ReplayTarget,
    played: list[PublishResults],
    created: list[str],
    speed: float | None,
    *,
    consumed: Collection[str] = (),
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
        notes=[
            *(f"the source may lack messages: {gap}" for gap in recording.gaps),
            *_notes(recording, target, consumed),
        ],
    )
