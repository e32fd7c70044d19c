"""Keeps a new queue from getting the id of one that the metadata have forgotten.

Queue groups know a queue only by its id, so the new queue would deliver the old one's messages. A forced recovery
skips the ids in doubt. This check is for a group 0 that has gone back unnoticed, as by a partial restore of a single
server's directory. It sees only the replicas that run on the metadata leader.
"""

from raftq.broker.queue.machine import QueueMachine
from raftq.broker.server.routing.server_call import ServerCall
from raftq.errors import Busy


def check_next_is_unused(call: ServerCall) -> None:
    """Check that no replica here has the next queue id. Raises: Busy, because a new leader may only be behind."""
    next_queue = call.metadata.next_queue
    for number, group in call.context.host.groups.items():
        if isinstance(group.machine, QueueMachine) and group.machine.has_queue(next_queue):
            raise Busy(
                f"group {number} has a queue that the metadata do not know. If that lasts, group 0 has lost entries: "
                "stop the nodes, and run `raftq cluster recover --data DIR --all`"
            )
