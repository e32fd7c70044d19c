"""The part of the memory for responses that lets light requests pass the line.

A request that would have to wait gets a *loan* from the headroom if its account has borrowed little. The
line never needs this memory, so any number of requests can pass without delaying a large response.

Rules:

1. A loan takes at most half of what is left. So bulk responses leave room for smaller ones.
2. An account stops borrowing at about a tenth of what is left, however many connections it has.
3. A user stops at 60% of what other users have left, however many queues it has.
4. An account's first small response is exempt from these rules, until its user has 75%. Otherwise slow
   clients on a few dozen queues would leave nothing for their user's quiet queues.
"""

from collections import Counter
from dataclasses import dataclass
from typing import Final

from raftq.server.buffers.line import Account

_DEBT_WEIGHT: Final = 4
"""Each byte that an account has borrowed lowers its next loan by this many."""

_USER_SHARE: Final = 0.6
_USER_SHARE_FOR_FIRST_SMALL: Final = 0.75

_PARTS: Final = 64
"""A response that can be cut gets one of this many parts of what is left."""


@dataclass(slots=True, eq=False)
class Loan:
    """The headroom that one response takes, from its reservation until it is sent."""

    account: Account
    size: int = 0


class Headroom:
    """One node's headroom, and who has borrowed it."""

    def __init__(self, limit: int) -> None:
        self.limit = limit
        self.used = 0
        self._by_user = Counter[int]()
        self._by_account = Counter[Account]()

    def lend(self, account: Account, *, least: int, wanted: int) -> Loan | None:
        """A loan of `least` to `wanted` bytes, or None if the request must wait."""
        left = self._left_for(account.user_id, _USER_SHARE)
        debt = self._by_account[account]
        if account.is_small and not debt:
            fits = self._left_for(account.user_id, _USER_SHARE_FOR_FIRST_SMALL) > 0
        else:
            fits = least + _DEBT_WEIGHT * debt <= left // 2
        if not fits:
            return None
        loan = Loan(account)
        self.resize(loan, max(least, min(wanted, left // _PARTS)))
        return loan

    def _left_for(self, user_id: int, share: float) -> int:
        """The free bytes, with the user's own loans weighted so that none are left at its `share`."""
        own_bytes = self._by_user[user_id]
        others_bytes = self.used - own_bytes
        return self.limit - others_bytes - int(own_bytes / share)

    def resize(self, loan: Loan, size: int) -> None:
        """A size of 0 ends the loan."""
        account = loan.account
        growth = size - loan.size
        loan.size = size
        self.used += growth
        self._by_user[account.user_id] += growth
        self._by_account[account] += growth
        if not self._by_user[account.user_id]:
            del self._by_user[account.user_id]
        if not self._by_account[account]:
            del self._by_account[account]
