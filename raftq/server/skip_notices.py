"""Makes a purge wait until workers have requeued the backlogs that they skip.

Skipped messages are in flight, which a purge leaves alone. So a worker that skips tells the leader with
a skip notice, which expires unless it is renewed. The worker requeues the messages when a renewal is
refused. A new leader learns of a notice from its next renewal.
"""

from collections import OrderedDict
from typing import Final

from raftq.ids import Partition, QueueId
from raftq.limits import SECOND

_NOTICE_MICROS: Final = 2 * SECOND

_Subscription = tuple[QueueId, Partition, str]
_Ends = OrderedDict[_Subscription, int]


class SkipNotices:
    """The skip notices and the recent purges of the partitions that this node leads."""

    def __init__(self) -> None:
        self._notices = _Ends()
        self._purges = _Ends()

    def renew(self, subscription: _Subscription, now: int) -> bool:
        """Returns False if a purge is waiting or running."""
        if self._purges.get(subscription, now) > now:
            return False
        _extend(self._notices, subscription, now)
        return True

    def revoke(self, subscription: _Subscription, now: int) -> bool:
        """Refuse renewals for a while. Returns whether the last notice has expired."""
        _extend(self._purges, subscription, now)
        return self._notices.get(subscription, now) <= now


def _extend(ends: _Ends, subscription: _Subscription, now: int) -> None:
    ends[subscription] = now + _NOTICE_MICROS
    ends.move_to_end(subscription)
    while next(iter(ends.values())) <= now:
        ends.popitem(last=False)
