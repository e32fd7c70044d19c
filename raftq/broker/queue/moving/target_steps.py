"""Applies the steps of a partition's move in the group at which it arrives.

BEGIN starts the import, BATCHES and STATE bring the data, VERIFY checks it, and ACTIVATE puts the partition into
service. ABORT cancels the move. The docstring of `raftq.broker.queue.moving` has the whole protocol and the numbered
rules.
"""

from itertools import islice
from struct import Struct
from typing import Final

from raftq.base import levels
from raftq.base.batch import MAX_ARRIVAL, Buffer, read_stamp
from raftq.base.ids import Index
from raftq.base.jumps import stop_after
from raftq.base.limits import MAX_PRODUCERS, MAX_SESSIONS
from raftq.broker.queue.administration.operations import configure
from raftq.broker.queue.commands.core import Configure
from raftq.broker.queue.commands.move_commands import Move
from raftq.broker.queue.effects import Fenced, Result
from raftq.broker.queue.moving import loading, lost_messages
from raftq.broker.queue.moving.source_steps import end_move, has_ended
from raftq.broker.queue.replies import MoveStep, no_partition
from raftq.broker.queue.state.group import QueueGroupState
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.state.transit import (
    COPYING,
    GONE,
    OPEN,
    VERIFIED,
    DetachedPartition,
    ReplacedSettings,
    TransitRecord,
)
from raftq.errors import Corrupted, InvalidArgument, QueueFull, QueueNotEmpty, RaftqError, UnsupportedVersion
from raftq.log.machine import Applied, Commands, Meta

_RANGE: Final = Struct("<IQ")
_RANGE_AT: Final = 12
"""Where a publish's header has its count and base offset, after its flags, queue and partition."""


def progress(transit: TransitRecord) -> MoveStep:
    """The reply that tells the sender where to go on."""
    is_loaded = transit.loaded is not None
    # The batches end at the offset `copied`, and `size` bytes of the state's encoding `stream` are here.
    return MoveStep(transit.phase, transit.copied, transit.stream, transit.size, is_loaded)


def _arriving(state: QueueGroupState, command: Move) -> TransitRecord | None:
    """The record of this import, unless it has ended or never began."""
    transit = state.transits.get(command.key)
    if transit is None or transit.move != command.move or transit.phase not in (COPYING, VERIFIED):
        return None
    return transit


def begin(state: QueueGroupState, meta: Meta, command: Move) -> Result[MoveStep]:
    """Begin an import. One from another cluster replaces a partition that has never had a message."""
    transit = _arriving(state, command)
    if transit is not None:
        return Applied(progress(transit))
    earlier = state.transits.get(command.key)
    partition = state.partitions.get(command.key)
    predecessor = earlier or partition
    # An external move comes from another cluster. The phase GONE records a move that left nothing here.
    if state.was_dropped(*command.key) or (command.is_external and predecessor is None):
        return Applied(no_partition(*command.key))
    if earlier is not None and (earlier.phase != GONE or command.move <= earlier.move):
        return Applied(has_ended(command))
    if partition is not None and (command.move <= partition.last_move or not command.is_external):
        return Applied(has_ended(command))
    if partition is not None and partition.has_had_messages:
        text = f"queue {command.queue} has had messages; import into a new one"
        return Applied(QueueNotEmpty(text))
    # Storage indexes batches by this count of the partition's imports into the group.
    arrival = 1 if predecessor is None else predecessor.arrival + 1
    if arrival >= MAX_ARRIVAL:  # The last number is kept for ABORT.
        text = f"a partition moves into one group at most {MAX_ARRIVAL - 1} times; choose another group"
        return Applied(InvalidArgument(text))
    transit = TransitRecord(*command.key, command.move, COPYING, arrival, since=meta.log_time)
    if partition is not None:
        return replace_empty(state, partition, transit)
    state.put_transit(transit)
    return Applied(progress(transit))


def replace_empty(state: QueueGroupState, partition: Partition, transit: TransitRecord) -> Result[MoveStep]:
    """Replace an unused partition with an import, which will take its configuration."""
    transit.replaced = ReplacedSettings(partition.version, partition.config)
    transit.floor = partition.next_offset
    state.put_transit(transit)
    state.touch(partition)
    state.remove_partition(partition)
    return Applied(progress(transit), (Fenced(transit.queue, transit.number),))


def batches(state: QueueGroupState, _: Meta, command: Move) -> Result[MoveStep]:
    """Apply the command that heads an entry of batches. The leader has checked them, and `add_batch` applies them."""
    transit = _arriving(state, command)
    if transit is not None and transit.standby is not None:
        state.touch(transit)
        # Its offset, and its checksum on the primary.
        transit.standby.last_batch = (command.origin, command.stream)
    return Applied(has_ended(command) if transit is None else progress(transit))


def add_batch(state: QueueGroupState, header: bytes) -> Result[None]:
    """Record that a batch is here. What became of its messages arrives later, with the state."""
    stamp = read_stamp(header)
    transit = state.transits[stamp.queue, stamp.partition]
    assert transit.phase == COPYING, f"{stamp} was admitted to an import that has ended"
    state.touch(transit)
    transit.copied = stamp.base_offset + stamp.count
    transit.offsets.add(stamp.base_offset, transit.copied)
    return Applied(None)


def add_batches(state: QueueGroupState, commands: Commands, start: int) -> int:
    """Like `add_batch` for the run of one partition's batches from `start`; returns their number.

    Adjacent batches are recorded as one range, [low, high), because each may have only one message.
    """
    first, _ = commands[start]
    add_batch(state, first)
    stamp = read_stamp(first)
    transit = state.transits[stamp.queue, stamp.partition]
    prefix = first[:_RANGE_AT]
    taken = 1
    low = high = transit.copied
    for header, _ in islice(commands, start + 1, None):
        if not header.startswith(prefix):
            break
        count, base_offset = _RANGE.unpack_from(header, _RANGE_AT)
        if base_offset != high:
            if low < high:
                transit.offsets.add(low, high)
            low = base_offset
        high = base_offset + count
        taken += 1
    if low < high:
        transit.offsets.add(low, high)
    transit.copied = high
    return taken


def add_state(state: QueueGroupState, command: Move, data: Buffer) -> Result[MoveStep]:
    """Append a part of the encoded state, or ignore it if it is not the next one."""
    transit = _arriving(state, command)
    if transit is None:
        return Applied(has_ended(command))
    state.touch(transit)
    if transit.phase == COPYING and command.stream != transit.stream and not command.position:
        # Replicas encode one state differently, so the parts from two leaders must not be joined.
        transit.stream = command.stream
        transit.parts = []
        transit.size = transit.shift = 0
        transit.loaded_at = Index(0)
        transit.loading = transit.loaded = None
    is_next = command.stream == transit.stream and command.position == transit.size
    if is_next and not transit.loaded_at:
        transit.parts.append(bytes(data))
        transit.size += len(data)
    return Applied(progress(transit))


def begin_loading(state: QueueGroupState, meta: Meta, command: Move, transit: TransitRecord) -> bool:
    """Declare the stream complete. Returns False if another has replaced it."""
    if command.stream == transit.stream and not transit.loaded_at:
        state.touch(transit)
        transit.shift = command.shift  # This group's log time less the source's.
        transit.loaded_at = meta.index
    return command.stream == transit.stream


def verify(state: QueueGroupState, meta: Meta, command: Move) -> Result[MoveStep]:
    """Check that the copy is whole and fits into this group. Afterwards the import cannot fail (rule 4)."""
    transit = _arriving(state, command)
    if transit is None:
        return Applied(has_ended(command))
    if transit.phase == COPYING and begin_loading(state, meta, command, transit):
        export = loading.result(transit)
        if isinstance(export, RaftqError):
            return Applied(export)
        if transit.lost:
            return Applied(Corrupted("the copy has lost messages in a forced recovery"))
        refusal = lacks_level(state, export.partition) or _no_room(state, export)
        if refusal is not None:
            return Applied(refusal)
        state.touch(transit)
        transit.phase = VERIFIED
    return Applied(progress(transit))


def lacks_level(state: QueueGroupState, partition: Partition) -> UnsupportedVersion | None:
    """The refusal of a state that needs a higher feature level. An older replica could not restore it."""
    if partition.jumps and not state.has(levels.JUMPS):
        return UnsupportedVersion(f"{levels.JUMPS.requirement}; upgrade the target cluster")
    has_had_policy = any(each.policy.revision for each in partition.subscriptions.values())
    if has_had_policy and not state.has(levels.SUBSCRIPTION_POLICIES):
        return UnsupportedVersion(f"{levels.SUBSCRIPTION_POLICIES.requirement}; upgrade the target cluster")
    if partition.has_sought and not state.has(levels.SEEKS):
        return UnsupportedVersion(f"{levels.SEEKS.requirement}; upgrade the target cluster")
    has_chosen = any(each.chosen_requests or each.has_marks for each in partition.subscriptions.values())
    if has_chosen and not state.has(levels.CHOSEN_MESSAGES):
        return UnsupportedVersion(f"{levels.CHOSEN_MESSAGES.requirement}; upgrade the target cluster")
    if partition.needs_level_9 and not state.has(levels.SPARED_REDRIVES):
        return UnsupportedVersion(
            f"the queue needs feature level {levels.SPARED_REDRIVES.level}; upgrade the target cluster"
        )
    if partition.has_changed_filter and not state.has(levels.FILTER_CHANGES):
        return UnsupportedVersion(f"{levels.FILTER_CHANGES.requirement}; upgrade the target cluster")
    if partition.has_filtered and not state.has(levels.FILTERS):
        return UnsupportedVersion(f"{levels.FILTERS.requirement}; upgrade the target cluster")
    if partition.is_opted_in and not state.has(levels.REMOVAL):
        return UnsupportedVersion(
            f"the queue has used removal or erasure, which need feature level {levels.REMOVAL.level}; "
            "upgrade the target cluster"
        )
    rule = levels.KEY_INDEX if partition.config.index_keys else levels.KEPT_FILES
    if partition.needs_level_5 and not state.has(rule):
        return UnsupportedVersion(f"{rule.requirement}; upgrade the target cluster")
    return None


def _no_room(state: QueueGroupState, export: DetachedPartition) -> QueueFull | None:
    # Only named producers, which have no `max_time`, count against the limit.
    named = sum([each.max_time is None for each in export.partition.producers.values()])
    if named and state.producers + named > MAX_PRODUCERS:
        return QueueFull(f"the target group would exceed its limit of {MAX_PRODUCERS} producers")
    # Proxy sessions may exceed the usual limit, or a group that is full of idle sessions could take no partition.
    if export.guests and len(state.sessions) + len(export.guests) > 2 * MAX_SESSIONS:
        return QueueFull(f"the target group would exceed its limit of {MAX_SESSIONS} sessions")
    return None


def activate(state: QueueGroupState, meta: Meta, command: Move) -> Result[MoveStep]:
    """Put the verified copy into service. A retry may find that it has since left or been deleted."""
    transit = _arriving(state, command)
    if transit is not None and transit.phase == VERIFIED:
        if command.floor and state.has(levels.JUMPS):
            export = loading.result(transit)
            assert isinstance(export, DetachedPartition), "it is verified"
            state.touch(transit)
            transit.floor = max(transit.floor, stop_after(export.partition.next_offset, command.floor))
        return Applied(MoveStep(OPEN), lost_messages.install(state, meta, transit))
    if command.key in state.partitions:
        return Applied(MoveStep(OPEN))
    latest = state.transits.get(command.key)
    if state.was_dropped(*command.key) or (latest is not None and latest.move > command.move):
        return Applied(MoveStep(GONE))
    return Applied(InvalidArgument(f"move {command.move} has no complete copy in this group"))


def abort(state: QueueGroupState, meta: Meta, command: Move) -> Result[MoveStep]:
    """Cancel the import, and bring back a partition that it replaced. If it has not begun yet, it never will."""
    transit = _arriving(state, command)
    if transit is not None and transit.replaced:
        state.remove_transit(transit)
        configure(state, meta, Configure(*command.key, *transit.replaced, floor=transit.floor))
        # Offsets start at 0 again, so the log must index publishes under another `arrival` than the import.
        state.partitions[command.key].arrival = transit.arrival + 1
    partition = state.partitions.get(command.key)
    if partition is not None:
        end_move(state, partition, command.move)
        return Applied(MoveStep(OPEN))
    latest = state.transits.get(command.key)
    is_before_begin = latest is None or (latest.phase == GONE and latest.move < command.move)
    if (transit or is_before_begin) and not state.was_dropped(*command.key):
        arrival = latest.arrival if latest else 0
        state.put_transit(TransitRecord(*command.key, command.move, GONE, arrival, since=meta.log_time))
    return Applied(MoveStep(GONE))
