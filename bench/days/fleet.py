"""A model of one queue and its workers, with the defaults of `raftq.jobs` or of a plain `Worker`.

- A worker fetches for its free slots. It fetches ahead as many messages as it started in the last
  quarter second, less its concurrency.
- A key's messages run one at a time. They wait in the queue, or in the buffer of a plain worker.
- A failed job backs off for twice as long each time, up to five minutes, less up to half at random.
- A worker that stops gives back its buffer, and finishes its jobs. One that is lost keeps its
  messages until its session expires.
"""

import heapq
import random
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from itertools import count
from typing import Any, Final

from bench.days.plans import Incident, Job, QueuePlan
from raftq.base.backoff import Backoff
from raftq.base.limits import SECOND
from raftq.broker.queue.effects import WAITING
from raftq.past.log_events import LogEvent

EPOCH: Final = 1_700_000_000
"""When the first day starts, in seconds since 1970."""

_HORIZON: Final = 0.25
_ROUND_TRIP: Final = 0.01
_SESSION_TIMEOUT: Final = 10.0
_JOBS_BACKOFF: Final = Backoff(first=10.0, limit=300.0)
_PLAIN_BACKOFF: Final = Backoff(first=1.0, limit=300.0)
_NO_INCIDENT: Final = Incident("none", start=-1, stop=-1)


@dataclass(eq=False)
class Message:
    """A job in the queue. `finished` is when it succeeded."""

    job: Job
    offset: int
    deliveries: int = 0
    delivery: int | None = None
    failures: int = 0
    worker: "_Worker | None" = None
    finished: float | None = None

    @property
    def due(self) -> float:
        return self.job.sent + self.job.delay


@dataclass(eq=False)
class _Worker:
    session: int
    running: list[Message] = field(default_factory=list)
    buffer: list[Message] = field(default_factory=list)
    starts: deque[float] = field(default_factory=deque)
    is_lost: bool = False


def micros(seconds: float) -> int:
    """The log time of a time in a plan."""
    return EPOCH * SECOND + round(seconds * SECOND)


class Fleet:
    """Plays a plan up to `until`. The results are `events` and `messages`, the latter by offset."""

    def __init__(self, plan: QueuePlan, *, queue: int, seed: int, until: float) -> None:
        jobs = sorted((job for job in plan.jobs if job.sent < until), key=lambda job: job.sent)
        self.messages = [Message(job, offset) for offset, job in enumerate(jobs)]
        self.events: list[LogEvent] = []
        self.given_back: set[int] = set()
        """The index of each nack of a message that its worker never started."""
        self._plan = plan
        self._incident = plan.incident or _NO_INCIDENT
        self._queue = queue
        self._draw = random.Random(seed)
        self._numbers = count(1)
        self._now = 0.0
        self._agenda: list[tuple[float, int, Callable[[], None]]] = []
        self._ready: list[int] = []
        self._lines: dict[bytes, deque[Message]] = {}
        """The unfinished messages of each key."""
        self._blocked: dict[bytes, list[int]] = {}
        self._workers: list[_Worker] = []
        self._schedule()
        while self._agenda and self._agenda[0][0] < until:
            self._now, _, action = heapq.heappop(self._agenda)
            if self._is_in("cluster down"):
                self._at(self._incident.stop, action)
                continue
            action()
            self._fetch()

    def _schedule(self) -> None:
        self._start_workers()
        for message in self.messages:
            self._at(message.job.sent, partial(self._send, message))
        for stopped, started in self._plan.deploys:
            self._at(stopped, self._stop_workers)
            self._at(started, self._start_workers)
        if self._plan.incident is not None:
            self._at(self._incident.start, self._lose_workers)
            self._at(self._incident.stop, self._start_workers)

    def _at(self, time: float, action: Callable[[], None]) -> None:
        heapq.heappush(self._agenda, (time, next(self._numbers), action))

    def _is_in(self, kind: str) -> bool:
        incident = self._incident
        return incident.kind == kind and incident.start <= self._now < incident.stop

    def _note(self, kind: str, message: Message, **details: Any) -> None:
        event = LogEvent(
            kind,
            queue=self._queue,
            partition=0,
            offset=message.offset,
            count=1,
            index=len(self.events) + 1,
            log_time=micros(self._now),
            subscription="default",
            delivery=message.delivery,
            session=message.worker.session if message.worker else None,
            delivery_count=message.deliveries or None,
            published_at=micros(message.job.sent),
            **details,
        )
        self.events.append(event)

    def _size(self) -> int:
        if self._is_in("whole fleet lost"):
            return 0
        return self._plan.workers // (2 if self._is_in("half the fleet lost") else 1)

    def _start_workers(self) -> None:
        while len(self._workers) < self._size():
            self._workers.append(_Worker(session=next(self._numbers)))

    def _stop_workers(self) -> None:
        while self._workers:
            worker = self._workers.pop()
            self._give_back(worker, list(worker.buffer))

    def _lose_workers(self) -> None:
        while len(self._workers) > self._size():
            worker = self._workers.pop()
            worker.is_lost = True
            self._at(self._now + _SESSION_TIMEOUT, partial(self._expire, worker))

    def _expire(self, worker: _Worker) -> None:
        for message in [*worker.running, *worker.buffer]:
            self._wait("requeued", message)

    def _give_back(self, worker: _Worker, messages: list[Message]) -> None:
        for message in messages:
            worker.buffer.remove(message)
            self._wait("nacked", message)
            self.given_back.add(self.events[-1].index)

    def _send(self, message: Message) -> None:
        if message.job.key:
            self._lines.setdefault(message.job.key, deque()).append(message)
        self._wait(WAITING, message, delay=message.job.delay)

    def _wait(self, kind: str, message: Message, delay: float = 0.0, **details: Any) -> None:
        self._note(kind, message, due_at=micros(self._now + delay), **details)
        message.worker = None
        self._at(self._now + delay, partial(heapq.heappush, self._ready, message.offset))

    def _first_of_key(self, message: Message) -> Message:
        return self._lines[message.job.key][0] if message.job.key else message

    def _wants_more(self, worker: _Worker) -> bool:
        while worker.starts and worker.starts[0] < self._now - _HORIZON:
            worker.starts.popleft()
        slots = self._plan.concurrency
        return len(worker.running) < slots or len(worker.buffer) < len(worker.starts) - slots

    def _fetch(self) -> None:
        while self._ready and not self._is_in("pause"):
            fetching = list(filter(self._wants_more, self._workers))
            if not fetching:
                return
            message = self.messages[heapq.heappop(self._ready)]
            key = message.job.key or b""
            first = self._first_of_key(message)
            worker = self._draw.choice(fetching) if first is message else first.worker
            may_go = first is message or (self._plan.is_plain and key not in self._blocked)
            if worker is None or worker not in fetching or not may_go:
                self._blocked.setdefault(key, []).append(message.offset)
                continue
            message.worker = worker
            message.deliveries += 1
            message.delivery = next(self._numbers)
            self._note("delivered", message)
            worker.buffer.append(message)
            self._start_jobs(worker)

    def _start_jobs(self, worker: _Worker) -> None:
        for message in list(worker.buffer):
            has_slot = len(worker.running) < self._plan.concurrency
            if has_slot and self._first_of_key(message) is message:
                worker.buffer.remove(message)
                worker.running.append(message)
                worker.starts.append(self._now)
                seconds, error = self._attempt(message.job)
                self._at(self._now + seconds + _ROUND_TRIP, partial(self._end, worker, message, error))

    def _attempt(self, job: Job) -> tuple[float, str | None]:
        """How long the handler runs, and its error."""
        incident = self._incident
        kind = incident.kind if incident.hits(job.task, self._now) else None
        if kind == "failing dependency" and self._draw.random() < incident.strength:
            return job.seconds * self._draw.random(), "ConnectionError: no answer from 10.0.0.7"
        factor = incident.strength if kind in {"slow task", "all twice as slow"} else 1
        fails = self._draw.random() < self._plan.error_share
        return job.seconds * factor, "OperationalError: deadlock detected" if fails else None

    def _end(self, worker: _Worker, message: Message, error: str | None) -> None:
        if worker.is_lost:
            return
        worker.running.remove(message)
        key = message.job.key
        if error is None:
            message.finished = self._now
            self._note("acked", message)
            if key:
                self._lines[key].popleft()
                for offset in self._blocked.pop(key, ()):
                    heapq.heappush(self._ready, offset)
        else:
            backoff = _PLAIN_BACKOFF if self._plan.is_plain else _JOBS_BACKOFF
            pause = backoff.pause(message.failures)
            message.failures += 1
            self._wait("nacked", message, delay=pause * self._draw.uniform(0.5, 1), reason=error)
            self._give_back(worker, [each for each in worker.buffer if key and each.job.key == key])
        self._start_jobs(worker)
