"""Checks in the simulator that creating and deleting queues is linearizable.

Each name is a register that holds one queue or none.

Every create or delete call spans an interval of time. Some sequential order, with each call inside
its interval, must explain all results. Names are independent, so each has its own history
(P-compositionality). The search is Wing and Gong's ("Testing and Verifying Concurrent Objects",
1993) with Lowe's memoization (2017).
"""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from raftq.base.ids import Micros
from raftq.sim.checks.replicated_log import ViolationError

NEVER_COMPLETED: Final = Micros(1 << 62)

_NONE: Final = 0
_ANY: Final = -1
"""A queue whose id is unknown, because the call that created it never completed."""


class Created(NamedTuple):
    """A call that created or found the queue with the id `queue`; None if the id is unknown."""

    invoked: Micros
    completed: Micros
    queue: int | None


class Deleted(NamedTuple):
    """A call after which the name held no queue. If not `found`, it held none before either.

    `found` proves nothing about the earlier state: a retry also succeeds if another client deleted
    the queue.
    """

    invoked: Micros
    completed: Micros
    found: bool = True


Call = Created | Deleted

State = tuple[int, int]
"""The name's queue, and the highest id so far. Ids are never reused."""


def is_linearizable(calls: Sequence[Call]) -> bool:
    """Whether a register could give these results. An incomplete call may or may not take effect."""
    certain = 0
    for position, call in enumerate(calls):
        certain |= (call.completed != NEVER_COMPLETED) << position
    tried: set[tuple[int, State]] = set()
    waiting: list[tuple[int, State]] = [(0, (_NONE, 0))]
    while waiting:
        done, state = waiting.pop()
        if done & certain == certain:
            return True
        if (done, state) in tried:
            continue
        tried.add((done, state))
        left = [index for index in range(len(calls)) if not done >> index & 1]
        # A call cannot precede one that had completed before it was invoked.
        until = min(calls[index].completed for index in left)
        for index in left:
            if calls[index].invoked <= until:
                waiting += [(done | 1 << index, after) for after in _after(state, calls[index])]
    return False


def _after(state: State, call: Call) -> Iterator[State]:
    """Yield the state after a call, or nothing if its result is impossible in `state`."""
    holds, newest = state
    if isinstance(call, Deleted):
        if call.found or holds == _NONE:
            yield _NONE, newest
    elif call.queue is None:
        yield (holds or _ANY), newest
    elif holds == call.queue:
        yield state
    elif holds in {_NONE, _ANY} and call.queue > newest:
        yield call.queue, call.queue


class NameHistory:
    """The create and delete calls of all clients in a run, by queue name."""

    def __init__(self) -> None:
        self._calls: defaultdict[str, list[Call]] = defaultdict(list)
        self._sent: dict[bytes, Micros] = {}
        """The time at which each message was acknowledged."""

    def invoke(self, name: str, call: Call) -> int:
        """Record a call that may never complete. Return its index, for `complete`."""
        self._calls[name].append(call)
        return len(self._calls[name]) - 1

    def complete(self, name: str, index: int, call: Call) -> None:
        self._calls[name][index] = call

    def sent(self, body: bytes, now: Micros) -> None:
        self._sent[body] = now

    def received(self, name: str, body: bytes, *, invoked: Micros) -> None:
        """Check that the message's queue was not deleted before the receive began. Raises: ViolationError."""
        for call in self._calls[name]:
            is_gone = isinstance(call, Deleted) and call.found and call.completed < invoked
            if is_gone and self._sent.get(body, NEVER_COMPLETED) < call.invoked:
                raise ViolationError(f"{body!r} reappeared in a queue that was created after {call}")

    def check(self) -> None:
        """Check that the calls on each name are linearizable. Raises: ViolationError."""
        for name, calls in self._calls.items():
            if not is_linearizable(calls):
                raise ViolationError(f"the history of {name} is not linearizable: {calls}")
