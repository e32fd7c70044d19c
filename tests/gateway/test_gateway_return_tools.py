"""The commands, move tasks and the dashboard return letters on a real node, and say which stay dead."""

import json
import re
import shlex
from urllib.error import HTTPError
from urllib.parse import urlencode
from urllib.request import HTTPCookieProcessor, ProxyHandler, Request, build_opener

import pytest
from support.waiting import until
from typer.testing import CliRunner

from raftq.base.reserved_names import OwnLabels
from raftq.cli.main import app
from raftq.client.encryption import MARK
from raftq.client.thread_bridge import Bridge
from raftq.embedded import Node
from raftq.gateway.server import serving
from raftq.gateway.settings import Settings

KEYS = {"orders": [b"o" * 32], "other": [b"x" * 32]}
ARN = "arn:aws:sqs:us-east-1:000000000000:"
NO_MATCH = "the filter of subscription billing of orders no longer matches"


@pytest.fixture
def node(tmp_path):
    with Node(data=tmp_path, groups=1) as node:
        node.ready()
        yield node


@pytest.fixture
def client(node):
    with node.client(timeout=60) as client:
        yield client


@pytest.fixture
def http(node):
    thread = Bridge()
    server = serving(Settings(url=node.url, port=0, client_options={"timeout": 60}))
    endpoint = thread.run(server.__aenter__())
    opener = build_opener(ProxyHandler({}), HTTPCookieProcessor())

    def request(path, body=None, headers=None):
        try:
            response = opener.open(Request(endpoint + path, body and body.encode(), headers or {}))
        except HTTPError as error:
            response = error
        with response:
            return response.read().decode()

    yield request
    thread.run(server.__aexit__(None, None, None))
    thread.stop()


def command(node, line, **environment):
    return CliRunner().invoke(app, [*line.split(), "--url", node.url], env=environment)


def press(http, path, **fields):
    token = re.search(r'name="csrf" value="(\w+)"', http("/ui/queues/dead/send"))[1]
    return http(path, urlencode({"csrf": token, "confirmed": "yes", "queue_id": "", **fields}))


def move(http, **fields):
    def sqs(action, **more):
        headers = {"X-Amz-Target": f"AmazonSQS.{action}", "Content-Type": "application/x-amz-json-1.0"}
        return json.loads(http("/", json.dumps({"SourceArn": ARN + "dead", **more}), headers))

    assert "TaskHandle" in sqs("StartMessageMoveTask", **fields)
    until(lambda: sqs("ListMessageMoveTasks")["Results"][0]["Status"] != "RUNNING")
    return sqs("ListMessageMoveTasks")["Results"][0]


def bury(client, types, queue="orders", key=None, **options):
    """Let one message of each type die in billing."""
    client.create_queue("dead", **options)
    client.create_queue(queue, dead_letter_queue="dead", **options)
    client.subscribe(queue, "billing", filter={"type": ["paid", "refund"]})
    depth = client.describe_queue("dead").depth + len(types)
    bodies = [each.encode() for each in types]
    client.send_many(queue, bodies, keys=key or bodies, headers=[{"type": each} for each in types])
    client.ack(client.receive(queue, max_messages=1000))
    client.nack(client.receive(queue, subscription="billing", max_messages=1000), reject=True)
    until(lambda: client.describe_queue("dead").depth == depth)


def narrow(client):
    client.unsubscribe("orders", "billing", force=True)
    client.subscribe("orders", "billing", filter={"type": "paid"})


def received(client, subscription="billing"):
    messages = client.receive("orders", subscription=subscription, max_messages=1000)
    return [each.body for each in messages]


def test_a_redrive_prints_the_command_that_returns_forwarded_letters(node, client):
    bury(client, ["paid"], "other")
    bury(client, ["refund", "paid"])
    narrow(client)
    advice = command(node, "dead redrive orders -s billing").stdout
    assert "forwarded to the queue dead" in advice
    _, *words = shlex.split(advice.splitlines()[-1])
    assert "returned 0" in CliRunner().invoke(app, [*words, "--reason", "expired"]).stdout
    counted = json.loads(CliRunner().invoke(app, [*words, "--dry-run", "--json"]).output)
    assert (counted["returned"], counted["kept"]) == (1, 1)
    result = CliRunner().invoke(app, words)
    assert (result.exit_code, "left 1 dead letter in dead" in result.stderr) == (1, True)
    assert result.stdout.splitlines() == [
        "returned 1 dead letter from dead to subscription billing of orders",
        f"left 1 letter dead in dead: {NO_MATCH}",
    ]
    assert (received(client), received(client, "default")) == ([b"paid"], [])
    assert client.describe_queue("dead").ready == 2
    assert "one of billing, default" in command(node, "dead return orders -s biling").output


def test_the_command_needs_only_the_key_of_its_own_letters(node):
    with node.client(timeout=60, encryption_keys=KEYS) as client:
        bury(client, ["paid"], "other", encrypted=True)
        bury(client, ["paid"], encrypted=True)
    for name, is_right in (("other", False), ("orders", True)):
        keys = f"{name}={KEYS[name][0].hex()}"
        result = command(node, "dead return orders -s billing", RAFTQ_ENCRYPTION_KEYS=keys)
        assert (result.exit_code == 0) == is_right, result.output
    with node.client(timeout=60, encryption_keys=KEYS) as client:
        assert received(client) == [b"paid"]


def test_the_command_encrypts_for_a_queue_whose_sqs_attributes_ask_for_it(node, client):
    bury(client, ["paid"])
    client.update_labels("orders", OwnLabels({"aws:SqsManagedSseEnabled": "true"}))
    keys = f"*={KEYS['orders'][0].hex()}"
    assert command(node, "dead return orders -s billing", RAFTQ_ENCRYPTION_KEYS=keys).exit_code == 0
    [body] = received(client)
    assert body.startswith(MARK)


@pytest.mark.parametrize(
    "options", [{}, {"ordering": "key"}, {"ordering": "key", "semantics": "sqs", "delivery_limit": 0}]
)
def test_a_move_task_gets_past_letters_that_stay_dead(client, http, options):
    bury(client, ["refund"] * 150 + ["paid"], key=b"k", **options)
    narrow(client)
    task = move(http)
    assert (task["Status"], task["ApproximateNumberOfMessagesMoved"]) == ("FAILED", 1)
    assert task["FailureReason"].startswith("LettersNotWanted: left 150 letters")
    assert NO_MATCH in http("/ui/queues/dead/move")
    assert NO_MATCH in press(http, "/ui/queues/dead/move/one", partition=0, offset=0)
    assert received(client) == [b"paid"]
    assert client.describe_queue("dead").ready == 150
    client.create_queue("dead", **options)


def test_a_move_task_says_that_it_could_not_reach_blocked_letters(client, http):
    bury(client, ["refund"] * 100 + ["paid"], key=b"k", ordering="key")
    narrow(client)
    client.subscribe("dead", "audit")
    assert "stopped the task, which left 100 letters" in move(http)["FailureReason"]
    assert (client.describe_queue("dead").ready, received(client)) == (101, [])


def test_the_letter_of_a_deleted_subscription_moves_to_those_that_match(client, http):
    bury(client, ["paid"])
    client.unsubscribe("orders", "billing", force=True)
    client.create_queue("other")
    client.subscribe("other", "refunds", filter={"type": "refund"})
    client.unsubscribe("other", "default")
    assert "no filter of other" in move(http, DestinationArn=ARN + "other")["FailureReason"]
    assert move(http)["Status"] == "COMPLETED"
    assert received(client, "default") == [b"paid"]


@pytest.mark.parametrize("tool", ["command", "dashboard"])
def test_a_retry_says_that_a_job_stays_dead(node, client, http, monkeypatch, tool):
    async def unsubscribe_meanwhile(own_client, _holder):
        await own_client.unsubscribe("orders", "default", force=True)

    bury(client, ["paid"])
    client.send("orders", json.dumps({"task": "charge", "id": "0" * 32}).encode())
    job_id = "orders:0:1:" + "0" * 32
    client.nack(client.receive("orders"), reject=True)
    until(lambda: client.describe_queue("dead").depth == 2)
    monkeypatch.setattr("raftq.jobs.calls.job_actions.check_removal", unsubscribe_meanwhile)
    text = "left 1 job dead: no filter of orders matches"
    if tool == "command":
        assert text in command(node, f"job retry {job_id}").output
    else:
        assert text in press(http, "/ui/jobs/job/retry", id=job_id)
    assert client.describe_queue("dead").ready == 2
