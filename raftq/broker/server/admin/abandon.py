"""Serves `abandon_groups`: an operator gives up queue groups of which no replica survives.

The metadata leader first asks all nodes for their replicas, and refuses a group that could still be saved
(`controller/lost_groups.py`). An abandoned group restarts empty, in its next `generation`, whose offsets begin above
all earlier ones.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass

from raftq.base.ids import GENERATION_OFFSETS, METADATA_GROUP, GroupId, PartitionNumber
from raftq.base.placement.plan import plan_replicas
from raftq.base.wire import operations as ops
from raftq.broker.metadata import Group, MetadataMachine, Queue
from raftq.broker.metadata.commands import AbandonGroup
from raftq.broker.metadata.lost_moves import returns_to_source
from raftq.broker.server.controller.cluster import ClusterController
from raftq.broker.server.controller.lost_groups import (
    RESTARTING,
    WORKS,
    is_passing,
    reason_to_keep,
    restarted_queues,
    subscription_sources,
)
from raftq.broker.server.controller.planning import ClusterView
from raftq.broker.server.controller.replica_search import ReplicaFindings, ReplicaSearch
from raftq.broker.server.controller.restart import restart_floor
from raftq.broker.server.routing.dispatcher import serves
from raftq.broker.server.routing.server_call import ServerCall
from raftq.errors import Busy, InvalidArgument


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
        reasons = {record.group: reason_to_keep(machine, record, findings, lost) for record in records}
        reasons |= _awaiting_subscriptions(machine, reasons, leaderless, findings, lost)
        chosen, kept = _choose(records, reasons, is_named=bool(named))
        floor = restart_floor(machine, call.context.environment.clock.wall())
        commands = _commands(self.controller.view(machine), chosen, floor)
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
    kept = {group: why for group, why in reasons.items() if why and (is_named or why != WORKS)}
    if kept and (is_named or not chosen):
        details = "; ".join(f"group {group}: {why}" for group, why in list(kept.items())[:10])
        if RESTARTING in kept.values() or all(map(is_passing, kept.values())):
            raise Busy(details, retry_after=0.2)
        raise InvalidArgument(f"nothing was abandoned. {details}")
    return chosen, {group: why for group, why in kept.items() if why != RESTARTING}


def _awaiting_subscriptions(
    machine: MetadataMachine,
    reasons: Mapping[GroupId, str],
    leaderless: Sequence[Group],
    findings: ReplicaFindings,
    lost: Collection[str],
) -> dict[GroupId, str]:
    """The groups without a reason to keep them whose restart would wait for another, and why. Raises: Busy."""
    candidates = {group for group, why in reasons.items() if not why}
    silent = {g.group for g in leaderless if not (findings.is_led(g.group) or findings.has_quorum(g.group))}
    waiting: dict[GroupId, str] = {}
    for queue, sources in subscription_sources(machine, restarted_queues(machine, candidates)):
        others = [source for source in sources if source.group not in candidates]
        if not all(other.group in silent for other in others):
            continue
        for other in others:
            why = reason_to_keep(machine, other, findings, lost)
            # The restart does not know which nodes were declared lost here.
            if not why and reason_to_keep(machine, other, findings, ()):
                why = "abandon both together"
            if why:
                affected = candidates.intersection(queue.groups)
                waiting = dict.fromkeys(affected, _needs_subscriptions(queue, other.group, why)) | waiting
    return waiting


def _needs_subscriptions(queue: Queue, group: GroupId, why: str) -> str:
    return f"it needs the subscriptions of queue {queue.name!r} from group {group}, which has no leader: {why}"


def _commands(view: ClusterView, records: list[Group], floor: int) -> list[AbandonGroup]:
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
                floor=floor,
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
            group = returning.get((queue.queue, PartitionNumber(number)), host)
            if group in partitions:
                partitions[group].append({"queue": queue.name, "partition": number})
    return {
        "groups": [
            {
                "group": command.group,
                "generation": command.generation,
                "nodes": sorted(command.nodes),
                "first_offset": command.floor or command.generation * GENERATION_OFFSETS,
                "partitions": partitions[command.group],
            }
            for command in commands
        ],
        "queues": sorted({row["queue"] for rows in partitions.values() for row in rows}),
        "kept": [{"group": group, "reason": reason} for group, reason in kept.items()],
    }
