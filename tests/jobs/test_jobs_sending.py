"""Batches, remote tasks, other queues, unique jobs and expiry: on a node, and in the testing mode."""

import asyncio
import time
from types import SimpleNamespace
from uuid import UUID

import jobs_world as world
import pytest
from support.waiting import until

from raftq.errors import InvalidArgument, InvalidCall, JobFailed, MessageTooLarge, QueueFull
from raftq.jobs import Jobs, Retry, current

cluster, client, prefix = world.cluster, world.client, world.prefix
create, jobs, working = world.create, world.jobs, world.working


@pytest.fixture(params=["node", "encrypted", "testing"])
def app(request, create, prefix):
    """`drain` runs what is due, and `ran` has the arguments of the runs."""
    keys = {prefix + name: bytes(32) for name in ("default", "other")}
    jobs = create(
        queue_options={"partitions": 3, "max_message_bytes": 2000},
        queues={"other": {}},
        encryption_keys=keys if request.param == "encrypted" else None,
    )
    ran = []

    def declare(name, **options):
        def run(value, more=None):
            ran.append(value)
            return value

        return jobs.task(name=name, **options)(run)

    app = SimpleNamespace(jobs=jobs, ran=ran, declare=declare)
    if request.param == "testing":
        with jobs.testing() as recorded:
            app.drain = lambda: recorded.drain(delayed=False)
            yield app
    else:
        app.drain = lambda: jobs.worker(["default", "other"], burst=True).run()
        yield app


def add_all(batch, calls):
    with batch:
        for task, *args in calls:
            batch.add(task, *args)
    return batch.jobs


def test_each_call_of_a_batch_keeps_its_options(app):
    plain = app.declare("plain", keep_result=True, expires="10m")
    once = app.declare("once", keep_result=True, dedup_id="{value}")
    unique = app.declare("unique", keep_result=True, unique="{value}")
    waiting = unique.enqueue(4)
    soon = time.time() + 3600
    calls = [
        (plain, 0), (plain.using(queue="other", priority=50), 1), (once, 2), (once, 2), (unique, 4),
        (unique, 5), (unique, 5), (unique.using(queue="other"), 5), (once.using(queue="other"), 2),
        (plain.using(delay="1h"), 9), (plain.using(deliver_at=soon), 10),
    ]  # fmt: skip
    sent = add_all(app.jobs.batch(), calls)
    assert (sent[3].id, sent[4].id, sent[6].id) == (sent[2].id, waiting.id, sent[5].id)
    assert "other:" in sent[1].id
    app.drain()
    assert sorted(app.ran) == [0, 1, 2, 2, 4, 5, 5]
    for job, (_, value) in zip(sent[:9], calls, strict=False):
        assert job.result(0) == app.jobs.get(job.id).result(0) == value
    assert [job.status().until for job in sent[9:]] == pytest.approx([soon, soon], abs=120)


def test_a_batch_keeps_the_order_of_a_key_around_unique_calls(app):
    plain = app.declare("plain", key="one").using(queue="other")
    unique = app.declare("unique", key="one", unique="{value}").using(queue="other")
    tasks = [plain, unique, unique, plain, plain, unique, plain]
    add_all(app.jobs.batch(), [(task, number) for number, task in enumerate(tasks)])
    app.drain()
    assert app.ran == list(range(7))


def test_an_exception_in_a_batch_sends_and_locks_nothing(app):
    unique = app.declare("unique", unique="all")

    async def send(*calls):
        async with app.jobs.batch() as batch:
            for args in calls:
                batch.add(unique, *args)
        return batch

    with pytest.raises(InvalidCall):
        asyncio.run(send([1], []))
    batch = asyncio.run(send([2]))
    with pytest.raises(InvalidArgument, match="inside the block"):
        batch.add(unique, 3)
    for wrong in print, Jobs().remote("foreign"):
        with pytest.raises(InvalidArgument, match="its own"):
            add_all(app.jobs.batch(), [(wrong,)])
    app.drain()
    assert app.ran == [2]


def taking_any(jobs, name, **options):
    return jobs.task(name=name, **options)(lambda *args: None)


def test_the_error_of_a_batch_names_the_unconfirmed_calls(jobs, client, prefix):
    client.create_queue(f"{prefix}other", max_message_bytes=2000)  # The sender cannot know that.
    small, large = taking_any(jobs, "small"), taking_any(jobs, "large", queue="other")
    batch = jobs.batch()
    with pytest.raises(MessageTooLarge, match=r"2 of 4: 1 \(large\), 2 \(large\)") as raised:
        add_all(batch, [(small, 0), (large, "x" * 3000), (large, "y" * 3000), (large, 3)])
    assert (raised.value.failed, raised.value.outcome) == ((1, 2), "not_applied")
    assert [job.status().state for job in batch.jobs] == ["ready", "ready"]


@pytest.mark.parametrize("options", [{}, {"unique": "{value}"}])
def test_add_refuses_exactly_the_calls_that_are_too_large(app, options):
    task = app.declare("task", **options)
    with app.jobs.batch() as batch:
        for length in range(1700, 2000):
            try:
                batch.add(task, "x" * length)
            except MessageTooLarge:
                break
    assert 0 < len(batch.jobs) == length - 1700
    with pytest.raises(MessageTooLarge):
        task.enqueue("x" * length)


def test_a_refusal_that_ends_the_block_names_every_added_call_as_failed(app):
    task = app.declare("task")
    with pytest.raises(MessageTooLarge) as raised:
        add_all(app.jobs.batch(), [(task, "a"), (task, "b"), (task, "x" * 3000)])
    assert raised.value.failed == (0, 1, 2)


def test_add_follows_a_limit_that_was_raised(create, client, prefix):
    jobs = create(queue_options={"max_message_bytes": 2000})
    task = taking_any(jobs, "task")
    task.enqueue()
    client.update_queue(f"{prefix}default", max_message_bytes=4000)
    [job] = add_all(jobs.batch(), [(task, "x" * 3000)])
    assert job.status().state == "ready"


def test_a_full_partition_fails_only_its_own_calls(create, client, prefix):
    jobs = create(queue_options={"partitions": 2, "max_messages": 4}, timeout=3)
    task = taking_any(jobs, "task", key="{0}")
    add_all(jobs.batch(), [(task, "a")] * 2)
    partitions = {key: client.partition_of(f"{prefix}default", key.encode()) for key in "abcdefg"}
    free = next(key for key in partitions if partitions[key] != partitions["a"])
    batch = jobs.batch()
    with pytest.raises(QueueFull) as raised:
        add_all(batch, [(task, free), (task, "a"), (task, free)])
    assert raised.value.failed == (1,)
    assert [job.status().state for job in batch.jobs] == ["ready", "ready"]


def test_a_batch_larger_than_any_request_creates_a_deleted_queue_again(jobs, client, prefix):
    task, unique = taking_any(jobs, "task"), jobs.remote("unique", unique="all")
    unique.enqueue()
    for name in "default", "raftq-results":
        client.delete_queue(prefix + name, force=True)
    sent = add_all(jobs.batch(), [(task, "x" * 4000)] * 6000 + [(unique,)])
    assert client.describe_queue(f"{prefix}default").ready == len(sent) == 6001
    assert [jobs.get(job.id).task for job in sent[::3000]] == ["task", "task", "unique"]


def test_a_waiting_job_absorbs_calls_and_a_running_or_cancelled_one_does_not(app):
    inner = []

    @app.jobs.task(name="sync", unique="{customer}")
    def sync(customer):
        if inner:
            raise Retry("1h")
        inner.extend(sync.enqueue(customer) for _ in range(2))

    first = sync.enqueue(7)
    assert sync.enqueue(customer=7).id == first.id
    app.drain()
    assert inner[0].id == inner[1].id != first.id
    assert inner[0].status().state == "delayed"
    assert sync.enqueue(7).id == inner[0].id != sync.enqueue(8).id
    assert inner[0].cancel()
    assert sync.enqueue(7).status().state == "ready"


def test_a_job_that_may_have_no_attempt_left_absorbs_no_call(jobs, client, prefix):
    task = jobs.task(name="sync", unique="all", delivery_limit=1)(lambda: None)
    first = task.enqueue()
    for is_absorbed in True, False:
        client.nack(client.receive(f"{prefix}default", wait=30), count=False)
        assert (task.enqueue().id == first.id) == is_absorbed


def test_typed_arguments_pass_through_a_batch_of_remote_unique_calls(app):
    @app.jobs.task(name="sync", unique="{customer}")
    def sync(customer: UUID):
        app.ran.append(customer)

    remote = app.jobs.remote("sync", unique="{customer}")
    customers = [UUID(int=1), UUID(int=2)]
    waiting = sync.enqueue(customers[0])
    with app.jobs.batch() as batch:
        for each in customers:
            batch.add(remote, customer=each)
    assert batch.jobs[0].id == waiting.id
    app.drain()
    assert sorted(app.ran) == customers


def test_racing_senders_make_one_job(create):
    tasks = [create().remote("sync", unique="{customer}") for _ in range(3)]

    async def race():
        return await asyncio.gather(*(task.aenqueue(customer=7) for task in tasks * 8))

    for _ in range(2):
        sent = asyncio.run(race())
        assert len({job.id for job in sent}) == 1
        assert sent[0].status().state == "ready"
        sent[0].cancel()


def test_a_remote_task_has_the_result_that_its_owner_keeps(create):
    owner, sender = create(), create()
    owner.task(name="billing.charge", queue="billing", keep_result=True)(lambda order: order + 1)
    owner.task(name="billing.note", queue="billing")(lambda: None)
    charge = sender.remote("billing.charge", queue="billing")
    with pytest.raises(InvalidCall, match="remote"):
        charge(1)
    with working(owner):
        assert charge.enqueue(order=1).result(60) == 2
        assert sender.remote("billing.note", queue="billing").enqueue().result(60) is None


def test_a_remote_task_takes_only_keywords(jobs, client, prefix):
    refund = jobs.remote("refund")
    with jobs.batch() as batch, pytest.raises(InvalidCall, match="by keyword"):
        batch.add(refund, 7)
    with jobs.flow() as flow:
        for method in flow.add, flow.on_failure:
            with pytest.raises(InvalidCall, match="by keyword"):
                method(refund, 7)
        flow.add(refund, order=7)
    for enqueue in refund.enqueue, lambda *args: asyncio.run(refund.aenqueue(*args)):
        with pytest.raises(InvalidCall, match="by keyword"):
            enqueue(7, 1999)
    assert client.describe_queue(f"{prefix}default").depth == 0
    for option in "key", "dedup_id", "unique":
        with pytest.raises(InvalidArgument, match="only keywords"):
            jobs.remote("refund", **{option: "{0}"})


def test_a_remote_on_failure_gets_the_arguments_by_their_names(create):
    jobs, other, seen = create(), create(), []
    undo = jobs.remote("undo", queue="undo", key="{order}")
    jobs.task(name="pay", delivery_limit=1, on_failure=undo)(lambda order, cents: 1 / 0).enqueue(7, 1999)
    other.task(name="undo", queue="undo")(lambda cents, order, fee=0: seen.append((order, cents, fee)))
    with pytest.raises(InvalidCall, match="by keyword"):
        jobs.task(name="many", on_failure=undo)(lambda order, *cents: None).enqueue(7, 1999)
    jobs.worker(burst=True).run()
    other.worker(burst=True).run()
    assert seen == [(7, 1999, 0)]


def test_the_testing_mode_records_a_remote_call_and_leaves_it_waiting():
    jobs = Jobs()
    with jobs.testing() as recorded:
        job = jobs.remote("billing.charge", queue="billing").enqueue(order=1)
        assert recorded.drain() == 0
    assert [(call.task, call.queue) for call in recorded.calls] == [("billing.charge", "billing")]
    assert job.status().state == "ready"


@pytest.mark.parametrize(("on_expiry", "state"), [("dead_letter", "dead"), ("discard", "discarded")])
@pytest.mark.parametrize("is_testing", [False, True])
def test_a_job_expires_from_when_it_is_due(create, on_expiry, state, is_testing):
    jobs = create(queue_options={"on_expiry": on_expiry})
    ran = []

    @jobs.task(name="task", expires="1h")
    def task(name):
        ran.append(name)
        raise Retry("2h")

    with jobs.testing() if is_testing else working(jobs) as recorded:
        retried = task.using(deliver_at=time.time() - (0 if is_testing else 3599)).enqueue("retried")
        late = task.using(deliver_at=time.time() - 3601).enqueue("late")
        if is_testing:
            task.using(delay="3h").enqueue("delayed")
            recorded.drain()
            assert ran == ["retried", "delayed"]
        for job in retried, late:
            with pytest.raises(JobFailed, match=rf"{state} \(expired\)"):
                job.result(60)
    assert "late" not in ran


def test_ticks_expire_behind_a_failing_one(jobs, client, prefix):
    @jobs.task(name="sync", every=0.2, key="sync", expires=0.5)
    def sync():
        raise Retry("1h")

    with working(jobs):
        until(lambda: any(each.name == f"{prefix}default" for each in client.list_queues()))
        until(lambda: client.describe_queue(f"{prefix}default").dead >= 3)


@pytest.mark.usefixtures("known_schedules")
def test_a_worker_catches_up_with_a_tick_that_has_not_expired(jobs, client, prefix):
    ran = []
    last_tick = time.time() - 7200
    every = last_tick / (last_tick // 86_400)  # About a day.
    options = {"a": {"catch_up": "1h"}, "b": {"catch_up": "3h"}, "c": {"catch_up": "3h", "expires": "1h"}, "d": {}}
    for name, own in options.items():
        jobs.task(name=name, every=every, **own)(lambda: ran.append(current().task))
    jobs.worker(burst=True).run()
    assert sorted(ran) == ["b", "d"]
    until(lambda: client.describe_queue(f"{prefix}default").dead == 1)


def test_a_job_expires_in_a_workers_buffer_and_runs_after_a_redrive(jobs, client, prefix):
    ran = []
    slow = jobs.task(name="slow", key="one")(lambda: time.sleep(3.2))
    late = jobs.task(name="late", key="one", expires=3)(lambda: ran.append("late"))
    last = jobs.task(name="last", key="one")(lambda: ran.append("last"))
    sent = add_all(jobs.batch(), [(slow,), (late,), (last,)])
    with working(jobs, concurrency=4, prefetch=10):
        with pytest.raises(JobFailed, match="expired"):
            sent[1].result(60)
        sent[2].result(60)
        client.redrive(f"{prefix}default")
        sent[1].result(60)
    assert ran == ["last", "late"]


def test_a_job_near_its_message_ttl_absorbs_no_call(create, monkeypatch):
    task = create(queue_options={"message_ttl": "1h"}).remote("sync", unique="all")
    first = task.enqueue()
    assert task.enqueue().id == first.id
    monkeypatch.setattr("raftq.base.env.ambient.wall_seconds", lambda: time.time() + 1900)
    assert task.enqueue().id != first.id


def test_the_default_worker_follows_using_and_names_what_it_leaves_out(create, prefix, caplog):
    jobs = create(queues={"bulk": {"dead_letter_queue": f"{prefix}dead"}, "dead": {}, "rare": {}})
    job = jobs.task(name="task")(lambda: None).using(queue="bulk").enqueue()
    jobs.worker(burst=True).run()
    assert job.status().state == "acked"
    [warning] = [text for text in caplog.messages if "leaves out" in text]
    assert "--queue rare" in warning


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"unique": "a", "dedup_id": "a"}, "unique or dedup_id"),
        ({"unique": "a", "expires": 1}, "unique or expires"),
        ({"unique": "a", "every": 1}, "use expires"),
        ({"unique": "{typo}"}, "no argument"),
        ({"unique": True}, "unique is text"),
        ({"expires": 0}, "above 0"),
        ({"expires": "soon"}, "expires"),
        ({"catch_up": "1h"}, "catch_up needs"),
    ],
)
def test_a_wrong_declaration_is_refused(options, text):
    with pytest.raises(InvalidArgument, match=text):
        Jobs().task(name="task", **options)(lambda: None)


@pytest.mark.parametrize("queue", ["typo", "raftq-results", "", ["default"]])
def test_using_refuses_a_queue_that_is_not_declared(queue):
    with pytest.raises(InvalidArgument, match="choose from default"):
        Jobs().remote("task").using(queue=queue)
