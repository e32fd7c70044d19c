"""Batches a leader's proposals into log entries (group commit), and completes them once they are applied.

Proposals wait until the next entry is built. Then the state machine's `Admission` validates them in
order. An admitted proposal completes when its entry is applied, a duplicate when its original is, and
a rejected one at once. A proposal can time out only before it is appended. When leadership ends, all
fail: with outcome "not applied" if they were never appended, and otherwise "unknown". A proposal of
several commands is validated, appended and completed as a unit.

Each entry has a fixed cost on every replica, so few large entries are better than many small ones, but
a lone proposal should not wait. So an entry is built once no sync is outstanding and as many proposals
are pending as are in flight (appended, and waiting to be applied). A lone proposal goes at once, and
with many synchronous publishers each entry carries about half of them. `HOLD_BYTES` and `HOLD_US`
bound the wait.

Small publishes come as `CoalescedProposals`, one set at a time, which goes at the head of the next
entry. If that leaves an ordinary proposal pending, the entry after it is built without a set.

A *lazy* proposal causes no entry before its deadline. It becomes pending just ahead of the next other
proposal, so the log keeps the order of arrival.

A `Trailer` callback sees each entry before it is appended, and may piggyback one last command on it.
"""

from collections import deque
from collections.abc import Callable, Sequence
from typing import NamedTuple

from raftq.base.ids import NEVER, Index, Micros, Term
from raftq.base.limits import HOLD_BYTES, HOLD_US, IN_LOG_BYTES_MAX, MAX_COMMANDS, TARGET_ENTRY_BYTES
from raftq.errors import RaftqError
from raftq.log.host.proposals.acks import APPLIED, Done, EarlyAcks, LogPosition, respond
from raftq.log.host.proposals.coalesced import CoalescedProposals, too_late
from raftq.log.host.proposals.deferred import DeferredProposals
from raftq.log.host.proposals.predicted import PredictableEntry, as_candidate, ignore_reply
from raftq.log.machine import Admission, Admitted, Buffer, DuplicateOf, Later
from raftq.log.raft import Command, Entry

Trailer = Callable[[Admission, Sequence[Command], Index, Micros], tuple[bytes, Done] | None]
"""Given an entry's commands, index and log time, returns the header of a command that it has admitted."""


class Redirect(RaftqError):
    """This replica does not lead its group; `leader` is the node that may, or None.

    Never reaches a user: servers forward, and clients follow the redirect.
    """

    code = 2
    retriable = True

    def __init__(self, leader: str | None, *, applied: bool = False) -> None:
        super().__init__(
            f"not the leader; try {leader or 'another node'}", outcome="unknown" if applied else "not_applied"
        )
        self.leader = leader


class Proposal:
    """A command that waits to be appended.

    It fails if it is not appended by `give_up_at` (monotonic clock). The commands in `rest` follow it
    in the same entry, and the proposer gets only the first command's reply. `when` is the
    acknowledgement level (`acks.py`).
    """

    __slots__ = ("body", "done", "give_up_at", "header", "rest", "size", "when")

    def __init__(
        self,
        header: bytes,
        body: Buffer,
        done: Done,
        give_up_at: Micros = NEVER,
        rest: Sequence[Command] = (),
        when: int = APPLIED,
    ) -> None:
        self.header = header
        self.body = body
        self.done = done
        self.give_up_at = give_up_at
        self.rest = rest
        self.when = when
        self.size = len(header) + len(body)
        """Bytes that it puts into an entry."""
        if rest:
            self.size += sum([len(header) + len(body) for header, body in rest])


class _EntryWaiters(NamedTuple):
    """The waiters of one appended entry."""

    at: Index
    term: Term
    coalesced: CoalescedProposals | None
    """The coalesced set, if any. Its commands come first in the entry."""
    waiters: list[Done]
    unapplied: int
    """How many proposers wait until the entry is applied."""
    size: int
    candidate: PredictableEntry | None


class Proposals:
    """The pending proposals, those appended but not yet applied, and duplicates of the latter."""

    def __init__(self) -> None:
        self.pending_bytes = 0
        self.pending_since = Micros(0)
        self.early = EarlyAcks()
        self.deferred = DeferredProposals()
        self.trailer: Trailer | None = None
        self.lazy_until = NEVER
        """When the lazy proposals become pending at the latest; NEVER if there are none."""
        self._lazy: list[Proposal] = []
        self._pending: deque[Proposal] = deque()
        self._coalesced: CoalescedProposals | None = None
        """The set that is open to new members."""
        self._coalesced_go_first = True
        self._give_up_at = NEVER
        """No pending proposal times out before this."""
        self._blocked_by = Index(0)
        self._taken: list[Done] = []
        """The waiters between `take` and `proposed`, kept so that they fail if the append does."""
        self._taken_coalesced: CoalescedProposals | None = None
        self._taken_unapplied = 0
        """How many of those waiters wait until the entry is applied."""
        self._taken_bytes = 0
        self._taken_commands: Sequence[Command] = ()
        self._in_log: deque[_EntryWaiters] = deque()
        self.in_log_bytes = 0
        """The bytes that are appended but not yet applied."""
        self._in_flight = 0
        """Appended proposals that wait to be applied."""
        self._duplicates: dict[Index, list[tuple[Done, object]]] = {}

    @property
    def is_pending(self) -> bool:
        return bool(self._pending) or self._coalesced is not None

    def add_coalesced(self, coalesced: CoalescedProposals) -> None:
        """Add a coalesced set, which stays open until the next entry is built."""
        assert self._coalesced is None, "one set of coalesced proposals is open at a time"
        self.let_lazy_through(coalesced.since)
        if not self._pending:
            self.pending_since = coalesced.since
        self._coalesced = coalesced
        coalesced.wake_at_count = self._in_flight - len(self._pending)

    def add_lazy(self, proposal: Proposal, until: Micros) -> None:
        assert not self.is_pending, "with an entry about to be built, nothing needs to wait"
        self._lazy.append(proposal)
        self.lazy_until = min(self.lazy_until, until)

    def let_lazy_through(self, now: Micros) -> None:
        """Make the lazy proposals pending."""
        if self._lazy:
            lazy, self._lazy, self.lazy_until = self._lazy, [], NEVER
            for proposal in lazy:
                self.add(proposal, now)

    def after_lazy(self, callback: Callable[[], None]) -> None:
        """Call `callback` when the lazy proposals have completed or failed. There must be some."""
        last = self._lazy[-1]
        done = last.done

        def both(reply: object, position: LogPosition | None) -> None:
            respond(done, reply, position)
            callback()

        last.done = both

    def add(self, proposal: Proposal, now: Micros) -> None:
        if self._lazy:
            self.let_lazy_through(now)
        if not self.is_pending:
            self.pending_since = now
        self._pending.append(proposal)
        self._give_up_at = min(self._give_up_at, proposal.give_up_at)
        self.pending_bytes += proposal.size

    def is_due(self, *, now: Micros, unsynced_bytes: int, applied: Index) -> bool:
        """Whether the next entry is due, rather than waiting for a sync or for more proposals."""
        if not self.is_pending or self._blocked_by > applied:
            return False
        if self.in_log_bytes > IN_LOG_BYTES_MAX:
            return False
        waiting = len(self._pending)
        if self._coalesced is not None:
            self._coalesced.wake_at_count = self._in_flight - waiting
            waiting += len(self._coalesced)
        return (
            (unsynced_bytes == 0 and waiting >= self._in_flight)
            or self.pending_bytes >= HOLD_BYTES
            or now - self.pending_since >= HOLD_US
        )

    def deadline(self, now: Micros) -> Micros:
        """When the next entry is built at the latest."""
        if not self.is_pending:
            return self.lazy_until
        # Overdue proposals wait for a sync or a commit, which wakes the loop, so polling can slow down.
        retry = max(1_000, (now - self.pending_since) // 8)
        return Micros(max(self.pending_since + HOLD_US, now + retry))

    def refuse_late(self, now: Micros) -> None:
        """Fail the pending proposals that have timed out."""
        if self._coalesced is not None:
            self._coalesced.refuse_late(now)
        if now < self._give_up_at:
            return
        late = [each for each in self._pending if each.give_up_at <= now]
        self._pending = deque(each for each in self._pending if each.give_up_at > now)
        self._give_up_at = min((each.give_up_at for each in self._pending), default=NEVER)
        self.pending_bytes -= sum(each.size for each in late)
        for proposal in late:
            respond(proposal.done, too_late(), None)

    def take(
        self, admission: Admission, *, index: Index, log_time: Micros, position: Callable[[Index], LogPosition | None]
    ) -> list[Command]:
        """Validate pending proposals and return the commands for the entry at `index`.

        If there are any, `proposed` must follow.

        `position` returns the position of an applied index, and None for any other.
        """
        assert not self._taken, "the previous batch has not been appended"
        batch: list[Command] = []
        size = 0
        if self._coalesced is not None and self._coalesced_go_first:
            self._taken_coalesced, self._coalesced = self._coalesced, None
            batch = self._taken_coalesced.enter(admission, index)
            size = sum([len(command.body) for command in batch])
        while self._pending and len(batch) < MAX_COMMANDS:
            proposal = self._pending[0]
            body, done, rest, when = proposal.body, proposal.done, proposal.rest, proposal.when
            length = proposal.size
            is_full = size + length > TARGET_ENTRY_BYTES or len(batch) + len(rest) >= MAX_COMMANDS
            if batch and is_full:
                break
            verdict = admission.admit(proposal.header, body, index, log_time, rest)
            if isinstance(verdict, Later):
                assert batch or verdict.index < index, "cannot wait for an entry that is never built"
                self._blocked_by = verdict.index
                break
            self._pending.popleft()
            self.pending_bytes -= length
            if isinstance(verdict, Admitted):
                batch.append(Command(verdict.header, body if verdict.keeps_body else b""))
                if when == APPLIED:
                    self._taken.append(done)
                    self._taken_unapplied += 1
                else:
                    self._taken.append(self.early.promise(done, when))
                size += length
                if rest:
                    batch += map(Command, verdict.rest, [body for _, body in rest])
                    self._taken += [ignore_reply] * len(rest)
            elif isinstance(verdict, DuplicateOf):
                self._join_original(done, verdict, position(verdict.index))
            else:
                respond(done, verdict, None)
        # Otherwise a steady stream of coalesced sets would starve a proposal that needs more space,
        # or an entry of its own.
        self._coalesced_go_first = self._taken_coalesced is None or not self._pending
        if not batch:
            self._taken_coalesced = None
        has_space = size <= TARGET_ENTRY_BYTES and len(batch) < MAX_COMMANDS
        trailer = self.trailer if batch and has_space else None
        if trailer and (last := trailer(admission, batch, index, log_time)):
            batch.append(Command(last[0], b""))
            self._taken.append(last[1])
            if self._taken_coalesced is not None:
                self._taken_coalesced.has_trailer = True
        self._taken_bytes, self._taken_commands = size, batch
        return batch

    def _join_original(self, done: Done, verdict: DuplicateOf, position: LogPosition | None) -> None:
        if position is not None:
            respond(done, verdict.reply, position)
        else:
            self._duplicates.setdefault(verdict.index, []).append((done, verdict.reply))

    def proposed(self, position: LogPosition) -> None:
        """Record that the commands from `take` were appended at `position`."""
        coalesced, self._taken_coalesced = self._taken_coalesced, None
        waiters, self._taken = self._taken, []
        count, self._taken_unapplied = self._taken_unapplied, 0
        size, commands, self._taken_commands = self._taken_bytes, self._taken_commands, ()
        if coalesced is not None:
            count += len(coalesced)
        found = as_candidate(position, commands, coalesced, waiters)
        entry = _EntryWaiters(position.index, position.term, coalesced, waiters, count, size, found)
        self._in_log.append(entry)
        self.in_log_bytes += size
        self._in_flight += count
        self.early.entered(position)

    def candidate(self, index: Index) -> PredictableEntry | None:
        """The oldest unapplied entry of proposals, if it is at `index` and worth predicting."""
        return self._in_log[0].candidate if self._in_log and self._in_log[0].at == index else None

    def applied(
        self, entry: Entry, replies: list[object], position: LogPosition, refusal: Callable[[], RaftqError]
    ) -> None:
        """Complete the proposals in `entry`, and their duplicates.

        If another leader's entry replaced this leader's, they fail with `refusal`.
        """
        is_ours = True
        if self._in_log and self._in_log[0].at == entry.index:
            _, term, coalesced, waiters, count, size, _ = self._in_log.popleft()
            self.in_log_bytes -= size
            self._in_flight -= count
            is_ours = term == entry.term
            if is_ours:
                if coalesced is not None:
                    respond(coalesced.complete, replies[: len(coalesced)], position)
                    replies = replies[len(coalesced) :]
                for done, reply in zip(waiters, replies, strict=True):
                    respond(done, reply, position)
            else:
                if coalesced is not None:
                    respond(coalesced.complete, refusal(), None)
                for done in waiters:
                    respond(done, refusal(), None)
        if self._duplicates:
            for done, reply in self._duplicates.pop(entry.index, ()):
                if is_ours:
                    respond(done, reply, position)
                else:
                    respond(done, refusal(), None)

    def fail(self, *, unknown: RaftqError, not_applied: RaftqError) -> None:
        """Fail all proposals, because this replica no longer leads."""
        self.let_lazy_through(Micros(0))
        pending, self._pending = self._pending, deque()
        taken, self._taken = self._taken, []
        coalesced, self._coalesced = self._coalesced, None
        taken_coalesced, self._taken_coalesced = self._taken_coalesced, None
        in_log, self._in_log = self._in_log, deque()
        self.in_log_bytes = self._in_flight = self._taken_unapplied = 0
        self.early.fail()
        duplicates, self._duplicates = self._duplicates, {}
        self.pending_bytes = 0
        self._give_up_at = NEVER
        self._blocked_by = Index(0)
        self._coalesced_go_first = True
        for entry in in_log:
            if entry.coalesced is not None:
                respond(entry.coalesced.complete, unknown, None)
            for done in entry.waiters:
                respond(done, unknown, None)
        for waiting in duplicates.values():
            for done, _ in waiting:
                respond(done, unknown, None)
        for done in taken:
            respond(done, not_applied, None)
        for proposal in pending:
            respond(proposal.done, not_applied, None)
        for batch in (taken_coalesced, coalesced):
            if batch is not None:
                respond(batch.complete, not_applied, None)
        self.deferred.resume()  # They are proposed again, and so refused.
