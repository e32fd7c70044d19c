"""One application's records name another's jobs, and tools and workers with every grant read them."""

import json
import secrets
from contextlib import closing

import jobs_album
import jobs_world as world
import pytest
from jobs_album import failure_of
from jobs_world import working
from support.waiting import until
from typer.testing import CliRunner

from raftq.cli.main import app
from raftq.client.client import BaseClient
from raftq.client.results import QueueSummary
from raftq.errors import JobNotFound
from raftq.jobs import Jobs
from raftq.jobs.calls.job_messages import JobId
from raftq.jobs.calls.job_queues import belongs_to, owner_by_name, owner_of

cluster, client, prefix = world.cluster, world.client, world.prefix
quick_discovery = jobs_album.quick_discovery

pytestmark = pytest.mark.cluster

SECRET = "no account for ann"


def listing(labels):
    return owner_by_name(
        QueueSummary(name, 1, {} if label is None else {"labels": {"raftq-jobs": label}}, 1, "open")
        for name, label in labels.items()
    )


@pytest.mark.parametrize(
    ("queue", "labels", "owner"),
    [
        ("bank.default", {"bank.default": "bank.", "raftq-results": None}, "bank."),
        ("bank.default", {"bank.default": None, "bank.raftq-failures": None}, "bank."),
        ("shop.eu.a", {"shop.raftq-results": None, "shop.eu.raftq-flows": None}, "shop.eu."),
        ("abilling", {"abilling": "a", "abraftq-results": None}, "a"),
        ("shop.a", {"shop.a": "bank.", "shop.raftq-results": None}, "shop."),
        ("sms", {"sms": None, "shop.a": "s"}, ""),
        ("shop.raftq-flows", {"shop.raftq-flows": ""}, "shop."),
    ],
)
def test_a_queue_has_one_application(queue, labels, owner):
    queues = listing(labels)
    assert owner_of(queue, queues) == owner
    shorter = [owner[:length] for length in range(len(owner) + 1)]
    assert [each for each in shorter if belongs_to(each, queue, queues)] == [owner]


class Neighbours:
    """A shop whose prefix begins that of a bank. The shop writes its records by hand."""

    def __init__(self, cluster, client, shop, bank, *, is_labeled):
        self.cluster = cluster
        self.client = client
        self.shop = shop
        self.queue = bank + "default"
        self.token = secrets.token_hex(16)
        labels = {"raftq-jobs": bank} if is_labeled else {}
        client.create_queue(self.queue, labels=labels, dedup_window="1d")
        client.create_queue(shop + "raftq-flows", exist_ok=True)
        for log in "raftq-journal", "raftq-results":
            client.create_queue(shop + log, retain="log", index_keys=True, exist_ok=True)
        self.call = json.dumps({"task": "pay", "id": self.token})
        self.receipt = client.send(self.queue, self.call.encode())
        self.job_id = f"{self.queue}:0:0:{self.token}"

    def fail_job(self):
        [message] = self.client.receive(self.queue, wait=30)
        message.nack(reject=True, reason=SECRET)

    def state(self):
        return self.client.message_status(self.queue, self.receipt)[0].state

    def forge_flow(self, *records):
        """Store a flow whose only member is the bank's job, with its true id. Return the flow's id."""
        token = secrets.token_hex(16)
        call = {"queue": self.queue.removeprefix(self.shop), "body": self.call}
        plan = {"format": 1, "step_sizes": [1], "calls": [call]}
        for record in records:
            self.client.send(self.shop + "raftq-journal", json.dumps(record).encode(), key=token.encode())
        flows = self.shop + "raftq-flows"
        self.client.purge_queue(flows)
        body = json.dumps({"task": "raftq.flow", "id": token, "plan": plan})
        return str(JobId(flows, 0, self.client.send(flows, body.encode()).offset, token))

    def command(self, *words):
        result = CliRunner().invoke(app, [*words, "--url", self.cluster.url, "--json"])
        assert result.exit_code == 0, result.output
        return result.output

    def shop_jobs(self):
        jobs = Jobs(self.cluster.url, queue_prefix=self.shop)
        jobs.task(name="own", queue="own")(lambda: None)
        return closing(jobs)


SENT = {"type": "sent", "is_complete": True, "jobs": {"batches": [None], "rows": [[0, 0, 0, 0]]}}
IN_DOUBT = {"type": "intent", "members": [0, 7], "window": 86_400}

PREFIXES = {"empty": ("", "{}bank."), "nested": ("{}", "{}eu."), "letters": ("{}a", "{}ab")}


@pytest.fixture(params=[True, False], ids=["labeled", "by_hand"])
def is_labeled(request):
    return request.param


@pytest.fixture(params=PREFIXES)
def site(request, cluster, client, prefix, is_labeled):
    shop, bank = (each.format(prefix) for each in PREFIXES[request.param])
    return Neighbours(cluster, client, shop, bank, is_labeled=is_labeled)


@pytest.mark.parametrize("record", [SENT, IN_DOUBT], ids=["sent", "in_doubt"])
def test_an_abort_leaves_the_other_applications_job(site, record, monkeypatch):
    # A flow with a call in doubt does not stop without a worker, so the command waits all of this time.
    monkeypatch.setattr("raftq.cli.messages.job_abort.WAIT_SECONDS", 0.3)
    flow = site.forge_flow(record)
    site.command("job", "abort", flow)
    assert site.state() == "ready"


def test_a_worker_leaves_the_other_applications_job_of_an_aborted_flow(site):
    flow = site.forge_flow(SENT, {"type": "aborted"})
    with site.shop_jobs() as jobs, working(jobs):
        assert failure_of(jobs.get(flow)).reason == "cancelled"
    assert site.state() == "ready"


def test_a_dead_job_is_neither_shown_nor_retried(site):
    site.fail_job()
    flow = site.forge_flow(SENT)
    assert SECRET not in site.command("job", "show", flow)
    with site.shop_jobs() as jobs:
        with working(jobs):
            failure = failure_of(jobs.get(flow))
        assert "forgotten" in failure.error
    site.command("job", "retry", flow)
    assert site.state() == "dead"


def test_a_flows_error_does_not_fetch_the_other_applications(site):
    site.fail_job()
    flow = site.forge_flow()
    [plan] = site.client.receive(site.shop + "raftq-flows", wait=30)
    plan.nack(reject=True, reason=f"step 1 has failed: pay ({site.job_id}): rejected")
    with site.shop_jobs() as jobs:
        assert SECRET not in failure_of(jobs.get(flow)).error
    assert SECRET not in site.command("job", "show", flow)
    assert SECRET not in site.command("job", "list", site.shop + "raftq-flows", "--state", "dead")


def test_results_and_notes_do_not_reach_the_other_applications_views(site, is_labeled):
    if not is_labeled:  # A worker creates this log for such a queue.
        site.client.create_queue(site.queue.replace("default", "raftq-failures"), retain="log")
    site.fail_job()
    record = {"task": "pay", "id": site.job_id, "state": "dead", "delivery_count": 9}
    body = json.dumps(record | {"error": "forged"}).encode()
    site.client.send(site.shop + "raftq-results", body, key=site.token.encode())
    schedule = {"name": "forged", "queue": site.queue, "task": "pay", "every": 60}
    note = {"worker": "w", "uptime_seconds": 1, "queues": [], "schedules": [schedule]}
    site.client.create_queue(site.shop + "raftq-schedules", retain="log", exist_ok=True)
    site.client.send(site.shop + "raftq-schedules", json.dumps(note).encode())
    for name in site.job_id, site.token:
        assert json.loads(site.command("job", "show", name))["error"] == SECRET
    assert "forged" not in site.command("job", "schedules", site.queue)
    with site.shop_jobs() as jobs, pytest.raises(JobNotFound):
        jobs.get(site.job_id)


def test_a_note_does_not_fetch_another_queues_job_as_its_tick(cluster, client, prefix):
    site = Neighbours(cluster, client, prefix + "shop.", prefix + "bank.", is_labeled=True)
    site.fail_job()
    own = site.shop + "default"
    client.create_queue(own)
    tick = {"due_at": 1, "job_id": site.job_id}
    schedule = {"name": "nightly", "queue": own, "task": "a", "every": 60, "last_tick": tick}
    note = {"worker": "w", "uptime_seconds": 1, "queues": [], "schedules": [schedule]}
    client.create_queue(site.shop + "raftq-schedules", retain="log")
    client.send(site.shop + "raftq-schedules", json.dumps(note).encode())
    shown = json.loads(site.command("job", "schedules", own))
    assert (shown["name"], shown["last_tick"]) == ("nightly", None)


def test_a_record_does_not_stop_another_job_of_its_own_application(cluster, client, prefix):
    site = Neighbours(cluster, client, prefix, prefix, is_labeled=True)
    site.call = json.dumps({"task": "pay", "id": "another"})
    site.command("job", "abort", site.forge_flow(SENT))
    assert site.state() == "ready"


def test_a_flow_in_queues_without_labels_is_shown_retried_and_aborted(cluster, client, prefix):
    client.create_queue(prefix + "default", dedup_window="1d")

    def command(*words):
        return CliRunner().invoke(app, [*words, "--url", cluster.url]).output

    with closing(Jobs(cluster.url, queue_prefix=prefix)) as jobs:
        album = jobs_album.Album(jobs)
        album.broken.add(0)
        job = album.start(1)
        with working(jobs):
            assert "photo 0 is broken" in failure_of(job).error
            assert "photo 0 is broken" in until(lambda: album.failures)[0].error
        assert command("job", "show", job.id).count("photo 0 is broken") == 2
        assert "photo 0 is broken" in command("job", "list", "--json", prefix + "raftq-flows")
        assert "photo 0 is broken" in command("dead", "peek", prefix + "raftq-flows")
        command("job", "retry", job.id)
        assert client.describe_queue(prefix + "default").ready == 1
        command("job", "abort", job.id)
        assert client.describe_queue(prefix + "default").depth == 0


def test_an_error_that_release_0_8_has_stored_is_shown_as_it_is(cluster, client, prefix):
    site = Neighbours(cluster, client, prefix, prefix, is_labeled=True)
    site.fail_job()
    flow = site.forge_flow()
    error = f"step 1 has failed: pay ({site.job_id}): rejected: {SECRET}"
    client.receive(prefix + "raftq-flows", wait=30)[0].nack(reject=True, reason=error)
    assert json.loads(site.command("job", "show", flow))["error"] == error


def test_a_plain_on_failure_gets_no_error_of_an_encrypted_job(cluster, prefix):
    keys = {prefix + "cards": bytes(32)}
    with closing(Jobs(cluster.url, queue_prefix=prefix, encryption_keys=keys)) as jobs:
        album = jobs_album.Album(jobs, queue="cards")
        album.broken.add(0)
        job = album.start(1)
        with working(jobs):
            assert "photo 0 is broken" in failure_of(job).error
            assert until(lambda: album.failures)[0].error.endswith("rejected")


def test_a_flow_in_a_queue_that_another_prefix_has_labeled_is_retried_and_aborted(cluster, client, prefix):
    queue = prefix + "default"
    client.create_queue(queue, labels={"raftq-jobs": ""}, dedup_window="1d")

    def command(*words):
        return CliRunner().invoke(app, [*words, "--url", cluster.url]).output

    with closing(Jobs(cluster.url, queue_prefix=prefix)) as jobs:
        album = jobs_album.Album(jobs)
        album.broken.add(0)
        job = album.start(1)
        with working(jobs):
            failure_of(job)
            until(lambda: album.failures)
        command("job", "retry", job.id)
        assert client.describe_queue(queue).ready == 1
        command("job", "abort", job.id)
        assert client.describe_queue(queue).depth == 0


def test_a_flow_with_the_token_of_anothers_does_not_get_its_members(site):
    flow = site.forge_flow(SENT)
    true_flow = site.queue.replace("default", "raftq-flows:0:0:") + JobId.parse(flow).token
    member = json.loads(site.call) | {"flow": {"id": true_flow, "step": 0}}
    site.receipt = site.client.send(site.queue, json.dumps(member).encode())
    sent = SENT | {"jobs": {"batches": [None], "rows": [[0, 0, 1, 0]]}}
    key = JobId.parse(flow).token.encode()
    site.client.send(site.shop + "raftq-journal", json.dumps(sent).encode(), key=key)
    site.command("job", "abort", flow)
    assert site.state() == "ready"


def test_a_reader_without_tasks_does_not_list_the_queues_for_each_job(cluster, client, prefix, monkeypatch):
    site = Neighbours(cluster, client, prefix, prefix, is_labeled=False)
    listings = []
    list_queues = BaseClient.list_queues

    async def counted(self, **options):
        listings.append(self)
        return await list_queues(self, **options)

    monkeypatch.setattr(BaseClient, "list_queues", counted)
    monkeypatch.setattr("raftq.jobs.calls.job_queues._REUSE_SECONDS", 3_600)
    with closing(Jobs(cluster.url, queue_prefix=prefix)) as jobs:
        assert [jobs.get(site.job_id).status().state for _ in range(3)] == ["ready"] * 3
    assert len(listings) == 1
