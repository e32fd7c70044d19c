"""Tracks which part of the log, term and vote is durable, from completions of numbered writes.

Rules:

1. A completion is matched by write sequence number. It covers the log as of that write, except for
   entries that were discarded since.
2. `index` is the last durable index *of the current log*. A tail truncation lowers it.
3. `term` and `vote` are those of the last completed write.
"""

from collections import deque

from raftq.base.ids import Index, ReplicaId, Term, WriteSeq
from raftq.log.raft.log import RaftLog
from raftq.log.raft.ready import HardState, Write


class DurabilityTracker:
    """Numbers the writes and records their completions."""

    __slots__ = ("_outstanding", "_written_term", "_written_vote", "index", "seq", "term", "vote")

    def __init__(self, state: HardState, last_index: Index) -> None:
        self._outstanding: deque[tuple[WriteSeq, Index, Term, ReplicaId]] = deque()
        """The writes in flight: (seq, last index, term, vote)."""
        self.seq = state.last_write
        """The sequence number of the newest write."""
        self.index = last_index
        self.term = self._written_term = state.term
        self.vote = self._written_vote = state.vote

    @property
    def idle(self) -> bool:
        """Whether no write is in flight."""
        return not self._outstanding

    def is_up_to_date(self, log: RaftLog, term: Term, vote: ReplicaId) -> bool:
        """Whether nothing changed since the last write."""
        return (
            log.unwritten > log.last_index
            and term == self._written_term
            and vote == self._written_vote
            and not log.truncate_from
            and log.reset is None
        )

    def void_from(self, index: Index) -> None:
        """Record that the tail was discarded from `index`: writes in flight no longer count from there on."""
        self.index = min(self.index, Index(index - 1))
        end = Index(index - 1)
        self._outstanding = deque((seq, min(last, end), term, vote) for seq, last, term, vote in self._outstanding)

    def take(self, log: RaftLog, term: Term, vote: ReplicaId, commit_index: Index, commit_chain: bytes) -> Write:
        """Build the next write from everything that changed since the last one."""
        self.seq = seq = WriteSeq(self.seq + 1)
        last = log.last_index
        write = Write(
            seq,
            log.reset,
            log.truncate_from,
            log.unwritten_entries(),
            term,
            vote,
            last,
            log.last_term,
            log.last_chain,
            commit_index,
            commit_chain,
        )
        self._outstanding.append((seq, last, term, vote))
        self._written_term = term
        self._written_vote = vote
        log.written()
        return write

    def persisted(self, seq: WriteSeq) -> bool:
        """Record that every write up to `seq` is synced. Returns False if that was known."""
        assert seq <= self.seq
        outstanding = self._outstanding
        done = None
        while outstanding and outstanding[0][0] <= seq:
            done = outstanding.popleft()
        if done is None:
            return False
        _, self.index, self.term, self.vote = done
        return True
