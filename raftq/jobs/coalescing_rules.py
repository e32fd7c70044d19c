"""Decides whether a call of a task with `unique=` can be coalesced into a job that is still waiting.

Such a job *absorbs* the call: no new job is enqueued, and the caller gets the existing one. In doubt, a
call is not absorbed.

`unique.py`, `bulk.py` and the testing mode share these rules:
1. The job is not too late: it is due no later than the call, and has at least its priority. A job
   that waits for a retry counts as due, or else a failing task would pile up jobs.
2. The job is not too early: it has the call's `deliver_at`, or at least its delay. So equal delays
   debounce calls, but a job for now does not replace one for tomorrow.
3. The job has the call's key, and in a queue ordered by key it is that key's newest. Otherwise the
   call's work would be done before an earlier job of its key.
"""

import hashlib
from collections.abc import Mapping, Sequence
from functools import lru_cache
from typing import Final, NamedTuple, Self

import msgspec

from raftq import MessageStatus
from raftq.jobs.core.task_options import log
from raftq.jobs.core.task_queues import OutgoingCall
from raftq.jobs.definitions import TaskRegistry

JOBS_COMPARED_MAX: Final = 16
"""A call is compared with this many recent jobs of its unique value, so immediate and delayed calls can mix."""


class QueueRules(NamedTuple):
    """The options of a queue that matter to its unique calls. Times are seconds, and 0 is none."""

    is_ordered: bool
    delay: float
    message_ttl: float = 0.0
    is_encrypted: bool = False


class UniqueCallProperties(msgspec.Struct, frozen=True, kw_only=True):
    """The properties of a unique call that decide which job can absorb it.

    The deduplication tokens of `unique.py` store this as JSON, so the fields keep their names.
    """

    value: str | None
    key: str | None
    """A hash of the key."""
    priority: int
    due: float
    delay: float | None
    """None if `due` is a `deliver_at` that was still to come."""

    @classmethod
    def of(cls, outgoing: OutgoingCall, queue: QueueRules, now: float) -> Self:
        deliver_at = outgoing.call.run_after if outgoing.delay is None else None
        delay: float | None
        if deliver_at is None:
            delay = outgoing.delay or queue.delay
            due = now + delay
        else:
            delay = None if deliver_at > now else 0.0
            due = max(deliver_at, now)
        return cls(
            value=outgoing.unique,
            key=None if outgoing.key is None else hashlib.sha256(outgoing.key).hexdigest()[:32],
            priority=outgoing.call.priority,
            due=due,
            delay=delay,
        )

    def cover(self, call: "UniqueCallProperties") -> bool:
        """Return whether a job with these properties can absorb a later call."""
        if (self.value, self.key) != (call.value, call.key) or self.priority < call.priority:
            return False
        if call.delay is None:
            return self.delay is None and self.due == call.due
        if self.delay == call.delay:  # The clocks of the two senders need not agree.
            return True
        return self.due <= call.due and (self.delay or 0) >= call.delay


def choose_job(
    newest_first: Sequence[UniqueCallProperties], call: UniqueCallProperties, queue: QueueRules
) -> int | None:
    """Return the position of the job that absorbs the call if it still waits."""
    for position, job in enumerate(newest_first):
        if job.cover(call):
            return position
        if queue.is_ordered and call.key is not None and job.key == call.key:
            break
    return None


def has_been_run_early(status: MessageStatus, call: UniqueCallProperties) -> bool:
    """Return whether a job with the call's `deliver_at` no longer waits for it, as after `run_now` (rule 2)."""
    is_scheduled = status.state == "delayed" and not status.delivery_count
    return call.delay is None and not is_scheduled


def is_in_time(status: MessageStatus, call: UniqueCallProperties, *, sent_at: float, tolerance: float) -> bool:
    """Return whether a waiting job, known only by its status, is neither too late nor too early (rules 1, 2)."""
    if status.until is None or status.delivery_count:
        return call.delay == 0
    earliest = call.due if call.delay is None else sent_at + call.delay
    return earliest - tolerance <= status.until <= call.due + tolerance


def may_be_overtaking(tasks: TaskRegistry, outgoing: OutgoingCall, queue: QueueRules) -> bool:
    """Return whether absorbing the call could move its work ahead of another task's job with the same key.

    Nothing records which task's job is the newest of a key, so any other keyed task in the queue counts.
    """
    if outgoing.key is None or not queue.is_ordered:
        return False
    others = tasks.others_with_keys(outgoing.queue_name, outgoing.call.task)
    if others:
        advise_own_queue(tasks, outgoing.call.task, others[0])
    return bool(others)


@lru_cache(256)
def advise_own_queue(_tasks: TaskRegistry, name: str, other_name: str) -> None:
    """Warn once for each application."""
    log.warning(own_queue_advice(name, other_name))


def own_queue_advice(name: str, other_name: str) -> str:
    return (
        f"{name} is unique, but its calls with a key each make a job, so that none runs before an "
        f"earlier job of {other_name} with that key. If they need no common order, give it a queue of its own"
    )


def originals_in_batch(calls: Mapping[int, OutgoingCall], queue: QueueRules, now: float) -> dict[int, int]:
    """Map the position of each call to one queue to that of the call that absorbs it, or else to itself."""
    originals = {}
    position_of: dict[UniqueCallProperties, int] = {}
    newest_of_key: dict[bytes | None, int] = {}
    for position, call in calls.items():
        original = position
        if call.unique is not None:
            terms = UniqueCallProperties.of(call, queue, now)
            earlier = position_of.get(terms, position)
            if newest_of_key.get(call.key, earlier) == earlier:
                original = earlier
            position_of[terms] = original
        if queue.is_ordered and call.key is not None:
            newest_of_key[call.key] = original
        originals[position] = original
    return originals
