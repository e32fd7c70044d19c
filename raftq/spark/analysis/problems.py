"""Defines `Problem`, one finding in the report of `raftq analyze`, and joins the findings of one incident.

A finding is about a period of time, or about the whole analyzed span. Its harm is a score that grows with the late and
lost messages.

`incidents_of` joins the findings of single subscriptions, so that an incident is reported once:

1. Findings with one cause are joined if they begin together. In a quiet subscription the first late message
   comes later, so it is also enough that they overlap, and end together or have a consumer in common.
2. A finding that only shows consumers taking less is joined to one that explains where they were. Otherwise
   the victims of a shared worker would outnumber, and could outrank, the queue that is to blame.
3. A cause that lasts, such as a limit, is one incident however often it makes messages late.
4. Only the worst subscriptions get timelines, and so causes. The finding on any other is joined to an incident
   if all its trouble lies in the incident's time.
5. A loss (dead letters or removed messages) stays a finding of its own, because monitors look for its kind.
   It names its incident, which takes on its harm and so comes before it.
"""

import operator
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from functools import reduce
from itertools import combinations
from typing import Final

from raftq.spark.analysis import number_formats
from raftq.spark.analysis.aggregates import Bucket, Stretch, hull
from raftq.spark.analysis.causes import episode_evidence
from raftq.spark.analysis.causes.episode_evidence import Cause
from raftq.spark.analysis.facts import Facts
from raftq.spark.analysis.replay_command import ReplayCommand

SLO_MISSED: Final = "slo_missed"
LATE: Final = "late"
SLOW_IN_FLIGHT: Final = "slow_in_flight"
FAILURE_SPIKE: Final = "failure_spike"
FAILING_TASK: Final = "failing_task"
CRASHES: Final = "crashes"
FAILURES: Final = "failures"
REMOVED: Final = "removed"
DEAD_LETTERS: Final = "dead_letters"
OUTAGE: Final = "outage"

HARM_OF_LOSS: Final = 10
"""A lost message needs a person, whereas a late one is still handled. So one outranks a few late ones."""
HARM_OF_FAILURE: Final = 0.1
"""A failed attempt that makes nothing late only wastes a consumer's time."""
ATTEMPTS_MIN: Final = 10
"""A finding about a share or a mean needs this many attempts, so that a single one is at most a tenth."""

_TOGETHER_SLOS: Final = 2
"""Lateness shows an SLO after its cause, and is counted in steps of up to two."""
_NAMED_MAX: Final = 5
"""A sentence names this many subscriptions. The JSON has the others."""

_LASTING: Final = frozenset(
    (
        episode_evidence.LIMIT_REACHED,
        episode_evidence.JOB_CRASHED,
        episode_evidence.WORKERS_CRASHED,
        episode_evidence.TIMED_OUT,
        episode_evidence.KEY_BLOCKED,
    )
)
_TAKING_SLOTS: Final = frozenset(
    (
        *(
            episode_evidence.JOB_CRASHED,
            episode_evidence.WORKERS_CRASHED,
            episode_evidence.JOBS_HELD,
            episode_evidence.TIMED_OUT,
        ),
        *(
            episode_evidence.JOBS_FAILED,
            episode_evidence.JOBS_POSTPONED,
            episode_evidence.JOBS_SLOWED,
            episode_evidence.SLOTS_TAKEN,
            episode_evidence.ARRIVALS_ROSE,
            episode_evidence.OVERLOADED,
        ),
    )
)
"""These can use up a worker, and so delay the other queues that it serves."""
_SIDE_EFFECTS: Final = frozenset(
    (
        None,
        episode_evidence.CONSUMERS_GONE,
        episode_evidence.CONSUMERS_BUSY,
        episode_evidence.FEWER_SLOTS,
        episode_evidence.OVERLOADED,
        episode_evidence.WORKERS_CRASHED,
    )
)
"""What the other queues of such a worker show."""
_OF_CLUSTER: Final = frozenset((episode_evidence.CLUSTER_DOWN, episode_evidence.STALLED, episode_evidence.GROUP_SLOWED))
_SEEN_AS: Final = {
    episode_evidence.STALLED: episode_evidence.CLUSTER_DOWN,
    episode_evidence.GROUP_SLOWED: episode_evidence.JOBS_SLOWED,
}
"""Each key is how its value can look in a subscription with other traffic or in another Raft group."""

_GENERAL_TITLES: Final = {
    SLO_MISSED: "{count:,} messages missed the SLO",
    DEAD_LETTERS: "{count:,} dead letters",
    REMOVED: "{count:,} messages removed while waiting",
    FAILURES: "{count:,} attempts failed",
}


@dataclass(frozen=True, kw_only=True)
class Problem:
    """One finding: something that needs attention. If it has `parts`, the names are those of the first."""

    kind: str
    name: str
    subscription: str
    title: str
    explanation: str
    """The evidence for its causes, and its harm."""
    text: str = field(init=False)
    """The facts, and then the explanation."""
    count: int
    """How many messages or attempts it concerns."""
    facts: Facts = field(default_factory=Facts)
    harm: float = 0.0
    """A message that is just late counts 1, and 1 more for each doubling of its time."""
    main_cause: Cause | None = None
    causes: Sequence[str] = ()
    task: str | None = None
    key: bytes | None = None
    is_ongoing: bool = False
    start: float | None = None
    stop: float | None = None
    """Both are None for a finding about the whole span."""
    timeline: Sequence[Bucket] = ()
    extent: Stretch | None = None
    """When it happened, even if it is about the whole span."""
    symptom: str = ""
    """For a finding about the whole span, an error or a reason that matches it with those of other queues."""
    sessions: Sequence[tuple[int, int]] = ()
    """The Raft group and the id of each consumer's session that was active during it."""
    parts: Sequence["Problem"] = ()
    """If one incident touched several subscriptions or recurred, the finding on each."""
    needs_consumers: bool = False
    """Whether more consumers would have helped its subscription."""
    replay: ReplayCommand | None = None

    def __post_init__(self) -> None:
        object.__setattr__(self, "text", " ".join([*self.facts.sentences(), self.explanation]))

    @property
    def replay_command(self) -> str | None:
        """A `raftq replay` command that plays its period with more consumers."""
        return None if self.replay is None else self.replay.command

    @property
    def label(self) -> str:
        """Its subscriptions, for a heading."""
        label = number_formats.label(self.name, self.subscription)
        others = len({(part.name, part.subscription) for part in self.parts}) - 1
        return f"{label} and {others:,} more" if others > 0 else label


def most_harmful_first(problems: Sequence[Problem]) -> list[Problem]:
    """Sort findings by their harm. One that is not over counts double, because its harm still grows."""
    return sorted(problems, key=lambda problem: -problem.harm * (2 if problem.is_ongoing else 1))


def incidents_of(problems: Sequence[Problem], slo_seconds: float) -> list[Problem]:
    """The findings of a report, beginning with the most harmful."""
    margin = _TOGETHER_SLOS * slo_seconds
    incidents = _connected([each for each in problems if each.start is not None], margin)
    detailed = {(each.name, each.subscription) for parts in incidents for each in parts}
    of_span = []
    for problem in (each for each in problems if each.start is None):
        is_explained = (problem.name, problem.subscription) in detailed or problem.causes
        may_join = problem.kind in {SLO_MISSED, FAILURES} and not is_explained
        around = [parts for parts in incidents if may_join and _lies_in(problem, parts, margin)]
        if around:
            max(around, key=len).append(problem)
        else:
            of_span.append(problem)
    findings = most_harmful_first(list(map(_joined, incidents)))
    for problem in map(_joined, _alike(of_span, margin)):
        origins = (at for at, known in enumerate(findings) if _has_caused(known, problem, margin))
        place = next(origins, None)
        if place is None:
            findings.append(problem)
            continue
        origin = findings[place]
        findings[place] = replace(origin, harm=origin.harm + problem.harm)
        incident = f"the incident from {number_formats.span(*_extent(origin))}: {origin.title}"
        findings.append(replace(problem, explanation=f"{problem.explanation} It happened in {incident}."))
    return most_harmful_first(findings)


def _has_caused(incident: Problem, loss: Problem, margin: float) -> bool:
    """Whether the loss happened during the incident, and only in subscriptions that it touched (rule 5)."""
    if incident.start is None or loss.kind not in {DEAD_LETTERS, REMOVED}:
        return False
    parts = incident.parts or [incident]
    touched = {part.label for part in parts}
    is_touched = all(part.label in touched for part in loss.parts or [loss])
    return is_touched and _lies_in(loss, parts, margin)


def _extent(problem: Problem) -> Stretch:
    assert problem.extent is not None, "it is about a period, or its extent was checked"
    return problem.extent


def _lies_in(problem: Problem, parts: Sequence[Problem], margin: float) -> bool:
    """Whether a finding begins and ends in periods of an incident, between which calm days can lie."""
    if problem.extent is None:
        return False
    periods = [_extent(part) for part in parts if part.start is not None]
    return all(any(period.touches(Stretch(time, time), margin) for period in periods) for time in problem.extent)


def _connected(problems: Sequence[Problem], margin: float) -> list[list[Problem]]:
    """The findings on periods, in sets of those that belong together directly or through others."""
    owners = list(range(len(problems)))
    for first, second in combinations(range(len(problems)), 2):
        kept, merged = owners[first], owners[second]
        if kept != merged and _belong_together(problems[first], problems[second], margin):
            owners = [kept if owner == merged else owner for owner in owners]
    sets = defaultdict(list)
    for owner, problem in zip(owners, problems, strict=True):
        sets[owner].append(problem)
    return list(sets.values())


def _kind(problem: Problem) -> str | None:
    return problem.main_cause.kind if problem.main_cause else None


def _belong_together(first: Problem, second: Problem, margin: float) -> bool:
    kind = _kind(first)
    if (first.name, first.subscription) == (second.name, second.subscription):
        titles = {each.main_cause.title for each in (first, second) if each.main_cause}
        return kind in _LASTING and kind == _kind(second) and len(titles) == 1
    ours, theirs = _extent(first), _extent(second)
    if not ours.touches(theirs):
        return False
    begin_together = abs(ours.start - theirs.start) <= margin
    # Whatever is not over ends with the span.
    end_together = abs(ours.stop - theirs.stop) <= margin and not first.is_ongoing
    share_consumers = not set(first.sessions).isdisjoint(second.sessions)
    if _SEEN_AS.get(kind or "", kind) == _SEEN_AS.get(_kind(second) or "", _kind(second)):
        return begin_together or share_consumers or (end_together and kind is not None)
    return any(
        _is_side_effect(effect, origin, share_consumers=share_consumers, begin_together=begin_together)
        for effect, origin in ((first, second), (second, first))
    )


def _is_side_effect(effect: Problem, origin: Problem, *, share_consumers: bool, begin_together: bool) -> bool:
    """Whether `effect` shows only that consumers were busy with `origin`, or were hit by it (rule 2).

    Each Raft group numbers its own sessions, so a consumer in common shows only within one group.
    """
    if _kind(origin) in _OF_CLUSTER:
        return begin_together and _kind(effect) in {None, episode_evidence.OVERLOADED, episode_evidence.FEWER_SLOTS}
    if _kind(origin) not in _TAKING_SLOTS or not _may_be_side_effect(effect):
        return False
    may_be_elsewhere = effect.main_cause is not None and effect.main_cause.may_be_elsewhere
    return share_consumers or (begin_together and may_be_elsewhere)


def _may_be_side_effect(problem: Problem) -> bool:
    """Whether trouble in another queue of the same worker could produce this finding.

    Messages that wait in a busy worker's buffer look like jobs of every task that have slowed down.
    """
    return _kind(problem) in _SIDE_EFFECTS or (_kind(problem) == episode_evidence.JOBS_SLOWED and not problem.task)


def _alike(problems: Sequence[Problem], margin: float) -> Iterator[list[Problem]]:
    """The findings on the whole span, in sets that have one kind, cause and symptom, and begin together."""
    yield from ([problem] for problem in problems if problem.extent is None)
    dated = sorted((each for each in problems if each.extent is not None), key=_extent)
    latest: dict[tuple[object, ...], list[Problem]] = {}
    for problem in dated:
        # Without a symptom, only their task tells that the failures of two subscriptions are alike.
        likeness = (problem.kind, _kind(problem), problem.symptom or problem.task)
        parts = latest.get(likeness)
        if parts is not None and _extent(problem).start - _extent(parts[0]).start > margin:
            yield latest.pop(likeness)
        latest.setdefault(likeness, []).append(problem)
    yield from latest.values()


def _joined(unordered: Sequence[Problem]) -> Problem:
    """One finding for the parts of an incident. The part that says most of the cause leads."""
    if len(unordered) == 1:
        return unordered[0]
    parts = sorted(most_harmful_first(unordered), key=_vagueness)
    lead = parts[0]
    # The facts of a whole span and of a period do not add up.
    comparable = [part for part in parts if (part.start is None) == (lead.start is None)]
    peers = [part for part in comparable if _kind(part) == _kind(lead)]
    count = sum(part.count for part in parts if part.kind == lead.kind)
    extent = hull(map(_extent, comparable))
    starved = [part for part in parts if _is_starved(part, lead)]
    busy = sorted({part.label for part in parts if _kind(part) == episode_evidence.CONSUMERS_BUSY})
    advice = [f"Give {label} workers of its own." for label in busy[:_NAMED_MAX]]
    return replace(
        lead,
        title=_title(peers, count),
        explanation=" ".join([*_reach(parts, comparable), lead.explanation, *advice]),
        count=count,
        facts=reduce(operator.add, (part.facts for part in comparable)),
        harm=sum(part.harm for part in parts),
        task=lead.task if all(part.task == lead.task for part in peers) else None,
        key=lead.key if all(part.key == lead.key for part in peers) else None,
        is_ongoing=any(part.is_ongoing for part in parts),
        start=None if lead.start is None else extent.start,
        stop=None if lead.stop is None else extent.stop,
        extent=extent,
        parts=parts,
        needs_consumers=lead.needs_consumers and not starved,
    )


def _is_starved(part: Problem, lead: Problem) -> bool:
    """Whether a subscription lost its workers to another. It then needs its own, and not more of the shared ones."""
    return part.label != lead.label and _kind(part) != _kind(lead) and _may_be_side_effect(part)


def _vagueness(part: Problem) -> tuple[bool, ...]:
    kind = _kind(part)
    is_victim = part.main_cause is None or part.main_cause.may_be_elsewhere
    return (
        part.start is None,
        is_victim,
        _may_be_side_effect(part),
        kind not in _OF_CLUSTER,
        kind == episode_evidence.STALLED,
    )


def _title(peers: Sequence[Problem], count: int) -> str:
    """A title that holds for all parts with the leading cause."""
    lead = peers[0]
    cause = lead.main_cause
    if lead.start is None and lead.kind in _GENERAL_TITLES and (cause is None or lead.kind == DEAD_LETTERS):
        return _GENERAL_TITLES[lead.kind].format(count=count)
    if cause is None or all(part.title == lead.title for part in peers):
        return lead.title
    is_shared = all(part.main_cause and part.main_cause.title == cause.title for part in peers)
    return cause.title if is_shared else cause.general_title or cause.title


def _reach(parts: Sequence[Problem], counted: Sequence[Problem]) -> Iterator[str]:
    """Yield sentences on what the incident touched, which lead up to the first part's explanation."""
    labels = list(dict.fromkeys(part.label for part in parts))
    if len(labels) > 1:
        rest = f" and {len(labels) - _NAMED_MAX:,} more" if len(labels) > _NAMED_MAX else ""
        yield f"It touched {len(labels):,} subscriptions: {', '.join(labels[:_NAMED_MAX])}{rest}."
    if len(counted) < len(parts):
        others = len(set(labels) - {part.label for part in counted})
        yield f"The deliveries leave out {others:,} of them, which have no details."
    lead = parts[0]
    periods = sum(part.label == lead.label for part in parts)
    if periods > 1:
        yield (
            f"It happened {periods:,} times in {lead.label}. The worst was from {number_formats.span(*_extent(lead))}:"
        )
    else:
        yield f"In {lead.label}:"
