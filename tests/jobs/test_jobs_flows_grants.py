"""Flows on a secured cluster: what senders and workers do with few grants."""

import asyncio
import itertools
import re
import shlex
from contextlib import ExitStack, closing

import jobs_world as world
import pytest
from jobs_world import working
from support.waiting import until
from typer.testing import CliRunner

import raftq
from raftq.cli.main import app as command_line
from raftq.errors import AccessDenied
from raftq.jobs import JobFailed, Jobs, current
from raftq.launcher.processes import Processes

prefix = world.prefix

pytestmark = pytest.mark.cluster

PASSWORD = "a-long-password"
FOR_FLOWS = "raftq-flows", "raftq-journal", "raftq-results"


@pytest.fixture(scope="module")
def nodes(tmp_path_factory):
    nodes = Processes(1, data=tmp_path_factory.mktemp("nodes"), tls=True, admin_password=PASSWORD)
    try:
        asyncio.run(nodes.start())
        yield nodes
    finally:
        nodes.kill_all()


class Site:
    """One application. Each user runs it with a `Jobs` of its own."""

    def __init__(self, nodes, prefix, stack):
        self.nodes = nodes
        self.prefix = prefix
        self.stack = stack
        self.admin = stack.enter_context(raftq.Client(self.url_of("admin"), tls_ca=nodes.tls_ca))
        self.marks = itertools.count()
        self.earlier_refusals = 0
        self.earlier_refusals = len(self.refusals())

    def url_of(self, user):
        name = user if user == "admin" else self.prefix + user
        return f"raftqs://{name}:{PASSWORD}@{self.nodes.addresses['n1'].clients}"

    def app_of(self, user, **options):
        if user != "admin":
            self.admin.create_user(self.prefix + user, password=PASSWORD)
        jobs = Jobs(
            self.url_of(user), queue_prefix=self.prefix, tls_ca=self.nodes.tls_ca, **options
        )
        return App(self.stack.enter_context(closing(jobs)))

    def grant(self, user, permissions, *queues):
        for queue in queues:
            self.admin.grant(self.prefix + user, permissions.split(), queues=self.prefix + queue)

    def worker(self, user, *, sends_to, takes_flows=True, **options):
        app = self.app_of(user, **options)
        self.grant(user, "receive", "default", "totals")
        self.grant(user, "send", *sends_to)
        if takes_flows:
            self.grant(user, "send receive", *FOR_FLOWS)
        return app

    def run_advice(self, error):
        [command] = re.findall("`raftq (queue create .*?)`", str(error))
        login = ["--url", self.url_of("admin"), "--tls-ca", str(self.nodes.tls_ca)]
        result = CliRunner().invoke(command_line, [*shlex.split(command), *login])
        assert result.exit_code == 0, result.output

    def refusals(self):
        """Return those in the audit trail since the test began."""
        mark = f"{self.prefix}mark-{next(self.marks)}"
        self.admin.create_queue(mark)
        trail = until(self._trail, holds=lambda lines: any(mark in line for line in lines))
        return [line for line in trail if "denied" in line][self.earlier_refusals :]

    def _trail(self):
        return [message.body.decode() for message in self.admin.reader("__audit", follow=False)]


class App:
    def __init__(self, jobs):
        self.jobs = jobs
        self.double = jobs.task(name="double")(lambda number: number * 2)
        self.total = jobs.task(name="total", queue="totals")(
            lambda: sum(job.result() for job in current().previous)
        )

    def start(self):
        with self.jobs.flow() as flow:
            flow.add(self.double, 1)
            flow.add(self.double, 2)
            flow.then(self.total)
        return flow.job


@pytest.fixture
def site(nodes, prefix, monkeypatch):
    for name in "_POLL_SECONDS", "_REFUSED_SECONDS":
        monkeypatch.setattr(f"raftq.jobs.flows.consumer.{name}", 0.05)
    monkeypatch.setattr("raftq.jobs.core.log_access._GRANT_SECONDS", 0.05)
    with ExitStack() as stack:
        yield Site(nodes, prefix, stack)


def test_the_least_grants_suffice_with_the_commands_in_the_errors(site, caplog):
    owner = site.app_of("admin")
    owner.jobs.task(name="kept", keep_result=True)(lambda: None).enqueue()
    owner.total.enqueue()
    owner.jobs.worker(burst=True).run()
    sender = site.app_of("sender")
    site.grant("sender", "send", "raftq-flows")
    with pytest.raises(AccessDenied) as refused:
        sender.start()
    site.run_advice(refused.value)
    job = sender.start()
    assert job.status().state == "ready"

    with working(site.worker("worker", sends_to=["default", "totals"]).jobs):
        until(lambda: "queue create" in caplog.text)
        site.run_advice(next(text for text in caplog.messages if "queue create" in text))
        until(lambda: job.status().state == "acked")
        assert owner.jobs.get(job.id).result(0) == 6

        site.earlier_refusals += len(site.refusals())
        for job in [sender.start() for _ in range(5)]:
            assert owner.jobs.get(job.id).result(60) == 6
        assert site.refusals() == []


def test_a_worker_without_the_grants_runs_its_jobs_and_takes_flows_once_it_has_them(site):
    owner = site.app_of("admin")
    job = owner.start()
    worker = site.worker("worker", sends_to=["default", "totals"], takes_flows=False)
    plain = owner.double.enqueue(1)
    worker.jobs.worker(burst=True).run()
    assert plain.status().state == "acked"
    with working(worker.jobs):
        for queue in FOR_FLOWS:
            for permission in "receive", "send":
                owner.double.enqueue(1).result(60)
                assert job.status().delivery_count == 0
                site.grant("worker", permission, queue)
        assert job.result(60) == 6
    assert site.refusals() == []


def test_a_worker_that_cannot_send_a_step_leaves_the_flow_to_one_that_can(site, caplog):
    job = site.app_of("admin").start()
    with working(site.worker("limited", sends_to=["default"]).jobs):
        until(lambda: f"lacks the permission send on '{site.prefix}totals'" in caplog.text)
        with working(site.worker("full", sends_to=["default", "totals"]).jobs):
            assert job.result(100) == 6
    assert site.refusals() == []


def test_a_worker_that_cannot_look_at_a_sent_step_leaves_the_flow_too(site, caplog):
    owner = site.app_of("admin")
    job = owner.start()
    owner.jobs.worker("totals", burst=True).run()
    limited = site.app_of("limited")
    site.grant("limited", "send receive", "totals", *FOR_FLOWS)
    with working(limited.jobs, "totals"):
        until(lambda: "waits for another worker" in caplog.text)
    with working(owner.jobs):
        assert job.result(100) == 6
    assert site.refusals() == []


def test_a_flow_that_no_worker_may_send_dies_with_the_missing_grant(site):
    job = site.app_of("admin").start()
    with (
        working(site.worker("worker", sends_to=["default"], unknown_task_timeout="200ms").jobs),
        pytest.raises(JobFailed, match=r"step 2 cannot be sent.*send on .*totals"),
    ):
        job.result(60)
    assert site.refusals() == []


@pytest.mark.parametrize("permission", ["send", "receive"])
def test_whoever_has_a_job_needs_only_manage_to_run_it_now(site, permission):
    def declare(app):
        options = {"on_failure": app.double, "expires": "20m", "backoff": "1h"}
        return app.jobs.task(name="invert", **options)(lambda number: 1 / number)

    owner, operator = site.app_of("admin"), site.app_of("operator")
    site.grant("operator", f"manage {permission}", "default")
    tasks = {"receive": declare(owner), "send": declare(operator)}
    owner.jobs.worker(burst=True).run()
    found = [tasks[permission].enqueue(0), tasks[permission].using(delay="1h").enqueue(1)]
    owner.jobs.worker(burst=True).run()
    if permission == "receive":
        found = [operator.jobs.get(job.id) for job in found]
    given_up, scheduled = found
    assert (given_up.run_now(), scheduled.run_now()) == (False, True)
    assert not site.refusals()
