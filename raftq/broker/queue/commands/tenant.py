"""OPEN_AS: an OPEN_SESSION or OPEN_PRODUCER on behalf of a user, with that user's quota."""

from struct import Struct
from typing import Final, NamedTuple

from raftq.base.limits import FORMAT_VERSION
from raftq.broker.queue.commands import layout
from raftq.broker.queue.commands.packing import packed, unpacked
from raftq.errors import ProtocolError

DELETED_USERS_MAX: Final = 1_000
_OPENINGS: Final = frozenset((layout.OPEN_SESSION, layout.OPEN_PRODUCER, layout.OPEN_PRODUCER_AT))


class Tenant(NamedTuple):
    """A user's id and quota, copied into the command because a queue group cannot read the metadata group."""

    user: int
    quota: int = 0
    """The user's quota of sessions or producers, whichever the command opens; 0 is none."""
    deleted_users: tuple[int, ...] = ()
    """The sessions or producers of these users may be evicted to make space."""


def encode_open_as(tenant: Tenant, opening: bytes) -> bytes:
    user, quota, deleted = tenant
    head = packed(layout.OPEN_AS_STRUCT, layout.OPEN_AS, FORMAT_VERSION, len(deleted), user, quota)
    return head + packed(Struct(f"<{len(deleted)}I"), *deleted) + opening


def split_open_as(header: bytes) -> tuple[Tenant, bytes]:
    """Split an OPEN_AS into its user and the header of the command inside. Raises: ProtocolError."""
    _, _, count, user, quota = unpacked(layout.OPEN_AS_STRUCT, header)
    if not user or count > DELETED_USERS_MAX:
        raise ProtocolError(f"OPEN_AS names user {user} and {count} deleted users")
    ids, start = Struct(f"<{count}I"), layout.OPEN_AS_STRUCT.size
    deleted, opening = unpacked(ids, header, start), header[start + ids.size :]
    if not opening or opening[0] not in _OPENINGS:
        raise ProtocolError("OPEN_AS must end with OPEN_SESSION or OPEN_PRODUCER")
    return Tenant(user, quota, tuple(deleted)), opening
