"""Prepares a replica's kept files for Spark's table `batches` of release 0.5.0.

Kept files store the messages that are still needed from the truncated part of a log. Each replica splits a
mostly settled batch there into batches of one message, at a time of its own.

That table lists a group's replicas one after another. It has a message twice if one replica has split it off,
and a later one has its whole batch. So a replica splits all that it can before it is listed.

Rules:

1. The replica first reaches its leader's commit index and log time. It would otherwise keep messages
   that the replica before it has dropped.
2. A request that has waited too long fails with Busy, and the work goes on. The client's retry joins that
   work. If each retry began anew, none would succeed while messages keep being settled.
3. An audit does not wait. It tolerates replicas that differ, and must work without a quorum.
4. No file is rewritten during a backup, which can take hours. A replica with nothing to split does not wait for it.

This module can be deleted once that release need not be served.
"""

import asyncio
from collections.abc import Callable
from typing import Final

from raftq.base import levels
from raftq.base.ids import Micros
from raftq.base.limits import FEATURE_LEVEL
from raftq.base.wire import operations as ops
from raftq.broker.queue.machine import QueueMachine
from raftq.broker.server.context import machine_of
from raftq.broker.server.log_leases import LogLease
from raftq.broker.server.routing.calls import NodeCalls
from raftq.errors import Busy, RaftqError
from raftq.log.host import Group
from raftq.log.host.history import AuditHistory
from raftq.log.host.snapshots.kept_files import KeptSplit
from raftq.log.storage.kept.files import DamagedBatches
from raftq.log.storage.kept.sparse import is_all_split

_AUDIT_HOLDER: Final = "audit"
_POLL_SECONDS: Final = 0.02
_POLLS_MAX: Final = 100


async def split_before_listing(group: Group, lease: LogLease | None, calls: NodeCalls) -> None:
    """Return once the replica has no whole batch that another may have split. Raises: Busy."""
    store = group.log.kept
    is_audit = lease is not None and lease.holder == _AUDIT_HOLDER  # Rule 3.
    if is_audit or len(group.nodes) == 1 or not store.may_split():
        return
    # A piece is a run of one partition's batches in a kept file.
    pieces = (piece for file in store.files.files.values() for piece in file.pieces)
    if all(piece.messages == piece.batches for piece in pieces):
        return
    # The reader's log lease, its claim against compaction, remembers the work across retries.
    begun = {} if lease is None else lease.splits
    split = begun.get(group.group)
    if split is None or split.blocker:  # Why the last split could not finish.
        split = await _begin(group, calls)
        begun[group.group] = split
    reason = "it is still rewriting its kept files"
    if group.maintenance.retention.paused_by:
        reason = "it cannot rewrite its kept files while a backup or a standby reads them"
    await _wait(group, lambda: split.has_ended, reason)
    if split.blocker:
        raise _busy(group, split.blocker)


async def _begin(group: Group, calls: NodeCalls) -> KeptSplit:
    """Wait until the replica has caught up with its leader (rule 1), and start the split. Raises: Busy."""
    request = ops.LOG_EXTENT(group=group.group)
    # Below this level, the leader may not know the field.
    if isinstance(group.machine, QueueMachine) and levels.FILTERS.at(group.machine.level):
        request["level"] = FEATURE_LEVEL
    try:
        extent = await calls.call(request)
    except RaftqError as error:
        raise _busy(group, f"its leader cannot be asked ({error})") from error
    await _wait(group, lambda: group.applied_index >= extent["last"], "it lags behind its leader")
    # Rule 4.
    if group.maintenance.retention.paused_by and await _is_all_split(group, extent["until"]):
        return KeptSplit(has_ended=True)
    return group.maintenance.retention.split_kept_batches(extent["until"])


async def _is_all_split(group: Group, cutoff: Micros) -> bool:
    """Whether the replica has nothing to split. It is False too if its files change or cannot be read."""
    store = group.log.kept
    files = set(store.files.files)
    steps = is_all_split(store, AuditHistory(group, machine_of(group), not_before=cutoff).live)
    try:
        while not group.stopped and store.files.files.keys() == files:
            next(steps)
            await asyncio.sleep(0)
    except StopIteration as end:
        return bool(end.value)
    except (DamagedBatches, OSError):
        pass  # The replica's maintenance meets this too, and reports it.
    return False


async def _wait(group: Group, condition: Callable[[], bool], reason: str) -> None:
    for _ in range(_POLLS_MAX):
        if group.stopped:
            raise _busy(group, "it has stopped")
        if condition():
            return
        await asyncio.sleep(_POLL_SECONDS)
    raise _busy(group, reason)


def _busy(group: Group, reason: str) -> Busy:
    return Busy(
        f"this replica of group {group.group} cannot list its files for raftq 0.5.0 yet: {reason}; "
        "try again, or upgrade raftq where this job runs",
        retry_after=0.1,
    )
