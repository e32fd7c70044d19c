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

import itertools
import random
from collections.abc import Callable, Generator, Sequence

from raftq.base.ids import GroupId, Micros
from raftq.sim.environment.loop import MICROS, SimLoop
from raftq.sim.faults.clock_jumps import jump_all_clocks
from raftq.sim.faults.links import LinkFaults
from raftq.sim.faults.plan import SCALING_KINDS, SINGLE_NODE_KINDS, Fault
from raftq.sim.faults.target import FaultTarget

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
