"""Diagnoses late messages that the queue itself withheld, by a rate or concurrency limit or per-key FIFO order.

More consumers would not have helped in these cases. `findings.causes_of` calls each rule with the `EpisodeEvidence` of
an episode, a time in which many messages exceeded the SLO, and gets a `Cause` or None.
"""

from collections import defaultdict
from collections.abc import Sequence
from typing import Final

from raftq.spark.analysis import number_formats
from raftq.spark.analysis.aggregates import Bucket
from raftq.spark.analysis.causes.episode_evidence import (
    GOOD_PART,
    HALF,
    HOT_KEY,
    KEY_BLOCKED,
    LIMIT_REACHED,
    MOST,
    SAMPLE_MIN,
    Cause,
    EpisodeEvidence,
    quoted_key,
    with_most,
)
from raftq.spark.analysis.causes.failure_causes import commonest_error
from raftq.spark.analysis.episodes import pick
from raftq.spark.analysis.facts import RATES, LimitedBacklog, ReachedLimit

_PILE_MIN: Final = 10
"""A single request can send a few messages with one key, which then wait for each other."""
_KEY_FACTOR: Final = 2
"""A key with just its own share of the delay is only a large customer."""


def limit(evidence: EpisodeEvidence) -> Cause | None:
    """Detect a limit on the rate or concurrency of deliveries that blocked at least half of the backlog."""
    found = _binding(evidence)
    if not found:
        return None
    reached = found[0].limit
    steps = {step for each in found for step in each.backlogs}
    seconds = number_formats.duration(len(steps) * evidence.timeline[0].seconds)
    text = f"For {seconds}, messages were due while deliveries were at the queue's {reached}."
    by_key = {each.key: sum(each.backlogs.values()) for each in found if each.key is not None}
    key = with_most(by_key, sum(by_key.values()), least=0)
    text += " More consumers would not have helped."
    task = evidence.culprit(evidence.close_up.tasks, "late")
    title = f"messages waited for {reached.option}"
    return Cause(LIMIT_REACHED, title, text, task, key, general_title="messages waited for limits")


def depends_on_time_in_flight(evidence: EpisodeEvidence) -> bool:
    """Whether the binding limit is on messages in flight, which slower jobs reach sooner."""
    return any(each.limit.option not in RATES for each in _binding(evidence))


def _binding(evidence: EpisodeEvidence) -> list[LimitedBacklog]:
    by_limit: dict[ReachedLimit, list[LimitedBacklog]] = defaultdict(list)
    for each in evidence.held_back:
        by_limit[each.limit].append(each)

    def backlog(parts: Sequence[LimitedBacklog]) -> float:
        return sum(sum(each.backlogs.values()) for each in parts)

    largest = max(by_limit.values(), key=backlog, default=[])
    return largest if backlog(largest) >= HALF * evidence.count(evidence.timeline, "backlog") else []


def blocked_key(evidence: EpisodeEvidence) -> Cause | None:
    """Detect head-of-line blocking: most of the backlog waited behind same-key messages that failed or timed out."""
    endings = evidence.endings
    failed = endings.raised + endings.timed_out
    # Where so many attempts fail, or crashes or slow jobs are behind them, those are the cause.
    if failed >= HALF * evidence.late or endings.lost >= failed or endings.acked_late:
        return None
    waiting: dict[bytes, float] = {}
    for key, backlogs in evidence.blocked.items():
        own = evidence.close_up.keys[key]
        steps = [step for step in backlogs if own[step].backing_off + own[step].timing_out >= HALF]
        waiting[key] = sum(backlogs[step] for step in steps)
    behind_failures = sum(waiting.values())
    if behind_failures <= HALF * evidence.count(evidence.timeline, "backlog"):
        return None
    blocked = with_most(waiting, behind_failures, least=0)
    general_title = "failing messages blocked their keys"
    title = general_title if blocked is None else f"a failing message blocked the key {quoted_key(blocked)}"
    text = (
        "The queue is ordered by key, so later messages waited for an earlier one's retries. "
        f"{number_formats.counted(failed, 'attempt')} failed or timed out."
    )
    text += commonest_error(evidence.close_up, evidence.phases.whole)
    tasks = evidence.close_up.tasks.items()
    by_task = {task: evidence.count(own, "raised") + evidence.count(own, "timed_out") for task, own in tasks}
    task = with_most(by_task, failed, least=1)
    return Cause(KEY_BLOCKED, title, text, task, blocked, general_title=general_title)


def hot_key(evidence: EpisodeEvidence, *, has_weakness: bool) -> Cause | None:
    """Detect that most late messages have one key, while the others were on time.

    If consumers also lost capacity (`has_weakness`), the key is blamed only if more of it arrived, or if the
    order by key held back most of the backlog. One long job that holds its key looks like a general slowdown.
    """
    key = evidence.culprit(evidence.close_up.keys, "late")
    if key is None:
        return None
    own = evidence.close_up.keys[key]
    late = round(evidence.count(own, "late"))
    others = round(evidence.count(evidence.timeline, "arrived") - evidence.count(own, "arrived"))
    others_late = evidence.late - late
    behind_key = sum(evidence.blocked.get(key, {}).values())
    is_held = behind_key > MOST * evidence.count(evidence.timeline, "backlog")
    if (others < SAMPLE_MIN and not is_held) or others_late > HALF * others:
        return None
    if evidence.count(own, "raised") > GOOD_PART * late:
        return None
    if has_weakness and not is_held and not evidence.excess(own, "arrived"):
        return None
    text = (
        f"{late:,} of the late messages had this key, whereas {others_late:,} of "
        f"{number_formats.counted(others, 'other message')} were late."
    )
    return _behind(key, text, evidence)


def slow_key(evidence: EpisodeEvidence) -> Cause | None:
    """Detect a key that has far more than its share of the delay.

    A hot key takes a slot from a small fleet, so other keys can be late too, but by far less.
    """
    overtime = _overtime(evidence.timeline, evidence)
    arrived = max(evidence.count(evidence.timeline, "arrived"), 1)
    for key, own in evidence.close_up.keys.items():
        if evidence.count(own, "late") < _PILE_MIN or overtime <= 0:
            continue
        share = _overtime(own, evidence) / overtime
        arrived_share = evidence.count(own, "arrived") / arrived
        if share > max(HALF, _KEY_FACTOR * arrived_share):
            text = (
                f"This key had {number_formats.percentage(arrived_share)} of the messages, "
                f"and {number_formats.percentage(share)} of their time beyond the SLO."
            )
            return _behind(key, text, evidence)
    return None


def _overtime(timeline: Sequence[Bucket], evidence: EpisodeEvidence) -> float:
    """The sum of the times by which the late messages exceeded the SLO."""
    buckets = pick(timeline, evidence.phases.whole)
    return sum(each.late_seconds - each.late * evidence.slo_seconds for each in buckets)


def _behind(key: bytes, text: str, evidence: EpisodeEvidence) -> Cause:
    title = f"messages piled up behind the key {quoted_key(key)}"
    task = evidence.culprit(evidence.close_up.tasks, "late")
    return Cause(HOT_KEY, title, text, task, key, general_title="messages piled up behind keys")
