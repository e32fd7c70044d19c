"""Audits a log archive: verifies its records, joins the results of its intervals, and makes the report."""

import time
from bisect import bisect_left
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from typing import Final

from raftq.archive.chain import later_prunes
from raftq.archive.format import Interval, folder
from raftq.archive.reader import verify_chain
from raftq.archive.repository import ArchiveRepository
from raftq.archive.strays import describe_strays, find_strays
from raftq.env.clock import RealClock
from raftq.errors import Corrupted
from raftq.limits import MIB
from raftq.past.coverage import Coverage
from raftq.spark.archives.cache import ResultCache
from raftq.spark.archives.evidence import Checked, Evidence
from raftq.spark.archives.expectations import Expectations
from raftq.spark.archives.layout import lay_out
from raftq.spark.archives.parts import Part, PartKey, parts_of
from raftq.spark.archives.results import Results
from raftq.spark.audits.acknowledged import LogEnd
from raftq.spark.audits.intervals import Joined, LedgerCheck, Summary, audit_intervals
from raftq.spark.ledger import Ledgers
from raftq.spark.report import AuditReport, AuditSummary
from raftq.spark.tasks import Tasks

SMALL_BYTES: Final = 8 * MIB
"""Below this size, this process is done about as soon as Spark would be."""

_ONE_COPY: Final = (
    "a log archive is one copy of each log: it cannot show that the replicas agree, or that the "
    "nodes still store every unsettled message; `raftq audit --url` checks that"
)
_NO_EXPECTATIONS: Final = Expectations()

_Progress = Callable[[str, int, int], None]


class ArchiveAudit:
    """Reads the archive's records, which needs no Spark. `now` replaces the clock.

    Raises: AuthenticationFailed, UnsupportedVersion, and what the store raises.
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
        now: int | None = None,
    ) -> None:
        self._begun = time.monotonic()
        self._repository = repository
        self._chosen = chosen
        self._ledgers = ledgers
        self._is_complete = is_complete
        self._is_full = is_full
        self._expectations = expectations
        self._chain = verify_chain(repository, expectations.extends)
        # Taken after the records and before the long part, so that the audit's own duration is no age.
        self._now = RealClock().wall() if now is None else now
        self._contents = self._chain.contents()
        if self._contents.origin.salt and passphrases:
            repository.unlock(self._contents.origin, passphrases)
        anchored = self._chain.anchor.intervals() if self._chain.anchor else ()
        self._anchored_files = {PartKey(each.group, each.number): each.files for each in anchored}
        versions = self._list_files()
        self._strays = find_strays(versions, self._contents)
        self._cache = ResultCache(repository.store, versions, self._trusts_saved_result)
        self._results = self._plan()
        self._checked: dict[PartKey, Checked] = {}
        self._lost_findings: list[str] = []

    def _list_files(self) -> dict[str, str]:
        store = self._repository.store
        return {
            f"{each}/{name}": version
            for each in map(folder, self._contents.logs)
            for name, version in store.versions(each).items()
        }

    def _trusts_saved_result(self, interval: Interval) -> bool:
        """Whoever can add an interval can also save a false result for it."""
        if self._is_full:
            return False
        anchored = self._anchored_files.get(PartKey(interval.group, interval.number))
        return self._expectations.extends is None or anchored == interval.files

    def _plan(self) -> Results:
        chosen: list[Part] = []
        for group, log in sorted(self._contents.logs.items()):
            parts = parts_of(self._repository, log.intervals)
            if self._contents.is_gone(group):
                parts = [each._replace(is_lost=True) for each in parts]
            for part, window in zip(parts, lay_out(log).windows, strict=True):
                is_chosen = self._expectations.overlaps(window.since, window.until)
                if is_chosen and not part.interval.is_placeholder:
                    chosen.append(part)
        return Results(chosen, self._cache)

    def is_small(self) -> bool:
        """Only the intervals that `run` may read count."""
        if self._ledgers is not None and not self._ledgers.is_small:
            return False
        parts = self._results.parts if self._ledgers else self._results.pending.values()
        return sum(file.size for each in parts for file in each.interval.files) < SMALL_BYTES

    def run(self, tasks: Tasks, progress: _Progress, *, allow_partial: bool = False) -> AuditReport:
        joined = self._join_despite_changes(tasks, progress)
        if any(each.outcome.is_missing for each in self._checked.values()):
            self._drop_pruned()
        self._cache.keep_only(self._contents.intervals())
        evidence = Evidence(self._chain, self._contents, self._expectations, self._now)
        timeline = evidence.timeline(self._checked, self._results.audited)
        audits = tuple(map(_for_one_copy, joined.audits))
        coverage = Coverage(notes=(_ONE_COPY,)).plus(evidence.coverage).plus(self._limits(audits))
        if self._ledgers is not None:
            coverage = coverage.plus(self._ledger_coverage(self._ledgers, audits))
        names = self._contents.names
        progress("done", 1, 1)
        return AuditReport(
            directories=(str(self._repository.store),),
            nodes=(),
            groups=len(
                {key.group for key, each in self._checked.items() if each.until is not None}
            ),
            messages=joined.messages,
            copies=joined.messages,
            seconds=time.monotonic() - self._begun,
            audits=audits,
            coverage=coverage,
            activity=joined.activity.rows(names),
            archive=timeline,
            allow_partial=allow_partial,
            queue_names=names,
        )

    def _join_despite_changes(self, tasks: Tasks, progress: _Progress) -> Joined:
        """Some checks read an interval a second time. By then it can be pruned, or turn out to be damaged."""
        has_read_all = False
        while True:
            try:
                return self._join(tasks, progress)
            except Corrupted:
                was_pruned = self._drop_pruned()
                if has_read_all and not was_pruned:
                    raise
                if not was_pruned:  # A saved result has hidden damage, which a full read reports.
                    self._is_full = has_read_all = True
                    self._cache.forget_own()
            self._results = self._plan()
            if self._ledgers is not None:
                self._ledgers.rewind()

    def _join(self, tasks: Tasks, progress: _Progress) -> Joined:
        self._checked, self._lost_findings = {}, []
        against = None
        if self._ledgers is not None:
            currents = (log.current for log in self._contents.logs.values())
            ends = {int(each.group): LogEnd(each.end.index, each.term) for each in currents}
            against = LedgerCheck(self._ledgers, self._is_complete, ends, self._lost_entries)
        summaries = self._summaries(tasks, progress)
        joined = audit_intervals(summaries, tasks, self._chosen, against)
        surviving = [each for each in self._results.parts if not each.is_lost]
        for place in joined.failed:
            position = bisect_left(surviving, place, key=lambda each: (each.group, each.last))
            self._mark_violation(surviving[position])
        return joined

    def _summaries(self, tasks: Tasks, progress: _Progress) -> Iterator[tuple[Part, Summary]]:
        """Those to be joined. A lost interval is judged by itself."""
        steps = len(self._results.pending) + 1
        outcomes = self._results.stream(tasks, lambda step, done: progress(step, done, steps))
        for part, outcome in outcomes:
            summary = Summary.decode(outcome.summary)
            until = None if summary is None else summary.until
            self._checked[part.key] = Checked(part, outcome._replace(summary=b""), until)
            if summary is None:
                continue
            if part.is_lost:
                self._judge_alone(part, summary, tasks)
            else:
                yield part, summary

    def _lost_entries(self) -> list[Part]:
        """Of the intervals that could be read."""
        readable = (each.part for each in self._checked.values() if each.until is not None)
        return [lost for each in readable if (lost := each.lost_entries())]

    def _judge_alone(self, part: Part, summary: Summary, tasks: Tasks) -> None:
        alone = audit_intervals([(part, summary)], tasks, self._chosen)
        if alone.failed:
            self._mark_violation(part)
            names = self._contents.names
            found = (f for audit in alone.audits for f in audit.findings if not f.is_note)
            self._lost_findings += (f"({each.audit}) {each.describe(names)}" for each in found)

    def _mark_violation(self, part: Part) -> None:
        self._checked[part.key] = self._checked[part.key]._replace(has_violation=True)

    def _drop_pruned(self) -> bool:
        """Returns whether intervals were pruned after the records were read."""
        contents = self._contents
        firsts = later_prunes(self._repository.store, contents, self._list_files())
        contents.prune(firsts)
        return bool(firsts)

    def _limits(self, audits: Sequence[AuditSummary]) -> Coverage:
        missing, notes = [], []
        if all(each.skipped for each in audits):
            missing.append("none of the chosen audits can run on a log archive")
        if self._strays:
            notes.append(
                f"{describe_strays(self._strays)}; they are left from a kill, or newer than this audit"
            )
        if any(each.part.is_locked and each.until is None for each in self._checked.values()):
            notes.append(
                "the metadata group's log is encrypted; without the passphrase, only its checksums "
                "are verified"
            )
        if problem := self._cache.problem:
            notes.append(f"results were not saved, so the next audit repeats this work: {problem}")
        return Coverage(tuple(missing), tuple(self._lost_findings), tuple(notes))

    def _ledger_coverage(self, ledgers: Ledgers, audits: Sequence[AuditSummary]) -> Coverage:
        origin = self._contents.origin
        ids = tuple(int(each, 16) for each in (origin.owner, *origin.clusters) if each)
        coverage = ledgers.coverage(ids, "the archive")
        for audit in audits:
            if audit.name != "acknowledged":
                continue
            unchecked = audit.figures.get("unchecked", 0)
            beyond_end = audit.figures.get("beyond_end", 0)
            if beyond_end and (self._is_complete or not audit.checked):
                text = f"{beyond_end:,} messages in the ledger are newer than the archive's end"
                return coverage.plus(Coverage(missing=(text,)))
            if unchecked and not audit.checked:
                text = f"none of the {unchecked:,} messages in the ledger is in the audited span"
                return coverage.plus(Coverage(missing=(text,)))
        return coverage


def _for_one_copy(audit: AuditSummary) -> AuditSummary:
    """`machine` can find a snapshot that differs from the replay here, but it cannot compare replicas."""
    if audit.name == "machine" and audit.passed:
        return replace(audit, skipped="needs the nodes' logs")
    return audit
