"""Decides whether a group without a leader is lost, and restarts it empty once it is abandoned (`admin/abandon.py`).

The decision rests on the metadata, and on what the nodes report about their replicas.

Rules:

1. A replica that has yet to open is not lost, even if it is empty. Its group may acknowledge messages before
   the abandonment is committed.
2. A group waits for another that can be saved, if only that knows a queue's subscriptions. Its partitions would
   otherwise restart without them, and they would miss messages.

The first commands in the new log of an abandoned group open each partition empty, with the subscriptions that the
queue has in other groups. One node writes them before its replica runs, so no client ever finds the group without its
partitions.
"""

import asyncio
from collections.abc import Collection, Iterable, Iterator
from typing import Final

from raftq.base import levels
from raftq.base.filters.revisions import newest_of_each
from raftq.base.ids import GroupId, PartitionNumber
from raftq.base.jumps import LAST_FLOOR, floor_at, stop_after
from raftq.base.limits import LOWEST_LIVE_LEVEL, SECOND
from raftq.base.observability.logs import logger
from raftq.base.queue_options import SubscriptionSpec
from raftq.base.text.shell_commands import quoted
from raftq.broker.metadata import Group, MetadataMachine, Queue, ReplicaWork
from raftq.broker.metadata.recoveries import returns_to_source, unpromoted
from raftq.broker.metadata.table_rows import WHOLE_CLUSTER
from raftq.broker.queue.commands.core import encode_activate_level, encode_add_partition
from raftq.broker.queue.commands.recovery_commands import at_floor, encode_restart_partition
from raftq.broker.queue.config import DEFAULT_SUBSCRIPTION, QueueConfig
from raftq.broker.server.context import NodeContext
from raftq.broker.server.controller.replica_search import FoundReplica, ReplicaFindings, ReplicaSearch
from raftq.broker.server.routing.node_calls import NodeCalls
from raftq.errors import Busy
from raftq.log.host.identity import group_directory

WORKS: Final = "it has a quorum"
RESTARTING: Final = "it is being restarted"
_UNOPENED: Final = "its replica has yet to open"
_OFFERED: Final = "a replica was recovered"

_log = logger("raftq.server")

ELECTION_US: Final = 3 * SECOND
"""How long to wait for a leader of the other groups that know the subscriptions.

After that, the restart waits only for a group that alone knows them and can be saved.
"""
_PAUSE_SECONDS: Final = 1.0
"""Between the searches of such a wait, which read closed directories."""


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


class GroupRestarts:
    """Collects the subscriptions from the other groups, and builds the commands. The reconciler calls it."""

    def __init__(self, context: NodeContext, calls: NodeCalls, search: ReplicaSearch) -> None:
        self._context = context
        self._calls = calls
        self._search = search
        self._since: dict[int, int] = {}
        self._warned: set[int] = set()
        self._findings: dict[int, ReplicaFindings | None] = {}
        """By replica; None while the other nodes are being queried."""

    def first_commands(self, machine: MetadataMachine, work: ReplicaWork) -> list[bytes] | None:
        """Return the commands, or None until the subscriptions are known; the caller then calls again."""
        queues = restarted_queues(machine, [work.group])
        if work.replica not in self._findings:
            self._findings[work.replica] = None
            self._calls.spawn(self._ask(work, machine, queues))
        if (found := self._findings[work.replica]) is None:
            return None
        del self._findings[work.replica]
        level = max(machine.level, LOWEST_LIVE_LEVEL)  # This node's metadata may still be replaying.
        headers = [encode_activate_level(level)]
        for queue in queues:
            subscriptions = found.subscriptions.get(queue.queue)
            headers += [
                restart_command(queue, PartitionNumber(number), work.generation, subscriptions, floor=work.floor)
                for number, group in enumerate(queue.groups)
                if group == work.group
            ]
        return headers

    async def _ask(self, work: ReplicaWork, machine: MetadataMachine, queues: list[Queue]) -> None:
        """Store what the other groups know. If that is too little, let the next call of `first_commands` ask again."""
        now = self._context.now()
        waited = now - self._since.setdefault(work.replica, now)
        is_early = waited < self._context.host.delays.stretch(ELECTION_US)
        sources = list(subscription_sources(machine, queues))
        others = sorted({group.group for _, groups in sources for group in groups})
        found = await self._search.run(others, queues=[queue.queue for queue in queues], closed=not is_early)
        if is_early:
            is_enough = all(map(found.is_led, others))
        else:
            awaited = [(queue, groups) for queue, groups in sources if _must_wait(machine, groups, found)]
            is_enough = not awaited
            for queue, groups in awaited[:1]:
                self._warn(work, queue, groups)
                await asyncio.sleep(_PAUSE_SECONDS)
        if is_enough:
            self._findings[work.replica] = found
        else:
            del self._findings[work.replica]

    def _warn(self, work: ReplicaWork, queue: Queue, groups: list[Group]) -> None:
        if work.replica not in self._warned:
            self._warned.add(work.replica)
            _log.warning(
                "abandoned group waits for the subscriptions in other groups",
                group=work.group,
                queue=queue.name,
                groups=[each.group for each in groups],
            )


def _must_wait(machine: MetadataMachine, sources: list[Group], found: ReplicaFindings) -> bool:
    """Whether none of the groups that know a queue's subscriptions has a leader, and one can be saved."""
    if any(found.is_led(source.group) for source in sources):
        return False
    try:
        return any(reason_to_keep(machine, source, found, ()) for source in sources)
    except Busy:
        return True


def restart_command(
    queue: Queue, number: PartitionNumber, generation: int, subscriptions: list[SubscriptionSpec] | None, *, floor: int
) -> bytes:
    """The command that opens one partition empty: at the floor, or if that is 0, at the generation's first offset."""
    config = QueueConfig.from_map(queue.config)
    specs = newest_of_each(subscriptions or [SubscriptionSpec(DEFAULT_SUBSCRIPTION)])
    # One version behind, so that the leader applies whatever the queue's state asks for.
    add = encode_add_partition(queue.queue, number, queue.version - 1, config, specs)
    return at_floor(floor, encode_restart_partition(generation, add))


def restart_floor(machine: MetadataMachine, wall_us: int) -> int:
    """The offset at which a lost partition restarts now; 0 below feature level 10."""
    if not levels.JUMPS.at(machine.level):
        return 0
    earlier = max(machine.floor_of(WHOLE_CLUSTER), *(group.floor for group in machine.groups()))
    return min(stop_after(earlier, floor_at(wall_us)), LAST_FLOOR)
