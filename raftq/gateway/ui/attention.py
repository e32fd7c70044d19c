"""Finds what needs an operator's attention, for the dashboard's front page and its banners.

- What is wrong with the cluster, such as a lost quorum or a full disk, comes from one node's status.
- The subscriptions that need attention are ranked.
- The diagnosis of why a queue is not moving (`client.why`) becomes a banner. Advice to run a command becomes a button,
  where a page can do the same.
"""

import re
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from typing import Final, NamedTuple

from raftq import QueueStats, Reason, SubscriptionStats
from raftq.base.ids import DEFAULT_SUBSCRIPTION
from raftq.base.queue_options import OPTIONS
from raftq.base.text.quantities import abridged
from raftq.base.wire import operations as ops
from raftq.client.internal.call_results import most_in_dead_letter_queue, without_unused_backlog

BEHIND_SECONDS: Final = 300

_TONES: Final = {
    **dict.fromkeys(("moving", "empty", "handing_out", "log"), "good"),
    **dict.fromkeys(("delayed", "in_flight", "indexing", "oldest_message"), ""),
    **dict.fromkeys(("no_leader", "disk_full", "failing"), "bad"),
}
_LIMITS: Final = ("max_in_flight", "max_in_flight_per_key", "delivery_rate", "delivery_rate_per_key")
_TITLES: Final = {"no_credit": "Waiting for consumers", "handing_out": "Delivering"}
_ADVICE: Final = re.compile(
    r"\. Resume it with `raftq queue resume [^`]*`"
    r"|\. To allow more, raise it with `raftq queue update(?:-subscription)? [^`]*`"
    r"|: `raftq dead list [^`]*` shows why"
    r"|: `raftq queue describe [^`]*` shows what blocks them, `[^`]*` discards them"
    r"| with `raftq cluster status`"
)


def is_behind(queue: QueueStats, subscription: SubscriptionStats) -> bool:
    """Whether its lag is too long. The messages of a standby or a dead-letter queue are meant to wait."""
    is_consumed = not (queue.is_standby or queue.dead_letter_sources or subscription.is_unused)
    return is_consumed and subscription.lag.seconds >= BEHIND_SECONDS


class DeadLetterShare(NamedTuple):
    """A subscription's dead letters: its own, and its share of a dead-letter queue that others may use too."""

    messages: int
    is_upper_bound: bool
    """Several have forwarded to that queue, and some messages have left it. Nodes do not count whose remain."""
    is_partial: bool
    """The size of that queue is not known."""
    needs_attention: bool


def forwarded_by_target(queues: Iterable[QueueStats]) -> Counter[str | None]:
    """How many messages these queues have ever forwarded to each dead-letter queue."""
    totals = Counter[str | None]()
    for queue in queues:
        totals[queue.dead_letter_queue] += sum(each.forwarded or 0 for each in queue.subscriptions.values())
    return totals


def dead_letters_of(
    queue: QueueStats, subscription: SubscriptionStats, forwarded: Counter[str | None] | None = None
) -> DeadLetterShare:
    """A subscription's dead letters. `forwarded` is `forwarded_by_target` of all queues, if those are at hand."""
    most = most_in_dead_letter_queue(queue, subscription)
    by_all = (forwarded or forwarded_by_target([queue]))[queue.dead_letter_queue]
    by_others = max(by_all - (subscription.forwarded or 0), 0)
    least = (queue.dead_letter_queue_depth or 0) - by_others
    return DeadLetterShare(
        messages=subscription.dead + (most or 0),
        is_upper_bound=bool(most and least < most),
        is_partial=most is None,
        needs_attention=bool(subscription.dead or (most and (least > 0 or subscription.recently_dead))),
    )


class _Urgency(NamedTuple):
    """A subscription's sort key. It is compared field by field, so an earlier field outweighs all later ones."""

    lacks_consumer: bool
    is_failing: bool
    has_dead_letters: bool
    is_behind: bool
    is_stalled: bool
    depth: int
    is_used: bool
    is_default: bool


def _urgency(queue: QueueStats, name: str) -> _Urgency:
    subscription = queue.subscriptions[name]
    is_stalled = bool(subscription.ready) and not subscription.settle_rate
    return _Urgency(
        lacks_consumer=is_stalled and not subscription.consumers,
        is_failing=subscription.is_failing,
        has_dead_letters=dead_letters_of(queue, subscription).needs_attention,
        is_behind=is_behind(queue, subscription),
        is_stalled=is_stalled,
        depth=subscription.depth,
        is_used=not subscription.is_unused,
        is_default=name == DEFAULT_SUBSCRIPTION,
    )


def most_urgent(queue: QueueStats) -> str:
    """The name of the subscription that most needs attention."""
    queue = without_unused_backlog(queue)
    return max(queue.subscriptions, key=lambda name: _urgency(queue, name), default=DEFAULT_SUBSCRIPTION)


class FailingSubscription(NamedTuple):
    """A subscription in which much is failing."""

    queue: str
    subscription: str
    retrying: int
    dead: int


def failing(queues: Iterable[QueueStats]) -> list[FailingSubscription]:
    """The failing subscriptions, those with the most retries first."""
    found = [
        FailingSubscription(queue.name, name, subscription.retrying or 0, subscription.dead)
        for queue in queues
        for name, subscription in queue.subscriptions.items()
        if subscription.is_failing and not queue.is_standby
    ]
    return sorted(found, key=lambda each: -each.retrying)


class Banner(NamedTuple):
    """One banner. `actions` name buttons of the template macro `actions`, which hides those the user may not use."""

    tone: str
    title: str
    text: str
    actions: tuple[str, ...]


def banner(reason: Reason, *, is_behind: bool = False) -> Banner:
    """The banner of one reason. With `is_behind`, it does not suggest that all is well."""
    code, facts = reason.code, reason.facts
    oldest = facts.get("oldest", {})
    # A handler that is merely slow harms nobody.
    is_stuck = code == "oldest_message" and (oldest["followers"] or oldest["failures"])
    tone = "warn" if is_stuck or facts.get("growing") or facts.get("failing") else _TONES.get(code, "warn")
    title = _TITLES.get(code) or code.replace("_", " ").capitalize()
    if is_behind and code in {"moving", "handing_out"}:
        tone, title = "warn", f"{title}, but behind"
    quotes_an_error = code in {"failing", "delayed", "oldest_message"}
    text = reason.text if quotes_an_error else _ADVICE.sub("", reason.text)
    if code in _LIMITS:
        actions = ("options",) if facts.get("is_own") else ("edit",)
        return Banner(tone, "At a limit", text.replace(f"{code}=", f"{OPTIONS[code].title} of ", 1), actions)
    return Banner(tone, title, text, _actions(reason))


def _actions(reason: Reason) -> tuple[str, ...]:
    if reason.code == "failing":
        counts = {"retries": reason.facts.get("retrying"), "dead": reason.facts.get("died")}
        return tuple(action for action, count in counts.items() if count)
    if reason.code == "oldest_message":
        return ("subscription",)
    if reason.code == "paused":
        return ("options",) if reason.facts.get("is_own") else ("resume",)
    if reason.code in {"no_leader", "partition_moving", "replica_damaged", "disk_full"}:
        return ("cluster",)
    if not reason.facts.get("dead"):
        return ()
    return ("dead", "purge") if reason.code == "deleting" else ("dead", "redrive")


class ClusterProblem(NamedTuple):
    """One banner about the cluster. `tone` is "bad" or "warn"."""

    tone: str
    title: str
    text: str


def _leaderless(status: ops.Status) -> list[int]:
    up = {node["name"] for node in status["nodes"] if node["up"]}
    groups = {each["group"]: each["leader"] for each in status.get("placement", ())}
    groups |= {each["group"]: each["leader"] for each in status["groups"]}
    return sorted(number for number, leader in groups.items() if leader not in up)


def lacks_leader(status: ops.Status) -> bool:
    """Whether a slow request may be waiting for a leader, and so might never finish."""
    return bool(_leaderless(status))


def cluster_problems(status: ops.Status) -> Iterator[ClusterProblem]:
    up = {node["name"] for node in status["nodes"] if node["up"]}
    lost = {each["group"] for each in status.get("dead_groups", ())}
    lost |= {
        each["group"]
        for each in status.get("placement", ())
        if (voters := each["voters"] or each["nodes"]) and 2 * len(up & {*voters}) <= len(voters)
    }
    if lost:
        text = f"Everything stored in {_groups(sorted(lost))} is unavailable."
        text += " Queues and users cannot be changed." * (0 in lost)
        yield ClusterProblem("bad", "No quorum", f"{text} Start the nodes that are down.")
    if electing := [number for number in _leaderless(status) if number not in lost]:
        yield ClusterProblem("warn", "No leader", f"No leader is known for {_groups(electing)}.")
    if down := [node["name"] for node in status["nodes"] if not node["up"]]:
        title = "1 node is down" if len(down) == 1 else f"{len(down)} nodes are down"
        yield ClusterProblem("bad", title, f"{', '.join(down)} cannot be reached from {status['node']}.")
    for node in status["nodes"]:
        if node["up"] and node["load"] and node["load"]["is_full"]:
            yield ClusterProblem("bad", "Disk full", f"{node['name']} has no room for new messages.")
    for group in status["groups"]:
        if trouble := group["quarantined"] or group["health"]:
            yield ClusterProblem("warn", "Damaged replica", f"Group {group['group']}: {trouble}")
    if status["problem"]:
        yield ClusterProblem("bad", f"Problem on {status['node']}", status["problem"])
    for warning in status.get("warnings", ()):
        yield ClusterProblem("warn", "Warning", warning)
    for slow in status.get("slow", ()):
        yield ClusterProblem("warn", f"Slow {slow['kind']}", slow["text"])


def _groups(numbers: Sequence[int]) -> str:
    return f"Raft group{'s' * (len(numbers) > 1)} {abridged(numbers, 8)}"
