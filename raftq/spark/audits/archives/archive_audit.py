"""Audits a log archive: verifies its records, joins the results of its intervals, and makes the report.

`raftq.spark.run.audit` calls it. The archive's records are a hash chain of manifest files that name its
intervals: for each Raft group, a snapshot and the entries after it. Each interval is checked alone, as an
`IntervalPart`, which gives a summary. Summaries are saved in the archive for the next audit, and are joined in
log order to check what crosses their boundaries. Entries are lost if the archive has them but the cluster went
on without them, after a restore or a forced recovery.

The user may give the digest of a record from an earlier report (`--extends`). The *anchor* is what the
archive contained as of that record.

Rules:

1. The archiver may run meanwhile. So files are listed after the records are read, when every file that
   they name has been written. A file that is then missing is no gap if a later prune explains it.
2. Saved results lie where the archive's writers can forge them. With an anchor, each interval that is new
   or longer since then is read, so forged entries cannot bring a forged result along. A writer can still
   damage an older interval and hide that in its saved result. Only a full audit, which trusts none, finds it.
3. An interval that is lost as a whole is not joined. The cluster has reused its indexes and offsets, so
   the join would report false violations.
"""

import time
from bisect import bisect_left
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from operator import attrgetter
from typing import Final

from raftq.archive.chain import later_prunes, verify_chain
from raftq.archive.pruning import describe_strays, find_strays
from raftq.archive.record_format import ArchivedInterval, folder
from raftq.archive.repository import ArchiveRepository
from raftq.base.env.clock import RealClock
from raftq.base.limits import MIB
from raftq.base.text.quantities import counted
from raftq.errors import Corrupted
from raftq.past.catalog import Metadata, catalog_from
from raftq.past.replica_coverage import Coverage
from raftq.spark.archived_logs.interval_parts import IntervalPart, PartKey, lay_out, parts_of
from raftq.spark.audit_report import AuditReport, AuditSummary, Scope
from raftq.spark.audits.acknowledged import LogEnd
from raftq.spark.audits.archives.archive_evidence import ArchiveEvidence, CheckedInterval
from raftq.spark.audits.archives.expectations import Expectations
from raftq.spark.audits.archives.interval_results import IntervalResults, ResultCache
from raftq.spark.audits.intervals import IntervalSummary, JoinedResults, LedgerCheck, audit_intervals
from raftq.spark.ledger import Ledgers
from raftq.spark.task_runner import TaskRunner

SMALL_BYTES: Final = 8 * MIB
"""Below this size, this process is done about as soon as Spark would be."""

_ONE_COPY: Final = (
    "a log archive is one copy of each log: it cannot show that the replicas agree, or that the "
    "nodes still store every unsettled message; `raftq audit --url` checks that"
)
_NO_EXPECTATIONS: Final = Expectations()

_Progress = Callable[[str, int, int], None]


class ArchiveAudit:
    """One audit of a log archive.

    Construction reads the archive's records and plans the work, which needs no Spark.

    Args:
        repository: The archive.
        chosen: The names of the audits to run.
        ledgers: The producers' own lists of acknowledged messages, which the archive must contain.
        is_complete: Whether the user claims that the ledgers have all of their producers' messages.
        is_full: Whether to ignore the results that earlier audits have saved.
        passphrases: Candidates for decrypting the metadata group's log.
        expectations: What the user demands of the archive.
        queues: The names or ids of the queues to audit; by default all.
        now: Replaces the auditor's wall clock, in microseconds.

    Raises: AuthenticationFailed, QueueNotFound, UnsupportedVersion, and what the store raises.
    """

    def __init__(
        self,
        repository: ArchiveRepository,
        chosen: Sequence[str],
        ledgers: Ledgers | None = None,
        *,
        is_complete: bool = False,
        is_full: bool = False,
        passphrases: Sequence[str] = (),
        expectations: Expectations = _NO_EXPECTATIONS,
        queues: Sequence[str] = (),
        now: int | None = None,
    ) -> None:
        self._begun = time.monotonic()
        self._repository = repository
        self._audit_names = chosen
        self._ledgers = ledgers
        self._are_ledgers_complete = is_complete
        self._is_full = is_full
        self._expectations = expectations
        self._chain = verify_chain(repository, expectations.extends)
        # The clock is read after the records, so that they do not seem to be from the future. It is read
        # before the checks, so that a slow audit does not make the archive seem older than `--max-age`.
        self._now = RealClock().wall() if now is None else now
        self._contents = self._chain.contents()
        catalog = catalog_from(Metadata(groups=self._contents.groups, queues=self._contents.queues))
        self._scope = Scope.of(queues, catalog, expectations.span)
        if ledgers is not None:
            ledgers.choose(self._scope.queues)
        is_encrypted = bool(self._contents.origin.salt)
        if is_encrypted and passphrases:
            repository.unlock(self._contents.origin, passphrases)
        anchored = self._chain.anchor.intervals() if self._chain.anchor else ()
        self._anchored_files = {PartKey.of(interval): interval.files for interval in anchored}
        versions = self._list_files()
        self._strays = find_strays(versions, self._contents)  # No record names these files.
        self._cache = ResultCache(repository.store, versions, self._trusts_saved_result)
        self._results = self._plan()
        self._checked: dict[PartKey, CheckedInterval] = {}
        self._violations_in_lost_intervals: list[str] = []

    def _list_files(self) -> dict[str, str]:
        """Map the name of each file in the groups' folders to its version in the store."""
        store = self._repository.store
        return {
            f"{group_folder}/{name}": version
            for group_folder in map(folder, self._contents.logs)
            for name, version in store.versions(group_folder).items()
        }

    def _trusts_saved_result(self, interval: ArchivedInterval) -> bool:
        if self._is_full:
            return False
        if self._expectations.extends is None:
            return True
        # Whoever has added an interval or a file since the anchor could also save a false result for it.
        return self._anchored_files.get(PartKey.of(interval)) == interval.files

    def _plan(self) -> IntervalResults:
        """Select the intervals that overlap the user's span of time, in the groups of the chosen queues."""
        selected: list[IntervalPart] = []
        for group, log in sorted(self._contents.logs.items()):
            if not self._scope.has_group(group):
                continue
            parts = parts_of(self._repository, log.intervals)
            if self._contents.is_gone(group):
                # A restore or a forced recovery has taken the whole group from the cluster.
                parts = [part._replace(is_lost=True) for part in parts]
            for part, window in zip(parts, lay_out(log).windows, strict=True):
                is_in_span = self._expectations.overlaps(window.since, window.until)
                # A placeholder only marks where a pruned log ended, and has no files to check.
                if is_in_span and not part.interval.is_placeholder:
                    selected.append(part)
        return IntervalResults(selected, self._cache)

    def is_small(self) -> bool:
        """Whether `run` reads so little that starting Spark would not pay."""
        if self._ledgers is not None and not self._ledgers.is_small:
            return False
        # A saved result cannot be compared with a ledger, so with ledgers any interval may be read.
        has_ledgers = self._ledgers is not None
        may_be_read = self._results.parts if has_ledgers else self._results.pending.values()
        size = sum(file.size for part in may_be_read for file in part.interval.files)
        return size < SMALL_BYTES

    def run(self, tasks: TaskRunner, progress: _Progress) -> AuditReport:
        joined = self._join_despite_changes(tasks, progress)
        if any(checked.outcome.is_missing for checked in self._checked.values()):
            # A prune during the audit must not be reported as a gap.
            self._drop_pruned()
        # Nothing else deletes the saved results of pruned intervals.
        self._cache.keep_only(self._contents.intervals())
        evidence = ArchiveEvidence(self._chain, self._contents, self._expectations, self._scope, self._now)
        timeline = evidence.assess(self._checked, self._results.audited_count)
        audits = tuple(map(_without_claim_about_replicas, joined.audits))
        coverage = Coverage(notes=(_ONE_COPY,))  # The findings about the evidence itself.
        coverage = coverage.plus(evidence.coverage)
        coverage = coverage.plus(self._coverage_of_run(audits))
        if self._ledgers is not None:
            coverage = coverage.plus(self._ledger_coverage(self._ledgers, audits))
        names = self._contents.names
        groups_read = {key.group for key, checked in self._checked.items() if checked.has_summary}
        progress("done", 1, 1)
        return AuditReport(
            directories=(str(self._repository.store),),
            nodes=(),
            groups=len(groups_read),
            messages=joined.messages,
            copies=joined.messages,
            seconds=time.monotonic() - self._begun,
            audits=audits,
            coverage=coverage,
            activity=joined.activity.rows(names),
            balance=joined.stretches.balances(names),
            archive=timeline,
            queue_names=names,
        ).within(self._scope)

    def _join_despite_changes(self, tasks: TaskRunner, progress: _Progress) -> JoinedResults:
        """Join the intervals, and start over if one of them cannot be read a second time.

        The first read turns damage into a finding. But the join reads some intervals again, to compare
        them with a ledger for example, and there damage raises Corrupted. Either the interval was pruned
        meanwhile, or its saved result has hidden the damage.
        """
        has_fallen_back_to_full = False
        while True:
            try:
                return self._join(tasks, progress)
            except Corrupted:
                was_pruned = self._drop_pruned()
                if not was_pruned:
                    if has_fallen_back_to_full:
                        raise
                    # The next attempt uses no saved result, so that its first read reports the damage. That
                    # includes the results that this audit has saved, because the damage may be newer.
                    has_fallen_back_to_full = True
                    self._is_full = True
                    self._cache.forget_own()
            self._results = self._plan()
            if self._ledgers is not None:
                # The failed attempt has consumed their rows.
                self._ledgers.rewind()

    def _join(self, tasks: TaskRunner, progress: _Progress) -> JoinedResults:
        self._checked = {}
        self._violations_in_lost_intervals = []
        ledger_check = self._ledger_check()
        summaries = self._summaries_to_join(tasks, progress)
        joined = audit_intervals(summaries, tasks, self._audit_names, ledger_check, self._scope)
        # The join names a failed part by one of its entries. Lost parts are left out of the search:
        # they were not joined, and the indexes of the others ascend only without them.
        surviving_by_group: dict[int, list[IntervalPart]] = {}
        for part in self._results.parts:
            if not part.is_lost:
                surviving_by_group.setdefault(part.group, []).append(part)
        for entry in joined.failed:
            parts = surviving_by_group[entry.group]
            position = bisect_left(parts, entry.index, key=attrgetter("last"))
            self._mark_violation(parts[position])
        return joined

    def _ledger_check(self) -> LedgerCheck | None:
        if self._ledgers is None:
            return None
        newest_intervals = (log.current for log in self._contents.logs.values())
        ends = {
            int(interval.group): LogEnd(index=interval.end.index, term=interval.term) for interval in newest_intervals
        }
        return LedgerCheck(
            ledgers=self._ledgers,
            is_complete=self._are_ledgers_complete,
            archive_ends=ends,
            find_lost=self._readable_lost_entries,
            unread=self._unread(),
        )

    def _unread(self) -> dict[int, int]:
        """By group, the last entry before the intervals that `--since` has selected."""
        since = self._expectations.since
        firsts = {part.group: part.start for part in reversed(self._results.parts) if not part.is_lost}
        return {group: start.index for group, start in firsts.items() if since is not None and start.log_time <= since}

    def _summaries_to_join(
        self, tasks: TaskRunner, progress: _Progress
    ) -> Iterator[tuple[IntervalPart, IntervalSummary]]:
        """Note each part's outcome in `_checked`, and yield the summaries of those that are not lost."""
        steps = len(self._results.pending) + 1
        outcomes = self._results.stream(tasks, lambda step, done: progress(step, done, steps))
        for part, outcome in outcomes:
            summary = IntervalSummary.decode(outcome.summary)
            self._checked[part.key] = CheckedInterval(
                part=part,
                outcome=outcome._replace(summary=b""),
                last_entry_at=None if summary is None else summary.until,
            )
            if summary is None:
                # `ArchiveEvidence` reports a damaged interval, and `_coverage_of_run` an encrypted one.
                continue
            if part.is_lost:
                self._audit_alone(part, summary, tasks)
            else:
                yield part, summary

    def _readable_lost_entries(self) -> list[IntervalPart]:
        """The lost entries: whole intervals, and the end of each that a restore or recovery has cut short.

        If a ledger names one of these entries, the cluster has lost a message that it had acknowledged.
        """
        readable = (checked.part for checked in self._checked.values() if checked.has_summary)
        lost_parts = (part.lost_entries() for part in readable)
        return [part for part in lost_parts if part is not None]

    def _audit_alone(self, part: IntervalPart, summary: IntervalSummary, tasks: TaskRunner) -> None:
        """Audit a lost interval. The cluster did commit it once, so a violation in it still counts."""
        alone = audit_intervals([(part, summary)], tasks, self._audit_names, scope=self._scope)
        if not alone.failed:
            return
        self._mark_violation(part)
        names = self._contents.names
        for audit in alone.audits:
            for finding in audit.findings:
                if not finding.is_note:
                    text = f"({finding.audit}) {finding.describe(names)}"
                    self._violations_in_lost_intervals.append(text)

    def _mark_violation(self, part: IntervalPart) -> None:
        self._checked[part.key] = self._checked[part.key]._replace(has_violation=True)

    def _drop_pruned(self) -> bool:
        """Forget the intervals that were pruned after the records were read. Returns whether there were any."""
        contents = self._contents
        firsts = later_prunes(self._repository.store, contents, self._list_files())
        contents.prune(firsts)
        return bool(firsts)

    def _coverage_of_run(self, audits: Sequence[AuditSummary]) -> Coverage:
        """What the report must say beyond the joined audits and the findings of `ArchiveEvidence`."""
        missing = []
        notes = []
        if all(audit.skipped for audit in audits):
            # Otherwise a run that has checked nothing would pass.
            missing.append("none of the chosen audits can run on a log archive")
        if self._strays:
            notes.append(f"{describe_strays(self._strays)}; they are left from a kill, or newer than this audit")
        if any(checked.part.is_locked and not checked.has_summary for checked in self._checked.values()):
            notes.append(
                "the metadata group's log is encrypted; without the passphrase, only its checksums are verified"
            )
        if self._cache.problem:
            notes.append(f"results were not saved, so the next audit repeats this work: {self._cache.problem}")
        return Coverage(missing=tuple(missing), conflicts=tuple(self._violations_in_lost_intervals), notes=tuple(notes))

    def _ledger_coverage(self, ledgers: Ledgers, audits: Sequence[AuditSummary]) -> Coverage:
        """Report ledgers of another cluster, and rows that the user wanted checked but that were not."""
        origin = self._contents.origin
        # A recovery or a relocation changes the cluster's id, and a ledger may have any of them. The id of
        # the cluster that was archived last comes first, because the message about a mismatch names it.
        hexadecimal_ids = (origin.owner, *origin.clusters)
        cluster_ids = tuple(int(text, 16) for text in hexadecimal_ids if text)
        coverage = ledgers.coverage(cluster_ids, "the archive")
        for audit in audits:
            if audit.name != "acknowledged":
                continue
            beyond_end = audit.figures.get("beyond_end", 0)
            # An archive lags behind its cluster, so some newer rows are normal. They matter if the user
            # wants every row accounted for, or if a pass would rest on no row at all.
            if beyond_end and (self._are_ledgers_complete or not audit.checked):
                text = (
                    f"{counted(beyond_end, 'message in the ledger is', 'messages in the ledger are', grouped=True)} "
                    "newer than the archive's end"
                )
                return coverage.plus(Coverage(missing=(text,)))
        return coverage


def _without_claim_about_replicas(audit: AuditSummary) -> AuditSummary:
    """Show a passing `machine` audit as skipped, because "passed" would claim that the replicas agree.

    It still runs on one copy, and still fails if a snapshot differs from the replay.
    """
    if audit.name == "machine" and audit.passed:
        return replace(audit, skipped="needs the nodes' logs")
    return audit
