"""Checks the simulated clients' history: no message is lost, invented, moved, duplicated or reordered.

The workload reports every acknowledgement, delivery and settlement. After all faults are healed,
the final checks report the contents of the logs. Each sent message has a unique payload name.

Rules

1. An acknowledged send is in the log exactly once, at its offset. A send refused as "not applied"
   is not in the log. A send with an unknown outcome is in the log at most once.
2. No two deliveries of a message have the same delivery_count. Deliveries may reach their consumers
   late and out of order.
3. Acknowledged payloads named `<run>-<number>` are stored in each partition in the order of their
   numbers, which is their producer's order. A send with an unknown outcome may still be stored
   late, and so may messages without a key that left a partition whose group was dead.
4. After an acknowledged ack, a message is never redelivered to that subscription. A delivery cannot
   settle a message that has been redelivered since.
5. Payloads named `<dedup id>~<number>` are attempts to send one message. Only one attempt is
   delivered, and a send acknowledged as a duplicate gets the position of one of the attempts.
6. With key order, requeuing a message also requeues the later messages of its key in the same
   delivery: the application no longer receives them from that delivery.
7. A reader resumes at its last acknowledged commit, or at a later one whose outcome is unknown.
8. A reader marks a message as a duplicate exactly if its receipt named another message's position.
"""

from collections.abc import Callable, Container, Iterable
from typing import NamedTuple

from raftq.base.ids import Micros, Offset, PartitionNumber
from raftq.sim.checks.replication import ViolationError

ATTEMPT_SEPARATOR = "~"


class Position(NamedTuple):
    """The location of a message."""

    queue: str
    partition: PartitionNumber
    offset: Offset


class Delivery(NamedTuple):
    """One message of one delivery, as a consumer saw it."""

    subscription: str
    position: Position
    payload: str
    delivery_count: int
    number: int = 0
    """The delivery's number in its group."""
    key: bytes | None = None


class Ledger:
    """All sends, deliveries and settlements of one run."""

    def __init__(self, *, expiring_ids: Container[str] = ()) -> None:
        """Start an empty history. The queues in `expiring_ids` forget dedup ids within the run."""
        self.acknowledged_count = 0
        self.delivered_count = 0
        self._attempted: dict[str, str] = {}
        self._acknowledged: dict[tuple[str, PartitionNumber], dict[Offset, str]] = {}
        self._numbers: dict[str, int] = {}
        """For each payload, how many were attempted before it."""
        self._receipts: dict[str, Position] = {}
        self._refused: dict[str, bool] = {}
        self._positions: dict[str, Position] = {}
        self._payloads: dict[Position, str] = {}
        self._deliveries: dict[tuple[str, Position], dict[int, bool]] = {}
        self._settled: dict[tuple[str, Position], int] = {}
        self._delivered_somewhere: dict[Position, bool] = {}
        self._expiring_ids = expiring_ids
        self._attempts: dict[tuple[str, str, str], str] = {}
        """The delivered attempt, by subscription, queue and dedup id."""
        self._originals: dict[Position, str] = {}
        """The dedup id at each position that a duplicate's receipt named."""
        self._requeued: dict[tuple[object, ...], Offset] = {}
        self._cancelled: dict[Position, bool] = {}
        self._cursors: dict[tuple[str, str, PartitionNumber], tuple[Offset, Offset]] = {}
        """The lowest and highest possible offset of each cursor (a reader's committed position)."""

    def attempted(self, queue: str, payload: str, *, again: bool = False) -> None:
        """Record the start of a send. `again` allows a repeat after an aborted transaction."""
        if payload in self._attempted and not again:
            raise ViolationError(f"the workload generated payload {payload} twice")
        self._attempted[payload] = queue
        self._numbers.setdefault(payload, len(self._numbers))

    def sent(self, queue: str) -> int:
        """The number of sends to the queue that have begun."""
        return sum([name == queue for name in self._attempted.values()])

    def acknowledged(self, position: Position, payload: str) -> None:
        """Record a send that was acknowledged at this position."""
        self._observe(position, payload, "acknowledged")
        self._acknowledged.setdefault(position[:2], {})[position.offset] = payload
        self._receipts[payload] = position
        self.acknowledged_count += 1

    def duplicate(self, position: Position, payload: str) -> None:
        """Record a send that was acknowledged as a duplicate of the message at this position."""
        self._receipts[payload] = position
        dedup_id = _dedup_id(payload)
        if self._originals.setdefault(position, dedup_id) != dedup_id:
            raise ViolationError(f"{payload} was reported as a duplicate of {self._originals[position]}")
        if position in self._payloads:
            self._check_original(position, self._payloads[position])

    def _check_original(self, position: Position, payload: str) -> None:
        if self._originals.get(position, _dedup_id(payload)) != _dedup_id(payload):
            raise ViolationError(
                f"a duplicate of {self._originals[position]} was acknowledged at {position}, which holds {payload}"
            )

    def cancelled(self, position: Position) -> None:
        """Record a cancellation: the message must never be delivered."""
        self._cancelled[position] = True
        if position in self._delivered_somewhere:
            raise ViolationError(f"the message at {position} was cancelled after it was delivered")

    def refused(self, payload: str) -> None:
        """Record a send that failed as "not applied": it must never be stored."""
        self._refused[payload] = True
        if payload in self._positions:
            raise ViolationError(f"{payload} was refused as not applied, and is at {self._positions[payload]}")

    def read(self, position: Position, payload: str) -> None:
        self._observe(position, payload, "read")

    def delivered(self, delivery: Delivery) -> None:
        """Record a message that a consumer received."""
        position, payload = delivery.position, delivery.payload
        self._observe(position, payload, "delivered")
        key = (delivery.subscription, position)
        counts = self._deliveries.setdefault(key, {})
        if delivery.delivery_count in counts:
            raise ViolationError(
                f"{payload} at {position} was delivered twice with delivery count {delivery.delivery_count}"
            )
        counts[delivery.delivery_count] = True
        if position in self._cancelled:
            raise ViolationError(f"{payload} at {position} was delivered after it was cancelled")
        if ATTEMPT_SEPARATOR in payload and position.queue not in self._expiring_ids:
            attempt = (key[0], position.queue, _dedup_id(payload))
            first = self._attempts.setdefault(attempt, payload)
            if first != payload:
                raise ViolationError(f"{payload} and {first} share a dedup id, but both were delivered")
        if self._requeued and position.offset > self._requeued.get(_ordering_scope(delivery), position.offset):
            raise ViolationError(
                f"{payload} at {position} was delivered after its consumer requeued an earlier message of its key"
            )
        self._delivered_somewhere[position] = True
        self.delivered_count += 1
        self._check_settled(key, payload)

    def requeued(self, delivery: Delivery) -> None:
        """Record that a consumer of a key-ordered queue requeued a message."""
        offset, scope = delivery.position.offset, _ordering_scope(delivery)
        self._requeued[scope] = min(offset, self._requeued.get(scope, offset))

    def settled(self, delivery: Delivery) -> None:
        """Record an ack that the cluster confirmed."""
        key = (delivery.subscription, delivery.position)
        self._settled[key] = delivery.delivery_count
        self._check_settled(key, delivery.payload)

    def _check_settled(self, key: tuple[str, Position], payload: str) -> None:
        by = self._settled.get(key)
        last = max(self._deliveries.get(key, {0: True}))
        if by is not None and last > by:
            raise ViolationError(
                f"{payload} at {key[1]} was settled at delivery count {by}, but delivered with count {last}"
            )

    def log(
        self,
        node: str,
        queue: str,
        partition: PartitionNumber,
        records: Iterable[tuple[Offset, str]],
        *,
        end: Offset | None = None,
        is_compacted: Callable[[Offset, Offset], bool] = lambda _start, _stop: False,
        is_settled: Callable[[Offset], bool] = lambda _offset: True,
        may_be_late: Container[Offset] = (),
    ) -> None:
        """Check the final contents of a partition in a replica's log.

        `end` is the state machine's next offset. A message may be missing only if `is_compacted`,
        and, if it was settled, only if some consumer received it.
        """
        expected = Offset(0)
        seen: dict[str, Offset] = {}
        newest: dict[str, int] = {}
        acknowledged = self._acknowledged.get((queue, partition), {})
        for offset, payload in records:
            if offset != expected and (offset < expected or not is_compacted(expected, offset)):
                raise ViolationError(f"{node}: {queue}/{partition} continues at offset {offset}, not {expected}")
            expected = Offset(offset + 1)
            if payload in seen:
                raise ViolationError(
                    f"{node}: {payload} is at {queue}/{partition} offsets {seen[payload]} and {offset}"
                )
            seen[payload] = offset
            self._observe(Position(queue, partition, offset), payload, f"found at {node}")
            if offset in acknowledged:
                where = f"{node}: {queue}/{partition}"
                self._check_order(newest, payload, where, may_be_late=offset in may_be_late)
        if end is not None and end != expected and not is_compacted(expected, end):
            raise ViolationError(
                f"{node}: the log of {queue}/{partition} ends at {expected}, its state machine at {end}"
            )
        for offset, payload in acknowledged.items():
            position = Position(queue, partition, offset)
            is_gone = is_compacted(offset, Offset(offset + 1)) and (
                position in self._delivered_somewhere or not is_settled(offset)
            )
            if payload not in seen and not is_gone:
                raise ViolationError(f"acknowledged message lost: {payload} at {position} is not in the log of {node}")

    @staticmethod
    def _check_order(newest: dict[str, int], payload: str, where: str, *, may_be_late: bool) -> None:
        """Check that a producer's messages are in a partition in the order in which they were sent."""
        run, _, number = payload.rpartition("-")
        if not run or not number.isdigit():
            return
        if int(number) > newest.get(run, 0):
            newest[run] = int(number)
        elif not may_be_late:
            raise ViolationError(f"{where} has {payload} after {run}-{newest[run]}")

    def drained(
        self,
        subscription: str,
        queue: str,
        is_settled: Callable[[PartitionNumber, Offset], bool] = lambda _partition, _offset: True,
    ) -> None:
        """Check that a drained subscription received every acknowledged message that was settled."""
        for (name, partition), payloads in self._acknowledged.items():
            for offset, payload in payloads.items():
                position = Position(queue, partition, offset)
                is_missing = name == queue and (subscription, position) not in self._deliveries
                if is_missing and is_settled(partition, offset):
                    raise ViolationError(
                        f"acknowledged message lost: {payload} at {position} never reached {subscription}"
                    )

    def _observe(self, position: Position, payload: str, verb: str) -> None:
        """Check that positions and payloads map one to one, and never change."""
        if self._attempted.get(payload) != position.queue:
            raise ViolationError(f"{payload} was {verb} in {position.queue}, but was never sent there")
        if payload in self._refused:
            raise ViolationError(f"{payload} was refused as not applied, and {verb} at {position}")
        if position in self._originals:
            self._check_original(position, payload)
        first = self._payloads.setdefault(position, payload)
        if first != payload:
            raise ViolationError(f"{payload} was {verb} at {position}, where {first} was before")
        where = self._positions.setdefault(payload, position)
        if where != position:
            raise ViolationError(f"{payload} was {verb} at {position}, and before at {where}")

    # --- Readers ------------------------------------------------------------------------------

    def ends(self, queue: str) -> dict[int, int]:
        """By partition, the offset after the last acknowledged message."""
        return {at: max(each) + 1 for (name, at), each in self._acknowledged.items() if name == queue}

    @property
    def attempts(self) -> int:
        return len(self._numbers)

    def is_newer(self, position: Position, attempts: int) -> bool:
        """Whether the message is known to have been sent after the first `attempts`."""
        return position in self._payloads and self._numbers[self._payloads[position]] >= attempts

    def marked(self, position: Position, *, is_duplicate: bool) -> None:
        """Check a reader's `is_duplicate` for a message, if the message and its receipt are known."""
        payload = self._payloads.get(position, "")
        receipt = self._receipts.get(payload)
        if ATTEMPT_SEPARATOR in payload and position.queue in self._expiring_ids:
            return  # The receipt of a retried batch names only the ids that are still known.
        if receipt is not None and is_duplicate != (receipt != position):
            raise ViolationError(
                f"a reader took {payload} at {position} for duplicate={is_duplicate}, but its receipt names {receipt}"
            )

    # --- Cursors ------------------------------------------------------------------------------

    def committing(self, cursor: str, position: Position) -> None:
        name = (cursor, *position[:2])
        least, most = self._cursors.get(name, (Offset(0), Offset(0)))
        self._cursors[name] = (least, max(most, position.offset))

    def committed(self, cursor: str, position: Position) -> None:
        name = (cursor, *position[:2])
        self._cursors[name] = (position.offset, self._cursors[name][1])

    def resumed(self, cursor: str, position: Position) -> None:
        """Check the position at which a reader with this cursor starts."""
        least, most = self._cursors.get((cursor, *position[:2]), (Offset(0), Offset(0)))
        if position.offset < least or 0 < least <= most < position.offset:
            raise ViolationError(
                f"a reader with cursor {cursor} resumed at {position}; it had committed {least}, and tried up to {most}"
            )


def _dedup_id(payload: str) -> str:
    return payload.partition(ATTEMPT_SEPARATOR)[0]


def _ordering_scope(delivery: Delivery) -> tuple[object, ...]:
    """Identifies the messages of one key in one delivery."""
    return (delivery.subscription, delivery.position[:2], delivery.number, delivery.key)


class AvailabilityCheck:
    """Checks that an operation succeeds within `bound` after the last fault is healed."""

    def __init__(self, *, bound: Micros) -> None:
        self.waited = Micros(0)
        """Microseconds from healing to the first successful operation."""
        self._bound = bound
        self._healed_at: Micros | None = None
        self._succeeded_at: Micros | None = None

    def healed(self, now: Micros) -> None:
        self._healed_at = now
        self._succeeded_at = None

    def succeeded(self, now: Micros) -> None:
        """Record a successful operation that needs a leader and a quorum."""
        if self._healed_at is not None and self._succeeded_at is None:
            self._succeeded_at = now
            self._check(now)

    def finish(self, now: Micros) -> None:
        """Check the bound at the end of the run, in case no operation has succeeded."""
        assert self._healed_at is not None, "healed() was not called"
        if self._succeeded_at is None:
            self._check(now)

    def _check(self, now: Micros) -> None:
        assert self._healed_at is not None, "healed() was not called"
        self.waited = waited = Micros(now - self._healed_at)
        if waited > self._bound:
            raise ViolationError(f"nothing succeeded for {waited / 1e6:.3f} s after the last fault was healed")
