"""The commands that decide what a group retains. Its leader proposes them without a session.

    RELEASE_HISTORY, RELEASE_PAST               truncate the Raft log
    EXPIRE, AGE_OUT, DISCARD_UNASKED            enforce the retention of a queue with retain="log"
    REMOVE_MESSAGES, FORGET_KEYS, SET_ERASURE   implement `keep_last`, `delete_key` and erasure
    NOTE_DELETED_KEY                            tells mirrors and log archives of a finished `delete_key`
    SET_HOLD                                    keeps messages until a mirror has copied them (a retention hold)
    CLEAN_UP                                    drops what deleted queues and idle partitions have left

In these stored names, "release" means truncation. RELEASE_PAST may also truncate past messages that are still needed,
which replicas copy to files first. No command contains a key, because deleting a key would otherwise store it again.
"""

from collections.abc import Iterable, Sequence
from itertools import islice, pairwise
from typing import NamedTuple

from raftq.base.endings import REMOVALS
from raftq.base.ids import Index, Offset, PartitionNumber, QueueId
from raftq.base.limits import FORMAT_VERSION, MAX_ACK_RANGES
from raftq.broker.queue.commands import layout
from raftq.broker.queue.commands.layout import (
    OFFSET_MAX,
    NameTable,
    check_end,
    exactly,
    packed,
    packed_names,
    packed_ranges,
    read_names,
    unpacked,
)
from raftq.broker.queue.config import check_subscription_name
from raftq.errors import InvalidArgument, ProtocolError
from raftq.log.machine import RetentionBound


class OutcomeCount(NamedTuple):
    """How many messages ended in the same way for one subscription."""

    subscription: str
    outcome: str
    """It is "settled", "settled_or_filtered" or the discard reason."""
    messages: int


class ReleasedRange(NamedTuple):
    """The offsets [before, offset) that a truncation takes from one partition, and their outcomes."""

    queue: QueueId
    partition: PartitionNumber
    before: Offset
    offset: Offset
    outcomes: tuple[OutcomeCount, ...]
    passed: Offset = Offset(0)
    arrival: int = 0
    audit_from: Offset = Offset(0)
    """Only RELEASE_PAST has these three (`TruncationBound`). Messages below `passed` leave the Raft log."""


class ReleaseHistory(NamedTuple):
    """Truncate the log: the entries up to `through` may be compacted. The command remains as their summary."""

    after: Index
    chain_after: bytes
    """The index and the log's hash chain at the previous truncation, so that a missing truncation is detected."""
    through: Index
    chain: bytes
    ranges: tuple[ReleasedRange, ...]
    """Ascending by queue and partition."""
    passes: bool = False
    """Whether it is a RELEASE_PAST."""


class Expire(NamedTuple):
    """Expire the messages below these offsets, in partitions with retain="log"."""

    bounds: tuple[RetentionBound, ...]
    """Ascending by queue and partition."""


class AgeOut(NamedTuple):
    """Expire the messages below these offsets for readers, and leave them to the subscriptions."""

    bounds: tuple[RetentionBound, ...]


class DiscardUnasked(NamedTuple):
    """Discard the messages below these offsets in "default", unless a receive has asked for it."""

    bounds: tuple[RetentionBound, ...]


def encode_release_history(command: ReleaseHistory) -> bytes:
    names = NameTable()
    rows, outcomes = [], []
    for queue, partition, before, offset, found, passed, arrival, _ in command.ranges:
        values = (queue, partition, before, offset, len(found))
        rows.append(
            packed(layout.PASSED_STRUCT, *values, passed, arrival)
            if command.passes
            else packed(layout.RELEASED_STRUCT, *values)
        )
        outcomes += [packed(layout.OUTCOME_STRUCT, names.number(row[0]), names.number(row[1]), row[2]) for row in found]
    head = packed(
        layout.RELEASE_HISTORY_STRUCT,
        layout.RELEASE_PAST if command.passes else layout.RELEASE_HISTORY,
        FORMAT_VERSION,
        len(names),
        len(rows),
        command.after,
        command.chain_after,
        command.through,
        command.chain,
    )
    starts = [each.audit_from for each in command.ranges]
    audited = [packed(layout.AUDIT_FROM_STRUCT, each) for each in starts] if any(starts) else []
    return b"".join((head, *rows, *outcomes, names.encoded(), *audited))


def encode_expire(bounds: Iterable[RetentionBound]) -> bytes:
    return _encode_bounds(layout.EXPIRE, bounds)


def encode_age_out(bounds: Iterable[RetentionBound]) -> bytes:
    return _encode_bounds(layout.AGE_OUT, bounds)


def encode_discard_unasked(bounds: Iterable[RetentionBound]) -> bytes:
    return _encode_bounds(layout.DISCARD_UNASKED, bounds)


def _encode_bounds(kind: int, bounds: Iterable[RetentionBound]) -> bytes:
    rows = [packed(layout.BOUND_STRUCT, *bound) for bound in bounds]
    return b"".join((packed(layout.EXPIRE_STRUCT, kind, FORMAT_VERSION, len(rows)), *rows))


def read_release_history(header: bytes) -> ReleaseHistory:
    head = layout.RELEASE_HISTORY_STRUCT
    kind, _, name_count, count, after, chain_after, through, chain = unpacked(head, header)
    passes = kind == layout.RELEASE_PAST
    row_struct = layout.PASSED_STRUCT if passes else layout.RELEASED_STRUCT
    outcomes_at = head.size + count * row_struct.size
    if outcomes_at > len(header):
        raise ProtocolError(f"a truncation claims {count} ranges in {len(header)} bytes")
    rows = list(row_struct.iter_unpack(header[head.size : outcomes_at]))
    end = outcomes_at + sum([row[4] for row in rows]) * layout.OUTCOME_STRUCT.size
    if end > len(header):
        raise ProtocolError(f"a truncation claims more outcomes than fit in {len(header)} bytes")
    names, after_names = read_names(header, end, name_count)
    audited = header[after_names:]
    if not passes or len(audited) != count * layout.AUDIT_FROM_STRUCT.size:
        check_end(header, after_names)
    for at, audit_from in enumerate(layout.AUDIT_FROM_STRUCT.iter_unpack(audited)):
        rows[at] += audit_from
    found = layout.OUTCOME_STRUCT.iter_unpack(header[outcomes_at:end])
    ranges = []
    for queue, partition, before, offset, outcome_count, *past in rows:
        numbered = list(islice(found, outcome_count))
        if any(subscription >= len(names) or name >= len(names) for subscription, name, _ in numbered):
            raise InvalidArgument("an outcome of a truncation has no name")
        outcomes = [OutcomeCount(names[row[0]], names[row[1]], row[2]) for row in numbered]
        where = (QueueId(queue), PartitionNumber(partition), Offset(before), Offset(offset))
        ranges.append(ReleasedRange(*where, tuple(outcomes), *past))
    _ascending([(row.queue, row.partition, row.offset) for row in ranges])
    return ReleaseHistory(Index(after), chain_after, Index(through), chain, tuple(ranges), passes)


def read_expire(header: bytes) -> Expire:
    return Expire(_read_bounds(header))


def read_age_out(header: bytes) -> AgeOut:
    return AgeOut(_read_bounds(header))


def read_discard_unasked(header: bytes) -> DiscardUnasked:
    return DiscardUnasked(_read_bounds(header))


def _read_bounds(header: bytes) -> tuple[RetentionBound, ...]:
    _, _, count = unpacked(layout.EXPIRE_STRUCT, header)
    if len(header) != layout.EXPIRE_STRUCT.size + count * layout.BOUND_STRUCT.size:
        raise ProtocolError(f"an expiry claims {count} bounds in {len(header)} bytes")
    rows = layout.BOUND_STRUCT.iter_unpack(header[layout.EXPIRE_STRUCT.size :])
    bounds = tuple(
        RetentionBound(QueueId(queue), PartitionNumber(partition), Offset(offset)) for queue, partition, offset in rows
    )
    _ascending(bounds)
    return bounds


def _ascending(bounds: Sequence[tuple[int, int, int]]) -> None:
    """Require a canonical order, so that equal commands have equal bytes."""
    partitions = [bound[:2] for bound in bounds]
    if any(first >= second for first, second in pairwise(partitions)):
        raise InvalidArgument("partitions must be listed once each, ascending")
    if any(bound[2] > OFFSET_MAX for bound in bounds):
        raise InvalidArgument(f"an offset is at most {OFFSET_MAX}")


class RemoveMessages(NamedTuple):
    """The partition no longer retains the messages in `ranges`."""

    queue: QueueId
    partition: PartitionNumber
    arrival: int
    """The partition's count of moves when the leader chose the messages. Another move makes the command stale."""
    reason: str
    keep_last: int
    """The option's value that the leader assumed. Like the next two fields, it is ignored in a deletion."""
    examined_from: int
    """The offset up to which `keep_last` has been enforced (`Partition.examined_to`), as the leader assumed it."""
    examined_to: int
    """The new `Partition.examined_to`."""
    ranges: tuple[tuple[int, int], ...]


class KeyVersion(NamedTuple):
    """A key's hash, and the offset of its last message."""

    key_hash: int
    version: int


class ForgetKeys(NamedTuple):
    """The partition forgets each of these keys, unless its version has changed."""

    queue: QueueId
    partition: PartitionNumber
    arrival: int
    rows: tuple[KeyVersion, ...]


class NoteDeletedKey(NamedTuple):
    """`delete_key` has removed a key's messages below `before`, as far as the partition still had them."""

    queue: QueueId
    partition: PartitionNumber
    arrival: int
    before: int
    key_hash: int
    key_digest: bytes


class SetErasure(NamedTuple):
    """Set the period within which erasable messages must leave the group's files; 0 is no deadline."""

    within_us: int


def encode_remove_messages(
    queue: QueueId,
    partition: PartitionNumber,
    arrival: int,
    reason: str,
    keep_last: int = 0,
    examined_from: int = 0,
    examined_to: int = 0,
    ranges: Sequence[Sequence[int]] = (),
) -> bytes:
    head = packed(
        layout.REMOVE_MESSAGES_STRUCT,
        layout.REMOVE_MESSAGES,
        FORMAT_VERSION,
        REMOVALS.index(reason),
        len(ranges),
        queue,
        partition,
        arrival,
        keep_last,
        examined_from,
        examined_to,
    )
    return head + packed_ranges(ranges)


def encode_forget_keys(
    queue: QueueId, partition: PartitionNumber, arrival: int, rows: Iterable[Sequence[int]]
) -> bytes:
    """Encode a FORGET_KEYS. Each row is a key's hash and its version."""
    packed_rows = [packed(layout.KEY_VERSION_STRUCT, *row) for row in rows]
    head = packed(
        layout.FORGET_KEYS_STRUCT, layout.FORGET_KEYS, FORMAT_VERSION, len(packed_rows), queue, partition, arrival
    )
    return b"".join((head, *packed_rows))


def encode_note_deleted_key(command: NoteDeletedKey) -> bytes:
    return packed(layout.DELETED_KEY_STRUCT, layout.NOTE_DELETED_KEY, FORMAT_VERSION, *command)


def encode_set_erasure(within_us: int) -> bytes:
    return packed(layout.SET_ERASURE_STRUCT, layout.SET_ERASURE, FORMAT_VERSION, within_us)


def read_remove_messages(header: bytes) -> RemoveMessages:
    """Decode a REMOVE_MESSAGES. Raises: ProtocolError, InvalidArgument."""
    head = layout.REMOVE_MESSAGES_STRUCT
    _, _, reason, count, queue, partition, arrival, keep_last, examined_from, examined_to = unpacked(head, header)
    rows = header[head.size :]
    if len(rows) != count * layout.RANGE_STRUCT.size or count > MAX_ACK_RANGES:
        raise ProtocolError(f"a removal claims {count} ranges in {len(header)} bytes")
    if reason >= len(REMOVALS):
        raise ProtocolError(f"a removal has the unknown reason {reason}; upgrade raftq")
    ranges = tuple(layout.RANGE_STRUCT.iter_unpack(rows))
    if not all(start < stop <= OFFSET_MAX for start, stop in ranges):
        raise InvalidArgument(f"a removal's ranges must not be empty, or end above {OFFSET_MAX}")
    return RemoveMessages(
        queue=QueueId(queue),
        partition=PartitionNumber(partition),
        arrival=arrival,
        reason=REMOVALS[reason],
        keep_last=keep_last,
        examined_from=examined_from,
        examined_to=examined_to,
        ranges=ranges,
    )


def read_forget_keys(header: bytes) -> ForgetKeys:
    """Decode a FORGET_KEYS. Raises: ProtocolError."""
    _, _, count, queue, partition, arrival = unpacked(layout.FORGET_KEYS_STRUCT, header)
    rows = header[layout.FORGET_KEYS_STRUCT.size :]
    if len(rows) != count * layout.KEY_VERSION_STRUCT.size or count > MAX_ACK_RANGES:
        raise ProtocolError(f"a FORGET_KEYS claims {count} keys in {len(header)} bytes")
    versions = tuple(map(KeyVersion._make, layout.KEY_VERSION_STRUCT.iter_unpack(rows)))
    return ForgetKeys(QueueId(queue), PartitionNumber(partition), arrival, versions)


def read_note_deleted_key(header: bytes) -> NoteDeletedKey:
    """Decode a NOTE_DELETED_KEY. Raises: ProtocolError."""
    _, _, *fields = exactly(layout.DELETED_KEY_STRUCT, header)
    return NoteDeletedKey._make(fields)


def read_set_erasure(header: bytes) -> SetErasure:
    """Decode a SET_ERASURE. Raises: ProtocolError."""
    _, _, within_us = exactly(layout.SET_ERASURE_STRUCT, header)
    return SetErasure(within_us)


class SetHold(NamedTuple):
    """Keep the messages from `offset` on; None removes the hold. `target` is a note for operators."""

    queue: QueueId
    partition: PartitionNumber
    name: str
    offset: int | None
    target: str = ""


def encode_set_hold(command: SetHold) -> bytes:
    queue, partition, name, offset, target = command
    fields = (offset is None, queue, partition, offset or 0)
    head = packed(layout.HOLD_STRUCT, layout.SET_HOLD, FORMAT_VERSION, *fields)
    return head + packed_names(name, target)


def read_set_hold(header: bytes) -> SetHold:
    """Decode a SET_HOLD. Raises: ProtocolError, InvalidArgument."""
    _, _, removes, queue, partition, offset = unpacked(layout.HOLD_STRUCT, header)
    (_, name, target), end = read_names(header, layout.HOLD_STRUCT.size, 2)
    check_end(header, end)
    if removes > 1 or offset > OFFSET_MAX:
        raise InvalidArgument(f"a hold must be removed or set to at most {OFFSET_MAX}")
    name = check_subscription_name(name)
    return SetHold(QueueId(queue), PartitionNumber(partition), name, None if removes else offset, target)


class CleanUp(NamedTuple):
    """Drop unneeded state. `deleted` has the first and last id of runs of queues that the metadata has deleted."""

    deleted: tuple[tuple[QueueId, QueueId], ...]
    partitions: tuple[RetentionBound, ...] = ()
    """Each drops its expired dedup ids, and reduces finished messages' records to totals from the offset on."""


def encode_clean_up(command: CleanUp) -> bytes:
    rows = [packed(layout.QUEUES_STRUCT, *run) for run in command.deleted]
    bounds = [packed(layout.BOUND_STRUCT, *bound) for bound in command.partitions]
    head = packed(layout.CLEAN_UP_STRUCT, layout.CLEAN_UP, FORMAT_VERSION, len(bounds), len(rows))
    return b"".join((head, *rows, *bounds))


def read_clean_up(header: bytes) -> CleanUp:
    _, _, bounds, count = unpacked(layout.CLEAN_UP_STRUCT, header)
    rows = header[layout.CLEAN_UP_STRUCT.size :]
    split = count * layout.QUEUES_STRUCT.size
    if len(rows) != split + bounds * layout.BOUND_STRUCT.size:
        raise ProtocolError(f"a cleanup claims {count + bounds} rows in {len(header)} bytes")
    return CleanUp(
        tuple(layout.QUEUES_STRUCT.iter_unpack(rows[:split])),
        tuple(map(RetentionBound._make, layout.BOUND_STRUCT.iter_unpack(rows[split:]))),
    )
