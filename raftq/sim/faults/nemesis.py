"""The simulator's fault injector (in Jepsen's terms, the nemesis): injects and heals a plan's faults.

A fault's victim is drawn when the fault begins, because the choice depends on the current leader
and on the nodes that are already down. All faults are healed at the end of the plan, so that the
run can then check availability and that nothing was lost.

Rules

1. Process faults (kill, power loss, pause) never overlap on one node. A fault that finds no free
   node resets connections instead, so a plan of n faults always injects n.
2. The kind `x` is implemented by `LinkFaults.x` or `Nemesis._x`; a kind that scales the cluster, by `scale`.
3. Random draws depend only on the seed and the order of events.
"""

import collections
import itertools
import random
from collections.abc import Callable, Generator, Iterable, Sequence
from typing import Protocol

from raftq.base.ids import GroupId, Micros
from raftq.sim.environment.sim_network import Fabric, Latency
from raftq.sim.environment.virtual_loop import MICROS, SimLoop
from raftq.sim.faults.clock_jumps import jump_all_clocks
from raftq.sim.faults.fault_plan import SCALING_KINDS, SINGLE_NODE_KINDS, Fault
from raftq.sim.faults.log_damage import LogEnd

FLAP_US_MIN = 50_000
FLAP_US_MAX = 500_000

SLOW_NETWORKS = {
    "far": Latency(micros_min=20_000, micros_max=60_000),
    "lossy": Latency(spike_one_in=8, spike_us=400_000),
    "narrow": Latency(bytes_per_micro=1),
}
"""Packet loss appears as retransmission delay, because TCP keeps the order."""

JUMP_US_MAX = 365 * 24 * 3_600 * MICROS
RATES = ((800_000, 1_200_000), (500_000, 2_000_000))
"""Clock rate ranges in parts per million: slightly off, or from half to twice the speed."""

LEAP_US = 1 * MICROS
LEAP_PAUSE_US_MAX = 400_000

POWER_AFTER_SYNC_US_MAX = 30_000

CRASH_PAUSE_US_MAX = 400_000
"""The longest time that a node in a crash loop stays up or down."""

FREEZE_US = (1 * MICROS, 3 * MICROS)
THAW_US = 1 * MICROS
"""How long each of a series of freezes lasts, and how long the node runs between them."""

DURING_CHANGES = ("", "kill", "power_loss", "pause", "isolate_leader", "partition")
"""The second fault that strikes while a lost disk is replaced; "" is none."""

UNREADABLE_PARTS = ("", "", "/segment-", "/snapshot-", "kept")
"""Reads fail in the files whose paths contain one of these."""

ROLLING_POLL_US = 20_000
ROLLING_PAUSE_US = (5_000, 50_000, 300_000, 1 * MICROS)
"""The longest time from a node's return to the next fault. The short ones end while it still fetches."""
ROLLING_ROT_ONE_IN = 3
QUICK_FETCH_ONE_IN = 4

END_POLL_US = 50_000
END_DOWN_US_MAX = 500_000
END_RUNNING_US = (250_000, 500_000)

Ending = Callable[[], None]
"""Ends a fault; it is called once."""

LEADER_ONE_IN = 2
"""One fault in this many targets the leader; the others target a random node."""


class FaultTarget(Protocol):
    """The operations through which the nemesis injects faults."""

    @property
    def nodes(self) -> Sequence[str]:
        """The servers, up or down."""

    @property
    def clients(self) -> Sequence[str]:
        """The client hosts. The nemesis cuts them off and freezes them, but never kills them."""

    @property
    def fabric(self) -> Fabric: ...

    def leader(self) -> str | None:
        """The leader of some group, if there is one."""

    def kill(self, node: str) -> None:
        """Kill the node's process, as SIGKILL does. The page cache survives, and the kernel closes its connections."""

    def stop(self, node: str) -> None:
        """Begin a graceful shutdown, which ends the node's process."""

    def is_up(self, node: str) -> bool: ...

    def power_loss(self, node: str) -> None:
        """Stop the machine. Its peers are not notified, and unsynced data may be lost."""

    def restart(self, node: str) -> None: ...

    def pause(self, node: str) -> None: ...

    def resume(self, node: str) -> None: ...

    def freeze_client(self, host: str) -> Callable[[], None] | None:
        """Pause the host's process, if one is running, and return the function that resumes it."""

    def stall_syncs(self, node: str, duration: Micros) -> None:
        """Delay the next sync of the node's disk by `duration`."""

    def stall_repair(self, node: str, duration: Micros) -> None:
        """Delay the next sync of a patch and of a kept file, which hold what a replica fetches."""

    def fail_syncs(self, node: str) -> None:
        """Fail all syncs with EIO from now on. The node stops at the first failure."""

    def fail_next_sync(self, node: str) -> None:
        """Fail only the next sync with EIO, which stops the node."""

    def heal_syncs(self, node: str) -> None:
        """Let syncs succeed again, and restart the node if it has stopped."""

    def fill_disk(self, node: str) -> None: ...

    def empty_disk(self, node: str) -> None: ...

    def replace_disk(self, node: str) -> None:
        """Restart the node with an empty disk, and request its replacement under the same name.

        Nothing happens if earlier faults have left the last copy of something on that disk.
        """

    def queue_groups(self) -> Sequence[GroupId]: ...

    def hosts_of(self, group: GroupId) -> Sequence[str]: ...

    def watch_compaction(self, node: str, group: GroupId) -> Callable[[], bool]:
        """Return a function that tells whether the node would need a snapshot, had it stopped now."""

    def corrupt(self, node: str, choose: random.Random) -> str:
        """Corrupt a file of the node, running or not. Return a description for the trace."""

    def corrupt_state(self, node: str, choose: random.Random) -> str:
        """Like `corrupt`, for the snapshots and the small files of a replica."""

    def watch_end(self, node: str, choose: random.Random) -> LogEnd | None:
        """Begin to watch the log of one of the node's running replicas of queue groups, if it has any."""

    def is_running(self, node: str, end: LogEnd) -> bool:
        """Whether the watched replica runs, on a disk that has room and can be read."""

    def lose_end(self, node: str, end: LogEnd, choose: random.Random) -> str:
        """Cut the log of a node that is down, if its group can do without it. Return a description for the trace."""

    def fail_reads(self, node: str, part: str) -> None:
        """Fail reads with EIO in the files whose paths contain `part`."""

    def heal_reads(self, node: str) -> None: ...

    def jump_wall(self, node: str, by: Micros) -> None: ...

    def set_clock_rate(self, node: str, rate: int) -> None:
        """Set the node's clock rate, in parts per million of true speed."""


class LinkFaults:
    """Injects network faults into one cluster.

    Rules

    1. Blocks are counted per link. Partitions may overlap, and a link opens when the last one ends.
    2. Each public method is named after a fault kind. It begins the fault and returns the function that
       ends it.
    """

    def __init__(self, loop: SimLoop, cluster: FaultTarget, choose: random.Random) -> None:
        self._loop = loop
        self._cluster = cluster
        self._choose = choose
        self._blocks: collections.Counter[tuple[str, str]] = collections.Counter()
        self._packet_limits: collections.Counter[tuple[str, str]] = collections.Counter()
        self._slow = 0

    @property
    def are_healed(self) -> bool:
        return not +self._blocks and not +self._packet_limits

    def _cut(self, pairs: Iterable[tuple[str, str]], text: str) -> Callable[[], None]:
        cut = tuple(pairs)
        self._loop.record(text)
        for pair in cut:
            self._blocks[pair] += 1
            if self._blocks[pair] == 1:
                self._cluster.fabric.block(*pair)

        def end() -> None:
            self._loop.record(f"healed: {text}")
            for pair in cut:
                self._blocks[pair] -= 1
                if self._blocks[pair] == 0:
                    self._cluster.fabric.unblock(*pair)

        return end

    def _sides(self, one: Sequence[str], other: Sequence[str], text: str) -> Callable[[], None]:
        """Partition the nodes into two sides. Each client joins one side or reaches both."""
        one, other = list(one), list(other)
        for client in self._cluster.clients:
            side = self._choose.randrange(3)
            if side < 2:
                (one, other)[side].append(client)
        forth = [(a, b) for a in one for b in other]
        back = [(b, a) for a, b in forth]
        return self._cut([*forth, *back], f"{text} {'+'.join(one)} | {'+'.join(other)}")

    def _shuffled(self) -> list[str]:
        nodes = list(self._cluster.nodes)
        self._choose.shuffle(nodes)
        return nodes

    def partition(self, _fault: Fault) -> Callable[[], None]:
        nodes = self._shuffled()
        size = self._choose.randint(1, max(1, (len(nodes) - 1) // 2))
        return self._sides(nodes[:size], nodes[size:], "partition")

    def isolate_leader(self, _fault: Fault) -> Callable[[], None]:
        nodes = self._shuffled()
        leader = self._cluster.leader() or nodes[0]
        others = [node for node in nodes if node != leader]
        return self._sides([leader], others, "isolate leader")

    def one_way(self, _fault: Fault) -> Callable[[], None]:
        """Block one node's inbound or outbound links to some or all other nodes."""
        nodes = self._shuffled()
        others = nodes[1 : 1 + self._choose.randint(1, len(nodes) - 1)]
        if self._choose.randrange(2):
            return self._cut([(nodes[0], other) for other in others], f"{nodes[0]} is not heard")
        return self._cut([(other, nodes[0]) for other in others], f"{nodes[0]} does not hear")

    def bridge(self, _fault: Fault) -> Callable[[], None]:
        """Split the nodes into two halves that only one node connects."""
        nodes = self._shuffled()
        bridge, rest = nodes[0], nodes[1:]
        half = len(rest) // 2
        pairs = [(a, b) for a in rest[:half] for b in rest[half:]]
        return self._cut([*pairs, *[(b, a) for a, b in pairs]], f"bridge {bridge}")

    def _leaders_link(self) -> list[str]:
        """The ends of one of the leader's links, in either order. A link between followers is idle."""
        leader = self._cluster.leader()
        return self._choose.sample(sorted(self._shuffled(), key=lambda node: node != leader)[:2], 2)

    def cut_link(self, _fault: Fault) -> Callable[[], None]:
        one, other = self._leaders_link()
        return self._cut([(one, other), (other, one)], f"cut {one} from {other}")

    def cut_one_way(self, _fault: Fault) -> Callable[[], None]:
        source, target = self._leaders_link()
        return self._cut([(source, target)], f"{target} does not hear {source}")

    def small_packets(self, _fault: Fault) -> Callable[[], None]:
        """One of the leader's links drops large packets, in one direction or both."""
        source, target = self._leaders_link()
        pairs = [(source, target)]
        text = f"only small packets from {source} to {target}"
        if self._choose.randrange(2):
            pairs.append((target, source))
            text += " and back"
        self._loop.record(text)
        for pair in pairs:
            self._packet_limits[pair] += 1
            self._cluster.fabric.limit_packets(*pair)

        def end() -> None:
            self._loop.record(f"healed: {text}")
            for pair in pairs:
                self._packet_limits[pair] -= 1
                if self._packet_limits[pair] == 0:
                    self._cluster.fabric.lift_packet_limit(*pair)

        return end

    def flap(self, fault: Fault) -> Callable[[], None]:
        """Block and unblock the link between two nodes at random intervals."""
        one, other = self._shuffled()[:2]
        until = self._loop.now + fault.duration
        ending: list[Callable[[], None]] = []

        def toggle() -> None:
            if ending:
                ending.pop()()
            elif self._loop.now < until:
                ending.append(self._cut([(one, other), (other, one)], f"flap {one} {other}"))
            if self._loop.now < until:
                pause = self._choose.randint(FLAP_US_MIN, FLAP_US_MAX)
                self._loop.call_after(pause, toggle)

        def end() -> None:
            nonlocal until
            until = self._loop.now
            if ending:
                ending.pop()()

        toggle()
        return end

    def cut_client(self, fault: Fault) -> Callable[[], None] | None:
        """Cut one client off from one node, the leader if there is one."""
        if not self._cluster.clients:
            self.reset(fault)
            return None
        client = self._choose.choice(self._cluster.clients)
        node = self._cluster.leader() or self._choose.choice(self._cluster.nodes)
        return self._cut([(client, node), (node, client)], f"cut {client} from {node}")

    def reset(self, _fault: Fault) -> None:
        one = self._choose.choice(self._cluster.nodes)
        others = [host for host in (*self._cluster.nodes, *self._cluster.clients) if host != one]
        other = self._choose.choice(others)
        self._loop.record(f"reset {one} {other}")
        self._cluster.fabric.reset_connections(one, other)

    def slow_network(self, _fault: Fault) -> Callable[[], None]:
        kind = self._choose.choice(tuple(SLOW_NETWORKS))
        self._loop.record(f"{kind} network")
        self._slow += 1
        self._cluster.fabric.set_latency(SLOW_NETWORKS[kind])

        def end() -> None:
            self._slow -= 1
            if not self._slow:
                self._loop.record("network as usual")
                self._cluster.fabric.set_latency(None)

        return end


class _NoFreeNodeError(Exception):
    """Every node already has a fault that excludes this one."""


class Nemesis:
    """Executes a fault plan on a cluster."""

    def __init__(self, loop: SimLoop, cluster: FaultTarget, choose: random.Random) -> None:
        self.begun: list[Fault] = []
        self.scale: Callable[[str], None] | None = None
        """Begins a fault of `SCALING_KINDS`."""
        self._loop = loop
        self._cluster = cluster
        self._choose = choose
        self._occupied: dict[str, str] = {}
        self._links = LinkFaults(loop, cluster, choose)
        self._rates: dict[str, bool] = {}
        self._wrong_wall: str | None = None
        self._full: dict[str, bool] = {}
        self._unreadable: dict[str, bool] = {}
        self._ending: dict[int, Ending] = {}
        self._number = 0
        self._is_over = False

    def start(self, plan: Sequence[Fault]) -> None:
        """Schedule the plan's faults. Their times are relative to now."""
        needs_no_link = all(fault.kind in SINGLE_NODE_KINDS for fault in plan)
        assert needs_no_link or len(self._cluster.nodes) > 1, "links need two nodes"
        for fault in plan:
            self._loop.call_after(fault.at, self._begin, fault)

    def heal(self) -> None:
        """End all active faults in the order they began, and begin no more."""
        self._is_over = True
        for number in tuple(self._ending):
            self._end(number)
        assert not self._occupied, "a node is still faulty"
        assert self._links.are_healed, "a link is still blocked"

    def _begin(self, fault: Fault) -> None:
        if self._is_over:
            return
        ending = self._act(fault.kind, fault)
        self.begun.append(fault)
        self._end_later(fault, ending)

    def crash(self, node: str) -> bool:
        """Kill the node or cut its power, briefly; False if it is busy or the faults are over."""
        if self._is_over or node in self._occupied:
            return False
        kind = self._choose.choice(("kill", "power_loss"))
        fault = Fault(self._loop.now, Micros(self._crash_pause()), kind)
        self._take(node, fault)
        getattr(self._cluster, kind)(node)
        self._end_later(fault, lambda: self._restart(node))
        return True

    def _end_later(self, fault: Fault, ending: Ending | None) -> None:
        self._number += 1
        if ending is not None:
            self._ending[self._number] = ending
            self._loop.call_after(fault.duration, self._end, self._number)

    def _act(self, kind: str, fault: Fault) -> Ending | None:
        if kind in SCALING_KINDS:
            assert self.scale is not None
            self.scale(kind)
            return None
        act: Callable[[Fault], Ending | None] = getattr(self._links, kind, None) or getattr(self, f"_{kind}")
        try:
            return act(fault)
        except _NoFreeNodeError:
            self._links.reset(fault)
            return None

    def _end(self, number: int) -> None:
        ending = self._ending.pop(number, None)
        if ending is not None:
            ending()

    # --- Processes -----------------------------------------------------------------------------

    def _free(self) -> list[str]:
        return [node for node in self._cluster.nodes if node not in self._occupied]

    def _victim(self) -> str:
        """Choose a node without a process fault, favouring the leader."""
        if not (free := self._free()):
            raise _NoFreeNodeError
        leader = self._cluster.leader()
        if leader in free and self._choose.randrange(LEADER_ONE_IN) == 0:
            return leader
        return self._choose.choice(free)

    def _take(self, node: str, fault: Fault) -> None:
        self._occupied[node] = fault.kind
        self._loop.record(f"{fault.kind} {fault.duration // 1_000} ms", node)

    def _vacate(self, node: str, text: str) -> None:
        del self._occupied[node]
        self._loop.record(text, node)

    def _kill(self, fault: Fault) -> Ending:
        node = self._victim()
        self._take(node, fault)
        self._cluster.kill(node)
        return lambda: self._restart(node)

    def _power_loss(self, fault: Fault) -> Ending:
        node = self._victim()
        self._take(node, fault)
        self._cluster.power_loss(node)
        return lambda: self._restart(node)

    def _power_loss_of_all(self, fault: Fault) -> Ending:
        nodes = self._free()
        for node in nodes:
            self._take(node, fault)
            self._cluster.power_loss(node)

        def end() -> None:
            self._choose.shuffle(nodes)
            for node in nodes:
                self._restart(node)

        return end

    def _restart(self, node: str) -> None:
        self._vacate(node, "restart")
        self._cluster.restart(node)

    def _pause(self, fault: Fault) -> Ending:
        node = self._victim()
        self._take(node, fault)
        self._cluster.pause(node)

        def end() -> None:
            self._vacate(node, "resume")
            self._cluster.resume(node)

        return end

    def _freeze_client(self, fault: Fault) -> Ending | None:
        if not self._cluster.clients:
            raise _NoFreeNodeError
        host = self._choose.choice(self._cluster.clients)
        self._loop.record(f"client {host} is frozen for {fault.duration // 1_000} ms")
        return self._cluster.freeze_client(host)

    def _freezes(self, fault: Fault) -> Ending:
        """Pause one node repeatedly, as the backup of a virtual machine does."""
        frozen = self._choose.randint(*FREEZE_US)
        delays = itertools.cycle((frozen, THAW_US))
        return self._repeat(fault, self._cluster.pause, self._cluster.resume, lambda: next(delays))

    def _crash_loop(self, fault: Fault) -> Ending:
        """Kill and restart a node repeatedly, also during its recovery."""
        return self._repeat(fault, self._cluster.kill, self._cluster.restart, self._crash_pause)

    def _repeat(
        self, fault: Fault, stop: Callable[[str], None], start: Callable[[str], None], delay: Callable[[], int]
    ) -> Ending:
        node = self._victim()
        self._take(node, fault)
        is_down = is_over = False

        def step() -> None:
            nonlocal is_down
            if not is_over:
                self._loop.record("runs" if is_down else "halts", node)
                (start if is_down else stop)(node)
                is_down = not is_down
                self._loop.call_after(delay(), step)

        def end() -> None:
            nonlocal is_over
            is_over = True
            self._vacate(node, f"end of {fault.kind}")
            if is_down:
                start(node)

        step()
        return end

    def _lose_disk(self, fault: Fault) -> Ending:
        """Wipe a node's disk and replace the node, usually with another fault during the change."""
        node = self._victim()
        self._cluster.replace_disk(node)
        other = self._choose.choice(DURING_CHANGES)
        endings: list[Ending | None] = []
        is_over = False

        def fail() -> None:
            if not is_over:
                endings.append(self._act(other, fault))

        def end() -> None:
            nonlocal is_over
            is_over = True
            _end_all(endings)

        if other:
            self._loop.call_after(self._choose.randrange(fault.duration), fail)
        return end

    def _rolling_loss(self, fault: Fault) -> Ending:
        return self._in_steps(self._roll(fault))

    def _in_steps(self, steps: Generator[int]) -> Ending:
        def step() -> None:
            if (delay := next(steps, None)) is not None:
                self._loop.call_after(delay, step)

        step()
        return steps.close

    def _roll(self, fault: Fault) -> Generator[int]:
        """Stop a group's nodes in turn, each until the others have compacted, and then destroy the last one's disk.

        It yields the time to wait before its next step.
        """
        cluster, choose = self._cluster, self._choose
        if not (groups := cluster.queue_groups()):
            return
        group = choose.choice(groups)
        hosts = cluster.hosts_of(group)
        away = choose.sample(hosts, len(hosts) - 1)
        for node in away:
            yield from self._outage(node, group, Micros(fault.duration // (len(hosts) + 1)))
            yield choose.randint(1, choose.choice(ROLLING_PAUSE_US))
        if away and not choose.randrange(ROLLING_ROT_ONE_IN):
            survivor = choose.choice(away)
            self._loop.record(cluster.corrupt(survivor, choose), survivor)
        # A move may have changed the group's nodes meanwhile.
        hosts = cluster.hosts_of(group)
        last = choose.choice([node for node in hosts if node not in away] or hosts)
        while last in self._occupied:
            yield ROLLING_POLL_US
        cluster.replace_disk(last)

    def _outage(self, node: str, group: GroupId, longest: Micros) -> Generator[int]:
        until = self._loop.now + longest
        while node in self._occupied:
            if self._loop.now >= until:
                return
            yield ROLLING_POLL_US
        is_left_behind = self._cluster.watch_compaction(node, group)
        kind = self._choose.choice(("kill", "power_loss"))
        self._take(node, Fault(self._loop.now, longest, kind))
        getattr(self._cluster, kind)(node)
        try:
            while self._loop.now < until and not is_left_behind():
                yield ROLLING_POLL_US
            if self._choose.randrange(QUICK_FETCH_ONE_IN):
                # A real backlog takes long to fetch, and a simulated one only milliseconds.
                self._cluster.stall_repair(node, longest)
        finally:
            self._restart(node)

    def _lose_end(self, fault: Fault) -> Ending:
        node = self._victim()
        self._take(node, fault)
        return self._in_steps(self._stop_and_cut(node))

    def _stop_and_cut(self, node: str) -> Generator[int]:
        """Stop or kill the node once a log has an end to lose, cut that, and restart the node."""
        cluster, choose = self._cluster, self._choose
        is_stopped = False
        try:
            while (end := cluster.watch_end(node, choose)) is None:
                yield END_POLL_US
            # A replica that has only just started has had no time to record anything.
            yield choose.randint(*END_RUNNING_US)
            while cluster.is_running(node, end) and not end.observe():
                yield END_POLL_US
            if not cluster.is_running(node, end):
                return
            is_stopped = True
            how = choose.choice(("stop", "kill"))
            self._loop.record(how, node)
            getattr(cluster, how)(node)
            while cluster.is_up(node):
                yield END_POLL_US
            self._loop.record(cluster.lose_end(node, end, choose), node)
            yield choose.randint(1, END_DOWN_US_MAX)
        finally:
            self._vacate(node, "end of lose_end")
            if is_stopped:
                if cluster.is_up(node):
                    cluster.kill(node)
                cluster.restart(node)

    def _crash_pause(self) -> int:
        return self._choose.randrange(1, CRASH_PAUSE_US_MAX)

    def _combination(self, fault: Fault) -> Ending:
        """Pause one node, cut another's power and partition the network, all at once."""
        endings = [self._act(kind, fault) for kind in ("pause", "power_loss", "partition")]
        return lambda: _end_all(endings)

    # --- Disks and clocks ----------------------------------------------------------------------

    def _stall(self, fault: Fault) -> None:
        node = self._victim()
        self._loop.record(f"stall {fault.duration // 1_000} ms", node)
        self._cluster.stall_syncs(node, fault.duration)

    def _sync_error(self, fault: Fault) -> Ending:
        node = self._victim()
        self._take(node, fault)
        self._cluster.fail_syncs(node)

        def end() -> None:
            self._vacate(node, "syncs work")
            self._cluster.heal_syncs(node)

        return end

    def _sync_error_of_all(self, fault: Fault) -> Ending:
        """Fail one sync on every free node, and cut their power soon afterwards."""
        nodes = self._free()
        for node in nodes:
            self._take(node, fault)
            self._cluster.fail_next_sync(node)
        are_off = False

        def power_loss() -> None:
            nonlocal are_off
            if not are_off:
                are_off = True
                for node in nodes:
                    self._cluster.power_loss(node)

        def end() -> None:
            power_loss()
            self._choose.shuffle(nodes)
            for node in nodes:
                self._vacate(node, "restart")
                self._cluster.heal_syncs(node)

        delay = self._choose.randrange(POWER_AFTER_SYNC_US_MAX)
        self._loop.call_after(delay, power_loss)
        return end

    def _one_without(self, having: dict[str, bool]) -> str:
        """Choose a node that is not in `having`, and add it."""
        if not (free := [node for node in self._cluster.nodes if node not in having]):
            raise _NoFreeNodeError
        node = self._choose.choice(free)
        having[node] = True
        return node

    def _disk_full(self, _fault: Fault) -> Ending:
        node = self._one_without(self._full)
        self._loop.record("disk full", node)
        self._cluster.fill_disk(node)

        def end() -> None:
            del self._full[node]
            self._loop.record("disk has room", node)
            self._cluster.empty_disk(node)

        return end

    def _rot(self, _fault: Fault) -> None:
        node = self._choose.choice(self._cluster.nodes)
        self._loop.record(self._cluster.corrupt(node, self._choose), node)

    def _rot_state(self, _fault: Fault) -> None:
        node = self._choose.choice(self._cluster.nodes)
        self._loop.record(self._cluster.corrupt_state(node, self._choose), node)

    def _read_error(self, fault: Fault) -> Ending:
        node = self._one_without(self._unreadable)
        part = self._choose.choice(UNREADABLE_PARTS)
        self._loop.record(f"reads of *{part}* fail for {fault.duration // 1_000} ms", node)
        self._cluster.fail_reads(node, part)

        def end() -> None:
            del self._unreadable[node]
            self._loop.record("reads work", node)
            self._cluster.heal_reads(node)

        return end

    def _one_with_wrong_wall(self) -> str:
        """The node whose wall clock jumps. It is always the same, so a quorum of clocks stays right."""
        if self._wrong_wall is None:
            self._wrong_wall = self._choose.choice(self._cluster.nodes)
        return self._wrong_wall

    def _jump(self, _fault: Fault) -> None:
        node = self._one_with_wrong_wall()
        scale = self._choose.choice((1_000, MICROS, 3_600 * MICROS, JUMP_US_MAX))
        by = Micros(self._choose.randint(-scale, scale))
        self._loop.record(f"wall {by // 1_000:+} ms", node)
        self._cluster.jump_wall(node, by)

    def _jump_all(self, _fault: Fault) -> Ending:
        return jump_all_clocks(self._loop, self._cluster, self._choose)

    def _leap(self, _fault: Fault) -> Ending:
        """Repeatedly set one node's wall clock back by a second."""
        node = self._one_with_wrong_wall()
        self._loop.record("leaps back", node)
        is_over = False

        def step() -> None:
            if not is_over:
                self._cluster.jump_wall(node, Micros(-LEAP_US))
                pause = self._choose.randrange(1, LEAP_PAUSE_US_MAX)
                self._loop.call_after(pause, step)

        def end() -> None:
            nonlocal is_over
            is_over = True
            self._loop.record("leaps no more", node)

        step()
        return end

    def _rate(self, _fault: Fault) -> Ending:
        node = self._one_without(self._rates)
        rate = self._choose.randint(*self._choose.choice(RATES))
        self._loop.record(f"clock rate {rate}", node)
        self._cluster.set_clock_rate(node, rate)

        def end() -> None:
            del self._rates[node]
            self._loop.record("clock rate ok", node)
            self._cluster.set_clock_rate(node, MICROS)

        return end


def _end_all(endings: Sequence[Ending | None]) -> None:
    for ending in filter(None, endings):
        ending()
