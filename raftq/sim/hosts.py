"""Which workers run on which client host: one process each.

Whatever clients learn to do gets a worker, and what they may rely on a rule in the `ledger` or the `judge`.
"""

from typing import Final

from raftq.sim.clerk import Clerk
from raftq.sim.consuming import Iterator, Receiver, Undertaker, Visitor
from raftq.sim.grower import Grower
from raftq.sim.holder import Holder
from raftq.sim.leasing import Lessee
from raftq.sim.mover import Mover
from raftq.sim.producing import Bulk, Insistent, Parallel, Planner, Synchronous, Windowed
from raftq.sim.reading import Describer, Follower, Replayer
from raftq.sim.worker import Worker

HOSTS: Final[dict[str, tuple[type[Worker], ...]]] = {
    "c1": (Synchronous, Bulk, Planner, Describer, Grower, Holder),
    "c2": (Windowed, Parallel, Insistent, Clerk),
    "c3": (Receiver, Receiver, Mover, Follower, Lessee),
    "c4": (Receiver, Iterator, Replayer, Visitor, Undertaker, Clerk),
}

CRASHING: Final = ("c2", "c3")
"""Hosts whose client processes are killed now and then."""
