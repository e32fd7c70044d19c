"""The steps of a move in the group that the partition leaves."""

from raftq.errors import RETRY_SOON_SECONDS, Busy, InvalidArgument
from raftq.ids import SessionId
from raftq.machine import Applied, Meta
from raftq.queue.commands.move import Move
from raftq.queue.effects import Fenced, Result
from raftq.queue.journal import DEPARTED, Change
from raftq.queue.moving import losses
from raftq.queue.moving.guests import guest_id, new_guest
from raftq.queue.replies import MoveStep, Received, no_partition
from raftq.queue.state.group import State
from raftq.queue.state.partition import FoldProgress, Partition
from raftq.queue.state.sessions import Guest, Session
from raftq.queue.state.transit import FENCED, GONE, OPEN, Export, Transit


def has_ended(command: Move) -> InvalidArgument:
    return InvalidArgument(f"move {command.move} of queue {command.queue} has ended")


def fence(state: State, meta: Meta, command: Move) -> Result[MoveStep]:
    key = (command.queue, command.partition)
    if (transit := state.transits.get(key)) is not None:
        is_retry = (transit.move, transit.phase) == (command.move, FENCED)
        return Applied(MoveStep(FENCED) if is_retry else has_ended(command))
    partition = state.partitions.get(key)
    if partition is None:
        return Applied(no_partition(*key))
    if command.move <= partition.last_move:
        return Applied(has_ended(command))
    # Only this cluster can find out whether a shipment has arrived.
    if command.is_external and any(each.dead.shipment for each in partition.subscriptions.values()):
        text = f"queue {command.queue} is forwarding dead letters; retry"
        return Applied(Busy(text, retry_after=RETRY_SOON_SECONDS))
    transit = Transit(*key, command.move, FENCED, partition.arrival)
    transit.since, transit.passed = meta.log_time, partition.line.passed
    transit.export = detach(state, partition, command.origin, meta.log_time)
    state.put_transit(transit)
    return Applied(MoveStep(FENCED), (Fenced(*key),))


def detach(state: State, partition: Partition, origin: int, now: int) -> Export:
    """Remove the partition and its guests from the state. Other sessions' deliveries get guests."""
    key, shared = (partition.queue, partition.number), state.shared
    state.touch(partition)
    state.touch(shared)
    resident = state.guests_in(*key)
    guests = {each.id: each for each in resident}
    for each in resident:
        state.touch(each)
    holders: dict[int, int] = {}
    for subscription in partition.subscriptions.values():
        for number in sorted(subscription.in_flight.holders()):
            if number and number not in guests and number not in holders:
                session = state.sessions[number]
                holders[number] = guest_id(origin, number, *key)
                guest = new_guest(Guest(origin, session.id, *key), session.owner, now)
                _take_over(guests.setdefault(SessionId(holders[number]), guest), session)
        state.forget_deliveries(subscription)
    for each in resident:
        state.requeueing.pop(each.id, None)
        state.close_session(each)
    is_last = len(state.queues[partition.queue]) == 1
    deleted = shared.deleted.get(partition.queue, {}) if is_last else {}
    state.remove_partition(partition)
    partition.line.change_group(passed=0)
    partition.folding = FoldProgress()
    moved, times = list(guests.values()), (now, shared.unfinished_tick)
    return Export(
        partition, moved, holders, shared.next_delivery, shared.lease_key, deleted, *times
    )


def _take_over(guest: Session, session: Session) -> None:
    guest.attachment = max(guest.attachment, session.attachment)
    guest.requeueing = session.requeueing or guest.requeueing
    guest.want(session.wanted)
    for number, (kind, reply) in session.replies.items():
        if isinstance(reply, Received) and number >= guest.wanted:
            guest.replies.setdefault(number, (kind, reply))


def unfence(state: State, meta: Meta, command: Move) -> Result[MoveStep]:
    """Cancel the move. If the fence has not been applied yet, it never will be."""
    key = (command.queue, command.partition)
    transit, partition = state.transits.get(key), state.partitions.get(key)
    if transit is not None and (transit.move, transit.phase) == (command.move, FENCED):
        return Applied(MoveStep(OPEN), losses.install(state, meta, transit))
    if partition is not None and partition.last_move < command.move:
        state.touch(partition)
        partition.last_move = command.move
    return Applied(MoveStep(GONE if partition is None else OPEN))


def depart(state: State, meta: Meta, command: Move) -> Result[MoveStep]:
    """Delete the fenced partition, which is in service elsewhere."""
    key = (command.queue, command.partition)
    transit, partition = state.transits.get(key), state.partitions.get(key)
    if partition is not None and partition.last_move < command.move:
        return Applied(InvalidArgument(f"move {command.move} has not fenced queue {command.queue}"))
    if transit is not None and (transit.move, transit.phase) == (command.move, FENCED):
        record = Transit(*key, command.move, GONE, transit.arrival)
        record.since, record.destination = meta.log_time, command.destination
        assert transit.export is not None, "a fenced partition has its export"
        record.passed = transit.passed
        record.audit_us = transit.export.partition.config.audit_retention_us
        state.put_transit(record)
        if state.journal is not None:
            _record_departure(state.journal, transit.export.partition, command)
    return Applied(MoveStep(GONE))


def _record_departure(journal: list[Change], partition: Partition, command: Move) -> None:
    if command.destination:
        partition.journal = journal  # It has none if it was fenced before the journal began.
        for subscription in partition.subscriptions.values():
            partition.record_removal(subscription, "moved")
    journal.append(
        Change(DEPARTED, command.queue, command.partition, "", start=0, stop=0, move=command.move)
    )


def forget(state: State, _: Meta, command: Move) -> Result[MoveStep]:
    key = (command.queue, command.partition)
    if (transit := state.transits.get(key)) is not None and transit.phase == GONE:
        state.remove_transit(transit)
        state.note_dropped(*key)
    return Applied(MoveStep(GONE))
