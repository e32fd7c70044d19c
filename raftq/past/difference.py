"""Derives a message's events from its state before and after a command, for `raftq queue history`.

A `Standing` is the state of a message in one subscription. It includes the latest attempts: the
deliveries that ended without an ack, each with its outcome. So two standings tell what happened between
them, and this module needs no knowledge of the commands. It handles new ones unchanged.

One command may both end a delivery and begin a new state. The events come in that order:

    in flight -> dead, with a new attempt "nacked"      gives   nacked, dead
    in flight -> settled                                gives   acknowledged
    in flight -> in flight, with another deadline       gives   extended

The functions take `now`, an event with the command's time, log position and subscription, and fill in
the rest.
"""

from collections.abc import Iterator
from typing import Any, Final, NamedTuple, TypeVar

from raftq.base.endings import FORWARDED
from raftq.base.ids import Index, Micros, Term
from raftq.base.limits import SECOND
from raftq.broker.queue.administration.queries import DEAD, DELAYED, DISCARDED, IN_FLIGHT, READY, RELEASED, Standing
from raftq.broker.queue.state.subscription import SETTLED
from raftq.broker.queue.structures.spans import Attempt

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

_RENAMED_OUTCOMES: Final = {"released": "given_back"}
"""As the outcome of an attempt, "released" means requeued. As an event, it means compacted."""

_Value = TypeVar("_Value")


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
        yield now._replace(what=SUBSCRIBED, state=after.state, reason=none_if_unset(after.reason))
    elif before.state == IN_FLIGHT and after.state == IN_FLIGHT:
        yield _with_delivery(EXTENDED, after, now)
    else:
        if before.state == IN_FLIGHT:
            yield from _end_of_delivery(before, after, now)
        elif before.state == READY:
            yield from _instant_delivery(before, after, now)
        yield from _new_state(before, after, now)


def _last_attempt(standing: Standing) -> Attempt | None:
    return standing.attempts[-1] if standing.attempts else None


def _end_of_delivery(before: Standing, after: Standing, now: Event) -> Iterator[Event]:
    now = now._replace(delivery=before.delivery, session=before.session)
    attempt = _last_attempt(after)
    if after.state == SETTLED:
        yield now._replace(what=ACKNOWLEDGED)
    # A delivery that leaves no attempt, as when the message is discarded, gets no event of its own. The
    # last attempt is then that of an earlier delivery.
    elif attempt is not None and attempt.delivery == before.delivery:
        yield _with_outcome(attempt, now)._replace(until=none_if_unset(Micros(after.until)))


def _instant_delivery(before: Standing, after: Standing, now: Event) -> Iterator[Event]:
    """Yield the events of an SQS-style lease with a visibility timeout of 0. It lasts for one command.

    Only the attempt that it leaves shows it.
    """
    attempt = _last_attempt(after)
    if attempt is None or attempt == _last_attempt(before):
        return
    now = now._replace(delivery=attempt.delivery, session=attempt.session)
    yield now._replace(what=DELIVERED, until=now.log_time, delivery_count=after.delivery_count)
    yield _with_outcome(attempt, now)


def _new_state(before: Standing, after: Standing, now: Event) -> Iterator[Event]:
    """The event of entering the new state, unless the end of a delivery has already said it."""
    if after.state == IN_FLIGHT:
        yield _with_delivery(DELIVERED, after, now)
    elif after.state == DISCARDED and after.reason == FORWARDED:
        yield now._replace(what=FORWARDED)
    elif after.state in {DEAD, DISCARDED, RELEASED}:
        yield now._replace(what=after.state, reason=none_if_unset(after.reason), error=none_if_unset(after.error))
    elif after.state == DELAYED and before.state == READY:
        yield now._replace(what=DELAYED, until=Micros(after.until))
    elif after.state in {READY, DELAYED} and before.state in {DEAD, DISCARDED, SETTLED}:
        yield now._replace(what=REDRIVEN)
    elif before.state == IN_FLIGHT and after.state == READY and not after.delivery_count:
        yield now._replace(what=REDRIVEN)  # A seek or a redelivery has made it new, however its delivery ended.
    elif after.state == READY and before.state == DELAYED:
        yield now._replace(what=READY)


def _with_outcome(attempt: Attempt, event: Event) -> Event:
    what = _RENAMED_OUTCOMES.get(attempt.outcome, attempt.outcome)
    return event._replace(what=what, reason=none_if_unset(attempt.error))


def _with_delivery(what: str, standing: Standing, event: Event) -> Event:
    return event._replace(
        what=what,
        delivery=standing.delivery,
        session=standing.session,
        until=Micros(standing.until),
        delivery_count=standing.delivery_count,
    )


def remembered(standing: Standing, now: Event) -> Iterator[Event]:
    """The events that a standing still shows, for a message whose earlier entries cannot be replayed.

    They have their own times, but no log position. The last is a `found` event at `now`.
    """
    for attempt in standing.attempts:
        delivered = Event(
            DELIVERED,
            Micros(attempt.handed_out_at),
            subscription=now.subscription,
            delivery=attempt.delivery,
            session=attempt.session,
        )
        yield delivered
        yield _with_outcome(attempt, delivered._replace(log_time=Micros(attempt.ended_at)))
    entered = Event(standing.state, Micros(standing.since), subscription=now.subscription)
    if standing.state == IN_FLIGHT:
        yield _with_delivery(DELIVERED, standing, entered)
    elif standing.state == DEAD:
        yield entered._replace(reason=standing.reason, error=none_if_unset(standing.error))
    yield now._replace(what=FOUND, state=standing.state, reason=none_if_unset(standing.reason))


def none_if_unset(value: _Value) -> _Value | None:
    """Convert the 0 or "" that the state machine has in an unused field to the None that an event has."""
    if not value:
        return None
    return value
