"""Defines `Cause`, the diagnosis in a finding of `raftq analyze`, and the names that causes have in its JSON.

docs/reference/analysis.md gives the evidence for each.
"""

from typing import Final, NamedTuple

PAUSED: Final = "paused"
CLUSTER_DOWN: Final = "cluster_down"
STALLED: Final = "stalled"
CONSUMERS_GONE: Final = "consumers_gone"
JOB_CRASHED: Final = "job_crashed"
WORKERS_CRASHED: Final = "workers_crashed"
TIMED_OUT: Final = "timed_out"
JOBS_HELD: Final = "jobs_held"
JOBS_FAILED: Final = "jobs_failed"
JOBS_POSTPONED: Final = "jobs_postponed"
LIMIT_REACHED: Final = "limit_reached"
KEY_BLOCKED: Final = "key_blocked"
HOT_KEY: Final = "hot_key"
CONSUMERS_BUSY: Final = "consumers_busy"
FEWER_SLOTS: Final = "fewer_slots"
GROUP_SLOWED: Final = "group_slowed"
JOBS_SLOWED: Final = "jobs_slowed"
SLOTS_TAKEN: Final = "slots_taken"
ARRIVALS_ROSE: Final = "arrivals_rose"
RETRIES_ROSE: Final = "retries_rose"
OVERLOADED: Final = "overloaded"

_OF_CAPACITY: Final = frozenset((CONSUMERS_GONE, FEWER_SLOTS, JOBS_SLOWED, SLOTS_TAKEN, ARRIVALS_ROSE, OVERLOADED))
OF_FAILURE: Final = frozenset((JOB_CRASHED, WORKERS_CRASHED, TIMED_OUT, JOBS_FAILED, KEY_BLOCKED))
"""These account for the failed attempts of their period."""


class Cause(NamedTuple):
    """One reason why messages were late or failed.

    `evidence` gives the figures behind it in whole sentences. The other fields name what is to blame.
    """

    kind: str
    title: str
    evidence: str
    task: str | None = None
    key: bytes | None = None
    partition: int | None = None
    offset: int | None = None
    general_title: str | None = None
    """A title without the task (the job's function) or key, if `title` has one."""
    may_be_elsewhere: bool = False
    """Whether consumers took less although they were there, as if other queues kept them busy."""
    is_absence: bool = False
    """Whether no consumer at all was at work."""

    @property
    def is_about_capacity(self) -> bool:
        """Whether consumers were at work on this subscription, and more of them could have been the remedy."""
        return self.kind in _OF_CAPACITY and not self.is_absence
