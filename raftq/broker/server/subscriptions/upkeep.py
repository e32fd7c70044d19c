"""Looks after subscriptions on a group's leader: records their use, and starts their expiry and recovery.

Each partition has its own copy of a subscription. While the subscription is being created or deleted,
its copies are pending: each has a marker, a hidden cursor that holds the change's fencing token. The
changes themselves, expiry included, are run for the whole queue by `coordinator.py`.

A subscription with `expires_after` is deleted once no group has seen it used for that long. To renew
it is to record a use in the group's log.

Rules:

1. Use is recorded about once in each renewal interval. A receive that finds an older record waits
   for a new one. So any leader knows that the last use was at most one interval after the record.
   A queue's subscriptions are renewed together, some of them early, so that they share a log entry.
2. Expiry may be late, but never early. The leader that served the last use knows its exact time. After
   an election or a move, the new one assumes the latest time that rule 1 allows.
3. No receive is served at a pending copy, because the change may end in its deletion.
4. A change whose coordinator has failed would block receives for ever. So a leader that sees a copy stay
   pending has the change recovered, whether or not anyone receives.
5. A stored copy may still have a timer in the state machine, which would expire it alone. It is renewed at once.
6. Expiry waits until the dead letters are forwarded, because it would destroy them. Those that died after the
   subscription's time ran out do not count, or a steady flow of expiring messages would keep it for ever.
"""

from collections.abc import Callable, Coroutine, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, Literal, NamedTuple

from raftq.base.ids import GroupId, Micros, QueueId
from raftq.base.limits import SECOND
from raftq.base.queue_options import SubscriptionSpec
from raftq.base.wire import operations as ops
from raftq.base.wire.errors import WIRE_ERRORS, WireError
from raftq.broker.queue.administration.operations import may_be_bare
from raftq.broker.queue.commands.core import encode_renew_subscription
from raftq.broker.queue.config import DEFAULT_SUBSCRIPTION
from raftq.broker.queue.machine import QueueMachine
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.state.sweeps import JOIN
from raftq.broker.server.context import NodeContext, machine_of
from raftq.broker.server.routing.calls import NodeCalls
from raftq.broker.server.routing.eager import EagerSignal
from raftq.broker.server.subscriptions.coordinator import change_subscription
from raftq.broker.server.subscriptions.pending import orphaned_markers, token_of
from raftq.broker.server.subscriptions.queue_use import Done, QueueUse
from raftq.broker.server.subscriptions.use import (
    GRACE_US_MIN,
    LOOKS_PER_INTERVAL,
    is_occupied,
    record_lifetime,
    renewal_interval,
    time_left_at_election,
)
from raftq.errors import RETRY_SOON_SECONDS, Busy, ConnectionFailed, NoQuorum, RaftqError
from raftq.log.host import Group

_RECOVERY_US: Final = 2 * SECOND
"""A change counts as interrupted once a queue has had pending copies for this long."""
_SCANNED_PER_TICK: Final = 500
"""A new leader looks at this many queues in each tick, so that thousands do not stall the node."""

Work = ops.SubscriptionGoal | Literal["renew", "ask", "tidy", "keep"]
"""A change with this goal, a record of use, the first such record for a log's "default" (`unasked.py`),
the removal of markers that have no copy, or a record of the whole queue's use (`queue_use.py`)."""


@dataclass(slots=True)
class _SubscriptionUse:
    """A subscription's record of use, and what follows from it.

    The times that end in `_at` are monotonic, so that a jump of the clock expires nothing.
    """

    recorded: int = 0
    """The time in the latest record, on the group's replicated clock."""
    partitions: tuple[tuple[int, int], ...] = ()
    """Each partition that has a copy here: its number, and its `arrival`, which rises when it moves here."""
    expires_us: int = 0
    renew_at: int = 0
    """From then on, a use needs a new record."""
    idle_at: int = 0
    """From then on, this group agrees to an expiry."""
    may_be_in_use: bool = False
    """Whether it was in use at the last look, or a receive has come since. The next look then raises `idle_at`."""
    has_skipped_looks: bool = False
    """Whether the latest look left out the partitions, so that a new record may have been there for some time."""
    retry_at: int = 0
    """When to ask the other groups again whether it may expire."""

    @property
    def interval(self) -> int:
        return renewal_interval(self.expires_us)

    def needs_record(self, now: int, *, is_renewing: bool) -> bool:
        """Whether a use must be recorded, or had better be because others of its queue are (`is_renewing`)."""
        return now >= self.renew_at - (self.interval // 2 if is_renewing else 0)

    def keep_until(self, time: int) -> None:
        self.idle_at = max(self.idle_at, time)


@dataclass(slots=True)
class _WatchedQueue:
    """A queue that has a pending copy here, or one that expires. Times are monotonic."""

    visit_at: int = 0
    recover_at: int = 0
    """It is 0 while the queue has no marker."""
    uses: dict[str, _SubscriptionUse] = field(default_factory=dict)


@dataclass(slots=True)
class _LeaderState:
    """What this node knows as a group's leader. It is dropped when that ends, because it misses later uses."""

    since: int
    queues: dict[QueueId, _WatchedQueue] = field(default_factory=dict)
    unseen: list[QueueId] = field(default_factory=list)
    """The queues that have not been looked at since the election."""


class _UpkeepJob(NamedTuple):
    work: Work
    group: Group
    queue: QueueId
    subscription: str


class SubscriptionUpkeep:
    """Looks after the subscriptions in the groups that this node leads.

    `waiters` returns the receives that wait on a subscription in a group, or None.
    """

    def __init__(
        self,
        context: NodeContext,
        calls: NodeCalls,
        waiters: Callable[[GroupId, QueueId, str], object],
        queue_use: QueueUse,
    ) -> None:
        self._context = context
        self._calls = calls
        self._waiters = waiters
        self._queue_use = queue_use
        self._leaderships: dict[Group, _LeaderState] = {}
        self._running: dict[_UpkeepJob, list[Done]] = {}
        """The jobs under way, each with the callbacks of all who wait for it. So many receives share one job."""
        context.events.tick.listen(self._tick)
        context.events.deposed.listen(lambda group: self._leaderships.pop(group, None))

    # --- Receivers ----------------------------------------------------------------------------

    def needs(self, group: Group, queue: QueueId, name: str) -> Work | None:
        """Note a receive as a use of the subscription, and return what must be done before it is served here.

        A missing copy comes first, since a creation also finishes any interrupted change. A pending copy
        comes before a renewal, since it may be deleted. This runs for every receive.
        """
        work: Work | None = None
        partitions = machine_of(group).partitions_of(queue)
        must_keep = partitions and partitions[0].config.expires_after_us and self._queue_use.note(group, queue)
        for partition in partitions:
            subscription = partition.subscriptions.get(name)
            # A new copy may still be getting its backlog. In a seek, receives wait as for any message. If they
            # were refused, their retries would hold up the other consumers that share their session.
            if subscription is None or (subscription.sweeps and subscription.is_running(JOIN)):
                return "create"
            # Most partitions have no cursors, so no marker either, and testing that saves a call.
            if partition.cursors and token_of(partition, name):
                work = "recover"  # Rule 3.
            elif subscription.expires_us and work is None:
                work = "renew"
            elif not subscription.used and work is None and name == DEFAULT_SUBSCRIPTION and partition.bounds.is_log:
                work = "ask"
        if work == "renew":
            is_record_due = self._note_poll(group, queue, name)
            if not is_record_due:
                work = None
        return "keep" if must_keep and work is None else work

    def _note_poll(self, group: Group, queue: QueueId, name: str) -> bool:
        """Note a receive, and return whether the log needs a new record of use (rule 1)."""
        use = self._use(group, queue, name)  # This also makes the queue a watched one.
        use.may_be_in_use = True
        self._leaderships[group].queues[queue].visit_at = 0
        return self._context.now() >= use.renew_at

    def start(self, work: Work, group: Group, queue: QueueId, name: str, done: Done | None = None) -> None:
        """Do the work, unless it is under way, and then call `done` with its error or None."""
        job = _UpkeepJob(work, group, queue, name)

        async def run() -> None:
            problem: RaftqError | None = None
            try:
                await self._do(work, group, queue, name)
            except WIRE_ERRORS as error:
                problem = _for_receiver(error)
            for callback in self._running.pop(job):
                callback(problem)

        if job not in self._running:
            self._running[job] = []
            self._calls.spawn(run())
        if done is not None:
            self._running[job].append(done)

    async def prepare(self, group: Group, queue: QueueId, name: str) -> None:
        """Wait until a receiver may be served. Raises: RaftqError."""
        await self._queue_use.prepare(group, queue)
        work = self.needs(group, queue, name)
        if work is None:
            return
        if work == "create":
            work = "complete"  # That adds missing copies, but never brings a subscription back.
        outcome = EagerSignal[RaftqError | None](loop=self._context.loop)
        self.start(work, group, queue, name, outcome.set)
        error = await outcome
        if error is not None:
            raise error
        # Another change may have begun during the wait (rule 3).
        if any(token_of(partition, name) for partition in _with_copy(group, queue, name)):
            raise Busy(f"subscription {name!r} of queue {queue} is being created or deleted")

    async def renew(self, group: Group, queue: QueueId, name: str) -> None:
        """Record a use, if that is due. Raises: RaftqError."""
        if not group.leading:
            raise group.redirect()
        if self.needs(group, queue, name) in {"renew", "keep"}:  # `prepare` would do other work too.
            await self.prepare(group, queue, name)

    def _do(self, work: Work, group: Group, queue: QueueId, name: str) -> Coroutine[Any, Any, Any]:
        if work == "keep":
            return self._queue_use.prepare(group, queue)
        if work == "tidy":
            partitions = machine_of(group).partitions_of(queue)
            numbers: list[int] = [partition.number for partition in partitions]
            request = ops.DROP_MARKERS(group=group.group, queue=queue, partitions=numbers)
            return self._calls.gather([request])
        if work in ("renew", "ask"):
            header = encode_renew_subscription(queue, name)
            return self._calls.gather([ops.GROUP_PROPOSE(group=group.group, header=header)])
        spec = SubscriptionSpec(name)
        return change_subscription(self._context, self._calls, queue, work, spec, is_implicit=True)

    # --- Expiry and recovery ------------------------------------------------------------------

    def is_idle(self, group: Group, queue: QueueId, name: str) -> bool:
        """Whether the subscription may expire, as far as this group knows."""
        for partition in _with_copy(group, queue, name):
            if not partition.subscriptions[name].expires_us or _has_old_timer(partition, name):
                return False
        use = self._use(group, queue, name)
        is_due = self._context.now() >= use.idle_at and not use.may_be_in_use
        if not is_due or self._is_used(group, queue, name):
            return False
        ran_out_at = use.recorded + record_lifetime(use.expires_us)
        return not any(_must_forward(partition, name, ran_out_at) for partition in _with_copy(group, queue, name))

    def _is_used(self, group: Group, queue: QueueId, name: str) -> bool:
        """Return whether the subscription is in use right now, even if no new receive has come."""
        if self._waiters(group.group, queue, name):
            return True
        if _UpkeepJob("renew", group, queue, name) in self._running:
            return True  # A receive may be waiting for that record.
        return any(is_occupied(partition.subscriptions[name]) for partition in _with_copy(group, queue, name))

    def _use(self, group: Group, queue: QueueId, name: str) -> _SubscriptionUse:
        """Return what is known of a subscription's use, brought up to date with the applied state."""
        now = self._context.now()
        leadership = self._leadership(group)
        watched = leadership.queues.setdefault(queue, _WatchedQueue())
        use = watched.uses.setdefault(name, _SubscriptionUse())
        copies = _with_copy(group, queue, name)
        recorded = max(partition.subscriptions[name].used for partition in copies)
        expires_us = max(partition.subscriptions[name].expires_us for partition in copies)
        partitions = tuple((partition.number, partition.arrival) for partition in copies)
        if expires_us != use.expires_us:
            # It is new to this leader, or was created anew, so the former times do not apply.
            use.expires_us = expires_us
            use.idle_at = 0
            use.partitions = ()  # This makes the next branch estimate them afresh.
        if partitions != use.partitions:
            # Another leader may have served the last use, up to an interval after the record (rule 2).
            record_age = group.raft.log_time() - recorded
            use.keep_until(now + time_left_at_election(expires_us, record_age))
            use.keep_until(leadership.since + GRACE_US_MIN)
            use.renew_at = now - record_age + use.interval
        elif recorded != use.recorded:
            # Times count from when this leader sees a new record, so that a slow commit uses none of them.
            use.keep_until(now + expires_us)
            use.renew_at = now + use.interval
            if use.has_skipped_looks:
                use.renew_at -= max(group.raft.log_time() - recorded, 0)
        use.has_skipped_looks = False
        use.recorded = recorded
        use.partitions = partitions
        return use

    def _leadership(self, group: Group) -> _LeaderState:
        if group not in self._leaderships:
            self._leaderships[group] = _LeaderState(since=self._context.now(), unseen=list(machine_of(group).queues()))
        return self._leaderships[group]

    def _tick(self, now: Micros) -> None:
        for group in self._context.host.groups.values():
            if not isinstance(group.machine, QueueMachine):
                continue
            # Followers take the changes too, so that they do not accumulate.
            changed = group.machine.take_changed("subscriptions")
            if not group.leading:
                # A request that has outlasted the leadership may have made an entry again.
                self._leaderships.pop(group, None)
                continue
            leadership = self._leadership(group)
            if changed is None:  # The state machine cannot tell, so any queue may have changed.
                changed = []
                leadership.unseen = list(group.machine.queues())
            due = [queue for queue, watched in leadership.queues.items() if watched.visit_at <= now]
            unseen = leadership.unseen[-_SCANNED_PER_TICK:]
            del leadership.unseen[-_SCANNED_PER_TICK:]
            unknown = {*changed, *unseen}
            for queue in dict.fromkeys([*changed, *due, *unseen]):
                self._visit(group, leadership, queue, now, has_changed=queue in unknown)

    def _visit(self, group: Group, leadership: _LeaderState, queue: QueueId, now: int, *, has_changed: bool) -> None:
        """Start whatever is due for a queue's subscriptions, and set the time of the next visit."""
        partitions = machine_of(group).partitions_of(queue)
        unfinished = _unfinished_changes(partitions)
        # Without a change, the uses name all that expire.
        expiring = _expiring(partitions) if has_changed else dict.fromkeys(leadership.queues[queue].uses)
        if not (expiring or unfinished):
            leadership.queues.pop(queue, None)
            return
        watched = leadership.queues.setdefault(queue, _WatchedQueue())
        watched.uses = {name: use for name, use in watched.uses.items() if name in expiring}
        is_renewing = any(use.may_be_in_use and now >= use.renew_at for use in watched.uses.values())
        visit_times = [
            self._note_waiting(group, queue, name, now, is_renewing=is_renewing)
            or self._renew_or_expire(group, queue, name, now, is_renewing=is_renewing)
            for name in expiring
        ]
        if unfinished:
            self._recover_if_due(group, queue, watched, unfinished, now)
            visit_times.append(watched.recover_at)
        else:
            watched.recover_at = 0
        watched.visit_at = min(visit_times)

    def _recover_if_due(
        self, group: Group, queue: QueueId, watched: _WatchedQueue, unfinished: dict[str, Work], now: int
    ) -> None:
        """Start the recovery of a queue's changes once its copies have stayed pending for too long (rule 4)."""
        if now < watched.recover_at:
            return
        # At first sight the change is probably still running, and a recovery would only get in its way.
        is_first_sight = watched.recover_at == 0
        if not is_first_sight:
            for name, work in unfinished.items():
                self.start(work, group, queue, name)
        watched.recover_at = now + _RECOVERY_US

    def _note_waiting(self, group: Group, queue: QueueId, name: str, now: int, *, is_renewing: bool) -> int | None:
        """If a receive waits and no record is due, return when to look again. This visits no partition."""
        use = self._leaderships[group].queues[queue].uses.get(name)
        if use is None or not use.may_be_in_use or use.needs_record(now, is_renewing=is_renewing):
            return None
        if not self._waiters(group.group, queue, name):
            return None
        use.has_skipped_looks = True
        use.keep_until(now + use.expires_us)
        return min(now + use.interval // LOOKS_PER_INTERVAL, use.renew_at)

    def _renew_or_expire(self, group: Group, queue: QueueId, name: str, now: int, *, is_renewing: bool) -> int:
        """Renew or expire the subscription if that is due. Return when to look again."""
        copies = _with_copy(group, queue, name)
        use = self._use(group, queue, name)
        has_old_timer = any(_has_old_timer(partition, name) for partition in copies)
        is_in_use = self._is_used(group, queue, name)
        if is_in_use or use.may_be_in_use:
            # A use that has ended since the last look may have lasted until just now.
            use.keep_until(now + use.expires_us)
        use.may_be_in_use = is_in_use
        if has_old_timer or (is_in_use and use.needs_record(now, is_renewing=is_renewing)):
            self.start("renew", group, queue, name)
            return now
        if is_in_use:
            return min(now + use.interval // LOOKS_PER_INTERVAL, use.renew_at)
        if now >= max(use.idle_at, use.retry_at):
            use.retry_at = now + max(use.interval, SECOND)
            # Only a log may lose its last subscription. Any other queue's messages would be nobody's.
            level = machine_of(group).level
            if all(len(each.subscriptions) > 1 or may_be_bare(level, each.config) for each in copies):
                self.start("expire", group, queue, name)
        return max(use.idle_at, use.retry_at)


def _expiring(partitions: Sequence[Partition]) -> dict[str, None]:
    return {name: None for each in partitions for name, copy in each.subscriptions.items() if copy.expires_us}


def _unfinished_changes(partitions: Sequence[Partition]) -> dict[str, Work]:
    """Return the work that pending copies need, by subscription."""
    unfinished: dict[str, Work] = {}
    for partition in partitions:
        if not partition.cursors:
            continue
        for name in partition.subscriptions:
            if token_of(partition, name):
                unfinished[name] = "recover"
        if orphaned_markers(partition):
            # A marker without a copy uses up one of the partition's cursors. Its name is a hash,
            # so its subscription is unknown, and the job runs under the empty name.
            unfinished[""] = "tidy"
    return unfinished


def _has_old_timer(partition: Partition, name: str) -> bool:
    """Return whether a copy still has the state machine's timer, from a lower feature level (rule 5).

    `check_at` is that timer's log time, or 0. Such a copy's record of use was not kept by rule 1, so it
    proves no idleness. A renewal clears the timer.
    """
    return bool(partition.subscriptions[name].check_at)


def _must_forward(partition: Partition, name: str, died_by: int) -> bool:
    """Return whether a copy has dead letters from up to that log time for the `dead_letter_queue` (rule 6)."""
    if not partition.config.dead_letter_queue:
        return False
    return any(span.died_at <= died_by for span in partition.subscriptions[name].dead)


def _for_receiver(error: WireError) -> RaftqError:
    """Turn the error of a job into one for the receives that waited for it.

    Another group's trouble must not read as that of the receiver's own. Nothing was delivered, so a
    retry is safe.
    """
    if not isinstance(error, RaftqError):
        return Busy("the group has a new leader; retry", retry_after=RETRY_SOON_SECONDS)
    if isinstance(error, (Busy, NoQuorum, ConnectionFailed)):
        return Busy(str(error), retry_after=RETRY_SOON_SECONDS, reason=error.reason)
    return error.with_traceback(None)  # The traceback would keep the job's frames in memory.


def _with_copy(group: Group, queue: QueueId, name: str) -> list[Partition]:
    """Return the queue's partitions in this group that have a copy of the subscription."""
    partitions = machine_of(group).partitions_of(queue)
    return [partition for partition in partitions if name in partition.subscriptions]
