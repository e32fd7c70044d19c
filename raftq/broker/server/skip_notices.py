"""Makes a purge wait until workers have requeued the messages that they have set aside.

A worker gets past the backlog of a hot key by receiving those messages without running them. They are then
in flight, and a purge leaves messages in flight alone. So the worker sends the leader a skip notice,
which expires unless it is renewed. A purge has the renewals refused, and the worker then requeues the
messages. A new leader learns of a notice from its next renewal.
"""

from collections import OrderedDict
from typing import Final

from raftq.base.ids import PartitionNumber, QueueId
from raftq.base.limits import SECOND

_NOTICE_US: Final = 2 * SECOND

_Subscription = tuple[QueueId, PartitionNumber, str]
_Expiries = OrderedDict[_Subscription, int]


class SkipNotices:
    """The skip notices and the recent purges of the partitions that this node leads."""

    def __init__(self) -> None:
        self._notices = _Expiries()
        self._purges = _Expiries()

    def renew(self, subscription: _Subscription, now: int) -> bool:
        """Start or extend the subscription's notice. Return False instead if a purge is waiting or running."""
        if self._purges.get(subscription, now) > now:
            return False
        _extend(self._notices, subscription, now)
        return True

    def revoke(self, subscription: _Subscription, now: int) -> bool:
        """Refuse renewals for a while. Returns whether the last notice has expired."""
        _extend(self._purges, subscription, now)
        return self._notices.get(subscription, now) <= now


def _extend(expiries: _Expiries, subscription: _Subscription, now: int) -> None:
    expiries[subscription] = now + _NOTICE_US
    expiries.move_to_end(subscription)
    while next(iter(expiries.values())) <= now:
        expiries.popitem(last=False)
