"""Serves `abandon_groups`: an operator gives up queue groups of which no replica survives.

The metadata leader first asks all nodes for their replicas, and refuses a group that could still be saved.
An abandoned group restarts empty, in its next `generation`, whose offsets begin above all earlier ones.
"""

from collections.abc import Collection, Sequence
from dataclasses import dataclass

from raftq.base.ids import GENERATION_OFFSETS, METADATA_GROUP, GroupId, Partition
from raftq.base.placement.plan import plan_replicas
from raftq.base.text.commands import quoted
from raftq.base.wire import operations as ops
from raftq.broker.metadata import Group, MetadataMachine
from raftq.broker.metadata.commands import AbandonGroup
from raftq.broker.metadata.lost_moves import returns_to_source
from raftq.broker.server.controller.cluster import ClusterController
from raftq.broker.server.controller.planning import ClusterView
from raftq.broker.server.controller.replica_search import FoundReplica, ReplicaFindings, ReplicaSearch
from raftq.broker.server.routing.dispatcher import serves
from raftq.broker.server.routing.server_call import ServerCall
from raftq.errors import Busy, InvalidArgument
from raftq.log.host.identity import group_directory

_WORKS = "it has a quorum"
_UNOPENED = "its replica has yet to open"


@dataclass
class AbandonOperation:
    """Handles `abandon_groups`, by what all reachable nodes report about their replicas."""

    controller: ClusterController
    search: ReplicaSearch

    @serves(ops.ABANDON_GROUPS)
    async def _abandon(self, call: ServerCall, fields: ops.Abandon) -> ops.Abandoned:
        machine, named = call.metadata, fields["groups"]
        lost = _declared_lost(machine, fields.get("lost") or "")
        if named:
            records = _named_groups(machine, named)
        else:
            leaders = self.controller.view(machine).leaders
            led = [group for group, leader in leaders.items() if leader.node not in lost]
            records = [g for g in machine.groups() if g.group and g.group not in led]
        # With `closed`, nodes also report directories from which no replica runs.
        findings = await self.search.run([record.group for record in records], closed=True)
        chosen, kept = _choose(machine, records, findings, lost, is_named=bool(named))
        commands = _commands(self.controller.view(machine), chosen)
        response = _response(machine, commands, kept)
        for command in () if fields.get("dry_run") else commands:
            await call.change(command)  # Proposes it to the metadata group.
        await call.read()
        return response


def _declared_lost(machine: MetadataMachine, names: str) -> set[str]:
    declared = set(filter(None, names.split(",")))
    known = {each.name for each in machine.nodes()} | {n.name for n in machine.removed_nodes()}
    if unknown := sorted(declared - known):
        raise InvalidArgument(f"no member of this cluster is called {unknown[0]!r}")
    return declared


def _named_groups(machine: MetadataMachine, named: Sequence[Sequence[int]]) -> list[Group]:
    """Look up the named groups, skipping those that an earlier attempt has abandoned."""
    records = {}
    for number, generation in named:
        record = machine.group(GroupId(number))
        if number == METADATA_GROUP:
            raise InvalidArgument("group 0 holds the metadata and cannot be abandoned")
        if record is None:
            raise InvalidArgument(f"there is no group {number}; see `raftq cluster status`")
        if not generation or record.generation < generation:
            records[number] = record
    return list(records.values())


def _choose(
    machine: MetadataMachine, records: list[Group], findings: ReplicaFindings, lost: Collection[str], *, is_named: bool
) -> tuple[list[Group], dict[GroupId, str]]:
    """The groups to abandon, and why the others without a quorum are kept.

    Raises: InvalidArgument, Busy.
    """
    reasons = {record.group: _reason_to_keep(machine, record, findings, lost) for record in records}
    chosen = [record for record in records if not reasons[record.group]]
    kept = {group: why for group, why in reasons.items() if why and (is_named or why != _WORKS)}
    if kept and (is_named or not chosen):
        details = "; ".join(f"group {group}: {why}" for group, why in list(kept.items())[:10])
        if all(why.startswith(_UNOPENED) for why in kept.values()):
            raise Busy(details, retry_after=0.2)
        raise InvalidArgument(f"nothing was abandoned. {details}")
    return chosen, kept


def _reason_to_keep(machine: MetadataMachine, record: Group, findings: ReplicaFindings, lost: Collection[str]) -> str:
    """Say why the group must not be abandoned, or return "". Raises: Busy while that is still undecided."""
    # A `founder` is the replica that has yet to start the log of a group that was abandoned before.
    group, founder = record.group, record.founder
    if findings.is_led(group) or findings.has_quorum(group):
        return _WORKS
    if founder is not None and founder.node in findings.nodes:
        raise Busy(f"group {group} is being restarted", retry_after=0.2)
    if record.state == "creating":
        usable = [r for r in record.replicas if r.state != "lost" and r.node not in lost]
        return _WORKS if 2 * len(usable) > len(record.replicas) else ""
    copies = [copy for copy in findings.of(group) if copy.last_index and copy.node not in lost]
    if opening := [copy.node for copy in copies if _is_opening_founder(record, copy)]:
        return f"{_UNOPENED} on {opening[0]}. If that lasts, see that node's log"
    if copies:
        return _survives(max(copies, key=lambda copy: copy.position))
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


def _is_opening_founder(record: Group, copy: FoundReplica) -> bool:
    """Whether this is the new log of an abandoned group, which its node has created and has yet to open."""
    replica = record.replica_on(copy.node)
    if not record.generation or replica is None or replica.replica != record.since:
        return False
    return replica.state == "created" and copy.state == group_directory(record.group)


def _survives(copy: FoundReplica) -> str:
    if copy.state == "offered":  # Recovered by force, and not accepted yet.
        return f"a replica was recovered on {copy.node}; see `raftq cluster status` there"
    # Any other state but "running" is the name of a closed directory.
    source = f" --from {copy.state}" if "." in copy.state else ""
    return (
        f"a replica survives on {copy.node}. Stop that node and run: raftq cluster recover "
        f"--data DIR --group {copy.group}{source}. To give that copy up instead, add --lost {quoted(copy.node)}"
    )


def _commands(view: ClusterView, records: list[Group]) -> list[AbandonGroup]:
    """Place new replicas for each group and build its command. Raises: InvalidArgument if no node fits."""
    placement = {number: group.planned_nodes for number, group in view.groups.items() if number}
    placement |= {record.group: () for record in records}
    placed = plan_replicas(view.nodes, placement, view.settings.replication_factor, balance=False)
    commands = []
    for record in records:
        nodes = placed.get(record.group)
        if not nodes:
            raise InvalidArgument(f"no node can host group {record.group}: all are down, full or draining")
        first = record.group % len(nodes)
        commands.append(
            AbandonGroup(
                group=record.group,
                generation=record.highest_generation + 1,
                highest=max(record.nodes),
                nodes=nodes[first:] + nodes[:first],
            )
        )
    return commands


def _response(machine: MetadataMachine, commands: list[AbandonGroup], kept: dict[GroupId, str]) -> ops.Abandoned:
    partitions: dict[GroupId, list[ops.LostPartition]] = {command.group: [] for command in commands}
    # Abandoning a group undoes a move to it whose source still has its copy.
    returning = {
        (part.queue, part.partition): part.source
        for row in machine.partition_moves()
        for part in row.parts
        if part.target in partitions and returns_to_source(row, part.target)
    }
    for queue in machine.queues():
        for number, host in enumerate(queue.groups):
            group = returning.get((queue.queue, Partition(number)), host)
            if group in partitions:
                partitions[group].append({"queue": queue.name, "partition": number})
    return {
        "groups": [
            {
                "group": command.group,
                "generation": command.generation,
                "nodes": sorted(command.nodes),
                "first_offset": command.generation * GENERATION_OFFSETS,
                "partitions": partitions[command.group],
            }
            for command in commands
        ],
        "queues": sorted({row["queue"] for rows in partitions.values() for row in rows}),
        "kept": [{"group": group, "reason": reason} for group, reason in kept.items()],
    }
