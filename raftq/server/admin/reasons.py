"""Why a queue is not moving, from what is known of it: the most important reason first.

Theory of operation. Messages are counted by the groups' leaders, from their applied state. Who is
connected is what the presence board says, so it may be a few seconds old. A reason has a code that
stays, a sentence that says what to do, and the facts that it rests on.

    is on its way out    deleting
    is not served        no_leader, replica_damaged
    takes nothing new    disk_full
    moves                moving
    ready, and stays     key_blocked, handing_out, consumers_unknown, no_consumer, no_credit
    nothing is ready     in_flight, delayed, empty
    does no harm yet     replica_damaged, where another replica leads

Rule. Nothing is guessed: where the board does not know, the reason says that. What the queue machine
itself holds back is one more field of its `queries`, and one more function here.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from datetime import UTC, datetime
from typing import Any, Final, NamedTuple

from raftq.host.alarms import full_text
from raftq.limits import SECOND
from raftq.presence.facts import Consumer
from raftq.queue.ordering.per_key import WINDOW

_NAMED_MAX: Final = 3
"""Consumers in a sentence; the facts have more."""


class Reason(NamedTuple):
    """One of them."""

    code: str
    text: str
    facts: Mapping[str, Any]


class Leaderless(NamedTuple):
    """A group that does not answer the node that was asked."""

    group: int
    partitions: tuple[int, ...]
    since_us: int
    """For how long that node has known of no leader."""
    asked: str
    nodes: tuple[str, ...]
    missing: tuple[str, ...]
    """Those that cannot be reached from there."""
    cannot_vote: Mapping[str, str]
    """If the group has no quorum: what keeps each voter from voting, by node."""


class Damage(NamedTuple):
    """What a node says is wrong with its replica of a group."""

    node: str
    group: int
    text: str
    is_led_elsewhere: bool


class Connected(NamedTuple):
    """Who receives from the subscription, as far as the board knows."""

    consumers: int
    waiting: int
    idle: Mapping[tuple[int, int], Consumer]
    """Some of those that do not wait, by group and session."""
    unheard: tuple[str, ...]
    """Nodes that can be reached, and say nothing: consumers may be connected to them."""
    gone: tuple[str, ...]
    """Nodes that cannot be reached."""


class Situation(NamedTuple):
    """All that is known of one subscription of a queue."""

    queue: str
    subscription: str
    counts: Sequence[Mapping[str, int]]
    """Messages by state, in each partition that is served."""
    outlook: Mapping[str, Any] | None
    """What the subscription waits for there (`subscription_status.py`); None where nothing is served."""
    leaderless: Sequence[Leaderless]
    damages: Sequence[Damage]
    full: Sequence[str]
    """Leaders whose disks are full."""
    connected: Connected
    goes_to: str | None = None
    """The queue is being deleted; then the one that its dead letters go to, or ""."""
    not_forwarded: Mapping[int, str] | None = None
    """Why dead letters wait for the dead-letter queue, by partition."""


def reasons(known: Situation) -> Iterator[Reason]:
    if known.goes_to is not None:
        yield _deleted(known, known.goes_to)
    for group in known.leaderless:
        yield _no_leader(group)
    yield from (_damaged(each) for each in known.damages if not each.is_led_elsewhere)
    for node in known.full:
        yield Reason("disk_full", full_text(node), {"node": node})
    if known.not_forwarded:
        yield _not_forwarded(known, known.not_forwarded)
    if known.outlook is not None:
        yield from _moving_or_not(known, _Totals(known, known.outlook))
    yield from (_damaged(each) for each in known.damages if each.is_led_elsewhere)


class _Totals:
    """The subscription, over all partitions that are served."""

    def __init__(self, known: Situation, outlook: Mapping[str, Any]) -> None:
        self.ready = sum(row["ready"] for row in known.counts)
        self.in_flight = sum(row["in_flight"] for row in known.counts)
        self.delayed = sum(row["delayed"] for row in known.counts)
        self.settled = sum(row["settled"] for row in known.counts)
        self.dead = sum(row["dead"] for row in known.counts)
        self.now: int = outlook["now"]
        self.next_due: int | None = outlook["next_due"]
        self.next_expiry: int | None = outlook["next_expiry"]
        self.blocked: list[list[int]] = outlook["blocked"]
        self.rates: dict[str, float] = outlook["rates"]
        self.waiting = max(known.connected.waiting, outlook["waiting"])
        self.holders = []
        for group, session, messages, _ in outlook["holders"]:
            holder = known.connected.idle.get((group, session))
            address = holder.address if holder is not None else f"session {session}"
            address = address if session else "an SQS or lease client"
            self.holders.append({"consumer": address, "messages": messages})

    @property
    def has_hot_key(self) -> bool:
        """Whether blocked keys may fill a partition's window, so that other keys wait too."""
        return any(row[3] + self.delayed > WINDOW for row in self.blocked)

    def held_by(self) -> str:
        return ", ".join(
            f"{each['consumer']} holds {each['messages']}" for each in self.holders[:_NAMED_MAX]
        )

    def when(self, moment: int | None) -> str:
        """For people: the time, and how far away it is."""
        assert moment is not None, "what is in flight or delayed has its time"
        return f"{_clock(moment)} (in {_duration(moment - self.now)})"


def _moving_or_not(known: Situation, total: _Totals) -> Iterator[Reason]:
    if total.rates["delivered"] or total.rates["settled"]:
        yield _moving(total)
        if total.has_hot_key:
            yield _key_blocked(total)
        return
    if total.blocked and sum(row[3] for row in total.blocked) >= total.ready:
        yield _key_blocked(total)
    elif total.ready:
        standing = _standing(known, total)
        yield standing
        if standing.code == "no_credit":
            return  # It has said who holds what.
    if total.in_flight:
        yield Reason(
            "in_flight",
            f"{_messages(total.in_flight)} in flight, delivered and not settled yet: "
            f"{total.held_by()}. Unless they are settled or extended, redelivery begins at "
            f"{total.when(total.next_expiry)}",
            {"in_flight": total.in_flight, "until": total.next_expiry, "holders": total.holders},
        )
    if total.delayed:
        yield Reason(
            "delayed",
            f"{_messages(total.delayed)} delayed; the first is ready at {total.when(total.next_due)}",
            {"delayed": total.delayed, "until": total.next_due},
        )
    if not total.ready + total.in_flight + total.delayed and not known.leaderless:
        yield _empty(known, total)


def _deleted(known: Situation, other: str) -> Reason:
    text = "it is being deleted"
    dead = sum(row["dead"] for row in known.counts)
    if other and dead:
        text += (
            f", but {dead} dead letters must first be forwarded to {other!r}: `raftq queue "
            f"describe {known.queue}` shows what blocks them, `raftq dead purge "
            f"{known.queue}` discards them"
        )
    return Reason("deleting", text, {"dead": dead, "dead_letter_queue": other or None})


def _not_forwarded(known: Situation, problems: Mapping[int, str]) -> Reason:
    dead, problem = sum(row["dead"] for row in known.counts), problems[min(problems)]
    return Reason(
        "not_forwarded",
        f"dead letters are waiting ({dead} in all), {problem}",
        {"dead": dead, "partitions": sorted(problems), "problem": problem},
    )


def _no_leader(group: Leaderless) -> Reason:
    names = ", ".join(map(str, group.partitions))
    if group.cannot_vote.keys() - set(group.missing):
        causes = ", ".join(f"{node} {why}" for node, why in group.cannot_vote.items())
        advice = (
            f"it has no quorum, because {causes}. Start the nodes that are down; if a majority "
            "is lost for good, see `raftq cluster recover --help`"
        )
    elif group.missing:
        advice = (
            f"{_all(group.missing)} cannot be reached. Start the nodes that are down: more "
            f"than half of {_all(group.nodes)} must be up and connected"
        )
    else:
        advice = (
            "an election usually takes less than a second. If this persists, check the "
            "replicas with `raftq cluster status`"
        )
    return Reason(
        "no_leader",
        f"partition {names} has no leader that {group.asked} can reach, for "
        f"{_duration(group.since_us)} (group {group.group}): {advice}",
        group._asdict(),
    )


def _damaged(damage: Damage) -> Reason:
    harm = "; another replica leads, so the queue is available" if damage.is_led_elsewhere else ""
    return Reason(
        "replica_damaged",
        f"the replica of group {damage.group} on {damage.node}: {damage.text}{harm}",
        damage._asdict(),
    )


def _moving(total: _Totals) -> Reason:
    rates = total.rates
    text = (
        f"the queue is moving: per second, {rates['delivered']:g} messages are delivered, "
        f"{rates['settled']:g} settled and {rates['published']:g} published; {total.ready} "
        "are ready"
    )
    if total.ready and rates["published"] > rates["settled"] and not total.has_hot_key:
        text += ". The backlog is growing: start more consumers"
    return Reason("moving", text, {**rates, "ready": total.ready, "in_flight": total.in_flight})


def _key_blocked(total: _Totals) -> Reason:
    """The queue keeps the order of each key, and all that is ready waits for an earlier message."""
    partition, offset, by, _ = max(total.blocked, key=lambda row: row[3])
    text = (
        f"{_messages(sum(row[3] for row in total.blocked))} ready but held back by the order per key: in "
        f"partition {partition}, offset {offset} waits for {by}, which is unacknowledged or delayed"
    )
    if total.has_hot_key:
        text += (
            f". A hot key blocks other keys too once {WINDOW:,} messages of a partition wait. Settle "
            "that message, speed up the key's handler, or spread its messages over more keys"
        )
    names = ("partition", "offset", "by", "messages")
    blocked = [dict(zip(names, row, strict=True)) for row in total.blocked]
    return Reason("key_blocked", text, {"ready": total.ready, "blocked": blocked})


def _standing(known: Situation, total: _Totals) -> Reason:
    """Messages are ready, and nobody takes them."""
    connected = known.connected
    ready = f"{_messages(total.ready)} ready"
    facts = {
        "ready": total.ready,
        "consumers": connected.consumers,
        "waiting": total.waiting,
        "unheard": connected.unheard + connected.gone,
    }
    if total.waiting:
        return Reason(
            "handing_out",
            f"{ready}, and {_consumers(total.waiting)} waiting: delivery is in progress. If "
            "this persists, it is a bug in raftq; please report it",
            facts,
        )
    if connected.consumers:
        return _no_credit(ready, connected, total, facts)
    if connected.unheard:
        return Reason(
            "consumers_unknown",
            f"{ready}. Whether consumers are connected is not known: no status report from "
            f"{_all(connected.unheard)} yet. Retry in a few seconds",
            facts,
        )
    gone = f" ({_all(connected.gone)} cannot be reached)" if connected.gone else ""
    return Reason(
        "no_consumer",
        f"{ready}, and no consumer is connected{gone}. Start one, or check that yours uses "
        f"this queue and the subscription {known.subscription!r}",
        facts,
    )


def _no_credit(ready: str, connected: Connected, total: _Totals, facts: dict[str, Any]) -> Reason:
    who = f"{ready}, and {_consumers(connected.consumers)} connected"
    if total.in_flight:
        text = (
            f"{who} at the prefetch limit: {_messages(total.in_flight)} not settled yet "
            f"({total.held_by()}). Delivery resumes when they are settled or requeued; unless "
            f"they are extended, redelivery begins at {total.when(total.next_expiry)}"
        )
    else:
        asked = _all(
            f"{each.address} at {_clock(each.asked_at)}" for each in connected.idle.values()
        )
        text = f"{who}, but neither holding nor requesting messages: check the consumer processes. Last requests: {asked}"
    return Reason(
        "no_credit",
        text,
        facts
        | {"in_flight": total.in_flight, "until": total.next_expiry, "holders": total.holders},
    )


def _empty(known: Situation, total: _Totals) -> Reason:
    text = f"the backlog is empty; {_messages(total.settled)} settled"
    if total.dead:
        text += f". {total.dead} dead-lettered: `raftq dead list {known.queue}` shows why"
    return Reason("empty", text, {"settled": total.settled, "dead": total.dead})


def _all(names: Iterable[str]) -> str:
    *others, last = [*names] or ["nobody"]
    return f"{', '.join(others)} and {last}" if others else last


def _messages(count: int) -> str:
    return "1 message is" if count == 1 else f"{count} messages are"


def _consumers(count: int) -> str:
    return "1 consumer is" if count == 1 else f"{count} consumers are"


def _clock(moment: int) -> str:
    return f"{datetime.fromtimestamp(moment // SECOND, UTC):%Y-%m-%d %H:%M:%S} UTC"


def _duration(micros: int) -> str:
    seconds = max(micros, 0) // SECOND
    for name, length in (("days", 86_400), ("h", 3_600), ("min", 60)):
        if seconds >= 2 * length:
            return f"{seconds // length} {name}"
    return f"{seconds} s"
