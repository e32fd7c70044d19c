"""The fault that sets the wall clocks of all nodes at once, and the check that log time survives it."""

import random
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple, Protocol

from raftq.ids import GroupId, Micros
from raftq.sim.checkers import ViolationError
from raftq.sim.clock import EPOCH
from raftq.sim.loop import MICROS, SimLoop

CONFIRM_MICROS: Final = 8 * MICROS
"""How long a jump must last in a simulated cluster, so that one can take effect within a run."""

BRIEF_MICROS_MAX: Final = 3 * MICROS
"""Shorter than that even on a clock that runs at twice the speed."""

JUMPS: Final = ("forward_briefly", "forward", "backward_briefly", "backward")
SIZES_MICROS: Final = (5 * MICROS, 600 * MICROS, 86_400 * MICROS)

AHEAD_MICROS_MAX: Final = 60 * MICROS
"""What clocks that run fast, and steps too small to be held back, can add up to in a run."""

STALL_MICROS_MAX: Final = 1 * MICROS


class Clocks(Protocol):
    """The wall clocks of a cluster's nodes."""

    @property
    def nodes(self) -> Sequence[str]: ...

    def jump_wall(self, node: str, by: Micros) -> None: ...


def jump_all_clocks(
    loop: SimLoop, cluster: Clocks, choose: random.Random, jump: str | None = None
) -> Callable[[], None]:
    """Set every node's wall clock by the same amount. `jump` is one of `JUMPS`, or drawn.

    A brief jump ends by itself within `BRIEF_MICROS_MAX`, or when the returned function is called.
    """
    jump = jump or choose.choice(JUMPS)
    assert jump in JUMPS
    size = choose.choice(SIZES_MICROS) * (1 if jump.startswith("forward") else -1)
    nodes, is_brief = list(cluster.nodes), jump.endswith("briefly")
    loop.trace.event(loop.now, "", f"all clocks jump {jump}: {size // MICROS:+} s")
    for node in nodes:
        cluster.jump_wall(node, Micros(size))

    def end() -> None:
        while is_brief and nodes:
            cluster.jump_wall(nodes.pop(), Micros(-size))

    if is_brief:
        loop.call_at_micros(Micros(loop.now + choose.randint(1, BRIEF_MICROS_MAX)), end)
    return end


class _Shift(NamedTuple):
    """How far a node's wall clock has been set from true time, and since when."""

    size: int = 0
    since: int = 0


class _Stamp(NamedTuple):
    term: int
    log_time: int
    at: int


class LogTimeRules:
    """Log time never stalls, and follows no brief jump.

    Every timer runs on log time, so none stops and none expires early. `Lateness` and the judge check
    the timers against log time.
    """

    def __init__(self) -> None:
        self._shifts: dict[str, _Shift] = {}
        self._trusted = 0
        """The largest shift that any node had reason to trust."""
        self._marks: dict[GroupId, _Stamp] = {}

    def jumped(self, node: str, by: int, now: int) -> None:
        self._trust_lasting(now)
        self._shifts[node] = _Shift(self._shifts.get(node, _Shift()).size + by, now)

    def started(self, node: str) -> None:
        """A node that starts may have rebooted or lost its disk, and then trusts its clock."""
        self._trusted = max(self._trusted, self._shifts.get(node, _Shift()).size)

    def _trust_lasting(self, now: int) -> None:
        for size, since in self._shifts.values():
            if now - since > BRIEF_MICROS_MAX:
                self._trusted = max(self._trusted, size)

    def stamped(self, group: GroupId, *, term: int, log_time: int, now: int) -> None:
        """A leader appended an entry at the simulation's time `now`.

        Raises: ViolationError.
        """
        self._trust_lasting(now)
        ahead = log_time - EPOCH - now
        if ahead > self._trusted + AHEAD_MICROS_MAX:
            raise ViolationError(
                f"group {group}: log time is {ahead // MICROS} s ahead after a brief clock jump"
            )
        mark = self._marks.get(group)
        if mark is not None and mark.term == term:
            # The leader's clock may run at half speed, and log time at half of that.
            missing = (now - mark.at) // 4 - (log_time - mark.log_time)
            if missing > STALL_MICROS_MAX:
                raise ViolationError(
                    f"group {group}: log time has stalled for {(now - mark.at) // 1_000} ms"
                )
            if missing > 0:
                return
        self._marks[group] = _Stamp(term, log_time, now)
