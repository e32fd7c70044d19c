"""An enqueue keeps its own arguments, fault and outcome, whatever the calls beside it do."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor

import jobs_world as world
import pytest

from raftq.client.client import BaseClient
from raftq.errors import ConnectionFailed, InvalidArgument, MessageTooLarge
from raftq.jobs import Jobs
from raftq.jobs.calls.format import decode
from raftq.jobs.unique import UniqueSender

cluster, client, prefix = world.cluster, world.client, world.prefix
create, jobs = world.create, world.jobs


def stored_calls(client, prefix):
    return [decode(each.body) for each in client.receive(f"{prefix}default", max_messages=100)]


def send_batch(jobs, calls):
    with jobs.batch() as batch:
        for task, value in calls:
            batch.add(task, value=value)


@pytest.mark.parametrize("options", [{}, {"unique": "{value}"}, {"dedup_id": "{value}"}])
def test_later_changes_to_arguments_have_no_effect(jobs, client, prefix, options):
    task = jobs.task(name="task", **options)(lambda value, items, order: None)
    items = []

    async def send():
        async with jobs.batch() as batch:
            for number in 0, 1:
                items[:] = [number]
                batch.add(task, number, (items,), order={"items": items})
            items[:] = [2]
            single = asyncio.create_task(task.aenqueue(2, (items,), order={"items": items}))
            await asyncio.sleep(0)
            items.clear()
        await single

    asyncio.run(send())
    stored = sorted((each.args, each.kwargs) for each in stored_calls(client, prefix))
    assert stored == [([n, [[n]]], {"order": {"items": [n]}}) for n in range(3)]


@pytest.mark.parametrize("options", [{}, {"unique": "{value}"}])
def test_a_lowered_limit_fails_only_the_large_call_of_a_batch(jobs, client, prefix, options):
    task = jobs.remote("task", **options)
    task.enqueue(value="a")
    client.update_queue(f"{prefix}default", max_message_bytes=2000)
    with pytest.raises(MessageTooLarge) as raised:
        send_batch(jobs, [(task, "b"), (task, "x" * 3000), (task, "c")])
    assert (raised.value.failed, raised.value.outcome) == ((1,), "not_applied")
    assert [each.kwargs["value"] for each in stored_calls(client, prefix)] == ["a", "b", "c"]


def test_a_refused_call_holds_back_only_the_later_calls_of_its_key(jobs, client, prefix):
    client.create_queue(f"{prefix}default", max_message_bytes=2000, ordering="key")
    one, two = (jobs.remote("task").using(key=key) for key in ("one", "two"))
    with pytest.raises(MessageTooLarge) as raised:
        send_batch(jobs, [(one, "a"), (one, "x" * 3000), (two, "b"), (one, "c")])
    assert raised.value.failed == (1, 3)
    assert client.describe_queue(f"{prefix}default").depth == 2


def test_a_delay_that_the_queue_refuses_fails_no_other_call(jobs, client, prefix):
    client.create_queue(f"{prefix}default", ordering="timestamp")
    task = jobs.remote("task")
    with pytest.raises(InvalidArgument) as raised:
        send_batch(jobs, [(task, "a"), (task.using(delay=5), "b"), (task, "c")])
    assert raised.value.failed == (1,)
    assert client.describe_queue(f"{prefix}default").depth == 2


def test_an_error_after_a_unique_job_is_stored_has_an_unknown_outcome(jobs, client, prefix, monkeypatch):
    async def fail(*_):
        raise ConnectionFailed

    monkeypatch.setattr(UniqueSender, "_retire_overtaken", fail)
    task = jobs.remote("task", unique="{value}", key="{value}")
    with pytest.raises(ConnectionFailed) as single:
        task.enqueue(value="a")
    with pytest.raises(ConnectionFailed) as batch:
        send_batch(jobs, [(task, "b")])
    assert len(stored_calls(client, prefix)) == 2
    assert single.value.outcome == batch.value.outcome == "unknown"


@pytest.mark.parametrize("kind", ["job", "flow"])
def test_concurrent_first_calls_share_their_lookups(jobs, monkeypatch, kind):
    requests = []

    def counting(method):
        def counted(*args, **kwargs):
            requests.append(method.__name__)
            return method(*args, **kwargs)

        return counted

    for name in "get_queue", "create_queue", "whoami":
        monkeypatch.setattr(BaseClient, name, counting(getattr(BaseClient, name)))
    task = jobs.task(name="task", keep_result=True)(lambda: None)

    async def flow():
        async with jobs.flow() as steps:
            steps.add(task)

    async def send():
        await asyncio.gather(*(flow() if kind == "flow" else task.aenqueue() for _ in range(200)))

    asyncio.run(send())
    assert len(requests) < 40


def test_threads_share_one_connection_and_close_ends_a_replaced_one(jobs, monkeypatch):
    barrier = threading.Barrier(4)
    settings_with = Jobs._settings_with

    def at_once(*args):
        barrier.wait(30)
        return settings_with(*args)

    with monkeypatch.context() as patch, ThreadPoolExecutor(4) as pool:
        patch.setattr(Jobs, "_settings_with", at_once)
        assert len(set(pool.map(lambda _: jobs._backend(), range(4)))) == 1
    job = jobs.remote("task").enqueue()
    jobs.configure(timeout=20)
    jobs.close()
    with pytest.raises(InvalidArgument, match="closed"):
        job.status()


def test_no_job_overtakes_one_that_a_lowered_limit_has_refused(jobs, client, prefix):
    client.create_queue(f"{prefix}default", ordering="key", partitions=1)
    one, two = (jobs.remote("task").using(key=key) for key in ("one", "two"))
    one.enqueue(value="first")
    client.update_queue(f"{prefix}default", max_message_bytes=2000)
    with pytest.raises(MessageTooLarge) as raised:
        send_batch(jobs, [(one, "a"), (one, "x" * 300_000), (two, "b"), (one, "c")])
    assert raised.value.failed == (1, 3)
    assert client.describe_queue(f"{prefix}default").depth == 3
