"""Assigns the tasks (workers) of the simulator's main workload to client hosts. A host is one process.

Add a worker for each new client feature, and a rule in `Ledger` or `QueueModel` for its guarantees.
"""

from typing import Final

from raftq.sim.workloads.admin_workers import (
    EagerReceiver,
    FanOutSubscriber,
    LimitChanger,
    PartitionAdder,
    PolicyChanger,
    QueueChurner,
)
from raftq.sim.workloads.consuming_workers import (
    LeaseConsumer,
    Prefetcher,
    ReceivingWorker,
    Redriver,
    TemporarySubscriber,
    TransactionalMover,
)
from raftq.sim.workloads.filter_loads import FilteredSubscriber
from raftq.sim.workloads.main_workload import WorkloadWorker
from raftq.sim.workloads.reading_workers import CursorReader, Describer, HoldReader, LogRecreator, QueueReader, Replayer
from raftq.sim.workloads.sending_workers import (
    BulkSender,
    DedupSender,
    DelayedSender,
    ParallelSender,
    ReadyCanceller,
    SynchronousSender,
    WindowedProducer,
)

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
