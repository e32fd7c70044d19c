"""Makes `Message.is_lost` work in handler processes.

The worker sends each message's deadline with its job, and again after every extension. So the process notices
a loss by its own clock even if the worker is frozen.
"""

from raftq.client.internal.messages import CopiedSource
from raftq.worker.channel import DeliveryStatus


class StatusReceiver:
    """In a handler process: passes the worker's statuses to the messages of the running jobs."""

    def __init__(self) -> None:
        self._sources: dict[int, CopiedSource] = {}
        self._latest: DeliveryStatus | None = None
        """It may have overtaken its job, which the main thread reads from another socket."""

    def begin(self, status: DeliveryStatus, source: CopiedSource) -> None:
        source.follow(status.deadline_us, status.loss)
        self._sources[status.job] = source
        if self._latest is not None:
            self._apply(self._latest)

    def update(self, status: DeliveryStatus) -> None:
        self._latest = status
        self._apply(status)

    def _apply(self, status: DeliveryStatus) -> None:
        if source := self._sources.get(status.job):
            source.follow(status.deadline_us, status.loss)

    def end(self, job: int) -> DeliveryStatus | None:
        """Return the job's loss, if any. Without it the worker would ack what a handler has given up."""
        source = self._sources.pop(job, None)
        if source is None:
            return None
        deadline_us, loss = source.finish()
        return DeliveryStatus(job, deadline_us, loss) if loss else None
