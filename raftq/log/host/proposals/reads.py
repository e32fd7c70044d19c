"""Tracks a leader's pending linearizable reads (Raft's ReadIndex).

A read is unconfirmed until a heartbeat round proves that this replica still leads, which gives it a
read index. Then it waits until that index is applied.
"""

from collections.abc import Callable, Iterable

from raftq.base.ids import Index
from raftq.errors import RaftqError
from raftq.log.host.proposals.acks import Done, LogPosition, respond


class PendingReads:
    """One group's unconfirmed and waiting reads."""

    def __init__(self) -> None:
        self._unconfirmed: list[Done] = []
        self.waiting: list[tuple[Index, Done]] = []

    def add(self, done: Done) -> None:
        self._unconfirmed.append(done)

    def wait_for(self, index: Index, done: Done) -> None:
        """Add a read that is confirmed, and needs an entry that is not applied yet."""
        self.waiting.append((index, done))

    def serve(
        self, confirmed: Iterable[tuple[Done, Index]], applied: Index, position: Callable[[Index], LogPosition | None]
    ) -> None:
        """Add the reads that the core has `confirmed`, and complete those whose index is applied."""
        for done, index in confirmed:
            self._unconfirmed.remove(done)
            self.waiting.append((index, done))
        if not self.waiting:
            return
        waiting, self.waiting = self.waiting, []
        for index, done in waiting:
            if index <= applied:
                respond(done, None, position(applied))
            else:
                self.waiting.append((index, done))

    def fail(self, refusal: Callable[[], RaftqError]) -> None:
        """Fail all reads, because this replica no longer leads."""
        unconfirmed_reads, self._unconfirmed = self._unconfirmed, []
        waiting, self.waiting = self.waiting, []
        for done in [*unconfirmed_reads, *[done for _, done in waiting]]:
            respond(done, refusal(), None)
