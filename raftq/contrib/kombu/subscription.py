"""The state of one kombu consumer, which the application's thread and the connection's private thread share."""

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field

from raftq import Message
from raftq.contrib.kombu.worker import CeleryWorker


@dataclass(eq=False)
class BasicConsumer:
    """One `basic_consume`. `deliver` and `stop` are called on the application's thread.

    Both are weak references. Otherwise the private thread would keep alive a connection that the application has
    dropped, as each finished thread does with `rpc://`, and with it the reply queue.
    """

    deliver: Callable[[Message], None]
    stop: Callable[[Exception], None]
    """Gets the error that has ended the consumer."""
    no_ack: bool
    pool: CeleryWorker | None = None
    """The Celery worker that runs its messages as tasks."""
    is_paced: bool = False
    """Whether the queue was fair or rate-limited when it was last seen."""
    waiting: deque[Message] = field(default_factory=deque)
    error: Exception | None = None
