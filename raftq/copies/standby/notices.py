"""Tells the standby's nodes what a running mirror is doing: which queues get new messages, and whether it is full.

A promotion waits for the first to end (`client/administration/standbys.py`). Checkpoints would not show it, because
they are rare while the mirror copies a backlog or large states, and stop when the standby is full.
A slow sender pauses for longer than a failover can wait. So while the primary answers, the mirror also names the queues
whose pace lets it expect another message, and a promotion waits to see whether that comes.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from itertools import pairwise
from typing import Final, NamedTuple

from raftq.base.ids import GroupId, QueueId
from raftq.base.limits import SECOND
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
_ANSWER_US: Final = 1 * SECOND
"""A primary that has been silent for longer may have failed, and its failover must not wait for slow senders."""
_LONGEST_PAUSE_US: Final = 20 * SECOND
"""No message is expected after this long, because a promotion waits as long after the senders have stopped."""
_ARRIVALS_KEPT: Final = 8


class WatchedQueue(NamedTuple):
    """A queue that the mirror follows."""

    source: ops.CatalogQueue
    standby: QueueId
    copied: int
    """A number that rises whenever batches are copied."""


class _Pace:
    """When the primary has lately had new messages in one queue. Times are monotonic."""

    def __init__(self) -> None:
        self.arrivals: deque[int] = deque(maxlen=_ARRIVALS_KEPT)
        self.answered_at = 0

    def expects_more(self, now: int) -> bool:
        """Whether the primary is up, and the present pause is less than twice the longest recent one."""
        pauses = [later - earlier for earlier, later in pairwise(self.arrivals)]
        usual = [pause for pause in pauses if pause < _LONGEST_PAUSE_US]
        if not usual or now - self.answered_at > _ANSWER_US:
            return False
        return now - self.arrivals[-1] < min(2 * max(usual), _LONGEST_PAUSE_US)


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
        self._now = primary.outside.clock.monotonic
        self._paces: dict[int, _Pace] = {}
        """By the primary's queue id, for those that have got messages."""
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
            expected = self._expected(queues)
            copied = {each.standby: each.copied for each in queues}
            self._grown.clear()
            if busy or full or expected:
                request = ops.NOTE_STANDBYS(notice={"busy": busy, "full": full, "expected": expected})
                self._standby.tell_all_nodes(request, _REQUEST_SECONDS, is_new=True)

    def _expected(self, queues: list[WatchedQueue]) -> list[QueueId]:
        """The standbys whose queues will probably get another message. It forgets the queues that are gone."""
        now = self._now()
        standbys: dict[int, QueueId] = {each.source["id"]: each.standby for each in queues}
        self._paces = {queue: pace for queue, pace in self._paces.items() if queue in standbys}
        return [standbys[queue] for queue, pace in self._paces.items() if pace.expects_more(now)]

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
                    if revision:  # Otherwise the partition has left the group.
                        self._note_end(key, end)

    def _note_end(self, key: Key, end: int) -> None:
        queue, now = key[0], self._now()
        if end > self._ends.get(key, end) and queue not in self._grown:
            self._grown.add(queue)
            self._paces.setdefault(queue, _Pace()).arrivals.append(now)
        self._ends[key] = end
        if pace := self._paces.get(queue):
            pace.answered_at = now
