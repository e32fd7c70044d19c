"""The leader's step of a compaction pass: it chooses a new truncation point, and proposes it.

The truncation point is the entry up to which a group no longer needs its log. Stored names call it
`released`. An ordinary truncation stops before the first entry that a consumer or an audit needs.
If a few old messages hold that point back, a *passing* truncation goes beyond them, and each replica
copies them to *kept files* beside the log before it deletes their entries (`passing.py`, `kept_files.py`).
After a group's first passing truncation, needed messages may lie below the truncation point, so the state
machine refuses ordinary ones from then on.

A truncation also gives new bounds to the partitions that it affects. These are offsets, not entries,
although the lower one is stored under the name `released` too:

                  released                      passed
    -----------------|-----------------------------|--------------------->  offsets
           gone         in kept files, if needed        in the log

Rules:

1. The plan is made while entries are being applied, so it may be stale. Every replica validates each
   command again when it applies it, and refuses one that would drop a needed message.
2. Nothing is proposed while the log has a hole, in which batches cannot be located.
3. A passing truncation goes only as far as a majority of the voters is intact. Otherwise the second copy
   of a message could be among a follower's unconfirmed entries (`log/storage/resets.py`), and the truncation would
   delete the entries that confirm it.
"""

from collections.abc import Generator, Iterable, Iterator
from typing import Final, NamedTuple

from raftq.base.ids import Index, Micros
from raftq.log.host.history import AuditHistory
from raftq.log.host.snapshots import passing
from raftq.log.host.snapshots.proposer import RetentionProposer
from raftq.log.host.snapshots.truncation_plan import TruncationPlan
from raftq.log.host.tuning import Tuning
from raftq.log.host.view import ReplicaView
from raftq.log.machine import PartitionRetention, Retaining, RetentionBound, TruncationBound

_PARTITIONS_PER_STEP: Final = 200


class _LastScan(NamedTuple):
    """When the log was last scanned for what a passing truncation would gain."""

    time: Micros
    bytes_written: int


def truncation_point(machine: Retaining) -> Index:
    index, _chain = machine.released
    return index


class Truncator:
    """Proposes the truncations of one group, while this replica leads it."""

    def __init__(
        self,
        group: ReplicaView,
        machine: Retaining,
        tuning: Tuning,
        proposer: RetentionProposer,
    ) -> None:
        self._group = group
        self._machine = machine
        self._tuning = tuning
        self._proposer = proposer
        self._last_weighing: _LastScan | None = None

    def propose(
        self,
        partitions: Iterable[PartitionRetention],
        history: AuditHistory,
        now: Micros,
        *,
        unneeded_through: Index,
        compaction_bound: Index,
        audit_limits: set[Index],
        at_least: Index,
    ) -> Iterator[int]:
        """Propose the furthest worthwhile truncation, in steps.

        An ordinary truncation can reach `unneeded_through`. A passing one can reach `compaction_bound`,
        the last entry that this replica's snapshots let it delete, where `passing.weigh` stops.
        A partition's audit limit is the last entry that is beyond its audit retention. `audit_limits`
        has the distinct ones, and is empty only if the group has no partition.
        Erasure needs the log truncated through `at_least`, whether that is worthwhile or not.
        """
        passing_point = Index(0)
        if unneeded_through < compaction_bound:  # Otherwise passing could get no further.
            passing_point = yield from self._passing_point(unneeded_through, audit_limits, history, now)
        passing_point = max(passing_point, at_least)
        is_passing = passing_point > unneeded_through or self._machine.passing is not None
        through = max(passing_point, unneeded_through)
        if is_passing:  # Rule 3.
            through = min(through, max(self._intact_through(), truncation_point(self._machine)))
        yield from self._propose_through(through, partitions, history, is_passing=is_passing)

    def _intact_through(self) -> Index:
        """The last entry that a majority of the voters has, with every message that is needed before it."""
        raft = self._group.raft
        intact = {
            follower.replica: follower.match
            for follower in raft.progress.values()
            # One that is down may not know that its entries are committed, and would not serve them.
            if raft.is_responding(follower) and not (follower.damaged or follower.amnesiac)
        }
        intact[self._group.replica] = raft.durable_index
        return Index(raft.membership.committed(intact))

    def _passing_point(
        self, after: Index, audit_limits: set[Index], history: AuditHistory, now: Micros
    ) -> Generator[int, None, Index]:
        """Return how far to truncate past needed messages, or 0."""
        machine = self._machine
        log = self._group.log
        if not audit_limits:
            return Index(0)
        if not self._is_weighing_due(now):
            return Index(0)
        self._last_weighing = _LastScan(time=now, bytes_written=log.bytes_written)
        # Up to the lowest limit no partition's audit wants an entry, and after the highest all do.
        weights = yield from passing.weigh(
            log, machine, history, after=after, old_for_all=min(audit_limits), old_for_some=max(audit_limits)
        )
        return passing.choose(weights, self._tuning, has_room=not log.is_pressed)

    def _is_weighing_due(self, now: Micros) -> bool:
        """Whether to call `passing.weigh` again. It visits every batch, so it waits for much to change."""
        log = self._group.log
        last = self._last_weighing
        if last is None or log.is_pressed:  # A disk that is short of space cannot wait.
            return True
        new_bytes = log.bytes_written - last.bytes_written
        has_grown = new_bytes >= passing.worthwhile_bytes(self._tuning) / 2
        return has_grown or now - last.time >= self._tuning.retention_us

    def _propose_through(
        self, through: Index, partitions: Iterable[PartitionRetention], history: AuditHistory, *, is_passing: bool
    ) -> Iterator[int]:
        machine = self._machine
        group = self._group
        log = group.log
        term = group.raft.term
        expected_point = truncation_point(machine)
        after = max(log.compaction.base.index, expected_point)
        # A passing truncation is useful even without new entries: it drops dead batches of kept files.
        if through < after or (through == after and not is_passing):
            return
        plan = TruncationPlan(after, through)
        for visited, needs in enumerate(partitions, 1):
            self._plan_partition(plan, needs, history, is_passing=is_passing)
            if visited % _PARTITIONS_PER_STEP == 0:
                yield 0
                if log.holes:  # Rule 2.
                    return
        for last, bounds in plan.commands():
            # A command relies on those before it to have named their partitions. So the plan is invalid
            # if one was refused, or if another leader may have truncated meanwhile.
            still_leads = group.leading and group.raft.term == term
            if not still_leads or truncation_point(machine) != expected_point or log.holes:
                return
            chain = log.chain(last)
            if chain is None:
                return  # The command must carry this entry's hash, from which the log then continues.
            if is_passing:
                command = machine.release_past_command(last, chain, bounds)
            else:
                ordinary = [RetentionBound(bound.queue, bound.partition, bound.offset) for bound in bounds]
                command = machine.release_command(last, chain, tuple(ordinary))
            yield from self._proposer.propose_and_wait(command, "release")
            expected_point = last

    def _plan_partition(
        self, plan: TruncationPlan, needs: PartitionRetention, history: AuditHistory, *, is_passing: bool
    ) -> None:
        """Add a partition's new bounds to the plan. Most idle partitions have none, and cost no command.

        `needs` has what the state machine requires of the partition, and its present bounds.
        """
        extent = self._group.log.extent
        first_remaining = extent.first_offset_after(needs.queue, needs.partition, plan.through)
        # A message is gone only if no consumer needs it and its batch leaves the log.
        gone_below = needs.needed_from
        if first_remaining is not None:
            gone_below = min(gone_below, first_remaining)
        passed = needs.passed
        if is_passing:
            passed = needs.end if first_remaining is None else first_remaining
            # These entries may be within the audit retention, which begins at the offset `history.start`.
            # Settled bodies from there on have to stay too.
            gone_below = min(gone_below, passed, history.start(needs))
            # The partition may be named just for `passed`, and its other bound must not move back then.
            gone_below = max(gone_below, needs.released)
        drops_messages = gone_below > needs.released
        has_new_entries = plan.through > plan.after
        # Naming a partition that has no batch left in the log lets the state machine stop listing it
        # for every compaction pass.
        is_empty_and_unchanged = first_remaining is None and gone_below == needs.released
        passes_messages = passed > needs.passed
        is_named = drops_messages or (has_new_entries and (is_empty_and_unchanged or passes_messages))
        if not is_named:
            return
        first_stored = extent.first_offset_after(needs.queue, needs.partition, plan.after)
        first_entry = None
        if first_stored is not None:
            first_entry = extent.index_of(needs.queue, needs.partition, first_stored)
        bound = TruncationBound(
            queue=needs.queue,
            partition=needs.partition,
            offset=gone_below,
            passed=passed,
            arrival=needs.arrival,
            audit_from=history.start(needs) if is_passing else None,
        )
        plan.add(bound, first_entry)
