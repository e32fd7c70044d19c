"""Runs sweeps: purges, redrives and similar operations that pass over a subscription's messages in bounded steps.

One command for a large backlog would stall the group. Sweeps need feature level 3, and `state.operation_progress` has
their replicated progress.

Rules:
1. SWEEP starts a sweep, and ticks continue it, so it survives its caller and its leader. The caller polls
   for the result and then closes the sweep.
2. A sweep leaves alone the messages that were published or dead-lettered after its start.
3. A client's retries have the same `request`, and a new call has another. Releases up to 0.2.0 send none, so
   their retries look like new calls. Such a call takes over the total of an identical one whose caller has gone
   silent, and starts again, so that it does its own work. Only a redrive whose caller was just told to retry
   goes on where it was, since starting again and again might never end.
4. The leader's admission of publishes cannot predict what a tick adds to a queue. So with `max_messages` or
   `max_bytes`, a redrive advances only by SWEEP commands, behind which publishes are deferred. It first checks
   that everything fits.
5. A subscription's sweeps run one at a time, in the order of their starts, so that a purge takes nothing that a
   later redrive has made ready. One that advances only by commands loses its turn while its caller is away.
6. A purge waits until disconnects and expiries have requeued their messages, or those would return behind it.
"""

from array import array
from bisect import bisect_right
from collections.abc import Callable, Iterable
from itertools import chain, islice
from typing import Final

from raftq.base import levels
from raftq.base.endings import PURGED, PURGED_DEAD, QUEUE_DELETED, SETTLED_BEFORE
from raftq.base.limits import MAX_SWEEPS, SECOND
from raftq.broker.queue.administration import folding, matching, operations, seeking, trimming
from raftq.broker.queue.commands.subscription_commands import (
    CLOSE,
    COUNT_DEAD,
    HAND_OVER,
    PURGE,
    PURGE_DEAD,
    REDRIVE,
    START,
    START_ANONYMOUS,
    STARTS,
    Sweep,
)
from raftq.broker.queue.consuming import checked_sources, overflow
from raftq.broker.queue.consuming.requeueing import dead_letter
from raftq.broker.queue.effects import WAITING, Effect, Ended, Result
from raftq.broker.queue.replies import SweepStep, Swept
from raftq.broker.queue.state import operation_progress
from raftq.broker.queue.state.dead_letters import DeadSpan
from raftq.broker.queue.state.group import QueueGroupState
from raftq.broker.queue.state.operation_progress import DONE, MEASURING, RUNNING, UNDECIDED, SweepProgress
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.state.subscription import Subscription
from raftq.broker.queue.structures.deadlines import Deadline
from raftq.broker.queue.structures.ranges import union
from raftq.broker.queue.structures.spans import BOUNDS, MessageSpan
from raftq.errors import Busy, QueueFull
from raftq.log.machine import Applied, Meta

RETRY_US: Final = 30 * SECOND
SILENT_US: Final = 1 * SECOND
"""A caller that has not polled for this long has gone."""
TURN_US: Final = 10 * SECOND
"""How long a sweep that needs its caller keeps its turn without a poll. It outlasts an election."""
_FIRST_STEP_SHARE: Final = 16
"""One entry may start a sweep in every partition, so the first step is smaller by this factor."""
_RANGE_SPANS: Final = 4
"""Finding a selected range costs as much as visiting this many ranges of messages."""


class _SweepRunner:
    """Runs one step of one sweep. The caller has called `state.touch` on the partition."""

    def __init__(
        self,
        state: QueueGroupState,
        partition: Partition,
        subscription: Subscription,
        progress: SweepProgress,
        now: int,
    ) -> None:
        self._state, self._now = state, now
        self._partition, self._subscription, self._progress = partition, subscription, progress
        self._most = 0
        self._effects: list[Effect] = []
        self.redriven: list[SweepStep] = []

    def run(self, most: int) -> list[Effect]:
        progress, self._most = self._progress, most
        is_measuring = progress.stage == MEASURING  # A redrive's check that all fits (rule 4).
        actions: dict[int, Callable[[], None]] = {
            PURGE: self._purge,
            PURGE_DEAD: self._purge_dead,
            REDRIVE: self._measure if is_measuring else self._redrive,
            COUNT_DEAD: lambda: self._count(self._next_dead()),
            operation_progress.REMOVE: self._remove,  # Empties a subscription that is being deleted.
            operation_progress.DEAD_LETTER: self._dead_letter,  # Empties a queue that is being deleted.
            # Makes dead letters ready that an SQS queue cannot forward.
            operation_progress.RETURN: self._return,
            operation_progress.RAISE_FLOOR: self._discard_below_floor,  # Applies a log's retention.
            operation_progress.JOIN: self._join,
            operation_progress.SEEK: self._seek,
            operation_progress.EVICT: self._evict,  # Drops old messages of a full queue (`overflow`).
        }
        actions[progress.action]()
        self._partition.trim()
        if progress.cursor >= progress.stop and progress.stage != DONE:
            if is_measuring:
                progress.stage, progress.cursor = RUNNING, 0
                return self.run(most)
            progress.stage = DONE
        return self._effects

    def _next_waiting(self) -> list[MessageSpan]:
        """Withdraw the next ready and delayed messages."""
        partition, subscription, progress = self._partition, self._subscription, self._progress
        start = progress.cursor
        # A `reach` is the offset up to which one step of this size gets.
        progress.cursor = subscription.reach(start, progress.stop, partition.timers.scheduled.waiting, self._most)
        self._effects += partition.freed
        return self._state.withdraw(partition, subscription, start, progress.cursor)

    def _next_dead(self) -> list[DeadSpan]:
        """The next dead letters that are selected."""
        dead, progress, left = self._subscription.dead, self._progress, self._most
        edges = array("Q", progress.ranges) or array("Q", (0, progress.stop))
        # `traits` has each message's key, priority or timestamp, if the ordering uses one.
        traits, visited = self._partition.traits, []
        for at in range(bisect_right(edges, progress.cursor) & ~1, len(edges), 2):
            start, stop = max(edges[at], progress.cursor), edges[at + 1]
            progress.cursor = dead.reach(start, stop, left)
            if traits.size and progress.action in {REDRIVE, operation_progress.RETURN}:
                letters = dead.ranges(start, progress.cursor)
                inside = [(max(low, start), min(high, progress.cursor)) for low, high in letters]
                progress.cursor, spans = traits.reach(inside, progress.cursor, left)
                left -= spans
            visited.append((start, progress.cursor))
            if at + 2 < len(edges):
                left -= _RANGE_SPANS + len(list(dead.ranges(*visited[-1])))
            if progress.cursor < stop or left <= 0:
                break
        else:
            progress.cursor = progress.stop
        ranges = tuple([(start, stop) for start, stop in visited if start < stop])
        found = dead.chosen(progress.reason, ranges, 0) if ranges else ()
        return [span for span in found if span.died_at <= progress.started]

    def _count(self, dead: list[DeadSpan]) -> None:
        counts = self._progress.counts
        for span in dead:
            counts[span.reason] = counts.get(span.reason, 0) + span.stop - span.start

    def _awaits_requeues(self) -> bool:
        """Whether a timeout or a disconnect may still requeue messages that the purge must discard (rule 6)."""
        first = self._subscription.in_flight.first_expiry()
        is_overdue = first is not None and first.deadline <= self._progress.started
        return is_overdue or (first is not None and bool(self._state.requeueing))

    def _purge(self) -> None:
        if not self._progress.cursor and self._awaits_requeues():
            return
        messages = self._partition.discard_all(self._subscription, self._next_waiting(), PURGED)
        self._progress.counts[""] = self._progress.counts.get("", 0) + messages

    def _purge_dead(self) -> None:
        dead = self._next_dead()
        folding.note_unhandled_dead(self._state, self._partition, self._subscription, dead)
        operations.discard_dead(self._partition, self._subscription, dead, PURGED_DEAD)
        self._count(dead)

    def _fits(self, messages: int, message_bytes: int) -> bool:
        progress = self._progress
        full = operations.too_full(self._state, self._partition, messages, message_bytes)
        if full is not None:
            before = sum(progress.counts.values())
            progress.stage = DONE
            progress.refusal = f"after redriving {before} messages, {full}" if before else str(full)
        return full is None

    def _measure(self) -> None:
        progress = self._progress
        more = operations.room_needed(self._partition, self._subscription, self._next_dead())
        progress.room = (progress.room[0] + more[0], progress.room[1] + more[1])
        if progress.cursor >= progress.stop:
            self._fits(*progress.room)

    def _redrive(self) -> None:
        partition, subscription, dead = self._partition, self._subscription, self._next_dead()
        is_limited = partition.config.is_bounded
        if is_limited and not self._fits(*operations.room_needed(partition, subscription, dead)):
            return
        operations.revive_dead(self._state, partition, subscription, dead)
        self._count(dead)
        if dead:
            where = partition.queue, partition.number, subscription.name
            self.redriven.append(SweepStep(*where, tuple(map(BOUNDS, dead))))
            self._effects += subscription.available

    def _remove(self) -> None:
        state, partition, subscription = self._state, self._partition, self._subscription
        progress = self._progress
        messages = partition.discard_all(subscription, self._next_waiting(), progress.reason)
        state.count_deleted(partition.queue, progress.reason, messages)
        # Only a command may end deliveries before their deadline. The caller sends another.
        if progress.cursor >= progress.stop and not subscription.in_flight:
            operations.end_subscription(state, partition, subscription, progress.reason)
            self._effects.append(Ended(partition.queue, subscription.name))

    def _dead_letter(self) -> None:
        partition, subscription = self._partition, self._subscription
        if not partition.sealed:
            self._progress.stage = DONE
            return
        effects = [
            dead_letter(partition, subscription, span, QUEUE_DELETED, "", self._now) for span in self._next_waiting()
        ]
        self._effects += effects[:1]

    def _discard_below_floor(self) -> None:
        partition, subscription, progress = self._partition, self._subscription, self._progress
        start = progress.cursor
        if not self._state.has(levels.SPARED_BACKLOGS):  # Otherwise the command has set the end.
            progress.stop = partition.bounds.floor
        progress.cursor = trimming.step_end(partition, subscription, start, progress.stop, self._most)
        self._effects += partition.freed
        trimming.discard_waiting(self._state, partition, subscription, start, progress.cursor)

    def _join(self) -> None:
        """Enqueue the next part of a new subscription's backlog.

        The backlog counts as "settled_before" until this step finds that a message can still be received.
        """
        partition, subscription, progress = self._partition, self._subscription, self._progress
        start, stop = max(progress.cursor, partition.bounds.earliest), progress.stop
        stop = matching.step_end(subscription, start, stop, self._most)
        others = partition.subscriptions.values()
        most = self._most // len(others) or 1
        for each in others:
            stop = each.dead.reach(start, stop, most)
        for ranges in (
            partition.timers.scheduled.waiting,
            *partition.bounds.undeliverable,
            *(each.finished for each in others),
        ):
            stop, _ = next(islice(ranges.covered(start, stop), most, None), (stop, stop))
        if partition.traits.size:
            stop = self._end_of_ordered_step(start, stop)
        progress.cursor = stop
        kept = partition.gone(start, stop).missing(start, stop)
        receivable = [alive for part in kept for alive in partition.bounds.receivable(*part)]
        for low, high in matching.sift(partition, subscription, receivable):
            subscription.forget_discarded(low, high, SETTLED_BEFORE)
            partition.backlog.reopen(subscription, low, high)
            partition.revive(subscription, MessageSpan(low, high, 0, 0, ()))
            partition.record(WAITING, subscription, low, high)
        matching.end_step(partition, subscription, stop)
        self._effects += subscription.available

    def _end_of_ordered_step(self, start: int, stop: int) -> int:
        """Shorten a step of `_join` in a queue whose work grows with messages, not with ranges."""
        partition = self._partition
        if self._subscription.matching is not None:
            counted = self._subscription.matching.wanted.covered(start, stop)
        elif self._state.has(levels.SCATTERED_JOINS):
            # Otherwise millions of settled messages between a few scheduled ones would all take steps.
            counted = partition.gone(start, stop).missing(start, stop)
        elif partition.bounds.removed:
            counted = partition.bounds.removed.missing(start, stop)
        else:
            priorities = partition.traits.levels
            first = priorities.skip_folded(start, stop) if priorities else start
            return min(stop, first + self._most)
        return _end_of_first(counted, self._most, default=stop)

    def _seek(self) -> None:
        seeking.step(self._state, self._partition, self._subscription, self._progress, self._most)
        if self._progress.cursor >= self._progress.stop:
            self._effects += self._subscription.available

    def _evict(self) -> None:
        partition, progress = self._partition, self._progress
        if overflow.is_over(partition):
            progress.cursor = overflow.step_end(partition, progress.cursor)
            self._effects += overflow.evict(self._state, partition, self._now, progress.cursor)
            self._effects += partition.freed
        if not overflow.is_over(partition):
            progress.stage = DONE

    def _return(self) -> None:
        partition, subscription = self._partition, self._subscription
        if not checked_sources.returns_dead_letters(partition, self._subscription) or partition.config.is_bounded:
            self._progress.stage = DONE
            return
        checked_sources.make_ready(partition, subscription, self._next_dead(), self._now)
        self._effects += subscription.available


def _end_of_first(ranges: Iterable[tuple[int, int]], count: int, *, default: int) -> int:
    """Return the offset after the first `count` in ascending ranges, or `default` if they have no more."""
    for start, stop in ranges:
        if stop - start > count:
            return start + count
        count -= stop - start
    return default


def _needs_command(partition: Partition, progress: SweepProgress) -> bool:
    return progress.stage == RUNNING and progress.action == REDRIVE and partition.config.is_bounded


def _runs_by_ticks(partition: Partition, progress: SweepProgress) -> bool:
    return progress.stage == RUNNING and not _needs_command(partition, progress)


def _current(partition: Partition, subscription: Subscription, now: int) -> SweepProgress | None:
    """Return the sweep that may run now (rule 5)."""
    for each in subscription.sweeps:
        if _runs_by_ticks(partition, each) or (each.stage != DONE and now < each.polled + TURN_US):
            return each
    return None


def _tidy(state: QueueGroupState, partition: Partition, subscription: Subscription, now: int) -> None:
    """Forget the sweeps that nobody will poll again, and schedule the next step."""
    subscription.sweeps = [
        each
        for each in subscription.sweeps
        if (each.request and now < each.polled + RETRY_US) or _runs_by_ticks(partition, each)
    ]
    current = _current(partition, subscription, now)
    if current is None or not any(_runs_by_ticks(partition, each) for each in subscription.sweeps):
        subscription.sweep_at = 0
        return
    if current.action in {operation_progress.JOIN, operation_progress.SEEK} and matching.awaits_leader(
        subscription, current.cursor
    ):
        subscription.sweep_at = 0  # The next MATCH_STORED sets it.
        return
    # The next step comes after every other timer that is due now.
    due = now + 1 if _runs_by_ticks(partition, current) else current.polled + TURN_US
    if not 0 < subscription.sweep_at <= due:
        subscription.sweep_at = due
        state.watch_sweeps(partition)


def continue_sweep(state: QueueGroupState, meta: Meta, due: Deadline, redriven: list[SweepStep]) -> list[Effect]:
    """Run the step that a tick has found due, and add what it redrives to `redriven`."""
    partition = state.partitions[due.queue, due.partition]
    subscription = partition.subscriptions[due.subscription]
    state.touch(partition)
    subscription.sweep_at, effects = 0, []
    progress = _current(partition, subscription, meta.log_time)
    if progress is not None and _runs_by_ticks(partition, progress):
        step = _SweepRunner(state, partition, subscription, progress, meta.log_time)
        effects = step.run(operation_progress.STEP_SPANS)
        redriven += step.redriven
    _tidy(state, partition, subscription, meta.log_time)
    return effects


def sweep(state: QueueGroupState, meta: Meta, command: Sweep) -> Result[Swept]:
    """Apply SWEEP: start the request's sweep or find it, run a step if it needs this command, and report progress."""
    found = operations.find_subscription(state, command)
    if not isinstance(found, tuple):
        return Applied(found)
    (partition, subscription), now = found, meta.log_time
    state.touch(partition)
    progress = next((each for each in subscription.sweeps if each.request == command.request), None)
    is_new = progress is None
    if progress is None:
        if command.phase not in STARTS:
            return Applied(Swept(is_done=True, counts=None))
        _tidy(state, partition, subscription, now)
        if not _make_space(subscription):
            text = f"queue {command.queue} is already running {MAX_SWEEPS} purges or redrives"
            return Applied(Busy(f"{text}; wait for one to finish", retry_after=1))
        progress = _start(partition, subscription, command, now)
    elif command.phase == START and progress.refusal and progress.is_closed:
        # The caller has heard of the refusal, and there may be capacity now.
        progress.is_closed, progress.refusal = False, ""
        _rewind(partition, progress)
    progress.polled = now
    progress.is_closed |= command.phase == CLOSE  # No caller waits for the result.
    # An old client is told to retry (rule 3).
    progress.is_handed_over |= command.phase == HAND_OVER
    if progress.stage == UNDECIDED:
        progress = _decide(partition, subscription, progress, now)
    effects: list[Effect] = []
    step = _SweepRunner(state, partition, subscription, progress, now)
    has_turn = progress is _current(partition, subscription, now)
    if has_turn and is_new and progress.stage in {MEASURING, RUNNING}:
        effects = step.run(-(-operation_progress.STEP_SPANS // _FIRST_STEP_SHARE))
    elif has_turn and (progress.stage == MEASURING or _needs_command(partition, progress)):
        state.apply_cost += operation_progress.STEP_SPANS
        effects = step.run(operation_progress.STEP_SPANS)
    _tidy(state, partition, subscription, now)
    if progress.refusal and command.phase != CLOSE:
        return Applied(QueueFull(progress.refusal), tuple(effects))
    reply = Swept(progress.stage == DONE, dict(progress.counts), tuple(step.redriven))
    return Applied(reply, tuple(effects))


def _make_space(subscription: Subscription) -> bool:
    """Evict the oldest finished sweep, preferably a closed one, if the list is full."""
    if len(subscription.sweeps) < MAX_SWEEPS:
        return True
    finished = [each for each in subscription.sweeps if each.stage == DONE]
    if finished:
        subscription.sweeps.remove(min(finished, key=lambda each: (not each.is_closed, each.polled)))
    return bool(finished)


def _start(partition: Partition, subscription: Subscription, command: Sweep, now: int) -> SweepProgress:
    ranges = array("Q", chain.from_iterable(union(command.ranges))).tobytes()
    progress = SweepProgress(command.action, now, partition.next_offset, command.reason, ranges)
    progress.request, progress.is_closed, progress.stage = command.request, False, UNDECIDED
    progress.is_anonymous = command.phase == START_ANONYMOUS  # An old client (rule 3).
    subscription.sweeps.append(progress)
    if command.action == PURGE:
        operations.forget_dedup_ids(partition)
    return progress


def _rewind(partition: Partition, progress: SweepProgress) -> None:
    is_measured = progress.action == REDRIVE and partition.config.is_bounded
    progress.stage = MEASURING if is_measured else RUNNING
    progress.cursor, progress.room = 0, (0, 0)


def _decide(partition: Partition, subscription: Subscription, new: SweepProgress, now: int) -> SweepProgress:
    """Start `new`, unless it is too early to tell whether it takes over another sweep (rule 3)."""
    earlier = subscription.sweeps[: subscription.sweeps.index(new)] if new.is_anonymous else ()
    candidates = [
        each
        for each in earlier
        if (each.action, each.reason, each.ranges) == (new.action, new.reason, new.ranges)
        and each.is_anonymous
        and not (each.is_closed or each.refusal or each.stage == UNDECIDED)
        # A caller's last poll may enter the log just after its retry.
        and new.started - RETRY_US < each.polled < new.started + SILENT_US
    ]
    original = max(candidates, key=lambda each: (each.is_handed_over, -each.polled), default=None)
    if original is not None:
        is_recent = now < original.polled + SILENT_US
        if is_recent and original.is_handed_over and new.action in {REDRIVE, COUNT_DEAD}:
            subscription.sweeps.remove(new)
            original.request, original.polled, original.is_closed = new.request, now, new.is_closed
            original.is_handed_over = False
            return original
        if new.action != COUNT_DEAD:
            if is_recent and not original.is_handed_over:
                return new
            subscription.sweeps.remove(original)
            new.counts = original.counts
    _rewind(partition, new)
    return new
