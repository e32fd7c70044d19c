"""Checks per-key FIFO order within one subscription, for the simulator's queue model.

The rules are those of `raftq.past.accounting.key_order`. This model cannot always know whether an earlier message
still waits. So it checks rule 2 when the earlier message is delivered: no later one may have been delivered since
it became available.
"""

from collections import defaultdict
from collections.abc import Callable

from raftq.past.accounting.key_order import blocker
from raftq.sim.checks.replication import ViolationError


class KeyOrder:
    """The delivery order of one partition's keys, which are identified by their hashes."""

    def __init__(self, is_live: Callable[[int], bool]) -> None:
        self._is_live = is_live
        """Whether a delivery has not expired yet."""
        self._unacked: defaultdict[int, dict[int, int]] = defaultdict(dict)
        """By key: the unacknowledged offsets, and the delivery of each."""
        self._delivered: defaultdict[int, list[tuple[int, int]]] = defaultdict(list)
        """By key: (delivery, highest offset), offsets descending. Other deliveries add nothing."""

    def deliver(
        self, key: int, offset: int, delivery: int, *, before: int, first: int = 0, is_sqs: bool = False
    ) -> None:
        """Check the delivery of a message. `before` is its previous delivery, or 0.

        Leases taken together count as one delivery, and `first` is the lowest of their numbers.

        Raises: ViolationError.
        """
        unacked, first = self._unacked[key], first or delivery
        for other, holder in list(unacked.items()):
            if not self._is_live(holder):
                del unacked[other]
        receives = {other: first if first <= holder <= delivery else holder for other, holder in unacked.items()}
        if (blocking := blocker(receives, offset, first, is_sqs=is_sqs)) is not None:
            raise ViolationError(
                f"offset {offset} was delivered in delivery {delivery}, while offset {blocking} of its "
                f"key is in delivery {unacked[blocking]}"
            )
        delivered = self._delivered[key]
        for number, highest in reversed(delivered):
            if highest > offset:
                if number > before:
                    raise ViolationError(
                        f"offset {offset} was delivered in delivery {delivery}, after offset {highest} "
                        f"of its key, which was in delivery {number}"
                    )
                break
        while delivered and delivered[-1][1] <= offset:
            delivered.pop()
        delivered.append((first, offset))
        unacked[offset] = delivery

    def forget_delivered(self) -> None:
        """Let every key begin anew. Those in flight stay blocked."""
        self._delivered.clear()

    def end(self, key: int, offset: int) -> None:
        """Record that the message is no longer in flight."""
        self._unacked[key].pop(offset, None)

    def later_offsets(self, key: int, offset: int, delivery: int) -> list[int]:
        """The delivery's later offsets of the same key, which are requeued together with `offset`."""
        return [other for other, holder in self._unacked[key].items() if holder == delivery and other > offset]
