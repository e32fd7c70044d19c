"""RELEASE_HISTORY, RELEASE_PAST, EXPIRE, AGE_OUT and DISCARD_UNASKED, which let replicas delete old messages.

The leader's host proposes them without a session, and `administration.retention` applies them. The first two
truncate the Raft log: in these stored names, "release" means truncation. RELEASE_PAST may also truncate past
messages that are still needed, which replicas copy to files first.
"""

from collections.abc import Iterable, Sequence
from itertools import islice, pairwise
from typing import NamedTuple

from raftq.base.ids import Index, Offset, PartitionNumber, QueueId
from raftq.base.limits import FORMAT_VERSION
from raftq.broker.queue.commands import layout
from raftq.broker.queue.commands.packing import OFFSET_MAX, NameTable, check_end, packed, read_names, unpacked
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
