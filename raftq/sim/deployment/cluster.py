"""A simulated cluster: real nodes on simulated machines, and hosts for clients.

Every simulator run builds one. This module also draws the nodes' tuning from the run's seed.

Rules

1. A restart is a new process with a new `Node` on the machine's disk; no other state survives.
2. A node that fails to start, or stops by itself, fails the run, unless the cause is an injected
   sync error, a full disk or its removal. On a full disk it keeps being restarted, as by a
   supervisor. So is one whose start meets an injected read error.
3. Clients run on their own machines and reach nodes only through the network.
"""

import asyncio
import contextvars
import copy
import errno
import random
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

from raftq.base.env import Environment
from raftq.base.ids import METADATA_GROUP, GroupId, Micros
from raftq.base.limits import FEATURE_LEVEL, KIB, MIB
from raftq.base.wire import cbor
from raftq.base.wire import operations as ops
from raftq.base.wire.frames import FrameKind
from raftq.broker.server import Address, Node, NodeConfig
from raftq.broker.server.buffers import BUFFER_BYTES_DEFAULT
from raftq.broker.server.controller.feature_level import applied_level
from raftq.broker.server.routing.request import Request
from raftq.client.client import AsyncClient
from raftq.errors import RaftqError, UnsupportedVersion
from raftq.log.host import Group, Member
from raftq.log.host.changes import advance
from raftq.log.host.tuning import DEFAULT_TUNING, Tuning
from raftq.log.raft import Role
from raftq.log.storage.sizes import Sizes
from raftq.sim.checks.buffers import BufferRules
from raftq.sim.checks.last_copy import leaves_copy
from raftq.sim.deployment.monitor import ReplicaMonitor
from raftq.sim.deployment.replacement import ReplacementOperator
from raftq.sim.deployment.setup import OPEN, ClusterSetup
from raftq.sim.deployment.users import ADMIN, Grants, create_users
from raftq.sim.environment.disk import UNLIMITED_BYTES, SimDisk
from raftq.sim.environment.entropy import generator
from raftq.sim.environment.hardware import Hardware
from raftq.sim.environment.loop import SimLoop
from raftq.sim.environment.network import Fabric
from raftq.sim.faults.clock_jumps import CONFIRM_US
from raftq.sim.faults.corruption import corrupt, corrupt_state
from raftq.sim.faults.lost_end import LogEnd

CLIENT_PORT = 7400
PEER_PORT = 7500
START_PAUSE_SECONDS = 0.5
START_PAUSE_US = 500_000
SETUP_SECONDS = 300
LAST_COPY = "no rot: it would hit a last copy"

SEGMENT_BYTES = (16 * KIB, 64 * KIB, 256 * KIB)
RESERVE_BYTES = 1 * MIB
SNAPSHOT_ENTRIES = (40, 80, 160, 400)
RETENTION_US = (300_000, 2_000_000, 10_000_000)
CHECKPOINT_ENTRIES = (40, 400)
REBALANCE_DELAY_US = (500_000, 2_000_000, 10_000_000)
FEW_SNAPSHOT_ENTRIES = (20, 40)
FEW_SNAPSHOT_ENTRIES_IF_LONG = (20, 40, 80, 160)
"""A run of full length takes many snapshots even with the largest of these."""
CHECKPOINT_ENTRIES_IF_LONG = (40, 160, 400, 400)
RETENTION_US_IF_LONG = (300_000, 2_000_000, 2_000_000, 5_000_000, 10_000_000)
SNAPSHOT_ENTRIES_IF_ERASING = 160
RETENTION_US_IF_ERASING = 2_000_000
LIVE_BATCHES = (0, 5, 30)
LOG_ENTRIES = (1, 50, 200)
DEFAULT_BUDGETS_ONE_IN = 4
SMALL_BUFFERS_ONE_IN = 4
SMALL_BUFFER_BYTES = (256 * KIB, 512 * KIB, 1 * MIB, 2 * MIB)
"""Half is for responses, and each of those reserves at least 64 KiB."""

PARTITION_BYTES = 100_000
"""Makes a queue that scales its partitions open and close partitions often, at the workload's ten batches a second."""


def draw_tuning(choose: random.Random) -> Tuning:
    """Draw small limits, so that segment rolls, snapshots and compaction happen many times in a run."""
    first = choose.choice(SEGMENT_BYTES)
    largest = choose.choice([size for size in SEGMENT_BYTES if size >= first])
    return Tuning(
        snapshot_entries=choose.choice(SNAPSHOT_ENTRIES),
        checkpoint_entries=choose.choice(CHECKPOINT_ENTRIES),
        retention_us=choose.choice(RETENTION_US),
        expire_us=choose.choice(RETENTION_US),
        partition_bytes=PARTITION_BYTES,
        calm_us=choose.choice(REBALANCE_DELAY_US),
        clock_confirm_us=CONFIRM_US,
        sizes=Sizes(segment_bytes_first=first, segment_bytes_max=largest, reserve_bytes=RESERVE_BYTES),
    )


def has_small_budgets(seed: int) -> bool:
    """Whether a seed's logs are truncated early. The other seeds keep a long log, which they compact and repair."""
    return generator(seed, "has budgets").randrange(DEFAULT_BUDGETS_ONE_IN) > 0


def has_small_buffers(seed: int) -> bool:
    """Whether a seed's nodes have a small budget for buffers. No run fills the default budget."""
    return generator(seed, "has buffers").randrange(SMALL_BUFFERS_ONE_IN) == 0


def small_buffer_bytes(seed: int) -> int:
    return generator(seed, "buffers").choice(SMALL_BUFFER_BYTES)


def tuning_of(seed: int, *, small_budgets: bool, is_long: bool = False) -> Tuning:
    """Return a seed's tuning. With `small_budgets`, most snapshots truncate the log beyond live messages."""
    tuning, choose = draw_tuning(generator(seed, "tuning")), generator(seed, "budgets")
    if is_long:
        tuning = replace(
            tuning,
            checkpoint_entries=choose.choice(CHECKPOINT_ENTRIES_IF_LONG),
            retention_us=choose.choice(RETENTION_US_IF_LONG),
        )
    if not small_budgets:
        return tuning
    largest = choose.choice(SEGMENT_BYTES[:2])
    return replace(
        tuning,
        live_batches=choose.choice(LIVE_BATCHES),
        log_entries=choose.choice(LOG_ENTRIES),
        snapshot_entries=choose.choice(FEW_SNAPSHOT_ENTRIES_IF_LONG if is_long else FEW_SNAPSHOT_ENTRIES),
        sizes=replace(tuning.sizes, segment_bytes_first=SEGMENT_BYTES[0], segment_bytes_max=largest),
    )


def with_erasure(tuning: Tuning, within_us: int) -> Tuning:
    """Add `--erase-within`. Each of its rounds takes snapshots and compacts, so ordinary snapshots are made rarer."""
    return replace(
        tuning,
        erase_within_us=within_us,
        snapshot_entries=max(tuning.snapshot_entries, SNAPSHOT_ENTRIES_IF_ERASING),
        retention_us=max(tuning.retention_us, RETENTION_US_IF_ERASING),
    )


class SimCluster:
    """The servers and client hosts of one run, and the target of the nemesis (the fault injector)."""

    def __init__(
        self,
        loop: SimLoop,
        seed: int,
        *,
        nodes: int,
        clients: int,
        groups: int,
        tuning: Tuning = DEFAULT_TUNING,
        setup: ClusterSetup = OPEN,
        prefix: str = "n",
        buffer_bytes: int | None = None,
    ) -> None:
        """With `buffer_bytes`, the nodes have that budget, and `buffer_rules` checks it."""
        self.setup = setup
        self.loop = loop
        self.fabric = Fabric(loop, seed=seed)  # The simulated network.
        # Reports what each replica does to the checkers.
        self.monitor = ReplicaMonitor(loop)
        self.nodes: Sequence[str] = tuple(f"{prefix}{number + 1}" for number in range(nodes))
        self.clients: Sequence[str] = tuple(f"c{number + 1}" for number in range(clients))
        self.servers: dict[str, Node] = {}
        """The running nodes by name, including paused ones."""
        self.buffer_rules: BufferRules | None = None
        if buffer_bytes is not None:
            self.buffer_rules = BufferRules(loop, self.servers, CLIENT_PORT, self.monitor.record)
            self.fabric.watcher = self.buffer_rules
            self.monitor.on_commit.append(self.buffer_rules.count_waits)
        self._buffer_bytes = buffer_bytes or BUFFER_BYTES_DEFAULT
        self.erase_within_us = tuning.erase_within_us
        """The time within which the cluster must erase finished messages from its files, or 0."""
        self.had_full_disk = False
        self.disks_lost = 0
        self.is_copied = False
        """Whether a backup or a mirror may have begun."""
        self.held_back: set[str] = set()
        """Nodes that support only the last release's feature level, until `upgrade` is called."""
        if setup.needs_upgrade:
            self.held_back.add(generator(seed, "held back").choice(self.nodes))
        self.joining: set[str] = set()
        self.removing: set[str] = set()
        self.removed: set[str] = set()
        """Nodes in `removing` that have learned of their removal. They keep trying to start."""
        self._joiners: set[str] = set()
        self._seed = seed
        # Requests the replacement of nodes that have lost their disks.
        self.operator = ReplacementOperator(self)
        self._failing: dict[str, bool] = {}
        self._full: dict[str, bool] = {}
        self._stopped: dict[str, bool] = {}
        """Nodes that stopped themselves and await an automatic restart."""
        self._choose = generator(seed, "cluster")
        self._groups = groups
        self._tuning = tuning
        self._machines = {name: Hardware(loop, self.fabric, name, seed=seed) for name in (*self.nodes, *self.clients)}
        for name in self.nodes:
            self.monitor.redundancy.watch(name, self._machines[name].disk)

    def start(self) -> None:
        for name in self.nodes:
            self.restart(name)
        if self.buffer_rules is not None:
            self.buffer_rules.sample()

    @property
    def url(self) -> str:
        return self.url_for(ADMIN)

    def url_for(self, user: str) -> str:
        hosts = ",".join(f"{name}:{CLIENT_PORT}" for name in self.nodes)
        return f"raftq://{self.setup.login(user)}{hosts}"

    async def create_users(self, grants: Grants) -> None:
        """Create these users, if the cluster is secured."""
        if self.setup.has_users:
            process, outside = self.add_machine(ADMIN).start()
            admin = process.call(AsyncClient, self.url, outside=outside, timeout=SETUP_SECONDS)
            await process.spawn(create_users(admin, grants))
            self.machine(ADMIN).kill()

    def add_machine(self, name: str) -> Hardware:
        self._machines[name] = Hardware(self.loop, self.fabric, name, seed=self._seed)
        return self._machines[name]

    def add_node(self) -> str:
        """Start a new node that joins the cluster."""
        name = f"n{len(self.nodes) + 1}"
        self.loop.record("joins", name)
        self.nodes = (*self.nodes, name)
        self.joining.add(name)
        self._joiners.add(name)
        self.monitor.redundancy.watch(name, self.add_machine(name).disk)
        self.restart(name)
        return name

    def machine(self, name: str) -> Hardware:
        return self._machines[name]

    def replicas(self, group: GroupId) -> dict[str, Group]:
        """The running replicas of a group, by node."""
        return {name: node.host.groups[group] for name, node in self.servers.items() if group in node.host.groups}

    # --- Servers -------------------------------------------------------------------------------

    async def _run(self, name: str, environment: Environment) -> None:
        try:
            await self._start(name, environment)
        except RaftqError as error:
            if error.reason != "node_removed":
                raise
            self._failed(name, error)

    async def _start(self, name: str, environment: Environment) -> None:
        async def send(request: ops.Join, seconds: float) -> ops.Joined:
            async with AsyncClient(self.url, timeout=seconds, outside=environment) as client:
                return await client.cluster.join(request)

        joins = name in self._joiners
        config = NodeConfig(
            name,
            Address(name, CLIENT_PORT),
            tuple(Member(each, each, PEER_PORT) for each in ([name] if joins else self.nodes)),
            is_joining=joins,
            groups=self._groups,
            tuning=self._tuning,
            buffer_bytes=self._buffer_bytes,
            hooks=self.monitor,
            admin_verifier=None if joins else self.setup.admin_verifier,
        )
        while True:
            config = self.setup.with_levels(config, is_pinned=name in self.held_back)
            try:
                node = Node(environment, config, on_failure=partial(self._failed, name))
            except OSError:
                if not self.has_failing_reads(name):
                    raise
                await asyncio.sleep(START_PAUSE_SECONDS)
                continue
            self.servers[name] = node
            try:
                await (node.join.run(node.start, send) if joins else node.start())
            except RaftqError as error:
                node.close()
                if not joins or not (error.retriable or isinstance(error, UnsupportedVersion)):
                    raise
                await asyncio.sleep(START_PAUSE_SECONDS)
            except OSError as error:
                node.close()
                is_full = error.errno == errno.ENOSPC and name in self._full
                if not (is_full or name in self._failing or self.has_failing_reads(name)):
                    raise
                await asyncio.sleep(START_PAUSE_SECONDS)
            else:
                self.joining.discard(name)
                return

    def _failed(self, name: str, error: BaseException) -> None:
        """Handle a node that stops itself. Raise `error` unless a removal or a disk fault explains it."""
        if isinstance(error, RaftqError) and error.reason == "node_removed" and name in self.removing:
            self.removed.add(name)
            self.servers.pop(name, None)
            return
        is_full = isinstance(error, OSError) and error.errno == errno.ENOSPC and name in self._full
        if name not in self._failing and not is_full:
            raise error
        process = self._machines[name].process

        def stop() -> None:
            if self._machines[name].process is process:
                self.loop.record(f"stops: {error}", name)
                self.kill(name)
                if name not in self._failing:
                    self._stopped[name] = True
                    # Use a fresh context: callbacks of the killed process never run.
                    fresh = contextvars.Context()
                    self.loop.call_after(START_PAUSE_US, self._start_again, name, context=fresh)

        self.loop.call_at_us(self.loop.now, stop)

    def _start_again(self, name: str) -> None:
        if self._stopped.pop(name, False):
            self.restart(name)

    def serving(self) -> list[str]:
        processes = {name: self._machines[name].process for name in self.servers}
        return [name for name, each in processes.items() if each is not None and not each.is_paused]

    def restart(self, node: str) -> None:
        process, environment = self._machines[node].start()
        process.spawn(self._run(node, environment))

    def upgrade(self) -> None:
        """Let the nodes that were pinned to an old feature level support every level, and tell their peers.

        Nothing restarts or reconnects, so this fits any fault and excuses no delay.
        """
        for name in sorted(self.held_back):
            self.loop.record("is upgraded", name)
        self.held_back.clear()
        self._spread_level()

    def _spread_level(self) -> None:
        """Announce the newest feature level until it is active: a handshake with the old one may be under way."""
        for server in self.servers.values():
            links = server.host.links
            links.supported_level = FEATURE_LEVEL
            links.peer_levels.update(dict.fromkeys(links.peer_levels, FEATURE_LEVEL))
        for name in self.serving():
            process = self._machines[name].process
            assert process is not None
            process.call(self.servers[name].host.levels.advance)
        if len(self.servers) < len(self.nodes) - len(self.removed) or not self.is_upgraded:
            self.loop.call_after(START_PAUSE_US, self._spread_level)

    @property
    def is_upgraded(self) -> bool:
        """Whether every running replica is at the newest feature level."""
        return all(
            applied_level(group) >= FEATURE_LEVEL
            for node in self.servers.values()
            for group in node.host.groups.values()
        )

    def stop(self, node: str) -> None:
        """Shut the node down gracefully, then end its process."""
        process, server = self._machines[node].process, self.servers.get(node)
        assert process is not None, f"{node} is down"
        if server is None:
            self.kill(node)  # It has not built its server yet.
            return

        def end() -> None:
            if self._machines[node].process is process:
                self.kill(node)

        async def shut_down() -> None:
            await server.stop()
            self.loop.call_at_us(self.loop.now, end)

        process.spawn(shut_down())

    def is_up(self, node: str) -> bool:
        return self._machines[node].is_up

    def kill(self, node: str) -> None:
        self.servers.pop(node, None)
        if not self._stopped.pop(node, False):
            self._machines[node].kill()

    def power_loss(self, node: str) -> None:
        self.servers.pop(node, None)
        self._stopped.pop(node, None)
        self._machines[node].power_loss()

    def lose_disk(self, node: str) -> None:
        """Kill the node and restart it with an empty disk."""
        self.kill(node)
        self._machines[node].disk.lose_all()
        self.restart(node)

    def replace_disk(self, node: str) -> None:
        """Like `lose_disk`, and the operator then requests the node's replacement."""
        if node in self.joining | self.removing or not self._may_lose_disk(node):
            self.loop.record("keeps its disk", node)
            return
        self.loop.record("loses its disk", node)
        self.disks_lost += 1
        self._joiners.discard(node)
        self.lose_disk(node)
        self.operator.replace(node)

    def _may_lose_disk(self, node: str) -> bool:
        """Whether the guarantees cover it. They cover a first lost disk whatever the replicas have."""
        redundancy = self.monitor.redundancy
        if not redundancy.has_damage:
            return True
        if self.disks_lost and not self.operator.is_done:
            return False
        return self._can_do_without(node, redundancy.memberships)

    def _can_do_without(self, node: str, groups: Iterable[GroupId]) -> bool:
        empty = self._machines[node].disk.copy(is_wanted=lambda _: False, keeps_unsynced=lambda _: False)
        return leaves_copy(self.monitor.redundancy, node, empty, groups)

    def hosts_of(self, group: GroupId) -> list[str]:
        """The nodes of a group's voters, running or not."""
        redundancy = self.monitor.redundancy
        nodes, membership = redundancy.nodes[group], redundancy.memberships[group]
        return sorted({nodes[replica] for replica in membership.voters if replica in nodes})

    def queue_groups(self) -> list[GroupId]:
        """Those that have committed an entry."""
        return sorted(set(self.monitor.redundancy.memberships) - {METADATA_GROUP})

    def watch_compaction(self, node: str, group: GroupId) -> Callable[[], bool]:
        """Return a function that tells whether the node would need a snapshot, had it stopped now."""
        own = self.replicas(group).get(node)
        last_index = 0 if own is None else own.raft.last_index

        def is_left_behind() -> bool:
            leaders = [each for each in self.replicas(group).values() if each.leading]
            # An entry may have been on its way to the node.
            return any(each.raft.log.first_index > last_index + 2 for each in leaders)

        return is_left_behind

    def control(self, node: str, **fields: Any) -> list[int]:
        """Send a node a CONTROL request. The returned list receives the response's frame kind."""
        kinds: list[int] = []
        request = Request(FrameKind.CONTROL, memoryview(cbor.encode(fields)), lambda kind, _parts: kinds.append(kind))
        process = self._machines[node].process
        assert process is not None, f"{node} is down"
        process.call(self.servers[node].router.handle, request)
        return kinds

    def force_changes(self, node: str) -> None:
        """Force this node's just-elected leaders to try the next step of their membership changes."""
        process, machine = self._machines[node].process, self.servers[node].metadata.machine
        if process is None or machine is None:
            return
        for group in self.servers[node].host.groups.values():
            work = machine.work_for_members(group.group)
            if work.leaving and group.raft.role is Role.LEADER and not group.leading:
                joining = {each.replica: each.node for each in work.joining}
                leaving = {each.replica: each.node for each in work.leaving}
                process.call(advance, group, joining=joining, leaving=leaving)

    def pause(self, node: str) -> None:
        if not self._stopped.pop(node, False):
            self._machines[node].pause()

    def resume(self, node: str) -> None:
        if self._machines[node].is_up:
            self._machines[node].resume()
        else:
            self.restart(node)

    def freeze_client(self, host: str) -> Callable[[], None] | None:
        process = self._machines[host].process
        if process is None or process.is_paused:
            return None
        process.pause()
        return lambda: process.resume() if process.is_paused else None  # It may have been killed.

    def leader(self, group: GroupId | None = None) -> str | None:
        """The leader of `group`, or else of the first led queue group; the highest term wins."""
        leading = [
            (replica.group != METADATA_GROUP, -replica.group, replica.raft.term, name)
            for name, node in self.servers.items()
            for replica in node.host.groups.values()
            if replica.leading and group in {None, replica.group}
        ]
        return max(leading)[-1] if leading else None

    # --- Disks and clocks ----------------------------------------------------------------------

    def stall_syncs(self, node: str, duration: Micros) -> None:
        self._machines[node].disk.stall(duration)

    def stall_repair(self, node: str, duration: Micros) -> None:
        for part in ("/patch-", ".kept"):
            self._machines[node].disk.stall(duration, path_contains=part)

    def fail_syncs(self, node: str) -> None:
        self._failing[node] = True
        self._machines[node].disk.fail_syncs(-1)

    def fail_next_sync(self, node: str) -> None:
        """Like `fail_syncs`, but only the next sync fails with EIO."""
        self._failing[node] = True
        self._machines[node].disk.fail_syncs(1)

    def has_failing_syncs(self, node: str) -> bool:
        return node in self._failing

    def heal_syncs(self, node: str) -> None:
        self._machines[node].disk.fail_syncs(0)
        del self._failing[node]
        self._stopped.pop(node, None)
        if not self._machines[node].is_up:
            self.restart(node)

    def fill_disk(self, node: str) -> None:
        """Leave less free space than the storage reserve, and sometimes none."""
        self._full[node] = self.had_full_disk = True
        disk = self._machines[node].disk
        reserve = self._tuning.sizes.reserve_bytes
        free_bytes = self._choose.choice((0, self._choose.randrange(reserve), reserve - 1))
        disk.capacity_bytes = disk.used_bytes + free_bytes

    def has_full_disk(self, node: str) -> bool:
        return node in self._full

    def empty_disk(self, node: str) -> None:
        del self._full[node]
        self._machines[node].disk.capacity_bytes = UNLIMITED_BYTES

    def end_stalls(self) -> None:
        for machine in self._machines.values():
            machine.disk.end_stalls()

    def corrupt(self, node: str, choose: random.Random) -> str:
        return self.damage(node, corrupt, choose) or LAST_COPY

    def corrupt_state(self, node: str, choose: random.Random) -> str:
        return self.damage(node, corrupt_state, choose) or LAST_COPY

    def watch_end(self, node: str, choose: random.Random) -> LogEnd | None:
        groups = [group for group in sorted(self.monitor.redundancy.memberships) if node in self.replicas(group)]
        if not groups:
            return None
        group, machine = choose.choice(groups), self._machines[node]
        return LogEnd(machine.disk, machine.clock, group, self.replicas(group)[node].replica)

    def is_running(self, node: str, end: LogEnd) -> bool:
        running = self.replicas(end.group).get(node)
        is_sound = not self.has_full_disk(node) and not self.has_failing_reads(node)
        return is_sound and running is not None and running.replica == end.replica

    def lose_end(self, node: str, end: LogEnd, choose: random.Random) -> str:
        is_changing = node in self.joining | self.removing
        if is_changing or not self._can_do_without(node, [end.group]):
            return "keeps its log's end: the group needs this replica"
        if (description := end.cut(choose)) is None:
            return "keeps its log's end: the writes are too new"
        self.monitor.kept.corrupted.add(node)
        self.monitor.redundancy.lost_ends.add((end.group, end.replica))
        return description

    def fail_reads(self, node: str, part: str) -> None:
        self.monitor.kept.corrupted.add(node)
        self._machines[node].disk.unreadable.add(part)

    def heal_reads(self, node: str) -> None:
        self._machines[node].disk.unreadable.clear()

    def has_failing_reads(self, node: str) -> bool:
        return bool(self._machines[node].disk.unreadable)

    def damage(self, node: str, fault: Callable[[SimDisk, random.Random], str], choose: random.Random) -> str | None:
        """Apply a fault to the node's disk and return its description, or None if it would leave no copy."""
        disk, redundancy = self._machines[node].disk, self.monitor.redundancy
        trial = disk.copy(is_wanted=lambda _: True, keeps_unsynced=lambda _: True)
        paths: list[str] = []
        trial.on_damage = paths.append
        fault(trial, copy.copy(choose))
        groups = {group for path in paths for group in redundancy.groups_of(path)}
        if not leaves_copy(redundancy, node, trial, sorted(groups)):
            return None
        self.monitor.kept.corrupted.add(node)
        return fault(disk, choose)

    def jump_wall(self, node: str, by: Micros) -> None:
        self._machines[node].clock.jump_wall(by)
        self.monitor.log_time.jumped(node, by, self.loop.now)

    def set_clock_rate(self, node: str, rate: int) -> None:
        self._machines[node].clock.set_rate(rate)
