"""Explains why a queue is not delivering, the most important reason first, for `raftq queue why`. No I/O.

`why.py` collects the facts. Message counts come from the group leaders' applied state. Consumer counts come from the
nodes' periodic status reports, and may be a few seconds old. Each reason has advice, the supporting facts, and a
stable code:

    being restored            restoring, and no other reason
    not promoted              standby, and no other reason
    being deleted             deleting
    unavailable               no_leader, partition_moving, replica_damaged
    rejects publishes         disk_full, too_many_failed, queue_full: one subscription can fill it for all
    loses messages            near_miss: a filter rejects a header only for its type, such as "7" for 7
    dead letters are stuck    not_forwarded
    stopped by an option      paused, or the name of the option that sets a delivery limit
    a backlog is being read   indexing
    many failures             failing, after any reason why ready messages are not delivered
    overtaken by others       oldest_message; otherwise another reason names it (see `oldest_message.py`)
    delivering                moving, and key_blocked if a hot key fills the look-ahead window
    ready but not delivered   key_blocked, handing_out, consumers_unknown, no_consumer, no_credit
    not ready                 in_flight, delayed, empty
    read by readers           log, instead of no_consumer if "default" has never received
    slows the queue down      slow_disk, slow_link, starved_process
    harmless so far           replica_damaged, if another replica leads
    behind a log's retention  beyond_retention, losing_messages, for any subscription

Nothing is guessed: if a node's status is missing, the reason says so.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from datetime import UTC, datetime
from typing import Any, Final, NamedTuple

from raftq.base.batch.returned import SOME_OTHER
from raftq.base.filters import describe_filter
from raftq.base.filters.near_misses import NearMiss
from raftq.base.limits import MAX_FAILED_SPANS, SECOND
from raftq.base.queue_options import NO_POLICY, SubscriptionPolicy
from raftq.base.reserved_names import LONG_RUNNING_EXPLANATION, is_long_running
from raftq.base.subscription_policy import own_options
from raftq.base.text.display import in_quotes
from raftq.base.text.quantities import counted, rounded_duration
from raftq.base.text.rates import parse_rate
from raftq.base.text.shell_commands import queue_command, raftq_command
from raftq.base.wire import operations as ops
from raftq.base.wire.operations.node_rpcs import FullPartition
from raftq.broker.presence.status_table import Consumer
from raftq.broker.queue.administration.queries import HOLDERS_MAX
from raftq.broker.queue.config import BY_KEY, DEFAULT_SUBSCRIPTION, REJECT, QueueConfig
from raftq.broker.queue.ordering.message_groups import SEARCH_WINDOW
from raftq.broker.queue.producing.largest_backlog import largest_backlog
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.state.subscription import DELIVERY_RATE, MAX_IN_FLIGHT, PAUSED
from raftq.broker.server.admin.oldest_message import explain_oldest
from raftq.broker.server.stats.consumer_activity import RECENT_US
from raftq.broker.server.stats.lag import MeasuredLag
from raftq.broker.server.stats.message_rates import WINDOW_SECONDS
from raftq.broker.server.stats.recent_failures import DIED_WITHIN_MINUTES, REPEATED_FAILURES, RecentFailures, is_failing
from raftq.log.host.replica_health import full_text

_NAMED_AT_LIMIT_MAX: Final = 5
_AT_RATE: Final = 0.9
"""A subscription that delivers this share of its rate is at the limit, even between two refills."""
_CAUSES: Final = {
    MAX_IN_FLIGHT: "delivery resumes when messages in flight are settled",
    DELIVERY_RATE: "they are delivered at that rate",
    "max_in_flight_per_key": "a key with that many in flight waits until one is settled",
    "delivery_rate_per_key": "each key's messages are delivered at that rate",
}

Finding = tuple[str, str, dict[str, Any]]
"""A code, a text and facts."""

_NEARLY_FULL: Final = 0.9
"""A batch is refused before the limit is reached."""

_NAMED_MAX: Final = 3
"""The number of consumers or cursors named in a reason's text. Its facts list more."""

_GROWTH_FACTOR: Final = 1.1
"""Rates that differ by less than this are taken to be equal."""
_GROWTH_MESSAGES_MIN: Final = 3
_FAILED_DELIVERIES_MIN: Final = 3
_SLOW: Final = {
    "disk": ("slow_disk", "check whether its volume is throttled or failing"),
    "link": ("slow_link", "check the network between them, or send less"),
    "process": ("starved_process", "raise its CPU limit, or move other work off its machine"),
}
"""The code and the advice for each kind of slowness."""
_RECENTLY: Final = f"in the last {RECENT_US // SECOND} s"

_REMEDY = "start its consumer, or unsubscribe it"


def limit_reasons(
    queue: str, config: QueueConfig, status: ops.SubscriptionStatus, ready: int, subscription: str
) -> Iterator[Finding]:
    """`config` has the policy applied. The fact `is_own` marks a pause or a limit that is the subscription's own."""
    rows = status.get("limited", ())
    policy = SubscriptionPolicy(*status.get("policy", NO_POLICY))
    own = own_options(policy)
    if own.get(PAUSED):
        resume = queue_command("resume", queue, "--subscription", subscription)
        text = f"the subscription is paused, with {ready} ready; sends go on. Resume it with `{resume}`"
        yield PAUSED, text, {"ready": ready, "is_own": True}
        return
    if config.paused or any(option == PAUSED for _, option, _ in rows):
        text = (
            f"the queue is paused, with {ready} ready; sends go on. Resume it with `{queue_command('resume', queue)}`"
        )
        yield PAUSED, text, {"ready": ready}
        return
    rate = parse_rate(config.delivery_rate, DELIVERY_RATE)
    is_at_rate = ready and rate and status["rates"]["delivered"] >= _AT_RATE * rate
    for option in _CAUSES:
        waiting = {partition: count for partition, limit, count in rows if limit == option}
        if not waiting and option == DELIVERY_RATE and is_at_rate:
            waiting = dict.fromkeys(range(config.partitions), 0) | {0: ready}
        # This node's metadata may lag behind the partitions.
        if waiting and getattr(config, option):
            yield _reached(queue, config, option, waiting, owner=subscription if option in own else "")


def _reached(queue: str, config: QueueConfig, option: str, waiting: dict[int, int], *, owner: str) -> Finding:
    """`owner` is the subscription if the limit is its own."""
    stored, partitions, ready = getattr(config, option), sorted(waiting), sum(waiting.values())
    is_rate = option.startswith(DELIVERY_RATE)
    shown = f"{stored}/s" if is_rate and isinstance(stored, int) else stored
    text = f"{option}={shown} is reached, with {ready} ready: {_CAUSES[option]}"
    if option in (MAX_IN_FLIGHT, DELIVERY_RATE) and len(partitions) < config.partitions:
        names = ", ".join(map(str, partitions[:_NAMED_AT_LIMIT_MAX])) + " and others" * (
            len(partitions) > _NAMED_AT_LIMIT_MAX
        )
        text += (
            f". The limit is divided evenly among {config.partitions} partitions, and the share of "
            f"partition {names} is used up"
        )
    flag = option.replace("_", "-")
    command = queue_command("update", queue, "--" + flag)
    if owner:
        command = raftq_command("queue update-subscription", queue, owner, options=["--" + flag])
    text += f". To allow more, raise it with `{command}`"
    limit = float(parse_rate(stored, option)) if isinstance(stored, str) else stored
    return (
        option,
        text,
        {"limit": limit, "ready": ready, "partitions": partitions} | ({"is_own": True} if owner else {}),
    )


def full_partitions(partitions: Iterable[Partition]) -> Iterator[FullPartition]:
    """Yield the partitions with several subscriptions that are nearly full, or cannot fit an average message."""
    for partition in partitions:
        config, backlog = partition.config, partition.backlog
        for option, used, limit in (
            ("max_messages", backlog.messages, config.messages_share(partition.number)),
            ("max_bytes", backlog.message_bytes, config.bytes_share(partition.number)),
        ):
            has_room = used + used // max(backlog.messages, 1) <= limit
            if not limit or (has_room and used < _NEARLY_FULL * limit):
                continue
            largest = largest_backlog(partition, in_bytes=option == "max_bytes")
            if largest is not None:
                yield FullPartition(
                    partition=partition.number,
                    option=option,
                    used=used,
                    limit=limit,
                    subscription=largest.name,
                    messages=largest.unfinished,
                )


def fullest(partitions: Iterable[FullPartition]) -> FullPartition | None:
    return max(partitions, key=lambda each: each["used"] / each["limit"], default=None)


def queue_full_text(queue: str, overflow: str, full: FullPartition) -> str:
    name = full["subscription"]
    if overflow == REJECT:
        effect = "a message that does not fit is refused, whichever wants it"
    else:
        effect = "new messages evict the oldest of any"
    if name == SOME_OTHER:
        return (
            f"another subscription fills partition {full['partition']}. All subscriptions share the limit "
            f"{full['option']}, so {effect}. Ask whoever manages the queue"
        )
    command = queue_command("why", queue, f"--subscription={name}")
    return (
        f"subscription {name!r} fills the queue, with {counted(full['messages'], 'message')} in "
        f"partition {full['partition']}, which uses {full['used']} of the {full['limit']} that "
        f"{full['option']} allows it. All subscriptions share that limit, so {effect}. Consume or "
        f"unsubscribe it, or raise the limit; `{command}` shows what it waits for"
    )


def near_miss_text(miss: NearMiss) -> str:
    return (
        f"the filter has rejected messages only for a header's type: {miss}. Send that type, or "
        "give the filter the value in both types"
    )


class QueueReason(NamedTuple):
    """One reason: a stable `code`, a `text` for the operator, and the `facts` behind it."""

    code: str
    text: str
    facts: dict[str, Any]


class LeaderlessGroup(NamedTuple):
    """A group whose leader the node `asked` cannot reach. The field names are JSON keys."""

    group: int
    partitions: tuple[int, ...]
    since_us: int
    """How long that node has had no leader for the group."""
    asked: str
    nodes: tuple[str, ...]
    missing: tuple[str, ...]
    """The nodes among `nodes` that it cannot reach."""
    cannot_vote: Mapping[str, str]
    """If the group has no quorum: what keeps each voter from voting, by node."""


class ReplicaProblem(NamedTuple):
    """A problem that a node reports with its replica. The field names are JSON keys."""

    node: str
    group: int
    text: str
    is_led_elsewhere: bool


class ConnectedConsumers(NamedTuple):
    """The subscription's consumers, according to the node status table."""

    consumers: int
    waiting: int
    idle: Mapping[tuple[int, int], Consumer]
    """A sample of the consumers, by group and session; see `Consumers.idle`."""
    unreported: tuple[str, ...]
    """Reachable nodes without a recent status report. They may have consumers."""
    unreachable: tuple[str, ...]


class LogRetention(NamedTuple):
    """What a queue with `retain="log"` retains. The field names are JSON keys."""

    retained_messages: int
    retained_bytes: int
    cursors: Mapping[str, MeasuredLag]
    """The lag of readers' cursors, oldest first."""
    default_is_unused: bool


class SubscriptionSituation(NamedTuple):
    """The input of `reasons`: the state of one subscription of a queue."""

    queue: str
    subscription: str
    counts: Sequence[ops.Counts]
    """Messages by state, for each available partition."""
    status: ops.SubscriptionStatus | None
    """Merged over the available partitions; None if there are none."""
    leaderless: Sequence[LeaderlessGroup]
    damages: Sequence[ReplicaProblem]
    full: Sequence[str]
    """Leaders whose disks are full."""
    connected: ConnectedConsumers
    deletion_target: str | None = None
    """None unless the queue is being deleted; then its dead-letter queue, or ""."""
    not_forwarded: Mapping[int, str] | None = None
    """Why dead letters wait for the dead-letter queue, by partition."""
    dead_letter_queue: str = ""
    fenced: Sequence[int] = ()
    """The partitions that are out of service while they move."""
    config: QueueConfig = QueueConfig()
    slow: Sequence[ops.Slow] = ()
    """What is slow on and between the nodes of the queue's groups."""
    log: LogRetention | None = None
    consumers: Sequence[ops.NamedConsumer] = ()
    failures: RecentFailures | None = None
    fullest: FullPartition | None = None
    near_miss: NearMiss | None = None
    oldest: ops.OldestMessage | None = None


def reasons(state: SubscriptionSituation) -> Iterator[QueueReason]:
    if state.deletion_target is not None:
        yield _deleted(state, state.deletion_target)
    for group in state.leaderless:
        yield _no_leader(group)
    if state.fenced:
        yield _partition_moving(state.fenced)
    yield from (_damaged(each) for each in state.damages if not each.is_led_elsewhere)
    for node in state.full:
        yield QueueReason("disk_full", full_text(node), {"node": node})
    if state.fullest is not None:
        text = queue_full_text(state.queue, state.config.overflow, state.fullest)
        yield QueueReason("queue_full", text, dict(state.fullest))
    if state.near_miss is not None:
        yield QueueReason("near_miss", near_miss_text(state.near_miss), state.near_miss._asdict())
    if state.not_forwarded:
        yield _not_forwarded(state, state.not_forwarded)
    if state.status is not None:
        # A failed span is a run of messages that are dead letters or wait for a retry.
        if state.status.get("failed_spans", 0) >= MAX_FAILED_SPANS:
            yield _too_many_failed(_SubscriptionTotals(state, state.status))
        total = _SubscriptionTotals(state, state.status)
        yield from _with_log(state, _with_oldest(state, total, list(_moving_or_not(state, total))))
    elif state.log is not None and not (state.leaderless or state.fenced):
        yield _log(state, state.log, ". It has no subscription, and readers need none")
    yield from map(_slow, state.slow)
    yield from (_damaged(each) for each in state.damages if each.is_led_elsewhere)


def _with_oldest(
    state: SubscriptionSituation, total: "_SubscriptionTotals", found: list[QueueReason]
) -> list[QueueReason]:
    """Name the oldest message in the first reason, or in one of its own if "moving" would hide that it waits."""
    if state.oldest is None or not found:
        return found
    text, facts, is_overtaken = explain_oldest(state.oldest, state.config, total.holders)
    codes = [reason.code for reason in found]
    if is_overtaken and "moving" in codes:
        at = codes.index("moving")
        advice = "" if total.is_failing or not facts["failures"] else _endless_retries(state)
        return [*found[:at], QueueReason("oldest_message", text + advice, {"oldest": facts}), *found[at:]]
    first, *others = found
    named = QueueReason(first.code, f"{first.text}. {text[0].upper()}{text[1:]}", first.facts | {"oldest": facts})
    return [named, *others]


def _with_log(state: SubscriptionSituation, found: Iterable[QueueReason]) -> Iterator[QueueReason]:
    """Add the reason that describes a log's readers to `found`, and drop `no_consumer` where it would mislead.

    Every queue starts with the subscription "default", which the readers of a log do not need.
    """
    log, is_only_read = state.log, False
    is_unused = log is not None and log.default_is_unused and state.subscription == DEFAULT_SUBSCRIPTION
    for reason in found:
        if is_unused and reason.code in {"no_consumer", "consumers_unknown"}:
            is_only_read = True
        else:
            yield reason
    if log is None or not (log.cursors or is_only_read):
        return
    remark = ""
    if is_only_read:
        remark = ". The subscription 'default' has never received, and readers do not need it"
        if state.config.max_messages or state.config.max_bytes:
            remark += ", but its backlog counts toward max_messages and max_bytes"
    yield _log(state, log, remark)


def _log(state: SubscriptionSituation, log: LogRetention, remark: str) -> QueueReason:
    text = f"{_messages(log.retained_messages)} retained in this log ({log.retained_bytes} bytes)"
    if state.leaderless:
        text += ", not counting its unavailable partitions"
    for name, lag in list(log.cursors.items())[:_NAMED_MAX]:
        behind = f"{lag.messages} behind ({_duration(lag.age_us)})" if lag.messages else "at the end"
        text += f"; cursor {name!r} is {behind}"
    facts = log._asdict()
    facts["cursors"] = {name: lag.messages for name, lag in log.cursors.items()}
    facts["cursor_ages_us"] = {name: lag.age_us for name, lag in log.cursors.items()}
    return QueueReason("log", text + remark, facts)


def _slow(slow: ops.Slow) -> QueueReason:
    code, advice = _SLOW.get(slow["kind"], ("slow", "check that node"))
    return QueueReason(code, f"{slow['text']}; {advice}", {"node": slow["node"], "peer": slow["peer"]})


class _SubscriptionTotals:
    """The subscription's totals over the available partitions."""

    def __init__(self, state: SubscriptionSituation, status: ops.SubscriptionStatus) -> None:
        self.ready = sum(row["ready"] for row in state.counts)
        self.in_flight = sum(row["in_flight"] for row in state.counts)
        self.delayed = sum(row["delayed"] for row in state.counts)
        self.settled = sum(row["settled"] for row in state.counts)
        self.dead = sum(row["dead"] for row in state.counts)
        self.now = status["now"]
        self.next_due = status["next_due"]
        self.next_expiry = status["next_expiry"]
        self.blocked = status["blocked"]  # Rows of (partition, offset, blocking offset, messages).
        self.rates = status["rates"]
        self.filter = status.get("filter", "")
        self.waiting = max(state.connected.waiting, status["waiting"])
        self.oldest_ready_at = status["oldest_ready_at"]
        # SQS-style clients, which have no session, with a message in flight.
        self.lease_holders = status.get("lease_holders", 0)
        known = state.connected.consumers + self.lease_holders
        self.consumers = known or int(status.get("is_polled", False))
        self.deliverable = status.get("deliverable", 0)
        self.limits = [
            QueueReason(*each)
            for each in limit_reasons(state.queue, state.config, status, self.ready, state.subscription)
        ]
        self.is_sqs = state.config.is_sqs
        self.full_window = _full_window(state.config, status)
        self.unscanned = status.get("unscanned", 0)  # Messages not yet sorted by key.
        self.holders = [each for each in state.consumers if each["messages"]][:HOLDERS_MAX]
        self.failures = state.failures or RecentFailures()
        self.is_failing = is_failing(
            retrying=self.failures.retrying,
            repeating=self.failures.repeating,
            died=self.failures.died,
            settle_rate=self.rates["settled"],
        )

    @property
    def is_key_blocked(self) -> bool:
        """Whether every ready message waits for an earlier one with its key."""
        return bool(self.blocked) and sum(row[3] for row in self.blocked) >= self.ready

    @property
    def settles_nothing(self) -> bool:
        """Whether several recent deliveries have ended, and none by being settled."""
        ended = self.rates["delivered"] * WINDOW_SECONDS - self.in_flight
        # Deliveries also end when they are postponed, and those messages are delayed without a failure.
        ended -= self.failures.postponed
        return not self.rates["settled"] and ended >= _FAILED_DELIVERIES_MIN

    @property
    def is_growing(self) -> bool:
        """Whether messages arrive faster than they leave: now, and since the oldest ready one came.

        The current rates alone also differ during every burst, in a queue that keeps up.
        """
        if self.oldest_ready_at is None:
            return False
        waited = (self.now - self.oldest_ready_at) / SECOND
        leaving = max(self.rates["delivered"], self.rates["settled"])
        surplus = (self.rates["published"] - leaving) * WINDOW_SECONDS
        return (
            waited >= WINDOW_SECONDS
            and surplus >= _GROWTH_MESSAGES_MIN
            and self.rates["published"] > _GROWTH_FACTOR * leaving
            and (self.ready - surplus) / waited > _GROWTH_FACTOR * leaving
        )

    def held_by(self) -> str:
        return ", ".join(f"{each['consumer']} holds {each['messages']}" for each in self.holders[:_NAMED_MAX])

    def when(self, timestamp: int | None) -> str:
        """Format a timestamp as UTC and as the time until then."""
        assert timestamp is not None, "an in-flight or delayed message has a deadline"
        return f"{_clock(timestamp)} (in {_duration(timestamp - self.now)})"


def _moving_or_not(state: SubscriptionSituation, total: _SubscriptionTotals) -> Iterator[QueueReason]:
    failing = [_failing(state, total.failures)] if total.is_failing else []
    yield from total.limits
    if total.unscanned:
        yield _indexing(total)
    is_paused = any(each.code == PAUSED for each in total.limits)
    if not is_paused and (total.rates["delivered"] or total.rates["settled"]):
        yield from failing
        yield _moving(total)
        if total.full_window:
            yield _key_blocked(total)
        return
    is_stopped = is_paused or (total.limits and not total.deliverable)
    if not is_paused and (total.is_key_blocked or (is_stopped and total.blocked)):
        yield _key_blocked(total)
    elif total.ready and not is_stopped:
        if total.full_window:
            yield _key_blocked(total)
        undelivered = _undelivered(state, total)
        if not (total.unscanned and total.waiting):
            yield undelivered
        if undelivered.code == "no_credit":
            yield from failing
            return  # Its text already lists the in-flight messages.
    if not total.ready + total.in_flight + total.delayed and not (state.leaderless or state.fenced):
        yield _empty(state, total)
    yield from failing
    if total.in_flight:
        prospect = f"Unless they are settled or extended, redelivery begins at {total.when(total.next_expiry)}"
        if is_long_running(state.queue):
            prospect = LONG_RUNNING_EXPLANATION
        yield QueueReason(
            "in_flight",
            f"{_messages(total.in_flight)} in flight, delivered and not settled yet: {total.held_by()}. {prospect}",
            {"in_flight": total.in_flight, "until": total.next_expiry, "holders": total.holders},
        )
    if total.delayed:
        yield _delayed(state, total)


def _failing(state: SubscriptionSituation, failures: RecentFailures) -> QueueReason:
    clauses = []
    if failures.retrying:
        clauses.append(f"{_messages(failures.retrying)} being retried after a failure")
    if failures.repeating:
        subject = counted(failures.repeating, "has", "have")
        clauses.append(f"{subject} failed at least {REPEATED_FAILURES} times")
    if failures.died:
        subject = counted(failures.died, "message was", "messages were")
        clauses.append(f"at least {subject} dead-lettered in the last {DIED_WITHIN_MINUTES} minutes")
    text = ", and ".join(clauses)
    if failures.errors:
        text += _commonest_error(failures)
    else:
        text += f". Check the consumers of {state.queue!r}, and that the visibility timeout is long enough"
    if failures.retrying:
        text += _endless_retries(state)
    commonest = failures.errors.most_common(_NAMED_MAX)
    facts = {
        "retrying": failures.retrying,
        "repeating": failures.repeating,
        "died": failures.died,
        "errors": [{"error": error, "messages": count} for error, count in commonest],
    }
    return QueueReason("failing", text, facts)


def _commonest_error(failures: RecentFailures) -> str:
    """Return a sentence that quotes the commonest error, with control characters escaped; "" without one."""
    if not failures.errors:
        return ""
    [(error, _)] = failures.errors.most_common(1)
    return f". The commonest error is {in_quotes(error)}"


def _endless_retries(state: SubscriptionSituation) -> str:
    """Return a sentence on the retries of keyed messages, if the queue's default limit spares those; else ""."""
    if not (state.config.is_limit_unasked and state.config.ordering == BY_KEY):
        return ""
    limit = ["--delivery-limit", "N"]
    command = queue_command("update", state.queue, *limit)
    if state.subscription != DEFAULT_SUBSCRIPTION:
        command = raftq_command("queue update-subscription", state.queue, state.subscription, options=limit)
    return (
        f". A message with a key is retried until it succeeds, and its key waits; `{command}` sets a limit, "
        "after which later messages of its key overtake it"
    )


def _delayed(state: SubscriptionSituation, total: _SubscriptionTotals) -> QueueReason:
    text = f"{_messages(total.delayed)} delayed; the first is ready at {total.when(total.next_due)}"
    if total.failures.retrying and not total.is_failing:
        text += f". {_messages(total.failures.retrying)} being retried after a failure"
        text += _commonest_error(total.failures) + _endless_retries(state)
    return QueueReason("delayed", text, {"delayed": total.delayed, "until": total.next_due})


def _deleted(state: SubscriptionSituation, other: str) -> QueueReason:
    text = "the queue is being deleted"
    dead = sum(row["dead"] for row in state.counts)
    if other and dead:
        text += (
            f", but {counted(dead, 'dead letter')} must first be forwarded to {other!r}: "
            f"`{queue_command('describe', state.queue)}` shows what blocks them, "
            f"`{raftq_command('dead purge', state.queue)}` discards them"
        )
    return QueueReason("deleting", text, {"dead": dead, "dead_letter_queue": other or None})


def _not_forwarded(state: SubscriptionSituation, problems: Mapping[int, str]) -> QueueReason:
    dead, problem = sum(row["dead"] for row in state.counts), problems[min(problems)]
    return QueueReason(
        "not_forwarded",
        f"dead letters are waiting ({dead} in all), {problem}",
        {"dead": dead, "partitions": sorted(problems), "problem": problem},
    )


def _too_many_failed(total: _SubscriptionTotals) -> QueueReason:
    return QueueReason(
        "too_many_failed",
        f"a partition refuses new messages, because it holds the limit of {MAX_FAILED_SPANS} failed "
        f"ones. In all, {counted(total.dead, 'is a dead letter', 'are dead letters')} and "
        f"{counted(total.delayed, 'is', 'are')} delayed; redrive or "
        "purge the dead letters, or wait for the retries",
        {"dead": total.dead, "delayed": total.delayed, "limit": MAX_FAILED_SPANS},
    )


def _no_leader(group: LeaderlessGroup) -> QueueReason:
    names = ", ".join(map(str, group.partitions))
    if group.cannot_vote.keys() - set(group.missing):
        causes = ", ".join(f"{node} {why}" for node, why in group.cannot_vote.items())
        advice = (
            f"it has no quorum, because {causes}. Start the nodes that are down; if a majority "
            "is lost for good, see `raftq cluster recover --help`"
        )
    elif group.missing:
        advice = (
            f"{_listed(group.missing)} cannot be reached. Start the nodes that are down: more "
            f"than half of {_listed(group.nodes)} must be up and connected"
        )
    else:
        advice = (
            "an election usually takes less than a second. If this persists, check the "
            "replicas with `raftq cluster status`"
        )
    return QueueReason(
        "no_leader",
        f"partition {names} (group {group.group}) has had no leader reachable from {group.asked} "
        f"for {_duration(group.since_us)}: {advice}",
        group._asdict(),
    )


def standby(queue: str) -> QueueReason:
    text = f"it is a standby copy; use the primary, or fail over with `{queue_command('promote', queue)}`"
    return QueueReason("standby", text, {})


def restoring(queue: str, backup: str) -> QueueReason:
    return QueueReason("restoring", ops.unfinished_restore(queue, backup), {"backup": backup})


def _partition_moving(partitions: Sequence[int]) -> QueueReason:
    return QueueReason(
        "partition_moving",
        f"partition {', '.join(map(str, partitions))} is moving, and takes no requests until the "
        "move has ended. That usually takes less than a second. If this persists, check the move "
        "and the metadata group with `raftq cluster status`",
        {"partitions": list(partitions)},
    )


def _damaged(damage: ReplicaProblem) -> QueueReason:
    harm = "; another replica leads, so the queue is available" if damage.is_led_elsewhere else ""
    return QueueReason(
        "replica_damaged",
        f"the replica of group {damage.group} on {damage.node}: {damage.text}{harm}",
        damage._asdict(),
    )


def _moving(total: _SubscriptionTotals) -> QueueReason:
    rates = total.rates
    subject = "message is" if rates["delivered"] == 1 else "messages are"
    arrived = "published that match the filter" if total.filter else "published"
    text = (
        f"the queue is moving: per second, {rates['delivered']:g} {subject} delivered, "
        f"{rates['settled']:g} settled and {rates['published']:g} {arrived}; {total.ready} "
        f"{'is' if total.ready == 1 else 'are'} ready"
    )
    if total.settles_nothing and not total.is_failing:
        text += (
            ". Deliveries time out or are requeued, and none is settled: check the consumers for "
            "errors, and that the visibility timeout is long enough"
        )
    elif total.is_growing and total.limits:
        text += f". The backlog is growing, because {total.limits[0].code} allows no more"
    elif total.is_growing and not total.full_window:
        text += ". The backlog is growing: " + (
            "all ready messages wait for an earlier one of their key (message group), so more "
            "consumers will not help. Speed up the handler, or use more keys"
            if total.is_key_blocked
            else "start more consumers"
        )
    facts = {"ready": total.ready, "in_flight": total.in_flight, "growing": total.is_growing}
    facts["failing"] = total.is_failing or total.settles_nothing
    return QueueReason("moving", text, {**rates, **facts})


def _key_blocked(total: _SubscriptionTotals) -> QueueReason:
    """Explain that ready messages wait for an earlier message with their key, in a per-key FIFO queue."""
    partition, offset, by, _ = max(total.blocked, key=lambda row: row[3])
    text = (
        f"{_messages(sum(row[3] for row in total.blocked))} ready but blocked by per-key ordering: in "
        f"partition {partition}, offset {offset} waits for {by}, which is unacknowledged or delayed"
    )
    facts: dict[str, Any] = {"ready": total.ready}
    if total.full_window:
        text += f". {_window_text(total)}"
        facts["window"] = total.full_window
    names = ("partition", "offset", "by", "messages")
    blocked = [dict(zip(names, row, strict=True)) for row in total.blocked]
    return QueueReason("key_blocked", text, facts | {"blocked": blocked})


def _full_window(config: QueueConfig, status: ops.SubscriptionStatus) -> int:
    """Return how many waiting messages an SQS FIFO queue looks at, if that limit keeps free keys waiting; else 0."""
    if not config.is_sqs or config.needs_keys or not status["blocked"]:
        return 0
    return SEARCH_WINDOW if status["is_window_full"] else 0


def _window_text(total: _SubscriptionTotals) -> str:
    return (
        f"As in SQS, a FIFO queue looks only at the first {total.full_window:,} waiting messages "
        "of a partition. All are delayed or behind a hot key, so later message groups wait too. "
        "Settle that message, speed up the group's handler, or use more groups"
    )


def _indexing(total: _SubscriptionTotals) -> QueueReason:
    text = (
        f"up to {_messages(total.unscanned)} still being indexed by key. Each can be delivered, in "
        "the order of priority, once that reaches it. This continues by itself"
    )
    return QueueReason("indexing", text, {"messages": total.unscanned})


def _undelivered(state: SubscriptionSituation, total: _SubscriptionTotals) -> QueueReason:
    """The reason why ready messages are not being delivered."""
    connected = state.connected
    ready = f"{_messages(total.ready)} ready"
    facts = {
        "ready": total.ready,
        "consumers": total.consumers,
        "waiting": total.waiting,
        "unheard": connected.unreported + connected.unreachable,
    }
    if total.waiting:
        return QueueReason(
            "handing_out",
            f"{ready}, and {_consumers(total.waiting)} waiting: delivery is in progress. If "
            "this persists, it is a bug in raftq; please report it",
            facts,
        )
    if total.consumers:
        return _no_credit(ready, connected, total, facts)
    if connected.unreported:
        return QueueReason(
            "consumers_unknown",
            f"{ready}. Whether consumers are connected is not known: no status report from "
            f"{_listed(connected.unreported)} yet. Retry in a few seconds",
            facts,
        )
    down = connected.unreachable
    note = f" ({_listed(down)} cannot be reached)" if down else ""
    return QueueReason(
        "no_consumer",
        f"{ready}, and no consumer is connected{note} or has polled {_RECENTLY}. Start one, or "
        f"check that yours uses this queue and the subscription {state.subscription!r}",
        facts,
    )


def _no_credit(
    ready: str, connected: ConnectedConsumers, total: _SubscriptionTotals, facts: dict[str, Any]
) -> QueueReason:
    who = f"{ready}, and {_consumers(total.consumers)}"
    if total.in_flight:
        state = "busy" if total.lease_holders else "connected at the prefetch limit"
        text = (
            f"{who} {state}: {_messages(total.in_flight)} not settled yet "
            f"({total.held_by()}). Delivery resumes when they are settled or requeued; unless "
            f"they are extended, redelivery begins at {total.when(total.next_expiry)}"
        )
    elif not connected.consumers:
        text = (
            f"{ready}. An SQS or lease client has polled {_RECENTLY}, but holds no message and is "
            "not polling now: it is between two polls, or has stopped"
        )
    else:
        asked = _listed(f"{each.address} at {_clock(each.asked_at)}" for each in connected.idle.values())
        text = (
            f"{who} connected, but neither holding nor requesting messages: check the consumer processes. "
            f"Last requests: {asked}"
        )
    return QueueReason(
        "no_credit", text, facts | {"in_flight": total.in_flight, "until": total.next_expiry, "holders": total.holders}
    )


def _empty(state: SubscriptionSituation, total: _SubscriptionTotals) -> QueueReason:
    text = f"the backlog is empty; {_messages(total.settled)} settled"
    if total.filter:
        text += (
            ". Its filter passes only messages that were sent after it subscribed, and have the "
            f"headers {describe_filter(total.filter)}"
        )
    if total.dead:
        text += f". {total.dead} dead-lettered: `{raftq_command('dead list', state.queue)}` shows why"
    if state.dead_letter_queue:
        text += f". Dead letters go to the queue {state.dead_letter_queue!r}"
    return QueueReason("empty", text, {"settled": total.settled, "dead": total.dead})


def _listed(names: Iterable[str]) -> str:
    *others, last = [*names] or ["nobody"]
    return f"{', '.join(others)} and {last}" if others else last


def _messages(count: int) -> str:
    return counted(count, "message is", "messages are")


def _consumers(count: int) -> str:
    return counted(count, "consumer is", "consumers are")


def _clock(timestamp: int) -> str:
    return f"{datetime.fromtimestamp(timestamp // SECOND, UTC):%Y-%m-%d %H:%M:%S} UTC"


def _duration(micros: int) -> str:
    return rounded_duration(max(micros, 0) // SECOND)


def retention_reasons(
    config: QueueConfig, partitions: Sequence[ops.LogStatus], is_shown: Callable[[str], bool]
) -> Iterator[QueueReason]:
    """Yield them for every subscription that the user may see, because they decide the size of the whole log."""
    held = Counter[str]()
    for partition in partitions:
        held.update(partition.get("beyond_retention", {}))
    for name, messages in held.most_common():
        if not is_shown(name):
            continue
        text = f"subscription {name!r} holds {counted(messages, 'message')} beyond retain_seconds; {_REMEDY}"
        yield QueueReason("beyond_retention", text, {"subscription": name, "messages": messages})
    for name in sorted({name for partition in partitions for name in partition.get("losing", ()) if is_shown(name)}):
        text = f"subscription {name!r} is so far behind that it loses messages to "
        if config.retain_bytes:
            text += "retain_bytes" if not config.retain_seconds_us else "the log's retention"
        else:
            text += "retain_seconds, and from feature level 10 it will hold them beyond that"
        yield QueueReason("losing_messages", f"{text}; {_REMEDY}", {"subscription": name})
