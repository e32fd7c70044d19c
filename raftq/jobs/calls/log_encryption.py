"""Decides whether a new auxiliary log of a task application, or its queue of flows, is encrypted.

Any process can be the first to need a log, also one that has no key. If its own settings decided, it would leave a
plain log to the encrypted tasks. So the queues in the cluster decide too, as far as its user may see them.

Rules:
1. A new log is encrypted if a sibling is: another of these logs, or a queue whose jobs will write to it.
2. Any job can be part of a flow, and a flow's sender may be unable to see the job's queue. So all of the
   application's queues are siblings of the queue of flows and of its journal.
3. Without a prefix, only its label or a task shows that a queue is the application's. Any other program's
   encrypted queue would otherwise stop its flows.
"""

from collections.abc import Collection, Iterable
from typing import Any, Final

from raftq import QueueClient, QueueSummary
from raftq.jobs.calls.log_names import APPLICATION_LOGS, FLOWS_QUEUE, JOURNAL_LOG
from raftq.jobs.calls.ownership import QueuesByName, belongs_to, by_name, labeled_prefix

_FOR_FLOWS: Final = (FLOWS_QUEUE, JOURNAL_LOG)


def has_encrypted_sibling(queues: Iterable[QueueSummary], *, prefix: str, log: str, sources: Collection[str]) -> bool:
    """Return whether the application's new `log` must be encrypted, given the queues that exist.

    `sources` has the full names of the queues whose jobs are known to use that log.
    """
    existing = by_name(queues)
    encrypted = {name for name, queue in existing.items() if queue.config.get("encrypted")}
    if has_encrypted_log(existing, prefix) or not encrypted.isdisjoint(sources):
        return True
    return log in _FOR_FLOWS and any(_is_own(prefix, name, existing) for name in encrypted)


def has_encrypted_log(queues: QueuesByName, prefix: str) -> bool:
    """Return whether one of the application's logs, or its queue of flows, is encrypted."""
    logs = (queues.get(prefix + name) for name in (*APPLICATION_LOGS, FLOWS_QUEUE))
    return any(log.config.get("encrypted") for log in logs if log is not None)


def _is_own(prefix: str, queue: str, queues: QueuesByName) -> bool:
    has_evidence = bool(prefix) or labeled_prefix(queues[queue]) is not None  # Rule 3.
    return has_evidence and belongs_to(prefix, queue, queues)


async def must_encrypt(client: QueueClient[Any], *, prefix: str, log: str, sources: Collection[str]) -> bool:
    """Apply `has_encrypted_sibling` to the cluster. Raises: RaftqError."""
    queues = await client.list_queues()
    return has_encrypted_sibling(queues, prefix=prefix, log=log, sources=sources)
