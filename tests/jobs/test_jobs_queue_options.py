"""A queue does what the code declares: a worker raises its limits, and every other difference is refused."""

import asyncio
from contextlib import closing

import jobs_world as world
import pytest
from jobs_world import working
from support.server_world import CLIENT_PORT, ServerCluster
from support.waiting import until

import raftq
from raftq.client.internal.control_requests import ControlRequests
from raftq.embedded.launcher.processes import Processes
from raftq.jobs import Jobs

cluster, client, prefix = world.cluster, world.client, world.prefix
create, jobs = world.create, world.jobs

pytestmark = pytest.mark.cluster

DAY = 86_400
IGNORED = "not ordered by key"


def declare(jobs, name="shop.pay", function=lambda account="a": None, **options):
    return jobs.task(name=name, **options)(function)


def start(jobs):
    jobs.worker(burst=True).run()


def problems(jobs):
    return [each.name for each in jobs.check().problems]


def test_a_worker_gives_a_task_the_attempts_that_it_declares(jobs, client, prefix):
    attempts = []

    def charge():
        attempts.append(1)
        if len(attempts) < 4:
            raise ConnectionError

    client.create_queue(f"{prefix}default", delivery_limit=2)
    job = declare(jobs, function=charge, delivery_limit=4, backoff="1ms").enqueue()
    report = jobs.check()
    assert not report.problems
    assert any("will raise delivery_limit" in each.text for each in report.findings)
    assert client.get_queue(f"{prefix}default").options["delivery_limit"] == 2
    with working(jobs):
        job.result(timeout=60)
    assert len(attempts) == 4


@pytest.mark.parametrize(
    ("present", "settings", "task", "option", "expected", "found"),
    [
        ({"delivery_limit": 5}, {"delivery_limit": 9}, {}, "delivery_limit", 9, []),
        ({"delivery_limit": 5}, {"delivery_limit": None}, {}, "delivery_limit", None, []),
        ({"delivery_limit": 9}, {"delivery_limit": 3}, {}, "delivery_limit", 9, ["options"]),
        ({"delivery_limit": None}, {}, {"delivery_limit": 9}, "delivery_limit", None, []),
        ({"delivery_limit": 3}, {}, {}, "delivery_limit", 3, []),
        ({"delivery_limit": 3}, {"delivery_limit": 3}, {"delivery_limit": 9}, "delivery_limit", 3, ["options"]),
        ({"dedup_window": "1h"}, {"dedup_window": "2d"}, {}, "dedup_window", 2 * DAY, []),
        ({"dedup_window": "2d"}, {"dedup_window": "1h"}, {}, "dedup_window", 2 * DAY, ["options"]),
        ({"dedup_window": "1h"}, {}, {"dedup_id": "{account}"}, "dedup_window", 3_600, []),
        ({}, {}, {"dedup_id": "{account}"}, "dedup_window", DAY, []),
        ({}, {}, {"cron": "0 0 1 1 *"}, "dedup_window", DAY, []),
        ({}, {"max_messages": 10}, {}, "max_messages", None, ["options"]),
        ({}, {}, {"priority": 5}, "priorities", None, ["options"]),
    ],
)
def test_a_worker_only_raises_and_the_check_fails_on_the_rest(
    create, client, prefix, present, settings, task, option, expected, found
):
    client.create_queue(f"{prefix}default", **present)
    jobs = create(queue_options=settings)
    declare(jobs, **task)
    assert problems(jobs) == found
    start(jobs)
    assert client.get_queue(f"{prefix}default").options.get(option) == expected
    assert problems(jobs) == found


@pytest.mark.parametrize("keep_result", [True, False])
def test_a_worker_raises_the_retention_of_results(create, client, prefix, keep_result):
    def deploy(*, keep_result, **settings):
        jobs = create(**settings)
        declare(jobs, keep_result=keep_result)
        found = problems(jobs)
        start(jobs)
        return found, client.get_queue(f"{prefix}raftq-results").options["retain_seconds"]

    assert deploy(keep_result=True, results_ttl="5s") == ([], 5)
    assert deploy(keep_result=keep_result, results_ttl="7d") == ([], 7 * DAY)
    assert deploy(keep_result=keep_result, results_ttl="1d") == (["options"], 7 * DAY)
    assert deploy(keep_result=keep_result) == ([], 7 * DAY)


def test_workers_that_raise_at_once_leave_the_highest_limit():
    async def scenario(client):
        for number, limits in enumerate([(10, 30, 20), (30, 10, 20), (30, 20, 10)]):
            await client.create_queue(f"q{number}", delivery_limit=5)
            applications = [Jobs(f"raftq://n1:{CLIENT_PORT}") for _ in limits]
            for jobs, limit in zip(applications, limits, strict=True):
                declare(jobs, function=nothing, queue=f"q{number}", delivery_limit=limit)
            await asyncio.gather(*(jobs.worker(burst=True).serve() for jobs in applications))
            # A late worker, which had looked before the others.
            await ControlRequests(client).raise_options(f"q{number}", {"delivery_limit": 6})
            assert (await client.get_queue(f"q{number}")).options["delivery_limit"] == 30
        for refused in {"max_messages": 5}, {"delivery_limit": "many"}:
            with pytest.raises(raftq.InvalidArgument):
                await ControlRequests(client).raise_options("q0", refused)

    async def nothing():
        pass

    with ServerCluster("n1", groups=1) as simulated:
        simulated.carry_out(scenario)


def test_a_worker_that_may_not_raise_still_runs_and_fails_the_check(tmp_path, caplog):
    password = "a-long-password"
    nodes = Processes(1, data=tmp_path, tls=True, admin_password=password)

    def url_of(user):
        return f"raftqs://{user}:{password}@{nodes.addresses['n1'].clients}"

    try:
        asyncio.run(nodes.start())
        with raftq.Client(url_of("admin"), tls_ca=nodes.tls_ca) as admin:
            admin.create_queue("default", delivery_limit=2)
            admin.create_user("worker", password=password)
            admin.grant("worker", ["send", "receive"], queues="*")
            with closing(Jobs(url_of("worker"), tls_ca=nodes.tls_ca)) as jobs:
                job = declare(jobs, delivery_limit=9).enqueue()
                [problem] = jobs.check().problems
                assert "queue update default --delivery-limit 9" in problem.remedy
                start(jobs)
                assert job.status().state == "acked"
            assert problem.text in caplog.text
            assert admin.get_queue("default").options["delivery_limit"] == 2
    finally:
        nodes.kill_all()


def enqueue(_jobs, task):
    task.enqueue()


def aenqueue(_jobs, task):
    asyncio.run(task.aenqueue())


def in_batch(jobs, task):
    with jobs.batch() as batch:
        batch.add(task)


def in_flow(jobs, task):
    with jobs.flow() as flow:
        flow.add(task)


SENDS = [enqueue, aenqueue, in_batch, in_flow]


@pytest.mark.parametrize("send", SENDS)
@pytest.mark.parametrize("is_declared", [True, False])
def test_a_key_that_its_queue_would_ignore_is_refused(jobs, client, prefix, send, is_declared):
    client.create_queue(f"{prefix}default", dedup_window="1d")
    task = declare(jobs, key="{account}") if is_declared else declare(jobs).using(key="a")
    for _ in range(2):  # The second time, the process has seen the queue.
        with pytest.raises(raftq.InvalidArgument, match=IGNORED):
            send(jobs, task)
        declare(jobs, name=f"shop.other{_}").enqueue()
    assert client.describe_queue(f"{prefix}default").depth == 2


@pytest.mark.parametrize("send", SENDS)
def test_the_testing_mode_refuses_the_same_keys(create, send):
    jobs = create(queues={"ordered": {"ordering": "key"}, "fair": {"fair": True}})
    task = declare(jobs).using(key="a")
    with jobs.testing():
        with pytest.raises(raftq.InvalidArgument, match=IGNORED):
            send(jobs, task)
        send(jobs, task.using(queue="ordered"))
        send(jobs, task.using(queue="fair"))


def test_a_worker_drains_a_queue_that_ignores_the_keys_of_its_tasks(create):
    ran = []

    def fail(account="a"):
        raise ValueError(account)

    old, new = create(), create()
    job = declare(old).enqueue()
    told = declare(new, "shop.told", lambda account="a": ran.append(account), key="{account}")
    declare(new, function=fail, key="{account}", delivery_limit=1, on_failure=told)
    assert set(problems(new)) == {"key_without_order"}
    start(new)
    assert (job.status().state, ran) == ("dead", ["a"])


def test_a_keyed_schedule_does_not_stop_the_worker_of_such_a_queue(create, caplog):
    ran = []
    job = declare(create()).enqueue()
    new = create()
    declare(new)
    declare(new, "shop.tick", lambda: ran.append(1), key="one", every="1s")
    with working(new):
        job.result(timeout=60)
        until(lambda: "schedule 'shop.tick' cannot send" in caplog.text)
    assert not ran


def test_without_a_url_nothing_is_sent(monkeypatch):
    monkeypatch.delenv("RAFTQ_URL", raising=False)
    monkeypatch.setattr("socket.socket.connect", lambda *_: pytest.fail("it has looked for a node"))
    with pytest.raises(raftq.InvalidArgument, match="RAFTQ_URL"):
        Jobs().remote("any").enqueue()
