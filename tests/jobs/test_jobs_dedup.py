"""A call is dropped only as the duplicate of a job that may run or has run."""

import asyncio
from contextlib import suppress

import jobs_world as world
import pytest
from support.server_world import ServerCluster
from support.small_segments import SMALL
from typer.testing import CliRunner

from raftq.cli.main import app as command_line
from raftq.errors import InvalidArgument
from raftq.jobs import Jobs
from raftq.jobs.calls.format import decode
from raftq.jobs.cluster_backend import ClusterJobs

cluster, client, prefix = world.cluster, world.client, world.prefix
create, jobs = world.create, world.jobs

WAIT = 60


def remind(order, text=""):
    return text


def fail(order):
    raise KeyError(order)


@pytest.fixture(params=["cluster", "testing"])
def anywhere(request, jobs):
    """The application, and a function that runs its jobs."""
    if request.param == "cluster":
        yield jobs, lambda: jobs.worker(burst=True).run()
    else:
        with jobs.testing() as recorded:
            yield jobs, recorded.drain


def simulated(scenario, *, expires=None, **queue_options):
    """Run `scenario(client, cluster_jobs, call)` in the simulator. `call(order)` makes a call."""
    jobs = Jobs(queue_options=queue_options)
    task = jobs.task(name="remind", dedup_id="{order}", expires=expires)(remind)

    async def whole(client):
        await client.create_queue("parked")
        await scenario(
            client, ClusterJobs(client, jobs.settings, jobs._tasks), lambda order: task._outgoing((order,), {})
        )

    with ServerCluster("n1", groups=1, tuning=SMALL) as servers:
        servers.carry_out(whole, seconds=3_600)


@pytest.mark.parametrize("stop", ["cancel", "abort"])
def test_a_cancelled_job_is_replaced_again_and_again(anywhere, stop):
    jobs, run = anywhere
    task = jobs.task(dedup_id="{order}", keep_result=True)(remind)
    for _ in range(5):
        job = task.using(delay="1d").enqueue(7, "old")
        assert job.status().state == "delayed"
        assert getattr(job, stop)()
    last, duplicate = task.enqueue(7, "new"), task.enqueue(7, "duplicate")
    run()
    assert last.id == duplicate.id == task.enqueue(7).id
    assert last.result(WAIT) == duplicate.result(WAIT) == jobs.get(last.id).result(WAIT) == "new"


def test_a_job_that_has_failed_keeps_its_id(anywhere):
    jobs, run = anywhere
    task = jobs.task(dedup_id="{order}", reject_on=KeyError)(fail)
    job = task.enqueue(7)
    with suppress(KeyError):  # The testing mode raises it.
        run()
    assert job.status().state == "dead"
    assert task.enqueue(7).id == job.id


def test_an_expired_job_is_replaced_in_the_testing_mode():
    jobs = Jobs()
    task = jobs.task(dedup_id="{order}", expires=1)(remind)
    with jobs.testing():
        assert task.using(deliver_at=1_700_000_000).enqueue(7).id != task.enqueue(7).id


@pytest.mark.parametrize("is_trimmed", [False, True], ids=["stored", "trimmed"])
@pytest.mark.parametrize(
    ("ending", "options"),
    [
        ("ack", {}),
        ("reject", {"dead_letter_queue": "parked"}),
        ("cancel", {"partitions": 3}),
        ("purge", {}),
        ("expire", {}),
        ("expire", {"on_expiry": "discard"}),
        ("expire", {"dead_letter_queue": "parked"}),
    ],
)
def test_only_an_unhandled_job_gives_way_and_racing_senders_make_one(ending, options, is_trimmed):
    async def scenario(client, cluster_jobs, call):
        job = await cluster_jobs.send(call(7))
        for _ in range(2):
            if ending == "ack":
                await client.ack(await client.receive("default"))
            elif ending == "reject":
                await client.nack(await client.receive("default"), reject=True)
            elif ending == "cancel":
                assert await job.cancel()
            elif ending == "purge":
                await client.purge_queue("default")
            await asyncio.sleep(70 if ending == "expire" else 5)
            if is_trimmed and (ending, options) != ("expire", {}):  # A dead letter stays.
                await trimmed(client, job)
            racing = await asyncio.gather(*(cluster_jobs.send(call(7)) for _ in range(3)))
            assert len({each.id for each in racing}) == 1
            assert (racing[0].id == job.id) == (ending in {"ack", "reject"})
            assert (await client.describe_queue("default")).ready == (racing[0].id != job.id)
            job = racing[0]

    async def trimmed(client, job):
        for _ in range(100):
            if (await job.status()).state == "unknown":
                return
            for _ in range(20):
                await client.send("default", bytes(5_000))
            while messages := await client.receive("default", max_messages=100, wait=0):
                await client.ack(messages)
            await asyncio.sleep(10)
        raise AssertionError("the queue still knows the job")

    simulated(scenario, expires=60, audit_retention=0, compression="none", **options)


def test_a_call_costs_few_messages_however_often_its_job_was_cancelled():
    async def scenario(client, cluster_jobs, call):
        ids = set()
        for _ in range(40):
            job = await cluster_jobs.send(call(7))
            ids.add(job.id)
            assert await job.cancel()
        assert len(ids) == 40
        [partition] = (await client.describe_queue("default")).partitions
        assert partition.next_offset <= 3 * 40

    simulated(scenario)


def test_a_repeated_send_of_one_call_does_not_revive_its_job():
    async def scenario(client, cluster_jobs, call):
        calls = [call(7)._replace(is_repeatable=True) for _ in range(3)]
        ids = []
        for each in calls:
            job = await cluster_jobs.send(each)
            ids.append(job.id)
            assert await job.cancel()
        assert [(await cluster_jobs.send(each)).id for each in calls] == ids
        assert len(set(ids)) == 3
        assert not (await client.describe_queue("default")).ready

    simulated(scenario)


def test_a_raw_message_keeps_its_id_after_a_cancellation(client, prefix):
    client.create_queue(prefix + "raw", dedup_window="1h")
    assert client.cancel(prefix + "raw", client.send(prefix + "raw", b"1", dedup_id="a"), ready=True)
    assert client.send(prefix + "raw", b"2", dedup_id="a").duplicate


def test_a_batch_replaces_cancelled_jobs_in_the_order_of_their_key(jobs, client, prefix):
    task = jobs.task(dedup_id="{order}", key="all")(remind)
    first = {order: task.enqueue(order) for order in (1, 2, 4, 5)}
    assert all(first[order].cancel() for order in (2, 4, 5))
    with jobs.batch() as batch:
        for order in (1, 2, 3, 2, 4, 5):
            batch.add(task, order)
    assert (batch.jobs[0].id, batch.jobs[1].id) == (first[1].id, batch.jobs[3].id)
    orders = []
    while messages := client.receive(prefix + "default", wait=0):
        orders += [decode(each.body).args[0] for each in messages]
        client.ack(messages)
    assert orders == [1, 2, 3, 4, 5]


def test_a_batch_replaces_a_cancelled_job_once_by_its_first_call(jobs, client, prefix):
    task = jobs.task(dedup_id="{order}", keep_result=True)(remind)
    cancelled = task.enqueue(1)
    assert cancelled.cancel()
    with jobs.batch() as batch:
        for number in range(200):
            batch.add(task, 1, str(number))
    assert {job.id for job in batch.jobs} == {batch.jobs[0].id} != {cancelled.id}
    assert client.describe_queue(prefix + "default").partitions[0].next_offset < 210  # Each send takes an offset.
    jobs.worker(burst=True).run()
    assert batch.jobs[0].result(timeout=WAIT) == batch.jobs[-1].result(timeout=WAIT) == "0"


def start_flow(jobs, task, dedup_id, text):
    with jobs.flow(dedup_id=dedup_id) as flow:
        flow.add(task, 1, "first step")
        flow.then(task, 2, text)
    return flow.job


def test_a_flow_with_a_dedup_id_starts_once(anywhere):
    jobs, run = anywhere
    task = jobs.task(remind)
    aborted = start_flow(jobs, task, "a", "aborted")
    assert aborted.abort()
    first, again, other = (start_flow(jobs, task, each, text) for each, text in (("a", "1"), ("a", "2"), (5, "3")))
    assert aborted.id != first.id == again.id != other.id
    assert start_flow(jobs, task, None, "").id != start_flow(jobs, task, None, "").id
    assert again.progress().of == 2
    run()
    late = start_flow(jobs, task, "a", "4")
    assert [each.result(WAIT) for each in (first, again, late, jobs.get(late.id), other)] == [*"11113"]
    with pytest.raises(InvalidArgument, match="dedup_id"):
        jobs.flow(dedup_id=1.5)


def test_a_queue_of_flows_gets_the_window_that_it_lacks(jobs, client, cluster, prefix):
    client.create_queue(prefix + "raftq-flows", delivery_limit=None)
    task = jobs.task(remind)
    job = start_flow(jobs, task, "a", "the result")
    assert start_flow(jobs, task, "a", "").id == job.id
    jobs.worker(burst=True).run()
    shown = CliRunner().invoke(command_line, ["job", "show", job.id], env={"RAFTQ_URL": cluster.url})
    assert 'result: "the result"' in shown.output


def test_a_flow_that_could_return_from_a_dead_letter_queue_takes_no_id(jobs, client, prefix):
    client.create_queue(prefix + "parked")
    client.create_queue(prefix + "raftq-flows", dead_letter_queue=prefix + "parked")
    with pytest.raises(InvalidArgument, match="has a dead_letter_queue"):
        start_flow(jobs, jobs.task(remind), "a", "")
