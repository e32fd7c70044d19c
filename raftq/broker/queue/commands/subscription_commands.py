"""The commands that change a subscription as a whole, each in one partition.

    SET_FILTER                          replaces its filter
    MATCH_STORED                        tells it which stored messages its filter wants, as the leader has found
    SET_POLICY, SUBSCRIBE_WITH_POLICY   give it options of its own
    ORDER_SEEK, SEEK                    record a seek in partition 0, and move the subscription
    SWEEP                               starts a large purge or redrive, polls its progress, or closes it

A sweep runs in bounded steps (`administration.sweeps`), so as not to stall the group.
"""

from itertools import chain, pairwise
from struct import Struct
from typing import Final, NamedTuple

from raftq.base.filters import check_filter_text
from raftq.base.filters.revisions import MAX_FORMER_FILTERS, filter_hash
from raftq.base.ids import PartitionNumber, QueueId
from raftq.base.limits import FORMAT_VERSION, MAX_ACK_RANGES, MAX_PARTITIONS
from raftq.base.queue_options import SubscriptionPolicy, SubscriptionSpec
from raftq.broker.queue.commands import layout
from raftq.broker.queue.commands.core import UNCOUNTED, MatchCount
from raftq.broker.queue.commands.layout import (
    OFFSET_MAX,
    check_end,
    packed,
    packed_names,
    packed_ranges,
    read_names,
    unpacked,
)
from raftq.broker.queue.config import check_policy_text, check_subscription_name
from raftq.errors import InvalidArgument, ProtocolError

MAX_MATCHED_RANGES: Final = 4_096
"""The most ranges in one command."""

PURGE, PURGE_DEAD, REDRIVE, COUNT_DEAD = range(4)
"""The actions. `COUNT_DEAD` is the dry run of a redrive."""
START, POLL, CLOSE, START_ANONYMOUS, HAND_OVER = range(5)
"""The phases. A start is a `POLL` if the request is known. `START_ANONYMOUS` is for a client that does not
identify its calls, and `HAND_OVER` says that such a client is being told to retry."""
STARTS = START, START_ANONYMOUS


class FilterPrecondition(NamedTuple):
    """The subscription as the proposer saw it, so that a late command leaves a changed or recreated one alone."""

    start: int
    revision: int
    filter_hash: int

    @classmethod
    def of(cls, spec: SubscriptionSpec, start: int) -> "FilterPrecondition":
        return cls(start, spec.revision, filter_hash(spec.filter))


class SetFilter(NamedTuple):
    """Give a subscription the filter of `spec`, if it is still as `expected`."""

    queue: QueueId
    partition: PartitionNumber
    spec: SubscriptionSpec
    expected: FilterPrecondition
    checks_limits: bool = True
    """Whether to check the limits on filters' sizes. Only the first partition to change does.

    A refusal by a later one would leave the queue's partitions with different filters for good.
    """


def encode_set_filter(command: SetFilter) -> bytes:
    spec = command.spec
    count = len(spec.former_filters)
    head = packed(
        layout.SET_FILTER_STRUCT,
        layout.SET_FILTER,
        FORMAT_VERSION,
        command.checks_limits,
        count,
        command.queue,
        command.partition,
        *command.expected,
        spec.revision,
    )
    former = packed(Struct(f"<{count}I"), *spec.former_filters)
    return head + former + packed_names(spec.name) + spec.filter.encode()


def read_set_filter(header: bytes) -> SetFilter:
    """Decode a SET_FILTER. Raises: ProtocolError, InvalidArgument."""
    head = layout.SET_FILTER_STRUCT
    _, _, checks_limits, count, queue, partition, *seen, revision = unpacked(head, header)
    if checks_limits > 1 or count > MAX_FORMER_FILTERS:
        raise ProtocolError("a SET_FILTER has an unknown flag, or too many former filters")
    expected = FilterPrecondition(*seen)
    if revision <= expected.revision:
        raise InvalidArgument("a SET_FILTER must raise the revision")
    hashes = Struct(f"<{count}I")
    former = unpacked(hashes, header, head.size)
    (_, name), end = read_names(header, head.size + hashes.size, 1)
    text = read_filter_text(str(header[end:], "latin-1"))
    spec = SubscriptionSpec(check_subscription_name(name), filter=text, revision=revision, former_filters=former)
    return SetFilter(QueueId(queue), PartitionNumber(partition), spec, expected, bool(checks_limits))


def read_filter_text(text: str) -> str:
    """Check the filter of any command. Raises: ProtocolError."""
    try:
        return check_filter_text(text)
    except InvalidArgument as error:
        raise ProtocolError(f"a command has a malformed filter: {error}") from error


class MatchStored(NamedTuple):
    """Of the stored messages in [start, stop), `filter` matches those in `wanted` and `foreign`, and no others.

    That holds whenever the command is applied, so a late or repeated one does no harm.
    """

    queue: QueueId
    partition: PartitionNumber
    subscription: str
    filter: str
    start: int
    stop: int
    wanted: tuple[tuple[int, int], ...]
    foreign: tuple[tuple[int, int], ...] = ()
    """Dead letters that have returned to another subscription."""


def encode_match_stored(command: MatchStored) -> bytes:
    head = packed(
        layout.MATCH_STORED_STRUCT,
        layout.MATCH_STORED,
        FORMAT_VERSION,
        len(command.wanted),
        len(command.foreign),
        command.queue,
        command.partition,
        command.start,
        command.stop,
    )
    ranges = packed_ranges((*command.wanted, *command.foreign))
    return head + packed_names(command.subscription) + ranges + command.filter.encode()


def read_match_stored(header: bytes) -> MatchStored:
    """Decode a MATCH_STORED. Raises: ProtocolError, InvalidArgument."""
    head = layout.MATCH_STORED_STRUCT
    _, _, wanted_count, foreign_count, queue, partition, start, stop = unpacked(head, header)
    (_default, subscription), ranges_start = read_names(header, head.size, 1)
    count = wanted_count + foreign_count
    ranges_end = ranges_start + count * layout.RANGE_STRUCT.size
    if count > MAX_MATCHED_RANGES or ranges_end > len(header):
        raise ProtocolError(f"a MATCH_STORED claims {count} ranges in {len(header)} bytes")
    text = read_filter_text(str(header[ranges_end:], "latin-1"))
    ranges = tuple(layout.RANGE_STRUCT.iter_unpack(header[ranges_start:ranges_end]))
    wanted = ranges[:wanted_count]
    foreign = ranges[wanted_count:]
    for each in wanted, foreign:
        edges = list(chain.from_iterable(each))
        is_within = start < stop <= OFFSET_MAX and (not edges or (start <= edges[0] and edges[-1] <= stop))
        if not is_within or any(low >= high for low, high in pairwise(edges)):
            raise InvalidArgument("the ranges of a MATCH_STORED must ascend without touching, within its offsets")
    return MatchStored(QueueId(queue), PartitionNumber(partition), subscription, text, start, stop, wanted, foreign)


class SetPolicy(NamedTuple):
    """Give a subscription the `policy`, if it still has the `start` and the `expected` one that the proposer saw.

    So a late command leaves a changed or recreated subscription alone.
    """

    queue: QueueId
    partition: PartitionNumber
    subscription: str
    start: int
    expected: SubscriptionPolicy
    policy: SubscriptionPolicy


def encode_set_policy(command: SetPolicy) -> bytes:
    where = (command.queue, command.partition, command.start)
    head = packed(layout.SET_POLICY_STRUCT, layout.SET_POLICY, FORMAT_VERSION, *where)
    return head + _packed_policy(command.expected) + _packed_policy(command.policy) + packed_names(command.subscription)


def read_set_policy(header: bytes) -> SetPolicy:
    """Decode a SET_POLICY. Raises: ProtocolError, InvalidArgument."""
    _, _, queue, partition, start = unpacked(layout.SET_POLICY_STRUCT, header)
    expected, end = _read_policy(header, layout.SET_POLICY_STRUCT.size)
    policy, end = _read_policy(header, end)
    (_, name), end = read_names(header, end, 1)
    if end != len(header):
        raise ProtocolError("a SET_POLICY has trailing bytes")
    if policy <= expected:
        raise InvalidArgument("a SET_POLICY must bring a newer policy")
    return SetPolicy(QueueId(queue), PartitionNumber(partition), check_subscription_name(name), start, expected, policy)


def with_policy(subscribe: bytes, policy: SubscriptionPolicy) -> bytes:
    """Wrap the command that creates a subscription, so that it is never without its policy, if it has one."""
    if not policy.revision:
        return subscribe
    return layout.SHORT_STRUCT.pack(layout.SUBSCRIBE_WITH_POLICY, FORMAT_VERSION) + _packed_policy(policy) + subscribe


def split_with_policy(header: bytes) -> tuple[SubscriptionPolicy, bytes]:
    """Return the policy of a SUBSCRIBE_WITH_POLICY, and the command that it wraps. Raises: ProtocolError."""
    policy, end = _read_policy(header, layout.SHORT_STRUCT.size)
    return policy, header[end:]


def _packed_policy(policy: SubscriptionPolicy) -> bytes:
    text = policy.text.encode()
    return packed(layout.POLICY_STRUCT, policy.revision, len(text)) + text


def _read_policy(header: bytes, at: int) -> tuple[SubscriptionPolicy, int]:
    revision, size = unpacked(layout.POLICY_STRUCT, header, at)
    start = at + layout.POLICY_STRUCT.size
    stop = start + size
    if stop > len(header) or revision >> 62 or (size and not revision):
        raise ProtocolError("a command has a malformed policy")
    return SubscriptionPolicy(revision, check_policy_text(str(header[start:stop], "latin-1"))), stop


class OrderSeek(NamedTuple):
    """Record a seek. Without `targets`, record instead that every partition has begun the one of this `revision`."""

    queue: QueueId
    partition: PartitionNumber
    subscription: str
    revision: int
    expected_start: int = 0
    """The subscription's start as the proposer saw it, so that a late command leaves a recreated one alone."""
    request: int = 0
    counts: tuple[int, int, int] = (0, 0, 0)
    """The fields of `SeekCounts`, for a client that repeats its request."""
    targets: tuple[tuple[int, int], ...] = ()
    """Each partition to move, with the offset."""


class Seek(NamedTuple):
    """Move a subscription to an offset, unless it has had the seek of this `revision` or a later one."""

    queue: QueueId
    partition: PartitionNumber
    subscription: str
    revision: int
    expected_start: int
    target: int
    matches: MatchCount = UNCOUNTED
    """For a subscription with a filter, a bound on what it gets."""


def encode_order_seek(command: OrderSeek) -> bytes:
    where = (command.queue, command.partition, command.revision, command.expected_start)
    fields = (len(command.targets), *where, command.request, *command.counts)
    head = packed(layout.ORDER_SEEK_STRUCT, layout.ORDER_SEEK, FORMAT_VERSION, *fields)
    targets = b"".join([packed(layout.SEEK_TARGET_STRUCT, *each) for each in command.targets])
    return head + packed_names(command.subscription) + targets


def read_order_seek(header: bytes) -> OrderSeek:
    """Decode an ORDER_SEEK. Raises: ProtocolError."""
    head = layout.ORDER_SEEK_STRUCT
    _, _, count, queue, partition, revision, start, request, repeated, skipped, dead = unpacked(head, header)
    (_, name), end = read_names(header, head.size, 1)
    if count > MAX_PARTITIONS or len(header) != end + count * layout.SEEK_TARGET_STRUCT.size:
        raise ProtocolError("an ORDER_SEEK has malformed targets")
    targets = tuple(layout.SEEK_TARGET_STRUCT.iter_unpack(header[end:]))
    where = QueueId(queue), PartitionNumber(partition), name
    return OrderSeek(*where, revision, start, request, (repeated, skipped, dead), targets)


def encode_seek(command: Seek) -> bytes:
    fields = (command.queue, command.partition, command.revision, command.expected_start, command.target)
    head = packed(layout.SEEK_STRUCT, layout.SEEK, FORMAT_VERSION, *fields)
    count = b"" if command.matches == UNCOUNTED else packed(layout.MATCH_COUNT_STRUCT, *command.matches)
    return head + packed_names(command.subscription) + count


def read_seek(header: bytes) -> Seek:
    """Decode a SEEK. Raises: ProtocolError."""
    _, _, queue, partition, revision, start, target = unpacked(layout.SEEK_STRUCT, header)
    (_, name), end = read_names(header, layout.SEEK_STRUCT.size, 1)
    matches = UNCOUNTED
    if end < len(header):
        matches = MatchCount(*unpacked(layout.MATCH_COUNT_STRUCT, header, end))
        end += layout.MATCH_COUNT_STRUCT.size
    check_end(header, end)
    if target > OFFSET_MAX:
        raise ProtocolError(f"a SEEK has a target above {OFFSET_MAX}")
    return Seek(QueueId(queue), PartitionNumber(partition), name, revision, start, target, matches)


class Sweep(NamedTuple):
    """Start, poll or close one sweep. `reason` and `ranges` select dead letters; an empty filter matches all."""

    queue: QueueId
    partition: PartitionNumber
    subscription: str
    request: int
    """A random number that identifies the call, or one attempt of an anonymous call."""
    action: int
    phase: int = START
    reason: str = ""
    ranges: tuple[tuple[int, int], ...] = ()


def encode_sweep(command: Sweep) -> bytes:
    queue, partition, subscription, request, action, phase, reason, ranges = command
    fields = (action, phase, queue, partition, request)
    head = packed(layout.SWEEP_STRUCT, layout.SWEEP, FORMAT_VERSION, *fields)
    return head + packed_names(subscription, reason) + packed_ranges(ranges)


def read_sweep(header: bytes) -> Sweep:
    """Decode a SWEEP. Raises: ProtocolError."""
    _, _, action, phase, queue, partition, request = unpacked(layout.SWEEP_STRUCT, header)
    (_, name, reason), end = read_names(header, layout.SWEEP_STRUCT.size, 2)
    count, odd = divmod(len(header) - end, layout.RANGE_STRUCT.size)
    if odd or count > MAX_ACK_RANGES or action > COUNT_DEAD or phase > HAND_OVER:
        raise ProtocolError("a SWEEP has malformed ranges, or an unknown action or phase")
    ranges = tuple(layout.RANGE_STRUCT.iter_unpack(header[end:]))
    if not all(start < stop <= OFFSET_MAX for start, stop in ranges):
        raise ProtocolError(f"a SWEEP has a range that is empty or ends above {OFFSET_MAX}")
    where = QueueId(queue), PartitionNumber(partition), name
    return Sweep(*where, request, action, phase, reason, ranges)
