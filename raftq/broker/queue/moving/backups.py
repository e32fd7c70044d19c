"""Captures partitions' states for a backup or a standby's checkpoint, and prepares such a state for import.

Unlike in a move between groups, the partition stays in service, and its state is taken without sessions. The
states that are captured together are called a cut.
"""

from collections.abc import Collection, Iterator, Sequence
from itertools import chain
from weakref import ref

from raftq.base import levels
from raftq.base.endings import UNSUBSCRIBED
from raftq.base.filters.revisions import newest_of_each
from raftq.base.ids import Index, Micros, PartitionNumber, QueueId, SessionId, Term
from raftq.base.jumps import FIRST_FLOOR
from raftq.base.queue_options import SubscriptionSpec
from raftq.base.reserved_names import HOLD_PREFIX
from raftq.broker.queue.administration.operations import end_subscription, forward, has_other_subscription
from raftq.broker.queue.commands.dead_letter_commands import Forward
from raftq.broker.queue.config import DEFAULT_SUBSCRIPTION, QueueConfig
from raftq.broker.queue.moving import loading, lost_messages, source_steps, state_stream
from raftq.broker.queue.state.group import QueueGroupState
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.state.subscription import Subscription
from raftq.broker.queue.state.transit import VERIFIED, DetachedPartition, TransitRecord
from raftq.broker.queue.structures.chunks import run
from raftq.broker.queue.structures.ranges import RangeSet, union
from raftq.log.machine import Meta, finish


class BackupCaptures:
    """The partitions of one cut. Each is encoded only when it is read or about to change, so capturing is quick."""

    def __init__(self, state: QueueGroupState) -> None:
        self._state = state
        self._unchanged: dict[object, DetachedPartition] = {}
        """The partitions that are still as they were at the cut."""
        self._streams: dict[object, Iterator[bytes]] = {}
        """The others, whose encoding began before they changed."""
        state.open_snapshots.append(ref(self, state.open_snapshots.remove))

    def add(self, partition: Partition, now: int) -> None:
        """Include a partition as it is now."""
        shared = self._state.shared
        self._unchanged[partition] = DetachedPartition(
            partition,
            guests=[],
            holders={},
            next_delivery=shared.next_delivery,
            lease_key=b"",
            deleted={},
            fenced_at=now,
            unfinished_tick=shared.unfinished_tick,
        )

    def keep(self, item: object) -> None:
        """Capture an item that is about to change, if it belongs to the cut. `QueueGroupState.touch` calls this."""
        if not isinstance(item, Partition) or item not in self._unchanged:
            return
        stream = state_stream.encode(self._unchanged.pop(item), is_external=True)
        first = next(stream)  # This step captures the state. The others only encode it.
        self._streams[item] = chain((first,), stream)

    def stream(self, partition: Partition) -> Iterator[bytes]:
        """Yield the partition's state as it was at `add`, however it has changed since. Call it once per `add`."""
        self.keep(partition)
        yield from self._streams.pop(partition)


def decoded(parts: list[bytes]) -> DetachedPartition:
    """Decode a captured state at once. Raises: Corrupted, UnsupportedVersion."""
    return finish(state_stream.decode(parts))


def folded(parts: list[bytes], audit_from: int) -> RangeSet:
    """Return the messages of a captured state of which only totals remain, below `audit_from`. Raises: RaftqError."""
    if not levels.KEPT_FILES.at(state_stream.needed_level(parts)):
        return RangeSet()
    return union(decoded(parts).partition.bounds.folded.covered(0, audit_from))


def importable(
    key: tuple[int, int],
    captured: DetachedPartition,
    offsets: RangeSet,
    arrived: Collection[str],
    shift: int = 0,
    *,
    lost: RangeSet | None = None,
    ends_old_holds: bool = True,
) -> DetachedPartition:
    """Turn a captured state into one that an import accepts, with no delivery or forwarding in progress.

    A restore and a promotion both end here. A promotion runs this in the state machine, so its result must not
    change for an entry that is logged already.

    Args:
        key: The partition's queue id and number.
        captured: The decoded state, which is changed.
        offsets: The offsets of the batches that were saved with it.
        arrived: The subscriptions whose batch being forwarded is in the dead-letter queue's captured state.
        shift: Microseconds to add to its log times.
        lost: Messages to discard if they are needed, as a recovery does. Their dedup ids are forgotten.
        ends_old_holds: Whether to delete the subscriptions that a mirror has made in place of a hold.

    Raises: Corrupted if the state is another partition's, or needs other batches.
    """
    queue, number = key
    # This is the record of a move into a group, as if it had just verified its copy.
    transit = TransitRecord(QueueId(queue), PartitionNumber(number), move=1, phase=VERIFIED, arrival=1)
    transit.offsets = offsets
    transit.shift = shift
    export = transit.loaded = finish(loading.adapted(transit, captured))
    partition = export.partition
    now = export.fenced_at
    # The partition passes through a scratch group, so that the usual commands can end what is in flight.
    state = QueueGroupState()
    meta = Meta(Index(0), Term(0), Micros(now), 0)
    state.shared.level = levels.BACKUPS.level
    for subscription in partition.subscriptions.values():
        for holder in sorted(subscription.in_flight.holders()):
            if holder and holder not in state.sessions:
                state.open_session(SessionId(holder), now)
    state.put_transit(transit)
    loading.install(state, transit, now)
    partition.lease_keys = []  # Later receipt handles name delivery ids that it will reuse.
    for name, subscription in partition.subscriptions.items():
        shipment = subscription.dead.shipment  # The batch of dead letters being forwarded.
        if shipment:
            # FORWARD takes a higher sequence number as proof that the batch has arrived.
            following = shipment._replace(sequence=shipment.sequence + (name in arrived))
            forward(state, meta, Forward(partition.queue, partition.number, name, following, ()))
        lost_messages.requeue_all(state, meta, partition, subscription)
    if ends_old_holds:
        _end_old_holds(state, partition)
    if lost:
        lost_messages.discard(state, meta, partition, lost)
        if partition.dedup:
            # Otherwise a sender who replaces a lost message would be told that it is a duplicate.
            partition.dedup = partition.dedup.without(lost)
    return _detached(state, partition, now)


def _end_old_holds(state: QueueGroupState, partition: Partition) -> None:
    """Nobody would consume or delete these subscriptions in the copy, so they would keep every message."""
    for name, subscription in list(partition.subscriptions.items()):
        if name.startswith(HOLD_PREFIX) and has_other_subscription(partition, subscription):
            end_subscription(state, partition, subscription, UNSUBSCRIBED)


def without_lost(
    key: tuple[int, int], captured: DetachedPartition, lost: RangeSet, arrived: Collection[str]
) -> DetachedPartition:
    """As `importable`, for a copy that has every needed message except the `lost` ones, which are discarded."""
    everything = RangeSet()
    if end := captured.partition.next_offset:
        everything.add(0, end)
    return importable(key, captured, everything, arrived, lost=lost)


def lacking(
    key: tuple[int, int], captured: DetachedPartition, offsets: RangeSet, arrived: Collection[str]
) -> list[tuple[int, int]]:
    """The messages that a captured state needs beyond these offsets. Arguments and errors are as for `importable`."""
    lost_before = union(captured.partition.bounds.lost)
    absent = union(offsets.missing(0, captured.partition.next_offset))
    lost = without_lost(key, captured, absent, arrived).partition.bounds.lost
    return [part for each in lost for part in lost_before.missing(*each)]


def empty(
    key: tuple[int, int], config: QueueConfig, subscriptions: Sequence[SubscriptionSpec], *, end: int, now: int
) -> DetachedPartition:
    """An importable state without messages, whose next offset is `end`. It replaces one that is lost.

    It gets the newest version of each of the `subscriptions`, or else the default one.
    """
    queue = QueueId(key[0])
    has_jumped = end >= FIRST_FLOOR  # Without a jump, all those offsets would count as messages.
    first = 0 if has_jumped else end
    partition = Partition(queue, PartitionNumber(key[1]), 1, config, first_offset=first)
    run(partition.traits.restore([each and (first, b"") for each in partition.traits.encoded()]))
    if has_jumped:
        partition.jump_to(end)
    state = QueueGroupState()
    state.open_partition(partition)
    for spec in newest_of_each(subscriptions or [SubscriptionSpec(DEFAULT_SUBSCRIPTION)]):
        subscription = Subscription.of(queue, spec, end)
        if spec.expires_us:
            subscription.used = now
        partition.begin(subscription, sorts_later=False)
    return _detached(state, partition, now)


def _detached(state: QueueGroupState, partition: Partition, now: int) -> DetachedPartition:
    detached = source_steps.detach(state, partition, origin=0, now=now)
    for subscription in partition.subscriptions.values():
        subscription.slot = 0  # It would name another subscription in the next group.
    # The mirrors of the original cannot go on from this copy, and would never release what they hold.
    partition.holds.clear()
    partition.held_changes = None
    return detached


def expiring_messages(partition: Partition, *, after: int, until: int) -> int:
    """Count the unfinished messages that expire between these log times, each once for all subscriptions."""
    expiring = _expired_at(partition, until)
    for expired_earlier in _expired_at(partition, after):
        expiring.take(*expired_earlier)
    return union(
        unfinished
        for subscription in partition.subscriptions.values()
        for part in expiring.covered(subscription.start, partition.next_offset)
        for unfinished in subscription.finished.missing(*part)
    ).count()


def _expired_at(partition: Partition, time: int) -> RangeSet:
    expired = []
    for schedule, cutoff in partition.timers.expiry_cutoffs(time):
        for entry_time, start, stop in schedule:
            if entry_time > cutoff:
                break
            expired.append((start, stop))
    return union(expired)


def delayed_messages(partition: Partition) -> int:
    """Count the messages that wait for a due time or a retry, each once for all subscriptions."""
    waiting = [each for each in partition.subscriptions.values() if each.delayed_messages]
    if len(waiting) == 1:
        return waiting[0].delayed_messages
    found = RangeSet()
    end = partition.next_offset
    for subscription in waiting:
        for retried in subscription.delayed.ranges(0, end):
            found.include(*retried)
        for scheduled in partition.timers.scheduled.waiting.covered(subscription.start, end):
            for unfinished in subscription.finished.missing(*scheduled):
                found.include(*unfinished)
    return found.count()
