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
from raftq.embedded.launcher.processes import Processes
from raftq.errors import AccessDenied
from raftq.jobs import JobFailed, Jobs, current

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
        jobs = Jobs(self.url_of(user), queue_prefix=self.prefix, tls_ca=self.nodes.tls_ca, **options)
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
        self.total = jobs.task(name="total", queue="totals")(lambda: sum(job.result() for job in current().previous))

    def start(self):
        with self.jobs.flow() as flow:
            flow.add(self.double, 1)
            flow.add(self.double, 2)
            flow.then(self.total)
        return flow.job


@pytest.fixture
def site(nodes, prefix, monkeypatch):
    for name in "_POLL_SECONDS", "_REFUSED_SECONDS":
        monkeypatch.setattr(f"raftq.jobs.flows.flow_consumer.{name}", 0.05)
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


def test_a_flow_that_no_worker_may_send_waits_and_names_the_missing_grant(site):
    job = site.app_of("admin").start()
    with working(site.worker("worker", sends_to=["default"], unknown_task_timeout=0).jobs):
        until(lambda: f"send on '{site.prefix}totals'" in job.status().error)
        until(lambda: job.status().delivery_count > 3)
    with working(site.worker("full", sends_to=["default", "totals"]).jobs):
        assert job.result(100) == 6
    assert site.refusals() == []


@pytest.mark.parametrize("permission", ["send", "receive"])
def test_run_now_on_a_known_job_needs_only_the_manage_grant(site, permission):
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
    retrying, scheduled = found
    assert (retrying.run_now(), scheduled.run_now()) == (True, True)
    assert not site.refusals()


def flow_that_waits(site):
    """Return the owner, and a flow whose first two jobs are sent and wait."""
    owner = site.app_of("admin")
    job = owner.start()
    owner.jobs.worker("totals", burst=True).run()
    return owner, job


def dead_flow(site, **options):
    owner = site.app_of("admin", **options)
    invert = owner.jobs.task(name="invert", reject_on=ZeroDivisionError)(lambda number: 1 / number)
    with owner.jobs.flow() as flow:
        flow.add(invert, 0)
    with working(owner.jobs), pytest.raises(JobFailed, match="division by zero"):
        flow.job.result(60)
    return flow.job


def run_as(site, user, *words):
    login = ["--url", site.url_of(user), "--tls-ca", str(site.nodes.tls_ca)]
    result = CliRunner().invoke(command_line, [*words, *login])
    return result.exit_code, result.output + str(result.exception)


def stored(site):
    """Return the application's queues, each with its counts."""
    names = [each.name for each in site.admin.list_queues() if each.name.startswith(site.prefix)]
    return {
        each.name: (each.depth, each.dead, each.partitions[0].next_offset)
        for each in map(site.admin.describe_queue, names)
    }


def grant_until_accepted(site, grants, *words):
    """Show that the command is refused without an effect while any of the grants is missing."""
    site.admin.create_user(site.prefix + "support", password=PASSWORD)
    for grant in grants:
        site.grant("support", *grant.split())
    before = stored(site)
    for grant in grants:
        permission, queue = grant.split()
        site.admin.revoke(site.prefix + "support", [permission], queues=site.prefix + queue)
        code, output = run_as(site, "support", *words)
        assert (grant, code, stored(site)) == (grant, 1, before), output
        site.grant("support", permission, queue)
    code, output = run_as(site, "support", *words)
    assert code == 0, output


ON_FLOWS = ["receive raftq-flows", "send raftq-journal", "receive raftq-journal"]


def test_the_abort_of_a_waiting_flow_needs_no_grant_on_the_log_of_aborts(site):
    _, job = flow_that_waits(site)
    grants = [*ON_FLOWS, "send raftq-flows", "send default", "receive default"]
    grant_until_accepted(site, grants, "job", "abort", job.id)
    assert job.status().reason == "cancelled"
    assert stored(site)[site.prefix + "default"][0] == 0


def test_the_abort_of_a_flow_with_a_running_job_is_refused_whole(site):
    _, job = flow_that_waits(site)
    assert site.admin.receive(site.prefix + "default", wait=30, visibility_timeout="1h")
    grants = [*ON_FLOWS, "send raftq-flows", "send default", "receive default"]
    grants += ["send raftq-aborts", "manage raftq-aborts"]
    grant_until_accepted(site, grants, "job", "abort", job.id)
    assert site.admin.describe_queue(site.prefix + "raftq-aborts").partitions[0].next_offset


@pytest.mark.parametrize("is_by_id", [True, False])
def test_the_retry_of_a_flow_is_refused_whole(site, is_by_id):
    job = dead_flow(site)
    grants = [*ON_FLOWS, "manage raftq-flows", "send default", "manage default"]
    chosen = [job.id] if is_by_id else ["--queue", site.prefix + "raftq-flows"]
    grant_until_accepted(site, grants, "job", "retry", *chosen)
    assert job.status().state == "ready"


def test_the_retry_of_a_flow_with_a_forwarded_job_is_refused_whole(site):
    job = dead_flow(site, queues={"default": {"dead_letter_queue": site.prefix + "dead"}})
    until(lambda: site.admin.describe_queue(site.prefix + "dead").depth)
    until(lambda: site.admin.message_status(site.prefix + "default", [(0, 0)])[0].reason == "forwarded")
    site.admin.create_user(site.prefix + "reader", password=PASSWORD)
    site.grant("reader", "send receive", "*")
    site.grant("reader", "manage", "raftq-flows")
    before = stored(site)
    code, output = run_as(site, "reader", "job", "retry", job.id)
    assert (code, stored(site)) == (1, before)
    assert f"manage on {site.prefix}dead" in output


@pytest.mark.parametrize("action", ["cancel", "abort"])
def test_several_jobs_are_stopped_together_or_not_at_all(site, action):
    owner = site.app_of("admin")
    jobs = [owner.double.enqueue(1), owner.total.enqueue()]
    grants = ["send default", "receive default", "send totals", "receive totals"]
    grant_until_accepted(site, grants, "job", action, *(job.id for job in jobs))
    assert [job.status().reason for job in jobs] == ["cancelled"] * 2


def test_a_refused_sender_leaves_no_token_and_no_queue(site):
    sender = site.app_of("sender")
    site.grant("sender", "manage receive", "*")
    site.grant("sender", "send", "raftq-results")
    with pytest.raises(AccessDenied, match="send on"):
        sender.start()
    assert not {site.prefix + name for name in ("default", *FOR_FLOWS)} & stored(site).keys()
    with pytest.raises(AccessDenied, match="send on"):
        sender.jobs.task(name="once", unique="once")(lambda: None).enqueue()
    assert site.prefix + "raftq-results" not in stored(site)


@pytest.mark.parametrize("grant", [None, "send default", "receive default", "receive raftq-results"])
def test_a_members_error_is_read_with_the_readers_grants(site, grant):
    job = dead_flow(site)
    [status] = site.admin.message_status(site.prefix + "raftq-flows", [(0, 0)])
    assert re.fullmatch(r"step 1 has failed: invert \(\S+\): rejected", status.error)
    site.admin.create_user(site.prefix + "reader", password=PASSWORD)
    site.grant("reader", "receive", "raftq-flows", "raftq-journal")
    if grant is not None:
        site.grant("reader", *grant.split())
    _, output = run_as(site, "reader", "job", "show", job.id)
    assert output.count("division by zero") == (2 if grant and grant.startswith("receive") else 0), output
    assert site.refusals() == []


def test_a_sender_whose_grant_is_revoked_adds_no_more_tokens(site):
    sender = site.app_of("sender")
    site.grant("sender", "manage send receive", "default", "raftq-results")
    once = sender.jobs.task(name="once", unique="{number}")(lambda number: None)
    once.enqueue(0)
    site.admin.revoke(site.prefix + "sender", ["send"], queues=site.prefix + "default")
    with pytest.raises(AccessDenied):
        once.enqueue(1)
    before = stored(site)
    with pytest.raises(AccessDenied):
        once.enqueue(2)
    assert stored(site) == before


def test_a_sender_that_may_not_read_its_queue_keeps_the_order_of_a_key(site):
    book = site.app_of("admin").jobs.task(name="book", queue="ledger", key="{account}")(lambda account: None)
    sender = site.app_of("sender")
    site.grant("sender", "manage send", "ledger")
    site.grant("sender", "manage send receive", "raftq-results")
    total = sender.jobs.task(name="sum", queue="ledger", key="{account}", unique="{account}")(lambda account: None)
    ids = [task.enqueue(7).id for task in (total, book, total)]
    offsets = [int(each.split(":")[2]) for each in ids]
    assert offsets[0] < offsets[1] < offsets[2]
    assert site.refusals() == []
