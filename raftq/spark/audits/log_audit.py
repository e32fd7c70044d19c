"""Audits the logs of a cluster's nodes: measures them, scans them, and makes the report.

`raftq.spark.run.audit` uses it for data directories and for a running cluster. It asks `is_small` whether Spark
is worth starting, and then calls `run`. The checks themselves are scheduled by `AuditRunner`.
"""

import time
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import closing, suppress
from dataclasses import replace
from functools import partial
from itertools import chain
from operator import attrgetter
from typing import Final, NamedTuple

from raftq.base.env.clock import RealClock
from raftq.base.ids import METADATA_GROUP
from raftq.base.limits import MIB
from raftq.broker.queue.structures.ranges import RangeSet, union
from raftq.client.reading.absent_offsets import may_remove
from raftq.errors import Busy
from raftq.log.storage.file_access import GROUP_PREFIX
from raftq.past.accounting.stretches import History
from raftq.past.inventory import NodeFiles
from raftq.past.kept_comparison import ComparedReplica, differences
from raftq.past.location import Location, list_names, open_file
from raftq.past.recorded_log import utc
from raftq.past.replica_coverage import Coverage
from raftq.past.replica_directory import entry_at, recent_view
from raftq.spark.audit_report import EVERYTHING_HELD, AuditReport, AuditSummary, Scope
from raftq.spark.audits import integrity, lifecycle, move_audit, offset_audit, replica_comparison, sequence_audit
from raftq.spark.audits.acknowledged import LogExtent, acknowledged, by_partition
from raftq.spark.audits.activity import HourlyActivity
from raftq.spark.audits.compaction_history import CompactionBound, CompactionHistory, read_history, released
from raftq.spark.audits.lifecycle import check_log
from raftq.spark.audits.machine_audit import machine
from raftq.spark.audits.move_audit import SplitOffsets, compare_copies, send_portion
from raftq.spark.audits.move_replay import ReplayedMoves, switches_of
from raftq.spark.audits.offset_audit import UnreadEntries, read_unread
from raftq.spark.audits.replica_comparison import ComparedInterval, check_copies, read_chunks
from raftq.spark.audits.replica_spans import ReplicaInterval, cut_group, replay_again, replay_spans
from raftq.spark.audits.scanned_logs import ScannedLogs, read_logs, replicas_in
from raftq.spark.audits.stored_entries import StoredSummary
from raftq.spark.audits.tally import FindingTally, skipped, violation
from raftq.spark.ledger import Ledgers
from raftq.spark.logs.absent_offsets import find_absent
from raftq.spark.logs.batch_copies import CopyChoice, GroupCopies, choose, find_copies
from raftq.spark.logs.event_scan import intact_entries
from raftq.spark.logs.node_spans import ReplaySpan
from raftq.spark.logs.offset_buckets import send_ledgers
from raftq.spark.logs.read_plan import PlannedReplica, by_group, portions
from raftq.spark.shuffle import Shuffle, ShuffleOutput
from raftq.spark.task_runner import IN_PROCESS, TaskRunner, task_errors

_LIMITED: Final = ("offsets", "acknowledged", "duplicates", "order")
"""These audits get a note about compacted history; the others write their own."""

SMALL_BYTES: Final = 1024 * MIB
SMALL_ENTRIES: Final = 200_000
"""Within both limits, which count all replicas together, Spark would not finish sooner."""


class AuditOptions(NamedTuple):
    """What the user asked for."""

    chosen: Collection[str]
    ledgers: Ledgers | None
    ledger_is_complete: bool
    machine_entries_max: int
    scope: Scope = EVERYTHING_HELD


class AuditRunner:
    """Runs audits on one set of logs.

    Each Raft log is cut into intervals of consecutive entries. Tasks summarize the intervals, and the driver joins
    the summaries in log order. Ledgers are the producers' own records of their acknowledged sends.

    Most audits share one pass over the logs, which has three parts:

    1. Each group but the metadata group is replayed, in spans that begin at snapshots, for the audits on events and
       for `moves`, which checks partitions that moved between groups.
    2. Each interval of each log is checked on all its replicas. If there are ledgers, their rows and the stored
       batches are sent to one shuffle.
    3. The summaries of each replica are joined. That needs the history of compaction, which says what may be absent.

    Then each chosen audit does what is left of it, and gets its summary from the common tally.
    """

    def __init__(self, logs: ScannedLogs, options: AuditOptions, tasks: TaskRunner) -> None:
        self._logs = logs
        self._options = options
        self._tasks = tasks
        self._groups = by_group(logs.planned)
        # A replica that ends before the others are read from would leave a hole, in which a move may lack a part.
        current = [member for member in logs.planned if member.marked_through >= logs.read_after(member.group)]
        self._moved = find_copies(current, logs.evidence.catalog, tasks)
        """What each group that took part in a move stores of the moved partitions."""
        self._tally = FindingTally()
        self._stored: list[StoredSummary] = []
        """The joined summary of each replica."""
        self._replayed = {log.group: ReplayedMoves() for log in self._moved}
        self._bounds: list[CompactionBound] = []
        """For each partition, the offsets that a log truncation may rightly have removed."""
        self._unread: dict[tuple[int, str], UnreadEntries] = {}
        self.history = CompactionHistory(beginnings=(), groups=(), checked=0)
        self.activity = HourlyActivity()
        self.stretches = History()
        self._replayed_whole: set[int] = set()
        """The groups that the shared pass has replayed without a failure."""
        self.messages = 0
        """The messages in the longest replica of each group."""
        self.copies = 0

    def run(self, begins: Callable[[str], None]) -> Iterator[AuditSummary]:
        """Yield the summary of each chosen audit. The time of the shared pass counts for the first."""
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
                    yield self._tally.summary(name, time.monotonic() - begun, self._options.scope)
                    begun = time.monotonic()

    def _check_intervals(self, shuffle: Shuffle) -> None:
        chosen = self._options.chosen
        ledgers = self._options.ledgers
        checks_events = any(name in chosen for name in lifecycle.REPLAYED)

        def needs_replay(group: int) -> bool:
            if group == METADATA_GROUP:
                return False
            return checks_events or (move_audit.NAME in chosen and group in self._replayed)

        cutting = [
            partial(cut_group, members, with_replays=needs_replay(group)) for group, members in self._groups.items()
        ]
        cuts_by_group = dict(zip(self._groups, self._tasks.run(cutting), strict=True))
        spans = {group: cuts.replays for group, cuts in cuts_by_group.items()}
        self._replay(spans, checks_events=checks_events)
        check = partial(
            _check_task,
            choose(self._moved),
            sends_batches=ledgers is not None and "acknowledged" in chosen,
            has_moves=bool(self._moved),
        )
        work = (partial(check, task) for cuts in cuts_by_group.values() for task in cuts.stored)
        # The first tasks share a job with the reading of the ledgers, which saves a small audit one job.
        first_window = next(self._tasks.windows(work), [])
        first_results = send_ledgers(shuffle, ledgers, beside=first_window)
        # The other tasks run as their results are joined, so the driver never holds all summaries.
        results = chain(first_results, shuffle.stream(work))
        # The survey sums up what the ledgers cover, without their rows.
        named_partitions = [] if ledgers is None else list(ledgers.survey.offsets)
        self.history = read_history(self._logs.planned, named_partitions, self._tasks)
        self._unread = read_unread(self._logs.planned, named_partitions, self._tasks)
        activations = {log.group: log.activations() for log in self._moved}
        self._bounds = self.history.bounds_after(activations)
        for group, cuts in cuts_by_group.items():
            parts = (pair for task in cuts.stored for pair in zip(task, next(results), strict=True))
            self._join_stored(group, parts)

    def _replay(self, spans_by_group: dict[int, list[ReplaySpan]], *, checks_events: bool) -> None:
        work = ((span, lifecycle.EventSummary(group)) for group, spans in spans_by_group.items() for span in spans)
        results = replay_spans(work, switches_of(self._logs.evidence.catalog), self._tasks)
        for group, spans in spans_by_group.items():
            joined = lifecycle.EventSummary(group)
            if spans:
                self._replayed_whole.add(group)
            for span in spans:
                result = next(results)
                if not result.events.last_digest:
                    self._replayed_whole.discard(group)
                after = result.events.after
                if span is spans[0] and after > self._logs.read_after(group):
                    note = f"checked from entry {after + 1} on; earlier history was compacted"
                    joined.report_in_each_audit(note, is_note=True)
                if checks_events:
                    joined.append(result.events, partial(replay_again, span, self._tasks))
                if group in self._replayed:
                    self._replayed[group].append(result.moved)
            self.stretches.extend(joined.conclude())
            self._tally.merge(joined.tally)
            readers = (partial(intact_entries, [chunk]) for span in spans[:1] for chunk in span.chunks)
            self._tally.merge(check_log(group, joined.accounts.verdicts, readers, self._tasks))
            self.activity.add_totals(joined.activity)

    def _join_stored(self, group: int, parts: Iterable[tuple[ReplicaInterval, ComparedInterval]]) -> None:
        members = self._groups[group]
        comparison = replica_comparison.ReplicaComparison()
        joined = {member.node: StoredSummary(group) for member in members}
        producers = {member.node: sequence_audit.ProducerIntervals(group) for member in members}
        for member in members:
            if (unread := self._unread.get((group, member.node))) is not None:
                joined[member.node].spans |= unread.spans
                self._tally.extend(unread.findings)
        for interval, compared in parts:
            comparison.append(compared.comparison)
            for node, summary in compared.copies.items():
                joined[node].append(summary)
                producers[node].append(partial(read_chunks, interval.chunks[node]), summary.numbers)
        for member in members:
            self._check_replica(member, joined[member.node], producers[member.node])
        logs = [joined[member.node] for member in members]
        recoveries = {index for log in logs for index in log.recoveries}
        # In such groups, the replicas that were found may lack a voter or include a learner.
        has_all = group not in self._logs.evidence.unknown_majorities
        self._tally.merge(replica_comparison.conclude(members, comparison, recoveries, has_all=has_all))
        self.messages += max(log.messages_in(self._options.scope) for log in logs)
        self.copies += sum(log.copies_in(self._options.scope) for log in logs)
        self._stored += logs

    def _check_replica(
        self, member: PlannedReplica, joined: StoredSummary, producers: sequence_audit.ProducerIntervals
    ) -> None:
        """Make the checks that need the summary of a whole replica."""
        wrong_starts = offset_audit.check_starts(
            member.group,
            joined.spans,
            member.replica.base.index,
            () if member.is_narrowed else self._bounds,  # Its spans go on from those of its snapshot.
            floors=joined.floors,
            # Whether its truncations go past needed messages, which are copied to kept files beside the log.
            is_passing=member.group in self.history.passing,
        )
        joined.tally.extend(wrong_starts)
        readable = union(joined.held)
        self._tally.extend(integrity.check_replica(member, readable))
        # For the ledgers, only committed entries count as present. An uncommitted tail does not show what the
        # other replicas had at its indexes, so it cannot prove that an acknowledged message is missing.
        joined.held = list(readable.covered(0, member.marked_through + 1))
        self._tally.merge(joined.tally, member.node)
        if any(name in self._options.chosen for name in sequence_audit.NAMES):
            self._tally.merge(producers.check(joined.numbers, self._tasks), member.node)

    def _finish(self, name: str, shuffle: Shuffle) -> None:
        steps: dict[str, Callable[[], None]] = {
            "offsets": self._check_ends,
            "replicas": self._compare_kept,
            "acknowledged": partial(self._check_ledgers, shuffle),
            "released": self._report_compaction,
            "moves": self._check_moves,
            "machine": self._check_machines,
        }
        if name in steps:
            steps[name]()
        if name in _LIMITED:
            self._tally.extend(self.history.limits(name))

    def _report_compaction(self) -> None:
        findings, checked, figures = released(self.history)
        self._tally.extend(findings)
        self._tally.count("released", checked, **figures)

    def _check_ends(self) -> None:
        ends: offset_audit.Ends = {}
        for log in self._stored:
            offset_audit.raise_ends(ends, log.ends.items())
        self._tally.count(offset_audit.NAME, 0, partitions=len(ends))
        if (ledgers := self._options.ledgers) is not None:
            acked_ends = {key: stop for key, (_, stop) in ledgers.survey.offsets.items()}
            self._tally.extend(offset_audit.check_ends(ends, acked_ends, [*self._bounds, *self._unread_bounds()]))

    def _unread_bounds(self) -> list[CompactionBound]:
        return [bound for unread in self._unread.values() for bound in unread.bounds]

    def _compare_kept(self) -> None:
        groups = {
            group: {member.node: ComparedReplica(member.directory, member.replica, member.kept) for member in members}
            for group, members in self._groups.items()
            if any(member.kept.ranges for member in members)
        }
        with task_errors():
            results = differences(groups.values(), self._tasks.stream)
        for group, of_group in zip(groups, results, strict=True):
            for difference in of_group:
                finding = violation(
                    replica_comparison.NAME,
                    group=group,
                    queue=difference.queue,
                    partition=difference.partition,
                    offset=difference.offset,
                    detail=difference.detail,
                )
                self._tally.add(finding)

    def _check_ledgers(self, shuffle: Shuffle) -> None:
        ledgers = self._options.ledgers
        assert ledgers is not None
        unkept = defaultdict[tuple[int, int], RangeSet](RangeSet)  # Needed, but stored nowhere.
        for history in self.history.groups:
            if history.unkept is not None:
                for lost in history.unkept:
                    unkept[lost.queue, lost.partition].include(lost.start, lost.stop)
        # Replicas copy still needed messages to kept files, beside the log, some time after a truncation. Until
        # then, a move's import may be all that is left of a ledger row's batch. If split up, it matches no row.
        for log in self._moved:
            for series, stored in log.activated().items():
                if series.is_imported and (series.queue, series.partition) in unkept:
                    for start, stop in stored.whole:
                        unkept[series.queue, series.partition].take(start, stop)
        extent = LogExtent.of(self._stored, self._bounds, unkept)
        extent = replace(extent, removed=self._removed(ledgers), unread=by_partition(self._unread_bounds()))
        is_complete = self._options.ledger_is_complete
        self._tally.merge(acknowledged(shuffle, extent, ledgers.survey, is_complete=is_complete))

    def _removed(self, ledgers: Ledgers) -> dict[tuple[int, int], RangeSet]:
        """The offsets that `keep_last` or `delete_key` removed, which explain why a ledger's message is absent."""
        if not self.history.beginnings:  # Nothing was compacted, so every message must be there.
            return {}
        # A state machine that fails is a finding of another audit, and must not end this one.
        failed = {history.group for history in self.history.groups if history.findings}
        planned = [member for member in self._logs.planned if member.group not in failed]
        catalog = self._logs.evidence.catalog
        known = (catalog.queues[each] for each in ledgers.survey.queues if each in catalog.queues)
        queues = [each.queue for each in known if may_remove(each.config)]
        removed = find_absent(planned, catalog, queues, self._tasks)
        return {partition: union(absent.removed.ranges) for partition, absent in removed.items()}

    def _check_moves(self) -> None:
        for group, replayed in self._replayed.items():
            # A replica that began with a snapshot may not have fetched the older entries yet. If no replica
            # reaches back to the truncation point, a needed message may thus rightly be in none. The same holds
            # if the older entries and the kept files were left unread.
            first_index = min(member.replica.first_index for member in self._groups[group])
            if first_index > replayed.released + 1 or self._logs.read_after(group):
                replayed.final_needs = []
        compared = compare_copies(self._send_copies, self._tasks)
        logs = [move_audit.MoveLog(log, self._replayed[log.group]) for log in self._moved]
        evidence = self._logs.evidence
        running = {member.group for member in self._logs.planned if member.running}
        unknown_ends = {*evidence.unknown_majorities, *running}
        self._tally.merge(move_audit.check_moves(logs, compared, unknown_ends, evidence.catalog))

    def _send_copies(self, shuffle: Shuffle, split: SplitOffsets) -> list[GroupCopies]:
        work = (
            partial(send_portion, log_number, log, portion, split)
            for log_number, log in enumerate(self._moved)
            for portion in portions(self._groups[log.group], once=True)
        )
        for _ in shuffle.stream(work):  # The tasks only fill the shuffle.
            pass
        return self._moved

    def _check_machines(self) -> None:
        result = machine(
            self._logs.planned,
            entries_max=self._options.machine_entries_max,
            tasks=self._tasks,
            replayed=self._replayed_whole,
        )
        self._tally.extend(result.findings)
        self._tally.count(
            "machine",
            result.checked,
            digests_compared=result.compared,
            covered=result.covered,
            unchecked=result.unchecked,
        )


def _check_task(
    choice: CopyChoice,
    intervals: Sequence[ReplicaInterval],
    output: ShuffleOutput,
    *,
    sends_batches: bool,
    has_moves: bool,
) -> list[ComparedInterval]:
    batch_output = output if sends_batches else None
    return [check_copies(interval, choice, batch_output, has_moves=has_moves) for interval in intervals]


class LogAudit:
    """One audit of some nodes' logs.

    `sources` names the nodes in the report. `logs` is a scan that the caller has made already.
    """

    def __init__(
        self,
        sources: tuple[str, ...],
        nodes: Sequence[NodeFiles],
        options: AuditOptions,
        logs: ScannedLogs | None = None,
    ) -> None:
        self._begun = time.monotonic()
        self._sources = sources
        self._nodes = nodes
        self._options = options
        self._logs = logs

    def is_small(self) -> bool:
        """Whether the logs, and the producers' ledgers, are too small to need Spark.

        Counting the entries takes a scan. If the logs are small, `run` reuses it.
        """
        ledgers = self._options.ledgers
        if ledgers is not None and not ledgers.is_small:
            return False
        stored_bytes = 0
        for size in self._file_sizes():
            stored_bytes += size
            if stored_bytes > SMALL_BYTES:
                return False
        logs = read_logs(self._nodes, IN_PROCESS, self._options.scope)
        if logs.entries > SMALL_ENTRIES:
            return False
        self._logs = logs
        return True

    def _file_sizes(self) -> Iterator[int]:
        scope = self._options.scope
        for node, group in replicas_in(self._nodes, scope):
            # A running node may delete a file meanwhile. The scan reports what is missing.
            with suppress(FileNotFoundError, Busy):
                yield from _log_sizes(node.directory / f"{GROUP_PREFIX}{group}", scope.span.since)

    def run(self, tasks: TaskRunner, progress: Callable[[str, int, int], None]) -> AuditReport:
        """Run the audits. `progress` gets the name of each step as it begins, its number, and the number of steps."""
        steps = ["reading headers", *self._options.chosen, "done"]

        def begins(step: str) -> None:
            progress(step, steps.index(step) + 1, len(steps))

        scope = self._options.scope
        begins("reading headers")
        logs = read_logs(self._nodes, tasks, scope) if self._logs is None else self._logs
        runner = AuditRunner(logs, self._options, tasks)
        summaries = tuple(runner.run(begins))
        begins("done")
        coverage = logs.evidence.coverage.plus(Coverage(notes=tuple(_starts_of_reading(logs))))
        if scope.span.since is not None and _is_in_the_future(scope.span.since, logs):
            coverage = coverage.plus(
                Coverage(missing=("--since is in the future; a time without an offset is in UTC",))
            )
        if (ledgers := self._options.ledgers) is not None:
            coverage = coverage.plus(ledgers.coverage(logs.evidence.cluster_ids))
        return AuditReport(
            directories=self._sources,
            nodes=tuple(sorted({member.node for member in logs.planned})),
            groups=len({member.group for member in logs.planned}),
            messages=runner.messages,
            copies=runner.copies,
            seconds=time.monotonic() - self._begun,
            audits=summaries,
            history=tuple(start.to_map() for start in runner.history.beginnings),
            coverage=coverage,
            activity=runner.activity.rows(logs.evidence.catalog.names),
            balance=runner.stretches.balances(logs.evidence.catalog.names),
            queue_names=logs.evidence.catalog.names,
        ).within(scope)


def _starts_of_reading(logs: ScannedLogs) -> Iterator[str]:
    """A note for each group, which says from where on all its replicas were read."""
    for group, members in by_group(one for one in logs.planned if one.is_narrowed).items():
        base = max((one.replica.base for one in members), key=attrgetter("index"))
        yield f"group {group}: audited from its snapshot of {utc(base.log_time)}, at entry {base.index}"


def _is_in_the_future(log_time: int, logs: ScannedLogs) -> bool:
    """Whether neither this machine's clock nor any log has reached a time."""
    lasts = (entry_at(one.directory, one.replica, one.replica.last_index) for one in logs.planned)
    return log_time > RealClock().wall() and all(last.log_time < log_time for last in lasts if last is not None)


def _log_sizes(replica: Location, since: int | None) -> Iterator[int]:
    names = list_names(replica)
    view = None if since is None else recent_view(replica, names, since)
    for name in names if view is None else view.names():
        if name.endswith((".log", ".kept")):
            with suppress(FileNotFoundError), closing(open_file(replica, name)) as file:
                yield file.size()
