"""Activates, in each group that this node leads, the feature level that the nodes agreed on."""

from raftq.host import Group
from raftq.limits import LOG_LEVEL
from raftq.metadata import ActivateLevel, MetadataMachine, encode
from raftq.queue.commands.activate import encode_activate_level
from raftq.queue.machine import QueueMachine


def applied_level(group: Group) -> int:
    """The level that this replica has applied."""
    assert isinstance(group.machine, MetadataMachine | QueueMachine)
    return group.machine.level


def active_level(applied: int, agreed: int) -> int:
    """The level of a replica that has applied this one. One above `LOG_LEVEL` may have no entry."""
    return max(applied, agreed) if applied >= LOG_LEVEL else applied


def activation(group: Group, agreed: int) -> bytes | None:
    """The command that raises the group to the agreed level; None if it needs none."""
    level = min(agreed, LOG_LEVEL)
    if applied_level(group) >= level:
        return None
    if isinstance(group.machine, MetadataMachine):
        return encode(ActivateLevel(level=level))
    return encode_activate_level(level)
