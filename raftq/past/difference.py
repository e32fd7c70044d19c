"""Derives a message's events from its state before and after a command.

The state machine records why a delivery ended as the message's last attempt. This module therefore
needs no knowledge of the commands, and handles new ones unchanged.
"""

from collections.abc import Iterator
from typing import Any, Final, NamedTuple

from raftq.ids import Index, Micros, Term
from raftq.limits import SECOND
from raftq.queue.administration.queries import (
    DEAD,
    DELAYED,
    DISCARDED,
    IN_FLIGHT,
    READY,
    RELEASED,
    Standing,
)
from raftq.queue.state.dead_letters import FORWARDED
from raftq.queue.state.subscription import SETTLED
from raftq.queue.structures.spans import Attempt

PUBLISHED: Final = "published"
DELIVERED: Final = "delivered"
EXTENDED: Final = "extended"
ACKNOWLEDGED: Final = "acknowledged"
REDRIVEN: Final = "redriven"
SUBSCRIBED: Final = "subscribed"
UNSUBSCRIBED: Final = "unsubscribed"
FOUND: Final = "found"
MOVED: Final = "moved"
EXPORTED: Final = "exported"
IMPORTED: Final = "imported"

_ENDED: Final = {"released": "given_back"}
"""Attempt outcomes that are renamed, because their name means something else as an event."""


class Event(NamedTuple):
    """One event of a message. Fields that do not apply, or are no longer known, are None."""

    what: str
    """published, delivered, extended, acknowledged, nacked, rejected, expired, interrupted,
    given_back (requeued because its consumer left), delayed (published for later), ready (a delay
    ended), dead, redriven, forwarded (to the dead-letter queue), discarded, released (compacted),
    subscribed, unsubscribed, moved (to another group), exported, imported (between clusters), or
    found (its state at the start of the retained log).
    """
    log_time: Micros
    index: Index | None = None  # type: ignore[assignment]  # Shadows tuple.index.
    term: Term | None = None
    subscription: str | None = None
    """None if the event concerns all subscriptions."""
    delivery: int | None = None
    session: int | None = None
    until: Micros | None = None
    """A delivery's deadline, or when a delayed or nacked message becomes ready."""
    delivery_count: int | None = None
    reason: str | None = None
    error: str | None = None
    """For a dead letter: the last error that a consumer reported."""
    state: str | None = None
    """For `found` and `subscribed`: the message's state."""
    producer: int | None = None
    epoch: int | None = None
    sequence: int | None = None
    group: int | None = None
    """The group that had the partition, and whose log `index` refers to; set if it has ever moved."""
    source: int | None = None
    """For `moved`: the group that it came from."""

    def to_map(self) -> dict[str, Any]:
        """The fields that are not None, as plain values for JSON; times in seconds since 1970."""
        return {
            name: value / SECOND if name in {"log_time", "until"} else value
            for name, value in self._asdict().items()
            if value is not None
        }


def changes(before: Standing | None, after: Standing | None, now: Event) -> Iterator[Event]:
    """The events between two states of a message in one subscription, in order.

    A state is None if the subscription does not have the message. `now` has the command's time and
    log position.
    """
    if before == after:
        return
    if after is None:
        yield now._replace(what=UNSUBSCRIBED)
    elif before is None:
        yield now._replace(what=SUBSCRIBED, state=after.state, reason=after.reason or None)
    elif before.state == IN_FLIGHT == after.state:
        yield _held(EXTENDED, after, now)
    else:
        if before.state == IN_FLIGHT:
            yield from _end(before, after, now)
        elif before.state == READY and after.attempts[-1:] not in {(), before.attempts[-1:]}:
            # A lease with a visibility timeout of 0 begins and ends in one command.
            attempt = after.attempts[-1]
            then = now._replace(delivery=attempt.delivery, session=attempt.session)
            yield then._replace(
                what=DELIVERED, until=now.log_time, delivery_count=after.delivery_count
            )
            yield _ended(attempt, then)
        yield from _beginning(before, after, now)


def _end(before: Standing, after: Standing, now: Event) -> Iterator[Event]:
    now = now._replace(delivery=before.delivery, session=before.session)
    if after.state == SETTLED:
        yield now._replace(what=ACKNOWLEDGED)
    elif after.attempts and after.attempts[-1].delivery == before.delivery:
        yield _ended(after.attempts[-1], now)._replace(until=Micros(after.until) or None)


def _ended(attempt: Attempt, now: Event) -> Event:
    what = _ENDED.get(attempt.outcome, attempt.outcome)
    return now._replace(what=what, reason=attempt.error or None)


def _beginning(before: Standing, after: Standing, now: Event) -> Iterator[Event]:
    if after.state == IN_FLIGHT:
        yield _held(DELIVERED, after, now)
    elif after.state == DISCARDED and after.reason == FORWARDED:
        yield now._replace(what=FORWARDED)
    elif after.state in {DEAD, DISCARDED, RELEASED}:
        yield now._replace(what=after.state, reason=after.reason or None, error=after.error or None)
    elif after.state == DELAYED and before.state == READY:
        yield now._replace(what=DELAYED, until=Micros(after.until))
    elif after.state == READY and before.state == DEAD:
        yield now._replace(what=REDRIVEN)
    elif after.state == READY and before.state == DELAYED:
        yield now._replace(what=READY)


def _held(what: str, standing: Standing, now: Event) -> Event:
    return now._replace(
        what=what,
        delivery=standing.delivery,
        session=standing.session,
        until=Micros(standing.until),
        delivery_count=standing.delivery_count,
    )


def remembered(standing: Standing, now: Event) -> Iterator[Event]:
    """The events in a message's retained delivery history, then a `found` event at `now`."""
    for attempt in standing.attempts:
        then = Event(
            DELIVERED,
            Micros(attempt.handed_out_at),
            subscription=now.subscription,
            delivery=attempt.delivery,
            session=attempt.session,
        )
        yield then
        yield _ended(attempt, then._replace(log_time=Micros(attempt.ended_at)))
    then = Event(DEAD, Micros(standing.since), subscription=now.subscription)
    if standing.state == IN_FLIGHT:
        yield _held(DELIVERED, standing, then)
    elif standing.state == DEAD:
        yield then._replace(reason=standing.reason, error=standing.error or None)
    yield now._replace(what=FOUND, state=standing.state, reason=standing.reason or None)
