"""Serves `abandon_groups`: an operator gives up queue groups of which no replica survives.

The metadata leader first asks all nodes for their replicas, and refuses a group that could still be saved.
An abandoned group restarts empty, in its next `generation`, whose offsets begin above all earlier ones.

Rules:

1. A replica that has yet to open is not lost, even if it is empty. Its group may acknowledge messages before
   the abandonment is committed.
2. A group waits for another that can be saved, if only that knows a queue's subscriptions. Its partitions would
   otherwise restart without them, and they would miss messages.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass

from raftq.base.ids import GENERATION_OFFSETS, METADATA_GROUP, GroupId, Partition
from raftq.base.placement.plan import plan_replicas
from raftq.base.text.commands import quoted
from raftq.base.wire import operations as ops
from raftq.broker.metadata import Group, MetadataMachine, Queue
from raftq.broker.metadata.commands import AbandonGroup
from raftq.broker.metadata.lost_moves import returns_to_source
from raftq.broker.metadata.recoveries import unpromoted
from raftq.broker.server.controller.cluster import ClusterController
from raftq.broker.server.controller.planning import ClusterView
from raftq.broker.server.controller.replica_search import FoundReplica, ReplicaFindings, ReplicaSearch
from raftq.broker.server.routing.dispatcher import serves
from raftq.broker.server.routing.server_call import ServerCall
from raftq.errors import Busy, InvalidArgument
from raftq.log.host.identity import group_directory

_WORKS = "it has a quorum"
_UNOPENED = "its replica has yet to open"
_OFFERED = "a replica was recovered"


@dataclass
class AbandonOperation:
    """Handles `abandon_groups`, by what all reachable nodes report about their replicas."""

    controller: ClusterController
    search: ReplicaSearch

    @serves(ops.ABANDON_GROUPS)
    async def _abandon(self, call: ServerCall, fields: ops.Abandon) -> ops.Abandoned:
        machine, named = call.metadata, fields["groups"]
        lost = _declared_lost(machine, fields.get("lost") or "")
        leaders = self.controller.view(machine).leaders
        led = [group for group, leader in leaders.items() if leader.node not in lost]
        leaderless = [g for g in machine.groups() if g.group and g.group not in led]
        records = _named_groups(machine, named) if named else leaderless
        searched = sorted({record.group for record in (*records, *leaderless)})
        # With `closed`, nodes also report directories from which no replica runs.
        findings = await self.search.run(searched, closed=True)
        reasons = {record.group: _reason_to_keep(machine, record, findings, lost) for record in records}
        reasons |= _awaiting_subscriptions(machine, reasons, leaderless, findings, lost)
        chosen, kept = _choose(records, reasons, is_named=bool(named))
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
    records: list[Group], reasons: Mapping[GroupId, str], *, is_named: bool
) -> tuple[list[Group], dict[GroupId, str]]:
    """The groups to abandon, and why the others without a quorum are kept.

    Raises: InvalidArgument, Busy.
    """
    chosen = [record for record in records if not reasons[record.group]]
    kept = {group: why for group, why in reasons.items() if why and (is_named or why != _WORKS)}
    if kept and (is_named or not chosen):
        details = "; ".join(f"group {group}: {why}" for group, why in list(kept.items())[:10])
        if all(_UNOPENED in why or _OFFERED in why for why in kept.values()):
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


def _awaiting_subscriptions(
    machine: MetadataMachine,
    reasons: Mapping[GroupId, str],
    leaderless: Sequence[Group],
    findings: ReplicaFindings,
    lost: Collection[str],
) -> dict[GroupId, str]:
    """The groups without a reason to keep them that must wait for another (rule 2), and why. Raises: Busy."""
    candidates = {group for group, why in reasons.items() if not why}
    silent = {g.group: g for g in leaderless if not (findings.is_led(g.group) or findings.has_quorum(g.group))}
    waiting: dict[GroupId, str] = {}
    for queue in machine.queues():
        groups = set(queue.groups)
        affected = (groups & candidates) - waiting.keys()
        others = groups - candidates
        if not affected or queue.state in {"creating", "deleting"} or not others.issubset(silent):
            continue
        for other in sorted(others):
            if why := _reason_to_keep(machine, silent[other], findings, lost):
                waiting |= dict.fromkeys(affected, _needs_subscriptions(queue, other, why))
    return waiting


def _needs_subscriptions(queue: Queue, group: GroupId, why: str) -> str:
    return f"it needs the subscriptions of queue {queue.name!r} from group {group}, which has no leader: {why}"


def _survives(copy: FoundReplica) -> str:
    if copy.state == "offered":  # Recovered by force, and not accepted yet.
        return f"{_OFFERED} on {copy.node}; see `raftq cluster status` there"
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
