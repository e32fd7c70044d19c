"""Recognizes an application's queue of flows, for everything that assesses the health of a queue.

A flow stays in flight for as long as it waits for its jobs, which may be weeks, and passes from
worker to worker meanwhile. So its age, its time in flight and its redeliveries show no fault. A flow
that is dead, or that waits for a worker, is assessed like any job.
"""

from typing import Final

NAME: Final = "raftq-flows"
"""It follows the application's prefix."""


def holds_flows(queue: str) -> bool:
    return queue.endswith(NAME)
