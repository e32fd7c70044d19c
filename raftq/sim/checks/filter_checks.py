"""Compares a partition's filtered subscriptions with the simulator's queue model.

The model calls it after each entry that publishes to the partition.

Rules

1. A new message is discarded as `filtered` exactly if the simulator's matcher does not want it.
2. Unwanted messages count as discarded, and never in the depth or as settled. This also holds for those
   that the state machine only counts, because it has forgotten their offsets.
3. The partition counts only the messages that some subscription still stores.
4. A subscription remembers a fixed number of filtered ranges, and one more for each unsettled message.
5. Of the messages that were stored before it started, it gets no unwanted one, and filters no wanted one.
"""

from raftq.base.endings import FILTERED
from raftq.broker.queue.administration.message_status import statuses
from raftq.broker.queue.machine import QueueMachine
from raftq.broker.queue.producing import filtering
from raftq.sim.checks.partition_model import PartitionKey, PartitionModel
from raftq.sim.checks.replicated_log import ViolationError


def check_filtered(machine: QueueMachine, where: PartitionKey, model: PartitionModel, *, first_new: int) -> None:
    """Check the rules after an entry has published the offsets from `first_new` on. Raises: ViolationError."""
    partition, stats = machine.partition_state(*where), machine.describe(*where)
    if partition is None or stats is None:
        return
    depths = [each.ready + each.in_flight + each.delayed for each in stats.subscriptions]
    is_joining = any(each.is_joining for each in partition.subscriptions.values())
    if not is_joining and not max(depths) <= stats.messages <= sum(depths):
        raise ViolationError(f"{where} counts {stats.messages} messages, with the depths {depths}")
    for counts in stats.subscriptions:
        expected = model.subscriptions[counts.name]
        if not expected.filter:
            continue
        subscription = partition.subscriptions[counts.name]
        offsets = list(range(max(first_new, subscription.filtered_from), model.next_offset))
        for offset, status in zip(offsets, statuses(partition, subscription, offsets), strict=True):
            is_unwanted = offset in expected.unwanted
            if is_unwanted != (status.reason == "filtered"):
                kind = "an unwanted" if is_unwanted else "a wanted"
                raise ViolationError(f"{kind} message has {status} in {counts.name}: offset {offset} of {where}")
        unwanted = len(expected.withheld)
        unsettled = expected.unsettled(model.next_offset)
        held = counts.ready + counts.in_flight + counts.delayed + counts.dead
        is_miscounted = counts.settled != expected.settled and not expected.seek_revision  # See `redelivery_model.py`.
        if held > unsettled or counts.discarded < unwanted or is_miscounted:
            raise ViolationError(
                f"wrong counts: {where} has {counts}, but {unwanted} messages are unwanted "
                f"and {expected.settled} settled"
            )
        # The state machine drops old ranges only once every `KEPT_RANGES` messages.
        has_forgotten = model.next_offset - first_new >= filtering.KEPT_RANGES
        ranges = len(subscription.discarded_ranges.get(FILTERED, ()))
        if has_forgotten and ranges > 2 * filtering.KEPT_RANGES + expected.most_unsettled:
            raise ViolationError(f"{counts.name} keeps {ranges} filtered ranges of {where}")


def check_stored(machine: QueueMachine, where: PartitionKey, model: PartitionModel) -> None:
    """Check rule 5 for each subscription that has just got its stored messages. Raises: ViolationError."""
    for name, expected in model.subscriptions.items():
        partition = machine.partition_state(*where) if expected.unverified else None
        subscription = None if partition is None else partition.subscriptions.get(name)
        if partition is None or subscription is None or subscription.is_joining:
            continue
        offsets = list(expected.unverified)
        expected.unverified = range(0)
        for offset, status in zip(offsets, statuses(partition, subscription, offsets), strict=True):
            is_unwanted = offset in expected.unwanted
            if status.state in {"ready", "delayed"} if is_unwanted else status.reason == FILTERED:
                kind = "an unwanted" if is_unwanted else "a wanted"
                raise ViolationError(f"{kind} stored message has {status} in {name}: offset {offset} of {where}")
