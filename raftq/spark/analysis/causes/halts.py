"""Diagnoses late messages by a time without any delivery: a pause, an outage, a stall, or absent consumers.

`findings.causes_of` calls each rule with the `EpisodeEvidence` of an episode, a time in which many messages exceeded
the SLO, and gets a `Cause` or None.
"""

from raftq.spark.analysis import number_formats
from raftq.spark.analysis.aggregates import Bucket, Silence, Stretch
from raftq.spark.analysis.causes.episode_evidence import (
    CLUSTER_DOWN,
    CONSUMERS_GONE,
    GOOD_PART,
    HALF,
    IDLE,
    PAUSED,
    STALLED,
    Cause,
    EpisodeEvidence,
)
from raftq.spark.analysis.outages import SILENCED_MIN


def pause(evidence: EpisodeEvidence) -> Cause | None:
    longest = evidence.longest_halt(evidence.circumstances.pauses)
    if longest is None:
        return None
    text = f"Deliveries were paused for {number_formats.duration(longest.seconds)}."
    return Cause(PAUSED, "deliveries were paused", text)


def outage(evidence: EpisodeEvidence) -> Cause | None:
    """Detect a proven outage, or that the Raft group had no leader.

    An idle group's log is silent too, so this subscription must have had work and done none.
    """
    circumstances = evidence.circumstances
    silences = {
        each: Silence(each, blocked_seconds=0, has_election=True)
        for each in circumstances.outages
        if _interrupts(each, evidence)
    }
    silences |= {each.stretch: each for each in circumstances.silences}
    longest = evidence.longest_halt(list(silences))
    return None if longest is None else outage_cause(silences[longest])


def outage_cause(silence: Silence) -> Cause:
    text = f"For {number_formats.duration(silence.stretch.seconds)}, nothing was stored, delivered or acknowledged."
    if silence.blocked_seconds:
        text += f" A send waited through the last {number_formats.duration(silence.blocked_seconds)}."
    if silence.has_election:
        text += " The log goes on under a newly elected leader."
        return Cause(CLUSTER_DOWN, "the cluster was down", text)
    return Cause(STALLED, "the cluster stood still", f"{text} Look at the nodes and the network.")


def _interrupts(silence: Stretch, evidence: EpisodeEvidence) -> bool:
    if not silence.overlap(evidence.stretch):
        return False
    before = Stretch(silence.start - evidence.slo_seconds, silence.start).of(evidence.timeline)
    was_served = any(bucket.delivered or bucket.in_flight for bucket in before)
    return was_served and all(map(_is_still, silence.of(evidence.timeline)[1:-1]))


def stall(evidence: EpisodeEvidence) -> Cause | None:
    """Detect a time without any send, delivery or ack, through which consumers kept their messages.

    Consumers that go on after such a silence never left, so the nodes or the network are suspect.
    """

    def is_silent(step: int) -> bool:
        bucket = evidence.timeline[step]
        return _is_still(bucket) and not bucket.arrived and not _is_unserved(bucket)

    silence = evidence.longest_halt(evidence.runs(is_silent))
    if silence is None or evidence.normal is None:
        return None
    expected = evidence.normal.arrival_rate * silence.seconds
    afterwards = Stretch(silence.stop, silence.stop + GOOD_PART * silence.seconds)
    resumes = any(bucket.arrived for bucket in afterwards.of(evidence.timeline))
    if expected < SILENCED_MIN or not resumes:
        return None
    text = (
        f"For {number_formats.duration(silence.seconds)}, nothing was sent, delivered or acknowledged, "
        f"although about {expected:,.0f} messages would normally arrive. Look at the nodes and the network."
    )
    return Cause(STALLED, "senders and consumers stood still", text)


def absence(evidence: EpisodeEvidence) -> Cause | None:
    """Detect that deliverable messages were due while no consumer had or took any."""
    if not evidence.circumstances.has_attempts and not evidence.count(evidence.timeline, "in_flight"):
        text = (
            "Nothing was delivered in the whole span. Start a consumer, or unsubscribe. "
            "If this is a dead-letter queue, return or purge its messages instead."
        )
        return Cause(CONSUMERS_GONE, "no consumer took any message", text, is_absence=True)
    runs = evidence.runs(lambda step: _is_unserved(evidence.timeline[step]) and not evidence.is_gated(step))
    gap = evidence.longest_halt(runs)
    if gap is None:
        return None
    text = f"For {number_formats.duration(gap.seconds)}, messages were due and no consumer took any."
    if not any(each.in_flight for each in evidence.timeline if each.start < gap.start):
        return Cause(CONSUMERS_GONE, "no consumer was at work", text, is_absence=True)
    middle = gap.start + HALF * gap.seconds
    if any(life.start < middle < life.stop for life in evidence.close_up.lives.values()):
        text += " The same clients went on afterwards. They may have been busy with other queues, or cut off."
        return Cause(CONSUMERS_GONE, "consumers stopped taking messages", text, may_be_elsewhere=True, is_absence=True)
    crashes = [each for each in evidence.close_up.crashes if evidence.period.start <= each.time <= middle]
    if vanished := evidence.circumstances.deaths(crashes):
        text += f" {number_formats.counted(vanished, 'consumer')} had vanished with messages in flight."
    return Cause(CONSUMERS_GONE, "consumers went away", text, is_absence=True)


def _is_still(bucket: Bucket) -> bool:
    return not bucket.delivered and not bucket.handled


def _is_unserved(bucket: Bucket) -> bool:
    """Whether a backlog had no consumer. Being in flight proves none, because an SQS lease outlasts its consumer."""
    is_abandoned = bucket.in_flight < IDLE or bucket.sessions < IDLE
    return bucket.backlog > 0 and _is_still(bucket) and is_abandoned
