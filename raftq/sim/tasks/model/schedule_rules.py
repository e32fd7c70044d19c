"""Declares the shop's schedules, and has the rules for their ticks. Times are the simulator's, in seconds."""

from collections import defaultdict
from typing import Final, NamedTuple

from raftq.sim.tasks.model.allowances import Verdict
from raftq.sim.tasks.model.task_history import (
    CHANGED_VERSION,
    FIRST_VERSION,
    SHOP,
    TOLERANT_VERSION,
    History,
    WorkerLife,
)

TICK_QUEUES: Final = ("ticks", "moved-ticks")
_START_SECONDS: Final = 2
"""Without a fault, a worker has declared its schedules and caught up within this time."""
_CLOCK_ERROR_SECONDS: Final = 0.2


class DeclaredSchedule(NamedTuple):
    """A task that runs every `period`. The wall clock's start is a multiple of that, so one tick is at time 0."""

    period: int
    versions: tuple[int, ...] = (FIRST_VERSION, CHANGED_VERSION, TOLERANT_VERSION)


SCHEDULES: Final = {
    "sweep": DeclaredSchedule(5),
    # After a gap of three days, its latest tick is older than the dedup window.
    "bill": DeclaredSchedule(150_000),
    "audit": DeclaredSchedule(150_000, versions=(CHANGED_VERSION, TOLERANT_VERSION)),
}


def tick_queue(version: int) -> str:
    """The changed version moves all schedules to another queue."""
    return TICK_QUEUES[version == CHANGED_VERSION]


def check_schedules(history: History, verdict: Verdict) -> None:
    jobs = defaultdict[tuple[str, int], set[str]](set)
    for tick in history.ticks:
        jobs[tick.schedule, tick.due].add(tick.job_id)
    lives = {
        name: [life for life in history.workers if life.service == SHOP and life.version in declared.versions]
        for name, declared in SCHEDULES.items()
    }
    for (name, due), job_ids in jobs.items():
        verdict.require("a tick has one job", len(job_ids) == 1, name, due, sorted(job_ids))
        is_known = any(life.began - _CLOCK_ERROR_SECONDS <= due for life in lives[name])
        verdict.require("no tick is older than its schedule", is_known, name, due)
    for name, declared in SCHEDULES.items():
        started = [life for life in lives[name] if _has_started(history, life)]
        for life in started:
            due = int(life.began - _CLOCK_ERROR_SECONDS) // declared.period * declared.period
            stays_latest = life.began + _START_SECONDS < due + declared.period
            if stays_latest and started[0].began + _START_SECONDS < due and not _is_cut_short(lives[name], due):
                verdict.require("the latest missed tick runs", (name, due) in jobs, name, due, life.name)


def _is_cut_short(lives: list[WorkerLife], due: int) -> bool:
    """Whether a worker may have ended while it sent the tick. One of another queue then waits for a minute."""
    has_moved = len({tick_queue(life.version) for life in lives}) > 1
    return has_moved and any(abs(life.ended - due) < _CLOCK_ERROR_SECONDS for life in lives)


def _has_started(history: History, life: WorkerLife) -> bool:
    end = life.began + _START_SECONDS
    faults = (fault for fault in history.faults if fault.worker in {None, life.name})
    return life.ended > end and not any(fault.began < end and fault.ended > life.began for fault in faults)
