"""The checks that end a simulator run: after healing and draining, all replicas have equal logs and states.

These checks inspect the nodes directly. They compare the logs with what clients saw (`checks/ledger.py`).
"""

from collections.abc import Iterable, Iterator

from raftq.base.batch import Batch, read_header
from raftq.base.ids import GroupId, Offset, PartitionNumber, QueueId
from raftq.broker.queue.machine import QueueMachine
from raftq.errors import Corrupted
from raftq.log.host import Group
from raftq.sim.checks.kept import check_bodies
from raftq.sim.checks.ledger import Ledger
from raftq.sim.checks.partition_model import PartitionKey
from raftq.sim.checks.queue_model import QueueModel
from raftq.sim.checks.replication import ViolationError
from raftq.sim.checks.stored import check_stored
from raftq.sim.deployment.cluster import SimCluster
from raftq.sim.deployment.moves import have_moves_ended
from raftq.sim.workloads.workload import SUBSCRIPTION, payload_of

READ_BYTES = 1 << 20


def has_converged(cluster: SimCluster) -> bool:
    """Whether every group has all its replicas, one leader, and equal log and applied indexes.

    Raises: ViolationError if a replica is quarantined for inconsistent data, which no fault explains.
    """
    for node, server in cluster.servers.items():
        for replica in server.host.groups.values():
            if replica.quarantined is not None:
                raise ViolationError(f"{node} quarantined its replica of group {replica.group}: {replica.quarantined}")
    if not cluster.operator.is_done or not have_moves_ended(cluster):
        return False
    return all(_is_settled(cluster, group) for group in _groups(cluster))


def scrub(cluster: SimCluster) -> None:
    """Start a scrub on every replica, to find corruption that no read has hit yet."""
    for node, server in cluster.servers.items():
        for replica in server.host.groups.values():
            replica.maintenance.repair.scrubber.begin(cluster.machine(node).clock.monotonic())
            replica.wake_for_maintenance()


def is_scrubbed(cluster: SimCluster) -> bool:
    """Whether every replica has finished a scrub and has no unrepaired damage."""
    return all(
        replica.maintenance.repair.scrubber.passes and not replica.maintenance.repair.health
        for server in cluster.servers.values()
        for replica in server.host.groups.values()
    )


def _groups(cluster: SimCluster) -> list[GroupId]:
    found = {group: True for node in cluster.servers.values() for group in node.host.groups}
    return sorted(found)


def _is_settled(cluster: SimCluster, group: GroupId) -> bool:
    replicas = cluster.replicas(group)
    listed = (set(server.metadata.nodes_of(group)) for server in cluster.servers.values())
    if any(nodes != set(replicas) for nodes in listed):
        return False
    # A text about its damage, or empty.
    if any(replica.maintenance.repair.health for replica in replicas.values()):
        return False
    states = {
        (replica.raft.term, replica.raft.leader, replica.raft.last_index, replica.applied_index)
        for replica in replicas.values()
    }
    return len(states) == 1 and sum(replica.leading for replica in replicas.values()) == 1


def compare(cluster: SimCluster, ledger: Ledger, queues: Iterable[str]) -> None:
    """Compare the replicas with each other and with the ledger. Raises: ViolationError."""
    with cluster.monitor.recording():
        cluster.monitor.redundancy.check()
        for group in _groups(cluster):
            for node, replica in cluster.replicas(group).items():
                _check_replica(cluster, node, replica)
            # The messages that are kept from truncated entries.
            check_bodies(cluster.replicas(group))
        for name in queues:
            queue = next(iter(cluster.servers.values())).metadata.queue(name)
            for number, group in enumerate(queue.groups):
                # Equal chain hashes mean equal logs, so read one replica, a different one per
                # partition.
                replicas = list(cluster.replicas(group).items())
                node, replica = replicas[number % len(replicas)]
                model = cluster.monitor.models[group]
                where = (queue.queue, PartitionNumber(number))
                _compare_messages(ledger, name, where, node, replica, model)

            def is_settled(partition: PartitionNumber, offset: Offset, queue: QueueId = queue.queue) -> bool:
                model = cluster.monitor.model_of(queue, partition)
                return model is not None and model.is_settled((queue, partition), SUBSCRIPTION, offset)

            ledger.drained(SUBSCRIPTION, name, is_settled)
        for group, model in cluster.monitor.models.items():
            check_stored(cluster.replicas(group), model)


def _check_replica(cluster: SimCluster, node: str, replica: Group) -> None:
    agreement, index = cluster.monitor.agreement, replica.applied_index
    chain = replica.log.chain(index)  # The log's running hash.
    if chain is None:
        raise ViolationError(f"{node} does not hold the end of group {replica.group}")
    agreement.committed(node, replica.group, index, chain)
    agreement.digest(node, replica.group, index, replica.machine.digest())


def _compare_messages(
    ledger: Ledger, name: str, where: PartitionKey, node: str, replica: Group, model: QueueModel
) -> None:
    """Check one replica's copy of a partition against the queue model and the ledger."""
    machine = replica.machine
    assert isinstance(machine, QueueMachine)
    stats = machine.describe(*where)
    assert stats is not None, "the group hosts the partition"
    model.finish(stats)
    end, restamped = Offset(stats.next_offset), set[Offset]()
    ledger.log(
        node,
        name,
        where[1],
        _records(replica, *where, end, restamped),
        end=end,
        may_be_late=restamped,
        is_compacted=lambda start, stop: machine.is_settled(*where, start, stop),
        is_settled=lambda offset: model.is_settled(where, SUBSCRIPTION, offset),
    )


def _records(
    replica: Group, queue: QueueId, partition: PartitionNumber, end: Offset, restamped: set[Offset]
) -> Iterator[tuple[Offset, str]]:
    """Yield the offset and payload of each message of a partition in a replica's log.

    A producer gives a batch without keys a new time when it diverts it from a leaderless group, whereas a
    batch that is merely overtaken keeps its old one. So `restamped` gets the offsets of each batch
    without keys that is newer than its producer's previous one, and of the single messages into which a
    replica has split such a batch.

    Raises: ViolationError if one is unreadable, because all corruption has been repaired by now.
    """
    start, times = Offset(0), dict[int, int]()
    # By producer, the time of its last such batch, which the messages split from it share.
    restamped_at: dict[int, int] = {}
    while start < end:
        try:
            found = replica.log.batches(queue, partition, start, end, READ_BYTES)
        except Corrupted as error:
            raise ViolationError(f"messages from {start} on cannot be read: {error}") from error
        if not found:
            return
        for stored in found:
            batch, header = Batch(bytes(stored.data)), read_header(stored.data)
            bodies, first = batch.bodies(), stored.base_offset
            if header.max_time > times.get(header.producer, 0):
                times[header.producer] = header.max_time
                if not any(batch.keys()):
                    restamped_at[header.producer] = header.max_time
                    restamped.update(map(Offset, range(first, first + len(bodies))))
            elif header.count == 1 and restamped_at.get(header.producer) == header.max_time:
                restamped.add(first)
            for position, body in enumerate(bodies):
                yield Offset(stored.base_offset + position), payload_of(body)
            start = Offset(stored.base_offset + len(bodies))
