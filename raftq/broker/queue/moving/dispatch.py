"""Dispatches each step of a MOVE command, and keeps other commands away from partitions that are moving.

`QueueMachine.apply` calls it. A partition that is moving in or out, or has left, is "in transit".
"""

from collections.abc import Callable
from itertools import islice
from typing import Any, Final

from raftq.base.batch import Buffer
from raftq.base.ids import PartitionNumber, QueueId
from raftq.broker.queue.commands import move_commands
from raftq.broker.queue.commands.core import (
    Ack,
    Claim,
    Configure,
    Drop,
    Extend,
    Nack,
    OpenProducer,
    Purge,
    PurgeDead,
    Redrive,
    Start,
    Subscribe,
    Unsubscribe,
)
from raftq.broker.queue.commands.dead_letter_commands import AnnounceDeath, Forward, ReportDeaths, SetMissingTarget
from raftq.broker.queue.commands.lease_commands import SettleLeases
from raftq.broker.queue.commands.move_commands import Move, OpenGuest
from raftq.broker.queue.commands.offset_commands import Cancel, Redeliver, SetCursor, Skip, Wake
from raftq.broker.queue.commands.retention_commands import ForgetKeys, NoteDeletedKey, RemoveMessages, SetHold
from raftq.broker.queue.commands.subscription_commands import MatchStored, OrderSeek, Seek, SetFilter, SetPolicy, Sweep
from raftq.broker.queue.effects import Result
from raftq.broker.queue.moving import loading, source_steps, standby_steps, target_steps
from raftq.broker.queue.replies import Configured, Dropped, MoveStep, PartlySettled, Settled
from raftq.broker.queue.state.group import QueueGroupState
from raftq.broker.queue.state.transit import FENCED, GONE, ReplacedSettings, TransitRecord
from raftq.broker.queue.structures.chunks import run
from raftq.log.machine import Applied, Meta

_ON_ONE_PARTITION: Final = (
    Cancel, Claim, Configure, Drop, ForgetKeys, Forward, OpenGuest, OpenProducer, Purge, PurgeDead,
    Redrive, RemoveMessages, SetCursor, SetHold, SetMissingTarget, Subscribe, Sweep, Unsubscribe,
    MatchStored, SetFilter, SetPolicy, Wake, OrderSeek, Seek, Skip, Redeliver, AnnounceDeath, ReportDeaths,
    NoteDeletedKey,
)  # fmt: skip
SETTLES: Final = (Ack, Extend, Nack, Start)
"""The commands that name any number of partitions, so one in transit must not fail the whole command."""


def _load(state: QueueGroupState, meta: Meta, command: Move) -> Result[MoveStep]:
    """Decode some of the state, so that VERIFY or UNFENCE does not pause the node to decode all of it."""
    transit = state.transits.get(command.key)
    # In the phase GONE the partition is not here, and in FENCED it is frozen for leaving.
    if transit is None or transit.move != command.move or transit.phase == GONE:
        return Applied(MoveStep(GONE, is_loaded=True))
    if transit.phase == FENCED and not transit.loaded_at:
        state.touch(transit)
        transit.loaded_at = meta.index  # So that a replica that restores also decodes in advance.
    if transit.phase == FENCED or target_steps.begin_loading(state, meta, command, transit):
        run(islice(loading.steps(transit), loading.LOAD_STEPS))
    return Applied(target_steps.progress(transit))


_ACTIONS: Final[dict[int, Callable[[QueueGroupState, Meta, Move], Result[MoveStep]]]] = {
    move_commands.FENCE: source_steps.fence,
    move_commands.UNFENCE: source_steps.unfence,
    move_commands.DEPART: source_steps.depart,
    move_commands.FORGET: source_steps.forget,
    move_commands.BEGIN: target_steps.begin,
    move_commands.BATCHES: target_steps.batches,
    move_commands.LOAD: _load,
    move_commands.VERIFY: target_steps.verify,
    move_commands.ACTIVATE: standby_steps.promote,
    move_commands.ABORT: target_steps.abort,
    move_commands.FOLLOW: standby_steps.follow,
}


def apply_move(state: QueueGroupState, meta: Meta, command: Move, body: Buffer) -> Result[MoveStep]:
    if command.action == move_commands.STATE:
        return target_steps.add_state(state, command, body)
    if command.action in (move_commands.STAGE, move_commands.PREPARE, move_commands.SAVE, move_commands.CONFIRM):
        return standby_steps.continue_run(state, meta, command, body)
    return _ACTIONS[command.action](state, meta, command)


def intercept(state: QueueGroupState, command: object) -> Result[object] | None:
    """The result of a command that names a partition in transit; None for any other."""
    if isinstance(command, SettleLeases):
        keys = [(command.queue, change.partition) for change in command.changes]
    elif isinstance(command, _ON_ONE_PARTITION):
        keys = [(command.queue, command.partition)]
    else:
        return None
    transit = next(filter(None, map(state.transits.get, keys)), None)
    return None if transit is None else Applied(_reply(state, transit, command))


def _reply(state: QueueGroupState, transit: TransitRecord, command: object) -> object:
    """Refuse the command, unless it updates the queue of an import, or deletes that of an export or a standby.

    Those can stay in transit indefinitely, so a retry would not help.
    """
    # An import from another cluster has `replaced` an empty partition. An export to one has a `destination`.
    if isinstance(command, Configure) and transit.replaced and not command.sealed:
        if command.version > transit.replaced.version:
            state.touch(transit)
            transit.replaced = ReplacedSettings(command.version, command.config)
        return Configured(transit.replaced.version)
    if isinstance(command, Configure) and transit.destination:
        return Configured(command.version)
    if isinstance(command, Drop) and (transit.destination or transit.standby):
        state.remove_transit(transit)
        state.note_dropped(transit.queue, transit.number)
        return Dropped()
    return transit.error()


def settle_here(
    state: QueueGroupState, meta: Meta, command: Any, handler: Callable[[QueueGroupState, Meta, Any], Result[Any]]
) -> Result[Settled | PartlySettled]:
    """Apply one of the `SETTLES` to the partitions that are not in transit, and name the others."""
    keys = ((QueueId(item.queue), PartitionNumber(item.partition)) for item in command.items)
    away = dict.fromkeys(key for key in keys if key in state.transits)
    if not away:
        return handler(state, meta, command)
    items = [item for item in command.items if (item.queue, item.partition) not in away]
    settled, effects = handler(state, meta, command._replace(items=items))
    assert isinstance(settled, Settled), "a settle is never refused"
    return Applied(PartlySettled(settled.stale, tuple(away)), effects)
