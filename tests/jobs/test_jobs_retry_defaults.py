"""`Jobs` has the retries of any new queue, and keeps those of a stored one."""

import jobs_world as world
import pytest
from jobs_world import working
from support.waiting import until

cluster, client, prefix = world.cluster, world.client, world.prefix
create, jobs = world.create, world.jobs

pytestmark = pytest.mark.cluster

RETRY_OPTIONS = ("delivery_limit", "backoff", "max_backoff")


def fail(order):
    raise ValueError


def retries_of(client, queue):
    options = client.get_queue(queue).options
    return [options.get(name) for name in RETRY_OPTIONS]


@pytest.mark.parametrize("key", [None, "{order}"])
def test_a_new_queue_of_jobs_has_the_retries_of_any_queue(jobs, client, prefix, key):
    jobs.task(name="charge", key=key)(fail).enqueue(1)
    client.create_queue(f"{prefix}plain")
    assert retries_of(client, f"{prefix}default") == retries_of(client, f"{prefix}plain") == [70, 0.5, 60]


@pytest.mark.parametrize(("is_precreated", "reason"), [(False, "delivery_limit"), (True, "rejected")])
def test_a_keyed_job_dies_at_the_default_limit(jobs, client, prefix, caplog, is_precreated, reason):
    if is_precreated:
        client.create_queue(f"{prefix}default", ordering="key")
    orders = []
    note = jobs.task(name="note")(lambda order: orders.append(order))  # noqa: PLW0108
    job = jobs.task(name="charge", key="{order}", backoff=0, on_failure=note)(fail).enqueue(1)
    with working(jobs):
        status = until(job.status, holds=lambda status: status.state == "dead", seconds=60)
        until(lambda: orders)
    assert (status.reason, status.delivery_count, orders) == (reason, 70, [1])
    assert "attempt 70 of 70) is dead, because it has no attempt left" in caplog.text


def test_a_queue_with_the_values_of_0_9_0_keeps_them_without_a_warning(jobs, client, prefix, caplog):
    client.create_queue(f"{prefix}default", delivery_limit=30, backoff=10, priorities=10, dedup_window="1d")
    jobs.task(name="charge")(fail).enqueue(1)
    assert not caplog.records
    jobs.worker(burst=True).run()
    [retry] = [each for each in caplog.records if "attempt 1 of 30) failed" in each.message]
    assert 5 <= retry.retry_seconds <= 10
    assert retries_of(client, f"{prefix}default")[:2] == [30, 10]
