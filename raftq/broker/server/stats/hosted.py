"""Looks up a queue's partitions in one group, for reports and operations, also while they move.

Late in a move two groups briefly have a partition, and neither serves it: the source has fenced (closed) it,
and the target has not opened it. A report must count it once, so the metadata decides whose state counts.
"""

from collections.abc import Iterable, Sequence

from raftq.base.ids import GroupId, PartitionNumber, QueueId
from raftq.broker.metadata import Queue
from raftq.broker.queue.machine import QueueMachine
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.state.subscription import Subscription
from raftq.broker.queue.state.transit import TransitRecord
from raftq.errors import Busy, RaftqError


def numbers_in(queue: Queue, group: GroupId) -> list[int]:
    """The partitions that the metadata places in the group."""
    return [number for number, each in enumerate(queue.groups) if each == group]


def hosted(machine: QueueMachine, queue: QueueId, numbers: Iterable[int]) -> list[Partition]:
    """Return the partitions whose state is here: open, fenced, or completely arrived. Read only."""
    here = {each.number: each for each in machine.partitions_of(queue)}
    found = (here.get(each) or frozen(machine, queue, each) for each in map(PartitionNumber, numbers))
    return [each for each in found if each is not None]


def frozen(machine: QueueMachine, queue: QueueId, number: PartitionNumber) -> Partition | None:
    """The state of a partition that a move has taken out of service, or of a standby. Read only."""
    transit = machine.transit(queue, number)
    if transit is not None and (standby := transit.standby) is not None:
        return standby.saved[-1].partition if standby.saved else _empty(transit)
    export = None if transit is None else transit.export or transit.loaded
    return None if export is None or isinstance(export, RaftqError) else export.partition


def _empty(transit: TransitRecord) -> Partition:
    """A standby partition before its first state."""
    assert transit.replaced is not None
    assert transit.standby is not None
    partition = Partition(transit.queue, transit.number, *transit.replaced)
    for spec in transit.standby.subscriptions:
        partition.begin(Subscription.of(transit.queue, spec, 0), sorts_later=False)
    return partition


def check_available(machine: QueueMachine, queue: QueueId, numbers: Iterable[int]) -> None:
    """Refuse with Busy if one of the partitions is moving, or with QueueNotFound if it is in another cluster."""
    for number in numbers:
        if error := machine.unavailable(queue, PartitionNumber(number)):
            raise error


def check_readable(machine: QueueMachine, queue: QueueId, numbers: Sequence[int]) -> None:
    """As `check_available`, and refuse with Busy if the group has dropped one of the partitions.

    The asking node's metadata is then stale, and an empty result would pass for that of the name's present queue.
    """
    check_available(machine, queue, numbers)
    for number in numbers:
        if machine.is_gone(queue, PartitionNumber(number)):
            raise Busy(
                f"partition {number} of queue {queue} was deleted or moved, and the node that was asked has not "
                "learned of that yet; retry, or see `raftq cluster status`",
                retry_after=0.1,
            )


def check_count(machine: QueueMachine, queue: QueueId, count: int) -> None:
    """Make the caller retry a queue-wide operation that would miss new partitions. Raises: Busy."""
    if any(each.config.partitions > count for each in machine.partitions_of(queue)):
        raise Busy(f"partitions are being added to queue {queue}", outcome="unknown", retry_after=0.1)


def open_partitions(machine: QueueMachine, queue: QueueId, numbers: list[int]) -> list[Partition]:
    """Return these partitions, which must all be in service here. Raises: Busy, QueueNotFound."""
    here: dict[int, Partition] = {each.number: each for each in machine.partitions_of(queue)}
    if missing := [each for each in numbers if each not in here]:
        check_available(machine, queue, missing)
        raise Busy(f"partition {missing[0]} is not open in its group yet", retry_after=0.1)
    return [here[each] for each in numbers]


def open_partition(machine: QueueMachine, queue: QueueId, number: int) -> Partition:
    """Return this partition, which must be in service here. Raises: Busy, QueueNotFound."""
    return open_partitions(machine, queue, [number])[0]
