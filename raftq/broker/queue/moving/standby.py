"""Applies the steps that keep a standby partition up to date with its primary in another cluster.

A standby is an import that takes one state after another. Its mirror, the process that copies to it, begins with
FOLLOW. For each checkpoint of the primary it sends BATCHES, and then the state, with STAGE, PREPARE and SAVE. Once
all partitions have saved theirs, the metadata commits the checkpoint, which is called a *generation*. The group
learns that from CONFIRM, or from the next SAVE or FOLLOW.

Rules:
1. The `move` of these commands is the mirror's fencing token, its *run*. FOLLOW admits a higher run and ends the
   others, so that two mirrors never mix their states.
2. A state is saved only if it decodes, and all the messages that it needs are here. At a promotion the
   primary may be gone, and nothing can be fetched again.
3. The state of the last committed generation stays until a later one is committed. Otherwise a promotion
   would open partitions at different checkpoints.
"""

from collections.abc import Generator
from itertools import islice

from raftq.base import levels
from raftq.base.batch import Buffer
from raftq.base.ids import QueueId
from raftq.broker.queue.commands import move
from raftq.broker.queue.commands.move import Move
from raftq.broker.queue.effects import Result
from raftq.broker.queue.moving import delta, loading, state_stream
from raftq.broker.queue.moving.target import lacks_level, progress, replace_empty
from raftq.broker.queue.replies import MoveStep, no_partition
from raftq.broker.queue.state.export import DetachedPartition
from raftq.broker.queue.state.group import QueueGroupState
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.state.standby import StandbyGeneration, StandbyState
from raftq.broker.queue.state.transit import COPYING, TransitRecord
from raftq.broker.queue.structures.chunks import Steps, run
from raftq.errors import Corrupted, ProducerFenced, QueueNotEmpty, RaftqError
from raftq.log.machine import Applied, Meta


def run_has_ended(queue: int) -> ProducerFenced:
    return ProducerFenced(f"queue {queue} was promoted, or another mirror has taken it over")


def follow(state: QueueGroupState, meta: Meta, command: Move) -> Result[MoveStep]:
    """Begin a run. The first one replaces a partition that was never used or promoted."""
    partition = state.partitions.get(command.key)
    if partition is not None:
        if partition.last_move or partition.has_had_messages:
            return Applied(QueueNotEmpty(f"queue {command.queue} has a partition in service"))
        arrival = partition.arrival + 1  # Storage indexes batches by this count of imports.
        first = TransitRecord(*command.key, command.move, COPYING, arrival, since=meta.log_time)
        subscriptions = [each.spec for each in partition.subscriptions.values()]
        # These actions reuse the fields `origin`, `stream` and `position`; `commands.move` has a table.
        first.standby = StandbyState(source_queue=command.stream, subscriptions=subscriptions)
        return replace_empty(state, partition, first)
    transit = state.transits.get(command.key)
    if transit is None:
        return Applied(no_partition(*command.key))
    standby = transit.standby
    if standby is None or command.move < transit.move:
        return Applied(run_has_ended(command.queue))
    if command.move > transit.move:
        _note_committed(state, transit, standby, generation=command.origin)
        if standby.saved and not standby.at(standby.committed) and state.has(levels.KEPT_FILES):
            # Without a state, all imported messages are needed, but replicas may have dropped these.
            for each in standby.saved[0].partition.gone(0, transit.copied):
                transit.offsets.take(*each)
        _drop_uncommitted(standby)  # The new run uses their numbers again.
        transit.move = command.move
    return Applied(progress(transit))


def continue_run(state: QueueGroupState, meta: Meta, command: Move, body: Buffer) -> Result[MoveStep]:
    """Apply STAGE, PREPARE, SAVE or CONFIRM, unless its run has ended (rule 1)."""
    transit = state.transits.get(command.key)
    if transit is None or transit.standby is None or transit.move != command.move:
        return Applied(run_has_ended(command.queue))
    standby = transit.standby
    refusal: RaftqError | None = None
    if command.action == move.STAGE:
        refusal = _stage(state, transit, standby, command, body)
    elif command.action == move.PREPARE and standby.incoming is not None:
        # Otherwise SAVE would decode all of it at once, and pause the node.
        run(islice(steps(standby.incoming, command.queue), loading.LOAD_STEPS))
    elif command.action == move.SAVE:
        refusal = _save(state, meta, transit, standby, command, arrived=body)
    elif command.action == move.CONFIRM:
        _note_committed(state, transit, standby, generation=command.origin)
    return Applied(refusal or progress(transit))


def _stage(
    state: QueueGroupState, transit: TransitRecord, standby: StandbyState, command: Move, data: Buffer
) -> Corrupted | None:
    """Append a part to the incoming state, or begin a newer one. Any other part is ignored."""
    number = command.stream
    base_number = command.origin
    newest = max((each.number for each in (*standby.saved, standby.incoming) if each), default=0)
    incoming = StandbyGeneration(number) if number > newest else standby.incoming
    if incoming is None or incoming.number != number or incoming.size != command.position:
        return None
    base = next((each.parts for each in standby.saved if each.number == base_number), [])
    try:
        part = delta.expand(data, base)  # A part is sent as its difference from a saved state.
    except Corrupted as error:
        return error.with_traceback(None)
    state.touch(transit)
    incoming.parts.append(part)
    incoming.loading = incoming.loaded = None
    standby.incoming = incoming
    return None


def _save(
    state: QueueGroupState, meta: Meta, transit: TransitRecord, standby: StandbyState, command: Move, *, arrived: Buffer
) -> RaftqError | None:
    """Verify the incoming state (rule 2). It replaces an earlier one that was not committed."""
    incoming = standby.incoming
    if incoming is None or incoming.number != command.stream:
        return None
    run(steps(incoming, transit.queue))
    if isinstance(incoming.loaded, RaftqError):
        return incoming.loaded
    new = incoming.partition
    compares = bool(command.position)
    refusal = lacks_level(state, new) or _mismatch(transit, standby, new, compares=compares)
    if refusal is not None:
        return refusal
    _note_committed(state, transit, standby, generation=command.origin)
    _drop_uncommitted(standby)
    incoming.shift = command.shift  # This group's log time less the primary's.
    # The subscriptions whose forwarded dead letters are in the dead-letter queue's checkpoint.
    incoming.arrived = bytes(arrived).decode(errors="replace").split()
    standby.saved.append(incoming)
    transit.since = meta.log_time
    transit.optional_below = 0  # From now on, replicas may lack no needed message.
    return None


def _drop_uncommitted(standby: StandbyState) -> None:
    standby.saved = [each for each in standby.saved if each.number <= standby.committed]
    standby.incoming = None


def _note_committed(state: QueueGroupState, transit: TransitRecord, standby: StandbyState, generation: int) -> None:
    """Free what only the generations before this one need (rule 3)."""
    state.touch(transit)
    standby.committed = max(standby.committed, generation)
    current = standby.at(standby.committed)
    if current is not None:
        del standby.saved[: standby.saved.index(current)]
        transit.offsets.forget_below(current.partition.bounds.needed_from)
        # Otherwise the gaps between imported batches would pile up behind an old message.
        folded = current.partition.bounds.folded  # Finished messages, kept only as totals.
        for each in folded.covered(current.partition.bounds.needed_from, transit.copied):
            transit.offsets.include(*each)


def _mismatch(transit: TransitRecord, standby: StandbyState, new: Partition, *, compares: bool) -> Corrupted | None:
    """Why the new state does not fit the batches here, if it does not.

    `compares` also finds acks that a recovery of the primary has undone, whose messages may be gone.
    """
    assert transit.replaced is not None, "a standby has replaced an empty partition"
    if new.number != transit.number or new.config.differs_in_order(transit.replaced.config):
        return Corrupted(loading.FOREIGN_STATE)
    if new.next_offset < transit.copied:
        text = f"the state ends at offset {new.next_offset}, and the copy at {transit.copied}"
        return Corrupted(text)
    absent = list(transit.offsets.missing(new.bounds.needed_from, new.next_offset))
    if compares and standby.saved:
        old = standby.saved[0].partition
        absent += old.gone(old.bounds.needed_from, old.next_offset)
    return loading.lacks_messages(new, absent)


def steps(generation: StandbyGeneration, queue: QueueId) -> Steps:
    """Continue decoding a generation's state, a step at a time."""
    return loading.resume(generation, lambda: _decode(generation.parts, queue))


def _decode(parts: list[bytes], queue: QueueId) -> Generator[None, None, DetachedPartition | RaftqError]:
    try:
        export = yield from state_stream.decode(parts)
    except RaftqError as error:
        return error.with_traceback(None)
    export.partition.rename(queue)
    return export
