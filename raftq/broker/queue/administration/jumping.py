"""Makes partitions jump, so that they reuse no number of a time that a restore, a promotion or a recovery has lost.

`docs/decisions/0082-numbers-go-forward.md` has the reasons.

Rules:
1. A jump's offsets count as removed in the partition, and as finished and folded in each subscription, but enter
   no total. So whatever passes over removed or finished messages passes over a jump, in one step.
2. Delivery ids jump too, or an old receipt could settle a new delivery. So do producer epochs, or a producer that
   was fenced could find its epoch valid again.
3. A group remembers the floor of its JUMP, and no partition opens there below it. In the lost time, a partition may
   have been created, thawed or moved in, and then had messages.
4. A standby does not jump before its promotion, because its offsets are its primary's.
"""

from typing import Final

from raftq.base.ids import GENERATION_EPOCHS
from raftq.base.jumps import OFFSETS_PER_MICROSECOND, stop_after
from raftq.broker.queue.commands.recovery_commands import JumpGroup
from raftq.broker.queue.effects import Result
from raftq.broker.queue.state.group import QueueGroupState
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.state.producers import EPOCH_MAX
from raftq.log.machine import Applied, Meta

_SKIPPED_EPOCHS: Final = GENERATION_EPOCHS // 2
_OFFSETS_PER_MILLISECOND: Final = 1_000 * OFFSETS_PER_MICROSECOND


def jump_group(state: QueueGroupState, _: Meta, command: JumpGroup) -> Result[None]:
    """Apply JUMP. It runs before the group serves again, so its work is not bounded."""
    shared = state.shared
    if command.floor == shared.floor:
        return Applied(None)
    state.touch(shared)
    shared.floor = command.floor
    shared.next_delivery = stop_after(shared.next_delivery, command.floor)
    for partition in state.partitions.values():
        jump(state, partition, command.floor)
        state.rest(partition)
    return Applied(None)


def jump(state: QueueGroupState, partition: Partition, floor: int) -> None:
    """Make a partition in service jump to the floor, or further if it is there already. It needs `levels.JUMPS`."""
    stop = stop_after(partition.next_offset, floor)
    state.touch(partition)
    state.touch(state.shared)
    partition.jump_to(stop)
    state.shared.next_delivery = max(state.shared.next_delivery, stop)
    partition.epoch = (partition.epoch + skipped_epochs(stop)) % EPOCH_MAX


def skipped_epochs(floor: int) -> int:
    """Epochs are too narrow to follow the clock. With this skip, two restores of one backup almost surely differ."""
    return _SKIPPED_EPOCHS + floor // _OFFSETS_PER_MILLISECOND % _SKIPPED_EPOCHS


def reach_floor(state: QueueGroupState, partition: Partition, floor: int) -> None:
    """Make a partition that is opening jump, if it is below this floor or the group's (rule 3)."""
    floor = max(floor, state.shared.floor)
    if partition.next_offset < floor:
        jump(state, partition, floor)
