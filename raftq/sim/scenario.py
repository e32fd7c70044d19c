"""The driver through which a scripted simulator scenario injects and heals faults.

A scenario is a coroutine that runs outside all simulated processes. An ordinary run draws its faults at
random; a scenario follows the steps of one counterexample, and the seed varies their timing. The run calls
`heal` when the scenario ends, which undoes its faults. Most scenarios are in `bugs.py` and `bug_scenarios.py`.
"""

import asyncio
import random
from collections.abc import Callable, Coroutine, Iterable
from functools import partial
from typing import Any

from raftq.base.ids import METADATA_GROUP, GroupId, Micros
from raftq.log.raft import Role
from raftq.log.storage.group_log import Condition
from raftq.sim.checks.replicated_log import ViolationError
from raftq.sim.deployment.sim_cluster import SimCluster
from raftq.sim.environment.virtual_loop import MICROS

LEADER_SECONDS_MAX = 10
POLL_SECONDS = 0.01
FORCE_SECONDS = 0.001
COMMAND_SECONDS = 0.01
SYNC_POLL_SECONDS = 0.001
SYNC_SECONDS_MAX = 1
FENCE_POLLS_MAX = 3_000
REPLACE_POLL_SECONDS = 0.1
REPLACE_POLLS_MAX = 200
ELECTION_POLL_SECONDS = 0.00005
ELECTION_POLLS_MAX = 5_000
STALLED_SYNCS = 1_000
RECOVERY_SECONDS_MAX = 1
RECOVERY_POLL_SECONDS = 0.00005
"""Far shorter than a sync, so that a scenario can act before the first one after a recovery."""


class ScenarioDriver:
    """A scenario's view of the cluster: waits, faults and repairs."""

    def __init__(self, cluster: SimCluster, choose: random.Random) -> None:
        self.cluster = cluster
        self.choose = choose
        self._down: dict[str, bool] = {}
        self._commands = 0
        self._record = cluster.loop.record

    @property
    def nodes(self) -> list[str]:
        return list(self.cluster.nodes)

    async def pause(self, low: float, high: float) -> None:
        """Sleep for a random time between `low` and `high` seconds."""
        await asyncio.sleep(low + (high - low) * self.choose.random())

    async def leader(self, group: GroupId | None = None) -> str:
        """Wait for a leader (of `group`) and return it; the first node if none is elected in time."""
        await _poll(lambda: self.cluster.leader(group), LEADER_SECONDS_MAX)
        return self.cluster.leader(group) or self.nodes[0]

    async def new_leader(self, old: str, *, seconds: float, group: GroupId | None = None) -> str | None:
        """Wait for a leader other than `old`; None if there is none within `seconds`."""
        is_found = await _poll(lambda: self.cluster.leader(group) not in {None, old}, seconds)
        return self.cluster.leader(group) if is_found else None

    async def leads(self, node: str, group: GroupId, *, seconds: float) -> bool:
        """Wait up to `seconds` for the node to lead the group; return whether it does."""
        return await _poll(lambda: self.cluster.leader(group) == node, seconds)

    async def just_elected(self, node: str, group: GroupId) -> None:
        """Wait, briefly, until the node has won an election and its no-op is still in flight."""
        for _ in range(ELECTION_POLLS_MAX):
            if self.cluster.replicas(group)[node].raft.role is Role.LEADER:
                return
            await asyncio.sleep(ELECTION_POLL_SECONDS)

    async def just_synced(self, node: str) -> None:
        """Wait, briefly, until one of the node's replicas has just completed a sync."""
        before = self._persisted(node)
        await _poll(lambda: self._persisted(node) != before, SYNC_SECONDS_MAX, SYNC_POLL_SECONDS)

    async def just_fenced(self) -> None:
        """Wait, briefly, until a move has taken a partition out of service (fenced it)."""
        for _ in range(FENCE_POLLS_MAX):
            await asyncio.sleep(SYNC_POLL_SECONDS)
            if self.cluster.monitor.locations.has_fenced:
                return

    def _persisted(self, node: str) -> list[int]:
        replicas = self.cluster.servers[node].host.groups.values()
        return [replica.outgoing.persisted for replica in replicas]

    def others(self, *nodes: str) -> list[str]:
        """All other nodes, in random order."""
        others = [node for node in self.nodes if node not in nodes]
        self.choose.shuffle(others)
        return others

    # --- Faults --------------------------------------------------------------------------------

    def cut(self, one: str, others: Iterable[str]) -> None:
        """Block the links between one host and some others, in both directions."""
        others = list(others)
        self._record(f"cut {one} | {'+'.join(others)}")
        self.cluster.fabric.partition([one], others)

    def block(self, source: str, target: str) -> None:
        """Block the link from `source` to `target` only."""
        self._record(f"block {source} > {target}")
        self.cluster.fabric.block(source, target)

    def reset(self, one: str, others: Iterable[str]) -> None:
        """Reset all connections between one host and some others."""
        for other in others:
            self.cluster.fabric.reset_connections(one, other)

    def reconnect(self, one: str, other: str) -> None:
        self._record(f"join {one} {other}")
        self.cluster.fabric.unblock(one, other)
        self.cluster.fabric.unblock(other, one)

    async def command(self, node: str, times: int) -> None:
        """Send the node `times` requests that each append a command to the metadata group, if it leads."""
        for _ in range(times):
            self._commands += 1
            self.cluster.control(node, do="create_queue", name=f"extra-{self._commands}", config={})
            await asyncio.sleep(COMMAND_SECONDS)

    def transfer(self, old: str, new: str) -> None:
        """Transfer the leadership of every group that `old` leads to `new`."""
        self._record(f"hands over to {new}", old)
        process = self.cluster.machine(old).process
        assert process is not None, f"{old} is down"
        for replica in self.cluster.servers[old].host.groups.values():
            if replica.leading:
                # Timers that are set outside the process would go on firing after its death.
                process.call(replica.transfer, new)

    def block_inbound(self, node: str) -> None:
        """Block the links from all other nodes to this one."""
        self._record("does not hear", node)
        for other in self.others(node):
            self.cluster.fabric.block(other, node)

    def block_outbound(self, node: str) -> None:
        """Block the links from this node to all others."""
        self._record("is not heard", node)
        for other in self.others(node):
            self.cluster.fabric.block(node, other)

    def stall(self, node: str, seconds: float, *, times: int = STALLED_SYNCS, where: str = "") -> None:
        """Delay the node's next `times` syncs of files whose path contains `where`."""
        self._record(f"stall {seconds:.3f} s", node)
        disk = self.cluster.machine(node).disk
        disk.stall(Micros(int(seconds * MICROS)), times=times, path_contains=where)

    def fail_next_sync(self, node: str) -> None:
        """Fail the node's next sync. A power loss then drops the writes that it covered."""
        self._record("a sync will fail", node)
        self.cluster.fail_next_sync(node)

    async def force_changes(self, *, seconds: float) -> None:
        """Keep forcing newly elected leaders to try the next step of their membership changes."""
        for _ in range(int(seconds / FORCE_SECONDS)):
            for name in self.cluster.serving():
                self.cluster.force_changes(name)
            await asyncio.sleep(FORCE_SECONDS)

    def kill(self, *nodes: str) -> None:
        for node in nodes:
            self._record("kill", node)
            self._down[node] = True
            self.cluster.kill(node)

    async def freeze(self, node: str, seconds: float) -> None:
        """Pause the node's process for this long."""
        self._record(f"freezes for {seconds:.3f} s", node)
        self.cluster.pause(node)
        await asyncio.sleep(seconds)
        self.cluster.resume(node)

    def stop(self, node: str) -> None:
        """Begin a graceful shutdown. Call `restart` after the process has ended."""
        self._record("planned stop", node)
        self._down[node] = True
        self.cluster.stop(node)

    def power_loss(self, *nodes: str) -> None:
        for node in nodes:
            self._record("power loss", node)
            self._down[node] = True
            self.cluster.machine(node).disk.end_stalls()
            self.cluster.power_loss(node)

    def lose_disk(self, node: str) -> None:
        self._record("loses its disk", node)
        self.cluster.lose_disk(node)

    # --- Healing -------------------------------------------------------------------------------

    def restart(self, *nodes: str) -> None:
        for node in nodes:
            self._record("restart", node)
            del self._down[node]
            self.cluster.restart(node)

    async def check_recovery(self, *nodes: str) -> None:
        """Check that these nodes, which have just been restarted, recover their logs whole.

        A crash may only cut off an unsynced tail. A replica that reports damage is excused by
        `Durability`, and its peers repair it, so no other check would notice the loss.
        """
        for node in nodes:
            has_recovered = partial(self._has_recovered, node)
            if not await _poll(has_recovered, RECOVERY_SECONDS_MAX, RECOVERY_POLL_SECONDS):
                raise ViolationError(f"{node} does not recover")
            for replica in self.cluster.servers[node].host.groups.values():
                if replica.log.condition is not Condition.OK:
                    raise ViolationError(
                        f"group {replica.group}: {node} lost synced data in a crash: {replica.log.damage[0]}"
                    )

    def _has_recovered(self, node: str) -> bool:
        """Whether the node has opened its replicas, which it does in one instant of virtual time."""
        return node in self.cluster.replicas(METADATA_GROUP)

    async def replace(self, node: str) -> None:
        """Request the node's replacement as an operator would, and wait until it is accepted."""
        operator = self.cluster.operator
        operator.replace(node)
        for _ in range(REPLACE_POLLS_MAX):
            await asyncio.sleep(REPLACE_POLL_SECONDS)
            if not operator.is_pending(node):
                return
        raise ViolationError(f"{node} cannot be replaced")

    async def replaced(self) -> None:
        """Wait until every node knows that all membership changes have finished."""
        for _ in range(REPLACE_POLLS_MAX):
            await asyncio.sleep(REPLACE_POLL_SECONDS)
            if self.cluster.operator.is_done:
                return
        raise ViolationError("members are still changing")

    def heal(self) -> None:
        """Unblock all links, end disk stalls and sync errors, and restart stopped nodes."""
        self.cluster.fabric.heal()
        self.cluster.end_stalls()
        for node in self.nodes:
            if self.cluster.has_failing_syncs(node):
                self._down.pop(node, None)
                self.cluster.heal_syncs(node)
        self.restart(*tuple(self._down))


async def _poll(condition: Callable[[], object], seconds: float, every: float = POLL_SECONDS) -> bool:
    """Wait up to `seconds` for the condition; return whether it holds."""
    for _ in range(int(seconds / every)):
        if condition():
            return True
        await asyncio.sleep(every)
    return False


Scenario = Callable[[ScenarioDriver], Coroutine[Any, Any, None]]
