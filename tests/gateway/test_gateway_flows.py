"""Flows on the command line and in the dashboard."""

import asyncio
import json
import os
import re
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from urllib.parse import unquote, urlencode
from uuid import uuid4

import pytest
from dashboard_support import LOGIN, MARKUP, Visitor
from gateway_support import Site
from support.waiting import until
from typer.testing import CliRunner

import raftq
from raftq.cli.main import app
from raftq.jobs import JobFailed, Jobs
from raftq.jobs.calls.flows.overview import FlowOverview, StepOverview
from raftq.jobs.calls.job_diagnosis import read_situation
from raftq.jobs.calls.message_names import find_job

pytestmark = pytest.mark.cluster

NO_WORKER = "no worker takes flows"


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with closing(Site(tmp_path_factory.mktemp("data"), admin_password=LOGIN["password"])) as site:
        site.visitor = Visitor(site.gateway(client_options=LOGIN)).log_in(**LOGIN)
        with raftq.Client(site.url, **LOGIN) as site.admin:
            yield site


class Album:
    """An application with a prefix. A photo in `broken` fails, and one in `slow` waits for `gate`."""

    def __init__(self, site, directory, stack):
        self.site, self.directory, self.stack = site, directory, stack
        self.prefix = f"{uuid4().hex[:6]}."
        self.flows = f"{self.prefix}raftq-flows"
        self.token = self.user(["send", "receive", "manage"], "*")
        self.broken, self.slow, self.runs = set(), set(), []
        self.gate = threading.Event()
        self.jobs = self.application(self.token)

    def user(self, permissions, *queues):
        """Return the token of a user who may also receive the jobs."""
        name = uuid4().hex
        self.site.admin.create_user(name)
        self.site.admin.grant(name, ["receive"], queues=f"{self.prefix}default")
        for queue in queues:
            self.site.admin.grant(name, permissions, queues=self.prefix + queue)
        return self.site.admin.create_token(name).secret

    def application(self, token, **options):
        jobs = Jobs(self.site.url, queue_prefix=self.prefix, token=token, **options)
        jobs.resize = jobs.task(name="resize", reject_on=ValueError)(self._resize)
        jobs.publish = jobs.task(name="publish")(self._publish)
        return self.stack.enter_context(closing(jobs))

    def _resize(self, photo: int) -> None:
        self.runs.append(photo)
        if photo in self.slow:
            self.gate.wait()
        if photo in self.broken:
            raise ValueError(f"{MARKUP}\x1b[2J")

    def _publish(self) -> str:
        return "published"

    def start(self, **options):
        with self.jobs.flow() as flow:
            for photo in range(3):
                flow.add(self.jobs.resize.using(**options), photo)
            flow.then(self.jobs.publish)
        return flow.job

    @contextmanager
    def working(self, jobs=None):
        worker = (jobs or self.jobs).worker()
        with ThreadPoolExecutor() as threads:
            running = threads.submit(worker.run)
            try:
                yield
            finally:
                self.gate.set()
                worker.stop()
                running.result()

    def run(self, *words, token=None, group="job", status=0):
        (self.directory / "token").write_text(token or self.token)
        login = ["--url", self.site.url, "--token-file", str(self.directory / "token")]
        result = CliRunner().invoke(app, [group, *words, *login], catch_exceptions=False)
        assert result.exit_code == status, result.output
        return result

    def shown(self, job_id, **options):
        return json.loads(self.run("show", job_id, "--json", **options).stdout)

    def states(self, job):
        return [step["state"] for step in self.shown(job.id)["flow"]["steps"]]

    def page(self, job_id):
        return self.site.visitor.read(f"/ui/jobs/job?id={job_id}")


@pytest.fixture
def album(site, tmp_path, monkeypatch):
    monkeypatch.setattr("raftq.jobs.flows.flow_consumer._POLL_SECONDS", 0.05)
    monkeypatch.setattr("raftq.jobs.core.abort_watch._POLL_SECONDS", 0.05)
    with ExitStack() as stack:
        yield Album(site, tmp_path, stack)


def wait_for_death(job):
    with pytest.raises(JobFailed):
        job.result(60)


@pytest.mark.parametrize("way", ["id", "queue", "button"])
def test_a_dead_flow_names_its_member_and_a_retry_goes_on(album, way):
    album.broken.add(1)
    job = album.start()
    with album.working():
        wait_for_death(job)
        shown = album.shown(job.id)
        [member] = shown["flow"]["failed"]
        assert (shown["progress"]["done"], shown["progress"]["of"]) == (2, 4)
        assert album.states(job) == ["failed", "pending"]
        text = album.run("show", job.id).stdout
        assert re.search(r"1 +failed +resize +3 +2 +1", text)
        assert f"raftq job show {member['id']}" in text
        assert "\x1b" not in text
        assert MARKUP in album.page(job.id).partition("Failed job")[2]
        markup = album.site.visitor.get(f"/ui/jobs/job?id={job.id}").text
        assert MARKUP not in markup
        assert f"id={member['id']}" in unquote(markup)
        assert album.shown(member["id"])["member_of"] == {"id": job.id, "step": 1}
        assert f"flow: {job.id}, step 1" in album.run("show", member["id"]).stdout
        assert f"Flow {job.id}" in album.page(member["id"])
        assert "raftq.flow(4 calls in 2 steps, ending with publish)" in album.run("list").stdout

        album.broken.clear()
        if way == "button":
            album.site.visitor.post("/ui/jobs/job/retry", id=job.id)
        else:
            album.run("retry", *([job.id] if way == "id" else ["--queue", album.flows]))
        assert job.result(60) == "published"
    assert sorted(album.runs) == [0, 1, 1, 2]
    assert album.states(job) == ["succeeded", "succeeded"]
    assert 'result: "published"' in album.run("show", job.id).stdout
    assert "published" in album.page(job.id).partition("Result")[2]


def test_a_flow_says_that_no_worker_takes_it(album):
    job = album.start()
    plain = album.application(album.user(["send", "receive"], "default"))
    with album.working(plain):
        assert NO_WORKER in album.run("show", job.id).stdout
        assert NO_WORKER in album.run("list").stderr
        assert NO_WORKER in album.page(job.id)
        assert NO_WORKER in album.site.visitor.read(f"/ui/jobs?queue={album.flows}")

        def timeout_says_so():
            with pytest.raises(raftq.Timeout) as timeout:
                job.result(0)
            return NO_WORKER in str(timeout.value)

        until(timeout_says_so)
    with album.working():
        job.result(60)
        until(lambda: NO_WORKER not in album.run("list", album.flows).stderr)
        assert NO_WORKER not in album.site.visitor.read(f"/ui/jobs?queue={album.flows}")


def test_only_a_flow_that_has_not_begun_is_cancelled(album):
    begun = album.start(delay="1h")
    with album.working():
        until(lambda: album.states(begun) == ["running", "pending"])
        assert "its state is running" in album.run("run", begun.id).stdout
    new = album.start()
    assert "abort it instead" in album.run("cancel", begun.id).stdout
    refusal = album.site.visitor.post("/ui/jobs/job/cancel", id=begun.id)
    assert "abort it instead" in refusal.text
    by_position = ["cancel", album.flows, "0/0", "--ready"]
    assert "raftq job abort" in album.run(*by_position, group="queue", status=1).stderr
    refusal = album.site.visitor.post(f"/ui/queues/{album.flows}/cancel", partition=0, offset=0)
    assert "holds flows" in refusal.text
    blind = album.user(["send", "receive"], "raftq-flows")
    assert "may have begun" in album.run("cancel", begun.id, token=blind).stdout
    words = ["cancel", "--queue", album.flows, "--task", "raftq.flow", "--json"]
    counts = json.loads(album.run(*words).stdout)
    assert (counts["cancelled"], counts["kept"]) == (1, 1)
    assert album.states(new) == ["unknown", "unknown"]

    assert "it is cancelled" in album.run("abort", begun.id).stdout
    assert album.site.admin.describe_queue(f"{album.prefix}default").depth == 0
    assert album.states(begun) == ["aborted", "pending"]
    assert album.shown(begun.id)["flow"]["failed"] == []


def test_a_pending_abort_is_shown(album):
    album.slow.add(0)
    job = album.start()
    with album.working():
        until(lambda: 0 in album.runs)
        assert job.abort(timeout=0) is False
        assert album.shown(job.id)["abort_requested"]
        assert "A flow ends once its jobs have stopped" in album.page(job.id)
        listed = album.site.visitor.read(f"/ui/jobs/list?queue={album.flows}")
        assert "abort requested" in listed
        assert "4 calls in 2 steps" in listed
        album.gate.set()
        until(lambda: album.shown(job.id)["state"] == "cancelled")
    assert not album.shown(job.id)["abort_requested"]


def test_a_step_that_a_worker_cannot_send_says_why(album):
    job = album.start()
    token = album.user(["send", "receive"], "raftq-*")
    with album.working(album.application(token)):
        until(lambda: "lacks the permission send" in album.shown(job.id)["flow"]["problem"])
        assert "step not sent: " in album.run("show", job.id).stdout
        assert "Step not sent" in album.page(job.id)


def test_a_user_with_fewer_grants_sees_the_rest(album):
    job = album.start(delay="1h")
    with album.working():
        until(lambda: album.states(job) == ["running", "pending"])
    result = album.run("show", job.id, token=album.user(["receive"], "raftq-flows"))
    assert re.search(r"1 +unknown +resize +3", result.stdout)
    assert f"receive permission on {album.prefix}raftq-journal" in result.stderr
    result = album.run("show", job.id, token=album.user(["receive"], "*"))
    assert re.search(r"1 +running +resize +3", result.stdout)
    assert f"send permission on {album.prefix}default" in result.stderr


def test_a_waiting_flow_is_no_risk_unless_no_worker_takes_it(album):
    token = album.site.admin.create_token("admin").secret

    def risks():
        report = album.run("check", "--json", group="cluster", token=token, status=1).stdout
        texts = [each["text"] for each in json.loads(report)["risks"]]
        return [text for text in texts if album.prefix in text]

    job = album.start(delay="1h")
    [risk] = risks()
    assert album.flows in risk
    with album.working():
        until(lambda: album.states(job) == ["running", "pending"])
        assert risks() == []


def test_a_reader_without_the_key_of_the_journal_sees_the_plan(album):
    keys = {album.flows: b"f" * 32, f"{album.prefix}raftq-journal": b"j" * 32}
    jobs = album.application(album.token, encryption_keys={**keys, "*": b"k" * 32})
    with jobs.flow() as flow:
        flow.add(jobs.publish.using(delay="1h"))

    async def read(keys):
        url = album.site.url
        async with raftq.AsyncClient(url, token=album.token, encryption_keys=keys) as client:
            situation = await read_situation(client, await find_job(client, flow.job.id, None))
        return [step.state for step in situation.flow.steps], situation.problems

    with album.working(jobs):
        until(lambda: asyncio.run(read(keys)) == (["running"], []))
    states, [problem] = asyncio.run(read({album.flows: keys[album.flows]}))
    assert states == ["unknown"]
    assert "key" in problem


@pytest.mark.parametrize("plan", ['{"format": 99}', "7"])
def test_a_plan_that_cannot_be_read_is_still_a_job(album, plan):
    album.start()
    body = f'{{"task": "raftq.flow", "id": "x", "plan": {plan}}}'
    album.site.admin.send(album.flows, body.encode())
    job_id = f"{album.flows}:0:1:x"
    assert "steps cannot be read" in album.run("show", job_id).stderr
    assert "steps cannot be read" in album.page(job_id)
    assert job_id in album.run("list").stdout


@pytest.mark.parametrize("done", [0, 2, 5_000, 9_999, 10_000])
def test_a_long_chain_has_few_rows_that_cover_every_step(done):
    states = ["succeeded"] * done + ["running"] + ["pending"] * 10_000
    steps = [
        StepOverview(number=at + 1, state=state, tasks={f"t{at}": 1}, calls=1, succeeded=0, failed=0)
        for at, state in enumerate(states[:10_000])
    ]
    rows = FlowOverview(steps=steps, on_failure=None).rows
    assert len(rows) <= 11
    assert [step for row in rows for step in row.steps] == steps
    assert all(step.state == row.state for row in rows for step in row.steps)
    assert max(len(row.tasks) for row in rows) < 50


def test_a_flow_is_named_by_its_tasks_and_its_buttons_reach_only_such_flows(album):
    album.broken.add(1)
    job = album.start()
    with album.jobs.flow() as other:
        other.add(album.jobs.resize, 1)
    with album.working():
        wait_for_death(job)
        wait_for_death(other.job)
    visitor, name = album.site.visitor, "flow resize → publish"
    overview = visitor.read(f"/ui/jobs?queue={album.flows}")
    assert f"{name} {album.flows}" in overview
    assert f"flow resize {album.flows}" in overview
    assert name in album.page(job.id)
    listed = visitor.read(f"/ui/jobs/list?{urlencode({'queue': album.flows, 'task': name})}")
    assert listed.count("(4 calls in 2 steps") == 1
    assert "(1 call in" not in listed
    visitor.do("/ui/jobs/retry", queue=album.flows, task=name)
    assert (job.status().state, other.job.status().state) == ("ready", "dead")


def test_a_flow_links_to_its_running_job_which_shows_its_start_and_worker(album):
    album.slow.add(2)
    began, job = time.time(), album.start()
    with album.working():
        until(lambda: len(album.runs) == 3 and album.shown(job.id)["flow"]["steps"][0]["succeeded"] == 2)
        markup = album.site.visitor.get(f"/ui/jobs/job?id={job.id}").text
        [member] = re.findall(r'job\?id=(.*?)"', markup.partition('id="unfinished-members"')[2])
        assert f"running: {member}  resize" in album.run("show", job.id).stdout
        shown = album.shown(member)
        assert (shown["state"], shown["args"]) == ("running", [2])
        assert began - 1 < shown["started_at"] < time.time() + 1
        assert str(os.getpid()) in shown["worker"]
        assert f"worker: {shown['worker']}" in album.run("show", member).stdout
        assert re.search(f"Started .* ago Worker {re.escape(shown['worker'])}", album.page(member))
        listed = album.site.visitor.read(f"/ui/jobs/list?queue={album.prefix}default")
        assert f"ago on {shown['worker']}" in listed
        album.gate.set()
        job.result(60)
    assert album.shown(member)["worker"] is None


@pytest.mark.parametrize("way", ["text", "json", "button", "all"])
def test_the_retry_of_a_member_says_that_its_flow_needs_one_too(album, way):
    album.broken.add(1)
    job = album.start()
    with album.working():
        wait_for_death(job)
    [member] = [each["id"] for each in album.shown(job.id)["flow"]["failed"]]
    visitor, advice = album.site.visitor, "goes on only if it is retried too"
    if way == "text":
        assert f"{advice}: `raftq job retry {job.id}" in album.run("retry", member).stdout
    elif way == "json":
        [flow] = json.loads(album.run("retry", member, "--json").stdout)["flows"]
        assert (flow["id"], flow["needs_retry"]) == (job.id, True)
    elif way == "button":
        assert advice in visitor.read(visitor.do("/ui/jobs/job/retry", id=member))
    else:
        page = visitor.do("/ui/jobs/retry", queue=f"{album.prefix}default", task="resize")
        assert advice in visitor.read(page)


@pytest.mark.parametrize("way", ["all", "named", "button"])
def test_the_redrive_of_a_member_says_that_its_flow_needs_a_retry(album, way):
    album.broken.add(1)
    jobs = [album.start(), album.start()]
    with album.working():
        for job in jobs:
            wait_for_death(job)
    queue, visitor = f"{album.prefix}default", album.site.visitor
    [member] = [each["id"] for each in album.shown(jobs[0].id)["flow"]["failed"]]
    if way == "all":
        assert "flow" not in album.run("redrive", queue, "--reason", "expired", group="dead").stdout
        text = album.run("redrive", queue, group="dead").stdout
        assert all(f"retried too: `raftq job retry {job.id}" in text for job in jobs)
    elif way == "named":
        shown = json.loads(album.run("redrive", queue, member, "--json", group="dead").stdout)
        assert [(each["id"], each["needs_retry"]) for each in shown["flows"]] == [(jobs[0].id, True)]
    else:
        page = visitor.do(f"/ui/queues/{queue}/redrive", all="1")
        assert "jobs of 2 flows. A flow that is dead goes on only if" in visitor.read(page)


def test_the_return_of_a_member_says_that_its_flow_needs_a_retry(album):
    queue, holder = f"{album.prefix}default", f"{album.prefix}dead"
    album.site.admin.create_queue(holder)
    album.site.admin.create_queue(queue, dead_letter_queue=holder, dedup_window="1d")
    album.broken.add(1)
    job = album.start()
    with album.working():
        wait_for_death(job)
    until(lambda: album.site.admin.describe_queue(holder).depth)
    text = album.run("return", queue, group="dead").stdout
    assert f"retried too: `raftq job retry {job.id}" in text


@pytest.mark.parametrize("words", [["dead", "redrive"], ["job", "retry", "--queue"]])
def test_the_advice_keeps_a_claimed_flow_as_text(album, words):
    admin, queue = album.site.admin, f"{album.prefix}default"
    album.start()
    for claim in (f"{album.flows}:0:0:\x1b[2J[red]$(id)\n", "\x1b[2J", f"{album.flows}:0:{'9' * 5_000}:a"):
        call = {"task": "resize", "args": [1], "id": "a", "flow": {"id": claim, "step": 0}}
        admin.send(queue, json.dumps(call).encode())
        admin.nack(admin.receive(queue, wait=10), reject=True)
    text = album.run(*words[1:], queue, group=words[0]).stdout
    assert " 3 " in text
    assert "\x1b" not in text
    assert "raftq job retry" not in text


def test_the_front_page_lists_raftqs_own_queues_only_on_request_or_in_trouble(album):
    def listed(query=""):
        pages = "".join(album.site.visitor.pages(f"/ui{query}"))
        return set(re.findall(f"<b>{re.escape(album.prefix)}(.*?)</b>", pages))

    with album.working():
        album.start().result(60)
    assert listed() == {"default"}
    assert listed("?own=1") == listed(f"?q={album.prefix}") >= {"raftq-flows", "raftq-journal"}
    album.broken.add(1)
    with album.working():
        wait_for_death(album.start())
    until(lambda: listed() == {"default", "raftq-flows"})
    album.site.admin.create_queue(f"{album.prefix}my-raftq-results")
    album.site.admin.send(f"{album.prefix}my-raftq-results", b"work", delay=3600)
    until(lambda: "my-raftq-results" in listed())
