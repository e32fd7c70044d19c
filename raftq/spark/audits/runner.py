"""Audits the replicas of a cluster: runs the tasks of all intervals, and joins their summaries."""

import time
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import closing
from functools import partial
from itertools import chain
from typing import Final, NamedTuple

from raftq.ids import METADATA_GROUP
from raftq.past.kept_comparison import ComparedReplica, differences
from raftq.queue.structures.ranges import RangeSet, union
from raftq.spark.audits import integrity, lifecycle, moves, offsets, replicas, sequences
from raftq.spark.audits.acknowledged import LogExtent, acknowledged
from raftq.spark.audits.activity import Activity
from raftq.spark.audits.copied_batches import send_portion
from raftq.spark.audits.cuts import (
    Compared,
    ReplaySpan,
    ReplicaInterval,
    check_copies,
    cut_group,
    read_chunks,
)
from raftq.spark.audits.history import CompactionBound, CompactionHistory, read_history
from raftq.spark.audits.machine import machine
from raftq.spark.audits.released import released
from raftq.spark.audits.replays import replay_again, replay_spans
from raftq.spark.audits.scanned_logs import Logs
from raftq.spark.audits.stored import StoredSummary
from raftq.spark.audits.tally import Tally, skipped
from raftq.spark.ledger import Ledgers
from raftq.spark.logs.copies import Choice, choose, find_copies
from raftq.spark.logs.offset_buckets import send_ledgers
from raftq.spark.logs.plan import Planned, by_group, portions
from raftq.spark.report import AuditSummary, Finding
from raftq.spark.shuffle import Output, Shuffle
from raftq.spark.tasks import Tasks, task_errors

_LIMITED: Final = ("offsets", "acknowledged", "duplicates", "order")
"""Audits that get a note about compacted history; the others write their own."""


class AuditOptions(NamedTuple):
    """What the user asked for."""

    chosen: Collection[str]
    ledgers: Ledgers | None
    ledger_is_complete: bool
    machine_entries_max: int


class AuditRunner:
    """Runs audits on one set of logs."""

    def __init__(self, logs: Logs, options: AuditOptions, tasks: Tasks) -> None:
        self._logs, self._options = logs, options
        self._tasks = tasks
        self._groups = by_group(logs.planned)
        self._moved = find_copies(logs.planned, logs.evidence.catalog, tasks)
        self._tally = Tally()
        self._stored: list[StoredSummary] = []
        self._replayed = {each.group: moves.Replayed() for each in self._moved}
        self._bounds: list[CompactionBound] = []
        self.history = CompactionHistory((), (), 0)
        self.activity = Activity()
        self.messages = 0
        """In the longest replica of each group."""
        self.copies = 0

    def run(self, begins: Callable[[str], None]) -> Iterator[AuditSummary]:
        """The time of the pass that the audits share counts for the first."""
        begun = time.monotonic()
        with closing(Shuffle(self._tasks)) as shuffle:
            self._check_intervals(shuffle)
            for name in self._options.chosen:
                begins(name)
                if name == "machine" and not self._options.machine_entries_max:
                    yield skipped(name, "left out by request")
                elif name == "acknowledged" and self._options.ledgers is None:
                    yield skipped(name, "no ledger was given")
                else:
                    self._finish(name, shuffle)
                    yield self._tally.summary(name, time.monotonic() - begun)
                    begun = time.monotonic()

    def _check_intervals(self, shuffle: Shuffle) -> None:
        chosen, ledgers, *_ = self._options
        has_events = any(name in chosen for name in lifecycle.NAMES)
        replayed = self._groups if has_events else self._replayed if moves.NAME in chosen else {}
        cuts = self._tasks.run(
            [
                partial(cut_group, own, with_replays=group in replayed and group != METADATA_GROUP)
                for group, own in self._groups.items()
            ]
        )
        planned = dict(zip(self._groups, cuts, strict=True))
        self._replay({group: own.replays for group, own in planned.items()}, has_events=has_events)
        sends = ledgers is not None and "acknowledged" in chosen
        check = partial(_check, choose(self._moved), sends, bool(self._moved))
        work = (partial(check, task) for own in cuts for task in own.stored)
        first = send_ledgers(shuffle, ledgers, next(self._tasks.windows(work), []))
        results = chain(first, shuffle.stream(work))
        named = list(ledgers.survey.offsets) if ledgers else []
        self.history = read_history(self._logs.planned, named, self._tasks)
        self._bounds = self.history.bounds_after({m.group: m.activations() for m in self._moved})
        for group, own in planned.items():
            parts = (pair for task in own.stored for pair in zip(task, next(results), strict=True))
            self._join_stored(group, parts)

    def _replay(self, spans: dict[int, list[ReplaySpan]], *, has_events: bool) -> None:
        work = ((span, lifecycle.EventSummary(g)) for g, own in spans.items() for span in own)
        results = replay_spans(work, moves.switches_of(self._logs.evidence.catalog), self._tasks)
        for group, own in spans.items():
            joined = lifecycle.EventSummary(group)
            for span, (events, moved, _) in zip(own, results, strict=False):
                if span is own[0] and events.after:
                    note = (
                        f"checked from entry {events.after + 1} on; earlier history was compacted"
                    )
                    joined.tell_all(note, is_note=True)
                if has_events:
                    joined.append(events, partial(replay_again, span, self._tasks))
                if group in self._replayed:
                    self._replayed[group].append(moved)
            self._tally.merge(joined.tally)
            self.activity.add_totals(joined.activity)

    def _join_stored(self, group: int, parts: Iterable[tuple[ReplicaInterval, Compared]]) -> None:
        members, comparison = self._groups[group], replicas.Comparison()
        joins = {one.node: (StoredSummary(group), sequences.Producers(group)) for one in members}
        for interval, found in parts:
            comparison.append(found.comparison)
            for node, summary in found.copies.items():
                joined, producers = joins[node]
                joined.append(summary)
                producers.append(partial(read_chunks, interval.chunks[node]), summary.numbers)
        logs = [self._check_replica(one, *joins[one.node]) for one in members]
        recoveries = {index for each in logs for index in each.recoveries}
        has_all = group not in self._logs.evidence.unknown_majorities
        self._tally.merge(replicas.conclude(members, comparison, recoveries, has_all=has_all))
        self.messages += max(each.messages for each in logs)
        self.copies += sum(each.copies for each in logs)
        self._stored += logs

    def _check_replica(
        self, one: Planned, joined: StoredSummary, producers: sequences.Producers
    ) -> StoredSummary:
        base, is_passing = one.replica.base.index, one.group in self.history.passing
        joined.tally.extend(
            offsets.check_starts(one.group, joined.spans, base, self._bounds, is_passing=is_passing)
        )
        held = union(joined.held)
        self._tally.extend(integrity.check_replica(one, held))
        # An uncommitted tail does not show what the other replicas had at its indexes.
        joined.held = list(map(list, held.covered(0, one.marked_through + 1)))
        self._tally.merge(joined.tally, one.node)
        if any(name in self._options.chosen for name in sequences.NAMES):
            self._tally.merge(producers.check(joined.numbers, self._tasks), one.node)
        return joined

    def _finish(self, name: str, shuffle: Shuffle) -> None:
        steps: dict[str, Callable[[], None]] = {
            "offsets": self._check_ends,
            "replicas": self._compare_kept,
            "acknowledged": partial(self._check_ledgers, shuffle),
            "released": lambda: self._include("released", *released(self.history)),
            "moves": self._check_moves,
            "machine": self._check_machines,
        }
        if name in steps:
            steps[name]()
        if name in _LIMITED:
            self._tally.extend(self.history.limits(name))

    def _include(
        self, name: str, found: list[Finding], checked: int, figures: dict[str, int]
    ) -> None:
        self._tally.extend(found)
        self._tally.count(name, checked, **figures)

    def _check_ends(self) -> None:
        ends: offsets.Ends = {}
        offsets.raise_ends(ends, (item for each in self._stored for item in each.ends.items()))
        self._tally.count(offsets.NAME, 0, partitions=len(ends))
        if ledgers := self._options.ledgers:
            acked = {key: stop for key, (_, stop) in ledgers.survey.offsets.items()}
            self._tally.extend(offsets.check_ends(ends, acked, self._bounds))

    def _compare_kept(self) -> None:
        groups = {
            group: {
                one.node: ComparedReplica(one.directory, one.replica, one.kept) for one in members
            }
            for group, members in self._groups.items()
            if any(one.kept.ranges for one in members)
        }
        with task_errors():
            results = differences(groups.values(), self._tasks.stream)
        for group, found in zip(groups, results, strict=True):
            self._tally.extend(Finding(replicas.NAME, False, None, group, *each) for each in found)

    def _check_ledgers(self, shuffle: Shuffle) -> None:
        _, ledgers, is_complete, _ = self._options
        assert ledgers is not None
        unkept = defaultdict[tuple[int, int], RangeSet](RangeSet)
        for row in (row for each in self.history.groups for row in each.unkept or ()):
            unkept[row[:2]].include(*row[2:])
        extent = LogExtent.of(self._stored, self._bounds, unkept)
        self._tally.merge(acknowledged(shuffle, extent, ledgers.survey, is_complete=is_complete))

    def _check_moves(self) -> None:
        planned, evidence = self._logs
        for group, own in self._replayed.items():
            # A replica that began with a snapshot may not have fetched the older entries yet.
            if min(one.replica.first_index for one in self._groups[group]) > own.released + 1:
                own.final_needs = []
        work = (
            partial(send_portion, part, log, portion)
            for part, log in enumerate(self._moved)
            for portion in portions(self._groups[log.group], once=True)
        )
        with closing(Shuffle(self._tasks)) as shuffle:
            list(shuffle.stream(work))
            altered = moves.check_batches(shuffle, self._moved)
        logs = [(log, self._replayed[log.group]) for log in self._moved]
        unknown = {*evidence.unknown_majorities, *(one.group for one in planned if one.running)}
        self._tally.merge(moves.check_moves(logs, altered, unknown, evidence.catalog))

    def _check_machines(self) -> None:
        found, checked, compared, covered, unchecked = machine(
            self._logs.planned,
            entries_max=self._options.machine_entries_max,
            tasks=self._tasks,
        )
        figures = {"digests_compared": compared, "covered": covered, "unchecked": unchecked}
        self._include("machine", found, checked, figures)


def _check(
    choice: Choice, sends: bool, has_moves: bool, task: Sequence[ReplicaInterval], output: Output
) -> list[Compared]:
    return [
        check_copies(each, choice, output if sends else None, has_moves=has_moves) for each in task
    ]
