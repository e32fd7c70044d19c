"""Limits the memory of a node's responses that carry messages or parts of logs.

A handler reserves memory before it delivers or reads anything for a request. The response then counts
instead of the reservation, until the socket has taken it.

    reserve ──► wait queue ──► deliver or read ──► in the write buffer ──► free
                (if need be)   (the reservation)   (the response's size)

Three quarters of the memory are the main pool. While less than half of the memory is in use, a request gets
what it wants. Beyond that, memory is short: a request gets a small part of what is free, and so a smaller
response. If even its first message does not fit, it enters the wait queue. Its head blocks the others, so that a
large request is not overtaken for ever.

Light requests do not wait behind it, but use the last quarter, the *reserve*. A request is light if its *account*,
which is its user's use of one queue, has taken little so far. The wait queue never needs the reserve, so any number
of requests can bypass it without delaying a large response.

A *recipient* is a client connection or a peer link.

Rules:

1. A recipient takes at most its share. Otherwise one client that sends requests and reads no responses
   would take everything.
2. While requests wait for lack of memory, clients that have stopped reading are disconnected. Otherwise
   enough of them would starve the others. A slow client is left alone.
3. Requests that another node serves take at most half of the pool, and never keep a request that this
   node serves from being the only one. Otherwise two nodes could each fill up with requests that wait in
   the other's wait queue.
4. A request always fits if it is the only one in the pool. Otherwise a small budget would never deliver
   the largest messages.
5. Memory from the reserve stays allocated until its response is sent, and a client with such a response
   gets no more of it. Otherwise slow clients would fill their write buffers through the reserve.

Rules of the reserve:

1. An allocation takes at most half of what is left, so that bulk responses leave memory for smaller ones.
2. An account stops at about a tenth of what is left, however many connections it has.
3. A user stops at 60% of what other users have left, however many queues it has.
4. An account's first small response is exempt from these rules, until its user has 75%. Otherwise slow
   clients on a few dozen queues would leave nothing for their user's quiet queues.
"""

from asyncio import AbstractEventLoop, TimerHandle
from collections import Counter, OrderedDict
from collections.abc import Callable, Hashable, Iterator
from dataclasses import dataclass
from typing import Final, Generic, NamedTuple, TypeVar

from raftq.base.limits import MIB
from raftq.broker.queue.structures.message_bytes import SMALL_BATCH_BYTES
from raftq.errors import Busy, Outcome

_Waiter = TypeVar("_Waiter")

_TAKEN_WEIGHT: Final = 4
"""Each byte that an account has taken lowers its next allocation by this many."""

_USER_SHARE: Final = 0.6
_USER_SHARE_FOR_FIRST_SMALL: Final = 0.75

_PARTS: Final = 64
"""A response that can be cut gets one of this many parts of what is left."""

_PARTS_WHEN_SHORT: Final = 64
"""While memory is short, a request gets one of this many parts of what is free."""

_POLL_SECONDS: Final = 0.02
"""How often write buffers are measured. A transport does not report that its buffer has emptied."""

_STALLED_POLLS: Final = 150
"""A client has stalled after this many polls (3 s) in which it neither read nor pinged. Polls are
counted instead of time, so that a pause of this process is not blamed on the client.
"""

_DEAF_POLLS: Final = 500
"""A client that pings has stalled too, once it has read nothing for this many polls (10 s)."""


class MemoryAccount(NamedTuple):
    """The unit of fairness: one user's small responses from one queue, or its other responses from that queue."""

    user_id: int
    queue: Hashable
    is_small: bool


class FairWaitQueue(Generic[_Waiter]):
    """The waiters, by user, account and connection.

    Users take turns. A user's turns go to its accounts in rotation, and an account's to its connections. So
    more connections give a queue no more turns, and more queues give a user no more.
    """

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


class MemoryNeed(NamedTuple):
    """The memory that a response will take."""

    least: int
    """For the smallest useful response, such as one batch."""
    wanted: int
    """For the response that the request asks for; at least `least`."""
    is_remote: bool = False
    """Another node builds the response."""
    may_try_small: bool = False
    """The response is often far below `least`, and the request can be repeated if it is not."""

    @property
    def least_from_reserve(self) -> int:
        return min(self.least, SMALL_BATCH_BYTES) if self.may_try_small else self.least


_NO_NEED: Final = MemoryNeed(least=0, wanted=0)


class RecipientLimits(NamedTuple):
    """What one recipient may hold. A single response may exceed each of these."""

    bytes_max: int
    parts_when_short: int
    """While memory is short, it may hold one of this many parts of the whole."""
    response_bytes_max: int


CLIENT_SHARE: Final = RecipientLimits(bytes_max=24 * MIB, parts_when_short=64, response_bytes_max=24 * MIB)
LINK_SHARE: Final = RecipientLimits(bytes_max=16 * MIB, parts_when_short=8, response_bytes_max=1 * MIB)
"""A link stands for many clients. Its responses are short, because Raft messages pass only between them."""


class ResponseMemory:
    """One node's memory for responses, and the queue of requests that wait for it."""

    def __init__(self, node: str, limit: int, loop: AbstractEventLoop) -> None:
        self.limit = limit
        self.reserve = MemoryReserve(limit // 4)
        self._pool_limit = limit - self.reserve.limit
        self.local_bytes = 0
        """Reserved for responses that this node builds, or in its write buffers."""
        self.remote_bytes = 0
        """Reserved for responses that other nodes build."""
        self.standing_bytes = 0
        """Reserved for requests that may wait for messages on other nodes for a long time."""
        self.disconnected = 0
        """The number of stalled clients that were disconnected."""
        self.shortage = (
            f"node {node} is short of buffer memory: responses may take {limit / MIB:.3g} MiB "
            "(see --buffer-memory), and clients do not read them fast enough"
        )
        """Tells a waiting client why it waits."""
        self._loop = loop
        self._wait_queue = FairWaitQueue["Reservation"]()
        self._is_full = False
        """The request whose turn it is does not fit, so new requests must wait behind it."""
        self._is_remote_half_full = False
        """The same, among the requests that other nodes serve."""
        self._is_serving_scheduled = False
        self._sending: dict[ResponseRecipient, None] = {}
        """The recipients that have unsent responses."""
        self._poll_timer: TimerHandle | None = None

    @property
    def used(self) -> int:
        return self._pool_bytes + self.reserve.used

    @property
    def _pool_bytes(self) -> int:
        return self.local_bytes + self.remote_bytes + self.standing_bytes

    @property
    def spare(self) -> int:
        """What may be taken before memory is short."""
        return max(self.limit // 2 - self._pool_bytes, 0)

    @property
    def waiting(self) -> int:
        """The number of requests that wait for memory."""
        return len(self._wait_queue.waiters)

    def abandoned(self, *, outcome: Outcome = "not_applied") -> Busy:
        """The error for a request that is cancelled while it waits for memory."""
        return Busy(self.shortage, outcome=outcome, retry_after=0.05)

    def stop(self) -> None:
        """Drop the waiting requests without a response; their connections are closing."""
        self._wait_queue = FairWaitQueue()
        self._sending.clear()
        if self._poll_timer is not None:
            self._poll_timer.cancel()

    # --- Granting -------------------------------------------------------------------------------

    def grant_now(self, recipient: "ResponseRecipient", need: MemoryNeed) -> int:
        """The bytes that a new request may reserve; 0 if it must wait."""
        if self._is_full or recipient.waiting or not self._is_within_share(recipient, need):
            return 0
        if need.is_remote and not self._is_within_remote_half(need):
            return 0
        return self._grant(recipient, need)

    def _share_of(self, recipient: "ResponseRecipient") -> int:
        if self.spare:
            return recipient.share.bytes_max
        return self.limit // recipient.share.parts_when_short

    def _is_within_share(self, recipient: "ResponseRecipient", need: MemoryNeed) -> bool:
        return not recipient.used_bytes or recipient.used_bytes + need.least <= self._share_of(recipient)

    def _is_within_remote_half(self, need: MemoryNeed) -> bool:
        if self._is_remote_half_full:
            return False
        return not self.remote_bytes or self.remote_bytes + need.least <= self._pool_limit // 2

    def _grant(self, recipient: "ResponseRecipient", need: MemoryNeed) -> int:
        """The bytes for a request whose turn it is; 0 if not even its least need fits."""
        free = self._pool_limit - self._pool_bytes
        if need.least > free and self.local_bytes:
            return 0
        offered = min(
            max(self.spare, free // _PARTS_WHEN_SHORT),
            self._share_of(recipient) - recipient.used_bytes,
            recipient.share.response_bytes_max,
        )
        return max(min(need.wanted, offered), need.least)

    def allocate_from_reserve(self, reservation: "Reservation") -> ReserveAllocation | None:
        """Allocate from the reserve for a new request that does not fit in the pool; None if it must wait."""
        recipient = reservation.recipient
        if not recipient.may_use_reserve or self._wait_queue.has(reservation.account, recipient):
            return None
        return self._allocate(reservation)

    def _allocate(self, reservation: "Reservation") -> ReserveAllocation | None:
        need = reservation.need
        wanted = min(need.wanted, reservation.recipient.share.response_bytes_max)
        return self.reserve.allocate(reservation.account, least=need.least_from_reserve, wanted=wanted)

    def free_allocation(self, allocation: ReserveAllocation) -> None:
        self.reserve.resize(allocation, 0)
        self.changed()

    # --- The wait queue -------------------------------------------------------------------------

    def enqueue(self, reservation: "Reservation", *, in_front: bool) -> None:
        recipient = reservation.recipient
        recipient.waiting[reservation] = None
        self._wait_queue.add(reservation, reservation.account, recipient, in_front=in_front)
        self.changed()

    def dequeue(self, reservation: "Reservation") -> None:
        recipient = reservation.recipient
        del recipient.waiting[reservation]
        self._wait_queue.remove(reservation)
        if recipient.next_in_share is reservation:
            recipient.next_in_share = None

    def changed(self) -> None:
        """Serve the wait queue in a later callback, because the caller may be in the middle of a handler."""
        is_stopped = self._is_full or self._is_remote_half_full
        if (self._wait_queue.waiters or is_stopped) and not self._is_serving_scheduled:
            self._is_serving_scheduled = True
            self._loop.call_soon(self._serve_waiting)

    def _serve_waiting(self) -> None:
        self._is_serving_scheduled = False
        self._is_full = self._is_remote_half_full = False
        while (reservation := self._next_turn()) is not None:
            granted = self._grant(reservation.recipient, reservation.need)
            if not granted:
                self._is_full = True
                break
            self._wait_queue.end_turn(reservation)
            reservation.take_turn(granted)
        for account in list(self._wait_queue.accounts()):
            self._allocate_to_waiting(account)

    def _next_turn(self) -> "Reservation | None":
        """The first waiting request that rules 1 and 3 allow."""
        for account in self._wait_queue.accounts():
            for reservation in self._wait_queue.heads(account):
                recipient = reservation.recipient
                first = recipient.next_in_share or reservation
                if not self._is_within_share(recipient, first.need):
                    recipient.next_in_share = first
                elif first.need.is_remote and not self._is_within_remote_half(first.need):
                    self._is_remote_half_full = True
                else:
                    return first
        return None

    def _allocate_to_waiting(self, account: MemoryAccount) -> None:
        while True:
            heads = self._wait_queue.heads(account)
            reservation = next((each for each in heads if each.recipient.may_use_reserve), None)
            if reservation is None or (allocation := self._allocate(reservation)) is None:
                return
            self._wait_queue.end_turn_of_connection(reservation)
            reservation.allocation = allocation
            reservation.take_turn(allocation.size)

    # --- Write buffers --------------------------------------------------------------------------

    def watch(self, recipient: "ResponseRecipient") -> None:
        """Measure the recipient's write buffer until it is empty."""
        self._sending[recipient] = None
        if self._poll_timer is None:
            self._poll_timer = self._loop.call_later(_POLL_SECONDS, self._poll)

    def _poll(self) -> None:
        for recipient in list(self._sending):
            recipient.poll()
            if not recipient.unsent_bytes:
                del self._sending[recipient]
        if self._is_full or self._pool_bytes > self._pool_limit:
            self._disconnect_stalled()
        self._poll_timer = None
        if self._sending:
            self._poll_timer = self._loop.call_later(_POLL_SECONDS, self._poll)

    def _disconnect_stalled(self) -> None:
        """Disconnect stalled clients, the largest write buffer first, until a quarter of the memory is freed."""
        stalled = [recipient for recipient in self._sending if recipient.has_stalled]
        stalled.sort(key=lambda recipient: recipient.unsent_bytes, reverse=True)
        freed = 0
        for recipient in stalled:
            assert recipient.disconnect is not None, "only a client can stall"
            self.disconnected += 1
            freed += recipient.unsent_bytes
            recipient.disconnect()
            if freed >= self.limit // 4:
                break


class ResponseRecipient:
    """A client connection or a peer link, with the memory that its requests and responses hold.

    `measure` returns the bytes in its write buffer. Only a client has `disconnect`.
    """

    __slots__ = (
        "_allocations",
        "_last_measured",
        "_polls_without_ping",
        "_polls_without_progress",
        "_pool_bytes",
        "_responses",
        "_sent_bytes",
        "disconnect",
        "measure",
        "memory",
        "next_in_share",
        "reserved_bytes",
        "response_bytes",
        "share",
        "unsent_bytes",
        "waiting",
    )  # fmt: skip

    def __init__(
        self, memory: ResponseMemory, measure: Callable[[], int], disconnect: Callable[[], None] | None = None
    ) -> None:
        self.memory = memory
        self.disconnect = disconnect
        self.share = LINK_SHARE if disconnect is None else CLIENT_SHARE
        self.waiting: dict[Reservation, None] = {}
        self.next_in_share: Reservation | None = None
        """The request that missed its turn because the share was in use. It goes before the recipient's
        other requests, which could otherwise keep the share in use for ever.
        """
        self.reserved_bytes = 0
        self.response_bytes = 0
        """The sum of `_responses`."""
        self.unsent_bytes = 0
        """What the write buffer counts for: `response_bytes`, or more if it holds other responses too."""
        self.measure = measure
        self._pool_bytes = 0
        """The part of `unsent_bytes` that is not allocated from the reserve."""
        self._sent_bytes = 0
        self._allocations: dict[ReserveAllocation, int] = {}
        """The unsent responses' allocations, each with the value of `_sent_bytes` at which it ends."""
        self._responses: list[int] = []
        """The sizes of the reserved responses in the write buffer, oldest first. A response stays in
        memory until its last byte is sent, so it counts in full until then.
        """
        self._last_measured = 0
        self._polls_without_progress = 0
        self._polls_without_ping = 0

    @property
    def is_client(self) -> bool:
        return self.disconnect is not None

    @property
    def used_bytes(self) -> int:
        return self.reserved_bytes + self._pool_bytes

    @property
    def may_use_reserve(self) -> bool:
        return not (self._allocations and self.is_client)

    @property
    def has_stalled(self) -> bool:
        if not self.is_client or self._polls_without_progress < _STALLED_POLLS:
            return False
        is_silent = self._polls_without_ping >= _STALLED_POLLS
        return is_silent or self._polls_without_progress >= _DEAF_POLLS

    def pinged(self) -> None:
        self._polls_without_ping = 0

    def add_response(self, size: int) -> None:
        """Count a response instead of its reservation. Call `refresh` after writing it."""
        self._responses.append(size)
        self.response_bytes += size
        self._last_measured += size
        self._count_unsent(self.unsent_bytes + size)

    def keep_until_sent(self, allocations: tuple[ReserveAllocation, ...], measured_before: int) -> None:
        """Take over the allocations of a response that was just written, as one of its real size."""
        for allocation in allocations:
            self.memory.free_allocation(allocation)
        measured = self.measure()
        if measured > measured_before:
            self.refresh()
            self.memory.reserve.resize(allocations[0], measured - measured_before)
            self._allocations[allocations[0]] = self._sent_bytes + measured
            self._count_unsent(self.unsent_bytes)

    def _free_sent(self, measured: int) -> None:
        self._sent_bytes += max(self._last_measured - measured, 0)
        for allocation, ends_at in list(self._allocations.items()):
            if not measured or self._sent_bytes >= ends_at:
                del self._allocations[allocation]
                self.memory.free_allocation(allocation)

    def refresh(self) -> None:
        """Measure the write buffer, and free what has left it."""
        measured = self.measure()
        if measured < self._last_measured or not measured:
            self._polls_without_progress = 0
        if self._allocations:
            self._free_sent(measured)
        self._last_measured = measured
        while self._responses and self.response_bytes - self._responses[0] >= measured:
            self.response_bytes -= self._responses.pop(0)
        self._count_unsent(max(self.response_bytes, measured))
        if measured:
            self.memory.watch(self)

    def poll(self) -> None:
        self._polls_without_progress += 1
        self._polls_without_ping += 1
        self.refresh()

    def _count_unsent(self, size: int) -> None:
        self.unsent_bytes = size
        if self._allocations:
            size = max(size - sum(allocation.size for allocation in self._allocations), 0)
        growth = size - self._pool_bytes
        self._pool_bytes = size
        self.memory.local_bytes += growth
        if growth < 0:
            self.memory.changed()

    def abandon_waiting(self) -> None:
        """End the requests that wait for memory, because the connection is gone."""
        for reservation in list(self.waiting):
            reservation.abandon()
        self.refresh()


class Reservation:
    """The memory of one request, or its entry in the wait queue. `abandon` ends the request while it waits."""

    __slots__ = (
        "_is_standing", "_on_turn", "_queue", "_user_id", "abandon", "allocation", "need", "recipient",
        "size",
    )  # fmt: skip

    def __init__(
        self, recipient: ResponseRecipient, abandon: Callable[[], None], user_id: int, queue: Hashable
    ) -> None:
        self._user_id = user_id
        self._queue = queue
        self.allocation: ReserveAllocation | None = None
        """Set if its memory is from the reserve."""
        self.recipient = recipient
        self.abandon = abandon
        self.size = 0
        self.need = _NO_NEED
        self._is_standing = False
        self._on_turn: Callable[[], None] | None = None

    @property
    def account(self) -> MemoryAccount:
        is_small = self.need.least_from_reserve <= SMALL_BATCH_BYTES
        return MemoryAccount(self._user_id, self._queue, is_small)

    def take(self, need: MemoryNeed, on_turn: Callable[[], None], *, in_front: bool = False) -> int:
        """Reserve memory and return the bytes, or return 0 and call `on_turn` later, once they are reserved.

        A request that starts over in its turn keeps its memory, so it does not wait twice.
        """
        if self.size and need.is_remote == self.need.is_remote:
            if self.allocation is None:
                self._count(max(need.least_from_reserve - self.size, 0))
            if self.size >= need.least_from_reserve:
                return self.size
        if self.size or self._on_turn is not None:
            self.free()
        self.need = need
        memory = self.recipient.memory
        self._count(memory.grant_now(self.recipient, need))
        if self.size:
            return self.size
        self.allocation = memory.allocate_from_reserve(self)
        if self.allocation is not None:
            self.size = self.allocation.size
        else:
            self._on_turn = on_turn
            memory.enqueue(self, in_front=in_front)
        return self.size

    def take_turn(self, size: int) -> None:
        on_turn = self._on_turn
        assert on_turn is not None, "only a request in line has a turn"
        self._on_turn = None
        self.recipient.memory.dequeue(self)
        self._count(size)
        on_turn()

    def stand(self, size: int) -> bool:
        """Keep `size` bytes for as long as the request waits on another node, if memory is plentiful.

        Such reservations take at most a quarter of the memory, or idle consumers would make it short.
        They do not count for their recipient, whose other requests would wait for as long.
        """
        memory = self.recipient.memory
        others = memory.used - self.size
        if others + size > memory.limit // 4:
            return False
        self.free()
        self._is_standing = True
        self._count(size)
        return True

    def pass_allocation(self) -> ReserveAllocation:
        """Pass the allocation from the reserve to the caller, who must free it."""
        allocation = self.allocation
        assert allocation is not None, "it has borrowed"
        self.allocation = None
        self.size = 0
        return allocation

    def free(self) -> None:
        """Give up the memory, or leave the wait queue."""
        memory = self.recipient.memory
        if self._on_turn is not None:
            self._on_turn = None
            memory.dequeue(self)
        if self.allocation is not None:
            memory.free_allocation(self.pass_allocation())
        self._count(-self.size)
        self._is_standing = False
        memory.changed()

    def _count(self, growth: int) -> None:
        memory = self.recipient.memory
        self.size += growth
        if self.allocation is not None:
            return  # The reserve has counted it.
        if self._is_standing:
            memory.standing_bytes += growth
            return
        self.recipient.reserved_bytes += growth
        if self.need.is_remote:
            memory.remote_bytes += growth
        else:
            memory.local_bytes += growth
