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

A backup defers some kinds of proposals for a short time, while it captures a consistent state. They keep their order
among themselves.

Acknowledgement levels, as Kafka's `acks`, let a proposal complete before a majority has its command:

    TAKEN     the command is in the leader's log, perhaps not on its disk
    SYNCED    it is on the leader's disk
    APPLIED   it is committed and applied (the default)

After TAKEN or SYNCED the command can still be lost with its leader. The proposer gets only the log
position, not the state machine's reply, and is not notified again.

A `Prediction` cuts latency. It encodes the responses while an entry waits for its quorum, and sends them at its commit.
"""

from asyncio import AbstractEventLoop
from collections import deque
from collections.abc import Callable, Container, Sequence
from typing import Final, NamedTuple, Protocol

from raftq.base.ids import NEVER, Index, Micros, Term
from raftq.base.limits import HOLD_BYTES, HOLD_US, IN_LOG_BYTES_MAX, MAX_COMMANDS, TARGET_ENTRY_BYTES
from raftq.base.observability.logs import logger
from raftq.errors import RaftqError, Timeout
from raftq.log.host.view import ReplicaView
from raftq.log.machine import Admission, Admitted, Buffer, DuplicateOf, Later, Meta, Predicting
from raftq.log.raft import Command, Entry, Role

_log = logger("raftq.host")

TAKEN: Final = 0
SYNCED: Final = 1
APPLIED: Final = 2

PREDICTED_COMMANDS_MAX: Final = 16
"""A longer entry means that the leader is busy, and then a prediction only adds work."""


class LogPosition(NamedTuple):
    """The entry that holds a command."""

    index: Index  # type: ignore[assignment]  # Hides the unused tuple.index.
    term: Term
    chain: bytes
    log_time: Micros


Done = Callable[[object, LogPosition | None], None]
"""A proposer's callback: (reply or RaftqError, position or None). Runs exactly once, on the loop."""

Propose = Callable[[bytes, Done], None]
"""Proposes a command of the replica itself. It has no body and is accepted on a nearly full disk."""


class PreparedResponse(Protocol):
    """An encoded response that was computed before the commit (`Predictor`).

    Preparing it has had no effect on its request.
    """

    def send(self) -> None:
        """Respond to the request. The bytes may stay in a buffer until `flush`."""
        ...

    def flush(self) -> None:
        """Write the buffer to the socket."""
        ...


def respond(done: Done, reply: object, position: LogPosition | None) -> None:
    """Call `done`. An exception there is the proposer's bug, and must not stop the group."""
    try:
        done(reply, position)
    except Exception:
        _log.exception("proposal callback failed")


class _Once:
    """A proposer's callback that passes on only the first result."""

    __slots__ = ("_done",)

    def __init__(self, done: Done) -> None:
        self._done: Done | None = done

    def __call__(self, reply: object, position: LogPosition | None) -> None:
        done, self._done = self._done, None
        if done is not None:
            respond(done, reply, position)


class EarlyAcks:
    """Completes one group's proposals whose acknowledgement level is TAKEN or SYNCED.

    `Proposals` also tracks them like any other, which covers a lost leadership and a commit that comes first.
    """

    def __init__(self) -> None:
        self.last_index = Index(0)
        """This leader's last entry with such a proposal."""
        self._taken: list[tuple[Done, int]] = []
        self._unsynced: deque[tuple[LogPosition, Done]] = deque()

    def promise(self, done: Done, when: int) -> Done:
        """Register a proposal of the next entry, and return a `done` that fires only once."""
        once = _Once(done)
        self._taken.append((once, when))
        return once

    def entered(self, position: LogPosition) -> None:
        """Note that the registered proposals were appended at `position`, and complete the TAKEN ones."""
        if not self._taken:
            return
        taken, self._taken = self._taken, []
        self.last_index = position.index
        for done, when in taken:
            if when == TAKEN:
                done(None, position)
            else:
                self._unsynced.append((position, done))

    def synced(self, index: Index, term: Term) -> None:
        """Complete the SYNCED proposals of this term up to `index`, which the leader has synced."""
        while self._unsynced and self._unsynced[0][0].index <= index:
            position, done = self._unsynced.popleft()
            if position.term == term:
                done(None, position)

    def fail(self) -> None:
        """Forget all proposals, because this replica no longer leads."""
        self.last_index = Index(0)
        self._taken.clear()
        self._unsynced.clear()


class CoalescedProposals(Protocol):
    """A set of small proposals. Each member is validated separately, and has its own command and reply.

    Each ordinary proposal costs the leader an object, callbacks and a pass through every layer. Small
    ones that arrive close together share that cost. The set grows until the next entry is built. The
    server implements the interface for publishes, and `Proposals` calls it.
    """

    since: Micros
    """When the first member arrived, on the monotonic clock."""
    wake_at_count: int
    """Set by the group: wake it when the set reaches this many members."""
    has_trailer: bool
    """Set by the group: the entry ends with a piggybacked delivery, whose responses should go first."""

    def __len__(self) -> int: ...

    def enter(self, admission: Admission, index: Index) -> list[Command]:
        """Close the set, and return the commands that can be appended at `index` as they are.

        The other members are removed from the set, and proposed singly before this returns.
        """
        ...

    def refuse_late(self, now: Micros) -> None:
        """Remove the members that have timed out, and fail them with `too_late`. It runs before `enter`."""
        ...

    def prepare(self, replies: Sequence[object], position: LogPosition) -> Sequence[PreparedResponse]:
        """Encode the responses, given each member's predicted reply. `complete` still follows."""
        ...

    def complete(self, result: object, position: LogPosition | None) -> None:
        """Respond to all members. `result` lists their replies in order, or is one RaftqError for all."""
        ...


def too_late() -> Timeout:
    """The error for a proposal that timed out before it was appended."""
    return Timeout(
        "request timed out before it was appended (slow disk or replication); it is safe to retry",
        outcome="not_applied",
    )


class DeferredProposals:
    """One replica's deferred proposals. A command's kind is its first byte."""

    __slots__ = ("_waiting", "owners")

    def __init__(self) -> None:
        self.owners: dict[object, Container[int]] = {}
        """The callers that have begun a deferral and not ended it, each with the kinds that it lets pass."""
        self._waiting: list[Callable[[], None]] = []

    def begin(self, owner: object, passing: Container[int]) -> None:
        """Defer all but the `passing` kinds until the owner calls `end`, or until `resume`."""
        self.owners[owner] = passing

    def end(self, owner: object) -> None:
        self.owners.pop(owner, None)
        self._propose_again()

    def defers(self, kind: int) -> bool:
        return any(kind not in passing for passing in self.owners.values())

    def add(self, propose: Callable[[], None]) -> None:
        self._waiting.append(propose)

    def resume(self) -> None:
        self.owners = {}
        self._propose_again()

    def _propose_again(self) -> None:
        """Those that another owner defers come back, in their order. The others must not be overtaken."""
        waiting, self._waiting = self._waiting, []
        for propose in waiting:
            propose()


Prepare = Callable[[object, LogPosition], Sequence[PreparedResponse]]
"""Given a predicted reply, returns the responses that are certain to follow from it; perhaps none."""


def ignore_reply(_reply: object, _position: LogPosition | None) -> None:
    """The callback for a proposal's commands after the first, whose replies nobody gets."""


class PreparingCallback:
    """A proposer's callback that can also prepare its responses."""

    __slots__ = ("_done", "is_urgent", "prepare")

    def __init__(self, done: Done, prepare: Prepare, *, is_urgent: bool) -> None:
        self._done = done
        self.prepare = prepare
        self.is_urgent = is_urgent
        """Whether it is worth a prediction by itself, as the last proposal of an entry."""

    def __call__(self, reply: object, position: LogPosition | None) -> None:
        self._done(reply, position)


class PredictableEntry(NamedTuple):
    """An appended entry that is worth predicting."""

    position: LogPosition
    commands: Sequence[Command]
    coalesced: CoalescedProposals | None
    """The small publishes at the entry's start. None also if their responses wait until it is applied."""
    waiters: Sequence[Done]
    """The callbacks of the last commands."""

    def prepare(self, replies: Sequence[object]) -> list[PreparedResponse]:
        responses: list[PreparedResponse] = []
        first = len(replies) - len(self.waiters)
        if self.coalesced is not None and None not in replies[:first]:
            responses += self.coalesced.prepare(replies[:first], self.position)
        for done, reply in zip(self.waiters, replies[first:], strict=True):
            if reply is not None and isinstance(done, PreparingCallback):
                responses += done.prepare(reply, self.position)
        return responses


def as_candidate(
    position: LogPosition, commands: Sequence[Command], coalesced: CoalescedProposals | None, waiters: Sequence[Done]
) -> PredictableEntry | None:
    """Return the entry as one to predict, if it is short and ends with an urgent command or has coalesced ones."""
    if len(commands) > PREDICTED_COMMANDS_MAX:
        return None
    last = waiters[-1] if waiters else None
    if last is ignore_reply and len(commands) == 2:
        last = waiters[0]
    if isinstance(last, PreparingCallback) and last.is_urgent:
        return PredictableEntry(position, commands, None, waiters)  # The others must not delay it.
    return PredictableEntry(position, commands, coalesced, waiters) if coalesced else None


class Prediction(NamedTuple):
    """The replies to one entry, with None for those that are not predicted, and their responses.

    A leader has nothing to do between appending an entry and its commit. If the state machine can tell
    what applying the entry will reply (`raftq.log.machine.Predicting`), the proposers encode their responses
    in that time.

    Rules:
    1. A prediction is made only when every earlier entry is applied. So it depends on the log alone.
    2. Its responses are sent only as the first step of applying that very entry, which Raft has
       reported as committed, and only by a leader. Nothing runs between sending and applying.
    3. The proposers' callbacks still run with the real replies, and do everything except respond.
    4. Each prediction is compared with the real replies. After a mismatch the replica predicts no more.
    """

    position: LogPosition
    replies: Sequence[object]
    responses: Sequence[PreparedResponse]


class Predictor:
    """Predicts the replies to a leader's next entry to apply, and sends their responses early."""

    def __init__(
        self,
        group: ReplicaView,
        loop: AbstractEventLoop,
        candidate_at: Callable[[Index], PredictableEntry | None],
        on_respond: Callable[[Entry, Sequence[object]], None] | None,
    ) -> None:
        self._group = group
        self._loop = loop
        self._candidate_at = candidate_at
        self._on_respond = on_respond
        self._machine = group.machine if isinstance(group.machine, Predicting) else None
        self.prediction: Prediction | None = None
        self.answered = 0
        """The entries whose responses were sent early."""
        self.mismatches = 0

    def predict_soon(self, index: Index) -> None:
        """If the entry is the next to apply, predict it once this pass has sent what is waiting."""
        if index == self._group.applied_index + 1 and (found := self._candidate_at(index)):
            self._loop.call_soon(self._predict, found)

    def _predict(self, candidate: PredictableEntry) -> None:
        position = candidate.position
        index = position.index
        is_waiting = self._candidate_at(index) is candidate and index > self._group.raft.commit_index
        is_next = index == self._group.applied_index + 1  # Rule 1.
        if not is_waiting or not is_next or self._machine is None or self.mismatches:
            return
        meta = Meta(position.index, position.term, position.log_time, 0)
        try:
            replies = self._machine.predict(meta, candidate.commands)
            if replies is not None and (responses := candidate.prepare(replies)):
                self.prediction = Prediction(position, replies, responses)
        except Exception:  # Nothing has changed, so the responses wait until the entry is applied.
            _log.exception("prediction failed", group=self._group.group)

    def answer(self, entry: Entry) -> Prediction | None:
        """Write the responses to a committed entry, which must be applied next; None if it has none."""
        prediction, self.prediction = self.prediction, None
        assert prediction is not None
        if prediction.position.chain != entry.chain or self._group.raft.role is not Role.LEADER:
            return None  # Rule 2.
        if self._on_respond is not None:
            self._on_respond(entry, prediction.replies)
        self.answered += 1
        try:
            for response in prediction.responses:
                response.send()
            for response in prediction.responses:
                response.flush()
        except Exception:  # As in `respond`: a proposer's bug must not stop the group.
            _log.exception("proposal callback failed")
        return prediction

    def check(self, prediction: Prediction, replies: Sequence[object]) -> None:
        """Compare a prediction whose responses were sent with the replies that applying gave."""
        for predicted, reply in zip(prediction.replies, replies, strict=True):
            if predicted is not None and predicted != reply:
                self.mismatches += 1
                _log.error(
                    "an early response was wrong; this replica sends no more until it restarts",
                    group=self._group.group,
                    index=prediction.position.index,
                    sent=repr(predicted),
                    applied=repr(reply),
                )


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
    acknowledgement level.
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
