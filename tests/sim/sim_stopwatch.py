"""How long the clients' operations take while something is done to the nodes, in simulated time."""

from raftq.errors import ProducerFenced, StaleReceipt
from raftq.sim.workloads.consuming_workers import LEASE_WAIT_SECONDS, WAIT_SECONDS
from raftq.sim.workloads.main_workload import WorkloadWorker

MILLISECOND = 1_000
LONG_POLL_SECONDS = {"receive": WAIT_SECONDS, "lease": LEASE_WAIT_SECONDS}
UNTIMED = ("create_queue", "recreate", "grow")
"""These take several steps in several groups, and are slow even without a fault."""


class Stopwatch:
    """Times the operations of all workers, and keeps the errors that users had to handle."""

    def __init__(self, monkeypatch):
        self.operations = []
        self.errors = []
        self.hurt_at = self.healed_at = None
        call, send, failed = WorkloadWorker.call, WorkloadWorker.send, WorkloadWorker.failed

        async def timed_call(worker, kind, *args):
            begun = worker.workload.loop.now
            result = await call(worker, kind, *args)
            wait = LONG_POLL_SECONDS.get(kind, 0) * 1e6
            if kind not in UNTIMED:
                self.operations.append((begun, worker.workload.loop.now - wait, kind))
            return result

        async def timed_send(worker, kind, *args):
            begun = worker.workload.loop.now
            is_sent = await send(worker, kind, *args)
            self.operations.append((begun, worker.workload.loop.now, kind))
            return is_sent

        def noted(worker, kind, error, allowed=()):
            """`also` is what this very call may rightly end with, whatever is done to the nodes."""
            if not isinstance(error, (ProducerFenced, StaleReceipt, *allowed)):
                self.errors.append((worker.workload.loop.now, kind, error))
            failed(worker, kind, error, allowed)

        monkeypatch.setattr(WorkloadWorker, "call", timed_call)
        monkeypatch.setattr(WorkloadWorker, "send", timed_send)
        monkeypatch.setattr(WorkloadWorker, "failed", noted)

    def longest(self):
        """Milliseconds of the longest operation that was under way between the two moments."""
        return max(
            (end - begun) // MILLISECOND
            for begun, end, _ in self.operations
            if end >= self.hurt_at and begun < self.healed_at
        )
