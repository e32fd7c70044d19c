"""Recognizes an application's queue of flows, for everything that assesses the health of a queue.

A flow stays in flight for as long as it waits for its jobs, which may be weeks, and passes from
worker to worker meanwhile. So its age, its time in flight and its redeliveries show no fault. A flow
that is dead, or that waits for a worker, is assessed like any job.
"""

from typing import Final

from raftq.base.reserved_names import LONG_RUNNING_QUEUE_SUFFIX, is_long_running
from raftq.errors import InvalidArgument

NAME: Final = LONG_RUNNING_QUEUE_SUFFIX
"""It follows the application's prefix."""


def holds_flows(queue: str) -> bool:
    return is_long_running(queue)


def refuse_plans(queue: str) -> None:
    """Refuse a queue of flows, for tools that cancel any message and cannot tell if a flow has begun.

    Raises: InvalidArgument.
    """
    if holds_flows(queue):
        raise InvalidArgument(
            f"the queue {queue!r} holds flows, whose jobs would go on; stop one with `raftq job abort ID`"
        )
