"""Goal: whoever asks why a queue is not moving hears the reason, from any node, for each one there is.

Method: whole nodes on simulated machines, brought into each situation; some with the real client.
"""

import asyncio
import re
from pathlib import Path

import pytest
from support.server_world import CLIENT_PORT, NAMES, SECOND, ServerCluster

from raftq.base.limits import DISK_RESERVE_BYTES
from raftq.base.wire import requests
from raftq.broker.presence.replica import StatusReplica
from raftq.broker.server.admin import why_reasons
from raftq.broker.server.admin.why_reasons import _SLOW
from raftq.client.client import AsyncClient
from raftq.errors import InvalidArgument, QueueNotFound

BOARD_SECONDS = 6
STILL_SECONDS = 7
"""After so long without anything handed out or settled, a queue stands still."""


@pytest.fixture
def world():
    with ServerCluster(groups=1) as world:
        client = world.connect("n1")
        world.queue = client.create("q", partitions=2)
        world.number = world.queue["partitions"][0]["group"]
        world.chief = world.leader(world.number)
        world.others = [name for name in NAMES if name != world.chief]
        world.client = world.connect(world.chief)
        world.run(BOARD_SECONDS)
        yield world
        assert world.failures == []


def why(world, *, at=None, subscription="default"):
    """The reasons by their codes, most important first; the same from any node."""
    asked = world.connect(at or world.others[0])
    found = asked.try_control(do="why", name="q", subscription=subscription)["reasons"]
    return {each["code"]: each for each in found}


def first(world, code, **options):
    """The text and the facts of the first reason, which has this code."""
    found = next(iter(why(world, **options).values()))
    assert found["code"] == code, found["text"]
    return found["text"], found["facts"]


def publish(world, count=5):
    world.client.publish(world.queue, [b"x"] * count)


def consumer(world, name=None):
    client = world.connect(name or world.chief)
    return client, client.open_session(world.number)


# --- One for each reason ------------------------------------------------------------------------------


def test_empty(world):
    text, facts = first(world, "empty")
    assert facts == {"settled": 0, "dead": 0}
    publish(world, 2)
    client, session = consumer(world)
    delivered = client.receive(session, world.queue)
    client.settle(session, world.queue, delivered, requests.NACK, reject=True)
    world.run(STILL_SECONDS)
    text, facts = first(world, "empty")
    assert facts == {"settled": 0, "dead": 2}
    assert "raftq dead list q" in text


def test_no_consumer(world):
    publish(world)
    text, facts = first(world, "no_consumer")
    assert "5 messages are ready, and no consumer is connected" in text
    assert (facts["ready"], facts["consumers"], facts["unheard"]) == (5, 0, [])


@pytest.mark.parametrize("by_another_node", [False, True])
def test_no_credit(world, by_another_node):
    publish(world)
    client, session = consumer(world, world.others[1] if by_another_node else None)
    client.receive(session, world.queue, max_messages=3)
    world.run(STILL_SECONDS)
    text, facts = first(world, "no_credit")
    assert (facts["ready"], facts["consumers"], facts["in_flight"]) == (2, 1, 3)
    (holder,) = facts["holders"]
    host, port = client.transport.get_extra_info("sockname")
    assert holder == {"consumer": f"{host}:{port}", "messages": 3}
    assert f"{host}:{port} holds 3" in text
    client.transport.close()
    world.run(3)
    assert first(world, "no_consumer")[1]["ready"] == 5


def test_connected_and_doing_something_else(world):
    client, session = consumer(world)
    client.receive(session, world.queue)
    publish(world)
    world.run(STILL_SECONDS)
    text, facts = first(world, "no_credit")
    assert (facts["in_flight"], facts["holders"]) == (0, [])
    assert "neither holding nor requesting" in text


def test_handing_out(world, monkeypatch):
    """Messages are ready and a consumer waits: that lasts only if the node forgot to wake it."""
    node = world.nodes[world.chief]
    monkeypatch.setattr(node.receive_handler, "available", lambda *_: None)
    node.host.groups[world.number].proposals.trailer = None
    client, session = consumer(world)
    client.ask_receive(session, world.queue, wait_us=60 * SECOND)
    world.run(1)
    publish(world)
    _, facts = first(world, "handing_out")
    assert facts["waiting"] == 1


def test_key_blocked(world):
    queue = world.connect("n1").create("q2", ordering="key")
    group = queue["partitions"][0]["group"]
    client = world.connect(world.leader(group))
    client.publish(queue, [b"1", b"2", b"3"], keys=[b"a"] * 3)
    client.receive(client.open_session(group), queue, max_messages=1)
    world.run(STILL_SECONDS)
    found = client.try_control(do="why", name="q2", subscription="default")["reasons"]
    assert [each["code"] for each in found] == ["key_blocked", "in_flight"]
    assert "1 waits for 0" in found[0]["text"]
    assert found[0]["facts"]["blocked"][0]["messages"] == 2


def reasons_behind(world, messages, *, config=None, **options):
    """The reasons while a receive waits, and another key's message is behind so many of one key."""
    queue = world.connect("n1").create("q2", ordering="key", **config or {})
    group = queue["partitions"][0]["group"]
    client = world.connect(world.leader(group))
    for _ in range(2):
        client.publish(queue, [b"x"] * (messages // 2), keys=[b"hot"] * (messages // 2), **options)
    client.publish(queue, [b"x"], keys=[b"other"])
    session = client.open_session(group)
    client.receive(session, queue, max_messages=1)
    client.ask_receive(session, queue, wait_us=60 * SECOND)
    world.run(STILL_SECONDS)
    return client.try_control(do="why", name="q2", subscription="default")["reasons"]


def test_an_sqs_fifo_queue_names_its_own_window(world):
    reason, _ = reasons_behind(world, 124_000, config={"semantics": "sqs"})
    assert "120,000" in reason["text"]
    assert "feature level" not in reason["text"]


@pytest.mark.parametrize("config", [{}, {"semantics": "sqs"}])
def test_no_window_is_blamed_while_free_keys_are_delivered(world, config):
    blocked, in_flight = reasons_behind(world, 70_000, config=config)
    assert (blocked["code"], in_flight["facts"]["in_flight"]) == ("key_blocked", 2)
    assert "window" not in blocked["facts"]


def test_indexing(world, monkeypatch):
    monkeypatch.setattr("raftq.broker.queue.ordering.traits.SCAN_WORK", 1)
    monkeypatch.setattr("raftq.broker.queue.ordering.per_key._LOOK_AHEAD", 1)
    queue = world.connect("n1").create("q2", ordering="key", priorities=2)
    client = world.connect(world.leader(queue["partitions"][0]["group"]))
    client.publish(queue, [b"x"] * 200, keys=[b"a"] * 200, priorities=[0, 1] * 100)

    def code():
        return client.try_control(do="why", name="q2", subscription="default")["reasons"][0]["code"]

    world.run(0.05)
    assert code() == "indexing"
    world.run(STILL_SECONDS)
    assert code() == "no_consumer"


def test_in_flight(world):
    publish(world)
    client, session = consumer(world)
    client.receive(session, world.queue)
    world.run(STILL_SECONDS)
    text, facts = first(world, "in_flight")
    now = world.group(world.chief, world.number).raft.log_time()
    assert 20 * SECOND < facts["until"] - now < 30 * SECOND
    assert facts["holders"][0]["messages"] == 5
    assert "UTC (in 2" in text


def test_delayed(world):
    publish(world)
    client, session = consumer(world)
    delivered = client.receive(session, world.queue)
    client.settle(session, world.queue, delivered, requests.NACK, time_us=3 * 3_600 * SECOND)
    world.run(STILL_SECONDS)
    text, facts = first(world, "delayed")
    assert facts["delayed"] == 5
    assert "(in 3 h)" in text


def test_moving(world):
    client, session = consumer(world)
    for _ in range(10):
        publish(world, 20)
        client.settle(session, world.queue, client.receive(session, world.queue))
        world.run(0.5)
    text, facts = first(world, "moving")
    assert 30 < facts["settled"] < 45
    assert 30 < facts["published"] < 45
    assert "messages are delivered" in text
    world.run(STILL_SECONDS)
    first(world, "empty")


def test_no_leader(world):
    publish(world)
    for name in (*world.others[1:], world.chief):
        world.kill(name)
    world.run(30)
    text, facts = first(world, "no_leader", at=world.others[0])
    assert facts["partitions"] == [0, 1]
    assert facts["missing"] == sorted(set(NAMES) - {world.others[0]})
    assert 25 * SECOND < facts["since_us"] < 31 * SECOND
    assert "cannot be reached. Start the nodes that are down" in text


def test_a_damaged_replica_is_named_after_what_matters_more(world):
    publish(world)
    world.group(world.others[1], world.number).quarantine("a test")
    world.run(4)
    found = why(world)
    assert list(found) == ["no_consumer", "replica_damaged"]
    assert found["replica_damaged"]["facts"]["node"] == world.others[1]
    assert "the queue is available" in found["replica_damaged"]["text"]


def test_damaged_replicas_come_first_where_nobody_leads(world):
    for name in NAMES:
        world.group(name, world.number).quarantine("a test")
    world.run(2)
    found = why(world)
    assert list(found) == ["no_leader", "replica_damaged"]
    assert "quarantined: a test" in found["replica_damaged"]["text"]


def test_disk_full(world):
    for machine in world.machines.values():
        machine.disk.capacity_bytes = machine.disk.used_bytes + DISK_RESERVE_BYTES // 2
    world.run(3)
    found = why(world)
    assert list(found) == ["disk_full", "empty"]
    assert found["disk_full"]["facts"]["node"] == world.leader(world.number)
    assert "free some space" in found["disk_full"]["text"]


def test_what_the_board_does_not_know_is_not_guessed(world, monkeypatch):
    publish(world)
    monkeypatch.setattr(StatusReplica, "receive", lambda *_: None)
    world.run(20)
    text, facts = first(world, "consumers_unknown")
    assert facts["unheard"] == sorted(set(NAMES) - {world.others[0]})
    assert "is not known" in text


def test_a_node_that_is_gone_cannot_be_asked(world):
    publish(world)
    world.kill(world.others[1])
    world.run(20)
    text, facts = first(world, "no_consumer")
    assert facts["unheard"] == [world.others[1]]
    assert f"({world.others[1]} cannot be reached)" in text


def test_another_subscription(world):
    with pytest.raises(InvalidArgument, match="only default"):
        why(world, subscription="billing")
    with pytest.raises(QueueNotFound):
        world.client.try_control(do="why", name="none", subscription="default")


# --- With the real client -----------------------------------------------------------------------------


def test_consumers_stop_receiving_and_anybody_can_say_why(world):
    """A handler hangs, so its consumer takes nothing more, while it looks alive and messages wait."""
    url = f"raftq://{','.join(f'{name}:{CLIENT_PORT}' for name in NAMES)}"
    hangs = asyncio.Event()
    handled = []

    async def work():
        async with AsyncClient(url, outside=world.client_environment) as client:
            await client.send_many("q", [b"%d" % number for number in range(100)])
            async with client.consumer("q", prefetch=10) as jobs:
                async for message in jobs:
                    if len(handled) == 25:
                        await hangs.wait()
                    await message.ack()
                    handled.append(message.body)
                    if len(handled) == 100:
                        return

    task = world.client_process.spawn(work())
    world.run(120)
    assert len(handled) == 25
    text, facts = first(world, "no_credit")
    assert facts["ready"] + facts["in_flight"] == 75
    assert sum(holder["messages"] for holder in facts["holders"]) == facts["in_flight"] <= 10
    assert "at the prefetch limit" in text
    assert "client (pid 1)" in text, "it names the machine where the program runs"
    world.loop.call_soon(hangs.set)
    world.until(task.done, 30)
    task.result()
    assert first(world, "moving")[1]["ready"] == 0


async def consumers_and_reason(client, name):
    [stats] = await client.queue_stats(name)
    return stats.subscriptions["default"].consumers, (await client.why(name))[0]


def test_lease_clients_count_while_they_wait_work_or_poll(world):
    async def scenario(client):
        await client.create_queue("jobs", visibility_timeout=3600)
        polls = [client.lease("jobs", wait=10) for _ in range(3)]
        polling = asyncio.gather(*polls)
        await asyncio.sleep(BOARD_SECONDS)
        assert (await consumers_and_reason(client, "jobs"))[0] == 3
        await polling
        await client.send_many("jobs", [b"x"] * 30)
        await asyncio.sleep(STILL_SECONDS)
        count, reason = await consumers_and_reason(client, "jobs")
        assert (count, reason.code) == (1, "no_credit")
        assert "between two polls" in reason.text

        held = await asyncio.gather(*(client.lease("jobs", max_messages=2) for _ in range(5)))
        await asyncio.sleep(31)
        count, reason = await consumers_and_reason(client, "jobs")
        assert (count, reason.facts["consumers"]) == (5, 5)
        assert "5 consumers are busy" in reason.text

        await client.ack_leases("jobs", [each.handle for some in held for each in some])
        await asyncio.sleep(31)
        count, reason = await consumers_and_reason(client, "jobs")
        assert (count, reason.code) == (0, "no_consumer")

    world.carry_out(scenario)


@pytest.mark.soak_cases("0-bursts0-False")
@pytest.mark.parametrize(
    ("backlog", "bursts", "is_growing"),
    [
        (0, [40, 0, 0, 0], False),
        (0, [100, *[0] * 9], False),
        (200, [9, 12, 10, 8, 11], False),
        (200, [40, 0, 0, 0], False),
        (0, [25], True),
    ],
)
def test_only_a_queue_that_falls_behind_is_growing(world, backlog, bursts, is_growing):
    """Each second a burst is published, and up to ten messages are processed."""

    async def scenario(client):
        await client.create_queue("jobs")
        told = []
        # Growth is told only once the oldest message has waited well beyond the rates' window.
        unasked = backlog // 10 + (15 if is_growing else 10)
        for second in range(unasked + 10):
            if count := bursts[second % len(bursts)]:
                await client.send_many("jobs", [b"x"] * count)
            if second >= backlog // 10:
                await client.ack(await client.receive("jobs", max_messages=10))
            if second >= unasked:
                told.append("is growing" in (await client.why("jobs"))[0].text)
            await asyncio.sleep(1)
        assert told == [is_growing] * 10

    world.carry_out(scenario)


def test_more_consumers_are_not_advised_for_one_busy_key(world):
    async def scenario(client):
        await client.create_queue("jobs", ordering="key")
        for _ in range(10):
            await client.send_many("jobs", [b"x"] * 10, keys=[b"k"] * 10)
            await client.ack(await client.receive("jobs"))
            await asyncio.sleep(1)
        await client.receive("jobs")
        oldest, reason = await client.why("jobs")
        assert oldest.facts["oldest"]["key"] == "k"
        assert "is growing" in reason.text
        assert "more consumers will not help" in reason.text

    world.carry_out(scenario)


def test_deliveries_that_only_time_out_are_called_failing(world):
    async def scenario(client):
        await client.create_queue("jobs", delivery_limit=None)
        await client.send_many("jobs", [b"x"] * 5)
        told = []
        for _ in range(2):
            leases = await client.lease("jobs", max_messages=5, visibility_timeout=1, wait=3)
            told.append("none is settled" in (await client.why("jobs"))[0].text)
        await client.ack_leases("jobs", [leases[0].handle])
        assert [*told, (await client.why("jobs"))[0].facts["failing"]] == [False, True, False]

    world.carry_out(scenario)


def test_describe_queue_shows_waiting_consumers_holders_and_the_next_expiry(world):
    client, session = consumer(world)
    client.ask_receive(session, world.queue, wait_us=60 * SECOND, notify_only=True)
    world.run(1)

    def outlook():
        return world.client.control(do="describe_queue", name="q")["outlooks"]["default"]

    assert outlook()["waiting"] == 1
    publish(world)
    world.run(10)
    found = outlook()
    assert 9 * SECOND < found["now"] - found["oldest_ready_at"] < 12 * SECOND
    assert (found["waiting"], found["next_due"], found["next_expiry"]) == (0, None, None)
    client.receive(session, world.queue, max_messages=2)
    found = outlook()
    assert 29 * SECOND < found["next_expiry"] - found["now"] <= 30 * SECOND
    assert found["holders"] == [[world.number, session.id, 2, found["next_expiry"]]]
    assert found["rates"]["delivered"] > 0


def test_every_code_is_explained_to_operators():
    root = Path(__file__).parents[3]
    admin = root / "raftq" / "broker" / "server" / "admin"
    source = (admin / "why_reasons.py").read_text(encoding="utf-8")
    page = (root / "docs/operating/monitoring.md").read_text(encoding="utf-8")
    cells = re.findall(r"^\| (.+?) \|", page.partition("## A queue that does not move\n")[2], re.MULTILINE)
    codes = set(re.findall(r'Reason\(\s*"(\w+)"', source))
    assert len(codes) == 26
    slow = [code for code, _ in _SLOW.values()]
    assert {*codes, "paused", *why_reasons._CAUSES, *slow} == set(re.findall(r"`(\w+)`", "".join(cells)))
