"""Says which of this node's replicas wait for disk space, for its readiness and for every node's status."""

from raftq.base.ids import GroupId
from raftq.broker.server.context import NodeContext
from raftq.broker.server.replicas.manifest import moved_aside
from raftq.log.host import Group


def space_wait(context: NodeContext) -> str | None:
    """Return what waits for space, and the remedy; None if nothing does. The most useful part comes first."""
    groups = context.host.groups
    if not any(group.log.is_full for group in groups.values()):
        return None
    waiting = sorted([number for number, group in groups.items() if _must_write(group)] + _not_running(context))
    if not waiting:
        return None
    aside = moved_aside(context.environment.disk)
    remedy = f"archive and delete {', '.join(aside)} in its data directory" if aside else "free some, or add some"
    return (
        f"node {context.config.name!r} waits for disk space: {remedy}. "
        f"That holds up its replica of group {', '.join(map(str, waiting))}"
    )


def _must_write(group: Group) -> bool:
    """Whether the replica's log is paused, or it has entries, messages or a snapshot to fetch."""
    is_receiving_snapshot = group.raft.incoming is not None
    return group.log.shortage is not None or group.maintenance.repair.is_active or is_receiving_snapshot


def _not_running(context: NodeContext) -> list[GroupId]:
    """The groups whose replica has yet to be created or opened, which both write."""
    machine, identity = context.metadata.machine, context.host.identity
    if machine is None:
        return []
    wanted = machine.work_for_node(identity.name, identity.incarnation)
    return [work.group for work in (*wanted.create, *wanted.run) if work.group not in context.host.groups]
