"""Transactions: acks and publishes that take effect atomically.

A transaction's publishes follow its COMMIT in the log and already have their offsets, so apply cannot reject
it. Admission therefore validates it exactly, against the applied state and `pending_settles`.

Rules:
1. One stale receipt aborts the transaction, and the error names it. A stale receipt stays stale. If a command
   in flight may make one stale, the transaction waits for that command.
2. A duplicate number gets the original's reply, even while the original is in flight. An unknown session is
   rejected. If the session ends between admission and apply, the transaction is applied but no reply is stored.
3. The session deduplicates retries, so the batches have no producer and no dedup ids.
4. The publishes are validated like any others. The transaction's own acks free no space for them.
"""

from collections import deque
from collections.abc import Sequence

from raftq.batch import DEDUP, PUBLISH, Buffer, read_header, read_stamp
from raftq.errors import InvalidArgument, ProtocolError, RaftqError, TransactionAborted
from raftq.ids import Index
from raftq.machine import Applied, DuplicateOf, Later, Meta, Verdict
from raftq.queue.commands import Ack, By, Item
from raftq.queue.commands.commit import Commit
from raftq.queue.commands.layout import COMMIT
from raftq.queue.consuming.held import find_held
from raftq.queue.consuming.pending_settles import PendingSettles
from raftq.queue.consuming.settle import ack
from raftq.queue.effects import Effect, Result
from raftq.queue.replies import Committed, Settled
from raftq.queue.state.group import State
from raftq.queue.state.sessions import out_of_window, taken_over, unknown_session
from raftq.queue.structures.spans import Span, cut, not_taken

STALE_SHOWN = 3

_Delivery = tuple[int, int, str, int]
"""Queue, partition, subscription and id."""


def committed(meta: Meta, command: Commit) -> Committed:
    """The reply, which admission has made certain."""
    return Committed(meta.index, tuple([stamp[:4] for stamp in command.stamps]))


def commit(state: State, meta: Meta, command: Commit) -> Result[Committed]:
    """Apply an admitted COMMIT. Its publishes follow as separate commands."""
    by = command.by
    effects: tuple[Effect, ...] = ()
    if command.items:
        settled = ack(state, meta, Ack(by, command.items))
        assert settled.reply == Settled(()), f"{settled.reply} in a transaction that was admitted"
        effects = settled.effects
    reply = committed(meta, command)
    session = state.sessions.get(by.session)
    if session is not None:
        state.touch(session)
        session.used = meta.log_time
        session.want(by.wanted)
        if by.number >= session.wanted:
            session.replies[by.number] = (COMMIT, reply)
    return Applied(reply, effects)


class Transactions:
    """Admission of a transaction's session and acks. `QueueAdmission` validates its publishes."""

    __slots__ = ("_in_flight", "_originals", "_state", "pending_settles")

    def __init__(self, state: State) -> None:
        self._state = state
        self.pending_settles = PendingSettles()
        self._originals: dict[tuple[int, int], Committed] = {}
        """The replies of transactions in flight, by session and number."""
        self._in_flight: deque[tuple[Index, tuple[int, int]]] = deque()

    def validate(self, command: Commit, rest: Sequence[tuple[bytes, Buffer]]) -> Verdict | None:
        """None if the COMMIT may enter the log, or else the verdict. `rest` are its publishes.

        Raises: RaftqError for a malformed batch.
        """
        if len(rest) != len(command.stamps):
            return ProtocolError(f"a commit has {len(rest)} of {len(command.stamps)} publishes")
        for header, body in rest:
            batch = read_header(body)
            if header[0] != PUBLISH or batch.producer or batch.flags & DEDUP:
                return InvalidArgument(
                    "a transaction is deduplicated as a whole, so publish its messages without "
                    "producer and dedup_id"
                )
        return self._check_session(command.by) or self._check_items(command.items)

    def take(self, command: Commit, stamps: list[bytes], index: Index) -> None:
        """Record a transaction that enters the log with these stamps."""
        key = (command.by.session, command.by.number)
        published = tuple([read_stamp(stamp)[:4] for stamp in stamps])
        self._originals[key] = Committed(index, published)
        self._in_flight.append((index, key))
        self.pending_settles.settles(command.items, index)

    def applied(self, index: Index) -> None:
        self.pending_settles.applied(index)
        while self._in_flight and self._in_flight[0][0] <= index:
            del self._originals[self._in_flight.popleft()[1]]

    def _check_session(self, by: By) -> Verdict | None:
        """None when this number may be executed now."""
        session = self._state.sessions.get(by.session)
        known: object = self._originals.get((by.session, by.number))
        if known is None:
            if session is None:
                return unknown_session(by.session)
            if by.attachment != session.attachment:
                return taken_over(session, by.attachment)
            known = out_of_window(session, by) or session.answer(by.number, COMMIT)
        if isinstance(known, Committed):
            return DuplicateOf(known.index, known)
        assert known is None or isinstance(known, RaftqError), "a commit has no other replies"
        return known

    def _check_items(self, items: Sequence[Item]) -> Verdict | None:
        """None if every item is held, and still will be when the transaction is applied."""
        # After a move, two partitions of a group may have deliveries with the same id.
        held: dict[_Delivery, list[Span]] = {}
        stale: list[tuple[int, int, int, int, int]] = []
        ends = Index(0)
        bounds: dict[_Delivery, tuple[int, int]] = {}
        for item in items:
            if (transit := self._state.transits.get(item[:2])) is not None:
                return transit.error()
            key, (start, stop) = item[:4], item[4:]
            low, high = bounds.get(key, (start, stop))
            bounds[key] = min(low, start), max(high, stop)
        for item in items:
            queue, partition, _, delivery, start, stop = item
            key = item[:4]
            found = find_held(self._state, (*key, *((0, 0) if key in held else bounds[key])))
            if found is not None:
                ends = max(ends, self.pending_settles.last(item, found.flight))
                if key not in held:
                    held[key] = found.flight.held.copy()
            # Cut from the copy, so that a range named twice is stale the second time.
            taken = cut(held[key], start, stop) if found else []
            stale += [(queue, partition, delivery, *part) for part in not_taken(taken, start, stop)]
        if stale:
            return _aborted(stale)
        return Later(ends) if ends else None


def _aborted(stale: list[tuple[int, int, int, int, int]]) -> TransactionAborted:
    shown = ", ".join(
        f"{start} to {stop - 1} of queue {queue}, partition {partition}"
        for queue, partition, _, start, stop in stale[:STALE_SHOWN]
    )
    return TransactionAborted(
        f"messages are not held any more (offsets {shown}): their delivery expired or was settled. "
        "Nothing of the transaction was applied; receive again and retry",
        failed=tuple(stale),
    )
