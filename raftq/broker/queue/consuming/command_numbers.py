"""Makes the commands of a session idempotent: a retry of a command's number gets the stored reply.

`state.sessions` has the rules. DELIVER and the other session commands call `begin_command` before they run.
"""

from collections.abc import Sequence

from raftq.broker.queue.commands import CommandSender
from raftq.broker.queue.replies import StoredReply
from raftq.broker.queue.state.group import QueueGroupState
from raftq.broker.queue.state.sessions import Session, out_of_window, taken_over, unknown_session
from raftq.log.machine import Meta


def begin_command(state: QueueGroupState, meta: Meta, kind: int, by: CommandSender) -> Session | StoredReply:
    """Return the session if the command should run, or else its stored reply or error."""
    session = state.sessions.get(by.session)
    if session is None:
        return unknown_session(by.session)
    if by.attachment != session.attachment:
        return taken_over(session, by.attachment)
    state.touch(session)
    session.used = meta.log_time
    session.want(by.wanted)
    refused = out_of_window(session, by)
    if refused is not None:
        return refused
    answered = session.answer(by.number, kind)
    return session if answered is None else answered


def is_new_command(state: QueueGroupState, by: CommandSender, earlier: Sequence[CommandSender]) -> bool:
    """Whether `begin_command` is certain to let the command run, after the `earlier` ones of its entry."""
    session = state.sessions.get(by.session)
    if session is None or by.attachment != session.attachment or by.number in session.replies:
        return False
    for other in earlier:
        # An earlier command may use up this number, or give up its reply.
        if other.session == by.session and (other.number == by.number or other.wanted > by.number):
            return False
    return out_of_window(session, by) is None
