"""The simulator's fault `jump_all`, which moves the wall clocks of all nodes at once."""

import random
from collections.abc import Callable, Sequence
from typing import Final, Protocol

from raftq.base.ids import Micros
from raftq.sim.checks.log_time import BRIEF_US_MAX
from raftq.sim.environment.loop import MICROS, SimLoop

CONFIRM_US: Final = 8 * MICROS
"""How long a jump must last to take effect. It fits within a run, and exceeds `BRIEF_US_MAX`
even on a clock that runs at twice the speed.
"""

JUMPS: Final = ("forward_briefly", "forward", "backward_briefly", "backward")
SIZES_US: Final = (5 * MICROS, 600 * MICROS, 86_400 * MICROS)


class Clocks(Protocol):
    """The wall clocks of a cluster's nodes."""

    @property
    def nodes(self) -> Sequence[str]: ...

    def jump_wall(self, node: str, by: Micros) -> None: ...


def jump_all_clocks(
    loop: SimLoop, cluster: Clocks, choose: random.Random, jump: str | None = None
) -> Callable[[], None]:
    """Move every node's wall clock by the same amount. `jump` is one of `JUMPS`, or drawn.

    A brief jump ends by itself within `BRIEF_US_MAX`, or when the returned function is called.
    """
    jump = jump or choose.choice(JUMPS)
    assert jump in JUMPS
    size = choose.choice(SIZES_US) * (1 if jump.startswith("forward") else -1)
    nodes, is_brief = list(cluster.nodes), jump.endswith("briefly")
    loop.record(f"all clocks jump {jump}: {size // MICROS:+} s")
    for node in nodes:
        cluster.jump_wall(node, Micros(size))

    def end() -> None:
        while is_brief and nodes:
            cluster.jump_wall(nodes.pop(), Micros(-size))

    if is_brief:
        loop.call_after(choose.randint(1, BRIEF_US_MAX), end)
    return end
