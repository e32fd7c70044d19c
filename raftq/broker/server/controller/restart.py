"""Builds the first commands in the new log of an abandoned group: one that lost all replicas and restarts empty.

One node writes them before its replica runs, so no client ever finds the group without its partitions.
They open each partition empty, with the subscriptions that the queue has in other groups.
"""

import asyncio
from typing import Final

from raftq.base import levels
from raftq.base.filters.revisions import newest_of_each
from raftq.base.ids import PartitionNumber
from raftq.base.jumps import LAST_FLOOR, floor_at, stop_after
from raftq.base.limits import LOWEST_LIVE_LEVEL, SECOND
from raftq.base.observability.logs import logger
from raftq.base.queue_options import SubscriptionSpec
from raftq.broker.metadata import Group, MetadataMachine, Queue, ReplicaWork
from raftq.broker.metadata.records import WHOLE_CLUSTER
from raftq.broker.queue.commands.activate import encode_activate_level
from raftq.broker.queue.commands.core import encode_add_partition
from raftq.broker.queue.commands.jump import at_floor
from raftq.broker.queue.commands.restart import encode_restart_partition
from raftq.broker.queue.config import DEFAULT_SUBSCRIPTION, QueueConfig
from raftq.broker.server.context import NodeContext
from raftq.broker.server.controller.lost_groups import reason_to_keep, restarted_queues, subscription_sources
from raftq.broker.server.controller.replica_search import ReplicaFindings, ReplicaSearch
from raftq.broker.server.routing.calls import NodeCalls
from raftq.errors import Busy

_log = logger("raftq.server")

ELECTION_US: Final = 3 * SECOND
"""How long to wait for a leader of the other groups that know the subscriptions.

After that, the restart waits only for a group that alone knows them and can be saved.
"""
_PAUSE_SECONDS: Final = 1.0
"""Between the searches of such a wait, which read closed directories."""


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
