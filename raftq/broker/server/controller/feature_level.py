"""Tells a group's feature level, and builds the command that raises it to the one that the nodes agreed on.

The reconciler proposes that in each group that this node leads. A level between `LOG_LEVEL` and `AUTOMATIC_LEVEL`
enters a log only when a request needs it (`routing/activation.py`), so that older tools can replay most logs.
"""

from raftq.base import levels
from raftq.base.limits import AUTOMATIC_LEVEL, LOG_LEVEL
from raftq.broker.metadata import ActivateLevel, MetadataMachine, encode
from raftq.broker.queue.commands.activate import encode_activate_level
from raftq.broker.queue.machine import QueueMachine
from raftq.log.host import Group


def applied_level(group: Group) -> int:
    """The level that this replica has applied."""
    assert isinstance(group.machine, MetadataMachine | QueueMachine)
    return group.machine.level


def active_level(applied: int, agreed: int) -> int:
    """The level in effect at a replica. One that a request would activate counts without an entry in its log."""
    on_demand = min(agreed, AUTOMATIC_LEVEL)
    return max(applied, on_demand) if applied >= LOG_LEVEL else applied


def activation(group: Group, agreed: int) -> bytes | None:
    """The command that raises the group to the agreed level; None if it needs none."""
    level = agreed if levels.EVERY_LOG.at(agreed) else min(agreed, LOG_LEVEL)
    if applied_level(group) >= level:
        return None
    if isinstance(group.machine, MetadataMachine):
        return encode(ActivateLevel(level=level))
    return encode_activate_level(level)
