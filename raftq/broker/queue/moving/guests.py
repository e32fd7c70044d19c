"""Guest sessions: proxies for a client's session in a partition that has moved to another group.

A session can have deliveries of many partitions in flight, so it cannot leave with one of them. Instead each
partition takes a guest along. The session's group relays its commands to the guest, whose stored replies keep a
retry from being applied twice.
"""

from struct import Struct
from typing import Final

from xxhash import xxh3_64_intdigest

from raftq.base.ids import ClusterId, GroupId, PartitionNumber, QueueId, SessionId
from raftq.base.limits import MAX_SESSIONS, SESSION_EXPIRES_US
from raftq.broker.queue.commands.move import OpenGuest
from raftq.broker.queue.consuming.session_commands import evict_session
from raftq.broker.queue.effects import Result
from raftq.broker.queue.replies import SessionOpened, no_partition
from raftq.broker.queue.state.group import QueueGroupState
from raftq.broker.queue.state.sessions import GuestIdentity, Session
from raftq.errors import Busy
from raftq.log.machine import Applied, Meta

_GUEST: Final = 1 << 62
"""Above the ids that `session_id` and `recovery_offset` produce in practice."""
_FIELDS: Final = Struct("<QQII")


def origin_of(cluster: ClusterId, group: GroupId) -> int:
    """Return a number that identifies a group, also among clusters."""
    return xxh3_64_intdigest(cluster.to_bytes(16, "little"), group)


def guest_id(origin: int, session: int, queue: QueueId, partition: PartitionNumber) -> SessionId:
    """The id of a session's guest. It is a hash, so that every node can compute it."""
    hashed = xxh3_64_intdigest(_FIELDS.pack(origin, session, queue, partition))
    return SessionId(_GUEST | hashed % _GUEST)


def is_guest_id(session: int) -> bool:
    return session >= _GUEST


def new_guest(guest: GuestIdentity, owner: int, now: int) -> Session:
    session = Session(guest_id(*guest), now, now + SESSION_EXPIRES_US)
    session.guest = guest
    session.owner = owner
    return session


def open_guest(state: QueueGroupState, meta: Meta, command: OpenGuest) -> Result[SessionOpened]:
    """Open a guest, or raise its connection number. A late command must not let an old connection back in."""
    if (command.queue, command.partition) not in state.partitions:
        return Applied(no_partition(command.queue, command.partition))
    guest = GuestIdentity(command.origin, command.session, command.queue, command.partition)
    session = state.sessions.get(guest_id(*guest))
    if session is None:
        if len(state.sessions) >= MAX_SESSIONS and not evict_session(state, meta):
            return Applied(Busy(f"this group is full: {MAX_SESSIONS} sessions; retry later"))
        session = new_guest(guest, command.owner, meta.log_time)
        state.add_session(session)
    state.touch(session)
    session.attachment = max(session.attachment, command.attachment)
    return Applied(SessionOpened(session.id))
