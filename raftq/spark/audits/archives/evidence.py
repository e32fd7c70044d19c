"""Works out, for the audit of a log archive, which times the archive proves and what it lacks.

The archive stores each Raft group's log as intervals, which a hash
chain of manifest files, the records, lists. Once `audit` has checked the intervals, this module compares
their coverage with the user's `Expectations`.

The timeline divides each group's log time into spans: "audited", "gap" (the archive lacks entries),
"failed" (a file is altered, or a check found a violation) and "lost" (the cluster went on without these
entries, after a restore or a forced recovery). The verdict comes from `Coverage`: something missing
makes it "incomplete", a conflict makes it "failed", and a note changes nothing.

Rules:

1. A problem wholly outside the span that the user chose is only a note, or one old gap would spoil every
   later audit.
2. Nothing is proven beyond the time at which the archiver last wrote, or beyond the auditor's clock. Log
   time stays ahead after a node's clock has jumped, and would vouch for entries that are yet to come.
3. The archive's records may be forged. So lost entries in the chosen span are never accepted silently,
   whatever time the record claims for the break in the log. Prunes (deletions of old intervals) are listed,
   because a forger could delete entries with one.
"""

from collections.abc import Iterable, Mapping
from typing import Final, NamedTuple

from raftq.archive.chain import RecordChain
from raftq.archive.contents import ArchiveContents
from raftq.archive.format import ArchivedInterval
from raftq.base.ids import METADATA_GROUP, GroupId
from raftq.base.limits import SECOND
from raftq.base.text.parsing import exact_duration
from raftq.past.coverage import Coverage
from raftq.past.record import utc
from raftq.spark.archived_logs.layout import IntervalWindow, begins_late, lay_out
from raftq.spark.archived_logs.parts import IntervalPart, PartKey
from raftq.spark.audits.archives.expectations import Expectations
from raftq.spark.audits.archives.parts import IntervalOutcome
from raftq.spark.scope import Scope
from raftq.spark.timeline import Prune, Span, Timeline, merged

_QUEUES_NAMED: Final = 5
_CLOCK_SKEW_US: Final = 60 * SECOND
"""A smaller difference between clocks is not worth a note."""


class CheckedInterval(NamedTuple):
    """What the audit found in an interval."""

    part: IntervalPart
    outcome: IntervalOutcome
    """Its summary is left out, to save memory."""
    last_entry_at: int | None = None
    """The log time of the part's last entry. It is None if the part is damaged or stays encrypted."""
    has_violation: bool = False

    @property
    def has_summary(self) -> bool:
        return self.last_entry_at is not None


class ArchiveEvidence:
    """Collects the findings about the archive itself in `coverage`.

    Args:
        chain: The archive's records as they were read, with any damage.
        contents: What the records and the drafts add up to, less what was pruned during the audit. A draft
            is a temporary file with the changes since the newest record.
        expectations: What the user demands.
        scope: The groups that matter.
        now: The auditor's clock.
    """

    def __init__(
        self, chain: RecordChain, contents: ArchiveContents, expectations: Expectations, scope: Scope, now: int
    ) -> None:
        self.coverage = Coverage()
        self._chain = chain
        self._contents = contents
        self._expectations = expectations
        self._scope = scope
        self._logs = {group: log for group, log in sorted(contents.logs.items()) if scope.has_group(group)}
        self._until = contents.until_of(scope.groups)
        self._now = now
        self._queues_of = _queue_names_by_group(contents)

    def assess(self, checked: Mapping[PartKey, CheckedInterval], audited: int) -> Timeline:
        """Fill `coverage`, and return the timeline.

        Args:
            checked: The intervals in the chosen span.
            audited: How many of them had no saved result, for the report.
        """
        contents = self._contents
        expected = self._expectations
        self._check_records()
        self._check_groups()
        spans = [span for group in self._logs for span in self._spans(group, checked)]
        logs = self._logs.values()
        # A log begins late if the archive lacks its first entries.
        late_starts = [log.since for log in logs if begins_late(log.intervals[0])]
        # The archive vouches only for times at which it covers every group. A group that is archived from
        # its first entry is covered before that too, so only the late starts limit the beginning.
        first_entry_at = min((log.since for log in logs if log.since), default=0)
        begins_at = max(late_starts, default=first_entry_at)
        ends_at = self._not_in_the_future(self._until, contents.written_at)
        self._check_span_is_covered(begins_at, ends_at, has_all_history=not late_starts)
        self._check_age()
        # This adds a finding only if there is none so far, so it follows the checks that report breaks.
        # Its position before the next check has no effect on the verdict.
        self._keep_lost_spans_from_passing(spans)
        self._check_extension()
        keys = [PartKey.of(interval) for interval in contents.intervals() if interval.group in self._logs]
        intervals_in_span = len([key for key in keys if key in checked])
        # A digest is that of a record, so it does not cover the drafts that `contents` includes.
        recorded = self._chain.recorded
        return Timeline(
            spans=merged(map(self._without_future, spans)),
            since=max(begins_at, 0 if expected.since is None else expected.since),
            until=ends_at if expected.until is None else min(ends_at, expected.until),
            intervals=intervals_in_span,
            audited=audited,
            is_truncated=bool(late_starts) or intervals_in_span < len(keys),
            cluster=None if contents.origin.owner == "" else contents.origin.owner,
            digest=None if recorded.digest == "" else recorded.digest,
            digest_until=self._not_in_the_future(recorded.until, recorded.written_at),
            prunes=tuple(self._prunes()),
        )

    def _not_in_the_future(self, log_time: int, written_at: int) -> int:
        """Cap a log time by the archiver's clock at its last write, and by the auditor's (rule 2)."""
        return min(log_time, written_at, self._now)

    def _without_future(self, span: Span) -> Span:
        written_at = self._contents.written_at
        return span._replace(
            since=self._not_in_the_future(span.since, written_at), until=self._not_in_the_future(span.until, written_at)
        )

    def _add_missing(self, text: str) -> None:
        self.coverage = self.coverage.plus(Coverage(missing=(text,)))

    def _add_conflict(self, text: str) -> None:
        self.coverage = self.coverage.plus(Coverage(conflicts=(text,)))

    def _add_note(self, text: str) -> None:
        self.coverage = self.coverage.plus(Coverage(notes=(text,)))

    def _report(self, text: str, *, since: int, until: int | None, is_missing: bool) -> None:
        """Report a problem that affects the log time from `since` to `until` (rule 1)."""
        if not self._expectations.overlaps(since, until):
            self._add_note(f"outside the chosen span: {text}")
        elif is_missing:
            self._add_missing(text)
        else:
            self._add_conflict(text)

    def _with_queues(self, group: int, text: str) -> str:
        names = self._queues_of.get(group)
        if not names:
            return text
        more = ", ..." if len(names) > _QUEUES_NAMED else ""
        return f"{text} (queues: {', '.join(names[:_QUEUES_NAMED])}{more})"

    def _check_records(self) -> None:
        for damage in self._chain.damage:
            # A record can name entries of any earlier time, so only the end of the doubt is known.
            self._report(damage.text, since=0, until=damage.until, is_missing=damage.is_missing)
        if self._chain.head_problem:
            # The head is a file that caches the sum of the records, and the audit has read those itself.
            self._add_note(f"{self._chain.head_problem}; the audit does not need it")

    def _check_groups(self) -> None:
        """Report the groups of the cluster of which the archive has nothing."""
        contents = self._contents
        if not contents.logs:
            self._add_missing("the log archive is empty")
            return
        expected_groups = {*contents.pending, *_active_queue_groups(contents)}
        for group in filter(self._scope.has_group, sorted(expected_groups - set(contents.logs))):
            text = self._with_queues(group, f"group {group} is not archived")
            absent_at = contents.pending.get(group)
            if absent_at:
                # The group is new: the archiver saw that it did not exist yet at that time. Until it is
                # copied, the archive claims to cover nothing later, so it lacks nothing that it claims.
                self._add_note(f"{text}; it was created after {utc(absent_at)}")
            else:
                self._add_missing(text)
        groups_being_copied = contents.listing.followed
        if METADATA_GROUP not in groups_being_copied and self._scope.has_group(METADATA_GROUP):
            self._add_note("the metadata group's log is left out (--no-users)")

    def _spans(self, group: GroupId, checked: Mapping[PartKey, CheckedInterval]) -> list[Span]:
        """Report the group's problems, and return its row of the timeline."""
        log = self._contents.logs[group]
        layout = lay_out(log)
        spans = []
        # A placeholder means that all the group's intervals are pruned, so its loss no longer counts.
        if self._contents.is_gone(group) and not log.current.is_placeholder:
            text = f"group {group} is no longer in the cluster, as after a restore"
            text = self._with_queues(group, text)
            self._report(text, since=log.since, until=log.until, is_missing=True)
        if (damage := self._chain.doubt_about(log)) is not None:
            # A damaged record may have named entries after the group's last known one, so the group was
            # not provably idle. That doubt lasts until the next readable record, if there is one.
            until: int = log.until
            if damage.until:
                until = damage.until
            doubted = Span(group, "gap", since=log.current.end.log_time, until=until)
            if self._expectations.overlaps(doubted.since, doubted.until):
                spans.append(doubted)
        for discontinuity in layout.discontinuities:
            self._report(
                self._with_queues(group, discontinuity.text),
                since=discontinuity.since,
                until=discontinuity.until,
                is_missing=discontinuity.is_missing,
            )
            is_chosen = self._expectations.overlaps(discontinuity.since, discontinuity.until)
            if discontinuity.span is not None and is_chosen:
                spans.append(discontinuity.span)
        for window in layout.windows:  # The log time that each interval covers.
            if (result := checked.get(PartKey.of(window.interval))) is not None:
                spans += self._interval_spans(window, result)
        return sorted(spans, key=lambda span: (span.since, span.until))

    def _interval_spans(self, window: IntervalWindow, checked: CheckedInterval) -> list[Span]:
        part = checked.part
        whole = Span(part.group, "audited", since=window.since, until=window.until)
        if checked.outcome.problem:
            return self._damaged_spans(whole, window.interval, checked.outcome)
        if checked.has_violation:
            return [whole._replace(state="failed")]
        if part.lost_entries() is None:
            return [whole]
        # A part that has lost only its tail ends with the last entry that the cluster kept.
        lost_since = whole.since
        if not part.is_lost and checked.last_entry_at is not None:
            lost_since = max(checked.last_entry_at, whole.since)
        lost = whole._replace(state="lost", since=lost_since)
        if lost_since == whole.since:
            return [lost]
        return [whole._replace(until=lost_since), lost]

    def _damaged_spans(self, whole: Span, interval: ArchivedInterval, outcome: IntervalOutcome) -> list[Span]:
        """Report an interval whose files cannot be read. The damage reaches only to its last entry.

        The records show that the group was idle after that. An idle group's newest interval reaches to the
        present, so otherwise no `--since` could ever accept old damage in it.
        """
        last_entry_at = min(max(interval.end.log_time, whole.since), whole.until)
        text = f"group {whole.group}: gap from {utc(whole.since)} to {utc(last_entry_at)}: "
        text = self._with_queues(whole.group, text + outcome.problem)
        self._report(text, since=whole.since, until=last_entry_at, is_missing=outcome.is_missing)
        damaged = whole._replace(state="gap" if outcome.is_missing else "failed", until=last_entry_at)
        idle = whole._replace(since=last_entry_at)
        return [damaged, idle] if last_entry_at < whole.until else [damaged]

    def _check_span_is_covered(self, begins_at: int, ends_at: int, *, has_all_history: bool) -> None:
        """Check that the chosen span lies within the time that the archive covers."""
        since = self._expectations.since
        until = self._expectations.until
        starts_before_archive = since is not None and since < begins_at
        ends_before_archive = until is not None and until <= begins_at
        # If every log is archived from its first entry, nothing happened before the archive's beginning.
        lacks_start = starts_before_archive and not has_all_history
        if lacks_start or ends_before_archive:
            self._add_missing(f"the archive begins at {utc(begins_at)}, too late for the span")
        ends_after_archive = until is not None and until > ends_at
        starts_after_archive = since is not None and since >= ends_at
        if ends_after_archive or starts_after_archive:
            self._add_missing(f"the archive ends at {utc(ends_at)}, too early for the span")
        if self._until > ends_at + _CLOCK_SKEW_US:
            self._add_note(
                f"the log time has reached {utc(self._until)}, so a clock was ahead; "
                f"nothing after {utc(ends_at)} is proven"
            )

    def _keep_lost_spans_from_passing(self, spans: Iterable[Span]) -> None:
        """Make sure that there is some finding if entries in the chosen span are marked as lost.

        The break that cut them off is normally reported already. But a forged record can date its break
        before the chosen span, where it is only a note, and still cut off entries inside the span.
        """
        if self.coverage.missing or self.coverage.conflicts:
            # Any finding keeps the audit from passing, and a real break should not be reported twice.
            return
        for span in spans:
            if span.state == "lost" and self._expectations.overlaps(span.since, span.until):
                self._add_missing(f"group {span.group}: the entries from {utc(span.since)} on are marked as lost")
                return

    def _check_age(self) -> None:
        max_age = self._expectations.max_age
        # This end is not capped by the auditor's clock, or an archive from the future would always be fresh.
        ends_at = min(self._until, self._contents.written_at)
        if max_age is None or abs(self._now - ends_at) <= max_age:
            return
        if ends_at > self._now:
            text = f"the archive ends in the future, at {utc(ends_at)}, so its age is unknown"
        else:
            limit = exact_duration(max_age / SECOND)
            text = f"the archive ends at {utc(ends_at)}, more than {limit} ago; is `raftq archive` running?"
        self._add_conflict(text)

    def _check_extension(self) -> None:
        """Check `--extends`. `anchor` is set only if the records lead on unbroken from the one with that digest."""
        digest = self._expectations.extends
        if digest is not None and self._chain.anchor is None:
            self._add_conflict(
                f"the archive does not continue the state with the digest {digest}: it was rolled "
                "back, rewritten or replaced, or one of its records is damaged"
            )

    def _prunes(self) -> Iterable[Prune]:
        """The prunes since the digest of `--extends`, or else all, for the user to review (rule 3)."""
        anchored_logs = self._chain.anchor.logs if self._chain.anchor else {}
        for group, log in self._logs.items():
            first_at_anchor = anchored_logs[group].first if group in anchored_logs else 1
            if log.first > first_at_anchor:
                yield Prune(group=group, intervals=log.first - first_at_anchor, until=log.since)


def _active_queue_groups(contents: ArchiveContents) -> list[GroupId]:
    active = (row.group for row in contents.groups.values() if row.state == "active")
    return [group for group in active if group != METADATA_GROUP]


def _queue_names_by_group(contents: ArchiveContents) -> dict[int, list[str]]:
    """The queues that have or had a partition in each group, which tell a user what a problem affects."""
    names_by_group: dict[int, set[str]] = {}
    for cataloged in contents.queues.values():
        former_groups = (move.source for move in cataloged.history.moves)
        for group in (*cataloged.queue.groups, *former_groups):
            if group != METADATA_GROUP:
                names_by_group.setdefault(group, set()).add(cataloged.queue.name)
    return {group: sorted(names) for group, names in names_by_group.items()}
