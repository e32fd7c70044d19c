"""Audits a log archive: checks the intervals that have no saved result, and joins all results."""

import time
from bisect import bisect_left
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Final

from msgspec.structs import replace

from raftq.archive.format import Head, Interval, SavedCatalog
from raftq.archive.repository import ArchiveRepository
from raftq.archive.writer import describe_break
from raftq.errors import Corrupted
from raftq.ids import METADATA_GROUP, GroupId
from raftq.limits import MIB
from raftq.past.coverage import Coverage
from raftq.past.record import utc
from raftq.spark.archives.cache import ResultCache, Saved
from raftq.spark.archives.parts import Outcome, Part, check_part, parts_of
from raftq.spark.audits.intervals import Summary, audit_intervals
from raftq.spark.ledger import Ledgers
from raftq.spark.report import AuditReport
from raftq.spark.tasks import Tasks
from raftq.spark.timeline import Span, Timeline, merged

SMALL_BYTES: Final = 8 * MIB
"""Below this size, this process is done about as soon as Spark would be."""

_THREADS: Final = 16
_ONE_COPY: Final = (
    "a log archive is one copy of each log: it cannot show that the replicas agree, or that the "
    "nodes still store every unsettled message; `raftq audit --url` checks that"
)


class ArchiveAudit:
    """Reads the archive's records, which needs no Spark.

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
    ) -> None:
        self._begun = time.monotonic()
        self._repository = repository
        self._chosen = chosen
        self._ledgers = ledgers
        self._is_complete = is_complete
        self._coverage = Coverage(notes=(_ONE_COPY,))
        self._head, self._catalog = Head([], []), SavedCatalog()
        try:
            self._head = repository.head()
            self._catalog = repository.catalog()
        except Corrupted as error:
            self._report_damage("", Outcome.of(error))
        if self._head.salt and passphrases:
            repository.unlock(self._head, passphrases)
        self._cache = ResultCache(repository.store, self._head.groups)
        self._outcomes: dict[tuple[int, int], Outcome] = {}
        self._parts: dict[tuple[int, int], Part] = {}
        self._untils: dict[tuple[int, int], int] = {}
        """The last log time of each interval that has a summary."""
        self._failed: set[tuple[int, int]] = set()
        self._load = (lambda _: Saved()) if is_full else self._cache.load
        self._audited = 0
        with ThreadPoolExecutor(_THREADS) as pool:
            for group, saved in sorted(self._head.groups.items()):
                numbers = range(saved.first, saved.current.number + 1)
                intervals = filter(None, pool.map(partial(self._interval, group), numbers))
                self._parts |= {_key(each): each for each in parts_of(repository, intervals)}
            parts = self._parts.values()
            current = pool.map(lambda part: self._load(part).is_current, parts)
            self._pending = {
                _key(p): p for p, is_it in zip(parts, current, strict=True) if not is_it
            }

    def _interval(self, group: GroupId, number: int) -> Interval | None:
        try:
            return self._repository.interval(self._head, group, number)
        except Corrupted as error:
            self._outcomes[group, number] = Outcome.of(error)
            return None

    def is_small(self) -> bool:
        """Only the intervals that `run` may read count."""
        if self._ledgers is not None and not self._ledgers.is_small:
            return False
        parts = (self._parts if self._ledgers else self._pending).values()
        return sum(file.size for each in parts for file in each.interval.files) < SMALL_BYTES

    def run(
        self,
        tasks: Tasks,
        progress: Callable[[str, int, int], None],
        *,
        allow_partial: bool = False,
    ) -> AuditReport:
        chosen, ledgers = self._chosen, self._ledgers
        steps = len(self._pending) + 1
        summaries = self._summaries(tasks, lambda step, done: progress(step, done, steps))
        joined = audit_intervals(summaries, tasks, chosen, ledgers, is_complete=self._is_complete)
        surviving = [each for each in self._parts.values() if not each.is_lost]
        for place in joined.failed:
            at = bisect_left(surviving, place, key=lambda each: (each.group, each.last))
            self._failed.add(_key(surviving[at]))
        timeline = self._timeline()
        self._report_limits()
        if ledgers is not None:
            ids = tuple(int(each, 16) for each in reversed(self._head.clusters))
            self._coverage = self._coverage.plus(ledgers.coverage(ids, "the archive"))
        progress("done", steps, steps)
        return AuditReport(
            directories=(str(self._repository.store),),
            nodes=(),
            groups=len({group for group, _ in self._untils}),
            messages=joined.messages,
            copies=joined.messages,
            seconds=time.monotonic() - self._begun,
            audits=joined.audits,
            coverage=self._coverage,
            activity=joined.activity.rows(self._catalog.names),
            archive=timeline,
            allow_partial=allow_partial,
        )

    def _task(self, part: Part) -> Callable[[], Outcome]:
        saved = self._load(part).summary
        self._audited += saved is None
        return partial(check_part, part, saved)

    def _results(
        self, tasks: Tasks, progress: Callable[[str, int], None]
    ) -> Iterator[tuple[Part, Outcome]]:
        """Of all intervals, in order. Only a window of new results and one of saved ones are held."""
        new, done = tasks.stream(map(self._task, self._pending.values())), 0
        with ThreadPoolExecutor(_THREADS) as pool:
            others = (part for key, part in self._parts.items() if key not in self._pending)
            saved = (each for own in tasks.windows(others) for each in pool.map(self._load, own))
            for key, part in self._parts.items():
                if key in self._pending:
                    progress("reading intervals", done)
                    outcome, done = next(new), done + 1
                    self._cache.save(part, outcome)
                elif (result := next(saved)).is_current:
                    outcome = Outcome(result.summary or b"")
                else:  # Another audit has replaced it meanwhile.
                    (outcome,) = tasks.run([self._task(part)])
                yield part, outcome
        progress("joining intervals", done)

    def _summaries(
        self, tasks: Tasks, progress: Callable[[str, int], None]
    ) -> Iterator[tuple[Part, Summary]]:
        """Those to be joined. A lost interval is judged by itself."""
        for part, outcome in self._results(tasks, progress):
            self._outcomes[_key(part)] = outcome._replace(summary=b"")
            if (summary := Summary.decode(outcome.summary)) is None:
                continue
            self._untils[_key(part)] = summary.until
            if not part.is_lost:
                yield part, summary
            elif (alone := audit_intervals([(part, summary)], tasks, self._chosen)).failed:
                self._failed.add(_key(part))
                found = (f for one in alone.audits for f in one.findings if not f.is_note)
                self._add(conflicts=tuple(f"({each.audit}) {each}" for each in found))
        if self._parts:
            self._cache.keep_only(self._parts.values())
        if any(each.is_missing for each in self._outcomes.values()):
            self._drop_pruned()

    def _drop_pruned(self) -> None:
        """A running archiver may have pruned intervals meanwhile."""
        for group, now in self._repository.head().groups.items():
            if (before := self._head.groups.get(group)) and before.first < now.first:
                for number in range(before.first, now.first):
                    self._outcomes.pop((group, number), None)
                self._head.groups[group] = replace(before, first=now.first, since=now.since)

    def _timeline(self) -> Timeline:
        """Also reports the gaps and the damage, with their times."""
        spans, truncated = list[Span](), list[int]()
        for group, saved in sorted(self._head.groups.items()):
            numbers, reached = (
                range(saved.first, saved.current.number + 1),
                int(saved.since or saved.until),
            )
            for number in numbers:
                part, outcome = self._parts.get((group, number)), self._outcomes[group, number]
                later = (self._parts.get((group, n)) for n in range(number + 1, numbers.stop))
                following = next(filter(None, later), None)
                until = saved.until if following is None else _preceded_at(following.interval)
                if part and (after := part.interval.after):
                    self._add(missing=(describe_break(part.interval, after),))
                    if after.log_time < part.interval.since:
                        spans.append(Span(group, "gap", after.log_time, part.interval.since))
                    reached = max(reached, part.interval.since)
                elif part and number == saved.first and part.start.index:
                    truncated.append(saved.since)
                if part and following and following.interval.number > number + 1:
                    until = part.interval.end.log_time
                span = Span(group, "audited", reached, max(until, reached))
                spans += self._spans(span, part, outcome)
                reached = span.until
        since = max(truncated, default=min((each.since for each in spans), default=0))
        return Timeline(
            merged(spans),
            since,
            self._head.until,
            len(self._outcomes),
            self._audited,
            bool(truncated),
        )

    def _spans(self, span: Span, part: Part | None, outcome: Outcome) -> list[Span]:
        if part is None or outcome.problem:
            self._report_damage(
                f"group {span.group}: gap from {utc(span.since)} to {utc(span.until)}: ", outcome
            )
            return [span._replace(state="gap" if outcome.is_missing else "failed")]
        if _key(part) in self._failed:
            return [span._replace(state="failed")]
        if part.is_lost or part.last < part.interval.end.index:
            cut = span.since if part.is_lost else max(self._untils.get(_key(part), 0), span.since)
            lost = span._replace(state="lost", since=cut)
            return [span._replace(until=cut), lost] if cut > span.since else [lost]
        return [span]

    def _report_limits(self) -> None:
        head = self._head
        self._add(missing=tuple(f"group {each} is not archived yet" for each in head.pending))
        if head.clusters and not head.groups:
            self._add(missing=("the log archive is empty",))
        elif head.groups and METADATA_GROUP not in head.followed:
            self._add(notes=("the metadata group's log is left out (--no-users)",))
        if any(part.is_locked and key not in self._untils for key, part in self._parts.items()):
            note = "the metadata group's log is encrypted; without the passphrase, only its checksums are verified"
            self._add(notes=(note,))
        if problem := self._cache.problem:
            self._add(
                notes=(f"results were not saved, so the next audit repeats this work: {problem}",)
            )

    def _report_damage(self, where: str, outcome: Outcome) -> None:
        self._add(**{"missing" if outcome.is_missing else "conflicts": (where + outcome.problem,)})

    def _add(self, **lines: tuple[str, ...]) -> None:
        self._coverage = self._coverage.plus(Coverage(**lines))


def _key(part: Part) -> tuple[int, int]:
    return part.group, part.interval.number


def _preceded_at(interval: Interval) -> int:
    """The time that the archive had reached before this interval."""
    return interval.after.log_time if interval.after else interval.since
