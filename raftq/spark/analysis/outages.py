"""Tells an outage of raftq itself from a time in which nobody had anything to send.

Both leave a Raft group's log silent, and neither need make a message late, because a wait begins only when its
message is stored. So a silence is an outage only with one of these proofs:

1. A send began in the silence, and was stored right after it. A batch has the time of its sender's clock, unless
   the sender chose a `timestamp`. The log does not say which, so only a sender that is usually punctual counts.
2. The silence interrupted steady traffic, and a new leader ended it.

Earlier sends may have timed out without a trace. So an outage lasts for the whole silence if that interrupted
steady traffic, and otherwise for as long as the send waited.
"""

from collections.abc import Iterator
from typing import Final

import numpy as np

from raftq.base.limits import SECOND
from raftq.spark.analysis import columns
from raftq.spark.analysis.aggregates import CloseUp, Details, Silence, Stretch, Totals

SILENCED_MIN: Final = 10
"""If this many messages would normally arrive in some time, chance leaves it silent once in 20,000."""
_BLOCKED_US_MIN: Final = SECOND
"""A healthy cluster can take a good part of this to store a send."""
_PROOF_SECONDS_MAX: Final = 5
"""An ordinary election blocks sends for less. With a shorter SLO, that is enough."""
_RETRY_US_MAX: Final = 5 * SECOND
"""A client gets its send stored within this time once the cluster works again."""
_UNSTEADY_SECONDS: Final = 2
"""One outage changes a sender's lag twice: at the blocked send, and at the next."""
_PROVEN_SILENCED_MIN: Final = 4
"""With a blocked send, this many messages show that the sender was not idle before it."""
_SILENCES_MAX: Final = 5
"""Each needs a detailed timeline."""


def blocked_sends(
    headers: np.ndarray, stored_at: np.ndarray, event_times: np.ndarray
) -> Iterator[tuple[int, int, int, int]]:
    """Yield each queue whose sends waited through a silence, the silence's start and end, and the longest wait.

    `headers` are those of batches in the order of the log. All times are in microseconds.
    """
    times = np.unique(event_times)
    silences = np.flatnonzero(np.diff(times) > _BLOCKED_US_MIN)
    lags = stored_at - headers["max_time"].astype(np.int64)
    if not len(silences) or np.ptp(lags) <= _BLOCKED_US_MIN:
        return
    starts, stops = times[silences], times[silences + 1]
    began_at = stored_at - _delays(lags, stored_at, headers["producer"])
    # A send that the cluster passed over while it did other work was not waiting for the cluster.
    silence = np.searchsorted(starts, began_at + _BLOCKED_US_MIN, side="right") - 1
    starts, stops = starts[silence], stops[silence]
    waits = stops - np.maximum(began_at, starts)
    is_blocked = (silence >= 0) & (waits > _BLOCKED_US_MIN)
    is_blocked &= (stops <= stored_at) & (stored_at <= stops + _RETRY_US_MAX)
    longest: dict[tuple[int, ...], int] = {}
    for batch in np.flatnonzero(is_blocked):
        place = int(headers["queue"][batch]), int(starts[batch]), int(stops[batch])
        longest[place] = max(int(waits[batch]), longest.get(place, 0))
    yield from ((queue, start, stop, waited) for (queue, start, stop), waited in longest.items())


def _delays(lags: np.ndarray, stored_at: np.ndarray, producers: np.ndarray) -> np.ndarray:
    """By how much each lag exceeds both the previous and the least later lag of its producer.

    A sender's clock that is wrong, or is set meanwhile, would otherwise look like an outage.
    """
    delays = np.zeros(len(lags), np.int64)
    order = np.argsort(producers, kind="stable")
    for own in np.split(order, np.flatnonzero(columns.run_starts(producers[order]))[1:]):
        if len(own) > 1 and _is_punctual(lags[own], stored_at[own]):
            earlier = lags[own][:-1]
            later = np.minimum.accumulate(lags[own][::-1])[::-1][1:]
            usual = np.maximum(np.append(later[0], earlier), np.append(later, earlier[-1]))
            delays[own] = np.maximum(lags[own] - usual, 0)
    return delays


def _is_punctual(lags: np.ndarray, stored_at: np.ndarray) -> bool:
    """Whether a producer's lags mostly stayed the same from one send to the next.

    Each second counts once, because the end of one outage can store more sends than all other times together.
    """
    seconds = np.flatnonzero(columns.run_starts(stored_at // SECOND))
    changes = np.abs(np.diff(lags, prepend=lags[0]))
    is_steady = np.maximum.reduceat(changes, seconds) <= _BLOCKED_US_MIN
    return int(np.count_nonzero(~is_steady)) <= max(len(seconds) // 2, _UNSTEADY_SECONDS)


def silences_of(totals: Totals, details: Details, slo_seconds: float) -> list[Silence]:
    """The silences that may be outages for a subscription, and get a detailed timeline."""
    rate = totals.messages / sum(bucket.seconds for bucket in details.timeline)

    def is_suspect(silence: Silence) -> bool:
        seconds = silence.stretch.seconds
        is_long = seconds > slo_seconds and rate * seconds >= SILENCED_MIN
        return _is_proven(silence, slo_seconds) or (silence.has_election and is_long)

    return list(filter(is_suspect, details.silences))[:_SILENCES_MAX]


def outage_in(silence: Silence, close_up: CloseUp | None, slo_seconds: float) -> Silence | None:
    """The part of a silence that was an outage, if one was."""
    stretch = silence.stretch
    is_proven = _is_proven(silence, slo_seconds)
    if close_up is not None:
        lead = Stretch(stretch.start - stretch.seconds, stretch.start).of(close_up.timeline)
        halves = (lead[: len(lead) // 2], lead[len(lead) // 2 :])
        steady = 2 * min(sum(bucket.arrived for bucket in half) for half in halves)
        afterwards = Stretch(stretch.stop, stretch.stop + slo_seconds).of(close_up.timeline)
        resumes = any(bucket.arrived for bucket in afterwards)
        if resumes and steady >= (_PROVEN_SILENCED_MIN if is_proven else SILENCED_MIN):
            return silence
    blocked = Stretch(stretch.stop - silence.blocked_seconds, stretch.stop)
    return silence._replace(stretch=blocked) if is_proven else None


def _is_proven(silence: Silence, slo_seconds: float) -> bool:
    return silence.blocked_seconds > min(slo_seconds, _PROOF_SECONDS_MAX)
