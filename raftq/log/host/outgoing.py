"""Sends a replica's Raft messages to its peers, and defers those that must wait for a disk sync.

A vote or an acknowledgement that left before its write was synced would be a promise that a crash can
break: the group could then elect two leaders, or lose a committed entry.
"""

from collections import deque
from collections.abc import Callable, Sequence

from raftq.base.ids import WriteSeq
from raftq.base.observability.histogram import Histogram
from raftq.log.host.delays.monitor import DelayMonitor
from raftq.log.raft import Message


class OutgoingMessages:
    """Tracks the syncs of one replica's log, and sends the messages that waited for them."""

    def __init__(self, send: Callable[[Sequence[Message]], None], persisted: WriteSeq, delays: DelayMonitor) -> None:
        self.send = send
        """Sends messages without waiting for a sync."""
        self.persisted = persisted
        """Every write up to this one is synced."""
        self.sync_durations = Histogram()
        self._delays = delays
        self._waiting: deque[tuple[WriteSeq, Sequence[Message]]] = deque()
        """Messages, each with the write that they wait for, oldest first."""

    def send_after(self, seq: WriteSeq, messages: Sequence[Message]) -> None:
        if seq <= self.persisted:
            self.send(messages)
        else:
            self._waiting.append((seq, messages))

    def synced(self, seq: WriteSeq) -> None:
        self.persisted = seq
        while self._waiting and self._waiting[0][0] <= seq:
            _, messages = self._waiting.popleft()
            self.send(messages)

    def sync_took(self, micros: int) -> None:
        self.sync_durations.observe(micros)
        self._delays.sync_durations.observe(micros)
        self._delays.record(self._delays.syncs, micros)
