"""The base class for a view of a ready queue that expires or dead-letters some messages instead of delivering them.

`overdue` and `receive_limit` subclass it, and a receive takes its messages from the view.
"""

from abc import ABC, abstractmethod
from dataclasses import dataclass

from raftq.broker.queue.effects import Effect
from raftq.broker.queue.ordering.ready_queue import SpanSource
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.state.subscription import Subscription
from raftq.broker.queue.structures.spans import MessageSpan, SpanFields


@dataclass(slots=True)
class CheckedSource(ABC):
    """Wraps a `SpanSource` for one receive, and checks each run of messages before it is delivered."""

    source: SpanSource
    partition: Partition
    subscription: Subscription
    now: int
    effects: list[Effect]
    """The command's effects, to which expiring or dead-lettering a message adds."""
    ended: int = 0
    """How many runs it has removed. A subclass bounds this, so that a receive cannot stall the group."""

    @abstractmethod
    def head(self) -> MessageSpan | None:
        """Return the first run that may be delivered, after expiring or dead-lettering those before it."""

    def take_head(self, stop: int) -> None:
        self.source.take_head(stop)

    def take(self, count: int, taken: list[SpanFields]) -> int:
        """Take nothing, because this shortcut would bypass the check in `head`."""
        del count, taken
        return 0

    def finish_delivery(self) -> None:
        self.source.finish_delivery()
