"""Measures each delivery and wait (`pairing.PERIODS`) against the analyzed time span and the SLO.

The result is the table `waits`, from which `queries` computes all statistics. It has a row for each time that a
message waited in a subscription, with the attempt that followed if there was one. Its times are microseconds
since 1970. An attempt that began before the span has `is_earlier`, and counts only in the timelines.

Rules:

1. Waits that ended in no delivery count too. Otherwise a subscription without consumers would have no
   backlog, and would meet any SLO.
2. A message that a consumer requeues unstarted still waits, from `first_due`. That is routine with prefetching,
   and would otherwise look like failures and retries, and cut a long wait into short ones that meet the SLO.
   Only the backlog leaves out the time in the consumer's buffer, and uses `due`.
3. A dead letter that is redriven to another subscription does not count, because no handler gets it. A large
   redrive would otherwise look like a burst of late messages in every subscription.
4. A message that a consumer deletes (as in SQS) after its delivery has timed out has succeeded, and was being
   handled until then. It would otherwise seem to have been removed before anyone took it.
5. Rule 2 does not hold for a flow (a multi-step workflow), which a stopping worker requeues in the same way.
   After each deploy, every flow would otherwise seem to have waited for a worker since it was sent.
"""

from typing import Final, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from raftq.base.endings import CANCELLED, COUNTED_AS_ACKED, OVERFLOW, TTL_EXPIRED, WITHDRAWALS
from raftq.base.failure_texts import OVERDUE
from raftq.base.worker_errors import HANDLER_DIED
from raftq.jobs.calls.log_names import holds_flows
from raftq.spark.analysis import array_columns
from raftq.spark.analysis.array_columns import coalesce, is_among, micros, only_where

_COPIED: Final = (
    *("subscription", "queue", "partition", "offset", "key", "error", "reason", "session"),
    *("is_first", "is_retry", "is_failed"),
)


class AnalysisScope(NamedTuple):
    """The span and the SLO of an analysis, in microseconds."""

    since: int
    until: int
    complete_until: int
    """A wait that has not ended is known to last only to this time."""
    slo: int


def waits_of(periods: pa.Table, scope: AnalysisScope) -> pa.Table:
    """The table `waits` for some `pairing.PERIODS`. The column `task`, a job's function, is "" if unknown."""
    is_foreign = is_among(periods["is_foreign"], [True])
    if is_foreign.any():
        periods = periods.filter(~is_foreign)
    outcome = periods["outcome"]
    delivered = micros(periods["delivered_at"])
    ended = micros(periods["ended_at"])
    is_attempt = ~np.isnan(delivered)
    # A message that was due before the source begins has waited at least since it was first seen.
    due = coalesce(micros(periods["due_at"]), micros(periods["due_by"]))
    names = _names(periods)
    flow_queues = [name for name in names.unique().to_pylist() if name and holds_flows(name)]
    is_flow = is_among(names, flow_queues)
    first_due = np.where(is_flow, due, np.fmin(micros(periods["first_due_at"]), due))
    is_given_back = _flags(periods, "is_given_back") & ~is_flow
    wait_end = coalesce(delivered, micros(periods["left_at"]))
    # A delayed message that is not due yet, or was removed before it was, has not waited.
    is_acked_late = is_among(periods["reason"], COUNTED_AS_ACKED)
    has_waited = (due <= coalesce(wait_end, scope.until)) & ~is_acked_late
    waited_until = coalesce(wait_end, np.maximum(due, scope.complete_until))
    wait = only_where(has_waited, waited_until - first_due)
    is_withdrawn = is_among(periods["reason"], list(WITHDRAWALS))
    is_acked = is_among(outcome, ["acked"])
    is_dead = is_among(outcome, ["dead"])
    is_open = is_among(outcome, ["open"])
    is_removed = ~is_attempt & has_waited & ~np.isnan(wait_end) & ~is_withdrawn
    is_last = is_acked | is_acked_late | (is_attempt & is_dead) | is_open | np.isnan(wait_end)
    left = np.where(is_attempt, ended, wait_end)
    follows = _follows_own_row(periods)
    endings = _endings(periods, is_attempt, follows)
    began = micros(periods["began_at"])
    finished = only_where(is_last, coalesce(left, scope.complete_until))
    completion = np.maximum(left - micros(periods["message_due_at"]), 0)
    times = {
        "began": began,
        "due": due,
        "first_due": first_due,
        "wait_end": wait_end,
        "delivered": delivered,
        "ended": ended,
        "left": left,
        "sent": micros(periods["sent_at"]),
        "backoff_start": only_where(follows & np.roll(_flags(periods, "is_failed"), 1), np.roll(ended, 1)),
        "finished": finished,
        "wait": wait,
        "flight": coalesce(ended, scope.until) - delivered,
        "completion": only_where(is_acked | is_acked_late, completion),
    }
    return array_columns.with_columns(
        periods.select(_COPIED),
        name=names,
        task=periods["task"].fill_null(""),
        outcome=pc.if_else(is_attempt, outcome, None),
        is_attempt=is_attempt,
        is_dead=is_dead,
        is_last=is_last,
        is_earlier=delivered < scope.since,
        is_missed=(wait > scope.slo) & ~is_given_back,
        is_given_back=is_given_back,
        is_late=finished - began > scope.slo,
        is_waiting=has_waited & np.isnan(wait_end),
        is_removed=is_removed,
        **endings,
        is_acked_late=is_acked_late,
        is_repeated=is_attempt & follows & np.roll(endings["is_timed_out"], 1),
        is_expired=is_removed & is_among(periods["reason"], [TTL_EXPIRED]),
        is_cancelled=is_among(periods["reason"], [CANCELLED]),
        is_overflowed=is_removed & is_among(periods["reason"], [OVERFLOW]),
        **{name: array_columns.timestamps(values).cast(pa.int64()) for name, values in times.items()},
    )


def _endings(periods: pa.Table, is_attempt: np.ndarray, follows: np.ndarray) -> dict[str, np.ndarray]:
    """The flags for the fields of `aggregates.Endings` that tell how the row's own attempt ended."""
    errors = periods["error"].fill_null("")
    has_handler_died = np.asarray(pc.starts_with(errors, HANDLER_DIED), bool)
    is_acked = is_among(periods["outcome"], ["acked"])
    is_held = is_among(periods["outcome"], ["open"])
    is_timed_out = _flags(periods, "is_timed_out")
    is_lost = _flags(periods, "is_lost") | has_handler_died
    is_harmless_nack = is_among(periods["outcome"], ["nacked"]) & ~_flags(periods, "is_failed")
    is_raised = _flags(periods, "is_failed") & ~is_timed_out & ~is_lost
    # A worker ends an aborted job by a nack with a delay, during which it cancels the job.
    is_cancelled_next = np.roll(follows & is_among(periods["reason"], [CANCELLED]), -1)
    return {
        "is_acked": is_acked,
        "is_raised": is_raised,
        "is_timed_out": is_timed_out,
        "is_lost": is_lost,
        "is_returned": is_attempt & ~(is_acked | is_raised | is_timed_out | is_lost | is_held),
        "is_held": is_held,
        "is_postponed": is_harmless_nack & ~_flags(periods, "is_given_back") & ~is_cancelled_next,
        "is_overdue": is_raised & np.asarray(pc.match_substring(errors, OVERDUE), bool),
        "is_at_limit": _flags(periods, "is_at_limit"),
    }


def _flags(periods: pa.Table, name: str) -> np.ndarray:
    return np.asarray(periods[name].fill_null(False), bool)


def _follows_own_row(periods: pa.Table) -> np.ndarray:
    """Whether the row before each is of the same message and subscription."""
    place = (array_columns.integers(periods[name]) for name in ("queue", "partition", "offset"))
    return ~array_columns.run_starts(array_columns.codes(periods["subscription"]), *place)


def _names(periods: pa.Table) -> pa.ChunkedArray:
    names = periods["queue_name"]
    if not names.null_count:
        return names
    numbered = pc.binary_join_element_wise("#", periods["queue"].cast(pa.string()), "")
    return pc.coalesce(names, numbered)
