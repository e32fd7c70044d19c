"""`raftq queue list` shows depths, and says so when it does not know one."""

import asyncio
import re

import pytest

from raftq.base.wire import operations as ops
from raftq.broker.server.routing.server_call import ServerCall
from raftq.cli.queues import queue
from raftq.client.results import QueueSummary
from raftq.embedded import Cluster
from raftq.errors import NoQuorum


@pytest.mark.cluster
@pytest.mark.parametrize("fetched_max", [0, 1000])
def test_depths_are_listed(tmp_path, run, objects, monkeypatch, fetched_max):
    monkeypatch.setattr(queue, "FETCHED_MAX", fetched_max)
    with Cluster(1, data=tmp_path) as cluster, cluster.client() as client:
        client.create_queue("idle")
        client.create_queue("jobs", partitions=2)
        client.send_many("jobs", [b"x"] * 7)
        listed = objects("queue", "list", "--url", cluster.url)
        assert [(q["depth"], q["depth_is_partial"]) for q in listed] == [(0, False), (7, False)]
        table = run("queue", "list", "--url", cluster.url).stdout.splitlines()
        assert [line.split()[4] for line in table] == ["depth", "0", "7"]


@pytest.mark.cluster
def test_lists_from_unconfirmed_metadata_are_refused(tmp_path, run, monkeypatch):
    async def unconfirmed(*_):
        return {"unconfirmed": True}

    with Cluster(1, data=tmp_path) as cluster, cluster.client() as client:
        client.create_queue("jobs")
        monkeypatch.setattr(ServerCall, "catch_up", unconfirmed)
        for command in ("queue", "list"), ("top",), ("job", "list"), ("job", "schedules"):
            result = run(*command, "--url", cluster.url, "--timeout", "1")
            assert (result.exit_code, "jobs" in result.stdout) == (1, command == ("top",))
            assert "possibly incomplete" in result.stderr


def test_a_consumed_log_shows_its_size_and_lag(tmp_path, run, objects):
    with Cluster(1, data=tmp_path) as cluster, cluster.client() as client:
        client.create_queue("jobs")
        client.create_queue("events", retain="log")
        client.send_many("events", [b"x"] * 8)
        client.ack(client.receive("events", max_messages=8))
        reader = client.reader("events", cursor="report")
        next(reader)
        reader.commit()
        listed = objects("queue", "list", "--url", cluster.url)
        assert [(q["retained_messages"], q["cursor_lag"]) for q in listed] == [(8, 7), (None, None)]
        assert [q["lag"]["messages"] for q in listed] == [7, 0]
        header, events, _ = run("queue", "list", "--url", cluster.url).stdout.strip().splitlines()[-3:]
        assert header.lower().split()[-3:] == ["retained", "lag", "behind"]
        assert re.search(r" 8 +[\d.]+ m?s +7\s*$", events)
        assert re.search(r"events/report \(cursor\) +[\d.]+ m?s +7\s", run("top", "--url", cluster.url).stdout)


def test_the_commands_cover_every_subscription(tmp_path, run, objects):
    with Cluster(1, data=tmp_path) as cluster, cluster.client() as client:
        url = ("--url", cluster.url)
        client.create_queue("orders", retain="log", partitions=1)
        for name in ("billing", "mail"):
            client.subscribe("orders", name)
        client.send_many("orders", [b"x"] * 5)
        for name, count in ("billing", 2), ("mail", 5):
            client.nack(client.receive("orders", subscription=name, max_messages=count), reject=True)

        assert re.search(r"orders/billing +3 +0 +0 +2 +[\d.]+ m?s +3 ", run("top", *url).stdout)
        assert objects("queue", "list", *url)[0]["lag"]["messages"] == 3
        assert re.search(r"billing: .* lag: [\d.]+ m?s, 3 messages", run("queue", "describe", "orders", *url).stdout)
        [why] = objects("queue", "why", "orders", *url)
        assert {each["subscription"] for each in why["reasons"]} == {"billing", "mail", None}
        assert why["reasons"][0]["facts"]["oldest"]["offset"] == 2
        letters = objects("dead", "list", "orders", *url)
        assert [each["subscription"] for each in letters] == ["billing"] * 2 + ["mail"] * 5
        assert objects("dead", "list", "orders", "-n", "3", *url) == letters[:3]
        assert objects("dead", "list", "orders", "-s", "mail", *url) == letters[2:]
        assert run("dead", "list", "orders", *url).stdout.lower().split()[0] == "subscription"


def row(name, ready, unavailable=0):
    counts = dict.fromkeys(ops.SubscriptionSample.__required_keys__, 0) | {"ready": ready}
    return dict.fromkeys(ops.NamedSample.__required_keys__, 0) | {
        "partitions": 2,
        "dead_letter_sources": [],
        "name": name,
        "unavailable_partitions": unavailable,
        "subscriptions": {"default": counts},
    }


class Pages:
    """Gives these replies, and then never responds."""

    def __init__(self, *replies):
        self.replies = list(replies)

    async def _call(self, request):
        if not self.replies:
            await asyncio.Event().wait()
        if isinstance(reply := self.replies.pop(0), Exception):
            raise reply
        return reply


@pytest.mark.parametrize(
    ("replies", "shown"),
    [
        ([{"queues": [row("q2", 5)], "next": None}], "0 5 0 unknown"),
        ([{"queues": [row("q2", 5)], "next": 2}], "0 5 unknown unknown"),
        (
            [NoQuorum(), {"queues": [row("q1", 3, 1), row("q2", 0, 1)], "next": 2}],
            ">=3 unknown unknown unknown",
        ),
        ([], "unknown unknown unknown unknown"),
    ],
)
def test_only_what_was_reported_counts_as_known(monkeypatch, replies, shown):
    monkeypatch.setattr(queue, "FETCHED_MAX", 0)
    monkeypatch.setattr(queue, "PAGE_SECONDS", 0.05)
    states = enumerate(["active", "active", "active", "restoring"], 1)
    queues = [QueueSummary(f"q{number}", number, {}, 2, state) for number, state in states]
    found = asyncio.run(queue.fetch_depths(Pages(*replies), queues, 30))
    assert " ".join(map(str, found)) == shown


@pytest.mark.cluster
def test_all_dead_letters_are_listed_unless_a_limit_is_given(tmp_path, objects):
    with Cluster(1, data=tmp_path) as cluster, cluster.client() as client:
        client.create_queue("jobs", partitions=3)
        keys = [b"%d" % number for number in range(2_300)]
        client.send_many("jobs", keys, keys=keys)
        while messages := client.receive("jobs", max_messages=1_000):
            client.nack(messages, reject=True)
        assert sorted(each.body for each in client.dead_letters("jobs")) == sorted(keys)
        assert len(client.dead_letters("jobs", limit=1_200)) == 1_200
        assert len(objects("dead", "list", "jobs", "--url", cluster.url)) == 2_300
        assert len(objects("dead", "list", "jobs", "-n", "7", "--url", cluster.url)) == 7
