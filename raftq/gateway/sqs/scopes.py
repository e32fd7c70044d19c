"""Builds the dedup ids of an SQS FIFO queue for its `DeduplicationScope`, and keeps them valid across a change.

A queue remembers `ID` under the scope "queue", and `GROUP ID` under "messageGroup". A change records its
time in a label. For a dedup window after that, a send first looks for its id in the other form.

Gateways cache labels, so a change has two steps and waits for the caches after each. After the first, every
gateway looks for both forms, before any stores the new one. After the second, none uses the old scope.
"""

import asyncio
import time
from collections.abc import Mapping
from typing import Final

from raftq.base.labels import OwnLabels
from raftq.base.limits import SECOND
from raftq.base.reserved_names import SQS_LABEL_PREFIX
from raftq.gateway.federation import original_in
from raftq.gateway.originals import OriginalPosition
from raftq.gateway.sqs.call import CACHE_AGE_SECONDS, SqsCall
from raftq.gateway.sqs.sqs_queue import SqsQueue

_SCOPE: Final = "DeduplicationScope"
_CHANGED: Final = "ScopeChangedTimestamp"
CHANGED_LABEL: Final = SQS_LABEL_PREFIX + _CHANGED
_MARGIN_SECONDS: Final = 120
"""For caches, for sends that were in flight during the change, and for the gateways' clocks."""


def _is_per_group(queue: SqsQueue) -> bool:
    return queue.setting(_SCOPE) == "messageGroup"


def _form(*, group: str | None, dedup_id: str, is_per_group: bool) -> str:
    """Return a dedup id in the form of one scope. An id has no spaces, so the two forms never coincide."""
    return f"{group} {dedup_id}" if is_per_group else dedup_id


def stored_id(queue: SqsQueue, *, group: str | None, dedup_id: str) -> str:
    """The raftq dedup id of a new message."""
    return _form(group=group, dedup_id=dedup_id, is_per_group=_is_per_group(queue))


def has_changed(queue: SqsQueue) -> bool:
    """Whether the queue may remember ids of the other scope."""
    if not (changed := queue.number(_CHANGED)) or not (queue.is_fifo and queue.deduplicates):
        return False
    window: int = queue.config["dedup_window_us"]
    return time.time() < changed + window / SECOND + _MARGIN_SECONDS


async def original_in_other_scope(
    call: SqsCall, queue: SqsQueue, *, group: str, dedup_id: str
) -> OriginalPosition | None:
    """The message with this group and id that was sent under the other scope.

    A bare id does not tell the group, so the original's key must. If that has left the log, the send
    counts as new: it may be of another group, and a loss is worse than a duplicate.
    """
    is_bare = _is_per_group(queue)
    other = _form(group=group, dedup_id=dedup_id, is_per_group=not is_bare)
    return await original_in(call.client, queue.name, key=group.encode(), dedup_id=other, compares_key=is_bare)


async def outlast_predecessor(queue: SqsQueue) -> None:
    """Wait after a creation until no gateway's cache can have a deleted queue of this name, with its old scope.

    The old scope loses messages only if the new scope is the narrower one. A call that finds the queue just
    created waits too, because the call that created it may still be waiting, or have failed.
    """
    if _is_per_group(queue) and time.time() < queue.number("CreatedTimestamp") + _MARGIN_SECONDS:
        await asyncio.sleep(CACHE_AGE_SECONDS)


async def set_labels(call: SqsCall, queue: SqsQueue, labels: Mapping[str, str | None], *, has_room: bool) -> None:
    """Change labels, which may include the scope. `has_room` says whether `CHANGED_LABEL` fits as well.

    If they include it, this waits for the gateways' caches to expire, even if the scope does not change:
    the call may be the retry of one that failed during that wait.
    """
    scope = labels.get(SQS_LABEL_PREFIX + _SCOPE)
    is_recorded = has_room and scope and (scope == "messageGroup") != _is_per_group(queue)
    for step in ({}, labels) if is_recorded else (labels,):
        changed = {CHANGED_LABEL: str(int(time.time()))} if is_recorded else {}
        await call.client.update_labels(queue.name, OwnLabels({**step, **changed}))
        call.cache.clear()
        if scope:
            await asyncio.sleep(CACHE_AGE_SECONDS)
