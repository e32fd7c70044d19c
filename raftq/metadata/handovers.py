"""Hands the registry's records from a cluster that loses names to one that gains them.

    the loser:    serving --freeze--> frozen --give up--> "released" --prune all--> done
    the gainer:   receiving --receive all, activate--> done

The loser gives up its names only after the gainer has every record, and the gainer is activated only after
that. A step that is repeated, or that belongs to an earlier ring, changes nothing.
"""

from msgspec.structs import replace

from raftq.errors import Busy
from raftq.metadata import commands
from raftq.metadata.records import Handover, HandoverPhase
from raftq.metadata.tables import Tables


def freeze(tables: Tables, command: commands.FreezeRecords) -> None:
    if handover := _in_phase(tables, command, "serving"):
        tables.put_handover(replace(handover, phase="frozen"))


def receive(tables: Tables, command: commands.ReceiveRecords) -> None:
    """Ignores the limits on queues, which must not stop a handover."""
    if not (handover := _in_phase(tables, command, "receiving")):
        return
    role = tables.shard_role
    assert role is not None
    new = {row.name: row for row in command.records if row.name not in tables.federation_queues}
    for name, row in new.items():
        if (role.map.previous_owner(name), role.map.owner(name)) != (command.peer, role.own):
            raise Busy(f"queue {name!r} is not part of this handover")
        if any(each not in tables.federation_clusters for each in row.layout.involved):
            raise Busy(f"this shard does not know a cluster of queue {name!r} yet")
    for name, row in new.items():
        tables.put_federated_queue(row, command.creators.get(name))
    if new:
        tables.put_handover(replace(handover, records=handover.records + len(new)))


def give_up(tables: Tables, command: commands.ReleaseRecords) -> None:
    if handover := _in_phase(tables, command, "frozen"):
        tables.put_handover(replace(handover, phase="released", records=command.records))


def activate(tables: Tables, command: commands.ActivateRecords) -> None:
    if handover := _in_phase(tables, command, "receiving"):
        role = tables.shard_role
        assert role is not None
        # A lost shard's records come from a rebuild, which may find others when it is repeated.
        if handover.records != command.records and handover.peer not in role.map.lost:
            raise Busy(f"this shard has received {handover.records} of {command.records} records")
        del tables.handovers[handover.peer]
        # A name that the loser has deleted must not get one of its old revisions again either.
        tables.version = max(tables.version, command.floor) + 1


def prune(tables: Tables, command: commands.PruneRecords) -> None:
    if not (handover := _in_phase(tables, command, "released")):
        return
    role = tables.shard_role
    assert role is not None
    stored = (name for name in dict.fromkeys(command.names) if name in tables.federation_queues)
    names = [name for name in stored if role.map.owner(name) == command.peer]
    for name in names:
        tables.remove_federated_queue(name)
    if len(names) >= handover.records:
        del tables.handovers[handover.peer]
        tables.version += 1
    elif names:
        tables.put_handover(replace(handover, records=handover.records - len(names)))


def _in_phase(tables: Tables, step: commands.HandoverStep, phase: HandoverPhase) -> Handover | None:
    """None if the step has no effect. Raises: Busy if this cluster does not have its ring yet."""
    role = tables.shard_role
    if role is None or role.map.ring_epoch < step.ring_epoch:
        raise Busy("this cluster has not learned of the new ring yet; retry")
    handover = tables.handovers.get(step.peer) if role.map.ring_epoch == step.ring_epoch else None
    return handover if handover and handover.phase == phase else None
