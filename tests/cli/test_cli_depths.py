"""`raftq queue list` shows depths, and says so when it does not know one."""

import asyncio

import pytest

from raftq.base.wire import operations as ops
from raftq.broker.server.routing.server_call import ServerCall
from raftq.cli.queues import depths
from raftq.client.results import QueueSummary
from raftq.embedded import Cluster
from raftq.errors import NoQuorum


@pytest.mark.cluster
@pytest.mark.parametrize("fetched_max", [0, 1000])
def test_depths_are_listed(tmp_path, run, objects, monkeypatch, fetched_max):
    monkeypatch.setattr(depths, "FETCHED_MAX", fetched_max)
    with Cluster(1, data=tmp_path) as cluster, cluster.client() as client:
        client.create_queue("idle")
        client.create_queue("jobs", partitions=2)
        client.send_many("jobs", [b"x"] * 7)
        listed = objects("queue", "list", "--url", cluster.url)
        assert [(q["depth"], q["depth_is_partial"]) for q in listed] == [(0, False), (7, False)]
        table = run("queue", "list", "--url", cluster.url).stdout.splitlines()
        assert [line.split()[-1] for line in table] == ["depth", "0", "7"]


@pytest.mark.cluster
def test_lists_from_unconfirmed_metadata_are_refused(tmp_path, run, monkeypatch):
    async def unconfirmed(*_):
        return {"unconfirmed": True}

    with Cluster(1, data=tmp_path) as cluster, cluster.client() as client:
        client.create_queue("jobs")
        monkeypatch.setattr(ServerCall, "catch_up", unconfirmed)
        for command in ("queue", "list"), ("top",), ("job", "list"), ("job", "schedules"):
            result = run(*command, "--url", cluster.url, "--timeout", "0.3")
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
        for command in (("queue", "list"), ("top", "--sort", "name")):
            lines = run(*command, "--url", cluster.url).stdout.strip().splitlines()
            header, events, jobs = (line.lower().split() for line in lines[-3:])
            assert header[-2:] == ["retained", "lag"]
            assert events[-2:] == ["8", "7"]
            assert len(jobs) == len(events) - 2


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
    monkeypatch.setattr(depths, "FETCHED_MAX", 0)
    monkeypatch.setattr(depths, "PAGE_SECONDS", 0.05)
    states = enumerate(["active", "active", "active", "restoring"], 1)
    queues = [QueueSummary(f"q{number}", number, {}, 2, state) for number, state in states]
    found = asyncio.run(depths.fetch(Pages(*replies), queues, 30))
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
