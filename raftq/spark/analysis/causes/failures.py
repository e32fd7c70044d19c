"""Diagnoses late messages by their handlers, which reported errors or postponed their jobs.

`explain` calls the rules with the `EpisodeEvidence` of an episode, a time in which many messages exceeded the
SLO. `findings` uses `failures_in` for a spike of failures. A step is the index of a bucket in the detailed
timeline (`CloseUp`), and its `strain` is the time in which the backlog grew.
"""

from collections.abc import Sequence
from itertools import chain
from typing import Final

from raftq.base.worker_errors import UNKNOWN_TASK
from raftq.spark.analysis import figures
from raftq.spark.analysis.aggregates import Bucket, CloseUp
from raftq.spark.analysis.causes import load
from raftq.spark.analysis.causes.evidence import GOOD_PART, HALF, MOST, SAMPLE_MIN, EpisodeEvidence, total, with_most
from raftq.spark.analysis.causes.kinds import JOBS_FAILED, JOBS_POSTPONED, Cause
from raftq.spark.analysis.phases import pick

_TRANSIENT_FACTOR: Final = 2
"""Transient errors come in clumps, so only those beyond this multiple of their usual share count."""


def failures(evidence: EpisodeEvidence) -> Cause | None:
    """Detect that handlers failed far more often than usual, and enough to explain the late messages."""
    timeline = evidence.timeline
    phases = evidence.phases
    usual_share = _raised_share(pick(timeline, phases.normal))
    transient = _TRANSIENT_FACTOR * usual_share * evidence.count(timeline, "handled")
    excess = evidence.endings.raised - transient
    # A few slow failures, or the load of the retries, can make many more messages late than failed.
    takes_time = total(timeline, phases.strain, "failing") > HALF * total(timeline, phases.strain, "in_flight")
    matters = excess >= HALF * evidence.late or takes_time or load.retries(evidence) is not None
    if excess < SAMPLE_MIN or not matters:
        return None
    return failures_in(evidence.close_up, phases.whole, normal=phases.normal)


def postponements(evidence: EpisodeEvidence) -> Cause | None:
    """Detect that handlers postponed more jobs than before, and that those runs took most of the time in flight."""
    timeline = evidence.timeline
    strain = evidence.phases.strain
    postponed = evidence.endings.postponed
    takes_time = total(timeline, strain, "postponing") > HALF * total(timeline, strain, "in_flight")
    has_risen = evidence.normal is None or evidence.excess(timeline, "postponed")
    if postponed < SAMPLE_MIN or not takes_time or not has_risen:
        return None
    task = evidence.culprit(evidence.close_up.tasks, "postponed")
    text = (
        f"Handlers postponed their jobs {postponed:,} times, and those runs took most of the time in flight. "
        "A postponement counts no failure, so no limit ends it."
    )
    title = f"{f'jobs of {task}' if task else 'jobs'} kept being postponed"
    return Cause(JOBS_POSTPONED, title, text, task, general_title="jobs kept being postponed")


def failures_in(close_up: CloseUp, steps: Sequence[int], *, normal: Sequence[int]) -> Cause:
    """Describe what failed in these steps, beyond the transient errors of the `normal` steps."""
    usual_share = _raised_share(pick(close_up.timeline, normal))

    def excess(timeline: Sequence[Bucket]) -> float:
        return total(timeline, steps, "raised") - usual_share * total(timeline, steps, "handled")

    raised = round(total(close_up.timeline, steps, "raised"))
    handled = round(total(close_up.timeline, steps, "handled"))
    by_task = {task: excess(own) for task, own in close_up.tasks.items()}
    by_key = {key: total(own, steps, "raised") for key, own in close_up.keys.items()}
    task = with_most(by_task, excess(close_up.timeline))
    key = with_most(by_key, raised)
    text = f"{raised:,} of the queue's {figures.counted(handled, 'attempt')} failed"
    if usual := round(total(close_up.timeline, normal, "handled")):
        text += f", against {round(usual_share * usual):,} of {usual:,} in the baseline"
    text += f".{commonest_error(close_up, steps)}"
    title = f"{task or 'jobs'} failed"
    if consumers := _failing_consumers(close_up, steps):
        title += f" on {consumers}"
        text += f" Only {consumers} failed often."
    general_title = "jobs failed"
    errors = close_up.errors.items()
    unknown = sum(total(own, steps, "raised") for name, own in errors if name.startswith(UNKNOWN_TASK))
    if unknown > MOST * raised:
        title = f"workers did not know {task or 'some tasks'}"
        general_title = "workers did not know some tasks"
        text += " Such jobs wait for a worker that knows them, as during a deploy."
    return Cause(JOBS_FAILED, title, text, task, key, general_title=general_title)


def commonest_error(close_up: CloseUp, steps: Sequence[int]) -> str:
    """A sentence on the most frequent error, which begins with a space, or "" if nothing failed."""
    counts = {error: round(total(own, steps, "raised")) for error, own in close_up.errors.items()}
    error = max(counts, key=counts.__getitem__, default=None)
    if error is None or not counts[error]:
        return ""
    return f" {counts[error]:,} ended with {figures.quoted(error)}."


def _failing_consumers(close_up: CloseUp, steps: Sequence[int]) -> str:
    """How many sessions had most failures, as text, if the others hardly failed at what they handled."""
    shares = [pick(own, steps) for own in close_up.sessions.values()]
    worst = max(map(_raised_share, shares), default=0)
    failing = [own for own in shares if _raised_share(own) > GOOD_PART * worst]
    buckets = list(chain.from_iterable(failing))
    whole = pick(close_up.timeline, steps)
    others_raised = sum(each.raised for each in whole) - sum(each.raised for each in buckets)
    others_handled = sum(each.handled for each in whole) - sum(each.handled for each in buckets)
    # The others must have handled enough that, failing at the same rate, they would have shown it.
    expected = others_handled * _raised_share(buckets)
    if expected < 2 * SAMPLE_MIN or others_raised > (1 - MOST) * expected:
        return ""
    return "one consumer" if len(failing) == 1 else f"{len(failing):,} consumers"


def _raised_share(buckets: Sequence[Bucket]) -> float:
    return sum(each.raised for each in buckets) / max(sum(each.handled for each in buckets), 1)
