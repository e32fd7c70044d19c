"""Diagnoses late messages by deliveries that did not succeed.

Either handlers reported errors or postponed their jobs, or deliveries got neither an ack nor a nack: poison messages,
crash loops, timeouts and hangs. The findings on spikes of failures use these rules too.

A step is the index of a bucket in the detailed timeline (`CloseUp`), and its `strain` is the time in which the backlog
grew. A `Hold` is a delivery that was stuck at its consumer. A task is the name of a job's function.

A fleet that shuts down also loses its in-flight messages, once. So a crash or a timeout is a cause only if
it recurs.
"""

from collections import Counter, defaultdict
from collections.abc import Sequence
from itertools import chain
from typing import Final

from raftq.base.worker_errors import UNKNOWN_TASK
from raftq.spark.analysis import number_formats
from raftq.spark.analysis.aggregates import Bucket, CloseUp, Crasher, Endings, Hold, endings_of
from raftq.spark.analysis.causes import capacity_causes
from raftq.spark.analysis.causes.episode_evidence import (
    GOOD_PART,
    HALF,
    IDLE,
    JOB_CRASHED,
    JOBS_FAILED,
    JOBS_HELD,
    JOBS_POSTPONED,
    MOST,
    SAMPLE_MIN,
    TIMED_OUT,
    WORKERS_CRASHED,
    Cause,
    Circumstances,
    EpisodeEvidence,
    total,
    with_most,
)
from raftq.spark.analysis.episodes import pick

_TRANSIENT_FACTOR: Final = 2
"""Transient errors come in clumps, so only those beyond this multiple of their usual share count."""

_HOLD_FACTOR: Final = 5
"""Hardly any job takes this many times the mean of its task, even where the times vary widely."""
_HOLD_ENDINGS: Final = {
    "lost": "until its worker vanished",
    "timed_out": "until it timed out",
    "returned": "until it was given back or cancelled",
    "held": "and was still held at the end",
}


def failures(evidence: EpisodeEvidence) -> Cause | None:
    """Detect that handlers failed far more often than usual, and enough to explain the late messages."""
    timeline = evidence.timeline
    phases = evidence.phases
    usual_share = _raised_share(pick(timeline, phases.normal))
    transient = _TRANSIENT_FACTOR * usual_share * evidence.count(timeline, "handled")
    excess = evidence.endings.raised - transient
    # A few slow failures, or the load of the retries, can make many more messages late than failed.
    takes_time = total(timeline, phases.strain, "failing") > HALF * total(timeline, phases.strain, "in_flight")
    matters = excess >= HALF * evidence.late or takes_time or capacity_causes.retries(evidence) is not None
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
    text = f"{raised:,} of the queue's {number_formats.counted(handled, 'attempt')} failed"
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
    return f" {counts[error]:,} ended with {number_formats.quoted(error)}."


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


def crash_or_hang(evidence: EpisodeEvidence) -> Cause | None:
    return _poison(evidence) or _timeouts(evidence) or _hang(evidence) or _crash_loop(evidence)


def _poison(evidence: EpisodeEvidence) -> Cause | None:
    crashers = [
        each
        for each in evidence.circumstances.crashers
        if each.extent.touches(evidence.period) and evidence.came_first(each.extent.start)
    ]
    crashes = [each for each in evidence.close_up.crashes if _is_in(evidence, each.time)]
    deaths = evidence.circumstances.deaths(crashes)
    # Where workers die for another reason, a long job is caught again and again, but not in most crashes.
    if not deaths or sum(each.lost for each in crashers) < HALF * deaths:
        return None
    return crashing_jobs(crashers)


def crashing_jobs(crashers: Sequence[Crasher]) -> Cause:
    """Describe poison messages as a cause. `crashers` begins with the one that was lost most often."""
    worst = crashers[0]
    losses: Counter[str] = Counter()
    for each in crashers:
        losses[each.task] += each.lost
    task = with_most(losses, losses.total(), least=1) or None
    job = f"job of {worst.task}" if worst.task else "message"
    text = (
        f"The {job} at offset {worst.offset} of partition {worst.partition} was lost with its worker "
        f"{worst.lost:,} times{', and became a dead letter' if worst.is_dead else ''}."
    )
    general_title = "a job crashed its workers"
    title = f"a job of {task} crashed its workers" if task else general_title
    if len(crashers) > 1:
        text += f" At least {number_formats.counted(len(crashers) - 1, 'other message')} fared alike."
        title = f"jobs of {task} crashed their workers" if task else "jobs crashed their workers"
    return Cause(
        JOB_CRASHED,
        title,
        text,
        task=task,
        key=worst.key if all(each.key == worst.key for each in crashers) else None,
        partition=worst.partition,
        offset=worst.offset,
        general_title=general_title,
    )


def _crash_loop(evidence: EpisodeEvidence) -> Cause | None:
    cause = crashes_in(evidence.close_up, evidence.phases.whole, evidence.circumstances)
    first = next((each.start for each in evidence.whole if each.lost), None)
    return cause if first is not None and evidence.came_first(first) else None


def crashes_in(close_up: CloseUp, steps: Sequence[int], circumstances: Circumstances) -> Cause | None:
    """Detect that workers kept dying in these consecutive steps, even those that replaced the first."""
    buckets = pick(close_up.timeline, steps)
    crashes = [each for each in close_up.crashes if buckets[0].start <= each.time < buckets[-1].stop]
    deaths = circumstances.deaths(crashes)
    if deaths < SAMPLE_MIN:
        return None
    seen = set()
    recurrences = 0
    for crash in crashes:
        life = close_up.lives.get(crash.session)
        is_replacement = life is None or life.start >= crashes[0].time - buckets[0].seconds
        recurrences += crash.session in seen or (is_replacement and crash is not crashes[0])
        seen.add(crash.session)
    if recurrences < SAMPLE_MIN - 1:  # The first crash is no recurrence.
        return None
    lost = endings_of(buckets).lost
    text = f"Workers vanished at least {deaths:,} times, and {lost:,} deliveries were lost with them."
    task = _task_in_crashes(close_up, steps, [each.tasks for each in crashes])
    if task is None:
        return Cause(WORKERS_CRASHED, "workers kept vanishing", text)
    text += f" Most crashes caught a job of {task}, and few of those jobs got through."
    return Cause(
        WORKERS_CRASHED,
        f"workers kept vanishing with jobs of {task}",
        text,
        task=task,
        general_title="workers kept vanishing",
    )


def _task_in_crashes(close_up: CloseUp, steps: Sequence[int], crashes: Sequence[frozenset[str]]) -> str | None:
    """Find the one task that is to blame for the crashes, if there is one.

    A common task is in most crashes as a bystander, so most of its own deliveries must be lost too.
    """
    suspects = []
    for task, own in close_up.tasks.items():
        endings = endings_of(pick(own, steps))
        is_present = sum(task in tasks for tasks in crashes) >= MOST * len(crashes)
        if is_present and endings.lost >= HALF * endings.ended:
            suspects.append(task)
    return suspects[0] if len(suspects) == 1 and len(close_up.tasks) > 1 else None


def _timeouts(evidence: EpisodeEvidence) -> Cause | None:
    timed_out = evidence.endings.timed_out
    # A delivery that times out takes a slot for the whole timeout, and so can delay many others.
    timing_out = evidence.count(evidence.timeline, "timing_out")
    takes_time = timing_out >= GOOD_PART * evidence.count(evidence.timeline, "in_flight")
    matters = timed_out >= GOOD_PART * evidence.late or takes_time
    is_common = timed_out >= GOOD_PART * evidence.endings.ended
    first = next((each.start for each in evidence.whole if each.will_time_out), evidence.period.start)
    if not (matters or is_common) or not evidence.came_first(first):
        return None
    return timeouts_in(evidence.close_up, evidence.phases.whole)


def timeouts_in(close_up: CloseUp, steps: Sequence[int]) -> Cause | None:
    """Detect deliveries that timed out in these consecutive steps, although their consumers were alive.

    A consumer shows that it is alive when it acks a message late, or takes one after the first timeout.
    """
    buckets = pick(close_up.timeline, steps)
    endings = endings_of(buckets)
    if endings.timed_out < SAMPLE_MIN:
        return None
    first = next(place for place, bucket in enumerate(buckets) if bucket.timed_out)
    recurrences = sum(bucket.will_time_out for bucket in buckets[first + 1 :])
    if not endings.acked_late and recurrences < SAMPLE_MIN:
        return None
    by_task = {task: total(own, steps, "timed_out") for task, own in close_up.tasks.items()}
    return timeouts_cause(endings, with_most(by_task, endings.timed_out))


def timeouts_cause(endings: Endings, task: str | None) -> Cause:
    """Describe visibility timeouts as a cause."""
    text = (
        f"{endings.timed_out:,} of {number_formats.counted(endings.ended, 'attempt')} timed out, "
        f"which led to {number_formats.counted(endings.repeated, 'repeated run')}."
    )
    jobs = f"jobs of {task}" if task else "jobs"
    ending = "outlasted the visibility timeout"
    if endings.acked_late:
        text += f" {endings.acked_late:,} of the messages succeeded after their timeout. Raise it, or extend it."
    else:
        # Only a late delete proves that a handler was still at work.
        ending = "were not acknowledged within the visibility timeout"
        text += " Either the jobs outlasted the visibility timeout, or they failed without a nack, as with SQS."
    return Cause(TIMED_OUT, f"{jobs} {ending}", text, task=task, general_title=f"jobs {ending}")


def _hang(evidence: EpisodeEvidence) -> Cause | None:
    """Detect that consumers kept messages far longer than usual and never finished them, while the backlog grew."""
    timeline = evidence.timeline
    strain = evidence.phases.strain
    holds = [each for each in evidence.close_up.holds if each.stretch.touches(evidence.period)]
    holds = [each for each in holds if _is_unusual(each, evidence)]
    held_steps = [step for step in strain if timeline[step].stuck > IDLE]
    if not holds or len(held_steps) < HALF * len(strain):
        return None
    stuck = total(timeline, strain, "stuck")
    takes_time = stuck >= GOOD_PART * total(timeline, strain, "in_flight")
    # In a slowdown that lasts, the newest jobs are unfinished too. But earlier ones of their tasks have ended.
    holding = [evidence.close_up.tasks.get(task, timeline) for task in {each.task for each in holds}]
    slow = sum(evidence.count(own, "slow") for own in holding)
    if slow > GOOD_PART * evidence.count(timeline, "stuck"):
        return None
    if not takes_time and len(holds) < HALF * evidence.late:
        return None
    cause = _holding(holds, peak=max(each.stuck for each in evidence.whole))
    behind_keys = {key: sum(backlogs.values()) for key, backlogs in evidence.blocked.items()}
    return cause._replace(key=with_most(behind_keys, evidence.count(timeline, "backlog")))


def _is_unusual(hold: Hold, evidence: EpisodeEvidence) -> bool:
    """Whether a delivery took far longer than the finished jobs of its task or, without any, of its subscription."""
    for timeline in (evidence.close_up.tasks.get(hold.task, ()), evidence.timeline):
        if done := sum(bucket.done for bucket in timeline):
            mean_seconds = sum(bucket.done_seconds for bucket in timeline) / done
            return hold.stretch.seconds > _HOLD_FACTOR * mean_seconds
    return False


def _holding(holds: Sequence[Hold], *, peak: float) -> Cause:
    longest = holds[0]
    seconds: dict[str, float] = defaultdict(float)
    for hold in holds:
        seconds[hold.task] += hold.stretch.seconds
    task = with_most(seconds, sum(seconds.values()), least=0) or None
    who = "a consumer" if all(each.session == longest.session for each in holds) else "consumers"
    job = f"job of {longest.task}" if longest.task else "message"
    text = (
        f"Up to {number_formats.counted(max(round(peak), 1), 'message')} stayed in flight without an ack or a nack. "
        f"The {job} at offset {longest.offset} of partition {longest.partition} was held for "
        f"{number_formats.duration(longest.stretch.seconds)}, {_HOLD_ENDINGS[longest.ending]}."
    )
    return Cause(
        JOBS_HELD,
        f"{who} held {f'jobs of {task}' if task else 'jobs'} without finishing them",
        text,
        task=task,
        partition=longest.partition,
        offset=longest.offset,
        general_title="consumers held jobs without finishing them",
    )


def _is_in(evidence: EpisodeEvidence, time: float) -> bool:
    return evidence.period.start <= time <= evidence.period.stop
