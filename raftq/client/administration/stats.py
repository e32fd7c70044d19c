"""Defines the public results of `AsyncClient.queue_stats`, and builds them from a node's response."""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace

from raftq.base.batch import HeaderValue
from raftq.base.filters import decode_filter
from raftq.base.ids import DEFAULT_SUBSCRIPTION
from raftq.base.wire import operations as ops
from raftq.client.ports import SECOND_US
from raftq.client.results import Lag


@dataclass(frozen=True, slots=True)
class SubscriptionStats:
    """One subscription's messages by state. Rates are messages per second over about 5 seconds."""

    depth: int
    """Unacknowledged messages: ready, in flight and delayed."""
    ready: int
    in_flight: int
    delayed: int
    dead: int
    settled: int
    discarded: int
    oldest_age: float
    """The seconds of `lag`."""
    deliver_rate: float
    settle_rate: float
    consumers: int
    """Connected clients that have received from it, and an estimate of its SQS workers and other
    lease clients. May be a few seconds old."""
    held_by: str | None = field(default=None, kw_only=True)
    """"paused", or the delivery limit that holds ready messages back, such as "max_in_flight"."""
    is_unused: bool = field(default=False, kw_only=True)
    """Whether it is the "default" of a log, and no receive or consumer has asked for it."""
    retrying: int | None = field(default=None, kw_only=True)
    """An estimate of the unacknowledged messages that have failed."""
    is_failing: bool = field(default=False, kw_only=True)
    """Whether so much is failing that `why` gives the reason "failing"."""
    filter: dict[str, list[HeaderValue]] | None = field(default=None, kw_only=True, hash=False)
    """The values that it accepts for each header; None if it gets every message."""
    lag: Lag = field(default=Lag(), kw_only=True)
    """How far it is behind. A flow that is in flight to a worker does not count."""
    forwarded: int | None = field(default=None, kw_only=True)
    """Those of `discarded` that have gone to a dead-letter queue. None if a node of 0.9.0 has counted."""
    recently_dead: int = field(default=0, kw_only=True)
    """A lower bound of the messages that became dead letters in the last five minutes, forwarded or not."""


@dataclass(frozen=True, slots=True)
class QueueStats:
    """One queue and its subscriptions."""

    name: str
    partitions: int
    unavailable_partitions: int
    """Partitions whose leader did not respond. The other numbers leave them out."""
    backlog_bytes: int
    """Size of the messages that some subscription has not acknowledged."""
    published: int
    """Messages since the queue was created."""
    publish_rate: float
    """Messages per second over about 5 seconds."""
    subscriptions: Mapping[str, SubscriptionStats]
    id: int | None = field(default=None, kw_only=True)
    """Differs from that of an earlier queue with this name."""
    dead_letter_queue: str | None = field(default=None, kw_only=True)
    """Where its dead letters are forwarded. They then no longer count as `dead`."""
    dead_letter_queue_depth: int | None = field(default=None, kw_only=True)
    """The unacknowledged messages there, from all sources. None if that queue is unavailable, or
    the user may not see it."""
    dead_letter_sources: tuple[str, ...] | None = field(default=None, kw_only=True)
    """Up to 20 of the user's queues that forward their dead letters here; None if there are none."""
    restoring_from: str | None = field(default=None, kw_only=True)
    """The id of a backup, until the queue's restore from it has finished."""
    is_standby: bool = field(default=False, kw_only=True)
    standby_lag: float | None = field(default=None, kw_only=True)
    """The age of a standby's copy in seconds; None before the first is complete."""
    retained_messages: int | None = field(default=None, kw_only=True)
    """What a log retains. This and the next two are None for other queues."""
    retained_bytes: int | None = field(default=None, kw_only=True)
    cursor_lag: int | None = field(default=None, kw_only=True)
    """The retained messages that some reader's cursor has not passed."""
    unmatched: int = field(default=0, kw_only=True)
    """Messages that no subscription got, because they matched no filter."""
    cursors: Mapping[str, Lag] = field(default_factory=dict, kw_only=True)
    """The lag of readers' cursors, oldest first; at most 256."""

    @property
    def lag(self) -> Lag:
        """The oldest lag of a subscription or a log's cursor. A log's "default" counts once it is consumed."""
        lags = [each.lag for each in without_unused_backlog(self).subscriptions.values()]
        if self.retained_messages is not None:
            lags += self.cursors.values()
        return max(lags, default=Lag())

    @property
    def depth(self) -> int:
        """The depth of the subscription that is furthest behind."""
        return max((each.depth for each in self.subscriptions.values()), default=0)


def without_unused_backlog(queue: QueueStats) -> QueueStats:
    """Return a log's figures without the backlog of its "default" subscription, if nobody consumes that.

    The messages of a dead-letter queue still count, because they wait for an operator.
    """
    found = queue.subscriptions.get(DEFAULT_SUBSCRIPTION)
    if found is None or not found.is_unused or queue.dead_letter_sources:
        return queue
    emptied = replace(found, depth=0, ready=0, delayed=0, oldest_age=0, lag=Lag())
    return replace(queue, subscriptions={**queue.subscriptions, DEFAULT_SUBSCRIPTION: emptied})


def with_dead_letter_depth(queue: QueueStats, known: Mapping[str, QueueStats]) -> QueueStats:
    target = known.get(queue.dead_letter_queue or "")
    if target is None or target.unavailable_partitions:
        return queue
    return replace(queue, dead_letter_queue_depth=target.depth)


def most_in_dead_letter_queue(queue: QueueStats, subscription: SubscriptionStats) -> int | None:
    """Return how many of the messages in the queue's dead-letter queue can be this subscription's; None if unknown."""
    depth, forwarded = queue.dead_letter_queue_depth, subscription.forwarded
    if not queue.dead_letter_queue or forwarded == 0:
        return 0
    return depth if depth is None or forwarded is None else min(depth, forwarded)


def standby_lag_of(row: ops.StandbyLag) -> float | None:
    micros = row.get("standby_lag_us")
    return None if micros is None else micros / 1e6


def lags_of(rows: Mapping[str, ops.Lag]) -> dict[str, Lag]:
    return {name: Lag(age_us / SECOND_US, messages) for name, (age_us, messages) in rows.items()}


def queue_stats_of(row: ops.NamedSample) -> QueueStats:
    is_log = 0 < row["log_partitions"] >= row["partitions"] - row["unavailable_partitions"]
    return QueueStats(
        row["name"],
        row["partitions"],
        row["unavailable_partitions"],
        row["backlog_bytes"],
        row["published"],
        row["publish_rate"],
        {name: _subscription_of(each) for name, each in sorted(row["subscriptions"].items())},
        id=row["id"],
        dead_letter_queue=row["dead_letter_queue"],
        dead_letter_sources=tuple(row["dead_letter_sources"]) or None,
        restoring_from=row.get("restoring_from"),
        is_standby="standby_lag_us" in row,
        standby_lag=standby_lag_of(row),
        retained_messages=row["retained_messages"] if is_log else None,
        retained_bytes=row["retained_bytes"] if is_log else None,
        cursor_lag=row["cursor_lag"] if is_log else None,
        unmatched=row["unmatched"],
        cursors=lags_of(row.get("cursors", {})),
    )


def _subscription_of(row: ops.SubscriptionSample) -> SubscriptionStats:
    depth = row["ready"] + row["in_flight"] + row["delayed"]
    age = row["oldest_age_us"] / SECOND_US
    # A leader of 0.9.0 reports only the age.
    behind = row.get("lag_messages") or (depth if age else 0)
    return SubscriptionStats(
        depth,
        row["ready"],
        row["in_flight"],
        row["delayed"],
        row["dead"],
        row["settled"],
        row["discarded"],
        age,
        row["deliver_rate"],
        row["settle_rate"],
        row["consumers"],
        held_by=row["limit"] or None,
        is_unused=row["is_unused"],
        retrying=row["retrying"],
        is_failing=row["is_failing"],
        filter=decode_filter(row["filter"]) if row["filter"] else None,
        lag=Lag(age, behind),
        forwarded=row.get("forwarded"),
        recently_dead=row["died"],
    )
