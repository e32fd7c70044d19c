"""Tells an outage of raftq itself from a time in which nobody had anything to send.

Both leave a Raft group's log silent, and neither need make a message late, because a wait begins only when its
message is stored. So a silence is an outage only with one of these proofs:

1. A send began in the silence, and was stored only after it. A batch has the time of its sender's clock.
2. The silence interrupted steady traffic, and a new leader ended it.
"""

from collections.abc import Iterator, Sequence
from typing import Final

import numpy as np

from raftq.limits import SECOND
from raftq.spark.analysis import columns
from raftq.spark.analysis.aggregates import Bucket, Details, Silence, Stretch, Totals

SILENCED_MIN: Final = 10
"""If this many messages would normally arrive in some time, chance leaves it silent once in 20,000."""
_BLOCKED_MICROS_MIN: Final = SECOND
"""A healthy cluster can take a good part of this to store a send."""
_SILENCES_MAX: Final = 5
"""Each needs a detailed timeline."""


def blocked_sends(
    headers: np.ndarray, stored_at: np.ndarray, event_times: np.ndarray
) -> Iterator[tuple[int, int, int]]:
    """Yield each queue whose sends waited through a silence, when the first began to, and the silence's end.

    `headers` are those of batches in the order of the log. All times are in microseconds.
    """
    times = np.unique(event_times)
    silences = np.flatnonzero(np.diff(times) > _BLOCKED_MICROS_MIN)
    lags = stored_at - headers["max_time"].astype(np.int64)
    if not len(silences) or np.ptp(lags) <= _BLOCKED_MICROS_MIN:
        return
    starts, stops = times[silences], times[silences + 1]
    began_at = stored_at - _delays(lags, headers["producer"])
    first = np.searchsorted(stops, began_at + _BLOCKED_MICROS_MIN, side="right")
    counts = np.searchsorted(stops, stored_at, side="right") - first
    earliest: dict[tuple[int, int], int] = {}
    for batch, silence in zip(*columns.expand(first, np.maximum(counts, 0)), strict=True):
        place = int(headers["queue"][batch]), int(stops[silence])
        start = int(max(began_at[batch], starts[silence]))
        earliest[place] = min(start, earliest.get(place, start))
    yield from ((queue, start, stop) for (queue, stop), start in earliest.items())


def _delays(lags: np.ndarray, producers: np.ndarray) -> np.ndarray:
    """By how much each lag exceeds both the least earlier and the least later lag of its producer.

    A sender's clock that is wrong, or is set meanwhile, would otherwise look like an outage.
    """
    delays = np.zeros(len(lags), np.int64)
    order = np.argsort(producers, kind="stable")
    for own in np.split(order, np.flatnonzero(columns.run_starts(producers[order]))[1:]):
        if len(own) > 1:
            earlier = np.minimum.accumulate(lags[own])[:-1]
            later = np.minimum.accumulate(lags[own][::-1])[::-1][1:]
            usual = np.maximum(np.append(later[0], earlier), np.append(later, earlier[-1]))
            delays[own] = np.maximum(lags[own] - usual, 0)
    return delays


def silences_of(totals: Totals, details: Details, slo_seconds: float) -> list[Silence]:
    """The silences that may be outages for a subscription, in the order of `Details.silences`."""
    rate = totals.messages / sum(bucket.seconds for bucket in details.timeline)
    candidates = [
        each
        for each in details.silences
        if each.stretch.seconds > slo_seconds
        and (each.has_blocked_send or rate * each.stretch.seconds >= SILENCED_MIN)
    ]
    return candidates[:_SILENCES_MAX]


def interrupts_traffic(silence: Stretch, timeline: Sequence[Bucket], slo_seconds: float) -> bool:
    """Whether messages arrived steadily until a silence, and again as soon as it was over."""
    lead = Stretch(silence.start - silence.seconds, silence.start).of(timeline)
    halves = (lead[: len(lead) // 2], lead[len(lead) // 2 :])
    is_steady = all(2 * sum(each.arrived for each in half) >= SILENCED_MIN for half in halves)
    afterwards = Stretch(silence.stop, silence.stop + slo_seconds).of(timeline)
    return is_steady and any(bucket.arrived for bucket in afterwards)
