"""Applies the steps of a handover: the transfer of federation registry records from one shard to another.

A handover follows a change of the registry's hash ring. `shard_work.py` proposes its steps, and each of the
two clusters applies its own:

    the sender:     serving --freeze--> frozen --give up--> "released" --prune all--> done
    the receiver:   receiving --receive all, activate--> done

The sender stops serving the records only after the receiver has all of them, and the receiver starts only
after that. A step that is repeated, or that belongs to an earlier ring, changes nothing.
"""

from msgspec.structs import replace

from raftq.broker.metadata import commands
from raftq.broker.metadata.records import Handover, HandoverPhase
from raftq.broker.metadata.tables import Tables
from raftq.errors import Busy


def freeze(tables: Tables, command: commands.FreezeRecords) -> None:
    if handover := _in_phase(tables, command, "serving"):
        tables.put_handover(replace(handover, phase="frozen"))


def receive(tables: Tables, command: commands.ReceiveRecords) -> None:
    """Store a page of the sender's records. The limits on queues are ignored: they must not stop a handover."""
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
    """Stop serving the frozen records, which the receiver now has."""
    if handover := _in_phase(tables, command, "frozen"):
        tables.put_handover(replace(handover, phase="released", records=command.records))


def activate(tables: Tables, command: commands.ActivateRecords) -> None:
    """Start serving the received records, and end the receiver's side of the handover."""
    if handover := _in_phase(tables, command, "receiving"):
        role = tables.shard_role
        assert role is not None
        # A lost shard's records come from a rebuild, which may find others when it is repeated.
        if handover.records != command.records and handover.peer not in role.map.lost:
            raise Busy(f"this shard has received {handover.records} of {command.records} records")
        del tables.handovers[handover.peer]
        # A name that the sender has deleted must not get one of its old revisions again either.
        tables.version = max(tables.version, command.floor) + 1


def prune(tables: Tables, command: commands.PruneRecords) -> None:
    """Delete a page of the sender's old records. The last page ends its side of the handover."""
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
    """Return the step's handover if it is in `phase`; None if the step has no effect.

    Raises: Busy if this cluster does not have the step's ring yet.
    """
    role = tables.shard_role
    if role is None or role.map.ring_epoch < step.ring_epoch:
        raise Busy("this cluster has not learned of the new ring yet; retry")
    handover = tables.handovers.get(step.peer) if role.map.ring_epoch == step.ring_epoch else None
    return handover if handover and handover.phase == phase else None
