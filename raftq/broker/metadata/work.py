"""Derives from the metadata tables what a node, or a group's leader, has to do. The node's reconciler does it.

Work is recomputed after every change and stays listed until it is reported. Doing it twice, or on
two nodes, is harmless: replicas and partitions know their own state, versions ascend, and duplicate
or late reports are ignored.
"""

from collections.abc import Iterator
from typing import Any, NamedTuple

from raftq.base.ids import METADATA_GROUP, GroupId, NodeIncarnation, PartitionNumber, QueueId, ReplicaId
from raftq.broker.metadata.records import Queue, Replica
from raftq.broker.metadata.tables import Tables


class ReplicaWork(NamedTuple):
    """A replica on this node. `nodes` maps every possible member of its group to a node."""

    group: GroupId
    replica: ReplicaId
    nodes: dict[ReplicaId, str]
    joins: bool
    """Whether it joins an active group. Otherwise `nodes` lists the group's initial members."""
    generation: int = 0
    """If not 0, the replica restarts a lost group empty, as its only voter, with this `Group.generation`."""
    floor: int = 0
    """That restart's `Group.floor`."""


class NodeWork(NamedTuple):
    """A node's replicas of all groups except group 0, in group order."""

    create: tuple[ReplicaWork, ...]
    """Create and sync the directory if it is missing, then report `ReplicaCreated`. Do not run it.

    Stale metadata, especially after a restart, may list a replica that has since been created, run
    and lost. Recreating it would let an empty directory vote. So a node creates nothing until its
    metadata has reached a read index of group 0 that it requested after it started.
    """
    keep: tuple[ReplicaWork, ...]
    """Created, but the group is not active yet. If the directory is missing, report `ReplicaLost`.
    """
    run: tuple[ReplicaWork, ...]
    """Open and run it. If the directory is missing, report `ReplicaLost` and do not recreate it.

    Also report a replica that may no longer vote, once its group has a leader without it.
    """


class Configure(NamedTuple):
    """Open the partition, or change it, under this version; then report `PartitionReady`."""

    queue: QueueId
    partition: PartitionNumber
    config: dict[str, Any]
    version: int


class Seal(NamedTuple):
    """Configure the partition under this version to refuse publishes.

    Once that is applied, report `PartitionReady` if it is empty (nothing ready, in flight, delayed
    or dead in any subscription), else `PartitionRefused`.
    """

    queue: QueueId
    partition: PartitionNumber
    config: dict[str, Any]
    version: int


class Drop(NamedTuple):
    """Drop the partition permanently, then report `PartitionDropped`.

    If it is not empty and `force` is unset, report `PartitionRefused` with this version and retry
    later.
    """

    queue: QueueId
    partition: PartitionNumber
    version: int
    force: bool


PartitionWork = Configure | Seal | Drop


def for_node(tables: Tables, name: str, incarnation: NodeIncarnation) -> NodeWork:
    create: list[ReplicaWork] = []
    keep: list[ReplicaWork] = []
    run: list[ReplicaWork] = []
    for number in sorted(tables.groups):
        group = tables.groups[number]
        # A replica that is moving away may still be needed for a quorum.
        replica = group.replica_on(name) or group.departing_from(name)
        if number == METADATA_GROUP or replica is None or replica.incarnation != incarnation:
            continue
        is_active = group.state == "active"
        work = ReplicaWork(number, replica.replica, group.nodes, joins=is_active)
        if replica is group.founder:
            create.append(work._replace(generation=group.generation, floor=group.floor))
        elif replica.state == "pending":
            create.append(work)
        elif replica.state == "created":
            (run if is_active else keep).append(work)
    return NodeWork(tuple(create), tuple(keep), tuple(run))


class MemberWork(NamedTuple):
    """The membership changes that replace lost replicas; empty if there are none.

    Promote each `joining` replica once it has caught up, and remove the `leaving` ones of its node
    with it. Report `ReplicasLeft` when that is committed. If a replica cannot join because the
    group has already had a higher id, report `ReplicaLost`, which allocates another.
    """

    joining: tuple[Replica, ...]
    leaving: tuple[Replica, ...]


def for_members(tables: Tables, number: GroupId) -> MemberWork:
    group = tables.groups.get(number)
    if group is None:
        return MemberWork((), ())
    nodes = [replica.node for replica in group.leaving]
    joining = [r for r in group.replicas if r.node in nodes and r.state == "created"]
    replaced = tuple(r for r in group.leaving if group.replica_on(r.node) is not None)
    return MemberWork(tuple(joining), replaced)


def for_group(tables: Tables, group: GroupId, queues: list[QueueId]) -> Iterator[PartitionWork]:
    """Yield what the group's leader has to do for the partitions of these queues.

    The tables may change between two items. Work that they no longer call for is left out.
    """
    for number in queues:
        first = 0
        while work := _next_work(tables.queues.get(number), group, first):
            yield work
            first = work.partition + 1


def _next_work(queue: Queue | None, group: GroupId, first: int) -> PartitionWork | None:
    if queue is None or queue.state == "active":
        return None
    for number in range(first, len(queue.groups)):
        if queue.groups[number] != group or queue.reported[number] == queue.version:
            continue
        partition = PartitionNumber(number)
        if queue.state == "deleting":
            return Drop(queue.queue, partition, queue.version, queue.force)
        kind = Seal if queue.state == "sealing" else Configure
        return kind(queue.queue, partition, queue.config, queue.version)
    return None
