"""Decides how long a failed message waits for its next attempt, and which attempt is its last.

Rules:
1. A named `backoff` applies: the task's, or else the worker's, or else the queue's.
2. Otherwise the worker asks for the default pause (`raftq.base.retry_defaults`). It does so even if the queue has no
   pause, or a failing handler would spin.
3. A job meets its queue's limit even where the queue spares keyed messages, or one job that always fails would
   block its key for ever. The worker then rejects it, as at a task's own limit.
"""

from collections.abc import Mapping
from typing import Any, Final

from raftq.base.backoff import Backoff
from raftq.base.limits import SECOND
from raftq.base.retry_defaults import (
    BACKOFF_SECONDS,
    DELIVERY_LIMIT,
    MAX_BACKOFF_SECONDS,
    has_default_pause,
    limit_of,
    longest_pause_us,
)
from raftq.client.internal.messages import BaseMessage
from raftq.worker.jobs import JobOptions

_NAMED_BACKOFF_SECONDS_MAX: Final = 300.0
"""A named `backoff` doubles up to this, unless `max_backoff` is named too."""


def worker_backoff(
    config: Mapping[str, Any], job: JobOptions, *, backoff: float | None, max_backoff: float | None
) -> Backoff[float] | None:
    """The pauses that a worker with these options asks for, in seconds; None leaves them to the queue."""
    of_queue = config.get("backoff_us", 0) / SECOND
    is_unnamed = not of_queue or has_default_pause(config) or _lacks_default_cap(config, job, max_backoff)
    longest = max_backoff
    if longest is None:
        named_by_queue = 0 if is_unnamed else config.get("max_backoff_us", 0) / SECOND
        longest = named_by_queue or _NAMED_BACKOFF_SECONDS_MAX
    if job.backoff is not None:
        return Backoff(first=job.backoff, limit=max(longest, job.backoff))
    if backoff is not None:
        return Backoff(first=backoff, limit=longest)
    if is_unnamed:
        return Backoff(first=BACKOFF_SECONDS, limit=MAX_BACKOFF_SECONDS if max_backoff is None else max_backoff)
    if job.caps_queue_backoff:
        return Backoff(first=of_queue, limit=max(longest, of_queue))
    return None


def _lacks_default_cap(config: Mapping[str, Any], job: JobOptions, max_backoff: float | None) -> bool:
    """Whether the worker must cap the default pause of a queue from feature level 9, which could not store a cap.

    Otherwise a job's attempts would take weeks, and the worker's `max_backoff` would be ignored. Other such queues
    need the long pauses, because they have few attempts.
    """
    is_uncapped = config.get("backoff_us") == BACKOFF_SECONDS * SECOND and not config.get("max_backoff_us")
    has_many_attempts = bool(job.name) and limit_of(config, has_key=False) >= DELIVERY_LIMIT
    return is_uncapped and (has_many_attempts or max_backoff is not None)


def queue_pause(config: Mapping[str, Any], message: BaseMessage) -> float:
    """The longest pause that the queue chooses if this attempt fails, in seconds; 0 if it has no backoff."""
    first: float = config.get("backoff_us", 0) / SECOND
    return Backoff(first=first, limit=longest_pause_us(config) / SECOND).pause(message.failures)


def queue_limit(config: Mapping[str, Any], message: BaseMessage) -> int:
    """The number of failures at which the queue dead-letters this message; 0 for none."""
    return limit_of(config, has_key=bool(message.key))


def with_spared_limit(job: JobOptions, config: Mapping[str, Any], message: BaseMessage) -> JobOptions:
    """Give a job the limit from which its queue spares it (rule 3)."""
    stored: int = config.get("delivery_limit", 0)
    if not stored or queue_limit(config, message):
        return job
    return job.limited_to(min(job.delivery_limit or stored, stored), message)
