"""Draws the plan of a short day, in which a night and a rush hour take one hour together.

Every day has bursty arrivals of four tasks, passing errors, deploys, delayed jobs, a long scheduled job,
a nightly batch, and two logs that nobody consumes. Times are seconds after the day's start.
"""

import math
import random
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Final, NamedTuple

DAY: Final = 3_600
SLO: Final = 30
MAIN_QUEUE: Final = "default"
INCIDENTS: Final = (
    *("failing dependency", "slow task", "all twice as slow", "burst", "half the fleet lost"),
    *("whole fleet lost", "hot key", "pause", "cluster down"),
)

_TASKS: Final = ("send_mail", "charge_card", "resize_image", "sync_account")
_KEYED_TASK: Final = "sync_account"
_CUSTOMERS: Final = 300
_CLUMPS: Final = (1,) * 17 + (2, 3, 8)
"""How many jobs one request sends."""


class Job(NamedTuple):
    """`seconds` is how long its handler normally runs."""

    sent: float
    task: str
    seconds: float
    key: bytes | None = None
    delay: float = 0.0


class Incident(NamedTuple):
    """`strength` is the share of attempts that fail, or a factor. Without a task, it hits all."""

    kind: str
    start: float
    stop: float
    strength: float = 1.0
    task: str | None = None
    key: bytes | None = None

    def hits(self, task: str, time: float) -> bool:
        return self.start <= time < self.stop and self.task in {None, task}


@dataclass(kw_only=True)
class QueuePlan:
    """A queue without workers is a log."""

    name: str
    jobs: list[Job]
    workers: int = 0
    concurrency: int = 1
    is_plain: bool = False
    """Whether it has the defaults of a plain `Worker` in place of those of `raftq.jobs`."""
    error_share: float = 0.0
    deploys: list[tuple[float, float]] = field(default_factory=list)
    """When all workers are told to stop, and when the new ones have started."""
    incident: Incident | None = None


class _Traffic:
    """The jobs of the main queue. In the rush hour, they keep 45% to 70% of its slots busy."""

    def __init__(self, draw: random.Random, slots: int) -> None:
        self._draw = draw
        self.peak_rate = draw.uniform(1.5, 3)
        self.capacity = self.peak_rate / draw.uniform(0.45, 0.7)
        self._weights = [draw.uniform(1, 5) for _ in _TASKS]
        costs = [draw.uniform(1, 5) for _ in _TASKS]
        total = sum(cost * weight for cost, weight in zip(costs, self._weights, strict=True))
        scale = slots / self.capacity * sum(self._weights) / total
        self.seconds = {task: cost * scale for task, cost in zip(_TASKS, costs, strict=True)}

    def job(self, sent: float, task: str | None = None) -> Job:
        draw = self._draw
        task = task or draw.choices(_TASKS, self._weights)[0]
        seconds = self.seconds[task] * _factor(draw, 0.5)
        customer = int(_CUSTOMERS * draw.random() ** 1.5)
        key = b"customer-%d" % customer if task == _KEYED_TASK else None
        is_reminder = task == "send_mail" and draw.random() < 0.05
        return Job(sent, task, seconds, key, delay=draw.uniform(60, 600) if is_reminder else 0.0)

    def day(self, midnight: float) -> Iterator[Job]:
        """The rate follows the time of day, and also changes at random every 20 seconds."""
        for start in range(0, DAY, 20):
            daylight = 0.65 - 0.35 * math.cos(2 * math.pi * start / DAY)
            rate = self.peak_rate * daylight * _factor(self._draw, 0.25)
            requests = rate * len(_CLUMPS) / sum(_CLUMPS)
            for sent in _poisson(self._draw, requests, midnight + start, midnight + start + 20):
                yield from (self.job(sent) for _ in range(self._draw.choice(_CLUMPS)))


def plan(seed: int, incident: str | None = None, *, days: int = 1) -> list[QueuePlan]:
    """The queues of one application, with the main one first. `incident` is one of `INCIDENTS`."""
    draw = random.Random(seed)
    workers, concurrency = draw.choice([(2, 1), (4, 1), (8, 1), (2, 4), (4, 2), (4, 4), (2, 8)])
    traffic = _Traffic(draw, workers * concurrency)
    main = QueuePlan(
        name=MAIN_QUEUE,
        jobs=[],
        workers=workers,
        concurrency=concurrency,
        is_plain=draw.choice([False, False, True]),
        error_share=draw.uniform(0.001, 0.02),
    )
    reports = QueuePlan(name="reports", jobs=[], workers=1, concurrency=2)
    nightly = QueuePlan(name="nightly", jobs=[], workers=1, concurrency=4, error_share=0.005)
    batch_at = draw.uniform(120, 420)
    shares_queue = draw.random() < 0.5
    for midnight in range(0, days * DAY, DAY):
        main.jobs += traffic.day(midnight)
        for _ in range(draw.randint(1, 3)):
            stopped = midnight + draw.uniform(0.1, 0.9) * DAY
            main.deploys.append((stopped, stopped + draw.uniform(2, 12)))
        for tick in range(midnight, midnight + DAY, 300):
            reports.jobs.append(Job(tick, "export", draw.uniform(20, 90)))
        # A batch that shares the queue is small. In a queue of its own, it takes minutes.
        queue = main if shares_queue else nightly
        count = draw.randint(150, 400)
        work = draw.uniform(5, 20) if shares_queue else draw.uniform(60, 300)
        seconds = work * queue.workers * queue.concurrency / count
        for number in range(count):
            sent = midnight + batch_at + number / 100
            queue.jobs.append(Job(sent, "send_digest", seconds * _factor(draw, 0.3)))
    results = [Job(job.sent + job.seconds, "", 0) for job in main.jobs[::20]]
    events = [Job(sent, "", 0) for sent in _poisson(draw, 0.03, 0, days * DAY)]
    logs = [QueuePlan(name="raftq-results", jobs=results), QueuePlan(name="events", jobs=events)]
    queues = [main, reports, nightly, *logs]
    if incident is not None:
        main.incident = _incident(draw, incident, midnight=draw.randrange(days) * DAY)
        main.jobs += _added_jobs(draw, main.incident, traffic)
        if incident == "cluster down":
            _cut_off(draw, main.incident, queues)
    return queues


def _incident(draw: random.Random, kind: str, midnight: float) -> Incident:
    start = midnight + draw.uniform(0.2, 0.8) * DAY
    shortest, longest = {"burst": (5, 120), "all twice as slow": (180, 900), "half the fleet lost": (180, 900)}.get(
        kind, (45, 480)
    )
    incident = Incident(kind, start, start + shortest * (longest / shortest) ** draw.random())
    match kind:
        case "failing dependency":
            strength = min(draw.uniform(0.5, 1.5), 1)
            return incident._replace(strength=strength, task=draw.choice([None, *_TASKS]))
        case "slow task":
            return incident._replace(strength=draw.uniform(4, 20), task=draw.choice(_TASKS))
        case "all twice as slow":
            return incident._replace(strength=draw.uniform(1.8, 2.5))
        case "burst":
            return incident._replace(strength=draw.uniform(1.5, 8), task=draw.choice([None, *_TASKS]))
        case "hot key":
            key = b"customer-%d" % draw.randrange(_CUSTOMERS)
            return incident._replace(strength=draw.uniform(1.3, 4), key=key)
    return incident


def _added_jobs(draw: random.Random, incident: Incident, traffic: _Traffic) -> Iterator[Job]:
    """The strength of a burst is relative to all slots, and that of a hot key to one."""
    if incident.kind == "burst":
        rate = incident.strength * traffic.capacity
        for sent in _poisson(draw, rate, incident.start, incident.stop):
            yield traffic.job(sent, incident.task)
    if incident.kind == "hot key":
        rate = incident.strength / traffic.seconds[_KEYED_TASK]
        for sent in _poisson(draw, rate, incident.start, incident.stop):
            yield traffic.job(sent, _KEYED_TASK)._replace(key=incident.key)


def _cut_off(draw: random.Random, outage: Incident, queues: list[QueuePlan]) -> None:
    """Nothing is sent during an outage. Senders retry for 30 seconds, or have an outbox."""
    patience = draw.choice([30, math.inf])
    for queue in queues:
        queue.incident = outage
        queue.jobs = [
            job._replace(sent=outage.stop + draw.uniform(0, 3)) if outage.hits(job.task, job.sent) else job
            for job in queue.jobs
            if not outage.start <= job.sent < outage.stop - patience
        ]


def _factor(draw: random.Random, sigma: float) -> float:
    """A log-normal factor whose mean is 1."""
    return draw.lognormvariate(-(sigma**2) / 2, sigma)


def _poisson(draw: random.Random, rate: float, start: float, stop: float) -> Iterator[float]:
    time = start + draw.expovariate(rate)
    while time < stop:
        yield time
        time += draw.expovariate(rate)
