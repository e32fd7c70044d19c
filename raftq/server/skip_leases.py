"""Makes a purge wait until workers have requeued the backlogs that they skip.

Skipped messages are in flight, which a purge leaves alone. So a worker keeps renewing a lease while it
skips, and requeues them when that is refused. A new leader learns of a lease from its next renewal.
"""

from collections import OrderedDict
from typing import Final

from raftq.ids import Partition, QueueId
from raftq.limits import SECOND

_LEASE_MICROS: Final = 2 * SECOND

_Subscription = tuple[QueueId, Partition, str]
_Ends = OrderedDict[_Subscription, int]


class SkipLeases:
    """The leases and the recent purges of the partitions that this node leads."""

    def __init__(self) -> None:
        self._leases = _Ends()
        self._purges = _Ends()

    def renew(self, subscription: _Subscription, now: int) -> bool:
        """Returns False if a purge is waiting or running."""
        if self._purges.get(subscription, now) > now:
            return False
        _extend(self._leases, subscription, now)
        return True

    def revoke(self, subscription: _Subscription, now: int) -> bool:
        """Refuse renewals for a while. Returns whether the last lease has ended."""
        _extend(self._purges, subscription, now)
        return self._leases.get(subscription, now) <= now


def _extend(ends: _Ends, subscription: _Subscription, now: int) -> None:
    ends[subscription] = now + _LEASE_MICROS
    ends.move_to_end(subscription)
    while next(iter(ends.values())) <= now:
        ends.popitem(last=False)
