"""Decodes a partition's exported state, adapts it to this group, and puts it into service.

The target of a move uses it, and so does a source whose move is cancelled. Decoding is a pure function of the
move's record, the `TransitRecord`, and is cached there. LOAD advances it by a bounded amount.
The command that needs the result finishes it, so no decision depends on how far a replica had come.
"""

from collections.abc import Callable, Generator, Iterable
from typing import Any, Final

from raftq.base import levels
from raftq.base.ids import SessionId
from raftq.base.limits import DEADLINE_FLOOR_US, SESSION_EXPIRES_US
from raftq.broker.queue.administration import jumping
from raftq.broker.queue.consuming.fairness import adapt
from raftq.broker.queue.effects import Effect, Opened
from raftq.broker.queue.moving import state_stream
from raftq.broker.queue.moving.guests import guest_id
from raftq.broker.queue.moving.rebase import rebase
from raftq.broker.queue.replies import Committed
from raftq.broker.queue.state import portable
from raftq.broker.queue.state.export import DetachedPartition
from raftq.broker.queue.state.group import QueueGroupState
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.state.standby import StandbyGeneration
from raftq.broker.queue.state.transit import TransitRecord
from raftq.broker.queue.structures.chunks import Steps, batches, run
from raftq.errors import Corrupted, RaftqError

LOAD_STEPS: Final = 24
"""The steps of decoding that one LOAD or PREPARE runs."""
FOREIGN_STATE: Final = "the state belongs to another partition, or to another kind of queue"
LEASE_KEY_BYTES: Final = 16
_LEASE_KEYS_MAX: Final = 16
"""A lease's signed receipt handle stays valid over this many moves to groups with other signing keys."""


def resume(record: TransitRecord | StandbyGeneration, begin: Callable[[], Generator[None, None, Any]]) -> Steps:
    """Continue a decoding, or `begin` it. Its progress is in the record, so the caller may stop after any step."""
    while record.loaded is None:
        decoding: Generator[None, None, Any] = record.loading or begin()
        record.loading = decoding
        try:
            next(decoding)
        except StopIteration as end:
            record.loading = None
            record.loaded = end.value
        yield


def steps(transit: TransitRecord) -> Steps:
    """Continue decoding a moving partition's state, a step at a time."""
    return resume(transit, lambda: _load(transit))


def result(transit: TransitRecord) -> DetachedPartition | RaftqError:
    """Finish the decoding, and return the state or why it cannot be used."""
    run(steps(transit))
    assert transit.loaded is not None
    return transit.loaded


def _load(transit: TransitRecord) -> Generator[None, None, DetachedPartition | RaftqError]:
    """Decode, check and adapt the state.

    A source whose move is cancelled decodes a copy of its own export. Snapshots still read the original,
    which must not change at each replica's own pace.
    """
    # The source has the frozen state in `export`, and the target its encoding in `parts`.
    parts = state_stream.encode(transit.export) if transit.export else iter(transit.parts)
    try:
        export = yield from state_stream.decode(parts)
        return (yield from adapted(transit, export))
    except RaftqError as error:
        return error.with_traceback(None)


def adapted(transit: TransitRecord, export: DetachedPartition) -> Generator[None, None, DetachedPartition]:
    """Check a state, and adapt it to this group. Only one that was just decoded can have its times shifted.

    Raises: Corrupted.
    """
    yield from _check(transit, export.partition)
    sessions = export.holders  # By session, the proxy (guest) that takes over its deliveries.
    if transit.replaced:  # It comes from another cluster.
        export = _with_bound_keys(export)
        sessions = _rename(transit, export)
    partition = yield from rebase(
        export.partition,
        shift=transit.shift,  # This group's log time less the source's.
        sessions=sessions,
        index=transit.loaded_at,  # The entry at which the decoding began.
        keeps_owners=transit.replaced is None,
    )
    if partition.skips_retries:
        yield from partition.backlog.restore_unevictable()
    for guest in export.guests if transit.loaded_at else ():
        for number, (kind, reply) in guest.replies.items():
            # A retry waits until this index is applied, and this log may never reach the source's.
            if isinstance(reply, Committed):
                guest.replies[number] = (kind, reply._replace(index=transit.loaded_at))
    return export._replace(
        partition=partition,
        fenced_at=export.fenced_at + transit.shift,
        unfinished_tick=export.unfinished_tick and export.unfinished_tick + transit.shift,
    )


def _check(transit: TransitRecord, partition: Partition) -> Steps:
    """Check that the state is this partition's, and that all messages that it needs are here. Raises: Corrupted."""
    if transit.export:
        return  # The partition has never left.
    if transit.replaced:
        fits = not partition.config.differs_in_order(transit.replaced.config)
    else:
        fits = partition.queue == transit.queue
    if not fits or partition.number != transit.number or partition.next_offset < transit.copied:
        raise Corrupted(FOREIGN_STATE)
    for gaps in batches(
        # `offsets` are the imported messages.
        transit.offsets.missing(partition.bounds.needed_from, partition.next_offset)
    ):
        error = lacks_messages(partition, gaps)
        if error is not None:
            raise error
        yield


def lacks_messages(partition: Partition, gaps: Iterable[tuple[int, int]]) -> Corrupted | None:
    """The refusal of a copy with these gaps, if the partition could deliver or retain a message in one."""
    for start, stop in gaps:
        if not partition.may_lack(start, stop):
            return Corrupted(f"the copy lacks messages between offsets {start} and {stop - 1}")
    return None


def _with_bound_keys(export: DetachedPartition) -> DetachedPartition:
    """Append the queue's old id to the keys that sign its receipt handles, which other queues there share."""
    partition = export.partition
    suffix = partition.queue.to_bytes(4, "little")
    keys = filter(None, (*partition.lease_keys, export.lease_key))
    partition.lease_keys = [key + suffix if len(key) == LEASE_KEY_BYTES else key for key in keys]
    return export._replace(lease_key=b"")


def _rename(transit: TransitRecord, export: DetachedPartition) -> dict[int, int]:
    """Give a partition from another cluster its queue id here; returns the new ids of its sessions."""
    export.partition.rename(transit.queue)
    renamed: dict[int, int] = {}
    for guest in export.guests:
        assert guest.guest is not None, "only guests are exported"
        guest.guest = guest.guest._replace(queue=transit.queue)
        renamed[guest.id] = guest_id(*guest.guest)
        guest.id = SessionId(renamed[guest.id])
        # The ids of users, and those of the queues in replies, mean others in this cluster.
        guest.owner = 0
        guest.replies = {}
    return renamed | {holder: renamed[guest] for holder, guest in export.holders.items()}


def install(state: QueueGroupState, transit: TransitRecord, now: int) -> tuple[Effect, ...]:
    """Put the decoded partition and its proxy sessions (`guests`) into service, and remove the move's record."""
    export = result(transit)
    assert isinstance(export, DetachedPartition), f"a verified state cannot be loaded: {export}"
    partition = export.partition
    shared = state.shared
    state.remove_transit(transit)
    state.touch(shared)
    # If a delivery id were used again, an old receipt could settle the new delivery.
    shared.next_delivery = max(shared.next_delivery, export.next_delivery)
    shared.unfinished_tick = max(shared.unfinished_tick, min(export.unfinished_tick, now))
    for reason, messages in export.deleted.items():
        state.count_deleted(partition.queue, reason, messages)
    # Clients still have receipt handles that the former groups have signed.
    keys = dict.fromkeys(filter(None, (*partition.lease_keys, export.lease_key)))
    partition.lease_keys = list(keys)[-_LEASE_KEYS_MAX:]
    partition.arrival = transit.arrival  # Storage indexes batches by this count of imports.
    partition.last_move = transit.move
    partition.bounds.change_group(transit.passed)
    if state.has(levels.SPARED_BACKLOGS):
        portable.begin_sparing(partition)
    if state.has(levels.BARE_LOGS):
        portable.drop_stand_in(partition)
    if transit.replaced and state.has(levels.DEATH_REPORTS):  # A copy from outside has no record of reports.
        portable.begin_reports(partition)
    if transit.replaced:
        partition.configure(*transit.replaced, sealed=False, keeps_floor=state.has(levels.LASTING_FLOORS))
        adapt(partition)  # Gives it the ready queues and limits of that configuration.
    # Consumers could not settle during the pause, as after a leader change.
    grace = min(DEADLINE_FLOOR_US, now - export.fenced_at)
    if grace > 0:
        for subscription in partition.subscriptions.values():
            subscription.in_flight.postpone(now, grace)
    if now < export.fenced_at:  # This log time is slightly behind, and `used` must never decrease.
        for producer in partition.producers.values():
            producer.used = min(producer.used, now)
    for guest in export.guests:
        guest.used = now
        guest.check_at = now + SESSION_EXPIRES_US
        state.add_session(guest)
    state.adopt_partition(partition)
    jumping.reach_floor(state, partition, transit.floor)
    return (Opened(partition.queue, partition.number), *partition.available)
