"""Removes the registry's record of a queue that has expired.

Such a queue has one part, which its cluster deletes without knowing of the registry. The first client that finds
the part missing removes the record. Only a record with the mark `expires` is removed: the part of any other queue
may be lost, and yet to be restored.
"""

from contextlib import suppress

from msgspec import UNSET, UnsetType

from raftq.base.placement.federation import QueueRecord
from raftq.base.wire import operations as ops
from raftq.client.results import QueueSummary
from raftq.errors import AccessDenied, Busy, ConnectionFailed, QueueNotFound
from raftq.federation.clusters.registry import Registry


def expiry_mark(part: QueueSummary) -> bool | UnsetType:
    """The `Layout.expires` of a queue with this part."""
    return True if part.config.get("expires_after_us") else UNSET


async def drop_if_expired(registry: Registry, queue: QueueRecord) -> bool:
    """Return whether the queue has expired. If so, remove its record, unless that is not allowed or has changed."""
    layout = queue.layout
    if not layout.expires or layout.move:
        return False
    member = registry.member(layout.slots[0])
    try:
        await member.run(member.call(ops.METADATA(queue=queue.name, fresh=True)))
    except QueueNotFound as error:
        if error.reason == "moved":
            return False
        with suppress(Busy, AccessDenied):
            await registry.write(queue.name, queue.revision, None)
        return True
    except ConnectionFailed:
        pass
    return False
