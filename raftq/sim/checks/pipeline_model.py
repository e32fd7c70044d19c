"""Models the simulator's pipeline workload: where each message can be at any time, by what its clients did.

It is used to check that a backup or standby is consistent across the pipeline's three queues:

    inbox --finish--> gone      inbox --forward, transact--> outbox      inbox --reject--> dead

A copy is right if the pipeline can have been in that state at the copy's cut (the instant that it
represents), which is known to lie within a window of time.

Rules

1. A step that was confirmed before the window is in the copy. One that began after it is not.
2. A message whose send was confirmed, or that a copy has anywhere, is in one queue. Only one that is
   being forwarded, which is a send and then an ack, can be in two, or several times in `outbox`.
"""

from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from raftq.past.accounting.times import NEVER
from raftq.sim.checks.replication import ViolationError

JOBS, DONE, DEAD = QUEUES = ("inbox", "outbox", "dead")
"""Each message starts in the first queue, and may pass to one of the others."""

FATES: Final = {"finish": None, "retry": None, "forward": DONE, "transact": DONE, "reject": DEAD}
"""What a consumer does with a message, and where that puts it."""


class Window(NamedTuple):
    """A copy's cut was taken between these virtual times."""

    first: int
    last: int


@dataclass
class AttemptTimes:
    """When the first attempt at one step began, and when an attempt was confirmed."""

    began: int = NEVER
    confirmed: int = NEVER

    def allows(self, has_happened: bool, window: Window) -> bool:
        return self.began <= window.last if has_happened else self.confirmed >= window.first


@dataclass
class TrackedJob:
    """One message: its send, its departure from `inbox`, and its forwarding to `outbox`."""

    fate: str
    sent: AttemptTimes = field(default_factory=AttemptTimes)
    left: AttemptTimes = field(default_factory=AttemptTimes)
    forwarded: AttemptTimes = field(default_factory=AttemptTimes)


class PipelineModel:
    """Tracks the pipeline's jobs by their bodies."""

    def __init__(self, now: Callable[[], int]) -> None:
        self.jobs: dict[bytes, TrackedJob] = {}
        self._now = now

    def new(self, fate: str) -> bytes:
        body = f"{len(self.jobs)} {fate}".encode()
        self.jobs[body] = TrackedJob(fate)
        return body

    @contextmanager
    def attempt(self, step: AttemptTimes) -> Iterator[None]:
        """Record an attempt at a step. The block's end confirms the step, unless it raises."""
        step.began = min(step.began, self._now())
        yield
        step.confirmed = min(step.confirmed, self._now())

    def check(self, what: str, copy: Mapping[str, Sequence[bytes]], window: Window) -> None:
        """Check a copy, given as the bodies in each of `QUEUES`. Raises: ViolationError."""
        counts = {name: Counter(bodies) for name, bodies in copy.items()}
        for name, found in counts.items():
            for body in found.keys() - self.jobs.keys():
                raise ViolationError(f"{what} has {body!r} in {name}, which nobody sent")
        for body, job in self.jobs.items():
            places = {name: found[body] for name, found in counts.items() if found[body]}
            if problem := _problem(job, places, window):
                raise ViolationError(f"{what} has {body!r} in {places or 'no queue'}: {problem}")


def _problem(job: TrackedJob, places: Mapping[str, int], window: Window) -> str:
    target, is_forwarded = FATES[job.fate], job.fate == "forward"
    waiting, arrived = places.get(JOBS, 0), places.get(target or "", 0)
    if places.keys() - {JOBS, target}:
        return "it does not belong there"
    if waiting > 1 or (not is_forwarded and waiting + arrived > 1):
        return "it is repeated"
    if not places and job.sent.allows(False, window):
        return ""
    if not job.sent.allows(True, window):
        return "it was sent after the cut"
    if not job.left.allows(not waiting, window):
        return "it had left before the cut" if waiting else "it was still waiting at the cut"
    if target and not places:
        return "it is lost"
    if is_forwarded and not job.forwarded.allows(bool(arrived), window):
        return f"it was forwarded {'after' if arrived else 'before'} the cut"
    return ""
