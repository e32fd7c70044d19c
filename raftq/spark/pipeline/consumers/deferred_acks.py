"""Estimates how long a Raft group's leader deferred each ack before it entered the log.

`handling_times` subtracts that from the recorded handling times. A consumer lets the leader defer an ack until
the next log entry, for up to `LAZY_ACK_US`. On a quiet queue, that can be more than the handling time. The
log does not say which acks were deferred, but the times of its entries tell:

- An ack that shares its entry arrived at some time since the previous entry. Sharing it with a send is
  evidence that acks are deferred. So is sharing it with other acks while their delivery is still being handled.
- An ack in an entry of its own was deferred for the whole time. That is impossible if the previous entry is
  more recent, so such an ack is evidence that acks are not deferred.
- An ack is not deferred if its consumer's next receive finds a message that is already waiting.

Without evidence that acks are deferred, nothing is subtracted. A handling time that is too long shows a fleet
as too small, which is the safer error.
"""

from collections import Counter, defaultdict
from collections.abc import Sequence
from itertools import pairwise
from typing import Final

from raftq.base.limits import LAZY_ACK_US
from raftq.spark.pipeline.consumers.scripts import ACKED, RecordedAttempt

_NEXT_RECEIVE_US: Final = 5_000
"""A receive that enters the log this soon after an ack was sent with it."""
_TIMER_SLACK_US: Final = 2_000
_EVIDENCE_MIN: Final = 3
"""So many entries must be evidence that acks are deferred, and twice as many as suggest the opposite."""


def deferred_us(attempts: Sequence[RecordedAttempt]) -> dict[int, int]:
    """By the log time of the acks of one Raft group, for how long they were probably deferred."""
    sends = {attempt.sent for attempt in attempts if attempt.sent is not None}
    other_commands = set(sends)
    hurrying_entries: set[int] = set()
    acks = Counter[int]()
    for attempt in attempts:
        assert attempt.delivered is not None
        other_commands.add(attempt.delivered)
        if attempt.due is not None and attempt.due < attempt.delivered:
            hurrying_entries.add(attempt.delivered)
        if attempt.ended is None:
            continue
        if attempt.outcome == ACKED:
            acks[attempt.ended] += 1
        else:
            other_commands.add(attempt.ended)

    mid_delivery = _ends_in_mid_delivery(attempts)
    entries = sorted(other_commands | acks.keys())
    following = dict(pairwise(entries))
    deferred: dict[int, int] = {}
    supporting = 0
    contradicting = 0
    for previous, entry in pairwise(entries):
        if entry not in acks or entry in hurrying_entries:
            continue
        next_entry = following.get(entry, entry)
        if next_entry in hurrying_entries and next_entry - entry <= _NEXT_RECEIVE_US:
            continue
        longest = min(entry - previous, LAZY_ACK_US)
        deferred[entry] = longest // 2
        if entry in sends or (acks[entry] > 1 and entry in mid_delivery):
            supporting += 1
        elif entry in other_commands or acks[entry] > 1:
            continue
        elif longest >= LAZY_ACK_US - _TIMER_SLACK_US:
            deferred[entry] = longest
        else:
            contradicting += 1
    return deferred if supporting >= max(_EVIDENCE_MIN, 2 * contradicting) else {}


def _ends_in_mid_delivery(attempts: Sequence[RecordedAttempt]) -> set[int]:
    """The times at which a message ended before another of the same delivery."""
    ends = defaultdict[tuple[int, int], set[int]](set)
    for attempt in attempts:
        if attempt.ended is not None:
            ends[attempt.partition, attempt.delivery].add(attempt.ended)
    return {end for of_delivery in ends.values() for end in sorted(of_delivery)[:-1]}
