"""Collects what `raftq cluster check` needs beyond the status. `raftq.checks` draws the conclusions."""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Final

from raftq.base.env import Clock
from raftq.base.ids import METADATA_GROUP, GroupId
from raftq.base.placement.quorum import Quorum
from raftq.base.security.expiry import expiring_tokens
from raftq.base.wire import operations as ops
from raftq.broker.metadata import MetadataMachine
from raftq.broker.server.context import NodeContext
from raftq.broker.server.controller.cluster import ClusterController
from raftq.broker.server.controller.planning import waiting_groups
from raftq.broker.server.routing.dispatcher import serves
from raftq.broker.server.routing.server_call import ServerCall
from raftq.broker.server.stats.group_health import GroupHealth

_EARLY_ACKS_MAX: Final = 100


@dataclass
class FactsOperation:
    """Reports this node's facts, and on the metadata leader those of the cluster."""

    context: NodeContext
    health: GroupHealth
    controller: ClusterController
    exposed_addresses: Callable[[], list[str]]
    recent_logins: Callable[[int], list[ops.RecentLogin]]
    system_clock: Clock
    """Not the node's own clock, which hides a jump until it is too late to correct it."""

    def of_node(self) -> ops.NodeFacts:
        context = self.context
        tls_facts = context.config.tls_facts
        return {
            "exposed": self.exposed_addresses(),
            "tls": tls_facts() if tls_facts else None,
            "logins": self.recent_logins(context.now()),
            "behind": list(self._replicas_behind()),
            "free_bytes": context.environment.disk.free_bytes(),
            "is_full": any(group.log.is_full for group in context.host.groups.values()),
            "machine": self._machine_facts(),
            "client_port": context.client_address.port,
        }

    def _machine_facts(self) -> ops.MachineFacts:
        machine = self.context.environment.machine
        file_system = machine.file_system if machine else None
        return {
            "kernel": machine.kernel if machine else None,
            "is_kernel_masked": machine is not None and machine.is_kernel_masked,
            "file_system": file_system.name if file_system else None,
            "is_volatile": file_system is not None and file_system.is_volatile,
            "clock": self.system_clock.wall(),
        }

    def _replicas_behind(self) -> Iterator[tuple[GroupId, int]]:
        """Yield the replicas that this node knows to lag, by group.

        A follower knows what it has yet to apply or repair, and a leader knows who does not acknowledge.
        """
        for group in self.context.host.groups.values():
            # A quarantined replica was taken out of service as inconsistent.
            if group.quarantined is not None or group.leader_node is None:
                continue
            if group.lag.progress(group) is not None:
                yield group.group, group.replica
            for follower in group.raft.status().followers if group.leading else ():
                if not follower.keeps_up:
                    yield group.group, follower.replica

    @serves(ops.CLUSTER_FACTS)
    async def _cluster_facts(self, call: ServerCall, _fields: ops.Empty) -> ops.ClusterFacts:
        report = await self.health.query_nodes()
        call.lead(METADATA_GROUP)
        await call.read()
        machine = call.metadata
        now = self.context.environment.clock.wall()
        groups = [group for group in machine.groups() if group.state == "active"]
        return {
            "now": now,
            # The time that the last backup has captured.
            "backup_at": machine.backup.cut_at or None,
            "tokens": [
                ops.TokenRow(id=token.id, user=token.user, expires_at=token.expires_at)
                for token in expiring_tokens(machine.directory.tokens.values(), now)
            ],
            "nodes": report.facts,
            "neighbours": report.neighbours,  # Whom each node reaches, if two cannot connect.
            "groups": [_voters(report.quorum(group)) for group in groups],
            "failed": waiting_groups(self.controller.view(machine)),
            "early_acks": _early_acks(machine),
        }


def _early_acks(machine: MetadataMachine) -> ops.EarlyAcks:
    early = sorted(
        (queue.name, str(acks))
        for queue in machine.queues()
        if (acks := queue.config.get("acks", "quorum")) != "quorum" and queue.state != "deleting"
    )
    return {"count": len(early), "queues": dict(early[:_EARLY_ACKS_MAX])}


def _voters(quorum: Quorum) -> ops.GroupVoters:
    return {
        "group": quorum.group,
        "has_leader": quorum.has_leader,
        "majorities": [list(each) for each in quorum.majorities],
        "voters": [(each, node, quorum.obstacles.get(each)) for each, node in quorum.nodes.items()],
    }
