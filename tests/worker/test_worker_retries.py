"""The pause and the limit that a worker applies to a failed message, by what is named where."""

from concurrent.futures import ThreadPoolExecutor

import pytest
from support.waiting import until

import raftq
from raftq.worker.jobs import JobOptions
from raftq.worker.retry_rules import worker_backoff

NEW = {"backoff_us": 500_000, "max_backoff_us": 60_000_000, "delivery_limit": 70}
AT_LEVEL_9 = {"backoff_us": 500_000, "delivery_limit": 70}
NAMED = {"backoff_us": 10_000_000, "delivery_limit": 30}
PLAIN = JobOptions()
OF_DJANGO = JobOptions(name="task")
OF_JOBS = JobOptions(name="task", caps_queue_backoff=True)


def pauses(config, job, backoff=None, max_backoff=None):
    found = worker_backoff(config, job, backoff=backoff, max_backoff=max_backoff)
    return found and (found.first, found.limit)


@pytest.mark.parametrize("job", [PLAIN, OF_DJANGO, OF_JOBS])
@pytest.mark.parametrize("config", [NEW, {}, {"delivery_limit": 0}])
def test_all_workers_share_the_default_pause(config, job):
    assert pauses(config, job) == (0.5, 60)
    assert pauses(config, job, max_backoff=0.1) == (0.5, 0.1)
    assert pauses(config, job, max_backoff=600) == (0.5, 600)


@pytest.mark.parametrize(
    ("config", "job", "options", "expected"),
    [
        (NEW, PLAIN, {"backoff": 3}, (3, 300)),
        (NEW, OF_JOBS._replace(backoff=2), {"backoff": 3}, (2, 300)),
        (NEW, OF_JOBS._replace(backoff=3600), {}, (3600, 3600)),
        (NAMED, OF_JOBS, {}, (10, 300)),
        (NAMED, OF_JOBS, {"max_backoff": 20}, (10, 20)),
        (NAMED | {"max_backoff_us": 40_000_000}, OF_JOBS, {}, (10, 40)),
        (NAMED, OF_DJANGO, {}, None),
        (NAMED, PLAIN, {}, None),
        (AT_LEVEL_9, OF_DJANGO, {}, (0.5, 60)),
        (AT_LEVEL_9, OF_JOBS, {}, (0.5, 60)),
        (AT_LEVEL_9 | {"delivery_limit": 14}, OF_DJANGO, {}, None),
        (AT_LEVEL_9 | {"delivery_limit": 14}, PLAIN, {"max_backoff": 2}, (0.5, 2)),
    ],
)
def test_what_is_named_or_stored_applies(config, job, options, expected):
    assert pauses(config, job, **options) == expected


def test_a_keyed_message_outlives_the_default_limit_and_one_without_a_key_does_not(cluster, client):
    client.create_queue("jobs", ordering="key")
    client.send("jobs", b"keyed", key=b"a")
    client.send("jobs", b"keyless")

    def handle(message):
        if message.failures < 75:
            raise ValueError

    # The worker's backoff of 0 replaces the queue's pauses, which would take half an hour.
    worker = raftq.Worker(handle, "jobs", url=cluster.url, backoff=0)
    with ThreadPoolExecutor() as pool:
        done = pool.submit(worker.run)
        try:
            until(lambda: not client.describe_queue("jobs").depth, seconds=60)
        finally:
            worker.stop()
            done.result()
    assert [letter.body for letter in client.dead_letters("jobs")] == [b"keyless"]
    assert worker.stats.succeeded == 1
