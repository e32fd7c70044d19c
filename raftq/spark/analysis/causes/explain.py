"""Finds the causes of an episode, a time in which many messages exceeded the SLO, by trying rules in order.

What the log records, such as a pause, comes before what is inferred, such as an overload. `findings` calls it.
"""

from raftq.spark.analysis.causes import capacity, crashes_and_hangs, failures, halts, limits_and_keys, load
from raftq.spark.analysis.causes.evidence import EpisodeEvidence
from raftq.spark.analysis.causes.kinds import Cause


def causes_of(evidence: EpisodeEvidence) -> list[Cause]:
    """The causes of an episode's late messages, with the main one first. There may be none."""
    halt = halts.pause(evidence) or halts.outage(evidence) or halts.stall(evidence)
    if halt:
        return [halt]
    if key := limits_and_keys.blocked_key(evidence):
        return [key]
    crash_or_hang = crashes_and_hangs.crash_or_hang(evidence)
    limit = limits_and_keys.limit(evidence)
    capacity_loss = capacity.capacity_loss(evidence)
    if not crash_or_hang and not limit and (key := limits_and_keys.hot_key(evidence, has_weakness=bool(capacity_loss))):
        return [key]
    burst = load.burst(evidence)
    # A burst fills a shared worker, so the other queues' messages are then in flight for longer too.
    busy = None if burst else capacity.busy_elsewhere(evidence)
    unfinished = crash_or_hang or failures.failures(evidence) or failures.postponements(evidence)
    trouble = unfinished or busy or halts.absence(evidence)
    if not trouble and limit:
        trouble = capacity.slowdown(evidence) if limits_and_keys.depends_on_time_in_flight(evidence) else None
    elif not trouble:
        trouble = capacity_loss or limits_and_keys.slow_key(evidence)
    if not trouble and not limit and not (burst and burst.task):
        trouble = capacity.slots_taken(evidence)
    causes = [cause for cause in (trouble, limit, burst, load.retries(evidence)) if cause]
    overload = None if causes else load.overload(evidence)
    return [overload] if overload else causes
