"""A worker of tasks in the simulator, with the real dispatcher."""

import asyncio
from functools import partial

from raftq.client.blocking import BlockingMessage
from raftq.client.client import BaseClient
from raftq.jobs import Aborted, Superseded
from raftq.jobs.cluster_backend import ClusterJobs
from raftq.jobs.handler import JobHandler, WorkerPlan
from raftq.worker.dispatch import NOT_STARTED, DispatchOptions, JobDispatcher, WorkerStats
from raftq.worker.jobs import WorkerFacts
from raftq.worker.shutdown import ShutdownDeadline
from raftq.worker.worker_log import describe

SLOTS = 8


class Runner:
    """Runs async tasks on the simulated loop."""

    is_isolated = False
    free = SLOTS

    def __init__(self, handler):
        self._handler = handler

    async def open(self, wake, fail):
        pass

    def start(self, job):
        return asyncio.ensure_future(self._call(job))

    async def _call(self, job):
        try:
            with self._handler.around_job(job.message, job.report):
                await self._handler(job.message)
        except Superseded:
            return NOT_STARTED
        except (Exception, Aborted) as error:
            return describe(error)
        return None

    def stop(self):
        pass

    async def close(self, seconds):
        pass


class Backend(ClusterJobs):
    async def run_async(self, work):
        return await work


def dispatcher_of(jobs, url, outside, choose):
    """Call it in the worker's process. It consumes the queue "default"."""
    client = BaseClient(url, BlockingMessage, outside=outside, timeout=5)
    backend = Backend(client, jobs.settings, jobs._tasks)
    handler = JobHandler(jobs.settings, jobs._tasks, WorkerPlan(["default"]), backend=lambda: backend)
    return JobDispatcher(
        [client.consumer("default", reconnect=True)],
        Runner(handler),
        DispatchOptions(SLOTS, None, 1, None, uniform=choose.uniform, supervised=handler),
        WorkerStats(),
        ShutdownDeadline(1, asyncio.get_running_loop().time),
        prepare=partial(handler.open, client, WorkerFacts(False, False, None)),
    )
