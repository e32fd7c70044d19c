"""The queue machine: one group's log in, its replicated state out.

This file joins the parts: which command is applied where, how commands of a session are made safe to
repeat, and the contract of `raftq.machine`. The rules stand in the package's docstring.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, Final
from weakref import ref

from xxhash import xxh3_128

from raftq.batch import PUBLISH, Buffer
from raftq.errors import RaftqError
from raftq.ids import Index, Micros, Offset, Partition, QueueId, SessionId
from raftq.machine import Applied, Bound, Commands, Kept, Lead, Meta
from raftq.queue import (
    administration,
    commands,
    feature_level,
    leases,
    passing_time,
    queries,
    retention,
    session_commands,
    settle,
    transactions,
)
from raftq.queue import snapshot as encoding
from raftq.queue.admit import QueueAdmission
from raftq.queue.commands import layout
from raftq.queue.commands.lead import encode_set_lead
from raftq.queue.commands.leases import SettleLeases, TakeLeases
from raftq.queue.commands.reader import decode
from raftq.queue.commands.retention import encode_expire, encode_release_history
from raftq.queue.config import REJECT
from raftq.queue.dead_letters import DeadLetter
from raftq.queue.deliver import begin, deliver
from raftq.queue.incremental_snapshot import IncrementalSnapshot
from raftq.queue.journal import Change
from raftq.queue.owners import Owners, claim, open_as
from raftq.queue.partition import Partition as PartitionState
from raftq.queue.publish import publish, publish_plain
from raftq.queue.queries import Outgoing, PartitionStats, Standing
from raftq.queue.sessions import Session
from raftq.queue.state import Item, State
from raftq.queue.unsettled import undelivered, unsettled

_Handler = Callable[[State, Meta, Any], Applied]

_PLAIN: Final[dict[int, _Handler]] = {
    layout.TICK: passing_time.tick,
    layout.SET_LEAD: passing_time.set_lead,
    layout.CONFIGURE: administration.configure,
    layout.ADD_PARTITION: administration.configure,
    layout.RESTART_PARTITION: administration.restart_partition,
    layout.DROP: administration.drop,
    layout.OPEN_SESSION: session_commands.open_session,
    layout.ATTACH: session_commands.attach,
    layout.RELEASE: session_commands.release,
    layout.OPEN_PRODUCER: administration.open_producer,
    layout.OPEN_PRODUCER_AT: administration.open_producer,
    layout.OPEN_AS: open_as,
    layout.DELIVER: deliver,
    layout.LEASE: leases.take,
    layout.SETTLE_LEASES: leases.settle,
    layout.EXPIRE: retention.expire,
    layout.COMMIT: transactions.commit,
    layout.FORWARD: administration.forward,
    layout.CLAIM: claim,
    layout.SET_HOLD: retention.set_hold,
    layout.ACTIVATE_LEVEL: feature_level.activate,
    layout.RELEASE_HISTORY: retention.release_history,
}
"""Commands that are safe to repeat by themselves; DELIVER, which has a session per taker; and COMMIT,
whose repetitions the admission answers."""

_NUMBERED: Final[dict[int, _Handler]] = {
    layout.SUBSCRIBE: administration.subscribe,
    layout.UNSUBSCRIBE: administration.unsubscribe,
    layout.ACK: settle.ack,
    layout.NACK: settle.nack,
    layout.EXTEND: settle.extend,
    layout.START: settle.mark_started,
    layout.PURGE: administration.purge,
    layout.REDRIVE: administration.redrive,
    layout.PURGE_DEAD: administration.purge_dead,
    layout.CANCEL: administration.cancel,
    layout.SET_CURSOR: administration.set_cursor,
}
"""Commands of a session: applied once, then answered from what the session remembers."""

_WITHOUT_SESSION: Final = frozenset(
    (
        layout.SUBSCRIBE,
        layout.UNSUBSCRIBE,
        layout.PURGE,
        layout.REDRIVE,
        layout.PURGE_DEAD,
        layout.CANCEL,
        layout.SET_CURSOR,
    )
)
"""An operator may send these without a session: to repeat one is what the operator then means."""


class QueueMachine:
    """One group's partitions, sessions and producers. Implements `raftq.machine.Machine`, `Retaining`."""

    __slots__ = ("_state",)

    def __init__(self) -> None:
        self._state = State()

    def apply(self, meta: Meta, header: bytes, body: Buffer) -> Applied:
        kind = header[0] if header else 0
        try:
            if kind == PUBLISH:
                return publish(self._state, meta, header, body)
            command = decode(header)
            feature_level.check_active(self._state, kind)
        except RaftqError as refusal:
            return Applied(refusal)
        self._state.apply_cost += len(header) // layout.ITEM_STRUCT.size
        handler = _PLAIN.get(kind)
        if handler is not None:
            return handler(self._state, meta, command)
        return self._apply_numbered(meta, kind, command)

    def apply_all(self, meta: Meta, commands: Commands) -> tuple[list[object], list[object]]:
        """Most entries are publishes of many, who wait for their answers: those are applied together."""
        replies: list[object] = []
        effects: list[object] = []
        while len(replies) < len(commands):
            position = len(replies)
            header, body = commands[position]
            if header and header[0] == PUBLISH:
                published, available = publish_plain(self._state, meta, commands, position)
                if published:
                    replies += published
                    effects += available
                    continue
            applied = self.apply(meta._replace(position=position), header, body)
            replies.append(applied.reply)
            effects += applied.effects
        return replies, effects

    def _apply_numbered(self, meta: Meta, kind: int, command: Any) -> Applied:
        by = command.by
        handler = _NUMBERED[kind]
        if by.session == commands.NO_SESSION and kind in _WITHOUT_SESSION:
            return handler(self._state, meta, command)
        session = begin(self._state, meta, kind, by)
        if not isinstance(session, Session):
            return Applied(session)
        applied = handler(self._state, meta, command)
        session.replies[by.number] = (kind, applied.reply)  # type: ignore[assignment]
        return applied

    def take_apply_cost(self) -> int:
        cost, self._state.apply_cost = self._state.apply_cost, 0
        return cost

    def snapshot_cost(self) -> int:
        return sum(map(encoding.cost, self._state.partitions.values()))

    def keep_journal(self) -> list[Change]:
        """Append what happens to messages from now on to the returned list; the caller empties it."""
        journal = self._state.journal = list[Change]()
        for partition in self._state.partitions.values():
            partition.journal = journal
        return journal

    def admission(self) -> QueueAdmission:
        return QueueAdmission(self._state)

    def next_deadline(self) -> Micros | None:
        first = self._state.deadlines.first()
        return None if first is None else Micros(first)

    def tick_command(self) -> bytes:
        return commands.encode_tick()

    @property
    def lead(self) -> Lead | None:
        is_active = self._state.level >= layout.REQUIRED_LEVEL[layout.SET_LEAD]
        return self._state.shared.lead if is_active else None

    def lead_command(self, lead: Lead) -> bytes:
        return encode_set_lead(lead)

    def leader_changed(self, meta: Meta, gap: Micros) -> None:
        passing_time.leader_changed(self._state, meta, gap)

    def snapshot(self) -> Iterator[bytes]:
        state = self._state
        items = state.items()
        drawing = IncrementalSnapshot[Item](
            items,
            encode=encoding.encode_item,
            head=encoding.head(state.level),
            tail=encoding.tail(len(items)),
        )
        state.drawings.append(ref(drawing, state.drawings.remove))
        return drawing

    def restore(self, slices: Iterator[bytes]) -> None:
        """Raises: Corrupted, UnsupportedVersion; then the machine is as it was."""
        self._state = encoding.decode(slices)

    def digest(self) -> bytes:
        """Only items that have changed since the last digest are encoded."""
        whole = xxh3_128()
        for item in self._state.items():
            if not item.digest:
                hasher = xxh3_128()
                for piece in encoding.encode_item(item):
                    hasher.update(piece)
                item.digest = hasher.digest()
            whole.update(item.digest)
        return whole.digest()

    @property
    def level(self) -> int:
        """The active feature level."""
        return self._state.level

    @property
    def owners(self) -> Owners:
        return Owners(self._state)

    @property
    def released(self) -> tuple[Index, bytes]:
        return self._state.shared.released

    def kept(self) -> tuple[Kept, ...]:
        return retention.kept(self._state)

    def settled(
        self, queue: QueueId, partition: Partition, start: Offset, stop: Offset
    ) -> list[tuple[int, int]]:
        return retention.settled(self._state, queue, partition, start, stop)

    def is_settled(self, queue: QueueId, partition: Partition, start: Offset, stop: Offset) -> bool:
        """Whether `settled` is all of it, apart from holds."""
        return retention.is_settled(self._state, queue, partition, start, stop)

    def release_command(self, through: Index, chain: bytes, bounds: tuple[Bound, ...]) -> bytes:
        """Right as long as nothing else of these partitions is released, or loses a subscription."""
        return encode_release_history(retention.summary(self._state, through, chain, bounds))

    def expire_command(self, bounds: tuple[Bound, ...]) -> bytes:
        return encode_expire(sorted(bounds))

    def describe(self, queue: QueueId, partition: Partition) -> PartitionStats | None:
        """None where the partition is not here."""
        return queries.describe(self._state, queue, partition)

    def standings(
        self, queue: QueueId, partition: Partition, start: Offset, stop: Offset
    ) -> dict[str, list[Standing]]:
        """How each message of [start, stop) stands, by subscription."""
        return queries.standings(self._state, queue, partition, start=start, stop=stop)

    def has_ready(self, queue: QueueId, subscription: str) -> bool:
        return queries.has_ready(self._state, queue, subscription)

    def deleted_with(self, queue: QueueId) -> Mapping[str, int]:
        """Unacknowledged messages that were deleted with subscriptions of the queue, by reason."""
        return self._state.shared.deleted.get(queue, {})

    def partitions_of(self, queue: QueueId) -> Sequence[PartitionState]:
        """The queue's partitions in this group, for reading only."""
        return self._state.queues.get(queue, ())

    @property
    def lease_key(self) -> bytes:
        """The key that signs lease handles; empty before the first lease."""
        return self._state.shared.lease_key

    def has_nothing_to_lease(self, command: TakeLeases) -> bool:
        return leases.would_be_empty(self._state, command)

    def lease_purge(self, queue: QueueId, subscription: str) -> SettleLeases:
        return leases.purge_command(self._state, queue, subscription)

    def has_queue(self, queue: QueueId) -> bool:
        """Whether any partition of the queue is here."""
        return queue in self._state.queues

    def without_subscription(self, queue: QueueId, subscription: str) -> tuple[Partition, ...]:
        """The partitions here that do not know the subscription."""
        return queries.without_subscription(self._state, queue, subscription)

    def ready_count(self, queue: QueueId, subscription: str) -> int:
        """About how many messages who asks now could take, in all partitions that are here."""
        return queries.ready_count(self._state, queue, subscription)

    def next_offset(self, queue: QueueId, partition: Partition) -> int | None:
        """The offset that the next message gets; None where the partition is not here."""
        found = self._state.partitions.get((queue, partition))
        return None if found is None else found.next_offset

    def unsettled(
        self, queue: QueueId, partition: Partition, start: int
    ) -> dict[str, object] | None:
        """The offsets from `start` on that a subscription needs; None if the partition is not here."""
        found = self._state.partitions.get((queue, partition))
        return None if found is None else unsettled(found, start, self._state.shared)

    def undelivered(
        self, queue: QueueId, partition: Partition, start: int
    ) -> dict[str, object] | None:
        """The offsets from `start` on that no consumer gets; None if the partition is not here."""
        found = self._state.partitions.get((queue, partition))
        return None if found is None else undelivered(found, start)

    def readable_from(self, queue: QueueId, partition: Partition) -> int:
        """What lies below is forgotten or released, though some of it may still be on a disk."""
        found = self._state.partitions.get((queue, partition))
        return 0 if found is None else max(found.floor, found.released)

    def knows_number(self, session: SessionId, number: int) -> bool:
        """Whether the session's command of this number has been applied: asking again repeats it."""
        found = self._state.sessions.get(session)
        return found is not None and number in found.replies

    def dead_letters(
        self,
        queue: QueueId,
        partition: Partition,
        subscription: str,
        *,
        after_offset: int = -1,
        limit: int = 100,
    ) -> list[DeadLetter]:
        """Looking at dead letters changes nothing."""
        return queries.dead_letters(
            self._state, queue, partition, subscription, after_offset=after_offset, limit=limit
        )

    def outgoing(
        self, queue: QueueId, partition: Partition, subscription: str, *, limit: int
    ) -> Outgoing | None:
        """What there is to forward of these dead letters, at most `limit` of them; None: nothing."""
        return queries.outgoing(self._state, queue, partition, subscription, limit=limit)

    def with_outgoing(self) -> tuple[tuple[QueueId, Partition, str], ...]:
        """(queue, partition, subscription) of all that have something to forward."""
        return tuple(queries.with_outgoing(self._state))

    def makes_room(self, queue: QueueId, partition: Partition) -> bool:
        """Whether a publish may drop older messages."""
        found = self._state.partitions.get((queue, partition))
        return found is not None and found.config.overflow != REJECT

    def is_emptying(self, queue: QueueId, partition: Partition) -> bool:
        """Whether it takes nothing any more, and dead letters have yet to leave it."""
        found = self._state.partitions.get((queue, partition))
        return (
            found is not None
            and found.sealed
            and any(each.dead.messages for each in found.subscriptions.values())
        )

    def cursors(self, queue: QueueId, partition: Partition) -> dict[str, int]:
        """How far readers say that they are, by their names."""
        found = self._state.partitions.get((queue, partition))
        return {} if found is None else dict(found.cursors)

    def partitions(self) -> tuple[tuple[QueueId, Partition, int], ...]:
        """(queue, partition, version of its configuration) of all that are here."""
        return tuple(
            (partition.queue, partition.number, partition.version)
            for partition in self._state.partitions.values()
        )

    def sessions(self) -> int:
        return len(self._state.sessions)

    def session_exists(self, session: SessionId) -> bool:
        return session in self._state.sessions

    def attachment(self, session: SessionId) -> int | None:
        """None where the session is not known (any more)."""
        found = self._state.sessions.get(session)
        return None if found is None else found.attachment

    def held_by(self, session: SessionId) -> tuple[int, ...]:
        """The deliveries that a session holds, ascending."""
        found = self._state.sessions.get(session)
        return () if found is None else tuple(found.held.numbers())
