"""Finding, counting, retrying and cancelling jobs without the application's code, in a simulated cluster."""

import asyncio
from collections import Counter
from hashlib import blake2b
from uuid import UUID

import pytest
from support.secured_world import SecuredWorld
from support.server_world import ServerCluster

from raftq.broker.queue.administration import message_status
from raftq.errors import AccessDenied, InvalidArgument, JobNotFound
from raftq.jobs.calls import census
from raftq.jobs.calls.format import Call, encode
from raftq.jobs.calls.job_actions import RetryOrCancel
from raftq.jobs.calls.job_messages import task_name
from raftq.jobs.calls.job_summary import STATES, WAITING
from raftq.jobs.calls.message_names import (
    NamedPosition,
    find_job,
    find_message,
    find_past_position,
    parse_name,
    sqs_id_at,
)
from raftq.jobs.calls.scan import JobListing, JobScan, JobSelection
from raftq.jobs.outcomes import JobOutcome


@pytest.fixture
def world():
    with ServerCluster("n1", groups=1) as world:
        yield world


def body(task, number):
    return encode(Call(task=task, args=[number], id=f"{number:032x}"))


def id_of(offset, number=None):
    return f"q:0:{offset}:{offset if number is None else number:032x}"


async def fail(client, count=1, **options):
    for _ in range(count):
        [message] = await client.receive("q", max_messages=1, wait=5)
        await client.nack([message], reason=f"OSError: order {message.offset}", **options)


async def listed(client, states=STATES, task=None, queue="q"):
    """Reads pages of two jobs."""
    scan, jobs, page = JobScan(client), [], JobListing()
    legs = await scan.legs(queue, states)
    while page.next is not None:
        page = JobListing(page.next)
        await scan.fill(page, legs, JobSelection(queue, task, states), 2)
        jobs += page.jobs
    return jobs


async def change_all(client, action, task, **options):
    mending = RetryOrCancel(client, action, **options)
    await mending.change_all(JobSelection("q", task, ("dead",) if action == "retry" else WAITING))
    return mending


@pytest.mark.parametrize("options", [{}, {"priorities": 10}, {"ordering": "key"}])
def test_each_state_is_listed_once_with_its_error(world, monkeypatch, options):
    monkeypatch.setattr(message_status, "PAGE_ROWS", 2)

    async def scenario(client):
        await client.create_queue("q", **options)
        bodies = [*(body("a", number) for number in range(10)), b"no job"]
        await client.send_many("q", bodies, keys=[bytes([number]) for number in range(11)])
        await client.send("q", body("a", 11), delay=900, key=b"later")
        await fail(client, 3, reject=True)
        await fail(client, 3, delay=900)
        await client.receive("q", max_messages=1)
        await fail(client)
        jobs = await listed(client)
        counts = Counter(job.state for job in jobs)
        assert counts == {"dead": 3, "retrying": 4, "running": 1, "ready": 2, "scheduled": 1}
        assert all(job.detail.error == f"OSError: order {job.place.offset}" for job in jobs[:7])
        for job in jobs:
            assert (await find_job(client, str(job.id), None)).state == job.state
            assert (await find_job(client, job.call_id, None)).id == str(job.id)
        assert (await change_all(client, "cancel", "a", dry_run=True)).changed == 7
        assert (await change_all(client, "cancel", "")).changed == 0
        cancelled = await change_all(client, "cancel", "a")
        assert (cancelled.changed, cancelled.missed) == (7, 1)
        assert (await find_job(client, f"{11:032x}", None)).state == "cancelled"
        assert (await change_all(client, "retry", "a")).changed == 3
        assert (await client.describe_queue("q")).ready == 4

    world.carry_out(scenario)


def test_failing_jobs_are_counted_behind_a_backlog_and_all_are_cancelled(world, monkeypatch):
    monkeypatch.setattr(census, "MESSAGES_MAX", 100)

    async def scenario(client):
        await client.create_queue("q")
        bodies = [body("ab"[number % 2], number) for number in range(2_400)]
        await client.send_many("q", bodies, delay=list(range(1_000, 3_400)))
        await client.send_many("q", [body("broken", number) for number in range(3)])
        await fail(client, reject=True)
        await fail(client, 2, delay=900)
        count = census.JobCensus(JobScan(client), await client.queue_stats("q"))
        await count.take()
        broken, coverage = count.tasks["q", "broken"], count.coverage["q"]
        assert broken.states == {"dead": 1, "retrying": 2}
        assert [(each.count, each.varies) for each in broken.commonest_errors(3)] == [(3, True)]
        assert list(filter(coverage.lacks, STATES)) == ["scheduled"]
        assert coverage.uncounted == 2_403 - sum(each.states.total() for each in count.tasks.values())
        assert (await change_all(client, "cancel", "a")).changed == 1_200
        assert (await client.describe_queue("q")).delayed == 1_202

    world.carry_out(scenario)


def test_only_failures_since_the_last_retry_spend_attempts(world):
    async def scenario(client):
        await client.create_queue("q")
        await client.send("q", encode(Call(task="a", options={"delivery_limit": 2})))
        for failures, cause in ((1, "attempts spent"), (0, "rejected")):
            await fail(client, failures)
            await client.nack(await client.receive("q", wait=5), count=False)
            await fail(client, reject=True)
            assert [job.cause for job in await listed(client)] == [cause]
            await change_all(client, "retry", "a")

    world.carry_out(scenario)


def test_a_stale_id_reaches_no_other_message(world):
    async def scenario(client):
        for number in (0, 2):
            await client.create_queue("q")
            await client.send_many("q", [body("a", number), body("a", number + 1)])
            await fail(client, reject=True)
            if number == 0:
                stale = await listed(client)
                await client.delete_queue("q", force=True)
        for job in stale:
            with pytest.raises(JobNotFound):
                await find_message(client, "q", job.id)
        for action in ("retry", "cancel"):
            await RetryOrCancel(client, action).change(stale)
        assert [job.state for job in await listed(client)] == ["dead", "ready"]

    world.carry_out(scenario)


def test_a_job_returns_from_a_dead_letter_queue_once(world):
    async def scenario(client):
        await client.create_queue("parked")
        await client.create_queue("q", dead_letter_queue="parked", dedup_window=600)
        await client.create_queue("other")
        await client.send_many("q", [body("a", 0), body("b", 1), encode(Call(task="tick"))])
        ids = [job.id for job in await listed(client)]
        origin = {"raftq-dead-queue": "other", "raftq-dead-partition": 0, "raftq-dead-offset": 0}
        await client.send("parked", body("a", 9), headers=origin)
        await fail(client, 3, reject=True)
        await asyncio.sleep(5)
        dead = await listed(client, ["dead"])
        assert [job.id for job in dead] == ids
        assert [job.id for job in await listed(client, ["dead"], queue="parked")] == ids
        story = await find_job(client, id_of(0), None)
        assert (story.state, story.error) == ("dead", "OSError: order 0")
        assert (await find_message(client, "parked", ids[0])).offset == 1
        assert (await change_all(client, "retry", "a")).changed == 1
        await RetryOrCancel(client, "retry").change(dead[:1])  # As after a crash before the removal.
        assert [str(job.id) for job in await listed(client, task="a")] == [id_of(3, 0)]
        await client.ack(await client.receive("q"))
        for name in (id_of(0), ids[0].token):
            assert (await find_job(client, name, None)).state == "succeeded"
        assert (await client.describe_queue("parked")).ready == 3

    world.carry_out(scenario)


def test_arguments_and_results_need_the_right_to_receive_and_the_key():
    keys = {"q": bytes(32)}

    async def prepare(client):
        await client.create_queue("q", encrypted=True)
        await client.create_queue("raftq-results", index_keys=True)
        await client.send("q", body("a", 0))
        await fail(client, delay=900)
        forgotten = JobOutcome(task="a", id=id_of(7), value="secret")
        await client.send("raftq-results", forgotten.encode(), key=b"%032x" % 7)

    with SecuredWorld("n1", groups=1) as world:
        world.call(prepare, encryption_keys=keys)
        world.add_user("sender", send="q", receive="raftq-results")
        world.add_user("reader", receive="*")

        def find(name, user, **options):
            return world.call(lambda client: find_job(client, name, None), user, **options)

        assert find(id_of(0), "reader", encryption_keys=keys).error == "OSError: order 0"
        assert find(id_of(7), "reader", encryption_keys=keys).record.result == "secret"
        for name in (id_of(0), id_of(7), f"{7:032x}"):
            with pytest.raises(AccessDenied):
                find(name, "sender", encryption_keys=keys)
        with pytest.raises(AccessDenied):
            find(id_of(0), "reader")
        with pytest.raises(AccessDenied):
            world.call(lambda client: change_all(client, "cancel", "a"))


def test_the_names_of_a_position():
    for text in ("2/11", " 2:11 ", "partition 2, offset 11"):
        assert parse_name(text) == NamedPosition(None, 2, 11)
    for text in ("q.x:2:11", "q.x/2/11", "q.x/2 offset 11", "<message q.x/2 offset 11, 5 bytes>"):
        assert parse_name(text) == NamedPosition("q.x", 2, 11)
    for text in ("", "-1", "2/", "2/x", "9" * 5_000):
        with pytest.raises(InvalidArgument):
            parse_name(text)


@pytest.mark.parametrize(
    ("stored", "name"),
    [
        (body("a", 1), "a"),
        (encode(Call(task="a", args=["x"], typed_arguments=[0])), "a"),
        (b'{"args": [NaN],\n"task": "a"}', "a"),
        (b'{"headers": {"task": "a", "x": NaN}, "delivery_info": {}}\n\xff', "a"),
        (b'{"task": 1}', None),
        (b'"task"\n\xff', None),
    ],
)
def test_the_task_of_a_message(stored, name):
    assert task_name(stored) == name


def test_an_sqs_id_is_the_uuid_of_a_position():
    for offset in range(100):
        digest = blake2b(b"q 1 9 0 %d" % offset, digest_size=16).digest()
        assert sqs_id_at("q 1 9", 0, offset) == str(UUID(bytes=digest, version=4))


def test_a_count_without_a_leader_ends_in_time_and_claims_nothing(world):
    async def scenario(client):
        await client.create_queue("q")
        await client.send("q", body("a", 0))
        count = census.JobCensus(JobScan(client), await client.queue_stats("q"))
        world.kill("n1")
        async with asyncio.timeout(5):
            await count.take()
        assert count.coverage["q"].uncounted == 1
        assert count.coverage["q"].lacks("dead")

    world.carry_out(scenario)


def test_no_name_leads_to_the_arguments_of_a_deleted_key(world):
    async def scenario(client):
        await client.create_queue("q", index_keys=True)
        await client.send_many("q", [body("a", 0), body("a", 1)], keys=[b"erased", b"kept"])
        await fail(client, 2, reject=True)
        await client.delete_key("q", b"erased", dead_letters=True)
        for name in (id_of(0), "q:0:0", f"{0:032x}"):
            with pytest.raises(JobNotFound):
                await find_job(client, name, None)
        assert await find_past_position(client, "q", parse_name(id_of(0))) == (0, 0)
        assert (await find_job(client, id_of(1), None)).call.args == [1]

    world.carry_out(scenario)


def test_a_result_is_no_job(world):
    async def scenario(client):
        await client.create_queue("raftq-results", index_keys=True)
        await client.send("raftq-results", JobOutcome(task="a", id=id_of(0)).encode(), key=b"0")
        assert await listed(client, queue="raftq-results") == []

    world.carry_out(scenario)


def test_an_old_dead_job_is_retried_after_those_around_it_are_forgotten(world):
    async def scenario(client):
        await client.create_queue("q", audit_retention=0)
        for number in range(3):
            await client.send("q", body("a", number))
        await client.ack(await client.receive("q", max_messages=1))
        await fail(client, reject=True)
        await client.ack(await client.receive("q"))
        await asyncio.sleep(120)
        assert (await find_job(client, id_of(1), None)).state == "dead"
        assert (await change_all(client, "retry", "a")).changed == 1

    world.carry_out(scenario)


def test_the_dead_letter_of_another_subscription_is_no_dead_job(world):
    async def scenario(client):
        await client.create_queue("parked")
        await client.create_queue("q", dead_letter_queue="parked")
        await client.subscribe("q", "audit")
        await client.send("q", body("a", 0))
        await client.ack(await client.receive("q", wait=5))
        await client.nack(await client.receive("q", subscription="audit", wait=5), reject=True)
        await asyncio.sleep(5)
        assert await listed(client) == []
        assert (await change_all(client, "retry", "a")).changed == 0
        assert (await client.describe_queue("parked")).ready == 1

    world.carry_out(scenario)


def test_jobs_are_found_although_the_dead_letter_queue_has_no_default_subscription(world):
    async def scenario(client):
        await client.create_queue("parked")
        await client.subscribe("parked", "alerts")
        await client.unsubscribe("parked", "default")
        await client.create_queue("q", dead_letter_queue="parked")
        await client.send_many("q", [body("a", 0), body("a", 1)])
        await fail(client, reject=True)
        await asyncio.sleep(5)
        assert [job.state for job in await listed(client)] == ["ready"]
        assert (await find_job(client, id_of(0), None)).seen.cause == "forwarded"

    world.carry_out(scenario)


def test_a_wait_for_a_newer_worker_is_no_failed_attempt(world):
    async def scenario(client):
        await client.create_queue("q")
        await client.send("q", body("a", 0))
        for counts, outcomes in ((False, ["requeued"]), (True, ["requeued", "failed"])):
            messages = await client.receive("q", wait=5)
            await client.nack(messages, reason="UnknownTask: 'a'", count=counts)
            job = (await find_job(client, id_of(0), None)).seen
            assert [outcome for _, outcome, _ in job.numbered_attempts()] == outcomes

    world.carry_out(scenario)
