"""The simulator's checkers of the replicated log: Raft's safety properties, durability, log time and early responses.

The simulation reports each event as it happens, with the node where it happened. A checker raises
`ViolationError` at the first event that contradicts earlier ones. Nothing is sampled, so a
violation is raised in the callback that causes it.

Logs are compared by chain hash: equal hashes at an index mean equal entries up to that index.

Rules

1. A checker sees only the reported events. It has no access to the cluster, loop or randomness.
2. Groups are checked independently. A restarted node is still bound by its earlier promises.
"""

from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Final, NamedTuple

from raftq.base.ids import GroupId, Index, ReplicaId, Term, WriteSeq
from raftq.log.raft import Membership
from raftq.sim.environment.hardware import EPOCH
from raftq.sim.environment.virtual_loop import MICROS

Chain = bytes
ChainAt = Callable[[Index], Chain | None]
"""Returns a replica's chain hash at an index, or None if its snapshot covers the index."""

BRIEF_US_MAX: Final = 3 * MICROS
"""A jump that is undone within this time is brief: no node may trust it."""

AHEAD_US_MAX: Final = 60 * MICROS
"""The most that fast clocks, and steps too small to need confirmation, can add up to in a run."""

STALL_US_MAX: Final = 1 * MICROS


class ViolationError(AssertionError):
    """A checker saw a broken guarantee; the message gives the evidence."""


class ElectionSafety:
    """At most one leader is elected in a term of a group."""

    def __init__(self) -> None:
        self._leaders: dict[tuple[GroupId, Term], str] = {}

    def leader_elected(self, node: str, group: GroupId, term: Term) -> None:
        """Record that `node` considers itself the leader of `term`. Repeats are allowed."""
        first = self._leaders.setdefault((group, term), node)
        if first != node:
            raise ViolationError(f"two leaders in term {term} of group {group}: {first} and {node}")

    @property
    def elections(self) -> int:
        """The number of elections won, which shows whether the faults had an effect."""
        return len(self._leaders)


class LogAgreement:
    """Log matching; committed entries never change; states are equal at equal indexes."""

    def __init__(self) -> None:
        self._appended: dict[tuple[GroupId, Index, Term], tuple[Chain, str]] = {}
        self._committed: dict[tuple[GroupId, Index], tuple[Chain, str]] = {}
        self._applied: dict[tuple[GroupId, str], Index] = {}
        self._digests: dict[tuple[GroupId, Index], tuple[bytes, str]] = {}

    def appended(self, node: str, group: GroupId, index: Index, term: Term, chain: Chain) -> None:
        """Record that the node's log has, or had, this entry."""
        first, other = self._appended.setdefault((group, index, term), (chain, node))
        if first != chain:
            raise ViolationError(
                f"group {group}: the logs of {other} and {node} have an entry of term {term} at "
                f"index {index}, and differ at or before it"
            )

    def committed(self, node: str, group: GroupId, index: Index, chain: Chain) -> None:
        """The node knows that its log is committed up to `index`, which has this chain hash."""
        first, other = self._committed.setdefault((group, index), (chain, node))
        if first != chain:
            raise ViolationError(f"group {group}: {node} committed a different log up to index {index} than {other}")

    def truncated(self, node: str, group: GroupId, start: Index, chain: Chain | None) -> None:
        """The node discards its tail from `start`, where it had this chain hash."""
        if (known := self._committed.get((group, start))) is not None and known[0] == chain:
            raise ViolationError(f"group {group}: {node} truncates index {start}, which {known[1]} has committed")

    def applied(self, node: str, group: GroupId, index: Index) -> None:
        """The node's state machine has applied the entry at `index`."""
        before = self._applied.get((group, node))
        if before is not None and index != before + 1:
            raise ViolationError(f"group {group}: {node} applied index {index} after index {before}")
        self._applied[group, node] = index

    def restored(self, node: str, group: GroupId, index: Index) -> None:
        """The node's state machine was reset to `index`, by a restart or a snapshot."""
        self._applied[group, node] = index

    def digest(self, node: str, group: GroupId, index: Index, digest: bytes) -> None:
        """The node's state machine has this digest after applying `index`."""
        first, other = self._digests.setdefault((group, index), (digest, node))
        if first != digest:
            raise ViolationError(f"group {group}: the state machines of {other} and {node} differ at index {index}")


class LeaderCompleteness:
    """An entry committed in a term is in the log of every leader of a later term."""

    def __init__(self) -> None:
        self._committed: dict[GroupId, dict[Term, tuple[Index, Chain]]] = {}

    def committed(self, group: GroupId, index: Index, chain: Chain, leader_term: Term) -> None:
        """A leader of `leader_term` committed the log up to `index`."""
        terms = self._committed.setdefault(group, {})
        if index > terms.get(leader_term, (0, b""))[0]:
            terms[leader_term] = (index, chain)

    def leader_elected(self, node: str, group: GroupId, term: Term, *, last_index: Index, chain_at: ChainAt) -> None:
        """`node` became leader of `term` with this log."""
        for leader_term, (index, chain) in self._committed.get(group, {}).items():
            # A winner of an older election may learn of its victory late; it will not commit.
            if leader_term >= term:
                continue
            if index > last_index:
                raise ViolationError(
                    f"group {group}: {node}, leader of term {term}, ends at index {last_index}; "
                    f"index {index} was committed in term {leader_term}"
                )
            own = chain_at(index)
            if own not in {None, chain}:
                raise ViolationError(
                    f"group {group}: {node}, leader of term {term}, has a different log at index "
                    f"{index} than was committed in term {leader_term}"
                )


class Durability:
    """Entries and votes are acknowledged, and counted by their own replica, only once synced.

    Writes are numbered. A promise (an acknowledgement or a vote) waits until some write is synced,
    and may only cover state in that write or earlier ones. An index that was discarded and
    rewritten is only as durable as its newest write. After a restart, a node must have every entry
    that it acknowledged, or report that it lost data.
    """

    def __init__(self) -> None:
        self._written: dict[tuple[GroupId, str], dict[Index, WriteSeq]] = {}
        self._votes: dict[tuple[GroupId, str], tuple[Term, ReplicaId, WriteSeq]] = {}
        self._waiting: dict[tuple[GroupId, str], deque[tuple[WriteSeq, Index]]] = {}
        self._promised: dict[tuple[GroupId, str], Index] = {}

    def restored(self, node: str, group: GroupId, last_index: Index, *, is_intact: bool) -> None:
        """The node recovered its log or installed a snapshot, so all that it has is durable.

        `is_intact` is False if the node reports that it lost data.
        """
        promised = self._promised.get((group, node), 0)
        if is_intact and last_index < promised:
            raise ViolationError(
                f"group {group}: {node} acknowledged index {promised}; after a restart it ends at "
                f"{last_index} and reports no data loss"
            )
        self._written[group, node] = {}
        self._waiting.pop((group, node), None)
        self._votes.pop((group, node), None)

    def wrote(self, node: str, group: GroupId, seq: WriteSeq, *, first: Index, last: Index) -> None:
        """The entries from `first` to `last` are in the write `seq`."""
        written = self._written.setdefault((group, node), {})
        for index in range(first, last + 1):
            written[Index(index)] = seq

    def truncated(self, node: str, group: GroupId, start: Index) -> None:
        """The node discarded its tail from `start`, which retracts its promises for those entries."""
        end = Index(start - 1)
        if self._promised.get((group, node), 0) > end:
            self._promised[group, node] = end
        waiting = self._waiting.get((group, node), ())
        self._waiting[group, node] = deque((after, min(index, end)) for after, index in waiting)

    def wrote_vote(self, node: str, group: GroupId, seq: WriteSeq, term: Term, vote: ReplicaId) -> None:
        """The write `seq` stores this term and vote."""
        if self._votes.get((group, node), (0, 0, 0))[:2] != (term, vote):
            self._votes[group, node] = (term, vote, seq)

    def acknowledged(self, node: str, group: GroupId, index: Index, *, after: WriteSeq) -> None:
        """The node acknowledges entries up to `index` as soon as the write `after` is synced."""
        seq = self._written.get((group, node), {}).get(index, 0)
        if seq > after:
            raise ViolationError(
                f"group {group}: {node} acknowledges index {index}, which is in write {seq}, when "
                f"writes up to {after} are synced"
            )
        self._waiting.setdefault((group, node), deque()).append((after, index))

    def synced(self, node: str, group: GroupId, seq: WriteSeq) -> None:
        """The node's writes up to `seq` are synced, so the promises that waited for them are sent."""
        waiting = self._waiting.get((group, node))
        while waiting and waiting[0][0] <= seq:
            index = waiting.popleft()[1]
            if index > self._promised.get((group, node), 0):
                self._promised[group, node] = index

    def promised(self, node: str, group: GroupId, *, synced: WriteSeq) -> Index:
        """The highest index that is acknowledged and not discarded, once the write `synced` is synced."""
        self.synced(node, group, synced)
        return self._promised.get((group, node), Index(0))

    def voted(self, node: str, group: GroupId, term: Term, *, after: WriteSeq) -> None:
        """The node grants or requests a vote in `term` as soon as the write `after` is synced."""
        known, _, seq = self._votes.get((group, node), (term, 0, 0))
        if known == term and seq > after:
            raise ViolationError(
                f"group {group}: {node} votes in term {term} by write {seq}, when writes up to {after} are synced"
            )


class CommitQuorum:
    """A leader commits only entries that a quorum has acknowledged and not discarded since."""

    @staticmethod
    def committed(
        node: str,
        group: GroupId,
        index: Index,
        *,
        promised: Mapping[ReplicaId, Index],
        memberships: Iterable[Membership],
    ) -> None:
        """The leader `node` committed up to `index`, under one of these configurations."""
        if not any(membership.committed(promised) >= index for membership in memberships):
            raise ViolationError(
                f"group {group}: {node} committed index {index}, but replicas acknowledged only {dict(promised)}"
            )


class MembershipRules:
    """One change at a time, only after a commit in the leader's term, with overlapping majorities."""

    @staticmethod
    def changed(
        node: str,
        group: GroupId,
        before: Membership,
        following: Membership,
        *,
        before_index: Index,
        commit_index: Index,
        term_start: Index,
    ) -> None:
        """The leader `node` appended `following` to a log in which `before` was in force."""
        if commit_index < term_start:
            raise ViolationError(
                f"group {group}: {node} changes the membership before an entry of its own term is "
                f"committed: the commit index is {commit_index}, and its term begins at {term_start}"
            )
        if before_index > commit_index:
            raise ViolationError(
                f"group {group}: {node} changes the membership while the change at {before_index} "
                f"is not committed; the commit index is {commit_index}"
            )
        is_joint = before.outgoing or following.outgoing == before.voters
        if not is_joint and len(set(before.voters) ^ set(following.voters)) > 1:
            raise ViolationError(
                f"group {group}: {node} changes the voters {before.voters} to {following.voters} in "
                "one step: their majorities may not overlap"
            )


class SnapshotMembers:
    """A snapshot has the last configuration that was committed at or before its index.

    Compaction deletes the entries, so a replica with any other counts the wrong voters from then on.
    """

    def __init__(self) -> None:
        self._changes: dict[GroupId, dict[Index, Membership]] = {}

    def committed(self, group: GroupId, index: Index, membership: Membership) -> None:
        """The committed entry at `index` has this configuration."""
        self._changes.setdefault(group, {})[index] = membership

    def stored(self, node: str, group: GroupId, index: Index, membership: Membership) -> None:
        """The node's newest snapshot is at `index`, and has this configuration."""
        changes = self._changes.get(group, {})
        changed_at = max((each for each in changes if each <= index), default=None)
        if changed_at is not None and changes[changed_at] != membership:
            raise ViolationError(
                f"group {group}: {node} has a snapshot at index {index} with {membership}, "
                f"but the entry at {changed_at} committed {changes[changed_at]}"
            )


class _ClockShift(NamedTuple):
    """How far a node's wall clock has been set from true time, and since when."""

    size: int = 0
    since: int = 0


class _EntryTime(NamedTuple):
    term: int
    log_time: int
    at: int


class LogTimeRules:
    """Checks that log time never stalls, and follows no brief clock jump.

    So no timer stops, and none expires early. `LatenessCheck` and `QueueModel` check the timers against log time.

    Log time is the timestamp that a leader gives each Raft entry. All delays and timeouts of queues run on it.
    """

    def __init__(self) -> None:
        self._shifts: dict[str, _ClockShift] = {}
        self._trusted = 0
        """The largest shift that any node had reason to trust."""
        self._marks: dict[GroupId, _EntryTime] = {}

    def jumped(self, node: str, by: int, now: int) -> None:
        self._trust_lasting(now)
        self._shifts[node] = _ClockShift(self._shifts.get(node, _ClockShift()).size + by, now)

    def started(self, node: str) -> None:
        """Note that a node starts. It may have rebooted or lost its disk, and then trusts its clock."""
        self._trusted = max(self._trusted, self._shifts.get(node, _ClockShift()).size)

    def _trust_lasting(self, now: int) -> None:
        for size, since in self._shifts.values():
            if now - since > BRIEF_US_MAX:
                self._trusted = max(self._trusted, size)

    def stamped(self, group: GroupId, *, term: int, log_time: int, now: int) -> None:
        """Check an entry that a leader appended at the simulation's time `now`. Raises: ViolationError."""
        self._trust_lasting(now)
        ahead = log_time - EPOCH - now
        if ahead > self._trusted + AHEAD_US_MAX:
            raise ViolationError(f"group {group}: log time is {ahead // MICROS} s ahead after a brief clock jump")
        mark = self._marks.get(group)
        if mark is not None and mark.term == term:
            # The leader's clock may run at half speed, and log time at half of that.
            missing = (now - mark.at) // 4 - (log_time - mark.log_time)
            if missing > STALL_US_MAX:
                raise ViolationError(f"group {group}: log time has stalled for {(now - mark.at) // 1_000} ms")
            if missing > 0:
                return
        self._marks[group] = _EntryTime(term, log_time, now)


class EarlyResponses:
    """One checker for all nodes, which share a thread: no other event may come between `sent` and `applied`.

    A leader may respond as soon as an entry commits, with a prediction of the state machine's reply. That must
    equal the real reply, and applying the entry must be the next thing that happens.
    """

    def __init__(self) -> None:
        self.checked = 0
        self._owed: tuple[tuple[str, GroupId, Index], Sequence[object]] | None = None

    def sent(self, node: str, group: GroupId, index: Index, predicted: Sequence[object]) -> None:
        self.nothing_is_owed()
        self._owed = ((node, group, index), predicted)

    def applied(self, node: str, group: GroupId, index: Index, replies: Sequence[object]) -> None:
        if self._owed is None or self._owed[0] != (node, group, index):
            self.nothing_is_owed()
            return
        (_, predicted), self._owed = self._owed, None
        self.checked += 1
        for sent, reply in zip(predicted, replies, strict=True):
            if sent is not None and (sent != reply or type(sent) is not type(reply)):
                raise ViolationError(
                    f"{node} responded early to entry {index} of group {group} with {sent}, "
                    f"but applying it gave {reply}"
                )

    def nothing_is_owed(self) -> None:
        if self._owed is not None:
            ((node, group, index), _), self._owed = self._owed, None
            raise ViolationError(f"{node} responded early to entry {index} of group {group}, and did not apply it next")
