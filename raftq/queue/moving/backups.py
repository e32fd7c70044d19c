"""A partition's state in a backup: an export that is taken without a fence, and has no sessions."""

from collections.abc import Collection, Iterator
from itertools import chain
from weakref import ref

from raftq import levels
from raftq.errors import RaftqError
from raftq.ids import Index, Micros, QueueId, SessionId, Term
from raftq.ids import Partition as PartitionNumber
from raftq.limits import FEATURE_LEVEL, MAX_STATE_BYTES
from raftq.machine import Meta, finish
from raftq.queue.administration.operations import forward
from raftq.queue.commands.forward import Forward
from raftq.queue.moving import compat, loading, losses, source, state_stream
from raftq.queue.state.group import State
from raftq.queue.state.partition import Partition
from raftq.queue.state.transit import VERIFIED, Export, Transit
from raftq.queue.structures.ranges import RangeSet, union


class Captures:
    """The partitions of one cut. Each is encoded only when it is read or about to change, so a cut is short."""

    def __init__(self, state: State) -> None:
        self._state = state
        self._unchanged: dict[object, tuple[int, int, int]] = {}
        self._streams: dict[object, Iterator[bytes]] = {}
        self._to_unfold: set[object] = set()
        self._room_bytes = MAX_STATE_BYTES
        """What unfolding may still add. Beyond that, a group would have no room to restore the cut."""
        state.open_snapshots.append(ref(self, state.open_snapshots.remove))

    def add(self, partition: Partition, now: int, *, level: int = FEATURE_LEVEL) -> None:
        """`level` is the highest feature level of what will load the state."""
        if not levels.KEPT_FILES.at(level) and compat.can_unfold(partition):
            added_bytes = compat.added_bytes(partition)
            if added_bytes <= self._room_bytes:
                self._room_bytes -= added_bytes
                self._to_unfold.add(partition)
        shared = self._state.shared
        self._unchanged[partition] = shared.next_delivery, now, shared.unfinished_tick

    def keep(self, item: object) -> None:
        """The item is about to change."""
        if isinstance(item, Partition) and (found := self._unchanged.pop(item, None)):
            shown = compat.unfolded(item) if item in self._to_unfold else item
            self._to_unfold.discard(item)
            stream = state_stream.encode(Export(shown, [], {}, found[0], b"", {}, *found[1:]))
            self._streams[item] = chain((next(stream),), stream)

    def stream(self, partition: Partition) -> Iterator[bytes]:
        """Once for each `add`: the state at that call, however the partition has changed since."""
        self.keep(partition)
        yield from self._streams.pop(partition)


def folded(parts: list[bytes], audit_from: int) -> RangeSet:
    """The settled messages of a captured state whose history has ended. Raises: RaftqError."""
    if not levels.KEPT_FILES.at(state_stream.needed_level(parts)):
        return RangeSet()
    return union(finish(state_stream.decode(parts)).partition.line.folded.covered(0, audit_from))


def importable(
    key: tuple[int, int], parts: list[bytes], offsets: RangeSet, arrived: Collection[str]
) -> Iterator[bytes]:
    """Turn a captured state into one that an import accepts, with no delivery or shipment in flight.

    Args:
        key: The partition's queue id and number.
        parts: The captured stream.
        offsets: Those of the batches that were saved with it.
        arrived: The subscriptions whose dead letters in flight are in the target's captured state.

    Raises: Corrupted if the state is damaged or needs other batches; UnsupportedVersion.
    """
    transit = Transit(QueueId(key[0]), PartitionNumber(key[1]), 1, VERIFIED, 1)
    transit.parts, transit.offsets = parts, offsets
    export = loading.result(transit)
    if isinstance(export, RaftqError):
        raise export
    partition, now, state = export.partition, export.fenced_at, State()
    meta = Meta(Index(0), Term(0), Micros(now), 0)
    state.shared.level = levels.BACKUPS.level
    for subscription in partition.subscriptions.values():
        for holder in sorted(subscription.in_flight.holders()):
            if holder and holder not in state.sessions:
                state.open_session(SessionId(holder), now)
    state.put_transit(transit)
    loading.install(state, transit, now)
    partition.lease_keys = []  # Handles from after the cut name deliveries that it will use again.
    for name, subscription in partition.subscriptions.items():
        if shipment := subscription.dead.shipment:
            following = shipment._replace(sequence=shipment.sequence + (name in arrived))
            forward(state, meta, Forward(partition.queue, partition.number, name, following, ()))
        losses.requeue_all(state, meta, partition, subscription)
    return state_stream.encode(source.detach(state, partition, 0, now))
