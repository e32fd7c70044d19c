"""Makes groups jump after a recovery or a restore of the nodes' directories (`raftq.base.jumps`).

The operator's command only stores a floor: a recovery in the replica's row of the manifest, `raftq cluster restored`
in the node's identity. A leader whose group is below its floor proposes the jump, and serves nothing until that is
applied. So no log is changed offline, where replicas could be given different entries.

Rules:

1. A floor is never removed. A group that has reached it needs nothing, so no step can be left half done.
2. Nodes name the floor of a restore in their handshakes. So a leader knows it if any of its voters does, and a group
   that began without them jumps when the first one connects.
"""

from collections.abc import Iterable, Sequence
from dataclasses import replace

from raftq.base import levels
from raftq.base.env import Environment
from raftq.base.jumps import LAST_FLOOR, floor_at
from raftq.broker.metadata import MetadataMachine, encode
from raftq.broker.metadata.commands import RaiseFloor
from raftq.broker.metadata.records import WHOLE_CLUSTER
from raftq.broker.queue.commands.jump import encode_jump
from raftq.broker.queue.machine import QueueMachine
from raftq.errors import InvalidArgument, UnsupportedVersion
from raftq.log.host import Group
from raftq.log.host import identity as identities
from raftq.log.host.identity import Identity


def next_floor(identity: Identity, wall_us: int, earlier: Iterable[int] = ()) -> int:
    """Return the floor for history that goes back now, or 0 if the directory's feature level has no jumps.

    It is above the directory's earlier floors even if the clock is behind, or its groups would not jump.
    """
    if not levels.JUMPS.at(identity.level):
        return 0
    highest = max([identity.floor, *earlier])
    return min(max(floor_at(wall_us), highest + 1), LAST_FLOOR)


def mark_restored(environments: Sequence[Environment]) -> list[Identity]:
    """Store a new floor in the locked directories of a node's processes. A refusal leaves all as they were.

    Raises: InvalidArgument, UnsupportedVersion, Corrupted, OSError.
    """
    now = environments[0].clock.wall()
    marked = [_restored(each, now) for each in environments]
    for environment, identity in zip(environments, marked, strict=True):
        identities.save(environment.disk, identity)
    return marked


def _restored(environment: Environment, wall_us: int) -> Identity:
    identity = identities.stored(environment.disk, boot=environment.boot)
    if identity is None or identity.state != "active":
        raise InvalidArgument("the data directory belongs to no cluster; name a restored one")
    floor = next_floor(identity, wall_us)
    if not floor:
        raise UnsupportedVersion(
            f"node {identity.name!r} is at feature level {identity.level}, where offsets cannot jump; nothing was "
            f"changed. New messages will reuse the offsets of lost ones, so positions and versions from after the "
            f"backup can name other messages. To avoid that, start the nodes without clients, raise the level to "
            f"{levels.JUMPS.level}, stop them, and run this command again"
        )
    return replace(identity, floor=floor)


def jump_command(group: Group, floor: int) -> bytes | None:
    """Return the command that takes the group to the floor; None if it is there, or its level has no jumps."""
    machine = group.machine
    assert isinstance(machine, (MetadataMachine, QueueMachine))
    if not levels.JUMPS.at(machine.level):
        return None
    if isinstance(machine, MetadataMachine):
        return encode(RaiseFloor(floor)) if machine.floor_of(WHOLE_CLUSTER) < floor else None
    return encode_jump(floor) if machine.floor < floor else None
