"""Makes `Message.is_lost` work in handler processes.

The worker sends each message's deadline with its job, and again after every extension. So the process notices
a loss by its own clock even if the worker is frozen.
"""

from collections.abc import Callable

from raftq.base.env.clock import RealClock
from raftq.client.internal.deliveries import DeliveryOwner, DeliveryState
from raftq.worker.channel import DeliveryStatus


class StatusSender:
    """In the worker: sends each change of one job's delivery, until it is closed."""

    def __init__(self, job: int, state: DeliveryState, offset: int, send: Callable[[DeliveryStatus], None]) -> None:
        self._job = job
        self._state = state
        self._offset = offset
        self._send = send
        state.watch(offset, self._send_status)

    def status(self) -> DeliveryStatus:
        state = self._state
        loss = state.losses.get(self._offset, state.owner.end_reason)
        return DeliveryStatus(self._job, state.deadline_us, loss)

    def _send_status(self) -> None:
        self._send(self.status())

    def close(self) -> None:
        self._state.unwatch(self._offset, self._send_status)


class StatusReceiver:
    """In a handler process: the deliveries of the running jobs."""

    def __init__(self) -> None:
        self._owner = DeliveryOwner(RealClock().monotonic)
        self._states: dict[int, DeliveryState] = {}
        self._latest: DeliveryStatus | None = None
        """It may have overtaken its job, which the main thread reads from another socket."""

    def begin(self, status: DeliveryStatus, offset: int) -> DeliveryState:
        state = DeliveryState(self._owner, offset, offset + 1, status.deadline_us)
        self._states[status.job] = state
        self._apply(status)
        if self._latest is not None:
            self._apply(self._latest)
        return state

    def update(self, status: DeliveryStatus) -> None:
        self._latest = status
        self._apply(status)

    def _apply(self, status: DeliveryStatus) -> None:
        if state := self._states.get(status.job):
            state.extend(state.start, state.start + 1, status.deadline_us)
            if status.loss:
                state.lose(state.start, status.loss)

    def end(self, job: int) -> DeliveryStatus | None:
        """Return the job's loss, if any. Without it the worker would ack what a handler has given up."""
        state = self._states.pop(job, None)
        if state is None:
            return None
        state.finish_settling(state.start, state.start + 1)
        loss = state.losses.get(state.start)
        return DeliveryStatus(job, state.deadline_us, loss) if loss else None
