"""Retries dead jobs and cancels waiting ones, for `raftq job retry`, `raftq job cancel` and the dashboard.

Rules:
1. Messages are named by receipts, so a queue that was created again in the meantime is not touched.
2. A scan ends at the offsets at which its queues ended when it began. Jobs that die again at once, and
   senders that keep sending, would otherwise keep it running.
3. A job in a dead-letter queue is sent to its own queue before it is removed, so a crash cannot lose it.
4. A flow that has begun is not cancelled. Without its message, the plan, nobody would stop the
   jobs that it has sent.
5. The grants for all jobs are checked before the first is changed, so a refusal has no effect.
"""

from collections import Counter, defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final, Literal

from raftq import AsyncClient
from raftq.base.call_errors import after_effect
from raftq.base.text.quantities import counted
from raftq.client.internal.dead_letter_return import Sent, check_removal, return_from_log
from raftq.client.internal.message_walk import MessageWalker
from raftq.errors import AccessDenied
from raftq.jobs.calls.cancellations import record_cancellations
from raftq.jobs.calls.flows.overview import has_begun, holds_plan
from raftq.jobs.calls.flows.retry import FlowRetry, grants_to_retry, plan_retry, prepare_retry
from raftq.jobs.calls.forwarded import open_return
from raftq.jobs.calls.job_messages import JobId
from raftq.jobs.calls.job_summary import WAITING, MessageLocation, SeenJob
from raftq.jobs.calls.scan import JobScan, JobSelection, ScanLeg
from raftq.worker.grants import NeededGrant, require_grants

Action = Literal["retry", "cancel"]
ACTS_ON: Final[dict[Action, tuple[str, ...]]] = {"retry": ("dead",), "cancel": WAITING}

_DOING: Final = {"retry": "retrying these jobs", "cancel": "cancelling these jobs"}
_CHANGED_TOGETHER: Final = 1_000
_FLOW_HAS_BEGUN: Final = "the flow has begun, and its jobs would go on; abort it instead"


@dataclass(slots=True)
class RetryOrCancel:
    """Retries or cancels some jobs, and counts the outcomes so far. Its methods raise `RaftqError`."""

    client: AsyncClient
    action: Action
    dry_run: bool = False
    changed: int = 0
    missed: int = 0
    """Jobs that were running, or whose state changed before the request arrived."""
    kept: Counter[str] = field(default_factory=Counter)
    """By reason, the dead jobs that the workers would not get, or the flows that only an abort stops."""
    by_task: Counter[str] = field(default_factory=Counter)
    """The jobs that were selected."""
    seen_tasks: set[str] = field(default_factory=set)
    """The tasks of all the jobs that were examined, selected or not."""
    flows: dict[str, str] = field(default_factory=dict)
    """The flows whose jobs were retried without them: by id, the queue of one of those jobs."""

    async def change_all(self, selection: JobSelection) -> None:
        """Scan the queue, and apply the action to every selected job."""
        scan = JobScan(self.client)
        if self.action == "retry":
            # A leg is a scan of one partition.
            legs = await scan.legs(selection.queue, selection.states)
        else:
            # One walk for all states, because a waiting job can move between them.
            messages = await MessageWalker.open(self.client, selection.queue)
            states = (*selection.states, "running")
            selection = selection._replace(states=states)
            legs = [ScanLeg(messages, partition, states) for partition in range(messages.partitions)]
        if scan.denied:
            raise AccessDenied(f"the dead jobs are in the queue {scan.denied[0]!r}, which needs the receive permission")
        legs = await self._up_to_now(legs)
        # A cancellation needs the same grant for each job, so the first is refused or none.
        if self.action == "retry" and not self.dry_run:
            await self._check_retries(scan, legs, selection)
        unreadable = 0
        for leg in legs:
            async for found in scan.walk(leg):
                unreadable += found.unreadable
                self.seen_tasks.update(job.call.task for job in found.jobs)
                await self.change(list(filter(selection.has, found.jobs)))
        if unreadable:
            with after_effect(has_effect=self.changed > 0 and not self.dry_run):
                raise AccessDenied(
                    f"{unreadable} of the messages cannot be decrypted or decoded, and were left as they are; "
                    "give the queue's key with encryption_keys"
                )

    async def _check_retries(self, scan: JobScan, legs: list[ScanLeg], selection: JobSelection) -> None:
        """Scan once without changes, because a late job can need other grants than the first (rule 5)."""
        if (await self.client.whoami()).may("admin"):
            return
        needed: dict[NeededGrant, None] = {}
        for leg in legs:
            async for found in scan.walk(leg):
                jobs = [job for job in found.jobs if selection.has(job) and self.applies_to(job)]
                needed |= dict.fromkeys(self._grants_for(jobs, await self._plan_retries(jobs)))
        await require_grants(self.client, _DOING[self.action], needed)

    async def _plan_retries(self, jobs: Sequence[SeenJob]) -> list[FlowRetry]:
        """Return what the flows among these jobs need before their own retry."""
        if self.action != "retry":
            return []
        retries = [await plan_retry(self.client, job) for job in jobs if holds_plan(job)]
        return [retry for retry in retries if retry is not None]

    def _grants_for(self, jobs: Sequence[SeenJob], flows: list[FlowRetry]) -> list[NeededGrant]:
        if self.action == "cancel":
            return [NeededGrant("send", job.place.queue) for job in jobs]
        needed = [grant for job in jobs for grant in grants_to_retry(job)]
        return needed + [grant for flow in flows for grant in flow.grants]

    async def _up_to_now(self, legs: list[ScanLeg]) -> list[ScanLeg]:
        """Limit each partition's scan to the offsets that exist now (rule 2)."""
        ends = {}
        for name in dict.fromkeys(leg.messages.name for leg in legs):
            for row in (await self.client.describe_queue(name)).partitions:
                ends[name, row.partition] = row.next_offset
        return [leg._replace(offsets=range(ends.get((leg.messages.name, leg.partition), 0))) for leg in legs]

    def applies_to(self, job: SeenJob) -> bool:
        # A job is gone once its queue has forwarded or purged its dead letter.
        return job.state in ACTS_ON[self.action] and not job.is_gone

    async def change(self, jobs: Sequence[SeenJob]) -> dict[JobId, JobId]:
        """Apply the action to these jobs. Return the new ids of those that came back from a dead-letter queue."""
        accepted = []
        for job in jobs:
            if not self.applies_to(job):
                self.missed += 1
            elif self.action == "cancel" and (reason := await self._why_not_cancel(job)):
                self.kept[reason] += 1
            else:
                accepted.append(job)
        if not self.dry_run:
            flows = await self._plan_retries(accepted)
            with after_effect(has_effect=self.changed > 0):
                needed = self._grants_for(accepted, flows)
                await require_grants(self.client, _DOING[self.action], needed)
            for flow in flows:
                await prepare_retry(self.client, flow, RetryOrCancel(self.client, "retry").change)
        by_queues = defaultdict(list)
        for job in accepted:
            by_queues[job.place.queue, job.dead_letter_queue].append(job)
            self.by_task[job.call.task] += 1
            if job.call.flow and self.action == "retry" and not self.dry_run:
                self.flows[job.call.flow["id"]] = job.place.queue
        new_ids: dict[JobId, JobId] = {}
        for (queue, dead_letter_queue), chosen in by_queues.items():
            for start in range(0, len(chosen), _CHANGED_TOGETHER):
                part = chosen[start : start + _CHANGED_TOGETHER]
                if dead_letter_queue is not None:
                    new_ids |= await self._send_back(queue, dead_letter_queue, part)
                    continue
                if self.dry_run:
                    count = len(part)
                elif self.action == "retry":
                    receipts = [job.held.receipt for job in part]  # `held` is its message.
                    count = (await self.client.redrive(queue, offsets=receipts)).count
                else:
                    count = await self._cancel(queue, part)
                self.changed += count
                self.missed += len(part) - count
        return new_ids

    async def _why_not_cancel(self, job: SeenJob) -> str:
        """Return why the job must not be cancelled (rule 4), or "" if it may be."""
        try:
            return _FLOW_HAS_BEGUN if holds_plan(job) and await has_begun(self.client, job.id) else ""
        except AccessDenied as error:
            return f"the flow may have begun, and its journal cannot be read: {error}"

    async def _cancel(self, queue: str, jobs: list[SeenJob]) -> int:
        receipts = [job.held.receipt for job in jobs]
        count = await self.client.cancel(queue, receipts, ready=True)
        await record_cancellations(self.client, queue, [job.held for job in jobs])
        return count

    async def _send_back(self, queue: str, dead_letter_queue: str, jobs: list[SeenJob]) -> dict[JobId, JobId]:
        """Move jobs from their dead-letter queue back to `queue` (rule 3), and return their new ids."""
        returner = await open_return(self.client, holder=dead_letter_queue, queue=queue)
        sent: Sent = {}

        def note_removed(removed: Sent) -> None:
            sent.update(removed)
            self.changed += len(removed)

        if self.dry_run:
            kept = await returner.would_keep([job.held.message for job in jobs])
            self.changed += len(jobs) - len(kept)
        else:
            await check_removal(self.client, dead_letter_queue)
            kept = await return_from_log(self.client, returner, [job.held for job in jobs], note_removed)
        self.kept.update(kept.values())
        return {
            job.id: job._replace(place=MessageLocation(queue, receipt.partition, receipt.offset)).id
            for job in jobs
            # The id of a schedule's job depends on a timestamp that a receipt does not have.
            if job.call.id and (receipt := sent.get(job.held.message))
        }

    def describe_kept(self) -> list[str]:
        state = "dead" if self.action == "retry" else "waiting"
        return [f"left {counted(count, 'job')} {state}: {why}" for why, count in self.kept.items()]
