"""A subscription's own options through SQS, the dashboard, the command line and workers."""

import json
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from uuid import uuid4

import pytest
from dashboard_support import Visitor
from gateway_support import Site, attributes_of, create, receive, refused, send
from support.waiting import until
from typer.testing import CliRunner

import raftq
from raftq.cli.main import app


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with closing(Site(tmp_path_factory.mktemp("data"))) as site:
        site.endpoint = site.gateway()
        with raftq.Client(site.url) as site.client:
            yield site


@pytest.fixture(scope="module")
def sqs(site):
    return site.sqs(site.endpoint)


@pytest.fixture
def name():
    return uuid4().hex


def command(site, *words, status=0):
    result = CliRunner().invoke(app, ["queue", *words, "--url", site.url])
    assert result.exit_code == status, result.output
    return result.output


def policy_of(site, name):
    return site.client.describe_queue(name, subscription="billing").policy


def test_an_sqs_client_sets_and_reads_the_visibility_timeout(site, sqs, name):
    queue = create(sqs, name, VisibilityTimeout=0)
    billing = create(sqs, f"{name}~billing", VisibilityTimeout=60)
    assert create(sqs, f"{name}~billing", VisibilityTimeout=60) == billing
    sqs.set_queue_attributes(QueueUrl=billing, Attributes={"VisibilityTimeout": "90", "DelaySeconds": "0"})
    assert [attributes_of(sqs, url)["VisibilityTimeout"] for url in (queue, billing)] == ["0", "90"]
    with refused("QueueAlreadyExists"):
        create(sqs, f"{name}~billing", VisibilityTimeout=60)
    with refused("UnsupportedOperation"):
        sqs.set_queue_attributes(QueueUrl=billing, Attributes={"VisibilityTimeout": "5", "DelaySeconds": "1"})
    assert policy_of(site, name) == {"visibility_timeout": 90}
    send(sqs, queue, "one")
    assert [len(receive(sqs, billing, 1)) for _ in range(2)] == [1, 0]


def test_an_sqs_client_sets_its_own_receive_count(sqs, name):
    letters = create(sqs, f"{name}-dead")
    policy = {"deadLetterTargetArn": attributes_of(sqs, letters)["QueueArn"], "maxReceiveCount": 5}
    queue = create(sqs, name, RedrivePolicy=policy)
    billing = create(sqs, f"{name}~billing")
    sqs.set_queue_attributes(
        QueueUrl=billing, Attributes={"RedrivePolicy": json.dumps(policy | {"maxReceiveCount": 1})}
    )
    shown = [json.loads(attributes_of(sqs, url)["RedrivePolicy"]) for url in (queue, billing)]
    assert [each["maxReceiveCount"] for each in shown] == [5, 1]
    send(sqs, queue, "one")
    for url, expected in (billing, [1, 0]), (queue, [1, 1]):
        assert [len(receive(sqs, url, 1, VisibilityTimeout=0)) for _ in range(2)] == expected
    sqs.set_queue_attributes(QueueUrl=billing, Attributes={"RedrivePolicy": ""})
    assert "RedrivePolicy" not in attributes_of(sqs, billing)


def test_the_commands(site, name):
    command(site, "create", name)
    command(site, "subscribe", name, "billing", "--delivery-limit", "0", "--backoff", "2s")
    assert "delivery_rate = 200/s" in command(site, "update-subscription", name, "billing", "--delivery-rate", "200/s")
    changed = json.loads(command(site, "update-subscription", name, "billing", "--inherit", "delivery-rate", "--json"))
    assert changed["policy"] == policy_of(site, name) == {"delivery_limit": None, "backoff": 2}
    command(site, "update-subscription", name, "billing", status=2)
    assert f"resume {name} --subscription billing" in command(site, "pause", name, "-s", "billing")
    assert "own options of billing: paused, delivery_limit = unlimited, backoff = 2 " in command(site, "describe", name)
    assert json.loads(command(site, "describe", name, "-s", "billing", "--json"))["policy"]["paused"]
    assert "billing has a pause of its own" in command(site, "resume", name)
    command(site, "pause", name)
    assert "the whole queue is paused" in command(site, "resume", name, "-s", "billing")


def test_the_dashboard_edits_and_pauses(site, name):
    site.client.create_queue(name)
    site.client.subscribe(name, "billing", backoff=2, delivery_limit=3)
    visitor, page = Visitor(site.endpoint), f"/ui/queues/{name}/subscription"
    assert "Pause this subscription" in visitor.read(f"{page}?subscription=billing")
    form = {"delivery_rate": "600/m", "backoff": "", "was_backoff": "2s", "delivery_limit": 9, "was_delivery_limit": 9}
    assert visitor.post(f"{page}/options", subscription="billing", **form).status == 303
    assert visitor.post(f"{page}/options", subscription="billing", max_in_flight="many").status == 400
    assert visitor.post(f"{page}/pause", subscription="billing").status == 303
    assert policy_of(site, name) == {"paused": True, "delivery_limit": 3, "delivery_rate": 10}
    assert "Resume this subscription" in visitor.read(f"{page}?subscription=billing")
    overview = visitor.read(f"/ui/queues/{name}?subscription=billing")
    assert "Resume billing Pause all subscriptions" in overview
    assert "Its options" in overview
    assert visitor.post(f"{page}/resume", subscription="billing").status == 303
    assert "paused" not in policy_of(site, name)


def test_a_worker_retries_by_the_subscriptions_limit_and_backoff(site, name):
    site.client.create_queue(name, ordering="key", backoff=3_600)
    site.client.subscribe(name, "billing", delivery_limit=3, backoff=0.01)
    site.client.send(name, b"poison", key=b"k")
    attempts = []

    def handle(message):
        attempts.append(message.failures)
        raise ValueError

    worker = raftq.Worker(handle, name, url=site.url, subscription="billing")
    with ThreadPoolExecutor() as pool:
        done = pool.submit(worker.run)
        try:
            until(lambda: site.client.describe_queue(name, subscription="billing").dead)
        finally:
            worker.stop()
        done.result()
    assert attempts == [0, 1, 2]
