"""Queues the writes for one overloaded destination: a group that this node leads, or the link to its leader.

A destination has capacity while the bytes that it has in progress are below its commit window, which
follows its measured rate of commits (`raftq.log.host.proposals.window`). A client can ask for capacity with the
operation `wait_for_room`. That call queues like a write, and ends with a *promise*: the sender's next write
is admitted at once. `admission.py` keeps one of these queues for each overloaded destination.

Rules:

1. A write or call is refused as soon as too little of its timeout is left for a commit. Otherwise an
   overloaded group would spend its capacity on writes whose senders give up before the response.
2. A promise counts as bytes in progress, or all waiting clients would be told to send at once. It lapses
   after `PROMISE_US`, because its client may be gone.
3. Large writes leave half of `PENDING_BYTES_MAX` free. Small writes overtake them and their promises, and
   may exceed the window.
4. One sender's writes keep their order, and its batches are refused together. A batch that overtook or
   outlived an earlier one would only meet a sequence gap.
5. A transaction carries no timeout, so it waits only briefly. Transactions and the other large writes are
   served in round robin. In a single FIFO, the transactions of clients that are too old to call
   `wait_for_room` would never get to the front.
"""

from collections import Counter, deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, NamedTuple, Protocol

from raftq.base.ids import NEVER
from raftq.base.limits import HOLD_BYTES, IN_LOG_BYTES_MAX, MIB, PENDING_BYTES_MAX, SECOND, SMALL_WRITE_BYTES
from raftq.errors import Busy
from raftq.log.host import CommitWindow

PROMISE_US: Final = 1 * SECOND
TRANSACTION_WAIT_US: Final = 250_000

_LARGE_PENDING_BYTES_MAX: Final = PENDING_BYTES_MAX // 2
_SMALL_RESERVE_BYTES: Final = 1 * MIB
"""The last large write may end beyond the window, and small writes must still fit."""

_WAITERS_MAX: Final = 10_000


class WriteDestination(Protocol):
    """What writes are admitted to. `Group` documents these members."""

    window: CommitWindow

    @property
    def pending_bytes(self) -> int: ...

    @property
    def backlog_bytes(self) -> int: ...

    def overloaded(self) -> Busy: ...


def needed_us(destination: WriteDestination) -> int:
    """The time that a write should have left when it is admitted. An idle destination tries any write."""
    return destination.window.commit_us * 3 // 2 if destination.backlog_bytes else 0


def has_room(destination: WriteDestination, size: int, promised_bytes: int = 0) -> bool:
    backlog = destination.backlog_bytes + promised_bytes
    window = destination.window.size
    if size <= SMALL_WRITE_BYTES:
        return backlog < window + min(window, _SMALL_RESERVE_BYTES)
    pending = destination.pending_bytes + promised_bytes
    # A busy group always has a few bytes pending, so a very large write cannot wait for none.
    fits = pending < HOLD_BYTES or pending + size <= _LARGE_PENDING_BYTES_MAX
    return backlog < window and fits


@dataclass(slots=True, eq=False, kw_only=True)
class WaitingWrite:
    """A write, or a call of `wait_for_room`."""

    sender: int
    """The id of its producer or session."""
    size: int
    has_body: bool
    deadline: int
    """When its sender stops waiting for the commit, on the monotonic clock."""
    end: Callable[[Busy | None], None]
    """Called once, with None when it may go on, or else with its refusal."""
    is_transaction: bool = False
    leave_at: int = NEVER
    """When it is refused, however fast the commits are."""


class _CapacityPromise(NamedTuple):
    sender: int
    size: int
    lapses_at: int


class _WaiterFifo:
    """Waiters in the order of their arrival."""

    def __init__(self) -> None:
        self.waiters: deque[WaitingWrite] = deque()
        self.body_bytes = 0
        self.bodies = Counter[int]()
        """The number of waiting writes of each sender that has any."""

    def add(self, waiter: WaitingWrite) -> None:
        self.waiters.append(waiter)
        if waiter.has_body:
            self.body_bytes += waiter.size
            self.bodies[waiter.sender] += 1

    def remove(self, waiter: WaitingWrite) -> None:
        self.waiters.remove(waiter)
        if waiter.has_body:
            self.body_bytes -= waiter.size
            self.bodies[waiter.sender] -= 1
            if not self.bodies[waiter.sender]:
                del self.bodies[waiter.sender]


class AdmissionQueue:
    """The writes that wait for one destination: small ones, large ones and transactions each in a FIFO.

    `memory_shortage` returns an error if the node could not read a further body of the given size.
    """

    def __init__(
        self, destination: WriteDestination, now: Callable[[], int], memory_shortage: Callable[[int], Busy | None]
    ) -> None:
        self.promised_bytes = 0
        self._promised_small_bytes = 0
        self._destination = destination
        self._now = now
        self._memory_shortage = memory_shortage
        self._small = _WaiterFifo()
        self._large = _WaiterFifo()
        self._transactions = _WaiterFifo()
        self._fifos = (self._small, self._large, self._transactions)
        self._turns = deque((self._large, self._transactions))
        self._promises: deque[_CapacityPromise] = deque()

    @property
    def is_empty(self) -> bool:
        return not self._promises and not any(fifo.waiters for fifo in self._fifos)

    def enter(self, waiter: WaitingWrite) -> None:
        """Let the waiter through now, or when there is capacity."""
        fifo: _WaiterFifo | None = None
        if waiter.has_body:
            is_promised = self.end_promise(waiter.sender)
            fifo = next((fifo for fifo in self._fifos if waiter.sender in fifo.bodies), None)
            if is_promised and fifo is None:
                waiter.end(None)
                return
        if fifo is None and waiter.size <= SMALL_WRITE_BYTES:
            fifo = self._small
        elif fifo is None:
            fifo = self._transactions if waiter.is_transaction else self._large
        is_overfull = waiter.has_body and fifo.body_bytes >= IN_LOG_BYTES_MAX
        is_late = waiter.deadline <= self._now() + needed_us(self._destination)
        if is_overfull or is_late or len(fifo.waiters) >= _WAITERS_MAX:
            waiter.end(self.shortage(waiter))
            return
        if waiter.is_transaction:
            waiter.leave_at = self._now() + TRANSACTION_WAIT_US
        fifo.add(waiter)
        self._admit()

    def end_promise(self, sender: int) -> bool:
        """End the sender's oldest promise. Returns whether it had one."""
        promise = next((promise for promise in self._promises if promise.sender == sender), None)
        if promise is not None:
            self._remove_promise(promise)
        return promise is not None

    def _add_promise(self, waiter: WaitingWrite) -> None:
        lapses_at = self._now() + PROMISE_US
        self._promises.append(_CapacityPromise(waiter.sender, size=waiter.size, lapses_at=lapses_at))
        self.promised_bytes += waiter.size
        if waiter.size <= SMALL_WRITE_BYTES:
            self._promised_small_bytes += waiter.size

    def _remove_promise(self, promise: _CapacityPromise) -> None:
        self._promises.remove(promise)
        self.promised_bytes -= promise.size
        if promise.size <= SMALL_WRITE_BYTES:
            self._promised_small_bytes -= promise.size

    def shortage(self, waiter: WaitingWrite) -> Busy:
        """The error that names what the waiter lacks."""
        lacks_memory = None if waiter.has_body else self._memory_shortage(waiter.size)
        return lacks_memory or self._destination.overloaded()

    def advance(self) -> None:
        """Refuse the waiters that are out of time, and let others through while there is capacity."""
        now = self._now()
        while self._promises and self._promises[0].lapses_at <= now:
            self._remove_promise(self._promises[0])
        for fifo in self._fifos:
            self._refuse_late(fifo, now)
        self._admit()

    def let_all_through(self) -> None:
        for fifo in self._fifos:
            while fifo.waiters:
                waiter = fifo.waiters[0]
                fifo.remove(waiter)
                waiter.end(None)

    def _refuse_late(self, fifo: _WaiterFifo, now: int) -> None:
        commit_at = now + needed_us(self._destination)
        refused_producers: set[int] = set()
        late: list[WaitingWrite] = []
        for waiter in fifo.waiters:
            is_numbered = waiter.has_body and waiter.sender and not waiter.is_transaction
            follows_refused = is_numbered and waiter.sender in refused_producers
            if follows_refused or waiter.leave_at <= now or waiter.deadline <= commit_at:
                late.append(waiter)
                if is_numbered:
                    refused_producers.add(waiter.sender)
        for waiter in late:
            fifo.remove(waiter)
        for waiter in late:
            waiter.end(self.shortage(waiter))

    def _admit(self) -> None:
        while (waiter := self._next_of(self._small)) is not None:
            if not self._admit_if_room(self._small, waiter):
                break
        idle_turns = 0
        while idle_turns < len(self._turns):
            fifo = self._turns[0]
            waiter = self._next_of(fifo)
            if waiter is None:
                idle_turns += 1
            elif self._admit_if_room(fifo, waiter):
                idle_turns = 0
            else:
                return
            self._turns.rotate()

    def _next_of(self, fifo: _WaiterFifo) -> WaitingWrite | None:
        """Return the next waiter to consider.

        Writes overtake a call that lacks memory, because only their commit frees the memory that they take.
        """
        if not fifo.waiters:
            return None
        first = fifo.waiters[0]
        if first.has_body or self._memory_shortage(first.size) is None:
            return first
        if not fifo.body_bytes:
            return None
        return next(waiter for waiter in fifo.waiters if waiter.has_body)

    def _admit_if_room(self, fifo: _WaiterFifo, waiter: WaitingWrite) -> bool:
        is_small = waiter.size <= SMALL_WRITE_BYTES
        promised_bytes = self._promised_small_bytes if is_small else self.promised_bytes
        if not has_room(self._destination, waiter.size, promised_bytes):
            return False
        fifo.remove(waiter)
        if not waiter.has_body:
            self._add_promise(waiter)
        waiter.end(None)
        return True
