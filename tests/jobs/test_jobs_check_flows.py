"""`Jobs.check` for an application with flows: the calls in its plans, its journal and its grants."""

import asyncio
from contextlib import closing

import jobs_world as world
import pytest
from jobs_world import working
from support.waiting import until

import raftq
from raftq.embedded.launcher.processes import Processes
from raftq.jobs import JobFailed, Jobs

cluster, client, prefix = world.cluster, world.client, world.prefix
create, jobs = world.create, world.jobs

pytestmark = pytest.mark.cluster

PASSWORD = "a-long-password"


@pytest.fixture(autouse=True)
def quick_discovery(monkeypatch):
    monkeypatch.setattr("raftq.jobs.flows.flow_consumer._POLL_SECONDS", 0.05)


def declare(jobs, name, function=lambda: None, **options):
    return jobs.task(name=f"shop.{name}", **options)(function)


def problems(jobs):
    return [(each.name, each.text) for each in jobs.check().problems]


def test_the_calls_that_a_waiting_flow_has_yet_to_make_are_checked(create, client, prefix):
    old = create()
    with old.flow() as flow:
        flow.add(declare(old, "done"))
        flow.then(declare(old, "wait").using(delay="7d"))
        flow.then(declare(old, "removed"))
        flow.add(declare(old, "changed", lambda account: None), "acme")
        flow.add(declare(old, "moved", queue="slow"))
        flow.on_failure(declare(old, "report"))
    with working(old):
        until(lambda: client.describe_queue(f"{prefix}default").delayed == 1)
    assert old.check().findings == []

    new = create()
    for name in "wait", "changed", "moved":
        declare(new, name)
    found = problems(new)
    assert [(name, text.partition(" of ")[2].partition(",")[0]) for name, text in found] == [
        ("unknown_task", "shop.removed"),
        ("arguments", "shop.changed"),
        ("undeclared_queue", "shop.moved"),
        ("unknown_task", "shop.report"),
    ]
    assert all(flow.job.id in text for _, text in found)
    assert flow.job.abort()
    assert problems(new) == []


def test_a_dead_flow_needs_the_task_of_its_failed_member(create):
    old = create()
    with old.flow() as flow:
        flow.add(declare(old, "broken", lambda: int("x"), reject_on=ValueError))
    with working(old), pytest.raises(JobFailed):
        flow.job.result(60)
    new = create()
    declare(new, "other")
    report = new.check()
    assert [each.name for each in report.problems] == ["unknown_task"]
    assert (report.jobs_read, report.jobs_total) == (1, 1)


def test_a_flow_that_cannot_be_decrypted_is_a_problem(create, prefix):
    old = create(encryption_keys={"*": b"k" * 32})
    with old.flow() as flow:
        flow.add(declare(old, "removed"))
    new = create()
    declare(new, "other")
    assert [(each.name, each.queue) for each in new.check().problems] == [("jobs", f"{prefix}raftq-flows")]


def test_a_journal_with_retention_is_a_problem(jobs, client, prefix):
    with jobs.flow() as flow:
        flow.add(declare(jobs, "mail"))
    client.update_queue(f"{prefix}raftq-journal", retain_seconds=3_600)
    [(name, text)] = problems(jobs)
    assert name == "unfit_queue"
    assert "would make flows repeat their steps" in text


@pytest.fixture
def secured(tmp_path):
    """Yield a function that returns the arguments with which a user connects."""
    nodes = Processes(1, data=tmp_path, tls=True, admin_password=PASSWORD)

    def login(user):
        url = f"raftqs://{user}:{PASSWORD}@{nodes.addresses['n1'].clients}"
        return url, {"tls_ca": nodes.tls_ca}

    try:
        asyncio.run(nodes.start())
        yield login
    finally:
        nodes.kill_all()


def test_the_grants_for_flows_are_named_until_a_worker_has_them(secured):
    url, tls = secured("admin")
    with raftq.Client(url, **tls) as admin, closing(Jobs(url, **tls)) as jobs:
        with jobs.flow() as flow:
            flow.add(declare(jobs, "mail"))
        admin.create_user("worker", password=PASSWORD)

        def lacking_after(permissions, queues):
            admin.grant("worker", permissions, queues=queues)
            findings = jobs.check(url=secured("worker")[0]).findings
            found = [each for each in findings if each.name == "grant" and "flows" in each.text]
            return {(each.kind, each.queue) for each in found}

        def unread():
            return [each.queue for each in jobs.check(url=secured("worker")[0]).problems if each.name == "jobs"]

        assert lacking_after(["receive"], "default") == {("note", "raftq-flows")}
        assert unread() == ["raftq-flows"]
        admin.grant("worker", ["send"], queues="raftq-flows")
        assert unread() == ["raftq-flows"]
        assert lacking_after(["send", "receive"], "raftq-flows") == {
            *(("problem", name) for name in ("raftq-journal", "raftq-results", "default")),
            ("note", "raftq-journal"),
        }
        assert lacking_after(["send", "receive"], "*") == {("note", "raftq-journal")}
        assert lacking_after(["manage"], "raftq-journal") == set()
        assert unread() == []
