"""The state and the periodic duties of a replica while it is the leader. `Group` owns and calls them.

TickProposer         fires the state machine's timers by a *tick*, a command that only lets time pass
LeadRecorder         records in the log how far log time is ahead of the wall clock, which is the *lead*
LeadershipTransfer   passes the leadership to a follower when the leader's disk is in trouble
PendingReads         tracks linearizable reads (Raft's ReadIndex)
CommitWindow         estimates how many bytes of writes the group should have in progress
"""

from collections.abc import Callable, Container, Iterable
from typing import Final, NamedTuple

from raftq.base.env import Clock
from raftq.base.ids import NEVER, Index, Micros, ReplicaId
from raftq.base.limits import IN_LOG_BYTES_MAX, KIB, LOG_TIME_ALARM_US, MIB, SECOND
from raftq.base.observability.histogram import Histogram
from raftq.base.observability.logs import logger
from raftq.errors import RaftqError
from raftq.log.host.proposals import Done, LogPosition, Propose, respond
from raftq.log.host.replica_health import LogTimeAlarm
from raftq.log.host.view import ReplicaView
from raftq.log.machine import NO_LEAD, Admission, ClockLead, ConvertsTime, HasBackgroundWork
from raftq.log.raft import Raft, Role
from raftq.log.raft.clock import SMALL_LEAD_US
from raftq.log.raft.progress import LAGS_KEPT
from raftq.log.raft.status import FollowerStatus

TICK_SPACING_US: Final = 10_000
"""Deadlines that follow a tick this closely share the next one, instead of costing an entry each."""

AHEAD_TICK_US: Final = 10 * SECOND
"""A log that is ahead of the clocks resumes from its last entry after a restart. While a timer runs,
it gets an entry this often, so that a restart sets the timer back by no more than this."""

_TIDYING_US: Final = 2_500
"""Applying a cleanup tick takes about this long."""

_log = logger("raftq.host")

TOLERANCE_US: Final = 250_000
"""The record is renewed when it is wrong by more than this."""

FULL_RETRY_US: Final = 2 * SECOND
"""How often a full disk is reported again while no other node has space."""

_FASTER: Final = 3
"""A transferee must need less than the leader's stalled sync divided by this."""

WINDOW_BYTES_MIN: Final = 256 * KIB
WINDOW_BYTES_FIRST: Final = 4 * MIB
"""What one producer has in flight by default."""

_TARGET_US_MIN: Final = 400_000
_TARGET_COMMITS: Final = 3
"""An entry may wait for the sync in progress and then for its own. The third lets the window grow."""


class TickProposer:
    """Proposes one group's ticks while its replica leads.

    A state machine's only clock is log time, the timestamp of its entries, so an idle group needs an entry when
    one of its deadlines has passed. One tick is in flight at a time; the next deadline is read once it is
    applied. Followers propose nothing, and learn from the log that time has passed.

    A tick that only does cleanup waits for a time slice for background jobs (`background.py`). Such ticks would
    otherwise follow each other without a pause, and each send would wait for two of them to be applied.
    """

    def __init__(self, group: ReplicaView, propose: Propose) -> None:
        self.deadline = NEVER
        """When to call `check` again, on the monotonic clock."""
        self._group = group
        self._propose = propose
        self._tidying = group.machine if isinstance(group.machine, HasBackgroundWork) else None
        self._is_in_flight = False
        self._due: Micros | None = None
        """The state machine's next deadline, in log time."""
        self._ticked_at = 0
        """The log time of the last tick."""

    def begin(self) -> None:
        """Reset for a new term as leader."""
        self._is_in_flight = False
        self._due = self._group.machine.next_deadline()
        self.deadline = Micros(0)

    def applied(self) -> None:
        """Reread the next deadline, which only applied entries can change."""
        due = self._group.machine.next_deadline()
        if due != self._due:
            self._due = due
            self.deadline = Micros(0)

    def check(self, now: Micros) -> None:
        """Propose a tick if one is due. Also call it periodically, because log time can jump ahead."""
        self.deadline = NEVER
        if self._is_in_flight or self._due is None:
            return
        # Work that the last tick left unfinished is due at once.
        earliest = self._ticked_at + TICK_SPACING_US if self._due > self._ticked_at else 0
        raft = self._group.raft
        due, log_time = max(self._due, earliest), raft.log_time()
        is_idle = log_time - raft.log.last_log_time >= AHEAD_TICK_US
        left = 0 if is_idle and raft.lead_us() > SMALL_LEAD_US else due - log_time
        if left > 0:
            self.deadline = Micros(now + left + 1_000)
            return
        may_wait = self._tidying is not None and self._tidying.is_only_tidying_due(log_time)
        if may_wait and not self._group.background.reserve(self._wake, _TIDYING_US):
            self.deadline = Micros(now + TICK_SPACING_US)  # A timer may become due meanwhile.
            return
        self._is_in_flight = True
        self._propose(self._group.machine.tick_command(), self._done)

    def _wake(self) -> None:
        self.deadline = Micros(0)
        self._group.wake_for_maintenance()

    def _done(self, _reply: object, position: LogPosition | None) -> None:
        self._is_in_flight = False
        if position is not None:
            self._ticked_at = position.log_time
        # After a rejection, wait 1 ms before retrying.
        self.deadline = Micros(0 if position is not None else self._group.raft.now + 1_000)


class LeadRecorder:
    """Keeps one group's recorded clock offset current while its replica leads.

    Log time is the state machine's clock, and never goes back, so it can get ahead of the wall clock. A state
    machine needs the lead to convert the wall-clock times in messages. The record predicts how the
    lead shrinks, so a new one is needed only after a clock jump or downtime.
    """

    def __init__(self, group: ReplicaView, propose: Propose) -> None:
        self._group = group
        self._machine = group.machine if isinstance(group.machine, ConvertsTime) else None
        self._propose = propose
        self._is_in_flight = False

    def log_time_of(self, wall: Micros) -> Micros:
        """Convert a wall-clock time as the state machine does."""
        lead = None if self._machine is None else self._machine.lead
        return wall if lead is None else Micros(lead.log_time_of(wall))

    def check(self) -> None:
        """Propose a new record if the present one is wrong."""
        machine, raft = self._machine, self._group.raft
        if machine is None or machine.lead is None or self._is_in_flight:
            return
        log_time = raft.log_time()
        ahead = raft.lead_us()
        wall = log_time - ahead
        if abs(machine.lead.log_time_of(wall) - log_time) <= TOLERANCE_US:
            return
        if ahead > LOG_TIME_ALARM_US:
            _log.warning(
                "log time is ahead of the clocks; timers keep working", group=self._group.group, seconds=ahead // SECOND
            )
        self._is_in_flight = True
        lead = ClockLead(log_time, wall) if ahead > TOLERANCE_US else NO_LEAD
        self._propose(machine.lead_command(lead), self._done)

    def _done(self, _reply: object, _position: LogPosition | None) -> None:
        self._is_in_flight = False


def _healthy_voters(leader: Raft) -> list[FollowerStatus]:
    """The voters that responded recently and report no damage or lost state."""
    voters = leader.membership.voters
    return [
        each
        for each in leader.status().followers
        if each.replica in voters
        and each.silent < leader.silence_limit(each.replica)
        and not (each.amnesiac or each.damaged)
    ]


def choose_transferee(
    leader: Raft, *, rotation: int = 0, among: Container[ReplicaId] | None = None
) -> ReplicaId | None:
    """A healthy voter that has caught up, or else the one with the highest match index.

    `rotation` picks among those that have caught up, to spread many groups across the nodes.
    """
    followers = [each for each in _healthy_voters(leader) if among is None or each.replica in among]
    complete = [each for each in followers if each.caught_up]
    # In an idle group everyone has caught up, also a replica that took seconds to do so.
    complete = [each for each in complete if _was_quick(leader, each.replica)] or complete
    if complete:
        return complete[rotation % len(complete)].replica
    best = max(followers, key=lambda follower: follower.match_index, default=None)
    return best.replica if best is not None else None


def _was_quick(leader: Raft, follower: ReplicaId) -> bool:
    lags = leader.progress[follower].lag.recent
    return not lags or lags[-1] <= leader.timing.election_min


def _faster_followers(leader: Raft, sync_age: int, *, was_slow: bool) -> set[ReplicaId]:
    """Return the followers that have synced more than the leader, in a fraction of its waiting time.

    After a sudden stall their last entry is proof enough. But if this disk `was_slow` before, all may be
    erratic and the follower merely lucky, so it must have been faster many times in a row.
    """
    needed = LAGS_KEPT if was_slow else 1
    return {
        replica
        for replica, progress in leader.progress.items()
        if progress.match > leader.durable_index
        and len(lags := list(progress.lag.recent)[-needed:]) == needed
        and _FASTER * max(lags) <= sync_age
    }


class LeadershipTransfer:
    """Starts one replica's leadership transfers, on request or because its disk is stalled or full.

    A leader whose sync stalls for an election timeout transfers to a follower that is demonstrably faster.
    If all disks are slow it keeps leading, because an election would only add syncs. A leader whose disk is full
    notifies the server, which looks for a node with free space. Both are rate-limited.
    """

    def __init__(
        self, group: ReplicaView, *, transfer: Callable[[str], None], on_disk_full: Callable[[], None]
    ) -> None:
        self._group = group
        self._transfer = transfer
        self._on_disk_full = on_disk_full
        self._stalled_again_at = Micros(0)
        self._full_again_at = Micros(0)

    def begin(self, *, reachable: Container[str]) -> str | None:
        """Start a transfer to a `reachable` node, and return that. None if none is suitable, or this is no leader."""
        group = self._group
        if group.raft.role is not Role.LEADER:
            return None
        among = {replica for replica, node in group.nodes.items() if node in reachable}
        best = choose_transferee(group.raft, rotation=group.group, among=among)
        if best is None:
            return None
        transferee = group.nodes[best]
        self._transfer(transferee)
        return transferee

    def has_transferee_on(self, node: str) -> bool:
        """Whether the replica on `node` has caught up and could lead at once."""
        group = self._group
        return group.leading and any(
            group.nodes.get(each.replica) == node and each.caught_up for each in _healthy_voters(group.raft)
        )

    def check_disk(self, now: Micros) -> None:
        """Report a full disk, or transfer leadership if a sync stalls. Call it at least once per heartbeat."""
        group = self._group
        if group.log.is_full and now >= self._full_again_at:
            self._full_again_at = Micros(now + FULL_RETRY_US)
            self._on_disk_full()
        sync_age = group.delays.pauses.deduct(group.log.sync_age(now), now)
        shortest = group.raft.timing.election_min
        if sync_age < shortest or now < self._stalled_again_at:
            return
        was_slow = group.delays.syncs.recurring(now) >= shortest
        faster = _faster_followers(group.raft, sync_age, was_slow=was_slow)
        best = choose_transferee(group.raft, rotation=group.group, among=faster)
        if best is not None and best in group.nodes:
            self._stalled_again_at = Micros(now + group.raft.timing.election_max)
            _log.warning("disk stalled, transferring leadership", group=group.group, to=best)
            self._transfer(group.nodes[best])


class PendingReads:
    """One group's unconfirmed and waiting reads.

    A read is unconfirmed until a heartbeat round proves that this replica still leads, which gives it a
    read index. Then it waits until that index is applied.
    """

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


class AppendedEntry(NamedTuple):
    """When an entry was appended, and the bytes that were in the log but not applied."""

    at: Micros
    bytes_before: int
    bytes_after: int
    target_us: int


class CommitWindow:
    """The bytes of writes that one group may have in progress, adapted to its measured commit rate.

    An entry in the log cannot be taken back, so its sender's timeout has an unknown outcome, and every later
    ack waits behind it. The *commit window* is therefore only what the group commits within a target time.
    Writes beyond it wait outside the log (`raftq.broker.server.handlers.write_admission`), where they can still be
    refused.

    Rules:

    1. Each committed entry gives a rate: the bytes up to its end, over the time that its commit took.
    2. The target is at least a multiple of the commit time without a backlog. Otherwise a slow disk or a
       distant follower would shrink the window, although a smaller one makes no commit faster.
    3. A timely commit of a few bytes says little about the capacity. It takes the window no lower than its
       first size, so that a burst after an idle time starts at once.
    4. The expected commit time ignores how far an entry has overrun the target that it was appended under.
       Otherwise one stall would get the writes that waited through it refused, although they would now commit at once.
    """

    __slots__ = ("_target_us", "commit_us", "size")

    def __init__(self) -> None:
        self.size = WINDOW_BYTES_FIRST
        self.commit_us = 0
        """How long the commit of a write that fits in the window is expected to take."""
        self._target_us = _TARGET_US_MIN

    def appended(self, now: Micros, *, bytes_before: int, bytes_after: int) -> AppendedEntry:
        """The record of a new entry, which `committed` needs."""
        return AppendedEntry(now, bytes_before, bytes_after, self._target_us)

    def committed(self, entry: AppendedEntry, micros: int) -> None:
        """Resize the window, given that the entry was applied `micros` after it was appended."""
        if entry.bytes_before < WINDOW_BYTES_MIN:
            self._target_us = max(_TARGET_COMMITS * micros, _TARGET_US_MIN)
        size = entry.bytes_after * self._target_us // (micros + 1)
        is_timely = micros <= self._target_us
        least = min(self.size, WINDOW_BYTES_FIRST) if is_timely else WINDOW_BYTES_MIN
        self.size = min(max(size, least), IN_LOG_BYTES_MAX)
        micros = min(micros, entry.target_us * 3 // 2)
        # Commit times vary, so the estimate rises at once and falls slowly.
        self.commit_us = max(micros, (7 * self.commit_us + micros) // 8)


class Leadership:
    """One replica's state as a leader. It outlives a term, because its metrics are cumulative."""

    def __init__(
        self, group: ReplicaView, clock: Clock, propose: Propose, transfer: LeadershipTransfer, window: CommitWindow
    ) -> None:
        self._group = group
        self._clock = clock
        self.admission: Admission | None = None
        """Validates proposals against the entries that are not applied yet; None unless it leads."""
        self.reads = PendingReads()
        # A tick is a command that fires the state machine's timers.
        self.ticks = TickProposer(group, propose)
        self.transfer = transfer
        self.transferee: str | None = None
        """The node that is to take over once the proposals of `Group.propose_lazily` are appended."""
        # Records how far log time, the entries' timestamp, is ahead of the wall clock.
        self._lead = LeadRecorder(group, propose)
        self.log_time_alarm = LogTimeAlarm(group.group)
        self.unapplied: dict[Index, AppendedEntry] = {}
        """The entries that this leader has appended for proposals, whose commits are being timed."""
        self._window = window  # Flow control: the bytes of writes that may be in progress.
        self.commit_durations = Histogram()

    def begin(self) -> None:
        """Start a term. An earlier term's `admission` would count entries that other leaders have replaced."""
        self.admission = self._group.machine.admission()
        self.ticks.begin()
        self._lead.check()
        self.log_time_alarm.leadership_begins()

    def end(self) -> None:
        self.admission = None

    def check(self, now: Micros) -> None:
        """Look at the disk, the clock and the timers. Call it at least once per heartbeat."""
        self.transfer.check_disk(now)
        self._lead.check()
        self.ticks.check(now)

    def check_log_time(self, log_time: Micros, now: Micros) -> None:
        """Compare a new entry's timestamp with the clocks."""
        wall = self._lead.log_time_of(self._group.raft.wall)
        self.log_time_alarm.entry(log_time, now=now, wall=wall)

    def committed(self, index: Index) -> None:
        """Record the commit latency of an entry in `unapplied`. It sizes flow control and the timeouts."""
        appended = self.unapplied.pop(index)
        took = self._clock.monotonic() - appended.at
        self._window.committed(appended, took)
        self.commit_durations.observe(took)
        delays = self._group.delays
        delays.record(delays.commits, took)

    def abandon(self, refusal: Callable[[], RaftqError]) -> None:
        """Fail the reads and stop timing entries, since another leader may fill their indexes."""
        self.unapplied.clear()
        self.reads.fail(refusal)
