"""Opens producers, and records which user owns a session or a producer.

CLAIM and OPEN_AS record the owner, and the server enforces that ownership (`server.access.ownership`). A user is an id
here, and 0 is no owner.
"""

from collections.abc import Iterable

from raftq.base import levels
from raftq.base.ids import PartitionNumber, ProducerId, QueueId
from raftq.base.limits import MAX_PRODUCERS
from raftq.base.security.permissions import NODE_USER
from raftq.broker.queue.commands.core import Claim, OpenProducer, OpenSession
from raftq.broker.queue.consuming.delivery_lookup import find_delivery
from raftq.broker.queue.consuming.session_commands import open_session
from raftq.broker.queue.effects import Result
from raftq.broker.queue.replies import ProducerOpened, SessionOpened, no_partition
from raftq.broker.queue.state.group import QueueGroupState
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.state.producers import EPOCH_MAX
from raftq.broker.queue.state.sessions import Session
from raftq.broker.queue.state.tenants import displaces, make_room_for_producer
from raftq.broker.queue.state.transit import FENCED, VERIFIED
from raftq.log.machine import Applied, Meta


def open_producer(state: QueueGroupState, meta: Meta, command: OpenProducer) -> Result[ProducerOpened]:
    """Give a producer a new epoch, or report its current one, by the rules in `state.producers`."""
    partition = state.partitions.get((command.queue, command.partition))
    if partition is None:
        return Applied(no_partition(command.queue, command.partition))
    producer = partition.producers.get(command.producer)
    # `opener` is a random id that tells a retry from another client's open. `tenant` is the requesting user.
    unnamed = state.has(levels.EVICTION) and command.opener == command.producer
    is_taken = producer is not None and producer.epoch == command.epoch and displaces(command.tenant, producer.owner)
    is_new_name = (producer is None or is_taken) and not unnamed
    if is_new_name and (refusal := make_room_for_producer(state, command.tenant, MAX_PRODUCERS)):
        return Applied(refusal)
    state.touch(partition)
    if producer is not None:
        partition.producers.touch(producer)
    if is_taken:
        state.remove_producer(partition, command.producer)
        producer = None
    opened = producer is None or producer.epoch == command.epoch
    if producer is None:
        _advance_epoch(state, partition, 0)
        producer = state.open_producer(partition, command.producer, partition.epoch, meta.log_time, unnamed=unnamed)
        producer.opener = command.opener
    elif opened:
        _advance_epoch(state, partition, producer.epoch)
        producer.epoch, producer.opener = partition.epoch, command.opener
    if producer.opener == command.opener:
        producer.next_sequence = max(producer.next_sequence, command.min_sequence)
        producer.used = meta.log_time
        if command.tenant:
            state.set_producer_owner(partition, command.producer, command.tenant.user)
    return Applied(
        ProducerOpened(
            ProducerId(command.producer),
            producer.epoch,
            producer.next_sequence - 1,
            producer.last_offset,
            producer.opener == command.opener,
            partition.evicted.max_time(meta.log_time) if unnamed else -1,
        )
    )


def _advance_epoch(state: QueueGroupState, partition: Partition, fenced: int) -> None:
    """Advance the partition's epoch. With `levels.CLEANUP` it wraps around, and never repeats the `fenced` one."""
    if not state.has(levels.CLEANUP):
        partition.epoch += 1
        return
    following = partition.epoch % EPOCH_MAX + 1
    partition.epoch = following % EPOCH_MAX + 1 if following == fenced else following


def claim(state: QueueGroupState, _: Meta, command: Claim) -> Result[None]:
    """Give a session or a producer to a user. This does nothing if it no longer exists."""
    partition = state.partitions.get((command.queue, command.partition))
    # `number` is a session's id if `queue` is 0, and otherwise a producer's.
    if not command.queue and (session := state.sessions.get(command.number)) is not None:
        state.touch(session)
        state.set_session_owner(session, command.owner)
    elif partition is not None and command.number in partition.producers:
        state.touch(partition)
        state.set_producer_owner(partition, command.number, command.owner)
    return Applied(None)


def open_as(
    state: QueueGroupState, meta: Meta, command: OpenSession | OpenProducer
) -> Result[SessionOpened | ProducerOpened]:
    """Open a session or producer that the command's user owns."""
    if isinstance(command, OpenSession):
        return open_session(state, meta, command)
    return open_producer(state, meta, command)


class OwnerLookup:
    """A read-only view of the owners of a group's sessions, producers and deliveries."""

    def __init__(self, state: QueueGroupState) -> None:
        self._state = state

    def of_sessions(self) -> Iterable[int]:
        return self._state.session_holdings.owners()

    def of_named_producers(self) -> Iterable[int]:
        return self._state.producer_holdings.owners()

    def session(self, session: int) -> int | None:
        """Return the session's owner; None for an unknown session."""
        found = self._state.sessions.get(session)
        return None if found is None else found.owner

    def subscriptions_held(self, session: Session) -> set[str]:
        """Return the names of the subscriptions in which a session has deliveries in flight."""
        places = (self._state.held(session, each) for each in self._state.held_from(session, 0))
        return {subscription.name for _, subscription in filter(None, places)}

    def producer(self, queue: QueueId, partition: PartitionNumber, producer: int) -> int:
        found = self._state.partitions.get((queue, partition))
        return found.producers[producer].owner if found and producer in found.producers else 0

    def delivery(self, queue: QueueId, partition: PartitionNumber, subscription: str, delivery: int) -> int | None:
        """Return a delivery's owner; None if it has not been made yet, or its partition may be about to open.

        The owner of a delivery in a partition that has left is checked in its present group.
        """
        if (queue, partition) not in self._state.partitions:
            transit = self._state.transits.get((queue, partition))
            # In these phases of a move, the partition may yet go into service here.
            return None if transit is not None and transit.phase in (FENCED, VERIFIED) else 0
        if delivery >= self._state.shared.next_delivery:
            return None
        held = find_delivery(self._state, (queue, partition, subscription, delivery, 0, 0))
        if held is None:
            return 0
        # A lease has no session: only its signed receipt handle settles it.
        return self.session(held.flight.session) if held.flight.session else NODE_USER
