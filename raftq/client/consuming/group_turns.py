"""Decides in which order a receiver polls the Raft groups that host a fair queue.

A fair queue shares deliveries among keys, but keys compete only within a group. So the client keeps the groups
fair to each other. A consumer polls first where it has the fewest unacknowledged messages, and then where its
handlers have spent the least time. Mere rotation would leave every worker busy with the group that has a slow
key. A receiver that does not know the application's messages polls the group that it served longest ago.
"""

from collections import Counter
from collections.abc import Callable
from typing import Final

from raftq.base.env import Clock
from raftq.base.ids import GroupId
from raftq.client.ports import SECOND_US

_LEAD_MAX_US: Final = 10 * SECOND_US
"""However slow its messages were, a group waits for no more than this much of another's work."""


class FairGroupOrder:
    """Start-time fair queuing over groups."""

    def __init__(self, clock: Clock) -> None:
        self.count_unacked: Callable[[], Counter[GroupId]] = Counter
        """Set by a consumer: its unsettled messages in each group."""
        self._clock = clock
        self._unacked = Counter[GroupId]()
        self._counted_at = 0
        self._used_us: dict[GroupId, int] = {}
        self._start_us = 0
        """Virtual time: what the last-served group had used. An idle group catches up to it, and banks nothing."""
        self._turns: dict[GroupId, int] = {}
        self._turn = 0

    def rank(self, group: GroupId) -> tuple[int, int, int]:
        """Return a group's sort key. The lowest is polled first."""
        return self._unacked[group], self._used(group), self._turns.get(group, 0)

    def update(self) -> None:
        """Charge each group for the time that its messages were unacknowledged since the last call."""
        now = self._clock.monotonic()
        for group, messages in self._unacked.items():
            used_us = self._used(group) + messages * (now - self._counted_at)
            self._used_us[group] = min(used_us, self._start_us + _LEAD_MAX_US)
        self._unacked, self._counted_at = self.count_unacked(), now

    def served(self, group: GroupId) -> None:
        self._start_us = self._used(group)
        self._turn = self._turns[group] = self._turn + 1

    def _used(self, group: GroupId) -> int:
        return max(self._used_us.get(group, 0), self._start_us)
