"""Models seeks for the simulator's queue model.

Rules

1. A subscription gets no message below its target, unless that is redriven.
2. From the target on, each message is new to it: it is delivered again, as for the first time, in its key's order.
3. One that is in flight blocks its key until its delivery ends, and then comes again even if it is acknowledged.
4. A repeated command changes nothing.

The model cannot always know what has expired or left the log, so such a message may stay acknowledged.
"""

from raftq.broker.queue.machine import QueueMachine
from raftq.sim.checks.partition_model import MessageState, PartitionKey, PartitionModel, SubscriptionModel
from raftq.sim.checks.replication import ViolationError


def apply_seek(partition: PartitionModel, subscription: SubscriptionModel, *, revision: int, target: int) -> None:
    if revision <= subscription.seek_revision:
        return
    subscription.note_seek(revision, target, end=partition.next_offset)
    if subscription.filter:  # No workload changes the filter of a subscription that seeks.
        partition.match_stored(subscription, target)
    for offset, message in subscription.messages.items():
        message.is_overtaken = message.is_unacked
        if offset < target:
            continue
        if message.ended == "settled":
            subscription.settled -= 1
            subscription.settled_earlier.add(offset)
        message.ended = ""
        message.due = partition.dues.get(offset, 0)
        if not message.is_unacked:
            renew(message)


def renew(message: MessageState) -> None:
    """Forget the earlier deliveries of a message."""
    message.count = 0
    message.is_overtaken = False
    message.prefetched.clear()


def comes_again(subscription: SubscriptionModel, offset: int) -> bool:
    """Enter an ack of this message if it settles nothing (rule 3), and return whether that is so."""
    if not subscription.messages[offset].is_overtaken or offset < subscription.seek_target:
        return False
    subscription.settled_earlier.add(offset)
    return True


def may_stay_settled(partition: PartitionModel, subscription: SubscriptionModel, offset: int) -> bool:
    """Whether a seek may have left this acknowledged message alone, because no new subscription would get it."""
    return offset in subscription.settled_earlier and (
        offset < partition.trimmed
        or offset in partition.undeliverable
        or offset in partition.maybe_cancelled
        or partition.may_have_expired(offset)
    )


def check_settled(machine: QueueMachine, where: PartitionKey, partition: PartitionModel) -> None:
    """Check that no message is acknowledged that is to come again (rules 2 and 3). Raises: ViolationError."""
    for name, expected in partition.subscriptions.items():
        state = machine.partition_state(*where) if expected.seek_revision else None
        found = None if state is None else state.subscriptions.get(name)
        if found is None or found.is_joining or found.settled == expected.settled:
            continue
        kept = sum(may_stay_settled(partition, expected, offset) for offset in expected.settled_earlier)
        if not 0 <= found.settled - expected.settled <= kept:
            raise ViolationError(f"after a seek, {name} has {found.settled} settled in {where}, not {expected.settled}")
