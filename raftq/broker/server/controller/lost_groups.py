"""Judges whether a group without a leader is lost, from the metadata and what the nodes report about their replicas.

Abandoning a group (`admin/abandon.py`) and restarting it (`restart.py`) both decide by it.

Rules:

1. A replica that has yet to open is not lost, even if it is empty. Its group may acknowledge messages before
   the abandonment is committed.
2. A group waits for another that can be saved, if only that knows a queue's subscriptions. Its partitions would
   otherwise restart without them, and they would miss messages.
"""

from collections.abc import Collection, Iterable, Iterator
from typing import Final

from raftq.base.ids import GroupId, PartitionNumber
from raftq.base.text.commands import quoted
from raftq.broker.metadata import Group, MetadataMachine, Queue
from raftq.broker.metadata.lost_moves import returns_to_source
from raftq.broker.metadata.recoveries import unpromoted
from raftq.broker.server.controller.replica_search import FoundReplica, ReplicaFindings
from raftq.errors import Busy
from raftq.log.host.identity import group_directory

WORKS: Final = "it has a quorum"
RESTARTING: Final = "it is being restarted"
_UNOPENED: Final = "its replica has yet to open"
_OFFERED: Final = "a replica was recovered"


def is_passing(reason: str) -> bool:
    """Whether a reason to keep a group is likely to end by itself."""
    return reason == RESTARTING or _UNOPENED in reason or _OFFERED in reason


def subscription_sources(machine: MetadataMachine, queues: Iterable[Queue]) -> Iterator[tuple[Queue, list[Group]]]:
    """Each queue with the groups that know its subscriptions: those of its partitions, unless they await a restart.

    The source of a switched move stands in for a target that may not have opened the partition yet.
    """
    unopened = {
        (part.queue, part.partition): part.source
        for row in machine.partition_moves()
        for part in row.parts
        if returns_to_source(row, part.target) and not row.is_external
    }
    # A `founder` is the replica that has yet to start the log of a group that was abandoned.
    started = {group.group: group for group in machine.groups() if group.founder is None}
    for queue in queues:
        hosts = {unopened.get((queue.queue, PartitionNumber(number)), host) for number, host in enumerate(queue.groups)}
        yield queue, [started[host] for host in sorted(hosts) if host in started]


def restarted_queues(machine: MetadataMachine, groups: Collection[GroupId]) -> list[Queue]:
    """The queues of which these groups would open partitions in a restart."""
    settled = (queue for queue in machine.queues() if queue.state not in {"creating", "deleting"})
    return [queue for queue in settled if any(group in groups for group in queue.groups)]


def reason_to_keep(machine: MetadataMachine, record: Group, findings: ReplicaFindings, lost: Collection[str]) -> str:
    """Say why the group must not be abandoned, or return "". Raises: Busy while that is still undecided."""
    group, founder = record.group, record.founder
    if findings.is_led(group) or findings.has_quorum(group):
        return WORKS
    if founder is not None and founder.node in findings.nodes:
        return RESTARTING
    if record.state == "creating":
        usable = [r for r in record.replicas if r.state != "lost" and r.node not in lost]
        return WORKS if 2 * len(usable) > len(record.replicas) else ""
    copies = [copy for copy in findings.of(group) if copy.node not in lost]
    if opening := [copy.node for copy in copies if _is_opening(record, copy)]:
        name = opening[0]
        return f"{_UNOPENED} on {name}. If that lasts, see that node's log, or add --lost {quoted(name)} to give it up"
    if survivors := [copy for copy in copies if copy.last_index]:
        return _survives(max(survivors, key=lambda copy: copy.position))
    hosts = {r.node for r in (*record.replicas, *record.leaving) if r.state != "lost"}
    silent = [
        node
        for node in machine.nodes()
        if node.name in hosts and node.name not in findings.nodes
        if node.name not in lost and node.departure != "remove"
    ]
    if replaced := [node.name for node in silent if not node.host]:
        raise Busy(
            f"the replacement of {', '.join(replaced)} has not connected yet; start it, or declare it lost with --lost",
            retry_after=0.2,
        )
    if silent:
        names = [node.name for node in silent]
        return (
            f"{', '.join(names)} may only be down. Start them, or if their disks are gone for good, "
            f"replace them or add {' '.join(f'--lost {quoted(name)}' for name in names)}"
        )
    return ""


def _is_opening(record: Group, copy: FoundReplica) -> bool:
    """Whether the group begins with this log, which its node has yet to open (rule 1)."""
    replica = record.replica_on(copy.node)
    if replica is None or replica.state != "created" or copy.state != group_directory(record.group):
        return False
    if replica.replica == record.since:  # The group was abandoned or recovered, and continues from this one.
        return True
    is_joining = replica.node in record.joining or replica.replica in unpromoted(record)
    return not copy.last_index and not is_joining


def _survives(copy: FoundReplica) -> str:
    if copy.state == "offered":  # Recovered by force, and not accepted yet.
        return f"{_OFFERED} on {copy.node}; see `raftq cluster status` there"
    # Any other state but "running" is the name of a closed directory.
    source = f" --from {copy.state}" if "." in copy.state else ""
    return (
        f"a replica survives on {copy.node}. Stop that node and run: raftq cluster recover "
        f"--data DIR --group {copy.group}{source}. To give that copy up instead, add --lost {quoted(copy.node)}"
    )
