"""Sets up a task application's auxiliary logs and its queue of flows, which any process may be the first to need.

So a process checks and waits for a log that another may create at any time. A log is encrypted with the key of the
application's queues, which is borrowed from the client, outside its public API.

The first process may have no key. If its own settings decided, it would leave a plain log to the encrypted tasks. So
the queues in the cluster decide too, as far as its user may see them.

Rules:
1. A new log is encrypted if a sibling is: another of these logs, or a queue whose jobs will write to it.
2. Any job can be part of a flow, and a flow's sender may be unable to see the job's queue. So all of the
   application's queues are siblings of the queue of flows and of its journal.
3. Without a prefix, only its label or a task shows that a queue is the application's. Any other program's
   encrypted queue would otherwise stop its flows.
"""

import asyncio
from collections.abc import Collection, Iterable
from contextlib import suppress
from typing import Any, Final

from raftq import QueueClient, QueueSummary
from raftq.base.backoff import Backoff
from raftq.base.wire import operations as ops
from raftq.client.internal.call_results import require_complete
from raftq.client.internal.client_state import keyring_of
from raftq.client.internal.control_requests import BaseClient, ControlRequests
from raftq.jobs.calls.job_queues import QueuesByName, belongs_to, labeled_prefix, owner_by_name
from raftq.jobs.calls.log_names import APPLICATION_LOGS, FLOWS_QUEUE, JOURNAL_LOG

_FOR_FLOWS: Final = (FLOWS_QUEUE, JOURNAL_LOG)

_RETRY_SECONDS: Final = Backoff(first=0.01, limit=0.5)
_CREATION_SECONDS: Final = 5.0


def has_encrypted_sibling(queues: Iterable[QueueSummary], *, prefix: str, log: str, sources: Collection[str]) -> bool:
    """Return whether the application's new `log` must be encrypted, given the queues that exist.

    `sources` has the full names of the queues whose jobs are known to use that log.
    """
    existing = owner_by_name(queues)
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


def borrow_key(client: BaseClient[Any], queue: str, lenders: Iterable[str]) -> None:
    """Let `queue` use the keys of `lenders`, as in `Keyring.borrow`.

    A forked child has a new keyring, so call this before each send.
    """
    keyring_of(client).borrow(queue, lenders)


def check_key(client: BaseClient[Any], queue: QueueSummary) -> None:
    """Find out without a send whether the client has the queue's key. Raises: AccessDenied."""
    accept_as_it_is(client, queue)
    keyring_of(client).sealer(queue.name, is_encrypted=bool(queue.config.get("encrypted")))


def accept_as_it_is(client: BaseClient[Any], queue: QueueSummary) -> None:
    """Make the client send to a queue whose encryption the caller has checked, as in `Keyring.expect`."""
    keyring_of(client).expect(queue.name, is_encrypted=bool(queue.config.get("encrypted")))


def sealed_for(client: BaseClient[Any], queue: str, record: bytes) -> bytes:
    """Encrypt a record for a plain log with the key of `queue`. Readers with it decrypt. Raises: AccessDenied."""
    return keyring_of(client).seal_marked(queue, record)


def opened(client: BaseClient[Any], record: bytes) -> bytes:
    """Return a record that was read from a log, unless it is still as `sealed_for` made it. Raises: AccessDenied.

    A reader without the key would otherwise skip it, and take a stored result for a missing one.
    """
    keyring = keyring_of(client)
    return keyring.open_marked(record) if keyring.is_marked(record) else record


def names_with_keys(client: BaseClient[Any]) -> set[str]:
    """Return the queues for which the client has a key, of their own or borrowed."""
    return keyring_of(client).names()


async def may_exist(client: BaseClient[Any], name: str, *, accepts_stale: bool = False) -> bool:
    """Return whether the queue exists.

    Unlike `get_queue`, this adds nothing to the node's count of errors if the queue is missing.

    Raises: NoQuorum if the queue is missing from metadata that may be stale, unless `accepts_stale`.
    """
    wanted = ops.GetNames(prefix=name, after="", limit=1)
    names = await ControlRequests(client).queue_names(wanted)
    if name in names:
        return True
    if not accepts_stale:
        require_complete(names)
    return False


async def once_created(client: QueueClient[Any], queue: QueueSummary) -> QueueSummary:
    """Wait a little for a queue that is being created, because a send to it would fail."""
    pauses = _RETRY_SECONDS.pauses()
    with suppress(TimeoutError):
        async with asyncio.timeout(_CREATION_SECONDS):
            while queue.state == "creating":
                await asyncio.sleep(next(pauses))
                queue = await client.get_queue(queue.name)
    return queue
