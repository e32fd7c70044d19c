"""Tells the standby's nodes what a running mirror is doing: which queues get new messages, and whether it is full.

A promotion waits for the first to end (`client/administration/standbys.py`). Checkpoints would not show it, because
they are rare while the mirror copies a backlog or large states, and stop when the standby is full.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Final, NamedTuple

from raftq.base.ids import GroupId, QueueId
from raftq.base.task_groups import race, together
from raftq.base.wire import operations as ops
from raftq.copies.backup.cluster import ClusterRequests
from raftq.copies.backup.cut import Key
from raftq.copies.standby.progress import StandbyProgress
from raftq.errors import RaftqError

REVISIONS_AT_ONCE: Final = 2_000
_REPEAT_SECONDS: Final = 0.5
_REQUEST_SECONDS: Final = 1.0
"""A group or node that is down must not hold up the notices about the others."""


class WatchedQueue(NamedTuple):
    """A queue that the mirror follows."""

    source: ops.CatalogQueue
    standby: QueueId
    copied: int
    """A number that rises whenever batches are copied."""


class MirrorNotices:
    """Sends `note_standbys`. No failure stops the mirror."""

    def __init__(
        self,
        primary: ClusterRequests,
        standby: ClusterRequests,
        progress: StandbyProgress,
        *,
        watched: Callable[[], list[WatchedQueue]],
    ) -> None:
        self._primary = primary
        self._standby = standby
        self._progress = progress
        self._watched = watched
        self._ends: dict[Key, int] = {}
        """The last known next offset of each of the primary's partitions."""
        self._grown: set[int] = set()
        """The primary's ids of the queues that have got messages since the last notice."""

    async def repeat(self) -> None:
        """Send a notice whenever there is something to say, until cancelled."""
        # They are separate, because a notice that waited for a failed primary would get a promotion refused.
        await race([self._notify, self._poll])

    async def _notify(self) -> None:
        copied: dict[QueueId, int] = {}
        while True:
            await asyncio.sleep(_REPEAT_SECONDS)
            queues = self._watched()
            busy = [
                each.standby
                for each in queues
                if each.source["id"] in self._grown or each.copied > copied.get(each.standby, each.copied)
            ]
            full = [each.standby for each in queues if self._progress.is_full]
            copied = {each.standby: each.copied for each in queues}
            self._grown.clear()
            if busy or full:
                request = ops.NOTE_STANDBYS(notice={"busy": busy, "full": full})
                self._standby.tell_all_nodes(request, _REQUEST_SECONDS, is_new=True)

    async def _poll(self) -> None:
        while True:
            await asyncio.sleep(_REPEAT_SECONDS)
            by_group: dict[GroupId, list[Key]] = {}
            for each in self._watched():
                for number, group in enumerate(each.source["groups"]):
                    by_group.setdefault(group, []).append((each.source["id"], number))
            self._ends = {key: self._ends[key] for keys in by_group.values() for key in keys if key in self._ends}
            await together(self._read_ends(group, keys) for group, keys in by_group.items())

    async def _read_ends(self, group: GroupId, keys: list[Key]) -> None:
        with suppress(RaftqError):
            for first in range(0, len(keys), REVISIONS_AT_ONCE):
                some = keys[first : first + REVISIONS_AT_ONCE]
                request = ops.PARTITION_REVISIONS(group=group, partitions=list(map(list, some)))
                reply = await self._primary.call(request, _REQUEST_SECONDS)
                for key, (revision, end) in zip(some, reply["partitions"], strict=True):
                    if not revision:  # The partition has left the group.
                        continue
                    if end > self._ends.get(key, end):
                        self._grown.add(key[0])
                    self._ends[key] = end
