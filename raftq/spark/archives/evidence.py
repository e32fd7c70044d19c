"""Says what an archive proves: its timeline, what is missing, and whether it meets the expectations."""

from collections.abc import Iterable, Mapping
from typing import Final, NamedTuple

from raftq.archive.chain import Chain
from raftq.archive.contents import Contents
from raftq.archive.format import Interval
from raftq.ids import METADATA_GROUP, GroupId
from raftq.limits import SECOND
from raftq.parsing import exact_duration
from raftq.past.coverage import Coverage
from raftq.past.record import utc
from raftq.spark.archives.expectations import Expectations
from raftq.spark.archives.layout import Window, lay_out
from raftq.spark.archives.parts import Outcome, Part, PartKey
from raftq.spark.timeline import Prune, Span, Timeline, merged

_QUEUES_NAMED: Final = 5
_CLOCK_SKEW_MICROS: Final = 60 * SECOND
"""A smaller difference between clocks is not worth a note."""


class Checked(NamedTuple):
    """What the audit found in an interval."""

    part: Part
    outcome: Outcome
    """Without its summary."""
    until: int | None = None
    """The log time of the part's last entry, if it could be read."""
    has_violation: bool = False


class Evidence:
    """Collects the findings about the archive itself in `coverage`.

    Args:
        chain: The records.
        contents: What they add up to, without what was pruned during the audit.
        expectations: What the user demands.
        now: The auditor's clock.
    """

    def __init__(
        self, chain: Chain, contents: Contents, expectations: Expectations, now: int
    ) -> None:
        self.coverage = Coverage()
        self._chain = chain
        self._contents = contents
        self._expectations = expectations
        self._now = now
        self._queues_of = _queue_names_by_group(contents)

    def timeline(self, checked: Mapping[PartKey, Checked], audited: int) -> Timeline:
        """`checked` has the intervals in the chosen span."""
        contents, expected = self._contents, self._expectations
        self._check_records()
        self._check_groups()
        spans = [span for group in sorted(contents.logs) for span in self._spans(group, checked)]
        logs = contents.logs.values()
        late_starts = [log.since for log in logs if _begins_late(log.intervals[0])]
        # All groups are covered from the latest late start on, or else from the very first entry.
        first_entry_at = min((log.since for log in logs if log.since), default=0)
        since = max(late_starts, default=first_entry_at)
        until = self._not_in_the_future(contents.until, contents.written_at)
        self._check_reach(since, until, has_beginning=not late_starts)
        self._check_age()
        self._check_all_explained(spans)
        self._check_extension()
        keys = [PartKey(each.group, each.number) for each in contents.intervals()]
        intervals = sum(each in checked for each in keys)
        recorded = self._chain.recorded
        return Timeline(
            spans=merged(map(self._without_future, spans)),
            since=max(since, expected.since or 0),
            until=until if expected.until is None else min(until, expected.until),
            intervals=intervals,
            audited=audited,
            is_truncated=bool(late_starts) or intervals < len(keys),
            cluster=contents.origin.owner or None,
            digest=recorded.digest or None,
            digest_until=self._not_in_the_future(recorded.until, recorded.written_at),
            prunes=tuple(self._prunes()),
        )

    def _not_in_the_future(self, log_time: int, written_at: int) -> int:
        """Log time stays ahead after a node's clock has jumped. The archiver saw nothing after it wrote."""
        return min(log_time, written_at, self._now)

    def _without_future(self, span: Span) -> Span:
        written_at = self._contents.written_at
        return span._replace(
            since=self._not_in_the_future(span.since, written_at),
            until=self._not_in_the_future(span.until, written_at),
        )

    def _add(self, **lines: tuple[str, ...]) -> None:
        self.coverage = self.coverage.plus(Coverage(**lines))

    def _report(self, text: str, since: int, until: int | None, *, is_missing: bool) -> None:
        if not self._expectations.overlaps(since, until):
            self._add(notes=(f"outside the chosen span: {text}",))
        elif is_missing:
            self._add(missing=(text,))
        else:
            self._add(conflicts=(text,))

    def _with_queues(self, group: int, text: str) -> str:
        names = self._queues_of.get(group, [])
        more = ", ..." if len(names) > _QUEUES_NAMED else ""
        return f"{text} (queues: {', '.join(names[:_QUEUES_NAMED])}{more})" if names else text

    def _check_records(self) -> None:
        for each in self._chain.damage:
            self._report(each.text, 0, each.until, is_missing=each.is_missing)
        if self._chain.head_problem:
            self._add(notes=(f"{self._chain.head_problem}; the audit does not need it",))

    def _check_groups(self) -> None:
        contents = self._contents
        if not contents.logs:
            self._add(missing=("the log archive is empty",))
            return
        for group in sorted(
            {*contents.pending, *_active_queue_groups(contents)} - set(contents.logs)
        ):
            text = self._with_queues(group, f"group {group} is not archived")
            if absent_at := contents.pending.get(group):
                # The archive's end stays at that time, so nothing is missing before it.
                self._add(notes=(f"{text}; it was created after {utc(absent_at)}",))
            else:
                self._add(missing=(text,))
        if METADATA_GROUP not in contents.listing.followed:
            self._add(notes=("the metadata group's log is left out (--no-users)",))

    def _spans(self, group: GroupId, checked: Mapping[PartKey, Checked]) -> list[Span]:
        log = self._contents.logs[group]
        layout = lay_out(log)
        spans = []
        if self._contents.is_gone(group) and not log.current.is_placeholder:
            text = f"group {group} is no longer in the cluster, as after a restore"
            self._report(self._with_queues(group, text), log.since, log.until, is_missing=True)
        if doubt := self._chain.doubt_about(log):
            doubted = Span(group, "gap", log.current.end.log_time, doubt.until or log.until)
            if self._expectations.overlaps(doubted.since, doubted.until):
                spans.append(doubted)
        for each in layout.discontinuities:
            text = self._with_queues(group, each.text)
            self._report(text, each.since, each.until, is_missing=each.is_missing)
            if each.span and self._expectations.overlaps(each.since, each.until):
                spans.append(each.span)
        for window in layout.windows:
            if found := checked.get(PartKey(group, window.interval.number)):
                spans += self._interval_spans(window, found)
        return sorted(spans, key=lambda span: (span.since, span.until))

    def _interval_spans(self, window: Window, checked: Checked) -> list[Span]:
        part, outcome = checked.part, checked.outcome
        span = Span(part.group, "audited", window.since, window.until)
        if outcome.problem:
            # After its last entry the group was idle, which the records show without the files.
            last_entry_at = min(max(window.interval.end.log_time, span.since), span.until)
            text = f"group {span.group}: gap from {utc(span.since)} to {utc(last_entry_at)}: "
            text = self._with_queues(span.group, text + outcome.problem)
            self._report(text, span.since, last_entry_at, is_missing=outcome.is_missing)
            damaged = span._replace(
                state="gap" if outcome.is_missing else "failed", until=last_entry_at
            )
            idle = span._replace(since=last_entry_at)
            return [damaged, idle] if last_entry_at < span.until else [damaged]
        if checked.has_violation:
            return [span._replace(state="failed")]
        if part.lost_entries() is None:
            return [span]
        cut = span.since if part.is_lost else max(checked.until or 0, span.since)
        lost = span._replace(state="lost", since=cut)
        return [span._replace(until=cut), lost] if cut > span.since else [lost]

    def _check_reach(self, begins_at: int, ends_at: int, *, has_beginning: bool) -> None:
        since, until = self._expectations.since, self._expectations.until
        lacks_start = since is not None and since < begins_at and not has_beginning
        if lacks_start or (until is not None and until <= begins_at):
            self._add(missing=(f"the archive begins at {utc(begins_at)}, too late for the span",))
        lacks_end = until is not None and until > ends_at
        if lacks_end or (since is not None and since >= ends_at):
            self._add(missing=(f"the archive ends at {utc(ends_at)}, too early for the span",))
        if self._contents.until > ends_at + _CLOCK_SKEW_MICROS:
            note = (
                f"the log time has reached {utc(self._contents.until)}, so a clock was ahead; "
                f"nothing after {utc(ends_at)} is proven"
            )
            self._add(notes=(note,))

    def _check_all_explained(self, spans: Iterable[Span]) -> None:
        """A forged break can give itself a time outside the span, and still cut the log inside it."""
        for each in spans:
            is_explained = bool(self.coverage.missing or self.coverage.conflicts)
            is_chosen = self._expectations.overlaps(each.since, each.until)
            if each.state == "lost" and is_chosen and not is_explained:
                text = (
                    f"group {each.group}: the entries from {utc(each.since)} on are marked as lost"
                )
                self._add(missing=(text,))

    def _check_age(self) -> None:
        max_age = self._expectations.max_age
        ends_at = min(self._contents.until, self._contents.written_at)
        if max_age is None or abs(self._now - ends_at) <= max_age:
            return
        limit = exact_duration(max_age / SECOND)
        text = f"the archive ends at {utc(ends_at)}, more than {limit} ago; is `raftq archive` running?"
        if ends_at > self._now:
            text = f"the archive ends in the future, at {utc(ends_at)}, so its age is unknown"
        self._add(conflicts=(text,))

    def _check_extension(self) -> None:
        digest = self._expectations.extends
        if digest is not None and self._chain.anchor is None:
            text = (
                f"the archive does not continue the state with the digest {digest}: it was rolled "
                "back, rewritten or replaced, or one of its records is damaged"
            )
            self._add(conflicts=(text,))

    def _prunes(self) -> Iterable[Prune]:
        earlier = self._chain.anchor.logs if self._chain.anchor else {}
        for group, log in sorted(self._contents.logs.items()):
            first_then = earlier[group].first if group in earlier else 1
            if log.first > first_then:
                yield Prune(group, log.first - first_then, log.since)


def _active_queue_groups(contents: Contents) -> list[GroupId]:
    active = (each.group for each in contents.groups.values() if each.state == "active")
    return [each for each in active if each != METADATA_GROUP]


def _begins_late(oldest: Interval) -> bool:
    """A gap before a group's first interval is reported as such, and leaves the earlier times proven."""
    return oldest.number > 1 or (oldest.start.index > 0 and oldest.after is None)


def _queue_names_by_group(contents: Contents) -> dict[int, list[str]]:
    found: dict[int, set[str]] = {}
    for known in contents.queues.values():
        for group in (*known.queue.groups, *(move.source for move in known.history.moves)):
            if group != METADATA_GROUP:
                found.setdefault(group, set()).add(known.queue.name)
    return {group: sorted(names) for group, names in found.items()}
