"""SWEEP: the command that starts a large purge or redrive, polls its progress, or closes it.

Such an operation is called a sweep. It runs in bounded steps (`administration.sweeps`), so as not to stall the group.
"""

from typing import NamedTuple

from raftq.base.ids import PartitionNumber, QueueId
from raftq.base.limits import FORMAT_VERSION, MAX_ACK_RANGES
from raftq.broker.queue.commands import layout
from raftq.broker.queue.commands.packing import OFFSET_MAX, packed, packed_names, packed_ranges, read_names, unpacked
from raftq.errors import ProtocolError

PURGE, PURGE_DEAD, REDRIVE, COUNT_DEAD = range(4)
"""The actions. `COUNT_DEAD` is the dry run of a redrive."""
START, POLL, CLOSE, START_ANONYMOUS, HAND_OVER = range(5)
"""The phases. A start is a `POLL` if the request is known. `START_ANONYMOUS` is for a client that does not
identify its calls, and `HAND_OVER` says that such a client is being told to retry."""
STARTS = START, START_ANONYMOUS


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
