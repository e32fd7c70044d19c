"""The steps that keep a standby partition up to date: an import that takes one state after another.

Rules:
1. The `move` of these commands is the *run* of a mirror. FOLLOW admits a higher run, and ends the others.
2. A state is saved only if it decodes, and all the messages that it needs are here.
3. The state of the last committed generation stays until a later one is committed.
"""

from collections.abc import Generator
from itertools import islice

from raftq import levels
from raftq.batch import Buffer
from raftq.errors import Corrupted, ProducerFenced, QueueNotEmpty, RaftqError
from raftq.ids import QueueId
from raftq.machine import Applied, Meta
from raftq.queue.commands.move import Move
from raftq.queue.effects import Fenced, Result
from raftq.queue.moving import delta, loading, state_stream
from raftq.queue.moving.target import lacks_level, progress
from raftq.queue.replies import MoveStep, no_partition
from raftq.queue.state.group import State
from raftq.queue.state.partition import Partition
from raftq.queue.state.standby import Generation, Standby
from raftq.queue.state.transit import COPYING, Transit
from raftq.queue.structures.chunks import Steps, run


def run_has_ended(queue: int) -> ProducerFenced:
    return ProducerFenced(f"queue {queue} was promoted, or another mirror has taken it over")


def _following(state: State, command: Move) -> tuple[Transit, Standby] | None:
    transit = state.transits.get((command.queue, command.partition))
    if transit is None or transit.standby is None or transit.move != command.move:
        return None
    return transit, transit.standby


def follow(state: State, meta: Meta, command: Move) -> Result[MoveStep]:
    """Begin a run. The first one replaces a partition that was never used or promoted."""
    key = (command.queue, command.partition)
    transit, partition = state.transits.get(key), state.partitions.get(key)
    if partition is not None:
        if partition.last_move or partition.next_offset:
            return Applied(QueueNotEmpty(f"queue {command.queue} has a partition in service"))
        transit = Transit(*key, command.move, COPYING, partition.arrival + 1)
        transit.since, transit.replaced = meta.log_time, (partition.version, partition.config)
        subscriptions = [each.spec for each in partition.subscriptions.values()]
        transit.standby = Standby(command.stream, subscriptions)
        state.put_transit(transit)
        state.touch(partition)
        state.remove_partition(partition)
        return Applied(progress(transit), (Fenced(*key),))
    if transit is None:
        return Applied(no_partition(*key))
    if (standby := transit.standby) is None or command.move < transit.move:
        return Applied(run_has_ended(command.queue))
    if command.move > transit.move:
        _note_committed(state, transit, standby, command.origin)
        if standby.saved and not standby.at(standby.committed) and state.has(levels.KEPT_FILES):
            # Without a state, all imported messages are needed, but replicas may have dropped these.
            for each in standby.saved[0].partition.gone(0, transit.copied):
                transit.offsets.take(*each)
        # The new run uses the numbers of the generations that its predecessor did not commit.
        standby.saved = [each for each in standby.saved if each.number <= standby.committed]
        transit.move, standby.incoming = command.move, None
    return Applied(progress(transit))


def _note_committed(state: State, transit: Transit, standby: Standby, generation: int) -> None:
    state.touch(transit)
    standby.committed = max(standby.committed, generation)
    if (current := standby.at(standby.committed)) is not None:
        del standby.saved[: standby.saved.index(current)]
        transit.offsets.forget_below(current.partition.line.needed_from)
        # Otherwise the gaps between imported batches would pile up behind an old message.
        folded = current.partition.line.folded
        for each in folded.covered(current.partition.line.needed_from, transit.copied):
            transit.offsets.include(*each)


def confirm(state: State, _: Meta, command: Move) -> Result[MoveStep]:
    """Free what only earlier generations need."""
    if (found := _following(state, command)) is None:
        return Applied(run_has_ended(command.queue))
    _note_committed(state, *found, command.origin)
    return Applied(progress(found[0]))


def stage(state: State, command: Move, data: Buffer) -> Result[MoveStep]:
    """Add a part to the incoming state. One that does not continue it is ignored."""
    if (found := _following(state, command)) is None:
        return Applied(run_has_ended(command.queue))
    (transit, standby), number = found, command.stream
    known = [each.number for each in (*standby.saved, standby.incoming) if each]
    incoming = standby.incoming if number <= max(known, default=0) else Generation(number)
    if incoming is not None and (incoming.number, incoming.size) == (number, command.position):
        base = next((each.parts for each in standby.saved if each.number == command.origin), [])
        try:
            part = delta.expand(data, base)
        except Corrupted as error:
            return Applied(error.with_traceback(None))
        state.touch(transit)
        incoming.parts.append(part)
        incoming.loading = incoming.loaded = None
        standby.incoming = incoming
    return Applied(progress(transit))


def prepare(state: State, _: Meta, command: Move) -> Result[MoveStep]:
    """Decode some of the incoming state, so that SAVE has little left to do."""
    if (found := _following(state, command)) is None:
        return Applied(run_has_ended(command.queue))
    if (incoming := found[1].incoming) is not None:
        run(islice(steps(incoming, command.queue), loading.LOAD_STEPS))
    return Applied(progress(found[0]))


def save(state: State, meta: Meta, command: Move, arrived: Buffer) -> Result[MoveStep]:
    """Verify the incoming state. It replaces an earlier one that was not committed."""
    if (found := _following(state, command)) is None:
        return Applied(run_has_ended(command.queue))
    transit, standby = found
    if (incoming := standby.incoming) is None or incoming.number != command.stream:
        return Applied(progress(transit))
    run(steps(incoming, transit.queue))
    if isinstance(incoming.loaded, RaftqError):
        return Applied(incoming.loaded)
    if refusal := lacks_level(state, incoming.partition):
        return Applied(refusal)
    if problem := _problem(transit, standby, incoming.partition, compares=bool(command.position)):
        return Applied(Corrupted(problem))
    _note_committed(state, transit, standby, command.origin)
    incoming.shift = command.shift
    incoming.arrived = bytes(arrived).decode(errors="replace").split()
    standby.saved = [*(e for e in standby.saved if e.number <= standby.committed), incoming]
    standby.incoming, transit.since, transit.optional_below = None, meta.log_time, 0
    return Applied(progress(transit))


def _problem(transit: Transit, standby: Standby, new: Partition, *, compares: bool) -> str | None:
    """`compares` also finds acks that a recovery of the primary has undone, whose messages may be gone."""
    assert transit.replaced is not None, "a standby has replaced an empty partition"
    if new.number != transit.number or new.config.differs_in_order(transit.replaced[1]):
        return "the state belongs to another partition, or to another kind of queue"
    if new.next_offset < transit.copied:
        return f"the state ends at offset {new.next_offset}, and the copy at {transit.copied}"
    absent = list(transit.offsets.missing(new.line.needed_from, new.next_offset))
    if compares and standby.saved:
        old = standby.saved[0].partition
        absent += old.gone(old.line.needed_from, old.next_offset)
    for start, stop in absent:
        if not new.may_lack(start, stop):
            return f"the copy lacks messages between offsets {start} and {stop - 1}"
    return None


def steps(generation: Generation, queue: QueueId) -> Steps:
    """The rest of the decoding."""
    while generation.loaded is None:
        generation.loading = generation.loading or _decode(generation.parts, queue)
        try:
            next(generation.loading)
        except StopIteration as end:
            generation.loading, generation.loaded = None, end.value
        yield


def _decode(parts: list[bytes], queue: QueueId) -> Generator[None, None, Partition | RaftqError]:
    try:
        export = yield from state_stream.decode(parts)
    except RaftqError as error:
        return error.with_traceback(None)
    export.partition.rename(queue)
    return export.partition
