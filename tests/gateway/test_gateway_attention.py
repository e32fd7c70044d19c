"""What the dashboard and the command line show of failures, consumers and memory."""

import json
import os
import re
import socket
import subprocess
import sys
from contextlib import closing

import pytest
from dashboard_support import LOGIN, MARKUP, Visitor
from gateway_support import Site, until
from typer.testing import CliRunner

import raftq
from raftq.base.wire import operations as ops
from raftq.cli.main import app
from raftq.gateway.ui.attention import DeadLetterShare, banner, dead_letters_of, forwarded_by_target, is_behind

FORKING = """
import os, sys, raftq
client = raftq.Client(sys.argv[1])
client.queue_stats("forked")
if os.fork() == 0:
    held = client.receive("forked", wait=30)
    print(os.getpid(), flush=True)
    sys.stdin.read()
    os._exit(0)
os.wait()
"""


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with closing(Site(tmp_path_factory.mktemp("data"))) as site:
        site.visitor = Visitor(site.gateway())
        with raftq.Client(site.url) as site.client:
            yield site


def command(site, *words):
    return CliRunner().invoke(app, [*words, "--url", site.url]).output


def labels(site, path):
    return re.findall(r'</b> <span class="badge[^>]*>(.*?)<', site.visitor.get(path).text)


def fail_ten_beside_a_scheduled_one(client, name):
    client.create_queue(name)
    client.send(name, b"later", delay=3600)
    client.send_many(name, [b"x"] * 10)
    client.nack(client.receive(name, max_messages=10), delay=3600, reason=f"Refused: {MARKUP}")


def test_the_front_page_explains_a_failing_queue_that_has_forwarded_its_dead_letters(site):
    client = site.client
    client.create_queue("unpaid")
    client.create_queue("pay", dead_letter_queue="unpaid")
    client.send_many("pay", [b"x"] * 10)
    client.nack(client.receive("pay", max_messages=10), reject=True)
    notice = "pay is failing: messages have just gone to its dead-letter queue."
    until(lambda: notice in site.visitor.read("/ui"))
    client.delete_queue("pay")


def subscription(**fields):
    return raftq.SubscriptionStats(*[0] * 11, **fields)


def queue_of(*subscriptions, **fields):
    return raftq.QueueStats("q", 1, 0, 0, 0, 0, dict(zip("abc", subscriptions, strict=False)), **fields)


@pytest.mark.parametrize(
    ("forwarded", "recently_dead", "by_others", "depth", "share"),
    [
        (0, 0, 3, 3, (0, False, False, False)),
        (0, 0, 3, None, (0, False, False, False)),
        (2, 0, 3, None, (0, False, True, False)),
        (2, 0, 3, 5, (2, False, False, True)),
        (9, 0, 0, 3, (3, False, False, True)),
        (9, 9, 9, 0, (0, False, False, False)),
        (9, 0, 3, 3, (3, True, False, False)),
        (9, 3, 9, 3, (3, True, False, True)),
        (9, 0, 2, 3, (3, True, False, True)),
        (None, 0, 0, 3, (3, False, False, True)),
    ],
)
def test_a_subscription_has_its_share_of_a_dead_letter_queue(forwarded, recently_dead, by_others, depth, share):
    own, other = subscription(forwarded=forwarded, recently_dead=recently_dead), subscription(forwarded=by_others)
    target = {"dead_letter_queue": "failed", "dead_letter_queue_depth": depth}
    assert dead_letters_of(queue_of(own, other, **target), own) == DeadLetterShare(*share)
    queues = [queue_of(own, **target), queue_of(other, **target)]
    assert dead_letters_of(queues[0], own, forwarded_by_target(queues)) == DeadLetterShare(*share)


def test_only_the_subscription_that_has_failed_has_dead_letters_in_top(site):
    client = site.client
    client.create_queue("unsent")
    client.create_queue("news", partitions=2, dead_letter_queue="unsent")
    client.subscribe("news", "mail")
    client.send_many("news", [b"x"] * 7)
    for _ in range(7):
        client.nack(client.receive("news", subscription="mail", max_messages=1, wait=30), reject=True)
    until(lambda: client.queue_stats("news")[0].subscriptions["mail"].forwarded == 7)
    rows = {words[0]: words for line in command(site, "top", "--once").splitlines() if (words := line.split())}
    assert (rows["news"][4], rows["news/mail"][4]) == ("0", "7")


def test_a_subscription_that_moves_but_is_behind_is_not_green():
    late = subscription(lag=raftq.Lag(600, 1))
    assert is_behind(queue_of(late), late)
    assert not is_behind(queue_of(late, is_standby=True), late)
    assert not is_behind(queue_of(late, dead_letter_sources=("pay",)), late)
    assert banner(raftq.Reason("moving", "", {}), is_behind=True)[:2] == ("warn", "Moving, but behind")


def test_a_failing_queue_leads_from_the_front_page_to_its_retries(site):
    fail_ten_beside_a_scheduled_one(site.client, "mail")
    assert "Needs attention mail is failing: 10 messages" in site.visitor.read("/ui")
    assert command(site, "queue", "why", "mail").startswith("failing: 10 messages")
    path = "/ui/queues/mail/messages"
    for page in ("/ui/queues/mail", path):
        assert MARKUP in site.visitor.read(page)
        assert MARKUP not in site.visitor.get(page).text
    assert labels(site, path) == ["delayed"] + ["retrying"] * 10
    assert labels(site, f"{path}?view=retrying") == ["retrying"] * 10
    assert labels(site, f"{path}?q=refused") == ["retrying"] * 10
    site.client.purge_queue("mail")
    assert "mail is failing" not in site.visitor.read("/ui")


def test_search_finds_a_dead_letter_by_its_error(site):
    site.client.create_queue("dying", delivery_limit=1)
    site.client.send("dying", b"x")
    site.client.nack(site.client.receive("dying"), reason="Refused")
    assert labels(site, "/ui/queues/dying/messages?q=refused") == ["dead letter"]


def test_the_clusters_page_opens_if_the_nodes_do_not_tell_their_memory(site, monkeypatch):
    check = ops.check_request
    refused = ops.NODE_MEMORY.name
    monkeypatch.setattr(ops, "check_request", lambda request: check({} if request["do"] == refused else request))
    assert "1 of 1 node up" in site.visitor.read("/ui/cluster")


def test_a_forked_consumer_is_listed_with_its_own_process_id(site):
    site.client.create_queue("forked", visibility_timeout=3600)
    site.client.send("forked", b"x")
    line = [sys.executable, "-W", "ignore", "-c", FORKING, site.url]
    with subprocess.Popen(line, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as parent:
        child = int(parent.stdout.readline())
        assert child not in {parent.pid, os.getpid()}
        assert f"{socket.gethostname()} (pid {child}) 1 " in site.visitor.read("/ui/queues/forked")


def test_the_cluster_page_shows_memory(site):
    assert re.search(r"iB [\d.]+ [MG]iB Raft groups", site.visitor.read("/ui/cluster"))


def test_a_log_that_is_only_read_has_no_backlog(site):
    site.client.create_queue("results", retain="log")
    site.client.send("results", b"x")
    assert labels(site, "/ui/queues/results/messages") == ["retained"]
    assert re.search(r"results\W+1\W+active\W+\d+\W+0\W+1\W", command(site, "queue", "list"))


def test_a_name_without_its_prefix_gets_a_suggestion(site):
    assert "1 partition," in command(site, "queue", "create", "shop-default")
    assert "did you mean 'shop-default'?" in command(site, "dead", "list", "default")
    assert "did you mean 'shop-default'?" in command(site, "queue", "why", "shop-defualt")
    assert "create it" in command(site, "queue", "why", "unrelated")


def test_a_successful_cancel_is_audited(tmp_path):
    with closing(Site(tmp_path, admin_password=LOGIN["password"])) as site, raftq.Client(site.url, **LOGIN) as client:
        client.create_queue("q")
        assert client.cancel("q", [client.send("q", b"x", delay=3600)]) == 1

        def cancels():
            records = [json.loads(each.body) for each in client.receive("__audit", max_messages=99)]
            return [(r["queue"], r["outcome"]) for r in records if r["action"] == "cancel"]

        until(lambda: cancels() == [("q", "ok")])


def test_deaths_without_a_retry_need_attention(site):
    client = site.client
    client.create_queue("refunds", partitions=1)
    client.send_many("refunds", [b"x"] * 10)
    messages = client.receive("refunds", max_messages=10, wait=5)
    client.nack(messages, reject=True, reason="no bank")
    assert "refunds is failing: 10 messages are dead." in site.visitor.read("/ui")
    page = site.visitor.read("/ui/queues/refunds")
    assert re.search(r"Failing At least 10 messages .*no bank\W+ Show dead letters", page)
    client.purge_dead("refunds")
    assert "refunds is failing" not in site.visitor.read("/ui")
