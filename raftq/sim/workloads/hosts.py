"""Assigns the tasks (workers) of the simulator's main workload to client hosts. A host is one process.

Add a worker for each new client feature, and a rule in `Ledger` or `QueueModel` for its guarantees.
"""

from typing import Final

from raftq.sim.workloads.consuming import Prefetcher, ReceivingWorker, Redriver, TemporarySubscriber
from raftq.sim.workloads.filtering import FilteredSubscriber
from raftq.sim.workloads.holds import HoldReader
from raftq.sim.workloads.leasing import LeaseConsumer
from raftq.sim.workloads.limiting import EagerReceiver, LimitChanger
from raftq.sim.workloads.partitions import PartitionAdder
from raftq.sim.workloads.policy_changes import PolicyChanger
from raftq.sim.workloads.producing import (
    BulkSender,
    DedupSender,
    DelayedSender,
    ParallelSender,
    ReadyCanceller,
    SynchronousSender,
    WindowedProducer,
)
from raftq.sim.workloads.queue_names import QueueChurner
from raftq.sim.workloads.reading import CursorReader, Describer, LogRecreator, QueueReader, Replayer
from raftq.sim.workloads.subscribing import FanOutSubscriber
from raftq.sim.workloads.transactions import TransactionalMover
from raftq.sim.workloads.worker import WorkloadWorker

HOSTS: Final[dict[str, tuple[type[WorkloadWorker], ...]]] = {
    "c1": (
        SynchronousSender,
        BulkSender,
        DelayedSender,
        Describer,
        PartitionAdder,
        HoldReader,
        LogRecreator,
        FanOutSubscriber,
        ReadyCanceller,
    ),
    "c2": (WindowedProducer, ParallelSender, DedupSender, QueueChurner),
    "c3": (ReceivingWorker, ReceivingWorker, TransactionalMover, CursorReader, LeaseConsumer),
    "c4": (ReceivingWorker, Prefetcher, Replayer, QueueReader, TemporarySubscriber, Redriver, QueueChurner),
}

WITH_LIMITS: Final = HOSTS | {"c1": (*HOSTS["c1"], LimitChanger, PolicyChanger), "c3": (*HOSTS["c3"], EagerReceiver)}
"""The hosts of a run with delivery limits."""

FILTERED_SUBSCRIBERS: Final = {"c1": (FilteredSubscriber, FilteredSubscriber)}
"""The further workers of a run with filters."""

CRASHING: Final = ("c2", "c3")
"""Hosts whose client processes are killed now and then."""
