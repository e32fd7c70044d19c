"""Declares the scheduled tasks of the simulated shop, which only record their ticks."""

from collections.abc import Callable

from raftq.base.limits import SECOND
from raftq.jobs import Jobs, current
from raftq.sim.environment.clock import EPOCH
from raftq.sim.tasks.model.history import History, RecordedTick
from raftq.sim.tasks.model.schedules import SCHEDULES, TICK_QUEUES, tick_queue


def declare_schedules(jobs: Jobs, history: Callable[[], History], version: int) -> None:
    """Every version can run every tick, from both queues. It sends only those of its own schedules."""

    def declare(name: str, queue: str, period: int | None) -> None:
        async def record() -> None:
            job = current()
            assert job.message is not None
            due = round(job.message.timestamp - EPOCH / SECOND)
            history().ticks.append(RecordedTick(name, due, job.id))

        jobs.task(name=name, queue=queue, every=period)(record)

    for name, declared in SCHEDULES.items():
        declare(name, tick_queue(version), declared.period if version in declared.versions else None)
    for queue in TICK_QUEUES:
        declare(f"consumer-of-{queue}", queue, None)
