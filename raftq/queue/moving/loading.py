"""Decodes a partition's exported state, adapts it to this group, and puts it into service.

Decoding is a pure function of the `Transit`, and is cached there. LOAD advances it by a bounded amount.
The command that needs the result finishes it, so no decision depends on how far a replica had come.
"""

from collections.abc import Generator
from typing import Final

from raftq.errors import Corrupted, RaftqError
from raftq.ids import SessionId
from raftq.limits import DEADLINE_FLOOR_MICROS, SESSION_EXPIRES_MICROS
from raftq.queue.consuming.fairness import adapt
from raftq.queue.effects import Effect, Opened
from raftq.queue.moving import state_stream
from raftq.queue.moving.guests import guest_id
from raftq.queue.moving.rebase import rebase
from raftq.queue.replies import Committed
from raftq.queue.state.group import State
from raftq.queue.state.partition import Partition
from raftq.queue.state.transit import Export, Transit
from raftq.queue.structures.chunks import Steps, batches, run

LOAD_STEPS: Final = 24
LEASE_KEY_BYTES: Final = 16
_LEASE_KEYS_MAX: Final = 16
"""A lease outlives this many moves to groups with other keys."""


def steps(transit: Transit) -> Steps:
    """The rest of the decoding."""
    while transit.loaded is None:
        transit.loading = transit.loading or _load(transit)
        try:
            next(transit.loading)
        except StopIteration as end:
            transit.loading, transit.loaded = None, end.value
        yield


def result(transit: Transit) -> Export | RaftqError:
    run(steps(transit))
    assert transit.loaded is not None
    return transit.loaded


def _load(transit: Transit) -> Generator[None, None, Export | RaftqError]:
    parts = state_stream.encode(transit.export) if transit.export else iter(transit.parts)
    try:
        export = yield from state_stream.decode(parts)
        yield from _check(transit, export.partition)
    except RaftqError as error:
        return error.with_traceback(None)
    if transit.replaced:
        export = _with_bound_keys(export)
    sessions = _rename(transit, export) if transit.replaced else export.holders
    partition = yield from rebase(
        export.partition,
        shift=transit.shift,
        sessions=sessions,
        index=transit.loaded_at,
        keeps_owners=transit.replaced is None,
    )
    if partition.skips_retries:
        yield from partition.backlog.restore_unevictable()
    for guest in export.guests if transit.loaded_at else ():
        for number, (kind, reply) in guest.replies.items():
            if isinstance(reply, Committed):  # A retry waits until this index is applied.
                guest.replies[number] = (kind, reply._replace(index=transit.loaded_at))
    return export._replace(
        partition=partition,
        fenced_at=export.fenced_at + transit.shift,
        unfinished_tick=export.unfinished_tick and export.unfinished_tick + transit.shift,
    )


def _check(transit: Transit, partition: Partition) -> Steps:
    """Raises: Corrupted unless the state is this partition's, and all the messages it needs are here."""
    if transit.export:
        return
    if transit.replaced:
        fits = not partition.config.differs_in_order(transit.replaced[1])
    else:
        fits = partition.queue == transit.queue
    if not fits or partition.number != transit.number or partition.next_offset < transit.copied:
        raise Corrupted("the state belongs to another partition, or to another kind of queue")
    for gaps in batches(transit.offsets.missing(partition.line.needed_from, partition.next_offset)):
        for start, stop in gaps:
            if not partition.may_lack(start, stop):
                raise Corrupted(f"the copy lacks messages between offsets {start} and {stop - 1}")
        yield


def _with_bound_keys(export: Export) -> Export:
    """Append the queue's old id to its cluster's lease keys, which also sign for other queues there."""
    partition = export.partition
    suffix = partition.queue.to_bytes(4, "little")
    keys = filter(None, (*partition.lease_keys, export.lease_key))
    partition.lease_keys = [key + suffix if len(key) == LEASE_KEY_BYTES else key for key in keys]
    return export._replace(lease_key=b"")


def _rename(transit: Transit, export: Export) -> dict[int, int]:
    """Give a partition from another cluster its queue id here; returns the new ids of its sessions."""
    export.partition.rename(transit.queue)
    renamed: dict[int, int] = {}
    for guest in export.guests:
        assert guest.guest is not None, "only guests are exported"
        guest.guest = guest.guest._replace(queue=transit.queue)
        renamed[guest.id] = guest_id(*guest.guest)
        guest.id, guest.owner, guest.replies = SessionId(renamed[guest.id]), 0, {}
    return renamed | {holder: renamed[guest] for holder, guest in export.holders.items()}


def install(state: State, transit: Transit, now: int) -> tuple[Effect, ...]:
    """Replace the record by its partition."""
    export = result(transit)
    assert isinstance(export, Export), f"a verified state cannot be loaded: {export}"
    partition, shared = export.partition, state.shared
    state.remove_transit(transit)
    state.touch(shared)
    shared.next_delivery = max(shared.next_delivery, export.next_delivery)
    shared.unfinished_tick = max(shared.unfinished_tick, min(export.unfinished_tick, now))
    for reason, messages in export.deleted.items():
        state.count_deleted(partition.queue, reason, messages)
    keys = dict.fromkeys(filter(None, (*partition.lease_keys, export.lease_key)))
    partition.lease_keys = list(keys)[-_LEASE_KEYS_MAX:]
    partition.arrival, partition.last_move = transit.arrival, transit.move
    partition.line.change_group(transit.passed)
    if transit.replaced:
        partition.configure(*transit.replaced, sealed=False)
        adapt(partition)
    # Consumers could not settle during the pause, as after a leader change.
    if (grace := min(DEADLINE_FLOOR_MICROS, now - export.fenced_at)) > 0:
        for subscription in partition.subscriptions.values():
            subscription.in_flight.postpone(now, grace)
    if now < export.fenced_at:  # This log time is slightly behind, and `used` must never decrease.
        for producer in partition.producers.values():
            producer.used = min(producer.used, now)
    for guest in export.guests:
        guest.used, guest.check_at = now, now + SESSION_EXPIRES_MICROS
        state.add_session(guest)
    state.adopt_partition(partition)
    return (Opened(partition.queue, partition.number), *partition.available)
