"""Defines the statistics that Spark computes for `raftq analyze`, and from which the driver makes findings.

Their number does not grow with the log. The span is the analyzed range of time. A task is the name of a
job's function, as in Celery. An attempt is one delivery of one message, and a session is one client's identity
in a Raft group. Users get these types in an `AnalysisReport`.

Times are seconds since 1970, and durations are seconds.

A *wait* runs from when a message is due until it is delivered, or until it is removed or the analysis
ends if it never is. A wait *misses* the SLO if it is longer. A *bad period* is a range of time during
which some message of a subscription was in a wait that missed.

A message is *late* if more than the SLO passes from when it is first due until it succeeds, becomes a
dead letter or the analysis ends. Unlike a wait, that includes retries and the time in a consumer's buffer.
"""

import json
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from raftq.base.limits import SECOND
from raftq.base.queue_options import DEFAULTS
from raftq.base.text.rates import parse_rate
from raftq.broker.queue.config import BY_KEY, QueueConfig

SUBSCRIPTIONS_MAX: Final = 10_000
"""This many subscriptions get totals. Short-lived ones could add up to millions in a month."""
WITH_TASKS_MAX: Final = 1_000
"""This many get the totals of their tasks."""
DETAILED_MAX: Final = 30
"""This many also get timelines, bad periods, errors and keys."""
PERIODS_MAX: Final = 5
ERRORS_MAX: Final = 10
KEYS_MAX: Final = 10
"""These three bound the lists that a report shows for one subscription."""
FAILED_MINUTE_SECONDS: Final = 60
HOLD_SECONDS_MIN: Final = 5
"""A dead consumer's deliveries are requeued a second or a few later. Only a longer time shows a hang."""


class QueueLimits(NamedTuple):
    """A queue's limits at one time.

    The fields have the names of the options. Times are seconds, rates are per second, and 0 is no limit.

    `event_tables` writes them as JSON into an event whenever they change.
    """

    visibility_timeout: float = DEFAULTS["visibility_timeout_us"] / SECOND
    delivery_rate: float = 0.0
    delivery_rate_per_key: float = 0.0
    max_in_flight: int = 0
    max_in_flight_per_key: int = 0
    max_messages: int = 0
    is_ordered_by_key: bool = False

    @classmethod
    def of(cls, config: QueueConfig) -> "QueueLimits":
        return cls(
            visibility_timeout=config.visibility_timeout_us / SECOND,
            delivery_rate=float(parse_rate(config.delivery_rate, "delivery_rate")),
            delivery_rate_per_key=float(parse_rate(config.delivery_rate_per_key, "delivery_rate_per_key")),
            max_in_flight=config.max_in_flight,
            max_in_flight_per_key=config.max_in_flight_per_key,
            max_messages=config.max_messages,
            is_ordered_by_key=config.ordering == BY_KEY,
        )

    @classmethod
    def from_json(cls, text: str) -> "QueueLimits":
        return cls(**json.loads(text))

    def to_json(self) -> str:
        """An object with the fields that differ from their defaults."""
        fields = self._asdict().items()
        defaults = self._field_defaults
        return json.dumps({name: value for name, value in fields if value != defaults[name]})


class LimitsChange(NamedTuple):
    """The limits that a queue has had since a time, in seconds since 1970."""

    since: float
    limits: QueueLimits


class Stretch(NamedTuple):
    """A range of time, in seconds since 1970."""

    start: float
    stop: float

    @property
    def seconds(self) -> float:
        return self.stop - self.start

    def overlap(self, other: "Stretch") -> float:
        return max(min(self.stop, other.stop) - max(self.start, other.start), 0)

    def touches(self, other: "Stretch", margin: float = 0) -> bool:
        """Whether at most `margin` seconds lie between the two."""
        return self.start <= other.stop + margin and other.start <= self.stop + margin

    def of(self, timeline: Sequence["Bucket"]) -> list["Bucket"]:
        """The buckets of the timeline that overlap this range."""
        return [each for each in timeline if each.stop > self.start and each.start <= self.stop]


def hull(stretches: Iterable[Stretch]) -> Stretch:
    """The shortest range that covers all the given ones, of which there must be at least one."""
    starts, stops = zip(*stretches, strict=True)
    return Stretch(min(starts), max(stops))


class Silence(NamedTuple):
    """A time without events in a Raft group of a queue. A send waited through it, or a new leader ended it."""

    stretch: Stretch
    blocked_seconds: float
    """A send waited through this much of its end."""
    has_election: bool


class Endings(NamedTuple):
    """How some deliveries ended. Each counts in exactly one of the first six fields."""

    acked: int = 0
    raised: int = 0
    """A consumer reported a failure."""
    timed_out: int = 0
    lost: int = 0
    """The consumer vanished, or the process that ran the handler died."""
    returned: int = 0
    """A consumer requeued them unprocessed, postponed them, or closed."""
    held: int = 0
    """They were still in flight."""
    acked_late: int = 0
    """The messages that a consumer deleted after their delivery had timed out."""
    repeated: int = 0
    """The deliveries that followed one which had timed out."""
    postponed: int = 0
    """Those of `returned` whose handlers asked for another run later, without a failure."""
    overdue: int = 0
    """Those of `raised` that had reached `max_handling_time`."""
    at_limit: int = 0
    """Those that reached the `delivery_limit`."""
    expired: int = 0
    """The messages whose time to live ended while they were due."""
    overflowed: int = 0
    """The messages that a full queue removed while they were due."""
    cancelled: int = 0
    """The messages that were cancelled while they were not in flight."""

    @property
    def given_back(self) -> int:
        return self.returned - self.postponed

    @property
    def ended(self) -> int:
        """The deliveries that succeeded or failed."""
        return self.acked + self.raised + self.timed_out + self.lost


class Percentiles(NamedTuple):
    """Durations in seconds. All are None if nothing was measured."""

    p50: float | None = None
    p99: float | None = None
    max: float | None = None


class Retries(NamedTuple):
    """The attempts at messages that have failed before."""

    attempts: int = 0
    succeeded: int = 0
    failed: int = 0
    failed_seconds: float = 0.0
    """The time in flight of those that failed."""


@dataclass(frozen=True, kw_only=True)
class Totals:
    """One subscription's figures for the whole span."""

    name: str
    subscription: str
    is_unconsumed_log: bool = False
    """Whether the queue has `retain="log"`, and its default subscription has never had an ack."""
    messages: int = 0
    attempts: int = 0
    outcomes: dict[str, int] = field(default_factory=dict)
    """The number of attempts with each outcome."""
    given_back: int = 0
    """The nacked attempts that a consumer never started, such as those from its prefetch buffer."""
    failed: int = 0
    failed_seconds: float = 0.0
    dead: int = 0
    wait: Percentiles = field(default_factory=Percentiles)
    """Of the waits that ended in a delivery."""
    in_flight: Percentiles = field(default_factory=Percentiles)
    """Of the attempts that ended, and were not requeued unprocessed."""
    completion: Percentiles = field(default_factory=Percentiles)
    """From when a message was first due to its success."""
    late: int = 0
    met: int = 0
    """Messages that were delivered, and none of whose waits missed the SLO."""
    missed: int = 0
    """Messages with a wait that missed the SLO, or that were removed while they were due."""
    waiting: int = 0
    """The backlog at the end."""
    oldest_waiting_seconds: float | None = None
    removed: int = 0
    """Messages that were discarded or became dead letters while they were due."""
    removals: Mapping[str, int] = field(default_factory=dict)
    """The same by their reason. Tasks have none."""
    retries: Retries = field(default_factory=Retries)
    endings: Endings = field(default_factory=Endings)
    in_flight_seconds: float = 0.0
    """The sum for all attempts."""
    extents: Mapping[str, Stretch] = field(default_factory=dict)
    """For each kind of event in `totals.EXTENTS`, such as "failed", the time from the first to the last."""
    error: str | None = None
    """One of the errors that consumers reported."""
    tasks: Sequence["Totals"] = ()
    """The same figures by task, beginning with the worst. The `name` of each is that of its task."""

    @property
    def slo_share(self) -> float | None:
        """None if no message has met or missed the SLO yet."""
        judged = self.met + self.missed
        return self.met / judged if judged else None


class Bucket(NamedTuple):
    """What happened in a subscription during one step of a timeline."""

    start: float
    seconds: float
    arrived: int = 0
    """Messages that became due for their first attempt."""
    retried: int = 0
    """Messages that became due again after a failure."""
    delivered: int = 0
    handled: int = 0
    """Attempts that a consumer ended with an ack or a failure."""
    failed: int = 0
    longest_wait: float = 0.0
    """Of the waits that began in the bucket."""
    timed: int = 0
    """The deliveries of the bucket that a consumer went on to handle, or that are still in flight."""
    timed_seconds: float = 0.0
    """The sum of their times in flight."""
    backlog: float = 0.0
    """The mean number of messages that were due and not delivered."""
    backlog_at_end: int = 0
    in_flight: float = 0.0
    """The mean number of messages in flight."""
    sessions: float = 0.0
    """The mean number of consumers' sessions, each counted from its first activity to its last."""
    raised: int = 0
    """The failures that a handler reported."""
    missed: int = 0
    """The waits that began in the bucket and missed the SLO."""
    late: int = 0
    """The late messages that were first due in the bucket."""
    late_seconds: float = 0.0
    """The sum of the times that they took."""
    scheduled: int = 0
    """Those of `arrived` that were sent more than an SLO earlier."""
    in_flight_at_end: int = 0
    acked: int = 0
    """This field and the next ten are those of `Endings`."""
    timed_out: int = 0
    lost: int = 0
    returned: int = 0
    acked_late: int = 0
    repeated: int = 0
    postponed: int = 0
    overdue: int = 0
    at_limit: int = 0
    expired: int = 0
    overflowed: int = 0
    will_time_out: int = 0
    """The deliveries of the bucket that went on to time out."""
    done: int = 0
    """The deliveries of the bucket that a consumer went on to handle."""
    done_seconds: float = 0.0
    """The sum of their times in flight."""
    failing: float = 0.0
    """The part of `in_flight` whose handlers went on to report a failure."""
    timing_out: float = 0.0
    """The part of `in_flight` that went on to time out."""
    postponing: float = 0.0
    """The part of `in_flight` that went on to be postponed."""
    slow: float = 0.0
    """The part of `in_flight` that was handled, but only after a long time: an SLO and `HOLD_SECONDS_MIN`."""
    stuck: float = 0.0
    """The part of `in_flight` that stayed with a session for as long, and was never handled."""
    backing_off: float = 0.0
    """The mean number of messages that have failed, and are not due again yet."""
    cancelled: int = 0
    """That of `Endings`. It is last, because a pickled report has the fields by position."""

    @property
    def stop(self) -> float:
        return self.start + self.seconds


def endings_of(buckets: Sequence[Bucket]) -> Endings:
    """Add up the deliveries that ended in consecutive buckets of a `CloseUp`, or were in flight after the last."""
    names = [name for name in Endings._fields if name != "held"]
    counts = {name: sum(getattr(bucket, name) for bucket in buckets) for name in names}
    return Endings(held=buckets[-1].in_flight_at_end if buckets else 0, **counts)


class Activity(NamedTuple):
    """Means over some buckets. Rates are per second."""

    seconds: float
    arrival_rate: float
    retry_rate: float
    handling_rate: float
    in_flight: float
    sessions: float
    in_flight_seconds: float | None
    """The mean time in flight; None without deliveries."""


def activity_of(buckets: Sequence[Bucket]) -> Activity:
    """Average the rates and levels of some buckets, of which there must be at least one."""
    seconds = sum(bucket.seconds for bucket in buckets)
    timed = sum(bucket.timed for bucket in buckets)
    timed_seconds = sum(bucket.timed_seconds for bucket in buckets)
    return Activity(
        seconds=seconds,
        arrival_rate=sum(bucket.arrived for bucket in buckets) / seconds,
        retry_rate=sum(bucket.retried for bucket in buckets) / seconds,
        handling_rate=sum(bucket.handled for bucket in buckets) / seconds,
        in_flight=sum(bucket.in_flight * bucket.seconds for bucket in buckets) / seconds,
        sessions=sum(bucket.sessions * bucket.seconds for bucket in buckets) / seconds,
        in_flight_seconds=timed_seconds / timed if timed else None,
    )


@dataclass(frozen=True, kw_only=True)
class BadPeriod:
    """A time of overlapping waits that missed the SLO, from the start of the first to the end of the last."""

    start: float
    stop: float
    missed: int
    """The number of waits that missed the SLO."""
    longest_wait: float
    is_ongoing: bool = False
    """Whether one of those waits had not ended when the source did."""
    peak_backlog: int = 1
    """The highest backlog at the end of a step of `detailed_timelines.period_window`. A missed wait makes at least 1.
    """
    timeline: Sequence[Bucket] = ()
    """A detailed timeline, which begins well before the period."""


class ErrorGroup(NamedTuple):
    """The failed attempts whose errors differ only in ids and numbers."""

    error: str
    example: str
    attempts: int
    dead: int
    in_flight_seconds: float
    first_at: float
    last_at: float


class KeyLoad(NamedTuple):
    """The attempts at the messages of one key."""

    key: bytes
    attempts: int
    failed: int
    in_flight_seconds: float
    share: float
    """Of the subscription's time in flight."""


def minute_seconds(slo_seconds: float) -> int:
    """The length of a `LateMinute`. It shrinks with a short SLO, or incidents many SLOs apart would merge."""
    return min(max(round(2 * slo_seconds), 1), 60)


class LateMinute(NamedTuple):
    """The late messages of one task that were first due in one minute. An unknown task is ""."""

    task: str
    start: float
    """When the first of them was due."""
    stop: float
    """When the last of them finished."""
    late: int
    is_ongoing: bool = False


class FailedMinute(NamedTuple):
    """The attempts of one task that failed in one minute."""

    task: str
    start: float
    stop: float
    failed: int


class Crasher(NamedTuple):
    """A poison message: its consumers vanished again and again while it was in flight."""

    partition: int
    offset: int
    task: str
    key: bytes | None
    lost: int
    """How many of its deliveries were lost."""
    extent: Stretch
    """From the first loss to the last."""
    is_dead: bool


class Hold(NamedTuple):
    """A stuck delivery, which counts in `Bucket.stuck`. `ending` names a field of `Endings`."""

    stretch: Stretch
    session: int
    task: str
    partition: int
    offset: int
    ending: str


class Crash(NamedTuple):
    """The deliveries that one session lost at one time, and their tasks."""

    time: float
    session: int
    tasks: frozenset[str]


class Usage(NamedTuple):
    """What the consumers of a subscription did in some time."""

    deliveries: int = 0
    seconds: float = 0.0
    """The sum of those deliveries' times in flight."""

    @property
    def mean_seconds(self) -> float:
        return self.seconds / self.deliveries if self.deliveries else 0.0


class Share(NamedTuple):
    """The mean number of a subscription's messages in flight at one session, before and during an episode."""

    before: float
    during: float


class Neighbor(NamedTuple):
    """Any subscription's load before and during an episode, a time in which one had unusually many late messages."""

    name: str
    subscription: str
    before: Usage
    during: Usage
    sessions: Mapping[int, Share]


class CloseUp(NamedTuple):
    """A detailed timeline of a subscription: short steps from well before some trouble until after it."""

    timeline: Sequence[Bucket]
    tasks: Mapping[str, Sequence[Bucket]]
    keys: Mapping[bytes, Sequence[Bucket]]
    """The keys with the most late messages. They have only `detailed_timelines.KEY_FIELDS`."""
    errors: Mapping[str, Sequence[Bucket]]
    """The largest groups of errors. They have only `detailed_timelines.PART_FIELDS`."""
    sessions: Mapping[int, Sequence[Bucket]] = {}
    """The sessions with the most trouble. They have only `detailed_timelines.SESSION_FIELDS`."""
    lives: Mapping[int, Stretch] = {}
    """From the first activity of each session to its last. It is empty if there were thousands."""
    holds: Sequence[Hold] = ()
    """The longest stuck deliveries."""
    crashes: Sequence[Crash] = ()
    """The earliest crashes, in the order of time."""
    neighbors: Sequence[Neighbor] = ()
    """Only the worst episodes of an analysis have them."""


@dataclass(frozen=True, kw_only=True)
class Details:
    """The timelines and lists that only the worst subscriptions get. Lists begin with the worst item."""

    timeline: Sequence[Bucket] = ()
    periods: Sequence[BadPeriod] = ()
    errors: Sequence[ErrorGroup] = ()
    keys: Sequence[KeyLoad] = ()
    late_minutes: Sequence[LateMinute] = ()
    failed_minutes: Sequence[FailedMinute] = ()
    crashers: Sequence[Crasher] = ()
    pauses: Sequence[Stretch] = ()
    close_ups: Sequence[CloseUp] = ()
    """One for each range of time in `findings.examined_times`."""
    silences: Sequence[Silence] = ()
    """Those that blocked a send for longest come first, and then the longest."""


class SubscriptionAggregates(NamedTuple):
    """One subscription's statistics. `details` is None for all but the first `DETAILED_MAX`."""

    totals: Totals
    details: Details | None = None


@dataclass(frozen=True, kw_only=True)
class Aggregates:
    """Everything from which a report is made. The times are None if there are no messages."""

    since: float | None
    until: float | None
    slo_seconds: float
    subscriptions: Sequence[SubscriptionAggregates] = ()
    """Those with the most missed messages come first, then the most failures, then the busiest."""
    omitted: int = 0
    """The number of subscriptions beyond `SUBSCRIPTIONS_MAX`."""
    gaps: Sequence[str] = ()
    outages: Sequence[Stretch] = ()
    """The silences in a group's log that ended with a new leader."""
    limits: Mapping[str, Sequence[LimitsChange]] = field(default_factory=dict)
    """By the name of a queue, in the order of time."""
    groups: Mapping[str, frozenset[int]] = field(default_factory=dict)
    """By the name of a queue, the Raft groups that delivered its messages."""
    silences: Mapping[str, Sequence[Silence]] = field(default_factory=dict)
    """By the name of a queue."""
