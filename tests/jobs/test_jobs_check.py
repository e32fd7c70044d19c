"""`Jobs.check` and `raftq worker --check` compare a new version with the cluster."""

import asyncio
import json
import random
import re
import shlex
import sys
from contextlib import closing, suppress
from dataclasses import make_dataclass
from functools import wraps
from types import SimpleNamespace

import jobs_world as world
import pytest
from typer.testing import CliRunner

import raftq
from raftq.cli.main import app as command_line
from raftq.embedded.launcher.processes import Processes
from raftq.errors import InvalidCall
from raftq.jobs import Jobs

cluster, client, prefix = world.cluster, world.client, world.prefix
create, jobs = world.create, world.jobs


def declare(jobs, name="shop.mail", function=lambda account="": None, **options):
    return jobs.task(name=name, **options)(function)


def names(report, kind="problem"):
    return [each.name for each in report.findings if each.kind == kind]


def passing_on(function):
    @wraps(function)
    def wrapper(*args, **kwargs):
        return function(*args, **kwargs)

    return wrapper


def with_session(function):
    @wraps(function)
    def wrapper(*args, **kwargs):
        return function("session", *args, **kwargs)

    return wrapper


def without_tenant(function):
    @wraps(function)
    def wrapper(*args, **kwargs):
        kwargs.pop("tenant")
        return function(*args, **kwargs)

    return wrapper


def test_a_check_creates_nothing_and_calls_no_hook(create, client, prefix):
    called = []
    jobs = create(
        on_start=lambda: called.append("start"), queue_options={"dead_letter_queue": f"{prefix}dead", "backoff": "3s"}
    )
    told = declare(jobs, "shop.told", queue="failures")
    declare(jobs, key="{account}", keep_result=True, every="1h", on_failure=told)
    before = client.list_queues()
    assert [each.name for each in jobs.check().findings] == ["new_queue"] * 2
    assert (client.list_queues(), called) == (before, [])


def test_it_reads_the_jobs_of_every_unfinished_state_and_delivers_none(create, client, prefix):
    old = declare(create())
    queue = f"{prefix}default"
    sent = [old.enqueue() for _ in range(5)] + [old.using(delay="1h").enqueue()]
    with client.consumer(queue, prefetch=1) as consumer:
        next(consumer).ack()
        next(consumer).nack(reject=True)
        next(consumer).nack(delay=3_600)
        next(consumer)
        before = [job.status().delivery_count for job in sent]
        report = create().check()
        assert [job.status().delivery_count for job in sent] == before
    assert (report.jobs_read, report.jobs_total) == (4, 4)
    [problem] = report.problems
    assert f"4 jobs of shop.mail, such as {sent[2].id}" in problem.text


@pytest.mark.parametrize("is_labeled", [True, False])
def test_a_worker_warns_of_a_key_as_the_check_does(create, client, prefix, caplog, is_labeled):
    if not is_labeled:
        client.create_queue(f"{prefix}default", priorities=10)
    declare(create()).enqueue()
    jobs = create()
    declare(jobs, key="{account}")
    [problem] = jobs.check().problems
    assert problem.name == "key_without_order"
    jobs.worker(burst=True).run()
    assert problem.text in caplog.text


@pytest.mark.parametrize(
    ("function", "problems"),
    [
        (lambda target, source: None, ["arguments"]),
        (lambda source, memo="", target="": None, ["arguments"]),
        (lambda payer, payee, memo="": None, ["arguments"]),
        (lambda source, target, memo="": None, []),
        (passing_on(lambda source, target, memo="": None), []),
        (passing_on(lambda memo, source, target="": None), ["arguments"]),
    ],
)
def test_an_argument_that_would_reach_another_parameter_is_a_problem(create, function, problems):
    declare(create(), function=lambda source, target: None).enqueue("ada", "bob")
    jobs = create()
    declare(jobs, function=function)
    assert names(jobs.check()) == problems


def test_the_check_names_just_the_tasks_whose_jobs_a_worker_fails(create):
    draw = random.Random(1)
    jobs = create(unknown_task_timeout=0, queue_options={"delivery_limit": 1, "partitions": 3})
    functions = [lambda: 0, lambda a: 0, lambda a, b=0: 0, lambda a, *, c: 0, lambda *a, b=0: 0]
    sender, sent = create(queue_options={"delivery_limit": 1, "partitions": 3}), {}
    for number in range(200):
        name = f"task{number}"
        decorate = draw.choice([lambda function: function, passing_on])
        declare(jobs, name, decorate(draw.choice(functions)))
        old = declare(sender, name, draw.choice(functions))
        with suppress(InvalidCall):
            sent[name] = old.enqueue(
                *range(draw.randrange(1, 3)), **dict.fromkeys(draw.sample("abc", draw.randrange(2)))
            )
    named = {re.search(r"task\d+", each.text)[0] for each in jobs.check().problems}
    jobs.worker(burst=True).run()
    assert named == {name for name, job in sent.items() if job.status().state == "dead"}
    assert 0 < len(named) < len(sent)


@pytest.mark.parametrize("decorate", [lambda function: function, passing_on])
@pytest.mark.parametrize("args", [(), ("ada",)])
def test_a_keyword_that_a_decorated_function_has_lost_is_a_problem(create, decorate, args):
    declare(create(), function=decorate(lambda user="", to="", *, notify: None)).enqueue(*args, notify=True)
    jobs = create()
    declare(jobs, function=passing_on(lambda user="", to="", *, purge=False: None))
    assert names(jobs.check()) == ["arguments"]


def test_a_decorator_that_takes_a_keyword_for_itself_fails_no_deploy(jobs):
    declare(jobs, function=without_tenant(lambda: None)).enqueue(tenant="acme")
    report = jobs.check()
    assert (names(report), names(report, "unchecked")) == ([], ["arguments"])


def test_a_changed_class_is_found_in_an_encrypted_queue(create, prefix):
    def version(field, key=b"k" * 32):
        order_class = make_dataclass("Order", [(field, int)])
        jobs = create(encryption_keys={f"{prefix}default": key} if key else {})

        @jobs.task(name="bill", keep_result=True)
        def bill(order: order_class): ...

        return SimpleNamespace(check=jobs.check, send=lambda: bill.enqueue(order_class(1)))

    version("cents").send()
    assert version("cents").check().findings == []
    assert names(version("total").check()) == ["arguments"]
    for key in None, b"x" * 32:
        report = version("total", key).check()
        assert (names(report), report.jobs_read, report.jobs_total) == (["jobs"], 0, 1)


def test_the_encrypted_jobs_of_another_service_fail_no_check(create, prefix):
    billing = create(encryption_keys={f"{prefix}refunds": b"k" * 32})
    declare(billing, "billing.refund", queue="refunds").enqueue()
    shop = create()
    declare(shop)
    report = shop.check()
    assert (names(report), names(report, "unchecked")) == ([], ["jobs"])


def test_another_service_may_share_a_queue_or_the_prefix(create):
    billing = create()
    declare(billing, "billing.charge").enqueue()
    declare(billing, "billing.refund", queue="refunds").enqueue()
    shop = create()
    declare(shop)
    [problem] = shop.check().problems
    assert "jobs.remote" in problem.remedy
    shop.remote("billing.charge")
    assert not shop.check().problems
    shop.remote("billing.refund", queue="refunds", key="{order}")
    assert names(shop.check()) == ["key_without_order"]


def test_a_task_that_was_removed_with_its_queue_is_gone_and_a_moved_one_is_not(create):
    declare(create(), "shop.export", queue="exports").enqueue()
    jobs = create()
    declare(jobs)
    assert names(jobs.check()) == ["unknown_task"]
    assert not jobs.check("default").problems
    declare(jobs, "shop.export")
    assert not jobs.check().problems
    assert "queue_without_worker" in names(jobs.check(), "note")


@pytest.mark.parametrize(
    ("removed", "kind"), [("export", "problem"), (f"{__name__}.export", "problem"), ("other.export", "unchecked")]
)
def test_the_last_task_of_a_queue_is_never_removed_unnoticed(create, removed, kind):
    declare(create(), removed, queue="exports").enqueue()
    jobs = create()
    declare(jobs)
    assert names(jobs.check(), kind) == ["unknown_task"]


def test_a_removed_task_is_found_without_a_prefix_and_in_an_operators_queue(raftq_cluster, raftq_client):
    raftq_client.create_queue("exports", dedup_window="1d")
    raftq_client.send("exports", b'{"task": "shop.export"}')
    with closing(Jobs(raftq_cluster.url)) as jobs:
        declare(jobs)
        declare(jobs, "remind")
        with closing(Jobs(raftq_cluster.url)) as old:
            declare(old, "report", queue="reports").enqueue()
        assert [each.queue for each in jobs.check().problems] == ["reports", "exports"]


def test_topics_logs_and_secrets_of_others_fail_no_check(jobs, cluster, prefix):
    declare(jobs).enqueue()
    with cluster.client(encryption_keys={f"{prefix}secret": b"k" * 32}) as other:
        other.create_queue(f"{prefix}secret", dedup_window="1d", encrypted=True)
        other.create_queue(f"{prefix}log", dedup_window="1d", retain_seconds=600)
        other.create_queue(f"{prefix}topic", dedup_window="1d")
        other.subscribe(f"{prefix}topic", "billing")
        other.unsubscribe(f"{prefix}topic", "default")
        for name in "secret", "log", "topic":
            other.send(prefix + name, b"news")
    assert jobs.check().findings == []


def test_a_key_that_is_missing_among_others_stops_the_check_and_the_worker(create, prefix):
    declare(create(encryption_keys={f"{prefix}default": b"k" * 32})).enqueue()
    same_key = create(encryption_keys={f"{prefix}other": b"k" * 32})
    declare(same_key)
    assert not same_key.check().problems
    jobs = create(encryption_keys={f"{prefix}other": b"x" * 32})
    declare(jobs)
    assert names(jobs.check()) == ["encryption", "jobs"]
    with pytest.raises(raftq.AccessDenied):
        jobs.worker().run()


def test_what_keeps_a_worker_from_starting_is_a_problem_and_so_is_another_option(create, client, prefix):
    client.create_queue(f"{prefix}default", priorities=10, max_messages=5)
    client.create_queue(f"{prefix}raftq-results")
    jobs = create(queue_options={"backoff": 7})
    told = declare(jobs, "shop.told")
    assert [(each.kind, each.name) for each in jobs.check().findings] == [("problem", "options")]
    declare(jobs, every="1h", keep_result=True, on_failure=told)
    assert names(jobs.check()) == ["options", "unfit_queue", "unfit_queue"]  # The worker adds the dedup window.


def test_a_deep_backlog_is_read_to_its_end_and_the_report_stays_short(jobs, client, prefix):
    declare(jobs).enqueue()
    unknown = [b'{"task":"gone%d"}' % number for number in range(999)]
    client.send_many(f"{prefix}default", [b'{"task":"shop.mail"}'] * 30_000 + unknown + [b"?"])
    steps = []
    report = jobs.check(progress=lambda *step: steps.append(step))
    assert steps[-1] == (report.jobs_read, report.jobs_total) == (31_001, 31_001)
    assert "799 jobs of other tasks" in report.problems[-1].text
    assert names(report, "note") == ["not_a_job"]


def test_the_command_fails_until_its_remedy_is_pasted(create, client, prefix, monkeypatch):
    def check(*flags):
        return CliRunner().invoke(command_line, ["worker", "--app=checked:jobs", "--check", *flags])

    declare(create()).enqueue()
    monkeypatch.setattr(sys, "path", list(sys.path))
    monkeypatch.setitem(sys.modules, "checked", SimpleNamespace(jobs=create()))
    failed = check("--json")
    assert failed.exit_code == 1
    [problem] = json.loads(failed.stdout)["problems"]
    [command] = re.findall("`raftq (.*?)`", problem["remedy"])
    assert "--url" in command
    assert CliRunner().invoke(command_line, shlex.split(command)).exit_code == 0
    passed = check()
    assert passed.exit_code == 0
    assert passed.stdout.endswith("Read 0 of 0 jobs. No problem found.\n")
    client.send(f"{prefix}default", json.dumps({"task": "\x1b[2J$(x)"}).encode())
    text = check().stdout
    assert "\\x1b[2J" in text
    assert "job cancel" not in text
    assert check("--reload").exit_code == 2


@pytest.mark.cluster
def test_the_grants_that_it_asks_for_are_those_that_a_worker_needs(tmp_path):
    password = "a-long-password"
    nodes = Processes(1, data=tmp_path, tls=True, admin_password=password)

    def url_of(user):
        return f"raftqs://{user}:{password}@{nodes.addresses['n1'].clients}"

    def grant_remedies(findings):
        remedies = " ".join(each.remedy for each in findings)
        grants = set(re.findall(r"grant worker (\w+) --queues ([\w-]+)", remedies))
        for permission, queue in grants:
            admin.grant("worker", [permission], queues=queue)
        return grants

    try:
        asyncio.run(nodes.start())
        with (
            raftq.Client(url_of("admin"), tls_ca=nodes.tls_ca) as admin,
            closing(Jobs(url_of("admin"), tls_ca=nodes.tls_ca)) as jobs,
        ):
            declare(jobs, on_failure=jobs.remote("told", queue="failures"))
            job = jobs.remote("shop.mail", keep_result=True).enqueue()
            admin.create_user("worker", password=password)
            login = {"url": url_of("worker")}
            assert "lacks the permission receive" in jobs.check(**login).problems[0].text
            admin.grant("worker", ["receive"], queues="default~default")
            report = jobs.check(**login)
            assert (report.jobs_read, report.jobs_total) == (0, 1)
            assert "jobs" in names(report)
            assert grant_remedies(report.problems) == {("send", "failures")}
            admin.grant("worker", ["receive"], queues="default")
            granted = grant_remedies(jobs.check(**login).problems)
            assert granted == {("manage", "failures"), ("send", "raftq-results")}
            [problem] = jobs.check(**login).problems
            assert "receive on 'raftq-flows'" in problem.remedy
            admin.grant("worker", ["receive"], queues="raftq-flows")
            report = jobs.check(**login)
            assert (report.problems, report.jobs_read) == ([], 1)
            jobs.worker(burst=True, **login).run()
            assert job.status().state == "acked"
            assert any("send receive --queues raftq-aborts" in each.remedy for each in report.findings)
    finally:
        nodes.kill_all()
