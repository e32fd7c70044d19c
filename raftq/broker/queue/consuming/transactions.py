"""Transactions: acks and publishes that take effect atomically.

A transaction's publishes follow its COMMIT in the log and already have their offsets, so apply cannot reject
it. The leader's admission therefore validates it exactly, against the applied state and its record of the unapplied
commands that may end deliveries (`PendingSettles`).

Rules:
1. One stale ack, of a message that has left its delivery, aborts the transaction, and the error names it. A stale
   ack stays stale. If a command in flight may make one stale, the transaction waits for that command.
2. A duplicate number gets the original's reply, even while the original is in flight. An unknown session is
   rejected. If the session ends between admission and apply, the transaction is applied but no reply is stored.
3. The session deduplicates retries, so the batches have no producer and no dedup ids.
4. The publishes are validated like any others. The transaction's own acks free no space for them.
"""

from collections import deque
from collections.abc import Iterable, Sequence
from typing import Final

from raftq.base.batch import DEDUP, PUBLISH, Buffer, Stamp, read_header, read_stamp
from raftq.base.ids import Index, Micros
from raftq.broker.queue.commands import CommandSender, layout
from raftq.broker.queue.commands.core import (
    DELIVERY_OF,
    Ack,
    Commit,
    DeliveryItem,
    DeliveryKey,
    Drop,
    Nack,
    Release,
    Tick,
    Unsubscribe,
)
from raftq.broker.queue.commands.decoding import decode
from raftq.broker.queue.commands.layout import COMMIT, OFFSET_MAX
from raftq.broker.queue.commands.lease_commands import SettleLeases
from raftq.broker.queue.consuming.delivery_lookup import Stale, find_delivery, stale_parts
from raftq.broker.queue.consuming.leases import items_of
from raftq.broker.queue.consuming.settle import ack
from raftq.broker.queue.effects import Effect, Result
from raftq.broker.queue.replies import Committed, Settled
from raftq.broker.queue.state.deliveries import InFlight
from raftq.broker.queue.state.group import QueueGroupState
from raftq.broker.queue.state.sessions import out_of_window, taken_over, unknown_session
from raftq.broker.queue.structures.ranges import RangeSet
from raftq.broker.queue.structures.spans import MessageSpan, cut
from raftq.errors import InvalidArgument, ProtocolError, RaftqError, TransactionAborted
from raftq.log.machine import Applied, DuplicateOf, Later, Meta, Verdict

ENDING: Final = frozenset(
    (
        layout.TICK,
        layout.DROP,
        layout.UNSUBSCRIBE,
        layout.EXPIRE_SUBSCRIPTION,
        layout.RELEASE,  # A session has disconnected.
        layout.ACK,
        layout.NACK,
        layout.SETTLE_LEASES,
    )
)
"""The commands that can end a delivery. COMMIT can too, but reports its ranges through `settles`."""

_Key = tuple[int, ...]
"""A command's kind, followed by the ids of what it may end."""
_NOTHING: Final = Index(0)

STALE_SHOWN = 3
"""The most stale ranges that the text of an error names."""


class PendingSettles:
    """The pending commands of one group, on its leader.

    Only commands end a delivery, in whole or in part. If no unapplied one can end a range, it is still unacknowledged
    when the transaction is applied, so the applied state decides. Otherwise the transaction waits for that command.

    Rules:
    1. Conflicts are tracked by range, so a transaction does not wait for unrelated commands, and many transactions
       in flight may settle different messages of one delivery.
    2. Most groups have no transactions, so commands are only queued here, and decoded on demand.
    3. Add every new command that can end a delivery to `ENDING` and `_read`. Otherwise a transaction
       could be admitted with an ack that is stale when it is applied.
    """

    __slots__ = ("_last", "_noted", "_ranges", "_read_keys", "_ticked_at")

    def __init__(self) -> None:
        self._noted: deque[tuple[Index, Micros, bytes]] = deque()
        """Commands in flight that are not yet decoded."""
        self._last: dict[_Key, Index] = {}
        """By key, the index of the last decoded command in flight."""
        self._read_keys: deque[tuple[Index, _Key]] = deque()
        """Each change of `_last`, oldest first, so that `applied` need not search."""
        self._ranges: dict[_Key, RangeSet] = {}
        """By the key (ACK, delivery), the offsets that commands in flight may settle."""
        self._ticked_at = Micros(0)
        """The log time of the last decoded TICK, which expires no delivery with a later deadline."""

    def note(self, header: bytes, index: Index, log_time: Micros) -> None:
        """Record a command that enters the log."""
        if header[0] in ENDING:
            self._noted.append((index, log_time, header))

    def settles(self, items: Sequence[DeliveryItem], index: Index) -> None:
        """Record that the entry at `index` settles these ranges."""
        for item in items:
            key = (layout.ACK, item.delivery)
            ranges = self._ranges.setdefault(key, RangeSet())
            ranges.include(item.start, item.stop)
            self._found(key, index)

    def applied(self, index: Index) -> None:
        """Forget the commands up to `index`, whose results the state now shows."""
        while self._noted:
            noted_at, _, _ = self._noted[0]
            if noted_at > index:
                break
            self._noted.popleft()
        while self._read_keys:
            found_at, key = self._read_keys[0]
            if found_at > index:
                break
            self._read_keys.popleft()
            if self._last[key] == found_at:  # Otherwise a later command has the same key.
                del self._last[key]
                self._ranges.pop(key, None)

    def last(self, item: DeliveryItem, flight: InFlight) -> Index:
        """The index of the last entry in flight that may end the item's range; 0 is none."""
        self._read()
        queue, partition, _, delivery, start, stop = item
        keys: list[_Key] = [(layout.RELEASE, flight.session), (layout.DROP, queue, partition)]
        # A delivery without a session is a lease, as HTTP and SQS clients get.
        if flight.deadline <= self._ticked_at or not flight.session:
            keys.append((layout.TICK,))
        if not flight.session:
            # In an SQS queue, retention and the receipt handles of earlier leases also end a lease.
            keys.append((layout.SETTLE_LEASES, queue))
        ranges = self._ranges.get((layout.ACK, delivery))
        if ranges is not None and any(ranges.covered(start, stop)):
            keys.append((layout.ACK, delivery))
        return max([self._last.get(key, _NOTHING) for key in keys])

    def _found(self, key: _Key, index: Index) -> None:
        if self._last.get(key) != index:
            self._last[key] = index
            self._read_keys.append((index, key))

    def _read(self) -> None:
        """Decode the noted commands, and record what each may end."""
        while self._noted:
            index, log_time, header = self._noted.popleft()
            try:
                command = decode(header)
            except RaftqError:
                continue  # Apply rejects it too.
            if isinstance(command, Ack):
                self.settles(command.items, index)
            elif isinstance(command, Nack):
                # With per-key ordering, a nack also requeues later messages of its delivery.
                self.settles([item._replace(stop=OFFSET_MAX) for item in command.items], index)
            elif isinstance(command, SettleLeases):
                self.settles(items_of(command), index)
                self._found((layout.SETTLE_LEASES, command.queue), index)
            elif isinstance(command, Tick):
                self._ticked_at = log_time
                self._found((layout.TICK,), index)
            elif isinstance(command, Release):
                self._found((layout.RELEASE, command.session), index)
            else:
                assert isinstance(command, (Drop, Unsubscribe)), "an ending command is not read"
                self._found((layout.DROP, command.queue, command.partition), index)


def committed(index: Index, stamps: Iterable[Stamp]) -> Committed:
    """The reply to the transaction at `index`, which admission has made certain."""
    # A stamp is the header that gives one publish its partition and offsets.
    published = [(each.queue, each.partition, each.base_offset, each.count) for each in stamps]
    return Committed(index, tuple(published))


def commit(state: QueueGroupState, meta: Meta, command: Commit) -> Result[Committed]:
    """Apply an admitted COMMIT. Its publishes follow as separate commands."""
    by = command.by  # The sending session, and the command's number in it.
    effects: tuple[Effect, ...] = ()
    if command.items:
        settled = ack(state, meta, Ack(by, command.items))
        assert settled.reply == Settled(()), f"{settled.reply} in a transaction that was admitted"
        effects = settled.effects
    reply = committed(meta.index, command.stamps)
    session = state.sessions.get(by.session)
    if session is not None:
        state.touch(session)
        session.used = meta.log_time
        session.want(by.wanted)  # Drops the stored replies that the client has received.
        if by.number >= session.wanted:
            session.replies[by.number] = (COMMIT, reply)
    return Applied(reply, effects)


class Transactions:
    """Admission of a transaction's session and acks. `QueueAdmission` validates its publishes."""

    __slots__ = ("_in_flight", "_originals", "_state", "pending_settles")

    def __init__(self, state: QueueGroupState) -> None:
        self._state = state
        self.pending_settles = PendingSettles()
        self._originals: dict[tuple[int, int], Committed] = {}
        """The replies of transactions in flight, by session and number."""
        self._in_flight: deque[tuple[int, int]] = deque()
        """The keys of `_originals`, in log order."""

    def validate(self, command: Commit, rest: Sequence[tuple[bytes, Buffer]]) -> Verdict | None:
        """Return None if the COMMIT may enter the log, or else the verdict. `rest` are its publishes.

        Raises: RaftqError for a malformed batch.
        """
        if len(rest) != len(command.stamps):
            return ProtocolError(f"a commit has {len(rest)} of {len(command.stamps)} publishes")
        for header, body in rest:
            batch = read_header(body)
            if header[0] != PUBLISH or batch.producer or batch.flags & DEDUP:
                return InvalidArgument(
                    "a transaction is deduplicated as a whole, so publish its messages without producer and dedup_id"
                )
        return self._check_session(command.by) or self._check_items(command.items)

    def take(self, command: Commit, stamps: list[bytes], index: Index) -> None:
        """Record a transaction that enters the log. `stamps` are its publishes' headers, with their offsets."""
        key = (command.by.session, command.by.number)
        self._originals[key] = committed(index, map(read_stamp, stamps))
        self._in_flight.append(key)
        self.pending_settles.settles(command.items, index)

    def applied(self, index: Index) -> None:
        """Forget the transactions up to `index`. Their sessions now have their replies."""
        self.pending_settles.applied(index)
        while self._in_flight and self._originals[self._in_flight[0]].index <= index:
            del self._originals[self._in_flight.popleft()]

    def _check_session(self, by: CommandSender) -> Verdict | None:
        """Return None if the command's number may be executed now, or else its original's reply or an error."""
        session = self._state.sessions.get(by.session)
        known: object = self._originals.get((by.session, by.number))
        if known is None:
            if session is None:
                return unknown_session(by.session)
            if by.attachment != session.attachment:  # The session has a newer connection.
                return taken_over(session, by.attachment)
            known = out_of_window(session, by) or session.answer(by.number, COMMIT)
        if isinstance(known, Committed):
            return DuplicateOf(known.index, known)
        assert known is None or isinstance(known, RaftqError), "a commit has no other replies"
        return known

    def _check_items(self, items: Sequence[DeliveryItem]) -> Verdict | None:
        """Return None if every acked range is in flight, and still will be when the transaction is applied."""
        bounds: dict[DeliveryKey, tuple[int, int]] = {}
        for item in items:
            # Set if the partition is moving, or has left.
            transit = self._state.transits.get((item.queue, item.partition))
            if transit is not None:
                return transit.error()
            key = DELIVERY_OF(item)
            low, high = bounds.get(key, (item.start, item.stop))
            bounds[key] = min(low, item.start), max(high, item.stop)
        # Each delivery, and a copy of its ranges to cut from, so that a range named twice is stale.
        found: dict[DeliveryKey, tuple[InFlight, list[MessageSpan]]] = {}
        for key, (low, high) in bounds.items():
            held = find_delivery(self._state, (*key, low, high))
            if held is not None:
                found[key] = held.flight, held.flight.held.copy()
        stale: list[Stale] = []
        wait_for = Index(0)
        for item in items:
            flight, spans = found.get(DELIVERY_OF(item), (None, []))
            if flight is not None:
                wait_for = max(wait_for, self.pending_settles.last(item, flight))
            stale += stale_parts(item, cut(spans, item.start, item.stop))
        if stale:
            return _aborted(stale)
        # `Later` defers it until that entry is applied.
        return Later(wait_for) if wait_for else None


def _aborted(stale: list[Stale]) -> TransactionAborted:
    shown = ", ".join(
        f"{start} to {stop - 1} of queue {queue}, partition {partition}"
        for queue, partition, _, start, stop in stale[:STALE_SHOWN]
    )
    return TransactionAborted(
        f"messages are not held any more (offsets {shown}): their delivery expired or was settled. "
        "Nothing of the transaction was applied; receive again and retry",
        failed=tuple(stale),
    )
