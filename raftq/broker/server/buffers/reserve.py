"""The reserve: a part of the memory for responses that lets light requests bypass the wait queue.

`responses.py` tries the reserve for a request that would otherwise have to wait. The request gets an
allocation if its account, which is its user's use of one queue, has taken little so far. The wait queue
never needs this memory, so any number of requests can bypass it without delaying a large response.

Rules:

1. An allocation takes at most half of what is left, so that bulk responses leave memory for smaller ones.
2. An account stops at about a tenth of what is left, however many connections it has.
3. A user stops at 60% of what other users have left, however many queues it has.
4. An account's first small response is exempt from these rules, until its user has 75%. Otherwise slow
   clients on a few dozen queues would leave nothing for their user's quiet queues.
"""

from collections import Counter
from dataclasses import dataclass
from typing import Final

from raftq.broker.server.buffers.wait_queue import MemoryAccount

_TAKEN_WEIGHT: Final = 4
"""Each byte that an account has taken lowers its next allocation by this many."""

_USER_SHARE: Final = 0.6
_USER_SHARE_FOR_FIRST_SMALL: Final = 0.75

_PARTS: Final = 64
"""A response that can be cut gets one of this many parts of what is left."""


@dataclass(slots=True, eq=False)
class ReserveAllocation:
    """The bytes of the reserve that one response takes, from its reservation until it is sent."""

    account: MemoryAccount
    size: int = 0


class MemoryReserve:
    """One node's reserve, and how much of it each user and account has taken."""

    def __init__(self, limit: int) -> None:
        self.limit = limit
        self.used = 0
        self._by_user = Counter[int]()
        self._by_account = Counter[MemoryAccount]()

    def allocate(self, account: MemoryAccount, *, least: int, wanted: int) -> ReserveAllocation | None:
        """Allocate `least` to `wanted` bytes, or return None if the request must wait."""
        left = self._left_for(account.user_id, _USER_SHARE)
        taken = self._by_account[account]
        if account.is_small and not taken:
            fits = self._left_for(account.user_id, _USER_SHARE_FOR_FIRST_SMALL) > 0
        else:
            fits = least + _TAKEN_WEIGHT * taken <= left // 2
        if not fits:
            return None
        allocation = ReserveAllocation(account)
        self.resize(allocation, max(least, min(wanted, left // _PARTS)))
        return allocation

    def _left_for(self, user_id: int, share: float) -> int:
        """The free bytes, with the user's own bytes weighted so that none are left at its `share`."""
        own_bytes = self._by_user[user_id]
        others_bytes = self.used - own_bytes
        return self.limit - others_bytes - int(own_bytes / share)

    def resize(self, allocation: ReserveAllocation, size: int) -> None:
        """Change the size of an allocation. A size of 0 ends it."""
        account = allocation.account
        growth = size - allocation.size
        allocation.size = size
        self.used += growth
        self._by_user[account.user_id] += growth
        self._by_account[account] += growth
        if not self._by_user[account.user_id]:
            del self._by_user[account.user_id]
        if not self._by_account[account]:
            del self._by_account[account]
