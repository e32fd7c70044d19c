"""Keeps `colocate_with` from constraining a queue on behalf of a user who may not manage it.

Colocated queues have their partitions in the same Raft groups, so that a transaction can span them. Without
these checks, which `queues.py` makes, any user could share another's dedicated groups or block its growth.
"""

from typing import Any

from raftq.base.ids import QueueId
from raftq.base.security.permissions import User
from raftq.broker.metadata import MetadataMachine, Queue
from raftq.errors import AccessDenied


def check_neighbor(metadata: MetadataMachine, caller: User, config: dict[str, Any]) -> None:
    """Refuse with AccessDenied a caller who may only send to a queue, but tries to share its dedicated groups."""
    neighbor = metadata.queue_by_name(config.get("colocate_with") or "")
    if neighbor is None or not neighbor.config.get("dedicated"):
        return
    if not (caller.may("receive", neighbor.name) or caller.may("manage", neighbor.name)):
        raise AccessDenied(
            f"queue {neighbor.name!r} has dedicated groups; colocating with it needs the receive "
            "or manage permission on it"
        )


def guests(metadata: MetadataMachine, caller: User, queue: Queue) -> tuple[QueueId, ...]:
    """The colocated queues that must not keep `queue` from growing.

    These are the queues whose creator may not manage `queue`, and those without a recorded creator
    that the caller may not manage.
    """

    def is_guest(other: Queue) -> bool:
        creator = metadata.directory.accounts.get(other.creator)
        if creator is None:
            return not caller.may("manage", other.name)
        return not creator.user.may("manage", queue.name)

    chosen = queue.config.get("colocate_with")
    return tuple(
        other.queue
        for other in metadata.queues()
        if other.groups == queue.groups
        and other.config.get("colocate_with")
        and other.name not in {queue.name, chosen}
        and is_guest(other)
    )
