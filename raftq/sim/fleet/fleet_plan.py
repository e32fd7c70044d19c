"""Draws the queues, workers, jobs and events of a run in the simulator's fleet mode.

That mode checks how real workers schedule jobs. Times are in seconds, counted from when the queues exist.
"""

import random
from collections.abc import Iterator, Sequence
from typing import Any, Final, NamedTuple

from raftq.sim.environment.entropy import generator
from raftq.sim.progress.conditions import Conditions

SECONDS: Final = 20
"""Jobs and events begin within about this time."""

_LONG_SECONDS: Final = (2, 3, 5, 8, 30)
GENEROUS: Final = 9_000
"""A `max_in_flight` that no run reaches. The checks treat it as none."""

_RATES: Final = ("1/2s", 2, 5, 15)


class PlannedJob(NamedTuple):
    """A job. One that exceeds its queue's `max_handling_time` does so only in its first run."""

    at: float
    queue: str
    seconds: float
    key: bytes | None = None
    failures: int = 0
    """How many times the job fails before it succeeds."""


class WorkerPlan(NamedTuple):
    """One worker. `kind` is "threads", which cannot be stopped, "async", or "consumer" for an `async for` loop."""

    queues: tuple[str, ...]
    kind: str = "threads"
    concurrency: int = 1
    processes: int = 0
    prefetch: int | None = None

    @property
    def slots(self) -> int:
        return self.concurrency * (self.processes or 1)


class Change(NamedTuple):
    """An update of a queue's options, which include `paused`."""

    at: float
    queue: str
    options: dict[str, Any]


class Restart(NamedTuple):
    """The worker with this index in the plan is killed or stopped, and replaced."""

    at: float
    worker: int
    is_kill: bool = True


class FleetPlan(NamedTuple):
    """One run. `queues` has each queue's options. A change must not set or remove a limit per key."""

    queues: dict[str, dict[str, Any]]
    workers: Sequence[WorkerPlan]
    jobs: Sequence[PlannedJob]
    events: Sequence[Change | Restart] = ()
    conditions: Conditions = Conditions(nodes=1, groups=1)


def draw_fleet(seed: int) -> FleetPlan:
    choose = generator(seed, "fleet")
    conditions = Conditions(
        nodes=choose.choice((1, 1, 1, 3)),
        groups=choose.choice((1, 2, 3)),
        client_round_trip=choose.choice((0, 0, 0.01, 0.05)),
        sync=choose.choice((0, 0, 0, 0.01)),
    )
    queues = {f"q{number + 1}": _options(choose) for number in range(choose.randint(1, 4))}
    count = choose.choice((1, 1, 2, 2, 3, 4, 5))
    workers = [_worker(choose, list(queues)) for _ in range(count)]
    if unserved := tuple(name for name in queues if not any(name in w.queues for w in workers)):
        first = workers[0]
        kind = "async" if first.kind == "consumer" else first.kind
        workers[0] = first._replace(queues=first.queues + unserved, kind=kind)
    jobs = [job for name, options in queues.items() for job in _jobs(choose, name, options)]
    events: list[Change | Restart] = []
    for _ in range(choose.choice((0, 0, 1, 2, 4))):
        for each in _events(choose, queues, len(workers)):
            if isinstance(each, PlannedJob):
                jobs.append(each)
            else:
                events.append(each)
    if plain := [name for name, options in queues.items() if list(options) == ["partitions"]]:
        jobs += _hot_key(choose, choose.choice(plain))
    return FleetPlan(queues, workers, jobs, events, conditions)


def _options(choose: random.Random) -> dict[str, Any]:
    partitions = choose.choice((1, 1, 2, 3))
    options: dict[str, Any] = {"partitions": partitions}
    options |= choose.choice(({}, {}, {}, {"ordering": "key"}, {"fair": True}))
    if choose.random() < 0.3:
        options |= _limit(choose, partitions)
    elif choose.random() < 0.2:
        options["max_in_flight"] = GENEROUS
    if choose.random() < 0.25:
        options["max_in_flight_per_key"] = choose.randint(1, 3)
    if choose.random() < 0.1:
        options["delivery_rate_per_key"] = choose.choice(_RATES[1:])
    if choose.random() < (0.6 if "max_in_flight_per_key" in options else 0.2):
        options["max_handling_time"] = choose.choice((1.5, 4))
    return options


def _limit(choose: random.Random, partitions: int) -> dict[str, Any]:
    if choose.random() < 0.5:
        return {"max_in_flight": partitions * choose.randint(1, 4)}
    return {"delivery_rate": choose.choice(_RATES)}


def _worker(choose: random.Random, names: list[str]) -> WorkerPlan:
    kind = choose.choice(("threads", "threads", "async", "async", "consumer"))
    if kind == "consumer":
        return WorkerPlan((choose.choice(names),), kind)
    processes = choose.choice((0, 0, 0, 0, 1, 2, 3))
    return WorkerPlan(
        tuple(choose.sample(names, choose.randint(1, len(names)))),
        kind,
        choose.randint(1, 6 // (processes or 1)),
        processes,
        choose.choice((None, None, None, None, 0, 2, 20)),
    )


def _jobs(choose: random.Random, queue: str, options: dict[str, Any]) -> Iterator[PlannedJob]:
    """Bursts and trickles of quick jobs, with a few long and a few failing ones."""
    has_keys = "ordering" in options or any("key" in name or name == "fair" for name in options)
    keys: list[bytes | None] = [None]
    if has_keys or choose.random() < 0.3:
        keys = [b"k%d" % number for number in range(choose.choice((2, 4, 8)))]
        keys += choose.choice(([], [None], keys[:1] * 4))
    for _ in range(choose.randint(1, 3)):
        at, gap = choose.uniform(0, SECONDS / 2), choose.choice((0, 0, 0, 0.05, 0.5))
        usual = choose.choice((0.001, 0.001, 0.01, 0.1, 0.1, 0.5))
        is_slow = gap > 0.1 or options.get("delivery_rate") in _RATES[:2]
        count = choose.randint(1, 12 if is_slow else 100)
        long = choose.choices(range(count), k=choose.choice((0, 1, 2, 3)))
        for number in range(count):
            seconds = choose.choice(_LONG_SECONDS) if number in long else usual * choose.uniform(1, 2)
            failures = choose.randint(1, 2) if choose.random() < 0.03 else 0
            yield PlannedJob(at + number * gap, queue, round(seconds, 4), choose.choice(keys), failures)


def _hot_key(choose: random.Random, queue: str) -> list[PlannedJob]:
    """Sometimes a backlog behind a long job of its key, which may exceed a worker's prefetch."""
    [count] = choose.choices((0, 40, 1_100), weights=(7, 2, 1))
    at = choose.uniform(0, SECONDS / 2)
    backlog = [PlannedJob(at, queue, 5, b"hot"), *[PlannedJob(at, queue, 0.001, b"hot")] * count]
    return [*backlog, PlannedJob(at + 1, queue, 0.01, b"cold")] if count else []


def _events(
    choose: random.Random, queues: dict[str, dict[str, Any]], workers: int
) -> Sequence[Change | Restart | PlannedJob]:
    at, worker = choose.uniform(1, SECONDS - 5), choose.randrange(workers)
    queue, later = choose.choice(list(queues)), at + choose.uniform(2.5, 5)
    match choose.choice(("pause", "limit", "limit", "kill", "evictions", "deploy")):
        case "pause":
            return [Change(at, queue, {"paused": True}), Change(later, queue, {"paused": False})]
        case "limit" if "max_in_flight_per_key" in queues[queue]:
            return [Change(at, queue, {"max_in_flight_per_key": choose.randint(1, 3)})]
        case "limit":
            lifted = {"max_in_flight": None, "delivery_rate": None}
            limit = _limit(choose, queues[queue]["partitions"])
            return [Change(at, queue, limit), Change(later + 5, queue, lifted)]
        case "kill":
            return [Restart(at, worker)]
        case "evictions":  # A job that spans both kills is then run alone, while others arrive.
            return [
                PlannedJob(at - 0.5, queue, 8),
                *(Restart(time, each) for time in (at, later) for each in range(workers)),
                *(PlannedJob(later + 2, name, 0.3) for name in queues for _ in range(8)),
            ]
        case _:
            return [Restart(at + each / 2, each, is_kill=False) for each in range(workers)]
