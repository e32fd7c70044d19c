"""Long lists are paged on the wire, and the client's calls return them whole."""

import asyncio

import pytest
from support.secured_world import SecuredWorld

from raftq import InvalidArgument
from raftq.base.limits import MAX_CURSORS
from raftq.base.wire import cbor
from raftq.base.wire import operations as ops
from raftq.broker.queue.administration.operations import MAX_SUBSCRIPTIONS
from raftq.broker.server.admin import reply_pages
from raftq.client.transport.routing import fetch_status


@pytest.fixture
def world(monkeypatch):
    for name, size in {
        "queue_operations.PAGE_BYTES": 1_000,
        "describe_queue.PAGE_SUBSCRIPTIONS": 5,
        "group_description.PAGE_SUBSCRIPTIONS": 3,
        "queue_stats.PAGE_SUBSCRIPTIONS": 2,
        "offset_operations.PAGE_CURSOR_PARTITIONS": 3,
        "cluster_status.PAGE_GROUPS": 2,
    }.items():
        monkeypatch.setattr(f"raftq.broker.server.admin.{name}", size)
    with SecuredWorld(groups=2) as world:
        yield world


def test_queues_are_listed_in_pages(world):
    admin, names = world.login(), [f"{owner}-{n}" for n in range(4) for owner in ("ann", "bob")]
    for name in names:
        admin.control(do="create_queue", name=name, config={"labels": {"note": "x" * 250}})
    world.add_user("ann", send="ann-*")
    assert len(admin.control(do="list_queues", after=-1)["queues"]) < len(names)
    assert [each["name"] for each in admin.control(do="list_queues")["queues"]] == names
    for user, expected in (("admin", names), ("ann", names[::2])):
        assert [each.name for each in world.call(lambda c: c.list_queues(), user)] == expected
    assert len(admin.control(do="queue_stats")["queues"]) == 2
    assert [each.name for each in world.call(lambda c: c.queue_stats())] == sorted(names)


def test_partitions_cursors_and_groups_are_listed_in_pages(world):
    admin = world.login()
    admin.control(do="create_queue", name="wide", config={"partitions": 9})
    admin.control(do="subscribe", name="wide", subscription="billing", start="earliest")
    for number in range(9):
        admin.control(do="commit_cursor", name="wide", partition=number, cursor="c", offset=0)
    world.call(lambda c: c.send_many("wide", [b"x"] * 7))

    assert len(admin.control(do="describe_queue", name="wide", after=-1)["partitions"]) <= 3
    assert len(admin.control(do="describe_queue", name="wide")["partitions"]) == 9
    described = world.call(lambda c: c.describe_queue("wide", subscription="billing"))
    assert [each.partition for each in described.partitions] == list(range(9))
    assert described.ready == 7
    assert described.outlook.oldest_ready_age is not None

    assert len(admin.control(do="cursors", name="wide", after=-1)["cursors"]["c"]) == 3
    assert world.call(lambda c: c.cursors("wide")) == {"c": dict.fromkeys(range(9), 0)}

    assert len(admin.control(do="status", after=-1)["placement"]) == 2
    status = world.call(lambda c: c.status())
    assert status.keys() == admin.control(do="status").keys()
    for name in ("groups", "placement"):
        assert sorted(each["group"] for each in status[name]) == [0, 1, 2]


def test_why_fetches_only_the_subscription_in_question(world, monkeypatch):
    admin = world.login()
    admin.control(do="create_queue", name="wide", config={"partitions": 8})
    for number in range(12):
        admin.control(do="subscribe", name="wide", subscription=f"s{number}", start="earliest")
    world.call(lambda c: c.send_many("wide", [b"x"] * 7))
    monkeypatch.setattr("raftq.broker.server.routing.node_calls.MAX_ANSWER_BYTES", 2_000)
    [reason] = admin.control(do="why", name="wide", subscription="s3")["reasons"]
    assert reason["facts"].get("ready") == 7
    with pytest.raises(InvalidArgument, match="only default, s0, s1"):
        admin.control(do="why", name="wide", subscription="typo")


def test_a_status_comes_from_one_node():
    nodes = ["n1", "n2", "n2", "n2"]

    async def call(request):
        ops.check_request(request)
        node, lists = nodes.pop(0), {"placement": [], "changing": [], "dead_groups": []}
        return {"node": node, "groups": [node], **lists, "next": 0 if request["after"] else None}

    assert asyncio.run(fetch_status(call))["groups"] == ["n2", "n2"]


def test_the_fullest_pages_can_be_decoded():
    assert 22 * (reply_pages.PAGE_SUBSCRIPTIONS + MAX_SUBSCRIPTIONS) < cbor.MAX_ITEMS * 0.6
    assert 4 * reply_pages.PAGE_CURSOR_PARTITIONS * MAX_CURSORS < cbor.MAX_ITEMS * 0.7
