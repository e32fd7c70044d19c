"""Applies the commands that record the use of queues with `expires_after`, and that delete the unused ones.

Both go through one log, so a use either comes first and prevents the deletion, or learns of it.
The metadata leader decides when a queue's time has run out (`server/controller/queue_expiry.py`).
"""

from msgspec.structs import replace

from raftq.broker.metadata import queues
from raftq.broker.metadata.commands import DeleteQueue, ExpireQueue, RenewQueues
from raftq.broker.metadata.tables import Tables


def renew(tables: Tables, command: RenewQueues) -> None:
    """Record a use of each of the queues that can expire."""
    for number in command.queues:
        queue = tables.queues.get(number)
        if queue is not None and queue.expires_us and queue.used_at < command.at:
            tables.put_queue(replace(queue, used_at=command.at))


def expire(tables: Tables, command: ExpireQueue) -> None:
    """Start a forced deletion, unless the queue has been used or changed meanwhile. Raises: InvalidArgument."""
    queue = tables.queues.get(command.queue)
    if queue is None or (queue.version, queue.used_at) != (command.version, command.used_at):
        return
    if queue.expires_us:
        queues.delete(tables, DeleteQueue(queue.name, force=True, queue=queue.queue))
