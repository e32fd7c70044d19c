"""Looks up what a state machine needs to know about the user who creates a queue, a session or a producer.

A queue group cannot read the metadata, so the user's quota is put into the command itself.
"""

from typing import Literal

from raftq.base.security.records import SecurityTables
from raftq.broker.queue.administration.owners import OwnerLookup
from raftq.broker.queue.commands.tenant import DELETED_USERS_MAX, Tenant
from raftq.broker.server.routing.request import Request
from raftq.errors import Busy

Table = Literal["sessions", "producers"]


def creator_of(request: Request) -> str:
    """The name to record for what a request creates: empty without users.

    Raises: Busy.
    """
    if not request.user_id:
        return ""
    if request.principal.name is None:
        raise Busy("the user is missing from this node's metadata; retry", retry_after=0.1)
    return request.principal.name


def tenant_of(directory: SecurityTables, owners: OwnerLookup, user: int, table: Table) -> Tenant:
    """Return the user's quota for `table`, and the owners of rows in it who have been deleted.

    An id that is too new for this node to know counts as alive.
    """
    names = {account.id: account.name for account in directory.accounts.values()}
    row = directory.quotas.get(f"user:{names[user]}") if user in names else None
    present = owners.of_sessions() if table == "sessions" else owners.of_named_producers()
    next_user = directory.security.next_user
    deleted = [each for each in present if each not in names and each < next_user and each != user]
    return Tenant(user, getattr(row, table) if row else 0, tuple(deleted[:DELETED_USERS_MAX]))
