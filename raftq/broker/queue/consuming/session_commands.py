"""Applies OPEN_SESSION, ATTACH after a reconnect, and RELEASE after a disconnect.

Rules:
1. ATTACH repeats the deliveries after the last one that the client saw. Their responses were lost,
   and their messages would otherwise be hidden until they time out.
2. A RELEASE of an older attachment (connection) does nothing: the client has reconnected, and is still working.
3. A RELEASE ends all the session's deliveries at once, but requeues them in steps, so that a large
   session does not stall the group. Deliveries made after it are not affected.
"""

from itertools import islice, takewhile
from typing import Final

from raftq.base import levels
from raftq.base.ids import SessionId
from raftq.base.limits import MAX_SESSIONS
from raftq.broker.queue.commands.core import Attach, OpenSession, Release
from raftq.broker.queue.consuming.deliver import deliveries_in_flight
from raftq.broker.queue.consuming.delivery_lookup import FoundDelivery
from raftq.broker.queue.consuming.requeueing import (
    DELIVERY_WORK,
    RELEASED,
    AttemptEnd,
    blame_oldest,
    interrupt,
    requeue_rest,
    time_out,
)
from raftq.broker.queue.effects import Effect, Result
from raftq.broker.queue.replies import Attached, Released, SessionOpened
from raftq.broker.queue.state.group import QueueGroupState
from raftq.broker.queue.state.in_flight import VANISHED
from raftq.broker.queue.state.sessions import (
    RequeueProgress,
    Session,
    recovery_offset,
    session_id,
    taken_over,
    unknown_session,
)
from raftq.broker.queue.state.tenants import make_room_for_session
from raftq.errors import Busy
from raftq.log.machine import Applied, Meta

REQUEUE_WORK = 1_000
"""The work of a RELEASE from feature level 3; see `tick.STEP_WORK`. Ticks do the rest."""
_UNSEEN_MAX: Final = 4_096
"""The most deliveries that ATTACH repeats from feature level 3. Any others time out."""
CLOSED: Final = 1 << 32
"""Above every attachment, so that a session refuses commands while it is being closed."""
_ALL: Final = 1 << 62
"""Above every delivery id and every amount of work."""

_EVICTION_TRIES = 256
"""The most sessions examined for one open; a retry continues with the next ones."""


def open_session(state: QueueGroupState, meta: Meta, command: OpenSession) -> Result[SessionOpened]:
    """Create a session, within its user's quota and the group's limit."""
    tenant = command.tenant  # The requesting user and their quota, if any.
    refusal = make_room_for_session(state, tenant, MAX_SESSIONS, meta.log_time) if tenant else None
    if refusal:
        return Applied(refusal)
    is_full = len(state.sessions) >= MAX_SESSIONS
    if is_full and not (state.has(levels.EVICTION) and evict_session(state, meta)):
        return Applied(Busy(f"this group is full: {MAX_SESSIONS} sessions; retry later"))
    session = session_id(meta.index, meta.position)
    if state.has(levels.RECOVERY_SESSION_IDS):
        # Ids come from log indexes, which a forced recovery reuses.
        session = SessionId(session + recovery_offset(meta.term))
    if state.has(levels.JUMPS):
        # Restored directories reuse terms too. A client of the lost time would take over a new client's session.
        session = SessionId(session + meta.log_time)
    state.open_session(session, meta.log_time)
    if tenant:
        state.set_session_owner(state.sessions[session], tenant.user)
    return Applied(SessionOpened(session))


def evict_session(state: QueueGroupState, meta: Meta) -> bool:
    """End the least recently used session with nothing in flight; return whether there was one."""
    for _ in range(_EVICTION_TRIES):
        session = state.sessions[state.session_order.oldest()]
        state.touch(session)  # Precedes every change, for snapshots in progress.
        if not session.holds_any:
            state.close_session(session)
            return True
        session.used = meta.log_time  # This moves it to the end of `session_order`.
    return False


def attach(state: QueueGroupState, meta: Meta, command: Attach) -> Result[Attached]:
    """Move a session to a new connection, and fence the old one."""
    session = state.sessions.get(command.session)
    if session is None:
        return Applied(unknown_session(command.session))
    if command.attachment < session.attachment:
        return Applied(taken_over(session, command.attachment))
    state.touch(session)
    session.attachment = command.attachment
    session.used = meta.log_time
    requeued_below = state.requeueing.get(session.id, 0)  # A RELEASE in progress has ended these.
    first = min(max(command.last_delivery + 1, requeued_below), _ALL)
    most = _UNSEEN_MAX if state.has(levels.RELEASES_IN_STEPS) else None
    unseen = islice(state.held_from(session, first), most)
    held = deliveries_in_flight(state, session, tuple(unseen))
    return Applied(Attached(session.id, session.attachment, held))


def requeue_session(state: QueueGroupState, meta: Meta, command: Release) -> Result[Released]:
    """Requeue the session's deliveries, unless it has a newer attachment."""
    session = state.sessions.get(command.session)
    if session is None or command.attachment < session.attachment:
        return Applied(Released(0))
    state.touch(session)
    blamed = session.requeueing.blamed if session.requeueing else 0
    session.requeueing = RequeueProgress(state.shared.next_delivery, command.goodbye, blamed)
    if command.goodbye:
        session.attachment = CLOSED
    effects: list[Effect] = []
    most = REQUEUE_WORK if state.has(levels.RELEASES_IN_STEPS) else _ALL
    messages, _ = continue_requeue(state, meta, session, most, effects)
    return Applied(Released(messages), tuple(effects))


def continue_requeue(
    state: QueueGroupState, meta: Meta, session: Session, most: int, effects: list[Effect]
) -> tuple[int, int]:
    """Do about `most` work of the session's RELEASE; return the messages requeued and the work done."""
    assert session.requeueing is not None, "a RELEASE has begun"
    state.touch(session)
    before, goodbye, _ = session.requeueing
    deliveries = takewhile(lambda delivery: delivery < before, state.held_from(session, 0))
    messages = work = 0
    for delivery in list(islice(deliveries, most // DELIVERY_WORK + 1)):
        if work >= most:
            break
        found = state.held(session, delivery)
        assert found is not None, "requeued once"
        partition, subscription = found
        state.touch(partition)
        in_flight = subscription.in_flight
        is_keyed = partition.traits.keys is not None
        # Meanwhile `flight.held` has only this step's ranges, and `flight.stored` counts compressed messages.
        with in_flight.first_spans(delivery, most - work, by_message=is_keyed) as flight:
            work += DELIVERY_WORK + partition.traits.requeue_work(flight.held)
            messages += flight.messages - flight.stored
            held = FoundDelivery(partition, subscription, delivery, flight)
            effects += _requeue_delivery(state, meta, session, held)
    if next(state.held_from(session, 0), before) >= before:
        session.requeueing = None
        if goodbye:
            state.close_session(session)
    state.watch_requeue(session)
    return messages, max(work, 1)


def _requeue_delivery(state: QueueGroupState, meta: Meta, session: Session, held: FoundDelivery) -> list[Effect]:
    """Requeue one step's part of a delivery. Without `goodbye` (a clean close), its consumer may have crashed."""
    flight = held.flight
    requeueing = session.requeueing
    assert requeueing is not None, "a RELEASE has begun"
    if not flight.deadline:  # It had timed out before, and all its messages must end alike.
        return time_out(state, meta, held)
    effects: list[Effect] = []
    if not requeueing.goodbye:
        failure = AttemptEnd(RELEASED, VANISHED, counts=True)
        # It is prefetched, so only the messages that had reached a handler are blamed.
        if flight.started is not None:
            return interrupt(state, meta, held, failure)
        if requeueing.blamed < held.delivery:
            # Only the oldest unsettled message can have crashed its consumer. `blamed` keeps the
            # next step from blaming another.
            session.requeueing = requeueing._replace(blamed=held.delivery)
            effects += blame_oldest(state, meta, held, failure)
    if flight.held:
        effects += requeue_rest(state, meta, held)
    return effects
