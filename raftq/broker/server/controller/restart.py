"""Builds the first commands in the new log of an abandoned group: one that lost all replicas and restarts empty.

One node writes them before its replica runs, so no client ever finds the group without its partitions.
They open each partition empty, with the subscriptions that the queue has in other groups.
"""

from typing import Final

from raftq.base.filters.revisions import newest_of_each, rule_of_filters
from raftq.base.ids import GroupId, Partition
from raftq.base.limits import SECOND
from raftq.base.queue_options import SubscriptionSpec
from raftq.broker.metadata import MetadataMachine, Queue, ReplicaWork
from raftq.broker.queue.commands.activate import encode_activate_level
from raftq.broker.queue.commands.core import encode_add_partition
from raftq.broker.queue.commands.restart import encode_restart_partition
from raftq.broker.queue.config import DEFAULT_SUBSCRIPTION, QueueConfig
from raftq.broker.server.context import NodeContext
from raftq.broker.server.controller.replica_search import ReplicaFindings, ReplicaSearch
from raftq.broker.server.routing.calls import NodeCalls

ELECTION_MICROS: Final = 3 * SECOND
"""How long to wait for a leader of the other groups that know the subscriptions."""


class GroupRestarts:
    """Collects the subscriptions from the other groups, and builds the commands. The reconciler calls it."""

    def __init__(self, context: NodeContext, calls: NodeCalls, search: ReplicaSearch) -> None:
        self._context = context
        self._calls = calls
        self._search = search
        self._since: dict[int, int] = {}
        self._findings: dict[int, ReplicaFindings | None] = {}
        """By replica; None while the other nodes are being queried."""

    def first_commands(self, machine: MetadataMachine, work: ReplicaWork) -> list[bytes] | None:
        """Return the commands, or None until the subscriptions are known; the caller then calls again."""
        queues = [
            queue
            for queue in machine.queues()
            if work.group in queue.groups and queue.state not in ("creating", "deleting")
        ]
        others = _other_groups(machine, queues)
        if work.replica not in self._findings:
            self._findings[work.replica] = None
            self._calls.spawn(self._ask(work.replica, others, queues))
        if (found := self._findings[work.replica]) is None:
            return None
        del self._findings[work.replica]
        now = self._context.now()
        waited = now - self._since.setdefault(work.replica, now)
        is_early = waited < self._context.host.delays.stretch(ELECTION_MICROS)
        if is_early and not all(map(found.is_led, others)):
            return None
        level = machine.level
        if rule := rule_of_filters([spec for specs in found.subscriptions.values() for spec in specs]):
            # A filter does not raise the metadata's feature level, but its partition needs the higher one.
            level = max(level, rule.level)
        headers = [encode_activate_level(level)]
        for queue in queues:
            subscriptions = found.subscriptions.get(queue.queue)
            headers += [
                # The generation rises with each restart, and puts the new offsets above all lost ones.
                restart_command(queue, Partition(number), work.generation, subscriptions)
                for number, group in enumerate(queue.groups)
                if group == work.group
            ]
        return headers

    async def _ask(self, replica: int, groups: list[GroupId], queues: list[Queue]) -> None:
        ids = [queue.queue for queue in queues]
        self._findings[replica] = await self._search.run(groups, queues=ids)


def _other_groups(machine: MetadataMachine, queues: list[Queue]) -> list[GroupId]:
    """The groups of these queues that are not waiting to restart themselves."""
    hosts = {group for queue in queues for group in queue.groups}
    # A `founder` is the replica that has yet to write those first commands.
    return [g.group for g in machine.groups() if g.group in hosts and g.founder is None]


def restart_command(
    queue: Queue, number: Partition, generation: int, subscriptions: list[SubscriptionSpec] | None
) -> bytes:
    """The command that opens one partition empty."""
    config = QueueConfig.from_map(queue.config)
    specs = newest_of_each(subscriptions or [SubscriptionSpec(DEFAULT_SUBSCRIPTION)])
    # One version behind, so that the leader applies whatever the queue's state asks for.
    add = encode_add_partition(queue.queue, number, queue.version - 1, config, specs)
    return encode_restart_partition(generation, add)
