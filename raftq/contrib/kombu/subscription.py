"""The state of one kombu consumer, which the application's thread and the connection's private thread share."""

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field

from raftq import Message
from raftq.client.internal.deliveries import PrefetchPolicy
from raftq.contrib.kombu.worker import CeleryWorker


@dataclass(eq=False)
class BasicConsumer:
    """One `basic_consume`. `deliver` is called on the application's thread."""

    deliver: Callable[[Message], None]
    no_ack: bool
    pool: CeleryWorker | None = None
    """The Celery worker that runs its messages as tasks."""
    prefetch: int = 0
    pace: PrefetchPolicy | None = None
    """How the cluster paces this consumer, as last seen; None unless the queue is fair or rate-limited."""
    waiting: deque[Message] = field(default_factory=deque)
    error: Exception | None = None
