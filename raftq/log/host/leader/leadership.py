"""The state and the periodic duties of a replica while it is the leader. `Group` owns and calls them."""

from collections.abc import Callable

from raftq.base.env import Clock
from raftq.base.ids import Index, Micros
from raftq.base.observability.histogram import Histogram
from raftq.errors import RaftqError
from raftq.log.host.alarms import LogTimeAlarm
from raftq.log.host.leader.lead import LeadRecorder
from raftq.log.host.leader.ticks import TickProposer
from raftq.log.host.leader.transfer import LeadershipTransfer
from raftq.log.host.proposals.acks import Propose
from raftq.log.host.proposals.reads import PendingReads
from raftq.log.host.proposals.window import AppendedEntry, CommitWindow
from raftq.log.host.view import ReplicaView
from raftq.log.machine import Admission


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
