"""An application with a flow of two steps, and what the tests of flows do with it."""

import asyncio

import pytest
from support.waiting import until

import raftq
from raftq.jobs import JobFailed, current
from raftq.jobs.calls.job_actions import RetryOrCancel
from raftq.jobs.calls.message_names import find_job


@pytest.fixture(autouse=True)
def quick_discovery(monkeypatch):
    monkeypatch.setattr("raftq.jobs.flows.flow_consumer._POLL_SECONDS", 0.05)
    monkeypatch.setattr("raftq.jobs.core.abort_watch._POLL_SECONDS", 0.05)


class Album:
    """An application that notes what it runs. A photo in `broken` fails."""

    def __init__(self, jobs, **options):
        self.jobs = jobs
        self.runs = []
        self.broken = set()
        self.failures = []
        self.resize = jobs.task(name="resize", reject_on=ValueError, **options)(self._resize)
        self.publish = jobs.task(name="publish")(self._publish)
        self.mark_failed = jobs.task(name="mark_failed")(self._mark_failed)

    def _resize(self, photo: int) -> int:
        self.runs.append(photo)
        if photo in self.broken:
            raise ValueError(f"photo {photo} is broken")
        return photo * 10

    def _publish(self) -> list[int]:
        self.runs.append("publish")
        return [job.result() for job in current().previous]

    def _mark_failed(self):
        self.failures.append(current().failure)

    def start(self, count, resize=None):
        with self.jobs.flow() as flow:
            for photo in range(count):
                flow.add(resize or self.resize, photo)
            flow.then(self.publish)
            flow.on_failure(self.mark_failed)
        return flow.job


def failure_of(job):
    with pytest.raises(JobFailed) as failed:
        job.result(60)
    return failed.value


def retry(cluster, job):
    async def run():
        async with raftq.AsyncClient(cluster.url) as client:
            story = await find_job(client, job.id, None)
            mending = RetryOrCancel(client, "retry")
            await mending.change([story.seen])
            assert mending.changed == 1

    asyncio.run(run())


def wait_for_members(client, queue, count):
    until(lambda: client.describe_queue(queue).depth == count)
