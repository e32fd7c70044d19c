"""Limits each user's share of a group's named producers and sessions, from feature level 3.

The commands that open one call this module, so that a single user cannot fill the group's tables.

A deleted user's entries count as free. The producers stay until their capacity is needed, so that another
user can take over a name and continue its sequence. The producers that forward dead letters have a table of
their own, in which each user who set up forwarding has the default share.
"""

from typing import Final

from raftq.base import levels
from raftq.base.limits import MAX_NODE_PRODUCERS, SECOND
from raftq.base.security.permissions import NODE_USER
from raftq.base.security.shares import exceeds_share, share_used_up
from raftq.broker.queue.commands.tenant import Tenant
from raftq.broker.queue.state.group import QueueGroupState
from raftq.broker.queue.state.producers import table_full
from raftq.errors import RaftqError

_IDLE_US: Final = 60 * SECOND
"""A user at the limit loses a session unused for this long; a crashed client never closes its own."""

_SESSION_TRIES: Final = 64

_FORWARDING: Final = 1 << 31
"""Set in the owner of a producer that forwards dead letters, as in NODE_USER. No user's id has it."""


def forwarding_owner(user: int) -> int:
    """The owner of the producers that forward dead letters for `user`, which is 0 if there is none."""
    return _FORWARDING | user if user else NODE_USER


def is_forwarding(owner: int) -> bool:
    return owner >= _FORWARDING


def displaces(tenant: Tenant | None, owner: int) -> bool:
    """Whether this user takes a producer name from another user, and so must not inherit its sequence."""
    if tenant is None or is_forwarding(owner):
        return False
    return owner not in (0, tenant.user, *tenant.deleted_users)


def make_room_for_producer(state: QueueGroupState, tenant: Tenant | None, size: int) -> RaftqError | None:
    """Return the error if a new named producer is not allowed. `size` is the limit for clients' producers."""
    holdings = state.producer_holdings
    forwarders = filter(is_forwarding, holdings.owners()) if state.has(levels.TENANTS) else ()
    internal = holdings.count(*forwarders)
    free = size - (state.producers - internal)
    if tenant is None:
        return None if free > 0 else table_full(size)
    if is_forwarding(tenant.user):
        return _refuse_forwarding(tenant.user, holdings.count(tenant.user), internal)
    held, abandoned = holdings.count(tenant.user), holdings.count(*tenant.deleted_users)
    if exceeds_share(held=held, free=free + abandoned, quota=tenant.quota):
        advice = "reuse producer names, or ask an administrator for `raftq quota set --producers`"
        what = "named producers in this group"
        return share_used_up("this user", what, held=held, quota=tenant.quota, advice=advice)
    if free > 0:
        return None
    if not abandoned:
        return table_full(size)
    queue, number, producer = holdings.oldest(max(tenant.deleted_users, key=holdings.count))
    partition = state.partitions[queue, number]
    state.touch(partition)
    state.remove_producer(partition, producer)
    return None


def _refuse_forwarding(owner: int, held: int, in_all: int) -> RaftqError | None:
    free = MAX_NODE_PRODUCERS - in_all
    if owner != NODE_USER and exceeds_share(held=held, free=free):
        who, what = "the user who set it up", "producers that forward dead letters to this group"
        advice = "wait until idle ones expire, or take forwarding over as another user"
        return share_used_up(who, what, held=held, quota=0, advice=advice, retry_after=30)
    return None if free > 0 else table_full(MAX_NODE_PRODUCERS)


def make_room_for_session(state: QueueGroupState, tenant: Tenant, size: int, now: int) -> RaftqError | None:
    """Return the error if the user may not open another session. `size` is the group's limit."""
    holdings = state.session_holdings
    abandoned = holdings.count(*tenant.deleted_users)
    held, free = holdings.count(tenant.user), size - holdings.count(*holdings.owners()) + abandoned
    if exceeds_share(held=held, free=free, quota=tenant.quota):
        if _end_idle_session(state, tenant.user, now, _IDLE_US):
            return None
        advice = "share or close clients, or ask an administrator for `raftq quota set --sessions`"
        what = "sessions in this group"
        return share_used_up("this user", what, held=held, quota=tenant.quota, advice=advice, retry_after=1)
    if abandoned:
        _end_idle_session(state, max(tenant.deleted_users, key=holdings.count), now, 0)
    return None


def _end_idle_session(state: QueueGroupState, owner: int, now: int, idle_us: int) -> bool:
    """End the owner's least recently used session that has nothing in flight; return whether there was one."""
    for _ in range(_SESSION_TRIES):
        session = state.sessions[state.session_holdings.oldest(owner)]
        if session.used + idle_us > now:
            return False
        state.touch(session)
        if not session.holds_any:
            state.close_session(session)
            return True
        session.used = now
    return False
