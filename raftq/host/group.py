"""One replica on this node: core, log and machine, joined by the ready loop.

The order inside a turn is what the promises rest on:

    admit -> propose -> send -> write (and ask for the sync) -> apply -> answer

and, on a completed sync: release what waited for it -> commit -> apply -> answer -> next turn.

This file knows nothing of sockets and queues: messages leave through `send`, replies through the
proposer's callback.
"""

from asyncio import AbstractEventLoop
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from typing import Protocol

from raftq.env import Environment
from raftq.errors import Busy, RaftqError, StorageFull
from raftq.host.alarms import DiskAlarm, LogTimeAlarm, full_text
from raftq.host.catch_up import CatchUpBudget, CatchUpShare
from raftq.host.lag import FollowerLag
from raftq.host.leader.lead import LeadRecorder
from raftq.host.leader.ticks import Ticks
from raftq.host.leader.transfer import LeadershipTransfer
from raftq.host.proposals.acks import APPLIED, Done, LogPosition
from raftq.host.proposals.coalesced import CoalescedProposals
from raftq.host.proposals.pending import Proposal, Proposals, Redirect
from raftq.host.proposals.reads import Reads
from raftq.host.repair.coordinator import RepairCoordinator
from raftq.host.snapshots.reclaim import SpaceReclaimer
from raftq.host.snapshots.retention import Retention
from raftq.host.snapshots.snapshotter import Snapshotter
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
from raftq.limits import HOLD_BYTES, PENDING_BYTES_MAX, REST_MICROS, SECOND
from raftq.machine import Admission, Buffer, Machine, Meta
from raftq.observability.histogram import Histogram
from raftq.observability.logs import logger
from raftq.raft import Entry, HardState, Message, NotLeader, Raft, Ready, Role
from raftq.raft.entry import COMMANDS, NOOP, Command, commands, is_whole
from raftq.raft.messages import ANSWERS, Append, Heartbeat
from raftq.storage.group_log import GroupLog
from raftq.wire.repair_messages import RepairMessage

_log = logger("raftq.host")

_APPLY_MICROS = 20_000
_APPLY_ENTRIES = 64
"""After either, a turn leaves the remaining entries to the next, so that heartbeats get through."""

_SMALL_ENTRY_BYTES = 16 * 1024


class Observer(Protocol):
    """Who wants to know what happens in a group (the server)."""

    def led(self, group: "Group") -> None:
        """This replica leads and may propose."""
        ...

    def deposed(self, group: "Group") -> None: ...

    def follows(self, group: "Group") -> None:
        """This replica has found a leader in another one."""
        ...

    def disk_full(self, group: "Group") -> None:
        """This replica leads and has no room for messages; said again while that lasts."""
        ...

    def effects(self, group: "Group", effects: list[object]) -> None:
        """What applied commands ask the leader to do."""
        ...

    def applied(self, group: "Group") -> None:
        """Something was applied here, leader or not."""
        ...

    def forgot(self, group: "Group") -> None:
        """This replica lost what it had promised: it must never vote again, nor after a restart."""
        ...

    def failed(self, group: "Group", error: BaseException) -> None:
        """The log failed: the node must stop."""
        ...


class GroupHooks(Protocol):
    """Test hooks for the simulator's checkers. They change nothing, and raise on a violation."""

    def restored(self, group: "Group") -> None:
        """The machine begins anew, empty or from a snapshot, as of `group.applied_index`."""
        ...

    def ready(self, group: "Group", ready: Ready) -> None:
        """The core decided something; nothing of it has been carried out yet."""
        ...

    def applied(self, group: "Group", entry: Entry, replies: Sequence[object]) -> None:
        """The machine has applied `entry`, and nothing after it; a reply for each of its commands."""
        ...


class Maintenance:
    """Schedules a replica's work besides consensus: repair, log truncation and snapshot transfers.

    Most turns skip it. It runs at its own deadlines, after `Group.want_turn`, in every turn during
    a repair, and at least once a second.
    """

    __slots__ = (
        "_disk_alarm",
        "_log",
        "_repair",
        "_retention",
        "_transfers",
        "deadline",
        "look_at",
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
        self.look_at = Micros(0)
        """The first turn from then on does them."""
        self.deadline = Micros(0)
        """When there must be a turn for them."""

    def at_latest(self, moment: Micros) -> None:
        """One of them has to wait, and not for longer than that."""
        self.deadline = min(self.deadline, moment)
        self.look_at = min(self.look_at, moment)

    def tick(self, now: Micros) -> None:
        """Before the core is asked for anything."""
        repair, retention, transfers = self._repair, self._retention, self._transfers
        repair.tick(now)
        retention.tick(now)
        transfers.tick(now)
        self._disk_alarm.look(is_full=self._log.is_full, now=now)
        self.deadline = min(repair.deadline, retention.deadline, transfers.deadline)
        self.look_at = Micros(0 if repair.is_at_work else min(self.deadline, now + SECOND))


class Group:
    """One replica. Created by the host, which gives it messages, time and a way to send."""

    def __init__(
        self,
        *,
        group: GroupId,
        replica: ReplicaId,
        nodes: Mapping[ReplicaId, str],
        log: GroupLog,
        machine: Machine,
        environment: Environment,
        loop: AbstractEventLoop,
        send: Callable[["Group", Sequence[Message]], None],
        send_repair: Callable[[str, GroupId, RepairMessage], None],
        schedule: Callable[["Group"], None],
        observer: Observer,
        budget: CatchUpBudget,
        may_vote: bool = True,
        tuning: Tuning = DEFAULT_TUNING,
        hooks: GroupHooks | None = None,
    ) -> None:
        self.group = group
        self.replica = replica
        self.nodes = dict(nodes)
        self.log = log
        self.machine = machine
        self.quarantined: str | None = None
        self.leading = False
        self.turn_wanted = False
        self._clock = environment.clock
        self._draw = environment.entropy.below
        self._send = send
        self._schedule = schedule
        self._observer = observer
        self._hooks = hooks
        self._timing = tuning.timing
        self._proposals = Proposals()
        self._after: deque[tuple[WriteSeq, tuple[Message, ...]]] = deque()
        self.persisted = log.state.last_write
        """Every write up to this one is synced."""
        self._admission: Admission | None = None
        self._ticks = Ticks(self, self._propose_internal)
        self._lead = LeadRecorder(self, self._propose_internal)
        self._reads = Reads()
        self._effects: list[object] = []
        self._amnesia_noted = not may_vote
        self._leader_told = NOBODY
        self.leadership_transfer = LeadershipTransfer(
            self, transfer=self.transfer, on_disk_full=lambda: observer.disk_full(self)
        )
        self.log_time_alarm = LogTimeAlarm(group)
        self.stopped = False
        if log.contradictions:
            self.quarantined = f"damaged beyond repair: {'; '.join(log.contradictions)}"
        self.restore()
        self.snapshotter = Snapshotter(self, loop, tuning)
        self._budget = budget
        self.transfers = SnapshotTransfers(self, CatchUpShare(budget))
        self._watch_log()
        self.repair = RepairCoordinator(
            self,
            environment,
            send_repair,
            budget,
            restore=self.restore,
            replace_core=self._replace_core,
            snapshot_soon=self.snapshotter.take_soon,
        )
        propose, snapshot_soon = self._propose_internal, self.snapshotter.take_soon
        self.reclaimer = SpaceReclaimer(
            self, self._clock, tuning, propose=propose, snapshot_soon=snapshot_soon
        )
        self.retention = Retention(self, self._clock, tuning, propose, self.reclaimer)
        self.lag = FollowerLag()
        self._maintenance = Maintenance(self, self.repair, self.retention, self.transfers)
        self.raft: Raft = self._make_core(log.state, may_vote=may_vote and not log.is_amnesiac)
        self.deadline: Micros = self._clock.monotonic()

    def _watch_log(self) -> None:
        self.small_entry_at = -NEVER
        """When a small entry was last applied: a sign of clients that wait for each response."""
        self.sync_durations = Histogram()
        self.commit_durations = Histogram()
        self._proposed_at: dict[Index, Micros] = {}
        self.log.on_sync = self.sync_durations.observe
        self.log.on_persisted = self._on_persisted
        self.log.on_failure = self._on_failure

    def _make_core(self, state: HardState, *, may_vote: bool) -> Raft:
        """A core that begins from the log as it is."""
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
            rest=Micros(0 if self.group == METADATA_GROUP else REST_MICROS),
            timing=self._timing,
        )

    def _replace_core(self) -> None:
        """Continue with a new core that has read the repaired log."""
        old = self.raft
        state = HardState(old.term, old.vote, old.commit_index, old.persistence.seq)
        core = self._make_core(state, may_vote=old.may_vote)
        core.applied_index = max(core.applied_index, self.applied_index)
        core.apply_next = Index(core.applied_index + 1)
        self.raft = core
        self._observer.applied(self)  # The repair may have loaded a snapshot.

    def restore(self) -> None:
        """The machine begins anew from the newest snapshot, or empty where there is none."""
        meta = self.log.snapshot
        stored = None if self.log.needs_snapshot else self.log.read_snapshot()
        if stored is not None:
            assert stored[0].index == meta.index
            self.machine.restore(stored[1])
        self.applied_index = meta.index
        self.applied_term = meta.term
        self._applied_log_time = meta.log_time
        if self._hooks is not None:
            self._hooks.restored(self)

    # --- What others ask for ------------------------------------------------------------------

    @property
    def leader_node(self) -> str | None:
        """The node that leads, or is about to, as far as this replica knows."""
        return self.nodes.get(self.raft.expected_leader)

    def redirect(self, *, applied: bool = False) -> RaftqError:
        """What a proposer is told by a replica that does not lead."""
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
        """Have a command committed and applied; `done` hears exactly once.

        `reserve`: it may use the disk's reserve, because it frees space or keeps the group alive.
        `timeout`: it is refused if it has not entered the log by then; a little later, at a turn.
        `rest` enters the log together with it; `when` lets `done` hear earlier (`proposals/acks.py`).
        """
        if not self.leading or self.quarantined or self.stopped:
            done(self.redirect(), None)
            return
        now = self._clock.monotonic()
        give_up_at = NEVER if timeout is None else Micros(now + timeout)
        proposal = Proposal(header, body, done, give_up_at, rest, when)
        pending = self._proposals.pending_bytes
        if pending and pending + proposal.size > PENDING_BYTES_MAX:
            done(
                Busy("too many writes are waiting for the disk; slow down", retry_after=0.02), None
            )
            return
        if self.log.is_full and not reserve:
            done(StorageFull(full_text(self.nodes.get(self.replica))), None)
            return
        # One that joins others waits with them, until it is time for all.
        needs_turn = not self._proposals.is_pending
        self._proposals.add(proposal, now)
        if needs_turn or self._is_append_due(now):
            self.wake()

    def _propose_internal(self, command: bytes, done: Done) -> None:
        self.propose(command, b"", done, reserve=True)

    def gather(self, coalesced: CoalescedProposals) -> bool:
        """Have coalesced proposals enter the log. False: its members had better come one by one, and wait or hear why not."""
        is_crowded = self._proposals.pending_bytes > HOLD_BYTES
        if not self.leading or self.quarantined or self.stopped or self.log.is_full or is_crowded:
            return False
        self._proposals.gather(coalesced)
        self.wake()
        return True

    def read(self, done: Done) -> None:
        """Call `done` once the applied state is at least as new as any acknowledged command."""
        if not self.leading or self.quarantined or self.stopped:
            done(self.redirect(), None)
            return
        try:
            self.raft.read_index(done)
        except NotLeader:
            done(self.redirect(), None)
            return
        self._reads.ask(done)
        self.wake()

    def step(self, message: Message) -> None:
        """A peer's replica said something."""
        if self.quarantined or self.stopped or self.repair.passes_over(message):
            return
        self._tell_time()
        raft = self.raft
        if raft.leader == NOBODY:
            self.lag.disconnected()
        raft.step(message)
        if isinstance(message, (Append, Heartbeat)) and message.term == raft.term:
            self.lag.observe(message.commit_index, applied=self.applied_index, now=raft.now)
        if type(message) not in ANSWERS or self._has_work():
            self.wake()

    def _has_work(self) -> bool:
        """Whether an answer or a sync calls for a turn: the last ones to each entry do not."""
        return self._proposals.is_pending or not self.raft.is_quiet

    def want_turn(self) -> None:
        """Something happened, whatever it is: the next turn looks after everything."""
        self._maintenance.look_at = Micros(0)
        self.wake()

    def wake(self) -> None:
        """Have a turn soon."""
        if not self.turn_wanted and not self.stopped:
            self.turn_wanted = True
            self._schedule(self)

    def link_changed(self, node: str, *, is_up: bool) -> None:
        if self.quarantined or self.stopped:
            return
        self._tell_time()
        tell = self.raft.link_up if is_up else self.raft.link_lost
        for replica, name in self.nodes.items():
            if name == node and replica != self.replica:
                tell(replica)
                self.want_turn()

    def transfer(self, node: str) -> None:
        """Hand leadership to the replica on `node`, once it has caught up."""
        for replica, name in self.nodes.items():
            if name == node and replica != self.replica:
                self._tell_time()
                if self.raft.role is Role.LEADER:
                    self.raft.transfer_leadership(replica)
                self.want_turn()

    def stop(self) -> None:
        """Stop taking part; proposers hear that the outcome is unknown."""
        if not self.stopped:
            self.stopped = True
            self._fail_waiting()
            self.log.on_failure = lambda _: None
            try:
                self.log.close()
            except OSError as error:
                # What was reported is safe; the other groups of the node must be closed too.
                _log.error("log not closed", group=self.group, error=str(error))

    # --- The turn -----------------------------------------------------------------------------

    def _tell_time(self) -> None:
        self.raft.tick(self._clock.monotonic(), self._clock.wall())

    def turn(self) -> None:
        """Do what there is to do; called by the host when a turn was wanted or is due."""
        self.turn_wanted = False
        if self.stopped or self.quarantined:
            return
        now = self._clock.monotonic()
        is_due = now >= self.deadline
        self.raft.tick(now, self._clock.wall())
        if now >= min(self.log.deadline, self.log.next_space_check):
            self.log.tick(now)
        if now >= self._maintenance.look_at or self.raft.log.damaged:
            self._maintenance.tick(now)
        raft = self.raft  # Which maintenance may have renewed.
        self._drain()
        if self.leading is not (raft.role is Role.LEADER) or raft.leader != self._leader_told:
            self._watch_role()
        if self.leading:
            if is_due:
                self.leadership_transfer.check_disk(now)
                self._lead.check()
            if is_due or now >= self._ticks.deadline:
                self._ticks.look(now)
            self._append(now)
        if self._effects:
            effects, self._effects = self._effects, []
            if self.leading:
                self._observer.effects(self, effects)
        if not raft.may_vote and not self._amnesia_noted:
            self._amnesia_noted = True
            self._observer.forgot(self)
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
        """Whether something is pending that had better not wait for the outstanding sync, or for more proposals."""
        if not self._proposals.is_pending:
            return False
        unsynced, applied = self.log.unsynced_bytes, self.applied_index
        is_due = self._proposals.is_due(now=now, unsynced_bytes=unsynced, applied=applied)
        return is_due and not self.log.is_busy

    def _append(self, now: Micros) -> None:
        """Make entries of what is pending, if it is time."""
        assert self._admission is not None
        raft, proposals, admission = self.raft, self._proposals, self._admission
        proposals.refuse_late(now)
        # At the end of a hand-over nothing is taken: who waits then never entered the log.
        while self._is_append_due(now) and raft.can_propose():
            index, log_time = Index(raft.last_index + 1), raft.log_time()
            batch = proposals.take(admission, index=index, log_time=log_time, place=self._place)
            if batch:
                self.log_time_alarm.entry(log_time, now=now, wall=self._lead.log_time_of(raft.wall))
                raft.propose(batch, log_time)
                self._proposed_at[index] = now
                proposals.proposed(LogPosition(index, raft.term, raft.log.last_chain, log_time))
                self._drain()

    def _place(self, index: Index) -> LogPosition | None:
        """Where an applied command stands; zeros for what the log does not hold any more."""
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
                    return  # The disk failed, and everybody who waited has heard.
            if ready.snapshot is not None:
                self.restore()
                self.retention.reach_back()
                self.repair.look()
                self._observer.applied(self)
            if ready.send_after:
                if ready.after_seq <= self.persisted:
                    self._send(self, ready.send_after)
                else:
                    self._after.append((ready.after_seq, ready.send_after))
            if ready.apply:
                self._apply(ready.apply)
            self._reads.serve(ready.reads, self.applied_index, self._place)
            if ready.snapshot_send or ready.snapshot_receive:
                self.transfers.serve(ready, self.raft.now)
                self._maintenance.at_latest(self.transfers.deadline)
            elif self.raft.apply_next > self.raft.commit_index:
                return  # Only what is applied, or belongs to a snapshot, comes in portions.
            elif ready.apply and self._should_yield(self.applied_index - first):
                self.wake()
                return

    def _should_yield(self, entries: int) -> bool:
        # A starting node relies on its metadata being complete after one turn.
        return self.group != METADATA_GROUP and (
            entries >= _APPLY_ENTRIES or self._clock.monotonic() - self.raft.now >= _APPLY_MICROS
        )

    def _on_persisted(self, seq: WriteSeq) -> None:
        if self.stopped:
            return
        self.persisted = seq
        while self._after and self._after[0][0] <= seq:
            self._send(self, self._after.popleft()[1])
        self._tell_time()
        self.raft.persisted(seq)
        self._proposals.early.synced(self.raft.durable_index, self.raft.term)
        if self._has_work():
            self.wake()

    def _on_failure(self, error: OSError) -> None:
        _log.error("disk failed", group=self.group, error=str(error))
        self.stop()
        self._observer.failed(self, error)

    # --- Applying -----------------------------------------------------------------------------

    def _apply(self, entries: tuple[Entry, ...]) -> None:
        for entry in entries:
            self._apply_entry(entry)
        last = entries[-1]
        if last.size < _SMALL_ENTRY_BYTES:
            self.small_entry_at = self.raft.now
        self.raft.applied(last.index)
        self.log.set_commit(last.index, last.chain)
        self._budget.applied(sum([entry.size for entry in entries]))
        if self._admission is not None:
            self._admission.applied(last.index)
        if self.leading:
            self._ticks.applied()
        self._observer.applied(self)

    def _apply_entry(self, entry: Entry) -> None:
        assert entry.index == self.applied_index + 1, "entries are applied in order, each once"
        assert is_whole(entry), "a digest is no body"
        replies: list[object] = []
        if entry.kind == COMMANDS:
            meta = Meta(entry.index, entry.term, entry.log_time, 0)
            replies, effects = self.machine.apply_all(meta, commands(entry))
            self._effects += effects
        elif entry.kind == NOOP:
            gap = Micros(max(entry.log_time - self._applied_log_time, 0))
            self.machine.leader_changed(Meta(entry.index, entry.term, entry.log_time, 0), gap)
        self.applied_index = entry.index
        self.applied_term = entry.term
        self._applied_log_time = entry.log_time
        place = LogPosition(entry.index, entry.term, entry.chain, entry.log_time)
        self._proposals.applied(entry, replies, place, self.redirect)
        if (proposed_at := self._proposed_at.pop(entry.index, None)) is not None:
            self.commit_durations.observe(self._clock.monotonic() - proposed_at)
        self.snapshotter.applied(entry)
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
            _log.info("deposed", group=self.group, term=self.raft.term)
            self._fail_waiting()
            self._observer.deposed(self)
        if self.raft.leader != self._leader_told:
            self._leader_told = self.raft.leader
            if self._leader_told not in {NOBODY, self.replica}:
                self._observer.follows(self)

    def _fail_waiting(self) -> None:
        """Proposers of this leadership hear now; what they proposed may still commit."""
        self._proposed_at.clear()
        self._reads.fail(self.redirect)
        self._proposals.fail(unknown=self.redirect(applied=True), not_applied=self.redirect())

    def quarantine(self, reason: str) -> None:
        """Take no part any more, keep every byte, say why."""
        _log.error("replica quarantined", group=self.group, replica=self.replica, reason=reason)
        self.quarantined = reason
        was_leading, self.leading = self.leading, False
        self._admission = None
        self._fail_waiting()
        if was_leading:
            self._observer.deposed(self)
