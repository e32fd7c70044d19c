"""SET_FILTER: the command that replaces the filter of a subscription in one partition."""

from struct import Struct
from typing import NamedTuple

from raftq.base.filters import check_filter_text
from raftq.base.filters.revisions import MAX_FORMER_FILTERS, filter_hash
from raftq.base.ids import PartitionNumber, QueueId
from raftq.base.limits import FORMAT_VERSION
from raftq.base.queue_options import SubscriptionSpec
from raftq.broker.queue.commands import layout
from raftq.broker.queue.commands.packing import packed, packed_names, read_names, unpacked
from raftq.broker.queue.config import check_subscription_name
from raftq.errors import InvalidArgument, ProtocolError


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
