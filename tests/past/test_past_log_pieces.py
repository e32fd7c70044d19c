"""Goal: who replays a group's log, piece by piece, comes to what its machine is and was.

Method: three nodes on simulated machines and a client that has lived a known life; then the past is
asked of the cluster, as a user does it. Snapshots come every 50 entries, and bodies go when settled.
"""

import asyncio
import logging

import pytest
from support.node_files import whats, written
from support.replacing import ask as ask_to_replace
from support.replacing import wait_until_changed, wiped
from support.server_world import SECOND, ServerCluster
from support.small_segments import COUNT, SMALL, come_and_go, consume, publish

from raftq.base.limits import FEATURE_LEVEL
from raftq.base.wire import cbor, requests
from raftq.base.wire.errors import NotLeader
from raftq.base.wire.frames import FrameKind
from raftq.broker.queue.machine import QueueMachine
from raftq.errors import InvalidArgument, MomentOutOfRange, OffsetOutOfRange
from raftq.past.cluster import Cluster
from raftq.past.files import Files
from raftq.past.lives import history
from raftq.past.recorded_log import begin, replay_to
from raftq.past.states import queue_at

HOUR = 3_600 * SECOND


@pytest.fixture
def world():
    with ServerCluster(groups=1, tuning=SMALL) as made:
        made.leader(1)
        yield made


def ask(world, question, *arguments, **options):
    """What a question about the past is answered with, asked from the client's machine."""

    async def main():
        url = "raftq://" + ",".join(f"{name}:70" for name in world.names)
        async with Cluster(url, outside=world.client_environment) as cluster:
            return await question(cluster, *arguments, **options)

    task = world.client_process.spawn(main())
    world.until(task.done, 60)
    return task.result()


def test_every_replay_comes_to_the_machine_that_is_there(world):
    wire = world.connect()
    queue = wire.create("jobs")
    session = wire.open_session(1)
    publish(wire, queue, range(70))
    consume(wire, session, queue, keep={3})
    publish(wire, queue, range(70, 130))
    world.until(lambda: world.digests_agree(1))
    group = world.group(world.leader(1), 1)

    async def digests(cluster):
        record = cluster.record(1)
        extent = await record.extent()
        found = []
        for start in extent.starts:
            replay = await begin(record, QueueMachine(), start)
            async for entry in record.entries(start, extent.last):
                replay.apply(entry)
            found.append((start.index, replay.index, replay.machine.digest()))
        return found

    found = ask(world, digests)
    assert [start for start, *_ in found] == [0, 50, 100]
    now = group.applied_index, group.machine.digest()
    assert {tuple(row) for _, *row in found} == {now}


def test_a_life_goes_on_under_another_leader(world):
    wire = world.connect("n1")
    queue = wire.create("jobs", delivery_limit=2, visibility_timeout=5)
    session = wire.open_session(1)
    publish(wire, queue, [1])
    first = wire.receive(session, queue)
    wire.settle(session, queue, first, requests.NACK, reason="boom", time_us=SECOND)
    world.run(1.5)
    assert wire.receive(session, queue).deliveries
    gone = world.leader(1)
    world.kill(gone)
    world.leader(1)
    world.run(12)
    wire = world.connect(next(iter(world.nodes)))
    wire.control(do="redrive", name="jobs", subscription="default", dry_run=False)
    session = wire.open_session(1)
    wire.settle(session, queue, wire.receive(session, queue))
    events = ask(world, history, "jobs", 0)
    assert [what for what in whats(events) if what != "extended"] == [
        *("published", "delivered", "nacked", "ready", "delivered", "expired", "dead"),
        *("redriven", "delivered", "acknowledged"),
    ]
    terms = [event.term for event in events]
    assert terms == sorted(terms)
    assert terms[0] < terms[-1]
    dead = next(event for event in events if event.what == "dead")
    assert (dead.reason, dead.error) == ("delivery_limit", "boom")
    for event in events:
        (then,) = ask(world, queue_at, "jobs", index=event.index)
        assert (then.index, then.log_time) == (event.index, event.log_time)


def test_a_query_of_truncated_history_is_out_of_range(world):
    wire = world.connect()
    queue = wire.create("jobs", audit_retention=0)
    session = wire.open_session(1)
    publish(wire, queue, range(COUNT))
    consume(wire, session, queue, keep={0})
    come_and_go(world, wire, session, queue)
    extent = ask(world, lambda cluster: cluster.record(1).extent())
    assert extent.starts[0].index > COUNT
    with pytest.raises(MomentOutOfRange, match=f"gone; .* from entry {extent.starts[0].index} "):
        ask(world, queue_at, "jobs", index=extent.starts[0].index - 1)
    with pytest.raises(MomentOutOfRange, match="is gone"):
        ask(world, queue_at, "jobs", time=(extent.since - 1) / SECOND)
    (then,) = ask(world, queue_at, "jobs", time=extent.since / SECOND)
    assert then.index == extent.starts[0].index
    with pytest.raises(OffsetOutOfRange, match=r"offset 5 .* is settled and .* retained; .* from"):
        ask(world, history, "jobs", 5)


def test_the_past_reaches_back_about_as_far_as_settled_messages_are_kept(world):
    wire = world.connect()
    queue = wire.create("jobs", audit_retention=20)
    session = wire.open_session(1)
    for number in range(300):
        publish(wire, queue, [number])
        consume(wire, session, queue)
        world.run(0.15)
    extent = ask(world, lambda cluster: cluster.record(1).extent())
    assert extent.starts[0].index > 100
    assert 18 < (extent.until - extent.since) / SECOND < 35
    events = ask(world, history, "jobs", 200)
    assert whats(events) == ["published", "delivered", "acknowledged"]


def test_a_message_that_is_still_needed_tells_what_the_machine_remembers(world):
    wire = world.connect()
    queue = wire.create("jobs", audit_retention=0)
    session = wire.open_session(1)
    publish(wire, queue, range(COUNT))
    taken = wire.receive(session, queue, max_messages=1)
    wire.settle(session, queue, taken, requests.NACK, reason="boom", reject=True)
    consume(wire, session, queue)
    come_and_go(world, wire, session, queue)
    events = ask(world, history, "jobs", 0)
    assert whats(events) == ["published", "delivered", "rejected", "dead", "found"]
    published, *_, dead, found = events
    assert published.index < found.index
    assert (dead.log_time, dead.index, dead.reason, dead.error) == (
        events[2].log_time, None, "rejected", "boom",
    )  # fmt: skip
    assert (found.state, found.index) == ("dead", ask(world, replayable).index)


async def replayable(source):
    return (await source.record(1).extent()).starts[0]


def replaced(world, group):
    """A node that does not lead has lost its disk, and its new replica begins with a snapshot."""
    victim = next(name for name in world.names if name != world.leader(group))
    for name in world.names:
        log = world.group(name, group).raft.log
        # As if many megabytes had come since: what is not in memory is given as a snapshot.
        log._bytes += 1 << 30
        log.evict(log.last_index)
        log._bytes -= 1 << 30
    wiped(world, victim)
    ask_to_replace(world, victim)
    hosted = world.nodes[victim].host.groups
    world.until(lambda: group in hosted and hosted[group].log.holes, 20)
    return victim


def led_by_a_replacement(world, group):
    """The new replica gets what lies before its snapshot, too, and leads."""
    victim = replaced(world, group)
    wait_until_changed(world, victim)
    world.until(lambda: world.digests_agree(group))
    late = world.group(victim, group)
    world.until(lambda: not late.maintenance.repair.health, 30)
    leader = world.leader(group)
    world.machines[leader].process.call(world.group(leader, group).transfer, victim)
    world.until(lambda: late.leading)
    return late.log


@pytest.mark.parametrize("retention", [3_600, 0])
def test_the_past_of_a_replaced_node_begins_where_its_log_is_whole(retention, tmp_path, caplog):
    with ServerCluster(tuning=SMALL) as world:
        wire = world.connect()
        wire.create("kept", partitions=3)
        queue = wire.create("jobs", audit_retention=retention)
        group = queue["partitions"][0]["group"]
        wire = world.connect(world.leader(group))
        session = wire.open_session(group)
        publish(wire, queue, range(COUNT))
        consume(wire, session, queue, keep={0})
        come_and_go(world, wire, session, queue)
        caplog.set_level(logging.INFO)
        log = led_by_a_replacement(world, group)
        assert "fetching history" in caplog.text
        assert "history fetched" in caplog.text
        assert "damage" not in caplog.text

        async def starts(source):
            return (await source.record(group).extent()).starts

        live = ask(world, starts)
        stored = asyncio.run(starts(Files(written(world, tmp_path) / world.leader(group))))
        # A snapshot can be finished between the two.
        assert stored in {live, ask(world, starts)}
        assert (log.compaction.base.index == 0) == bool(retention)
        assert log.first_index > COUNT, "it began with a snapshot"
        if retention:
            assert live[0].index == 0
            events = ask(world, history, "jobs", 5)
            assert whats(events) == ["published", "delivered", "acknowledged"]
            (then,) = ask(world, queue_at, "jobs", index=events[0].index)
            assert then.next_offset == 6
        else:
            assert live[0].index > COUNT, "bodies before that are gone"
            assert whats(ask(world, history, "jobs", 0))[0] == "published"
            with pytest.raises(MomentOutOfRange, match="is gone"):
                ask(world, queue_at, "jobs", index=live[0].index - 1)


def test_damage_is_told_also_while_history_is_fetched(caplog):
    with ServerCluster(tuning=SMALL) as world:
        wire = world.connect()
        queue = wire.create("jobs")
        group = queue["partitions"][0]["group"]
        publish(world.connect(world.leader(group)), queue, range(COUNT))
        victim = replaced(world, group)
        assert "damage" not in caplog.text
        late = world.group(victim, group)
        late.log._damage.note("a bit has rotted")
        world.until(lambda: not late.maintenance.repair.health, 30)
        errors = [each.msg for each in caplog.records if each.levelno >= logging.ERROR]
        # A node that the cluster does not know yet may also have said that it cannot begin one.
        (told,) = [error for error in errors if "found" in error]
        assert (told["event"], told["found"]) == ("damage found, repairing", "a bit has rotted")


def test_no_replay_begins_before_an_entry_that_is_lost(world):
    wire = world.connect()
    publish(wire, wire.create("jobs"), range(130))
    log = world.group(world.leader(1), 1).log
    log._contents.lose(60, 61)
    extent = ask(world, lambda cluster: cluster.record(1).extent())
    assert [start.index for start in extent.starts] == [100]


def test_files_tell_what_the_cluster_tells(world, tmp_path):
    wire = world.connect()
    kept, queue = wire.create("kept"), wire.create("jobs", audit_retention=0)
    session = wire.open_session(1)
    publish(wire, kept, range(5))
    publish(wire, queue, range(COUNT))
    consume(wire, session, queue, keep={0})
    come_and_go(world, wire, session, queue)
    publish(wire, queue, [COUNT + 60])
    consume(wire, session, queue)
    world.run(1)
    files = Files(written(world, tmp_path))
    extent, offline = ask(world, replayable), asyncio.run(replayable(files))
    assert extent == offline
    last = COUNT + 60
    told = asyncio.run(history(files, "jobs", last))
    assert whats(told) == ["published", "delivered", "acknowledged"]
    assert told == ask(world, history, "jobs", last)
    assert asyncio.run(history(files, "kept", 3)) == ask(world, history, "kept", 3)
    for index in (extent.index, told[0].index, told[1].index):
        assert asyncio.run(queue_at(files, "jobs", index=index)) == ask(world, queue_at, "jobs", index=index)
    with pytest.raises(MomentOutOfRange, match="is gone"):
        asyncio.run(queue_at(files, "jobs", index=extent.index - 1))
    with pytest.raises(OffsetOutOfRange, match="no longer retained"):
        asyncio.run(history(files, "jobs", 5))


def test_files_tell_of_a_queue_that_was_deleted_and_made_again(world, tmp_path):
    wire = world.connect()
    queue = wire.create("jobs")
    publish(wire, queue, range(2))
    world.run(1)
    before = world.machines["client"].clock.wall() / SECOND
    world.run(1)
    wire.control(do="delete_queue", name="jobs", force=True)
    world.run(1)
    files = Files(written(world, tmp_path / "deleted"))
    assert whats(asyncio.run(history(files, "jobs", 1))) == ["published", "unsubscribed"]
    wire.create("jobs")
    world.run(1)
    files = Files(written(world, tmp_path / "again"))
    (then,) = asyncio.run(queue_at(files, "jobs", time=before))
    assert then.next_offset == 2
    with pytest.raises(OffsetOutOfRange, match="ends at 0"):
        asyncio.run(history(files, "jobs", 1))


def test_moments_that_are_not_there_are_refused_with_the_range_that_is(world):
    wire = world.connect()
    queue = wire.create("jobs")
    publish(wire, queue, range(3))
    last = world.group(world.leader(1), 1).applied_index
    for wrong in (0, last + 1):
        with pytest.raises(MomentOutOfRange, match=rf"from entry 1 \(.*\) to entry {last} \("):
            ask(world, queue_at, "jobs", index=wrong)
    for wrong in (1, 10_000_000_000):
        with pytest.raises(MomentOutOfRange, match=r"from entry 1 \("):
            ask(world, queue_at, "jobs", time=wrong)
    with pytest.raises(OffsetOutOfRange, match=r"offset 3 .* does not exist yet; .* ends at 3"):
        ask(world, history, "jobs", 3)
    for options in ({}, {"index": 1, "time": 1}, {"index": 1, "partition": 1}):
        with pytest.raises(InvalidArgument):
            ask(world, queue_at, "jobs", **options)


def test_an_index_is_of_one_group():
    with ServerCluster(groups=2) as world:
        wire = world.connect()
        queue = wire.create("jobs", partitions=2)
        publish(wire, queue, range(2))
        with pytest.raises(InvalidArgument, match="name a partition, or a time"):
            ask(world, queue_at, "jobs", index=3)
        with pytest.raises(InvalidArgument, match="has 2 partitions; choose one"):
            ask(world, history, "jobs", 0)
        (then,) = ask(world, queue_at, "jobs", index=2, partition=1)
        assert (then.partition, then.index) == (1, 2)
        world.run(0.2)  # The client's clock can be behind the nodes'.
        now = world.machines["client"].clock.wall()
        world.run(0.2)  # Or ahead.
        found = ask(world, queue_at, "jobs", time=now / SECOND)
        assert [each.next_offset for each in found] == [2, 0]


def test_pieces_are_charged_to_the_catch_up_budget(world):
    wire = world.connect(world.leader(1))
    queue = wire.create("jobs")
    publish(wire, queue, range(COUNT))
    budget = world.nodes[world.leader(1)].host.catch_up
    before = budget.spent_bytes

    async def to_the_end(cluster):
        record = cluster.record(1)
        return await replay_to(record, QueueMachine(), index=49)

    ask(world, to_the_end)
    assert budget.spent_bytes - before > 40 * 4_096
    begun = world.loop.now
    budget._left = -8 * (1 << 20)
    ask(world, to_the_end)
    assert world.loop.now - begun > 15_000, "it waits until the budget is earned again"
    budget._left = -100 * (1 << 20)
    heard = wire.ask(FrameKind.CONTROL, cbor.encode({"do": "log_entries", "group": 1, "first": 1}))
    world.run(0.01)
    wire.transport.abort()
    world.run(0.01)
    before = budget.spent_bytes
    world.run(5)
    assert not heard
    assert budget.spent_bytes == before, "nothing is read for who has left"


def test_a_leader_that_is_cut_off_reports_no_extent(world):
    leader = world.leader(1)
    wire = world.connect(leader)
    wire.control(do="log_extent", group=1, level=FEATURE_LEVEL)
    world.isolate(leader)
    with pytest.raises(NotLeader):
        wire.try_control(do="log_extent", group=1, level=FEATURE_LEVEL)


def ask_for_entries(wire):
    return wire.ask(FrameKind.CONTROL, cbor.encode({"do": "log_entries", "group": 1, "first": 1}))


def test_requests_that_wait_for_the_budget_are_served_in_order(world):
    leader = world.leader(1)
    wire = world.connect(leader)
    publish(wire, wire.create("jobs"), range(COUNT))
    world.nodes[leader].host.catch_up._left = -8 * (1 << 20)
    asked, served = [ask_for_entries(wire) for _ in range(20)], []

    def are_all_served():
        served.append([bool(each) for each in asked])
        return all(asked)

    world.until(are_all_served)
    assert all(each == sorted(each, reverse=True) for each in served)
    assert any(each[0] and not each[-1] for each in served), "each turn is paid for first"
    assert {each[0][0] for each in asked} == {FrameKind.CONTROLLED}


def test_a_request_that_waited_for_the_budget_goes_to_the_new_leader(world):
    old = world.leader(1)
    wire = world.connect(old)
    wire.create("jobs")
    budget = world.nodes[old].host.catch_up
    budget._left = -100 * (1 << 20)
    heard = ask_for_entries(wire)
    world.run(0.01)
    group = world.group(old, 1)
    group.transfer(next(name for name in world.names if name != old))
    world.until(lambda: not group.leading)
    assert not heard
    before = budget.spent_bytes
    assert cbor.decode(wire.reply(heard)[1])["entries"]
    assert budget.spent_bytes == before
