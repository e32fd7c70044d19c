"""Orders the requests that wait for response memory (`responses.py`) by three levels of round robin.

Users take turns. A user's turns go to its accounts in rotation, and an account's to its connections. So
more connections give a queue no more turns, and more queues give a user no more.
"""

from collections import OrderedDict
from collections.abc import Hashable, Iterator
from typing import Generic, NamedTuple, TypeVar

_Waiter = TypeVar("_Waiter")


class MemoryAccount(NamedTuple):
    """The unit of fairness: one user's small responses from one queue, or its other responses from that queue."""

    user_id: int
    queue: Hashable
    is_small: bool


class FairWaitQueue(Generic[_Waiter]):
    """The waiters, by user, account and connection."""

    def __init__(self) -> None:
        self._users = OrderedDict[int, OrderedDict[MemoryAccount, None]]()
        self._accounts: dict[MemoryAccount, OrderedDict[Hashable, OrderedDict[_Waiter, None]]] = {}
        self.waiters: dict[_Waiter, tuple[MemoryAccount, Hashable]] = {}
        """The account and the connection of each waiter."""

    def has(self, account: MemoryAccount, connection: Hashable) -> bool:
        return connection in self._accounts.get(account, ())

    def accounts(self) -> Iterator[MemoryAccount]:
        """The accounts that have waiters, beginning with the one whose turn it is."""
        for accounts in self._users.values():
            yield from accounts

    def heads(self, account: MemoryAccount) -> Iterator[_Waiter]:
        """The first waiter of each of the account's connections, in the order of their turns."""
        if account in self._accounts:
            for waiters in self._accounts[account].values():
                yield next(iter(waiters))

    def add(self, waiter: _Waiter, account: MemoryAccount, connection: Hashable, *, in_front: bool) -> None:
        """Enqueue a waiter. With `in_front` it goes ahead of the other waiters of the same account only."""
        self.waiters[waiter] = account, connection
        self._users.setdefault(account.user_id, OrderedDict()).setdefault(account)
        connections = self._accounts.setdefault(account, OrderedDict())
        connections.setdefault(connection, OrderedDict())[waiter] = None
        if in_front:
            connections[connection].move_to_end(waiter, last=False)
            connections.move_to_end(connection, last=False)

    def end_turn(self, waiter: _Waiter) -> None:
        """Send the waiter's user, account and connection to the back."""
        account, _ = self.waiters[waiter]
        self._users.move_to_end(account.user_id)
        self._users[account.user_id].move_to_end(account)
        self.end_turn_of_connection(waiter)

    def end_turn_of_connection(self, waiter: _Waiter) -> None:
        account, connection = self.waiters[waiter]
        self._accounts[account].move_to_end(connection)

    def remove(self, waiter: _Waiter) -> None:
        if waiter not in self.waiters:
            return
        account, connection = self.waiters.pop(waiter)
        connections = self._accounts[account]
        del connections[connection][waiter]
        if not connections[connection]:
            del connections[connection]
        if not connections:
            del self._accounts[account]
            del self._users[account.user_id][account]
        if not self._users[account.user_id]:
            del self._users[account.user_id]
