"""Carries out, on the metadata leader, what a cluster has to do for a federation's sharded registry.

That is sending the shard map to other clusters, and handovers: transfers of records to the shard that now
owns them. `broker/metadata/shard_work.py` derives these jobs from the metadata, each as a series of commands. This
module proposes the commands, here or in another cluster, and retries with a backoff.
"""

import asyncio
from typing import Final

from raftq.base.backoff import Backoff
from raftq.base.ids import METADATA_GROUP
from raftq.base.observability.logs import logger
from raftq.broker.metadata.shard_work import ShardJob, ShardStep
from raftq.broker.server.context import NodeContext
from raftq.broker.server.registry.links import ShardLinks
from raftq.broker.server.routing.calls import NodeCalls
from raftq.broker.server.routing.router import Router
from raftq.errors import QueueNotEmpty, RaftqError

_log = logger("raftq.server")

_PAUSE_SECONDS: Final = Backoff(first=0.01, limit=0.5)
_FAILURES_TO_REPORT: Final = 8

_Key = tuple[bool, str]


class ShardDriver:
    """Runs one task for each job. It exists on every node, and acts while that node leads the metadata group."""

    def __init__(self, context: NodeContext, router: Router, calls: NodeCalls, links: ShardLinks) -> None:
        self._context = context
        self._router = router
        self._calls = calls
        self._links = links
        self._running: dict[_Key, None] = {}
        self._failures: dict[_Key, tuple[int, str]] = {}
        """How often in a row a job has failed, and its last error."""
        context.events.tick.listen(lambda _: self._start_jobs())
        context.events.metadata_changed.listen(self._start_jobs)

    @property
    def problem(self) -> str | None:
        """Why a job has failed, preferring a handover's reason."""
        return self._failures[max(self._failures)][1] if self._failures else None

    def _start_jobs(self) -> None:
        machine = self._context.metadata.machine
        if machine is None or machine.shard_role is None or self._links.is_copy:
            return
        jobs = machine.shard_jobs() if self._router.leading(METADATA_GROUP) else []
        wanted = {(job.is_handover, job.peer): job for job in jobs}
        self._failures = {key: each for key, each in self._failures.items() if key in wanted}
        for key, job in wanted.items():
            if key not in self._running:
                self._running[key] = None
                self._calls.spawn(self._run(key, job))

    async def _run(self, key: _Key, job: ShardJob) -> None:
        failures = 0
        try:
            for step in job.steps:
                await self._take(step)
            self._failures.pop(key, None)
        except RaftqError as error:
            failures = self._failures.get(key, (0, ""))[0] + 1
            self._failures[key] = failures, str(error)
            if failures == _FAILURES_TO_REPORT:
                _log.info("registry shard is waited for", cluster=job.peer, reason=str(error))
        await asyncio.sleep(_PAUSE_SECONDS.pause(failures))
        del self._running[key]
        self._start_jobs()

    async def _take(self, step: ShardStep) -> None:
        try:
            await self._links.propose(step.cluster, step.command)
        except QueueNotEmpty:
            if step.if_not_empty is not None:
                await self._calls.propose(step.if_not_empty)
            raise
