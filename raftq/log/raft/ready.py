"""The Ready contract between the core and its shell, and the interface for reading the log.

The core does no I/O. As in etcd, it describes the work to do in a `Ready`, and its *shell* (`raftq.log.host`)
does that work. The shell must:

1. Call `ready()` in every iteration of its loop until it returns None. It may stop after a Ready that
   has no snapshot work and leaves no committed entries unapplied: only those span several Readys.
2. Pass each `write` to the log in order. Call `persisted(seq)` once everything up to that `seq` is
   *synced*, and never earlier. A seq identifies one write; an index does not, as it can be rewritten.
3. Send `send_now` at once. Send `send_after` once every write with seq <= `after_seq` is persisted;
   there is no deadline and no other ordering requirement.
4. Apply `apply` in order, then call `applied` with the last index. Between two Readys, a leader's
   shell may do the same with the result of `take_committed`.
5. If `snapshot` is set, restore the state machine from it before `apply`. The write resets the log.
6. Serve a read in `reads` once the state machine has applied its index. The core drops unconfirmed
   reads when it stops leading, so the shell must fail them.
7. For each of `snapshot_send`, at any later time, call `snapshot_chunk` with the chunk, or
   `snapshot_gone` if the snapshot no longer exists. The core ignores stale ones. Keep a snapshot for
   a while after each request, even if there are newer ones.
8. Store the chunks in `snapshot_receive`. They come without gaps, and position 0 starts a new
   snapshot. After the last, verify it and call `snapshot_received`; only then does the core install it.
"""

from typing import Any, Final, NamedTuple, Protocol

from raftq.base.ids import Index, Micros, ReplicaId, Term, WriteSeq
from raftq.log.raft.entry import Entry
from raftq.log.raft.membership import Membership
from raftq.log.raft.messages import Message, SnapshotChunk


class SnapshotMeta(NamedTuple):
    """The log position and configuration of a state machine snapshot. `chain` is the log's running hash."""

    index: Index  # type: ignore[assignment] # Hides the unused tuple.index.
    term: Term
    chain: bytes
    log_time: Micros
    membership: Membership


class Write(NamedTuple):
    """One sequenced write: first a reset or a tail truncation, then append, and the state after it.

    `truncate_from` (0 = none): remove the entries from this index on. `reset`: restart the log
    after this snapshot. `term`, `vote`, `last_index`, `last_term`, `last_chain` are as they are
    after the write; `commit_index`, `commit_chain` as known when it was made.
    """

    seq: WriteSeq
    reset: SnapshotMeta | None
    truncate_from: Index
    entries: tuple[Entry, ...]
    term: Term
    vote: ReplicaId
    last_index: Index
    last_term: Term
    last_chain: bytes
    commit_index: Index
    commit_chain: bytes


class SnapshotRequest(NamedTuple):
    """Replica `to` needs the chunk at byte `position` of the snapshot at `index`."""

    to: ReplicaId
    index: Index  # type: ignore[assignment] # Hides the unused tuple.index.
    position: int


class Ready(NamedTuple):
    """One batch of work for the shell; see the contract above."""

    write: Write | None
    send_now: tuple[Message, ...]
    send_after: tuple[Message, ...]
    after_seq: WriteSeq
    apply: tuple[Entry, ...]
    reads: tuple[tuple[Any, Index], ...]
    """(context given to `read_index`, index) for each confirmed read."""
    snapshot: SnapshotMeta | None
    snapshot_send: tuple[SnapshotRequest, ...] = ()
    snapshot_receive: tuple[SnapshotChunk, ...] = ()


class CatchUpAllowance(Protocol):
    """The shell's bandwidth budget for the catch-up of followers that the quorum does not need.

    Their entries are read back from disk in bulk, and sent only while the budget allows. The core
    retries in a later `ready`, so the shell must call that when the budget has refilled.
    """

    def may_spend(self) -> bool:
        """Whether one more append may be sent now."""
        ...

    def spent(self, size: int) -> None:
        """Charge `size` bytes to the budget."""
        ...


class UnlimitedAllowance:
    """An allowance that never throttles."""

    def may_spend(self) -> bool:
        return True

    def spent(self, size: int) -> None:
        """Count nothing."""


UNLIMITED: Final = UnlimitedAllowance()


class HardState(NamedTuple):
    """The durable state that a core starts from."""

    term: Term
    vote: ReplicaId
    commit_index: Index
    last_write: WriteSeq


class LogReader(Protocol):
    """Read access to the entries that are not in the core's memory.

    Covers the recovered log and all `Write`s, synced or not, except discarded and compacted entries.
    """

    @property
    def snapshot(self) -> SnapshotMeta:
        """The newest durable snapshot; index 0 with the first membership when there is none."""
        ...

    @property
    def first_index(self) -> Index:
        """The lowest index whose entry still has its bodies; last_index + 1 when there is none."""
        ...

    @property
    def last_index(self) -> Index: ...

    def term(self, index: Index) -> Term | None:
        """Term of the entry at `index`; also known at snapshot.index; None if not stored."""
        ...

    def chain(self, index: Index) -> bytes | None: ...

    def log_time(self, index: Index) -> Micros | None: ...

    def entries(self, start: Index, stop: Index, max_bytes: int) -> list[Entry]:
        """Entries [start, stop), cut at `max_bytes` but at least one.

        Raises: Corrupted when damaged; LookupError when not stored.
        """
        ...
