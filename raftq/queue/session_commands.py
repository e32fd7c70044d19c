"""Sessions come and go: opened, attached after a reconnect, released when their socket is lost."""

from raftq.errors import Busy
from raftq.ids import SessionId
from raftq.limits import MAX_SESSIONS
from raftq.machine import Applied, Meta
from raftq.queue.commands.core import Attach, OpenSession, Release
from raftq.queue.deliver import held_deliveries
from raftq.queue.replies import Attached, Released, SessionOpened
from raftq.queue.sessions import Session, recovery_offset, session_id, taken_over, unknown_session
from raftq.queue.settle import RELEASED, Held, Verdict, give_back, interrupt
from raftq.queue.spans import cut
from raftq.queue.state import State
from raftq.queue.suspects import VANISHED
from raftq.queue.tenants import make_room_for_session

_EVICTION_TRIES = 256
"""Sessions looked at for one opening; a retry goes on with the next ones."""


def open_session(state: State, meta: Meta, command: OpenSession) -> Applied:
    tenant = command.tenant
    if tenant and (refusal := make_room_for_session(state, tenant, MAX_SESSIONS, meta.log_time)):
        return Applied(refusal)
    if len(state.sessions) >= MAX_SESSIONS and not (state.evicts and _evict(state, meta)):
        return Applied(Busy(f"this group has {MAX_SESSIONS} sessions, its bound; retry later"))
    session = session_id(meta.index, meta.position)
    if state.level >= 3:
        session = SessionId(session + recovery_offset(meta.term))
    state.open_session(session, meta.log_time)
    if tenant:
        state.set_session_owner(state.sessions[session], tenant.user)
    return Applied(SessionOpened(session))


def _evict(state: State, meta: Meta) -> bool:
    """End the least recently used session that holds no delivery; whether there was one."""
    for _ in range(_EVICTION_TRIES):
        session = state.sessions[state.session_order.oldest()]
        state.touch(session)
        if not session.held:
            state.close_session(session)
            return True
        session.used = meta.log_time
    return False


def attach(state: State, meta: Meta, command: Attach) -> Applied:
    """Gives what is held above the last delivery that the client has seen: it was lost on its way."""
    session = state.sessions.get(command.session)
    if session is None:
        return Applied(unknown_session(command.session))
    if command.attachment < session.attachment:
        return Applied(taken_over(session, command.attachment))
    state.touch(session)
    session.attachment = command.attachment
    session.used = meta.log_time
    unseen = [number for number in session.held.numbers() if number > command.last_delivery]
    held = held_deliveries(state, session, tuple(unseen))
    return Applied(Attached(session.id, session.attachment, held))


def release(state: State, meta: Meta, command: Release) -> Applied:
    """Gives back what the session holds, unless a newer attachment is known."""
    session = state.sessions.get(command.session)
    if session is None or command.attachment < session.attachment:
        return Applied(Released(0))
    state.touch(session)
    messages = 0
    effects: list[object] = []
    for delivery in session.held.numbers():
        given, more = _release_delivery(state, meta, session, delivery, goodbye=command.goodbye)
        messages += given
        effects += more
    if command.goodbye:
        state.close_session(session)
    return Applied(Released(messages), tuple(effects))


def _release_delivery(
    state: State, meta: Meta, session: Session, delivery: int, *, goodbye: bool
) -> tuple[int, list[object]]:
    place = state.held(session, delivery)
    assert place is not None, "released once"
    partition, subscription = place
    state.touch(partition)
    flight = subscription.in_flight[delivery]
    start, stop = flight.held[0].start, flight.held[-1].stop
    messages = sum(span.stop - span.start for span in flight.held)
    effects: list[object] = []
    where = (partition, subscription, flight, delivery)
    if not goodbye:
        failure = Verdict(RELEASED, VANISHED, counts=True)
        if flight.started is not None:
            return messages, interrupt(state, meta, Held(*place, flight), delivery, failure)
        # Only the oldest message can be the one that killed its consumer.
        oldest = cut(flight.held, start, start + 1)
        effects += give_back(state, meta, *where, oldest, failure)
    rest = cut(flight.held, start, stop)
    if rest:
        effects += give_back(state, meta, *where, rest, Verdict(RELEASED, "", counts=False))
    return messages, effects
