"""One replica on this node: core, log and state machine, joined by the Ready loop.

The guarantees depend on the order within an iteration:

    admit -> propose -> send -> write (and start the sync) -> apply -> respond

and after a completed sync: send the messages that waited for it -> commit -> apply -> respond.

An entry whose responses were predicted does not wait for an iteration. The event that commits it also
writes those responses, and then applies it (`proposals/predicted.py`).

This module knows nothing of sockets or queues. Messages go out through `send`, and replies through
the proposer's callback.
"""

from asyncio import AbstractEventLoop
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, Protocol, TypeVar

from raftq.env import Environment
from raftq.errors import Busy, RaftqError, StorageFull
from raftq.host.alarms import DiskAlarm, LogTimeAlarm, full_text
from raftq.host.background import BackgroundAllowance
from raftq.host.catch_up import CatchUpBudget, CatchUpShare
from raftq.host.delays.monitor import DelayMonitor
from raftq.host.lag import FollowerLag
from raftq.host.leader.lead import LeadRecorder
from raftq.host.leader.ticks import Ticks
from raftq.host.leader.transfer import LeadershipTransfer
from raftq.host.proposals.acks import APPLIED, Done, LogPosition
from raftq.host.proposals.coalesced import CoalescedProposals
from raftq.host.proposals.held import HeldProposals
from raftq.host.proposals.pending import Proposal, Proposals, Redirect, Trailer
from raftq.host.proposals.predicted import Candidate, Prediction, Predictor
from raftq.host.proposals.reads import Reads
from raftq.host.proposals.window import Appended, CommitWindow
from raftq.host.repair.coordinator import RepairCoordinator
from raftq.host.snapshots.keeper import CopyTurn
from raftq.host.snapshots.loader import SnapshotLoader
from raftq.host.snapshots.reclaim import SpaceReclaimer
from raftq.host.snapshots.retention import Retention
from raftq.host.snapshots.snapshotter import Snapshotter
from raftq.host.snapshots.stepping import Stepper
from raftq.host.snapshots.transfers import SnapshotTransfers
from raftq.host.tuning import DEFAULT_TUNING, Tuning
from raftq.host.view import ReplicaView
from raftq.ids import (
    METADATA_GROUP,
    NEVER,
    NOBODY,
    GroupId,
    Index,
    Micros,
    ReplicaId,
    Term,
    WriteSeq,
)
from raftq.limits import (
    DEFERRAL_MICROS,
    HOLD_BYTES,
    MAX_ENTRY_BYTES,
    PENDING_BYTES_MAX,
    SECOND,
    SMALL_WRITE_BYTES,
)
from raftq.machine import Admission, Buffer, Machine, Meta
from raftq.observability.histogram import Histogram
from raftq.observability.logs import logger
from raftq.raft import Entry, HardState, Message, NotLeader, Raft, Ready, Role
from raftq.raft.entry import COMMANDS, NOOP, Command, commands, is_whole
from raftq.raft.messages import REPLIES, Append, Heartbeat
from raftq.raft.timing import Delays
from raftq.storage.group_log import GroupLog
from raftq.wire.repair_messages import RepairMessage

_log = logger("raftq.host")

_APPLY_MICROS = 20_000
_APPLY_ENTRIES = 64
"""After either limit the remaining entries wait for the next iteration, so heartbeats get through."""

Effect = TypeVar("Effect")
Effect_contra = TypeVar("Effect_contra", contravariant=True)


class Observer(Protocol[Effect_contra]):
    """Receives a group's events. The server implements it."""

    def led(self, group: "Group") -> None:
        """This replica leads and may propose."""
        ...

    def deposed(self, group: "Group") -> None: ...

    def follows(self, group: "Group") -> None:
        """This replica has learned that another one leads."""
        ...

    def disk_full(self, group: "Group") -> None:
        """This replica leads and its disk is full. Repeated while that lasts."""
        ...

    def effects(self, group: "Group", effects: Sequence[Effect_contra]) -> None:
        """On the leader: carry out the effects of applied commands."""
        ...

    def applied(self, group: "Group") -> None:
        """Entries or a snapshot were applied, in any role."""
        ...

    def lost_state(self, group: "Group") -> None:
        """This replica lost durable state. It must never vote again, even after a restart."""
        ...

    def failed(self, group: "Group", error: BaseException) -> None:
        """The log failed: the node must stop."""
        ...


class GroupHooks(Protocol):
    """Test hooks for the simulator's checkers. They change nothing, and raise on a violation."""

    def restored(self, group: "Group") -> None:
        """The state machine was reset to `group.applied_index`, from a snapshot or empty."""
        ...

    def ready(self, group: "Group", ready: Ready) -> None:
        """The core returned `ready`, which has not been processed yet."""
        ...

    def answering(self, group: "Group", entry: Entry, predicted: Sequence[object]) -> None:
        """The early responses to `entry` are about to be sent. `predicted` has None for other replies."""
        ...

    def applied(self, group: "Group", entry: Entry, replies: Sequence[object]) -> None:
        """The state machine has just applied `entry`. `replies` has one reply per command."""
        ...


class Maintenance:
    """Schedules a replica's work besides consensus: repair, log truncation and snapshot transfers.

    Most iterations skip it. It runs at its own deadlines, after `Group.wake_for_maintenance`, in
    every iteration during a repair, and in the first iteration after each second. A quiet replica
    iterates about once a second, so it may then wait for two.
    """

    __slots__ = (
        "_disk_alarm",
        "_log",
        "_repair",
        "_retention",
        "_transfers",
        "deadline",
        "run_at",
    )

    def __init__(
        self,
        group: ReplicaView,
        repair: RepairCoordinator,
        retention: Retention,
        transfers: SnapshotTransfers,
    ) -> None:
        self._log = group.log
        self._repair = repair
        self._retention = retention
        self._transfers = transfers
        self._disk_alarm = DiskAlarm(group.group, group.nodes.get(group.replica))
        self.run_at = Micros(0)
        """Maintenance runs in the first iteration from this time on."""
        self.deadline = Micros(0)
        """When an iteration must be scheduled for it."""

    def at_latest(self, timestamp: Micros) -> None:
        """Run maintenance no later than `timestamp`."""
        self.deadline = min(self.deadline, timestamp)
        self.run_at = min(self.run_at, timestamp)

    def tick(self, now: Micros) -> None:
        """Must run before the iteration takes a Ready from the core."""
        repair, retention, transfers = self._repair, self._retention, self._transfers
        repair.tick(now)
        retention.tick(now)
        transfers.tick(now)
        self._disk_alarm.check(is_full=self._log.is_full, now=now)
        self.deadline = min(repair.deadline, retention.deadline, transfers.deadline)
        self.run_at = Micros(0 if repair.is_active else min(self.deadline, now + SECOND))


def _fatal_damage(log: GroupLog) -> str | None:
    """Return why a replica with this log must start in quarantine, or None."""
    if not log.contradictions:
        return None
    return f"damaged beyond repair: {'; '.join(log.contradictions)}"


class Group:
    """One replica. The host creates it, delivers its messages and runs its iterations."""

    _quiet_peers: Mapping[ReplicaId, str]
    _beats_at: Mapping[str, Micros]
    """Both are set by `begin_quiet`, and read only while the core is quiet."""

    def __init__(
        self,
        *,
        group: GroupId,
        replica: ReplicaId,
        nodes: Mapping[ReplicaId, str],
        log: GroupLog,
        machine: Machine[Effect],
        environment: Environment,
        loop: AbstractEventLoop,
        send: Callable[["Group", Sequence[Message]], None],
        send_repair: Callable[[str, GroupId, RepairMessage], None],
        schedule: Callable[["Group"], None],
        observer: Observer[Effect],
        budget: CatchUpBudget,
        delays: DelayMonitor,
        background: BackgroundAllowance,
        copy_turn: CopyTurn,
        node_level: Callable[[], int],
        may_vote: bool = True,
        tuning: Tuning = DEFAULT_TUNING,
        hooks: GroupHooks | None = None,
    ) -> None:
        self.group = group
        self.replica = replica
        self.nodes = dict(nodes)
        self.log = log
        self.machine: Machine[object] = machine
        self.quarantined: str | None = _fatal_damage(log)
        self.leading = False
        self.is_scheduled = False
        self._clock = environment.clock
        self._draw = environment.entropy.below
        self._loop = loop
        self._send = send
        self._schedule = schedule
        self._observer: Observer[Any] = observer  # The signature matches it with `machine`.
        self._hooks = hooks
        self.delays = delays
        self.background = background
        self._proposals = Proposals()
        self.predictor = Predictor(group, machine)
        self.held = HeldProposals()
        self._after: deque[tuple[WriteSeq, tuple[Message, ...]]] = deque()
        self.persisted = log.state.last_write
        """Every write up to this one is synced."""
        self._admission: Admission | None = None
        self._ticks = Ticks(self, self._propose_internal)
        self._lead = LeadRecorder(self, self._propose_internal)
        self._reads = Reads()
        self._effects: list[object] = []
        self._reported_lost_state = not may_vote
        self._reported_leader = NOBODY
        self._transferee: str | None = None
        self.leadership_transfer = LeadershipTransfer(
            self, transfer=self.transfer, on_disk_full=lambda: observer.disk_full(self)
        )
        self.log_time_alarm = LogTimeAlarm(group)
        self.stopped = False
        self._budget = budget
        self._start_snapshots(loop, tuning)
        self._watch_log()
        self.repair = RepairCoordinator(
            self,
            environment,
            send_repair,
            budget,
            propose=self._propose_internal,
            restore=self.restore,
            replace_core=self._replace_core,
            snapshot_soon=self.snapshotter.take_soon,
            finish_snapshot=self._loader.finish,
        )
        self._start_retention(tuning, copy_turn, node_level)
        self.lag = FollowerLag(delays)
        self._maintenance = Maintenance(self, self.repair, self.retention, self.transfers)
        self.raft: Raft = self._make_core(log.state, may_vote=may_vote and not log.is_amnesiac)
        self.delays_changed()
        self.deadline: Micros = self._clock.monotonic()

    def _start_snapshots(self, loop: AbstractEventLoop, tuning: Tuning) -> None:
        # A starting node must not serve older metadata than before, such as that of an unsecured cluster.
        self._replays_through = self.log.state.commit_index if self.group == METADATA_GROUP else 0
        stepper = Stepper(loop, self._clock)
        self._loader: SnapshotLoader = SnapshotLoader(self, stepper)
        self.restore()
        self.snapshotter: Snapshotter = Snapshotter(self, loop, tuning, stepper)
        self.transfers: SnapshotTransfers = SnapshotTransfers(
            self, CatchUpShare(self._budget), self._loader.finish
        )

    def _start_retention(
        self, tuning: Tuning, turn: CopyTurn, node_level: Callable[[], int]
    ) -> None:
        propose, snapshot_soon = self._propose_internal, self.snapshotter.take_soon
        self.reclaimer: SpaceReclaimer = SpaceReclaimer(
            self, self._clock, tuning, propose=propose, snapshot_soon=snapshot_soon
        )
        self.retention: Retention = Retention(
            self, self._clock, tuning, propose, self.reclaimer, turn, node_level
        )

    def _watch_log(self) -> None:
        self.sync_durations = Histogram()
        self.commit_durations = Histogram()
        self.window = CommitWindow()
        self._appended: dict[Index, Appended] = {}
        self.log.on_sync = self._on_sync
        self.log.on_persisted = self._on_persisted
        self.log.on_failure = self._on_failure

    def _make_core(self, state: HardState, *, may_vote: bool) -> Raft:
        return Raft(
            replica=self.replica,
            state=state,
            log=self.log,
            draw=self._draw,
            monotonic=self._clock.monotonic(),
            wall=self._clock.wall(),
            may_vote=may_vote,
            allowance=self.repair.allowance,
            # Every node reads its own copy of the metadata.
            defer_micros=Micros(0 if self.group == METADATA_GROUP else DEFERRAL_MICROS),
            timing=self.delays.timing,
        )

    def _replace_core(self) -> None:
        """Continue with a new core that has read the repaired log."""
        old = self.raft
        state = HardState(old.term, old.vote, old.commit_index, old.persistence.seq)
        core = self._make_core(state, may_vote=old.may_vote)
        core.applied_index = max(core.applied_index, self.applied_index)
        core.apply_next = Index(core.applied_index + 1)
        self.raft = core
        self.delays_changed()
        self._observer.applied(self)  # The repair may have loaded a snapshot.

    def restore(self) -> None:
        """Restore the state machine from the newest snapshot, if there is one."""
        self._loader.restore()
        meta = self.log.snapshot
        self.applied_index = meta.index
        self._applied_log_time = meta.log_time
        if self._hooks is not None:
            self._hooks.restored(self)

    # --- Requests and events --------------------------------------------------------------------

    @property
    def leader_node(self) -> str | None:
        """The node that leads, or is about to, as far as this replica knows."""
        return self.nodes.get(self.raft.expected_leader)

    @property
    def is_entry_pending(self) -> bool:
        """Whether an entry is about to be built, which a new proposal would share."""
        return self._proposals.is_pending

    @property
    def pending_bytes(self) -> int:
        """The bytes of the proposals that wait for an entry."""
        return self._proposals.pending_bytes

    @property
    def backlog_bytes(self) -> int:
        """The bytes of the proposals that are not applied yet, in the log or before it."""
        return self._proposals.pending_bytes + self._proposals.in_log_bytes

    def overloaded(self) -> Busy:
        """The error for a write that this leader has no room for. It names what the group waits for."""
        node = self.nodes.get(self.replica)
        is_synced_ahead = self.raft.durable_index > self.raft.commit_index
        if is_synced_ahead and not self.log.is_busy:
            cause = f"the followers of node {node} (their disks, or the links to them)"
        else:
            cause = f"the disk of node {node}"
        return Busy(
            f"the write queue of group {self.group} is full: it waits for {cause}; slow down",
            retry_after=0.02,
        )

    def redirect(self, *, applied: bool = False) -> RaftqError:
        """The error for a proposal to a replica that does not lead."""
        leader, own = self.leader_node, self.nodes.get(self.replica)
        return Redirect(None if leader == own else leader, applied=applied)

    def propose(
        self,
        header: bytes,
        body: Buffer,
        done: Done,
        *,
        reserve: bool = False,
        timeout: Micros | None = None,
        rest: Sequence[Command] = (),
        when: int = APPLIED,
    ) -> None:
        """Commit and apply a command. `done` is called exactly once.

        `reserve`: it may use the disk reserve, because it frees space or keeps the group alive.
        `timeout`: it fails at the next iteration after that many microseconds, unless it is in the log.
        `rest`: further commands for the same entry.
        `when`: the acknowledgement level (`proposals/acks.py`).
        """
        if not self.leading or self.quarantined or self.stopped:
            done(self.redirect(), None)
            return
        if self.held.owners and self.held.defers(header):
            again = partial(self.propose, reserve=reserve, timeout=timeout, rest=rest, when=when)
            self.held.add(partial(again, header, body, done))
            return
        now = self._clock.monotonic()
        give_up_at = NEVER if timeout is None else Micros(now + timeout)
        proposal = Proposal(header, body, done, give_up_at, rest, when)
        pending = self._proposals.pending_bytes
        if pending >= HOLD_BYTES and pending + proposal.size > PENDING_BYTES_MAX:
            # One large message can fill the limit, and must not get acks and small sends refused.
            is_favored = reserve or proposal.size <= SMALL_WRITE_BYTES
            if not is_favored or pending > PENDING_BYTES_MAX + MAX_ENTRY_BYTES:
                done(self.overloaded(), None)
                return
        if self.log.is_full and not reserve:
            done(StorageFull(full_text(self.nodes.get(self.replica))), None)
            return
        # A proposal that joins pending ones waits with them until the entry is due.
        needs_turn = not self._proposals.is_pending
        self._proposals.add(proposal, now)
        if needs_turn or self._is_append_due(now):
            self.wake()

    def propose_lazily(self, header: bytes, done: Done, *, within: Micros) -> None:
        """As `propose` with `reserve`, but wait up to `within` microseconds to share an entry."""
        is_leaving = self.raft.transfer_to != NOBODY or self._transferee is not None
        is_ordinary = self._proposals.is_pending or is_leaving or bool(self.held.owners)
        if not self.leading or self.stopped or is_ordinary:
            self.propose(header, b"", done, reserve=True)
            return
        until = Micros(self._clock.monotonic() + within)
        self._proposals.add_lazy(Proposal(header, b"", done), until)
        if until < self.deadline:
            self.wake()

    def hurry(self) -> None:
        """Append the lazy proposals without waiting for another."""
        if self._proposals.lazy_until != NEVER:
            self._proposals.let_lazy_through(self._clock.monotonic())
            self.wake()

    def _propose_internal(self, command: bytes, done: Done) -> None:
        self.propose(command, b"", done, reserve=True)

    def add_coalesced(self, coalesced: CoalescedProposals) -> bool:
        """Propose a coalesced set. If False, propose its members singly, so that each waits or fails."""
        is_congested = self._proposals.pending_bytes > HOLD_BYTES
        if not self.leading or self.quarantined or self.stopped or self.log.is_full or is_congested:
            return False
        self._proposals.add_coalesced(coalesced)
        self.wake()
        return True

    def set_trailer(self, trailer: Trailer) -> None:
        """Let `trailer` add a last command to each entry that this replica builds."""
        self._proposals.trailer = trailer

    def read(self, done: Done) -> None:
        """Call `done` once the applied state is at least as new as any acknowledged command."""
        if not self.leading or self.quarantined or self.stopped:
            done(self.redirect(), None)
            return
        if self._proposals.lazy_until != NEVER:
            # Otherwise counts would include messages that were acknowledged a while ago.
            self._proposals.after_lazy(lambda: self._read(done))
            self.hurry()
        else:
            self._read(done)

    def read_with_early_acks(self, done: Done) -> None:
        """As `read`, but also wait for the commands that were acknowledged before their commit."""
        index = self._proposals.early.last_index

        def confirmed(error: object, position: LogPosition | None) -> None:
            if error is None and index > self.applied_index:
                self._reads.wait_for(index, done)
            else:
                done(error, position)

        self.read(confirmed)

    def _read(self, done: Done) -> None:
        if not self.leading or self.stopped:
            done(self.redirect(), None)
            return
        try:
            self.raft.read_index(done)
        except NotLeader:
            done(self.redirect(), None)
            return
        self._reads.add(done)
        self.wake()

    def step(self, message: Message) -> None:
        """Process a Raft message from a peer."""
        if self.quarantined or self.stopped or self.repair.should_drop(message):
            return
        raft = self.raft
        was_quiet = raft.is_quiet
        self._tick_core()
        if raft.leader == NOBODY:
            self.lag.disconnected()
        raft.step(message)
        if isinstance(message, (Append, Heartbeat)) and message.term == raft.term:
            self.lag.observe(message.commit_index, applied=self.applied_index, now=raft.now)
        if self.predictor.prediction is not None:
            self._apply_predicted(self.predictor.prediction)
        if type(message) not in REPLIES or self._has_work() or was_quiet != raft.is_quiet:
            self.wake()

    def _has_work(self) -> bool:
        """Whether a response or a sync needs an iteration. Those beyond an entry's quorum do not."""
        return self._proposals.is_pending or not self.raft.is_drained

    def wake_for_maintenance(self) -> None:
        """Schedule an iteration that includes maintenance."""
        self._maintenance.run_at = Micros(0)
        self.wake()

    def wake(self) -> None:
        """Schedule an iteration."""
        if not self.is_scheduled and not self.stopped:
            self.is_scheduled = True
            self._schedule(self)

    def link_changed(self, node: str, *, is_up: bool) -> None:
        if self.quarantined or self.stopped:
            return
        self._tick_core()
        notify = self.raft.link_up if is_up else self.raft.link_lost
        for replica, name in self.nodes.items():
            if name == node and replica != self.replica:
                notify(replica)
                self.wake_for_maintenance()

    def delays_changed(self) -> None:
        """Give the core the node's current measurements."""
        current, nodes = self.delays.current, self.nodes
        silences = {each: current.silences.get(node, 0) for each, node in nodes.items()}
        linked = current.round_trips
        round_trips = {each: linked[node] for each, node in nodes.items() if node in linked}
        quorum = max(sorted(round_trips.values())[: len(nodes) // 2], default=0)
        delays = Delays(
            silences, quorum, current.sync, round_trips, current.own_pause, current.own_silence
        )
        if self.raft.set_delays(delays, self._clock.monotonic()):
            self.wake()

    def peer_delayed(self, node: str, micros: int) -> None:
        """For the last `micros`, the messages of `node` were stuck behind data that was arriving."""
        if self.quarantined or self.stopped:
            return
        self._tick_core()
        for replica, name in self.nodes.items():
            if name == node and replica != self.replica:
                self.raft.peer_delayed(replica, micros)
                self.wake()

    def transfer(self, node: str) -> None:
        """Transfer leadership to the replica on `node`, once it has caught up."""
        if self._proposals.lazy_until != NEVER:
            # A transfer blocks proposals, so the next iteration appends these and then begins it.
            self._transferee = node
            self.hurry()
            return
        for replica, name in self.nodes.items():
            if name == node and replica != self.replica:
                self._tick_core()
                if self.raft.role is Role.LEADER:
                    self.raft.transfer_leadership(replica)
                self.wake_for_maintenance()

    def stop(self) -> None:
        """Stop the replica and fail its waiting proposals and reads."""
        if not self.stopped:
            self.stopped = True
            self.raft.end_quiet()
            self._fail_waiting()
            self.log.on_failure = lambda _: None
            try:
                self.log.close()
            except OSError as error:
                # Acknowledged writes are durable, and the node's other groups must still be closed.
                _log.error("cannot close the log", group=self.group, error=str(error))

    # --- Quiet replicas (`quiet.py`) ------------------------------------------------------------

    def quiet_peers(self) -> dict[ReplicaId, str] | None:
        """The peers whose beats this replica needs in order to be quiet; None if it cannot be now."""
        is_troubled = self.stopped or self.quarantined or self.log.is_full
        peers = None if is_troubled else self.raft.quiet_peers()
        if peers is None or any(peer not in self.nodes for peer in peers):
            return None
        return {peer: self.nodes[peer] for peer in peers}

    def begin_quiet(self, peers: Mapping[ReplicaId, str], beats_at: Mapping[str, Micros]) -> None:
        """`beats_at` has the time of each node's last beat, and is kept current until `end_quiet`."""
        self._quiet_peers, self._beats_at = peers, beats_at
        self.raft.begin_quiet()
        self.wake()

    def end_quiet(self) -> None:
        if self.raft.is_quiet:
            self._report_beats()
            self.raft.end_quiet()
            self.wake()

    def keep_time(self, now: Micros, wall: Micros) -> None:
        """Tick a quiet leader without an iteration, so that requests read a current log time."""
        self._report_beats()
        self.raft.tick(now, wall)
        if not self.raft.is_quiet:
            self.wake()

    def _report_beats(self) -> None:
        for peer, node in self._quiet_peers.items():
            self.raft.heard(peer, self._beats_at[node])

    # --- The Ready loop -------------------------------------------------------------------------

    def _tick_core(self) -> None:
        if self.raft.is_quiet:
            self._report_beats()
        self.raft.tick(self._clock.monotonic(), self._clock.wall())

    def iterate(self) -> None:
        """Run one iteration. The host calls it after `wake`, or at `deadline`."""
        self.is_scheduled = False
        if self.stopped or self.quarantined:
            return
        now = self._clock.monotonic()
        is_due = now >= self.deadline
        if self.raft.is_quiet:
            self._report_beats()
        self.raft.tick(now, self._clock.wall())
        if now >= min(self.log.deadline, self.log.next_space_check):
            self.log.tick(now)
            if self.log.is_full:
                self.end_quiet()  # To notice free space, and transfer leadership, without delay.
        if now >= self._maintenance.run_at or self.raft.log.damaged:
            self._maintenance.tick(now)
            self._loader.tick()
        raft = self.raft  # Maintenance may have replaced the core.
        self._drain()
        if self.leading is not (raft.role is Role.LEADER) or raft.leader != self._reported_leader:
            self._watch_role()
        if self.leading:
            if is_due:
                self.leadership_transfer.check_disk(now)
                self._lead.check()
            if is_due or now >= self._ticks.deadline:
                self._ticks.check(now)
            self._append(now)
        if self._transferee is not None:
            transferee, self._transferee = self._transferee, None
            self.transfer(transferee)
        if self._effects:
            effects, self._effects = self._effects, []
            if self.leading:
                self._observer.effects(self, effects)
        if not raft.may_vote and not self._reported_lost_state:
            self._reported_lost_state = True
            self._observer.lost_state(self)
        if raft.diverged is not None and not self.quarantined:
            self.quarantine(raft.diverged)
        self._set_deadline(now)

    def _set_deadline(self, now: Micros) -> None:
        self._maintenance.at_latest(self.repair.allowance.deadline)
        deadline = min(self.raft.next_deadline(), self.log.deadline, self._maintenance.deadline)
        if self.leading:
            deadline = min(deadline, self._ticks.deadline, self._proposals.deadline(now))
        self.deadline = deadline

    def _is_append_due(self, now: Micros) -> bool:
        """Whether the pending proposals should stop waiting for the sync or for more proposals."""
        if not self._proposals.is_pending:
            return False
        unsynced, applied = self.log.unsynced_bytes, self.applied_index
        is_due = self._proposals.is_due(now=now, unsynced_bytes=unsynced, applied=applied)
        return is_due and not self.log.is_busy

    def _append(self, now: Micros) -> None:
        """Append the pending proposals, if an entry is due."""
        assert self._admission is not None
        raft, proposals, admission = self.raft, self._proposals, self._admission
        if now >= proposals.lazy_until:
            proposals.let_lazy_through(now)
        proposals.refuse_late(now)
        # Proposals stay pending at the end of a leadership transfer, so they can fail as not applied.
        while self._is_append_due(now) and raft.can_propose():
            index, log_time = Index(raft.last_index + 1), raft.log_time()
            batch = proposals.take(
                admission, index=index, log_time=log_time, position=self._position
            )
            if batch:
                raft.propose(batch, log_time)
                bytes_before = proposals.in_log_bytes
                proposals.proposed(LogPosition(index, raft.term, raft.log.last_chain, log_time))
                self._appended[index] = self.window.appended(
                    now, bytes_before=bytes_before, bytes_after=proposals.in_log_bytes
                )
                self._drain()
                self.log_time_alarm.entry(log_time, now=now, wall=self._lead.log_time_of(raft.wall))
                self._predict_soon(index)

    def _position(self, index: Index) -> LogPosition | None:
        """The position of an applied entry, with zeros if it is compacted; None if not applied yet."""
        if index > self.applied_index:
            return None
        log = self.log
        term, chain, log_time = log.term(index), log.chain(index), log.log_time(index)
        return LogPosition(index, term or Term(0), chain or bytes(16), log_time or Micros(0))

    def _drain(self) -> None:
        first = self.applied_index
        while (ready := self.raft.ready()) is not None:
            if self._hooks is not None:
                self._hooks.ready(self, ready)
            # First, so that followers work while this node writes.
            if ready.send_now:
                self._send(self, ready.send_now)
            if ready.write is not None:
                self.log.write(ready.write)
                if self.stopped:
                    return  # The disk failed, and `stop` has failed all waiters.
            if ready.snapshot is not None:
                self.restore()
                self.retention.extend_log_back()
                self.repair.report_damage()
                self._observer.applied(self)
            if ready.send_after:
                if ready.after_seq <= self.persisted:
                    self._send(self, ready.send_after)
                else:
                    self._after.append((ready.after_seq, ready.send_after))
            if ready.apply:
                self._apply(ready.apply)
            self._reads.serve(ready.reads, self.applied_index, self._position)
            if ready.snapshot_send or ready.snapshot_receive:
                self.transfers.serve(ready, self.raft.now)
                self._maintenance.at_latest(self.transfers.deadline)
            elif self.raft.apply_next > self.raft.commit_index:
                return  # Only applying and snapshot work span several Readys.
            elif ready.apply and self._should_yield(self.applied_index - first):
                self.wake()
                return

    def _should_yield(self, entries: int) -> bool:
        return self.applied_index >= self._replays_through and (
            entries >= _APPLY_ENTRIES or self._clock.monotonic() - self.raft.now >= _APPLY_MICROS
        )

    def _on_sync(self, micros: int) -> None:
        self.sync_durations.observe(micros)
        self.delays.record(self.delays.syncs, micros)

    def _on_persisted(self, seq: WriteSeq) -> None:
        if self.stopped:
            return
        self.persisted = seq
        while self._after and self._after[0][0] <= seq:
            self._send(self, self._after.popleft()[1])
        self._tick_core()
        self.raft.persisted(seq)
        self._proposals.early.synced(self.raft.durable_index, self.raft.term)
        if self.predictor.prediction is not None:
            self._apply_predicted(self.predictor.prediction)
        if self._has_work():
            self.wake()

    def _on_failure(self, error: OSError) -> None:
        _log.error("disk failed", group=self.group, error=str(error))
        self.stop()
        self._observer.failed(self, error)

    # --- Early responses ------------------------------------------------------------------------

    def _predict_soon(self, index: Index) -> None:
        """If the entry is the next to apply, predict it once this pass has sent what is waiting."""
        if index == self.applied_index + 1 and (found := self._proposals.candidate(index)):
            self._loop.call_soon(self._predict, found)

    def _predict(self, candidate: Candidate) -> None:
        index = candidate.position.index
        is_waiting = (
            self._proposals.candidate(index) is candidate and index > self.raft.commit_index
        )
        if is_waiting and index == self.applied_index + 1:
            self.predictor.predict(candidate)

    def _apply_predicted(self, prediction: Prediction) -> None:
        """If the core has committed the predicted entry, apply it without waiting for an iteration."""
        raft = self.raft
        if raft.apply_next == prediction.position.index and (entries := raft.take_committed()):
            try:
                self._apply(entries)
                self._reads.serve((), self.applied_index, self._position)
            except Exception as error:
                self.crashed(error)
            self.wake()

    def _answer_early(self, entry: Entry) -> Prediction | None:
        """Send the responses that were prepared for a committed entry; None if there are none."""
        prediction, self.predictor.prediction = self.predictor.prediction, None
        assert prediction is not None
        if prediction.position.chain != entry.chain or self.raft.role is not Role.LEADER:
            return None
        if self._hooks is not None:
            self._hooks.answering(self, entry, prediction.replies)
        self.predictor.answer(prediction)
        return prediction

    # --- Applying -----------------------------------------------------------------------------

    def _apply(self, entries: tuple[Entry, ...]) -> None:
        for entry in entries:
            self._apply_entry(entry)
        last = entries[-1]
        self.raft.applied(last.index)
        self.log.set_commit(last.index, last.chain)
        size = sum([entry.size for entry in entries])
        self._budget.applied(size)
        self.background.applied(size)
        if self._admission is not None:
            self._admission.applied(last.index)
        if self.leading:
            self._ticks.applied()
            self._predict_soon(Index(last.index + 1))
        self._observer.applied(self)

    def _apply_entry(self, entry: Entry) -> None:
        assert entry.index == self.applied_index + 1, "entries are applied in order, each once"
        assert is_whole(entry), "an entry with compacted bodies cannot be applied"
        replies: list[object] = []
        if entry.kind == COMMANDS:
            answered = self.predictor.prediction and self._answer_early(entry)
            meta = Meta(entry.index, entry.term, entry.log_time, 0)
            replies, effects = self.machine.apply_all(meta, commands(entry))
            if answered:
                self.predictor.check(answered, replies)
            self._effects += effects
        elif entry.kind == NOOP:
            gap = Micros(max(entry.log_time - self._applied_log_time, 0))
            self.machine.leader_changed(Meta(entry.index, entry.term, entry.log_time, 0), gap)
        self.applied_index = entry.index
        self._applied_log_time = entry.log_time
        position = LogPosition(entry.index, entry.term, entry.chain, entry.log_time)
        self._proposals.applied(entry, replies, position, self.redirect)
        if (appended := self._appended.pop(entry.index, None)) is not None:
            took = self._clock.monotonic() - appended.at
            self.window.committed(appended, took)
            self.commit_durations.observe(took)
            self.delays.record(self.delays.commits, took)
        self.snapshotter.applied(entry, len(replies))
        if self._hooks is not None:
            self._hooks.applied(self, entry, replies)

    # --- Roles --------------------------------------------------------------------------------

    def _watch_role(self) -> None:
        can_propose = self.raft.can_propose()
        if can_propose and not self.leading:
            self.leading = True
            self._admission = self.machine.admission()
            self._ticks.begin()
            self._lead.check()
            self.log_time_alarm.leadership_begins()
            _log.info("leading", group=self.group, term=self.raft.term)
            self._observer.led(self)
        elif not can_propose and self.leading and self.raft.role is not Role.LEADER:
            self.leading = False
            self._admission = None
            _log.info("lost leadership", group=self.group, term=self.raft.term)
            self._fail_waiting()
            self._observer.deposed(self)
        if self.raft.leader != self._reported_leader:
            self._reported_leader = self.raft.leader
            if self._reported_leader not in {NOBODY, self.replica}:
                self._observer.follows(self)

    def _fail_waiting(self) -> None:
        """Fail all waiting proposals and reads. Those already in the log may still commit."""
        self._appended.clear()
        self.predictor.prediction = None
        self._reads.fail(self.redirect)
        self._proposals.fail(unknown=self.redirect(applied=True), not_applied=self.redirect())
        self.held.resume()

    def crashed(self, error: Exception) -> None:
        """A bug left this replica in an unknown state. The node's other groups keep running."""
        self.quarantine(f"internal error: {error!r}")
        self._loop.call_exception_handler(
            {"message": "a Ready loop iteration failed", "exception": error}
        )

    def quarantine(self, reason: str) -> None:
        """Stop taking part in the group, keep all data, and report the reason."""
        _log.error("replica quarantined", group=self.group, replica=self.replica, reason=reason)
        self.quarantined = reason
        self.raft.end_quiet()
        was_leading, self.leading = self.leading, False
        self._admission = None
        self._fail_waiting()
        if was_leading:
            self._observer.deposed(self)
