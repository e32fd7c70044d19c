"""Admission: the leader validates proposals and assigns offsets before they enter the Raft log.

Admission is an overlay on the applied state. For each partition with proposals in flight it keeps a *tail*: the
next offset, what those proposals add to the limits, and each producer's batches. An entry leaves the overlay
when it is applied. An admitted publish gets a stamp, the command header with its partition and offsets. A verdict
of `Later` defers a proposal until an earlier entry is applied.

Rules:
1. Apply never rejects an admitted publish. A message counts against the limits until its ack is applied, so a
   queue never exceeds them, and at worst reports full slightly too long.
2. A duplicate of a batch in flight waits for the original, and fails if that does.
3. A command that changes state which admission reads but cannot predict (`_FENCES`) defers publishes to its
   partition until it is applied. Commands that only free space (acks, purges, ticks) defer nothing.
4. A full queue with `overflow` admits a batch only if enough can certainly be evicted at apply time. Delivered
   messages cannot be evicted, and each DELIVER in flight may take all that it requests. If this worst case does
   not fit, the publish waits until nothing is in flight, and is then checked exactly.
5. Everything waits behind a feature level activation, so a command is admitted and applied under the same rules,
   and behind the FENCE that starts a partition's move to another group, so nothing is admitted to a partition
   that has left by the time it is applied. It also waits behind a JUMP, which changes the offsets.
6. While the unapplied commands would take long to apply, all but cheap publishes wait (`admission_budgets`).
7. Publishes are refused while the per-message state is at its limit (`admission_budgets`).
8. A COMMIT's body has its conditions (`conditions`), which are checked unless it is a retry. A conflict may
   rest on publishes in flight, so its reply waits for them, without deferring other proposals.
9. With filters, only wanted messages count against limits, and matching is charged to the apply budget
   (`filter_admission`). A retry is recognized first, because its original may be older than a filter.
10. The stamp says whether apply is to discard returned dead letters for other subscriptions (`filtering`).
11. While a queue's SQS attributes ask for encryption, only copies may be plain text. Senders cache a queue's options,
    and would otherwise store secrets in the clear after the switch.
"""

from collections import deque
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Final

from raftq.base import levels
from raftq.base.batch import (
    HEADERS,
    KEEPS_AGE,
    KEYS,
    PUBLISH,
    STAMP_BYTES,
    Batch,
    Buffer,
    Header,
    column,
    columns_bytes,
    encode_stamp,
    read_header,
    read_stamp,
)
from raftq.base.batch.conditions import decode_conditions
from raftq.base.endings import REPEATED
from raftq.base.ids import Index, Micros, Offset, QueueId
from raftq.base.limits import (
    DELAY_US_MAX,
    MAX_BATCH_BYTES,
    MAX_FAILED_SPANS,
    MAX_INDEXED_KEYS,
    MAX_TIMED_SPANS,
    PRODUCER_WINDOW,
)
from raftq.base.queue_options import ENCRYPTION_MARK
from raftq.base.text.quantities import counted
from raftq.broker.queue import feature_level
from raftq.broker.queue.commands import move_commands
from raftq.broker.queue.commands.core import (
    ActivateLevel,
    Commit,
    Configure,
    Deliver,
    DeliverRequest,
    Drop,
    OpenProducer,
    Redrive,
    Subscribe,
    with_stamps,
)
from raftq.broker.queue.commands.dead_letter_commands import SetMissingTarget
from raftq.broker.queue.commands.decoding import check, decode
from raftq.broker.queue.commands.layout import DELIVER
from raftq.broker.queue.commands.lease_commands import TakeLeases
from raftq.broker.queue.commands.move_commands import Move
from raftq.broker.queue.commands.offset_commands import Redeliver
from raftq.broker.queue.commands.recovery_commands import JumpGroup
from raftq.broker.queue.commands.retention_commands import ForgetKeys
from raftq.broker.queue.commands.subscription_commands import Seek, SetFilter, Sweep
from raftq.broker.queue.config import REJECT
from raftq.broker.queue.consuming import overflow
from raftq.broker.queue.consuming.transactions import Transactions
from raftq.broker.queue.producing import filter_admission, filtering
from raftq.broker.queue.producing.admission_budgets import ApplyBudget, StateBudget, command_us, publish_us, takers_us
from raftq.broker.queue.producing.conditions import ConditionChecker
from raftq.broker.queue.producing.delivery_options import check_options
from raftq.broker.queue.producing.key_placement import misplaced_key
from raftq.broker.queue.producing.largest_backlog import cause_of_refusal
from raftq.broker.queue.producing.publish import check_batch, message_sizes
from raftq.broker.queue.replies import Published, no_partition
from raftq.broker.queue.state.group import QueueGroupState
from raftq.broker.queue.state.join_capacity import may_displace_backlog, room_is_reserved
from raftq.broker.queue.state.key_versions import KeyVersions
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.state.producers import SEQUENCE_MAX, AssignedBatch, not_a_retry, out_of_order, possibly_evicted
from raftq.broker.queue.state.subscription import Subscription
from raftq.broker.queue.state.transit import COPYING
from raftq.errors import Busy, Conflict, InvalidArgument, QueueFull, RaftqError
from raftq.log.machine import Admitted, DuplicateOf, Later, Verdict

_GAP_BYTES: Final = 8
_GAP_END: Final = STAMP_BYTES + _GAP_BYTES

_Key = tuple[int, int]
_FENCES = (Configure, Drop, Redeliver, Redrive, Subscribe, OpenProducer, Seek, SetFilter, SetMissingTarget, Sweep)
_NO_INDEX = Index(0)


def with_gap(stamp: bytes, batch: Header, gap: int) -> bytes:
    """Return the header that proposes `batch` after a gap. Raises: InvalidArgument.

    A mirror, which copies a queue to another cluster, needs this: its sequence numbers are its source's offsets, and
    a source with `keep_last` can lack every other offset.

    Rules:
    1. The batch is admitted only if its sequence minus the gap is the producer's next sequence. So it names the end
       of its predecessor, and cannot pass a batch that was lost in flight or refused.
    2. The gap is appended to the proposal's placeholder header (its stamp), which admission replaces. So it never
       enters the log. Apply takes a producer's next sequence from its last batch, so every release replays the entry
       alike.
    """
    if not batch.producer:
        raise InvalidArgument("a batch without a producer has no sequence; send it without a gap")
    if batch.sequence > SEQUENCE_MAX:
        raise InvalidArgument(f"a sequence is at most {SEQUENCE_MAX}, not {batch.sequence}")
    if gap > batch.sequence:
        raise InvalidArgument(f"the gap before sequence {batch.sequence} is at most that number, not {gap}")
    return stamp + gap.to_bytes(_GAP_BYTES, "little")


def declared_gap(header: bytes) -> int:
    """Return the gap in the header of a proposed publish; 0 if it has none."""
    return int.from_bytes(header[STAMP_BYTES:_GAP_END], "little")


def as_copy(header: bytes) -> bytes:
    """Return the header that proposes a copy (rule 11). A byte after the gap says so, which never enters the log."""
    return header.ljust(_GAP_END, b"\0") + b"\1"


def repeated_in(partition: Partition, batch: AssignedBatch, ids: memoryview) -> tuple[tuple[int, int], ...]:
    """Return `Published.repeated` for an applied batch. A duplicate whose id is forgotten names its own offset.

    The dedup index alone cannot: by the time of the retry it may have forgotten an id, or given it to a later message.
    """
    base = batch.base_offset
    end = base + batch.messages
    recorded = partition.annulled_for(REPEATED, base, end)
    dropped = {offset - base: offset for start, stop in recorded for offset in range(start, stop)}
    known = partition.dedup.repeated(ids, base)
    originals = {position: offset for position, offset in known if offset < base + position}
    return tuple(sorted((dropped | originals).items()))


class _PartitionTail:
    """The proposals in flight for one partition. Deleted when there are none."""

    __slots__ = ("fence", "in_flight", "message_bytes", "messages", "next_offset", "producers", "unwanted")

    def __init__(self, next_offset: int) -> None:
        self.next_offset = Offset(next_offset)
        self.messages = 0
        self.unwanted = 0
        """How many of `messages` match no filter. `message_bytes` leaves them out."""
        self.message_bytes = 0
        self.producers: dict[int, list[_ProposedPublish]] = {}
        """Each producer's batches in flight, ascending and all of one epoch."""
        self.in_flight = 0
        self.fence = _NO_INDEX
        """Publishes wait for this index; 0 is none."""


@dataclass(slots=True, eq=False)
class _ProposedFence:
    """An unapplied command that defers the publishes to its partition (rule 3)."""

    index: Index
    key: _Key
    tail: _PartitionTail


@dataclass(slots=True, eq=False)
class _ProposedPublish:
    """An unapplied publish, with what it has added to its partition's tail."""

    index: Index
    key: _Key
    tail: _PartitionTail
    batch: Header
    base_offset: Offset
    unwanted: int
    message_bytes: int

    def as_assigned(self) -> AssignedBatch:
        return AssignedBatch(self.batch.sequence, self.batch.count, self.base_offset, self.index, self.batch.checksum)


class QueueAdmission:
    """Implements `raftq.log.machine.Admission`; made by `QueueMachine.admission`."""

    __slots__ = (
        "_activation",
        "_budget",
        "_conditions",
        "_delivers",
        "_filter_steps",
        "_imported",
        "_in_flight",
        "_log_time",
        "_queue_names",
        "_state",
        "_state_budget",
        "_tails",
        "_transactions",
        "expiring",
    )

    def __init__(self, state: QueueGroupState, queue_names: filtering.QueueNames) -> None:
        self._state = state
        self._queue_names = queue_names
        self._tails: dict[_Key, _PartitionTail] = {}
        self._in_flight: deque[_ProposedFence | _ProposedPublish] = deque()
        self._delivers: deque[tuple[Index, bytes]] = deque()
        """The DELIVER and LEASE headers in flight. They are decoded only by `_check_overflow`."""
        self._activation = _NO_INDEX
        """Index of a feature level activation, a JUMP or a move's FENCE in flight; 0 is none."""
        self._imported: dict[_Key, int] = {}
        """For each import, the offset after its last admitted batch."""
        self._budget = ApplyBudget()
        self._filter_steps = 0
        """The cost of the filters and markers of the proposal being admitted, in steps of about a microsecond."""
        self._state_budget = StateBudget(state)
        self._log_time = Micros(0)
        self._conditions = ConditionChecker(state)
        self._transactions = Transactions(state)
        self.expiring: dict[QueueId, Index] = {}
        """The queues with a publish in flight whose messages may have expired already, each with its last index."""

    def admit(
        self, header: bytes, body: Buffer, index: Index, log_time: Micros, rest: Sequence[tuple[bytes, Buffer]] = ()
    ) -> Verdict:
        """Admit, defer or reject one proposal.

        A publish is validated from its body. Of its header, only the kind, a gap and `as_copy` are read.
        Its `rest` can be the CLAIM of its producer, which enters the log only with the batch.
        """
        if self._activation:
            return Later(self._activation)
        self._log_time = log_time
        self._filter_steps = 0
        try:
            if header and header[0] == PUBLISH:
                gap = declared_gap(header) if len(header) > STAMP_BYTES else 0
                verdict = self._admit_within_budget(body, index, gap, is_copy=len(header) > _GAP_END)
                if rest and isinstance(verdict, Admitted):
                    return verdict._replace(rest=tuple([claim for claim, _ in rest]))
                return verdict
            if (later := self._budget.wait()) is not None:
                return later
            command = check(header)
            feature_level.check_active(self._state, header[0])
            if isinstance(command, Commit):
                return self._admit_commit(command, header, body, rest, index)
            if isinstance(command, Move):
                return self._admit_move(command, header, rest, index)
        except RaftqError as refusal:
            return refusal
        if header[0] == DELIVER or isinstance(command, TakeLeases):
            self._delivers.append((index, header))
        elif isinstance(command, _FENCES):
            self._fence((command.queue, command.partition), index)
        elif isinstance(command, ForgetKeys):
            self._conditions.note_forgetting(command, index)
        elif isinstance(command, (ActivateLevel, JumpGroup)):
            self._activation = index
        self._transactions.pending_settles.note(header, index, log_time)
        self._budget.charge(command_us(self._state, header, command), index)
        return Admitted(header)

    def admit_deliver(self, header: bytes, takers: Sequence[DeliverRequest], index: Index) -> bool:
        """Admit a DELIVER that the leader has just encoded from these receive requests; False means try later."""
        if self._activation or self._budget.wait() is not None:
            return False
        self._delivers.append((index, header))
        self._budget.charge(takers_us(self._state, takers), index)
        return True

    def publishing(self) -> dict[QueueId, int]:
        """The number of messages that are admitted and not yet applied, by queue."""
        found: dict[QueueId, int] = {}
        for (number, _), tail in self._tails.items():
            queue = QueueId(number)
            found[queue] = found.get(queue, 0) + tail.messages
        return found

    def applied(self, index: Index) -> None:
        if self._activation <= index:
            self._activation = _NO_INDEX
        while self._delivers and self._delivers[0][0] <= index:
            self._delivers.popleft()
        if self.expiring:
            self.expiring = {each: at for each, at in self.expiring.items() if at > index}
        queue = self._in_flight
        while queue and queue[0].index <= index:
            self._forget(queue.popleft())
        self._transactions.applied(index)
        self._conditions.applied(index)
        self._budget.applied(index)

    def _forget(self, command: _ProposedFence | _ProposedPublish) -> None:
        """Remove an applied or rolled-back command from the overlay."""
        tail = command.tail
        tail.in_flight -= 1
        if not tail.in_flight:
            del self._tails[command.key]
        # Even a deleted tail must drop the publish, which refers to it. The cycle would wait for the collector.
        if isinstance(command, _ProposedPublish):
            tail.messages -= command.batch.count
            tail.unwanted -= command.unwanted
            tail.message_bytes -= command.message_bytes
            if producer := command.batch.producer:
                tail.producers[producer].remove(command)
                if not tail.producers[producer]:
                    del tail.producers[producer]
        elif tail.fence == command.index:
            tail.fence = _NO_INDEX

    def _admit_commit(
        self,
        command: Commit,
        header: bytes,
        conditions: Buffer,
        publishes: Sequence[tuple[bytes, Buffer]],
        index: Index,
    ) -> Verdict:
        """Admit a whole transaction, or roll back the publishes admitted so far."""
        verdict = self._transactions.validate(command, publishes)
        if verdict is None and conditions:
            verdict = self._conditions.check(decode_conditions(conditions), self._proposed_end)
            if isinstance(verdict, Conflict) and self._in_flight:
                # This replies once that entry is applied.
                return DuplicateOf(self._in_flight[-1].index, verdict)
        if verdict is not None:
            return verdict
        before = len(self._in_flight)
        stamps: list[bytes] = []
        batches = [(read_header(body), body) for _, body in publishes]
        for batch, body in batches:
            verdict = self._admit_publish(batch, body, index, acks=bool(command.items))
            if not isinstance(verdict, Admitted):
                while len(self._in_flight) > before:
                    taken = self._in_flight.pop()
                    assert isinstance(taken, _ProposedPublish)
                    taken.tail.next_offset = taken.base_offset
                    self._forget(taken)
                if isinstance(verdict, Later) and verdict.index > self._last_in_flight():
                    return QueueFull("a transaction publishes more than there is room for at once")
                return verdict
            stamps.append(verdict.header)
        self._transactions.take(command, stamps, index)
        micros = self._filter_steps
        for (batch, body), stamp in zip(batches, stamps, strict=True):
            self._conditions.note(batch, body, stamp, index)
            micros += publish_us(self._state, batch)
        self._budget.charge(micros + command_us(self._state, header, command), index)
        return Admitted(with_stamps(header, stamps), tuple(stamps), keeps_body=False)

    def _proposed_end(self, key: _Key) -> int | Later | None:
        if (tail := self._tails.get(key)) is None:
            return None
        return Later(tail.fence) if tail.fence else tail.next_offset

    def _admit_move(
        self, command: Move, header: bytes, batches: Sequence[tuple[bytes, Buffer]], index: Index
    ) -> Verdict:
        """Admit a step of a move. Storage indexes imported batches whatever apply does, so they must be in sequence."""
        key = (command.queue, command.partition)
        stamps = tuple([stamp for stamp, _ in batches])
        # The first part replaces what an earlier attempt has left.
        adds_state = command.action in {move_commands.STATE, move_commands.STAGE} and command.position
        if adds_state and (full := self._state_budget.refuse_import(key, index)):
            return full
        if command.action != move_commands.BATCHES:
            if command.action == move_commands.FENCE:
                self._activation = index
            self._imported.pop(key, None)
            self._fence(key, index)
            return Admitted(header, stamps)
        if (tail := self._tails.get(key)) is not None and tail.fence:
            return Later(tail.fence)
        transit = self._state.transits.get(key)  # The record of the partition's move.
        first, last = read_stamp(stamps[0]), read_stamp(stamps[-1])
        if (
            transit is None
            or (transit.move, transit.phase, transit.loaded_at) != (command.move, COPYING, 0)
            or transit.arrival != first.arrival
            or not command.position <= self._imported.get(key, transit.copied) <= first.base_offset
        ):
            return Busy(f"the batches do not continue the import into queue {command.queue}; retry")
        self._imported[key] = last.base_offset + last.count
        return Admitted(header, stamps)

    def _fence(self, key: _Key, index: Index) -> None:
        tail = self._tails.get(key)
        if tail is None:
            partition = self._state.partitions.get(key)
            tail = self._tails[key] = _PartitionTail(partition.next_offset if partition else 0)
        tail.fence = index
        tail.in_flight += 1
        self._in_flight.append(_ProposedFence(index, key, tail))

    def _admit_within_budget(self, body: Buffer, index: Index, gap: int, *, is_copy: bool) -> Verdict:
        batch = read_header(body)
        micros = publish_us(self._state, batch)
        if micros and (later := self._budget.wait()) is not None:
            return later
        verdict = self._admit_publish(batch, body, index, gap, is_copy=is_copy)
        if isinstance(verdict, Admitted):
            self._conditions.note(batch, body, verdict.header, index)
            micros += self._filter_steps
            if micros:
                self._budget.charge(micros, index)
        return verdict

    def _admit_publish(
        self, batch: Header, body: Buffer, index: Index, gap: int = 0, *, acks: bool = False, is_copy: bool = False
    ) -> Verdict:
        key = (batch.queue, batch.partition)
        tail = self._tails.get(key)
        if tail is not None and tail.fence:
            return Later(tail.fence)
        partition = self._state.partitions.get(key)
        if partition is None:
            transit = self._state.transits.get(key)
            return transit.error() if transit else no_partition(batch.queue, batch.partition)
        if partition.sealed:
            return Busy(f"queue {batch.queue} is being deleted; ask again when that is settled")
        config, size = partition.config, batch.body_bytes + batch.key_bytes
        # Most batches have nothing but bodies and keys.
        is_bare = not (batch.flags > KEYS or batch.delay or batch.ttl or batch.priority)
        if not is_bare or batch.body_bytes > config.max_message_bytes:
            refused = check_batch(batch, body, config)
            if refused is not None:
                # A retry gets its receipt, even if an option has changed since it was stored.
                earlier = batch.producer and self._check_producer(batch, body, partition, tail, gap)
                return earlier if isinstance(earlier, (DuplicateOf, Later)) else refused
            size = sum(message_sizes(batch, body, config)[1])
            is_past = batch.max_expire > DELAY_US_MAX and batch.min_expire <= self._log_time
            # With KEEPS_AGE, retention counts from an earlier time, as for a forwarded dead letter.
            if is_past or batch.ttl == KEEPS_AGE:
                self.expiring[batch.queue] = index
        if batch.producer:
            verdict = self._check_producer(batch, body, partition, tail, gap)
            if verdict is not None:
                return verdict
        if config.labels and not is_copy and (refusal := self._check_encrypted(batch, body, partition)):
            return refusal
        if partition.filters.matcher is not None:
            verdict = self._check_filtering(batch, body, partition)
            if verdict is not None:
                return verdict
        return self._admit_new(batch, body, partition, index, size, acks=acks)

    def _check_encrypted(self, batch: Header, body: Buffer, partition: Partition) -> RaftqError | None:
        """Refuse plain text (rule 11). The error is returned, so that a transaction is rolled back."""
        if not partition.config.wants_marked or not self._state.has(levels.ONLY_ENCRYPTED):
            return None
        try:
            bodies = Batch(body, batch).bodies()
        except RaftqError as unreadable:
            return unreadable
        if all(each.startswith(ENCRYPTION_MARK) for each in bodies):
            return None
        return InvalidArgument(
            f"the encryption of queue {batch.queue} has been switched on, so it takes no plain text; "
            "send again, with raftq 0.10.0 or later and the queue's key",
            reason="not_encrypted",
        )

    def _check_filtering(self, batch: Header, body: Buffer, partition: Partition) -> Verdict | None:
        """Add the batch to `_filter_steps`. An error is returned, so that a transaction is rolled back."""
        if (later := self._budget.wait()) is not None:
            return later
        spent = self._filter_steps
        try:
            self._filter_steps += filter_admission.checked_steps(partition, batch, body, spent=spent)
        except RaftqError as refusal:
            return refusal
        return None

    def _admit_new(
        self, batch: Header, body: Buffer, partition: Partition, index: Index, size: int, *, acks: bool
    ) -> Verdict:
        """Admit a valid batch that is no retry, if every limit allows it."""
        key = (batch.queue, batch.partition)
        tail = self._tails.get(key)
        count = batch.count
        has_size_limit = partition.config.max_messages or partition.config.max_bytes
        failed: Verdict | None = _too_many_spans(partition)
        if (failed or has_size_limit) and partition.filters.matcher is not None:
            count, size, wanted_by = filter_admission.wanted_part(partition, batch, body)
            failed = _too_many_spans(partition, wanted_by) if wanted_by else None
        if not failed and partition.versions is not None:  # The key index of `index_keys`.
            failed = misplaced_key(partition, column(body, batch, "key_hash") or ())
            failed = failed or self._check_key_limit(batch, body, partition.versions, index)
        if not failed and not self._state_budget.has_room(key, batch.count, index):
            failed = self._state_budget.refuse_send(partition, self._log_time, acks=acks)
        if not failed and has_size_limit and count:
            failed = self._check_size_limit(count, partition, tail, size)
        if failed:
            return failed
        marker_steps = 0
        if filtering.may_have_foreign(self._state, partition, batch, body):
            if (later := self._budget.wait()) is not None:
                return later
            name, most = self._queue_names(batch.queue), filtering.MAX_STEPS - self._filter_steps
            marker_steps = filtering.admitted_foreign_steps(partition, batch, body, queue_name=name, most=most)
        if tail is None:
            tail = self._tails[key] = _PartitionTail(partition.next_offset)
        unwanted = batch.count - count
        self._filter_steps += marker_steps
        return Admitted(self._take(batch, key, partition, tail, index, size, unwanted, has_markers=marker_steps > 0))

    def _check_size_limit(
        self, count: int, partition: Partition, tail: _PartitionTail | None, size: int
    ) -> Verdict | None:
        if _may_displace_new_subscription(count, partition, tail, size):
            return room_is_reserved(partition)
        full = _full(count, partition, tail, size)
        if full is None or partition.config.overflow == REJECT:
            return full
        return self._check_overflow(count, partition, tail, size)

    def stamp_plain(self, batch: Header, index: Index, body: Buffer = b"") -> bytes | None:
        """The fast path of `admit`, for an uncompressed batch without option columns: return its stamp.

        None means that the caller must use `admit`. That is always so without a producer, or with a size
        limit or `index_keys`. Only a batch with headers, a filter or encryption needs the `body`.
        """
        key = (batch.queue, batch.partition)
        partition = self._state.partitions.get(key)
        tail = self._tails.get(key)
        if partition is None or partition.sealed or (tail is not None and tail.fence):
            return None
        config = partition.config
        if config.max_messages or config.max_bytes or batch.body_bytes > config.max_message_bytes:
            return None
        if partition.versions is not None or batch.ttl == KEEPS_AGE:
            return None
        if (batch.priority or batch.delay) and check_options(batch, config) is not None:
            return None
        if not batch.producer or self._activation or _too_many_spans(partition):
            return None
        if not self._state_budget.has_room(key, batch.count, index):
            return None
        if self._check_producer(batch, b"", partition, tail) is not None:
            return None
        if config.labels and self._check_encrypted(batch, body, partition) is not None:
            return None
        if batch.flags & HEADERS and filtering.may_have_foreign(self._state, partition, batch, body):
            return None
        if partition.filters.matcher is not None:
            self._filter_steps = 0
            if self._check_filtering(batch, body, partition) is not None:
                return None
            self._budget.charge(self._filter_steps, index)
        if tail is None:
            tail = self._tails[key] = _PartitionTail(partition.next_offset)
        size = batch.payload_bytes - columns_bytes(batch.flags, batch.count)
        return self._take(batch, key, partition, tail, index, size)

    def _check_overflow(
        self, count: int, partition: Partition, tail: _PartitionTail | None, size: int
    ) -> QueueFull | Later | None:
        """Validate a batch that fits only by evicting older messages; None if it certainly will."""
        messages, message_bytes = 0, 0
        if tail is not None:
            messages += tail.messages - tail.unwanted
            message_bytes += tail.message_bytes
        for _, header in self._delivers:
            deliver = decode(header)
            if isinstance(deliver, TakeLeases):
                if deliver.queue == partition.queue:
                    messages += deliver.max_messages
                    message_bytes += MAX_BATCH_BYTES
                continue
            assert isinstance(deliver, Deliver), "only deliveries are noted"
            for taker in deliver.takers:
                if taker.queue == partition.queue:
                    messages += taker.max_messages
                    # The first message of a receive may be longer than it asked for.
                    message_bytes += max(taker.max_bytes, MAX_BATCH_BYTES)
        full = None
        for unevictable_messages, unevictable_bytes in overflow.unevictable_bounds(partition):
            taken = (messages + unevictable_messages, message_bytes + unevictable_bytes)
            full = _over(count, partition, *taken, size)
            if full is None:
                return None
        in_flight = self._last_in_flight()
        return Later(in_flight) if in_flight else full

    def _last_in_flight(self) -> Index:
        """The index of the last command in flight that may affect the free space; 0 is none."""
        last_deliver, _ = self._delivers[-1] if self._delivers else (_NO_INDEX, b"")
        return max(last_deliver, self._in_flight[-1].index if self._in_flight else _NO_INDEX)

    def _take(
        self,
        batch: Header,
        key: _Key,
        partition: Partition,
        tail: _PartitionTail,
        index: Index,
        size: int,
        unwanted: int = 0,
        *,
        has_markers: bool = False,
    ) -> bytes:
        """Add the batch to the overlay, and return its stamp."""
        base_offset, count = tail.next_offset, batch.count
        tail.next_offset = Offset(base_offset + count)
        tail.messages += count
        tail.unwanted += unwanted
        tail.message_bytes += size
        tail.in_flight += 1
        proposed = _ProposedPublish(index, key, tail, batch, base_offset, unwanted, size)
        self._in_flight.append(proposed)
        if producer := batch.producer:
            tail.producers.setdefault(producer, []).append(proposed)
        return encode_stamp(
            batch.queue, batch.partition, base_offset, count, partition.arrival, has_markers=has_markers
        )

    def _check_key_limit(self, batch: Header, body: Buffer, versions: KeyVersions, index: Index) -> Verdict | None:
        """Enforce the limit on indexed keys. Any message in flight may add one, so near the limit new keys wait."""
        tail = self._tails.get((batch.queue, batch.partition))
        room, in_flight = MAX_INDEXED_KEYS - len(versions), tail.messages if tail else 0
        if in_flight + batch.count <= room:
            return None
        key_hashes = column(body, batch, "key_hash") or ()
        new_keys = versions.new_keys(key_hashes)
        new = len(new_keys)
        if not new or in_flight + new <= room:
            return None
        if new <= room and self._in_flight[0].index < index:
            return Later(self._in_flight[0].index)
        # A producer sends the other messages again. A transaction, which has no producer, fails whole.
        excess = set(new_keys[max(room, 0) :]) if batch.producer else set()
        return InvalidArgument(
            f"queue {batch.queue}, partition {batch.partition} has {len(versions)} keys, and {new} "
            f"more would exceed the limit of {MAX_INDEXED_KEYS} with index_keys; send new keys to "
            "another queue, with more partitions, or set forget_keys and delete keys",
            failed=tuple(at for at, key_hash in enumerate(key_hashes) if key_hash in excess),
        )

    def _check_unknown_producer(self, batch: Header, partition: Partition) -> RaftqError | None:
        """Return the error for a batch of an unknown producer; None if it is the first of a new unnamed one."""
        # It could be a retry by a producer that was evicted from the full table.
        if batch.max_time <= partition.evicted.max_time(self._log_time):
            return possibly_evicted(batch)
        return out_of_order(batch, None, 0)

    def _check_producer(
        self, batch: Header, body: Buffer, partition: Partition, tail: _PartitionTail | None, gap: int = 0
    ) -> Verdict | None:
        """Return None if the batch is its producer's next, after the `gap` that it declares.

        Otherwise return the original's reply if it is a retry, or an error.
        """
        number, sequence = batch.producer, batch.sequence
        known = partition.producers.get(number)
        in_flight = tail.producers.get(number) if tail else None
        if in_flight is not None:
            last = in_flight[-1].batch
            next_sequence, epoch = last.sequence + last.count, last.epoch
        elif known is not None:
            next_sequence, epoch = known.next_sequence, known.epoch
        else:
            return self._check_unknown_producer(batch, partition)
        if next_sequence + gap == sequence and epoch == batch.epoch:
            if in_flight is not None and len(in_flight) >= PRODUCER_WINDOW:
                return _window_full(batch)
            return None
        original = None
        for proposed in in_flight or ():
            if proposed.batch.sequence == sequence:
                original = proposed.as_assigned()
        is_in_flight = original is not None
        if original is None and known is not None:
            original = known.find(sequence)
        if original is None or not original.is_repeated_by(batch):
            return out_of_order(batch, epoch, next_sequence) or not_a_retry(batch, original)
        reply = Published(original.base_offset, original.messages, duplicate=True)
        ids = column(body, batch, "dedup_hash")
        if ids is not None:
            if is_in_flight:
                return Later(original.index)  # Only applying it decides which messages are duplicates.
            reply = reply._replace(repeated=repeated_in(partition, original, ids))
        return DuplicateOf(original.index, reply)


def foreseen_refusal(partition: Partition, *, count: int, size: int) -> QueueFull | None:
    """The error for a new batch that does not fit the applied state, whatever is in flight."""
    if partition.filters.matcher is not None:
        return None  # Only the headers tell which messages count.
    refusal = _too_many_spans(partition)
    if refusal is not None:
        return refusal
    if partition.config.overflow == REJECT:
        return _over(count, partition, partition.backlog.messages, partition.backlog.message_bytes, size)
    if not partition.has_room(count, size):
        for unevictable_messages, unevictable_bytes in overflow.unevictable_bounds(partition):
            refusal = _over(count, partition, unevictable_messages, unevictable_bytes, size)
            if refusal is None:
                break
    return refusal


def _window_full(batch: Header) -> Busy:
    return Busy(
        f"producer {batch.producer} has {PRODUCER_WINDOW} batches in flight on queue {batch.queue}, "
        f"partition {batch.partition}: the most that can be deduplicated; wait for responses"
    )


def _too_many_spans(partition: Partition, wanted_by: Iterable[Subscription] = ()) -> QueueFull | None:
    """Return the error if the partition has too many separate ranges of timed or failed messages.

    Publishes are refused, and never a nack: a worker could do nothing with that error. `wanted_by` are the
    subscriptions that would get messages; by default, all.
    """
    backlog = partition.sizes.end_offset - partition.bounds.needed_from
    if backlog < MAX_FAILED_SPANS and backlog < MAX_TIMED_SPANS:
        return None
    if partition.timed_spans >= MAX_TIMED_SPANS:
        return QueueFull(
            f"queue {partition.queue}, partition {partition.number} has reached the limit of "
            f"{MAX_TIMED_SPANS} messages with their own due time, expiry or timestamp; consume or "
            "purge some, or add partitions"
        )
    for each in wanted_by or partition.subscriptions.values():
        if each.failed_spans >= MAX_FAILED_SPANS:
            return QueueFull(
                f"queue {partition.queue}, partition {partition.number} has reached the limit of "
                f"{MAX_FAILED_SPANS} failed messages: subscription {each.name!r} has "
                f"{each.dead.messages} dead letters and {each.delayed.messages} messages awaiting a "
                "retry; redrive or purge the dead letters, or wait for the retries"
            )
    return None


def _full(count: int, partition: Partition, tail: _PartitionTail | None, size: int) -> QueueFull | None:
    messages, message_bytes = partition.backlog.messages, partition.backlog.message_bytes
    if tail is not None:
        messages += tail.messages - tail.unwanted
        message_bytes += tail.message_bytes
    return _over(count, partition, messages, message_bytes, size)


def _may_displace_new_subscription(count: int, partition: Partition, tail: _PartitionTail | None, size: int) -> bool:
    if tail is not None:
        count += tail.messages - tail.unwanted
        size += tail.message_bytes
    return may_displace_backlog(partition, count, size)


def _over(count: int, partition: Partition, messages: int, message_bytes: int, size: int) -> QueueFull | None:
    """The error if `count` messages of `size` bytes do not fit on top of `messages` and `message_bytes`."""
    config = partition.config
    messages_max = config.messages_share(partition.number)
    bytes_max = config.bytes_share(partition.number)
    if messages_max and messages + count > messages_max:
        held = f"{messages} of {messages_max} messages"
        cause = cause_of_refusal(partition, in_bytes=False)
    elif bytes_max and message_bytes + size > bytes_max:
        held = f"{message_bytes} of {bytes_max} bytes"
        cause = cause_of_refusal(partition, in_bytes=True)
    else:
        return None
    return QueueFull(
        f"queue {partition.queue}, partition {partition.number} holds {held}, and has no room for "
        f"{counted(count, 'more message')} of {counted(size, 'byte')}{cause}; consume, or raise the limit"
    )
