"""What SKIP and REDELIVER share: finding the subscription, and acting once for each request."""

from collections.abc import Callable, Iterable

from raftq.base.message_outcomes import MessageOutcome
from raftq.broker.queue.commands.chosen import Redeliver, Skip
from raftq.broker.queue.effects import Effect, Result
from raftq.broker.queue.replies import ChosenOutcomes, no_partition
from raftq.broker.queue.state.chosen_requests import outcomes_of, with_request
from raftq.broker.queue.state.group import QueueGroupState
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.state.subscription import Subscription
from raftq.errors import RETRY_SOON_SECONDS, Busy, InvalidArgument, RaftqError
from raftq.log.machine import Applied

Changed = tuple[list[MessageOutcome], list[Effect]]


def apply_once(
    state: QueueGroupState,
    command: Skip | Redeliver,
    change: Callable[[Partition, Subscription], Changed | RaftqError],
) -> Result[ChosenOutcomes]:
    """Call `change`, unless the request has had a reply. It must change nothing if it returns an error."""
    partition = state.partitions.get((command.queue, command.partition))
    if partition is None:
        return Applied(no_partition(command.queue, command.partition))
    subscription = partition.subscriptions.get(command.subscription)
    if subscription is None:
        return Applied(InvalidArgument(f"the queue has no subscription {command.subscription!r}"))
    if (earlier := outcomes_of(subscription.chosen_requests, command.request)) is not None:
        return Applied(ChosenOutcomes(earlier, is_repeat=True))
    if subscription.is_joining:  # Messages that it is about to get still count as finished.
        text = f"subscription {subscription.name!r} is getting its backlog; retry"
        return Applied(Busy(text, retry_after=RETRY_SOON_SECONDS))
    state.touch(partition)  # Precedes every change, for snapshots in progress.
    changed = change(partition, subscription)
    if isinstance(changed, RaftqError):
        return Applied(changed)
    outcomes, effects = changed
    subscription.chosen_requests = with_request(subscription.chosen_requests, command.request, outcomes)
    partition.trim()
    state.apply_cost += len(command.offsets)
    return Applied(ChosenOutcomes(tuple(outcomes)), tuple(dict.fromkeys(effects)))


def is_unfinished(partition: Partition, subscription: Subscription, offset: int) -> bool:
    """Whether the message is ready, delayed or in flight."""
    return offset < partition.next_offset and subscription.first_unfinished(offset) == offset


def in_flight_among(subscription: Subscription, offsets: Iterable[int]) -> set[int]:
    if not subscription.in_flight_messages:
        return set()
    holders = subscription.in_flight.holding([(offset, offset + 1) for offset in sorted(set(offsets))])
    return {offset for offset, found in holders.items() if found}
