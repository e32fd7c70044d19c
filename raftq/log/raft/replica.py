"""One replica's state, and the transitions that all roles share.

`Replica` is plain state. Each role is a module of functions over it, so that it can be read alone.
"""

from collections import deque
from collections.abc import Callable
from enum import Enum
from typing import Final, NamedTuple

from raftq.base.ids import NEVER, NOBODY, Index, Micros, ReplicaId, Term
from raftq.log.raft.clock import LogClock, VoterClocks
from raftq.log.raft.entry import GENESIS
from raftq.log.raft.log import RaftLog
from raftq.log.raft.membership import Membership
from raftq.log.raft.messages import Append, Message, SnapshotChunk
from raftq.log.raft.persistence import DurabilityTracker
from raftq.log.raft.progress import FollowerProgress
from raftq.log.raft.ready import CatchUpAllowance, HardState, LogReader, SnapshotMeta, SnapshotRequest
from raftq.log.raft.timing import NO_DELAYS, Timing, next_heartbeat

LONG_AGO: Final = Micros(-(1 << 62))
NO_CHECKPOINT: Final = (Index(0), bytes(16))

_DOUBLINGS_MAX: Final = 3


class Role(Enum):
    """A replica's current role in its group."""

    FOLLOWER = "follower"
    PRE_CANDIDATE = "pre_candidate"
    CANDIDATE = "candidate"
    LEADER = "leader"


class RemovedMember(NamedTuple):
    """A removed member that the leader still replicates to."""

    index: Index  # type: ignore[assignment] # Hides the unused tuple.index.
    """The index of the configuration that removed it."""
    until: Micros


class Replica:
    """The state of one replica. The comments name the modules that own each attribute."""

    def __init__(
        self,
        *,
        replica: ReplicaId,
        state: HardState,
        log: LogReader,
        draw: Callable[[int], int],
        monotonic: Micros,
        wall: Micros,
        may_vote: bool,
        allowance: CatchUpAllowance,
        defer_us: Micros,
        timing: Timing,
    ) -> None:
        assert replica != NOBODY
        self.replica = replica
        self.allowance = allowance  # The bandwidth budget for lagging followers.
        self.defer_us = defer_us
        """How long a deferred follower may wait for new entries (`deferred.py`)."""
        self.timing = timing
        self.delays = NO_DELAYS
        """The host keeps this current."""
        self.draw = draw  # Returns a random number below its argument.
        self.now = monotonic
        self.wall = wall

        # All roles: the Raft state.
        self.role = Role.FOLLOWER
        self.term = state.term
        self.vote = state.vote
        self.leader = NOBODY
        """The leader of `term`; NOBODY if it is unknown, or while this replica campaigns."""
        self.log = RaftLog(log)
        self.log_clock = LogClock(self.log.last_log_time, monotonic)
        self.persistence = DurabilityTracker(state, self.log.last_index)
        # A stored commit index beyond the end of the log must not commit future entries.
        self.commit_index = max(self.log.floor, min(state.commit_index, self.log.last_index))
        # A chain is the running hash of the log up to an entry. The log's `floor` is its newest snapshot.
        self.commit_chain = self.log.chain(self.commit_index) or GENESIS
        self.applied_index = self.log.floor
        self.apply_next = Index(self.log.floor + 1)
        """The next index for `Ready.apply`."""
        self.unreadable = Index(0)
        """The index at which applying waits for a repair; 0 = none."""

        # All roles: whether this replica can be trusted.
        self.may_vote = may_vote
        """Permanently False once this replica has lost durable state."""
        self.is_held = False
        """While the host sets this, the replica does not campaign."""
        self.diverged: str | None = None
        self.corrupt_messages = 0
        self.checkpoints: dict[Index, bytes] = {}
        """This replica's latest state machine digests."""
        self.checkpoint_claim = NO_CHECKPOINT
        """The leader's latest state machine digest."""

        # All roles (quiet.py).
        self.is_quiet = False
        """Whether it is quiesced: heartbeats that all idle groups on a link share replace the group's own."""

        # All roles: the contents of the next Ready.
        self.send_now: list[Message] = []
        self.send_after: list[Message] = []  # These wait until the writes so far are synced.
        self.confirmed_reads: list[tuple[object, Index]] = []
        self.installed: SnapshotMeta | None = None
        self.snapshot_requests: list[SnapshotRequest] = []
        self.snapshot_chunks: list[SnapshotChunk] = []

        self._prepare_roles()

    def _prepare_roles(self) -> None:
        # Followers (follower.py): when to apply. Unused without `defer_us`.
        self.heartbeat_commit = Index(0)
        """The commit index as of the last heartbeat."""
        self.bytes_since_heartbeat = 0
        """The size of the entries accepted since then."""

        # Followers (follower.py).
        self.held_append: Append | None = None
        """Entries that cannot replace a damaged tail yet. They end before this log does."""
        self.incoming: SnapshotChunk | None = None
        """The latest chunk of the incoming snapshot. The next one must match it, and its sender gets the result."""
        self.incoming_bytes = 0
        self.incoming_complete = False

        # Without a leader (election.py).
        self.contact = self.now
        """The time of the current leader's last message, or of this replica's start."""
        self.leader_link_active = False
        """Whether a message from the leader has arrived since its link was last lost."""
        self.election_timeout = self.timing.election_max
        self.election_deadline = NEVER
        self.fast_deadline = NEVER
        self.fast_until = LONG_AGO
        """Fast failover, after the loss of the leader's link, is tried until then."""
        self.yields_until = LONG_AGO
        """After granting a pre-vote, it gives that candidate until then to win."""
        self.lost_leader = NOBODY
        """The leader whose link was lost. Fast failover does not wait for its vote."""
        self.votes: dict[ReplicaId, bool] = {}
        self.earlier_votes: dict[ReplicaId, bool] = {}
        """The real votes of a candidacy in the current term that has timed out, but may still win."""

        # Leaders (replication.py, snapshots.py, reads.py, commit.py, transfer.py).
        self.clocks = VoterClocks()  # The voters' wall clocks, for the entries' timestamps.
        self.progress: dict[ReplicaId, FollowerProgress] = {}
        """Covers the other members and `departing`."""
        self.departing: dict[ReplicaId, RemovedMember] = {}
        """Removed members that may not know of their removal yet."""
        self.recent_ends: deque[Index] = deque(maxlen=self.timing.election_min // self.timing.heartbeat)
        """The last index at each recent heartbeat. A learner must reach the oldest to be promoted."""
        self.matches: dict[ReplicaId, int] = {}
        """The match index of each replica, including the leader, except those that lost durable state."""
        self.term_start = Index(0)
        """Index of the no-op that began this term."""
        self.round = 0
        """Number of the newest heartbeat round; never reset, so a late reply fits no later term."""
        self.heartbeat_at = NEVER
        self.replaced_heartbeat_at = LONG_AGO
        """When the last heartbeat that was sent early would have been due."""
        self.is_idle = False
        """Whether the group was idle at the last regular heartbeat, and nothing has happened since."""
        self.next_deferred_send = NEVER
        """When the next deferred follower is due to get its entries."""
        self.appended_at = Micros(0)
        """When the leader appended its last entry."""
        self.uncommitted_since = Micros(0)
        """When the leader last appended to a log that was committed to its end."""
        self.reads_requested: list[object] = []
        self.reads_waiting: deque[tuple[int, Index, object]] = deque()
        self.transfer_to = NOBODY
        self.transfer_goal = Index(0)
        """Proposals are blocked once the match index of `transfer_to` reaches this."""
        self.transfer_deadline = NEVER
        self.transferee = NOBODY
        """The replica that was last sent TimeoutNow. Unlike `transfer_to`, it outlasts the leadership."""
        self.transferee_term = Term(0)

    @property
    def expected_leader(self) -> ReplicaId:
        """The leader, or the transferee while it campaigns after this replica's transfer."""
        if self.leader == NOBODY and self.term == self.transferee_term + 1:
            return self.transferee
        return self.leader

    @property
    def electorate(self) -> Membership:
        """The configuration for all quorums: the last one in the log, committed or not."""
        return self.log.membership

    @property
    def membership_others(self) -> list[ReplicaId]:
        """The other members, sorted."""
        return [member for member in self.log.membership.members() if member != self.replica]

    @property
    def may_campaign(self) -> bool:
        return (
            self.may_vote
            and not self.is_held
            and self.diverged is None
            and not self.log.damaged
            and (self.electorate.is_voter(self.replica) or self._leaves_uncommitted())
        )

    def _leaves_uncommitted(self) -> bool:
        """Whether this voter is removed by a change that is not committed.

        It may be the only replica that has the change, and then no other can win an election.
        """
        log = self.log
        return log.membership_index > self.commit_index and log.membership_at(self.commit_index).is_voter(self.replica)

    @property
    def removed(self) -> bool:
        """Whether this replica knows that its removal is committed. Its node may then delete it."""
        return self.log.membership_at(self.commit_index).has_removed(self.replica)

    def silence_limit(self, peer: ReplicaId) -> int:
        """The minimum election timeout, as it applies to a silence of `peer`."""
        delays = self.delays
        return max(self.timing.election_min, delays.silences.get(peer, 0), delays.own_silence)

    def is_responding(self, progress: FollowerProgress) -> bool:
        """Whether a follower has responded within the minimum election timeout."""
        return self.now - progress.last_contact <= self.silence_limit(progress.replica)

    def await_election(self) -> None:
        """Restart the election timer."""
        self.election_deadline = Micros(self.now + self.election_us())

    def election_us(self) -> int:
        """The election timeout, with enough time for a vote that is in progress to finish.

        Each term since the last entry's has produced no leader. Two are no cause for alarm, because
        votes can split. After that the measurements must be too low, so the timeout doubles.
        """
        shortest = self.timing.election_min
        doublings = min(max(self.term - self.log.last_term - 2, 0), _DOUBLINGS_MAX)
        # `exchange` is the measured time of a request whose response waits for a sync.
        limit = max(shortest + self.delays.exchange, shortest << doublings)
        return self.election_timeout * limit // shortest

    def draw_election_timeout(self) -> None:
        self.election_timeout = self.timing.election_min + self.draw(
            self.timing.election_max - self.timing.election_min
        )
        self.await_election()

    def wake(self) -> None:
        """End this replica's quiesced or idle state, because something has happened."""
        self.is_quiet = False
        if self.is_idle:
            self.is_idle = False
            soon = next_heartbeat(self.now, self.timing.heartbeat)
            self.heartbeat_at = min(self.heartbeat_at, soon)

    def become_follower(self, term: Term, leader: ReplicaId) -> None:
        """Follow `leader`, which may be NOBODY, in `term`."""
        assert term >= self.term
        self.wake()
        if term > self.term or leader != NOBODY:
            self.earlier_votes = {}
        if term > self.term:
            self.term = term
            self.vote = NOBODY
            # Only contact with the leader of the current term counts.
            self.contact = LONG_AGO
            self.leader_link_active = False
        if self.role is not Role.FOLLOWER:
            self.role = Role.FOLLOWER
            self.votes = {}
            self.stop_leading()
            self.draw_election_timeout()
        self.leader = leader

    def stop_leading(self) -> None:
        """Clear the leader's state."""
        self.progress = {}
        self.departing = {}
        self.matches = {}
        self.heartbeat_at = self.next_deferred_send = NEVER
        self.reads_requested = []
        self.reads_waiting.clear()
        self.snapshot_requests = []
        self.transfer_to = NOBODY
        self.transfer_deadline = NEVER

    def commit_to(self, index: Index, link: bytes) -> None:
        """Record that everything up to `index` is committed.

        `link` is the log's chain hash there. The caller has read it, and a second read could fail.
        """
        assert self.commit_index <= index <= self.log.last_index
        self.commit_index = index
        self.commit_chain = link

    def diverge(self, reason: str) -> None:
        """Stop taking part in the group, because a safety invariant was violated, here or on a peer."""
        if self.diverged is None:
            self.become_follower(self.term, NOBODY)
            self.diverged = reason

    def compare_checkpoints(self) -> None:
        """Compare the state machine's digest with the leader's, if both are known for one index."""
        index, digest = self.checkpoint_claim
        own = self.checkpoints.get(index)
        if own is not None and own != digest and index:
            self.diverge(f"the state machine at index {index} differs from the leader's")
