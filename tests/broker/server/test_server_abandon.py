"""`cluster abandon` gives up only what is gone, and leaves the queues usable."""

from unittest.mock import patch

import pytest
from support.recovery_world import Disaster
from support.server_moves import held_at_fence, move, start_move
from support.server_world import ServerCluster
from support.small_segments import SMALL

from raftq.base.jumps import FIRST_FLOOR
from raftq.broker.metadata import work
from raftq.broker.server.controller import reconcile
from raftq.broker.server.controller.lost_groups import GroupRestarts
from raftq.broker.server.controller.partition_moves import PartitionMover
from raftq.broker.server.replicas import replica_manifest
from raftq.broker.server.replicas.replica_store import ReplicaStore
from raftq.errors import Busy, InvalidArgument, OffsetOutOfRange, StaleReceipt


@pytest.fixture
def world():
    """Three nodes with one group each. `node` hosts partition 0, in `lost_group`."""
    with Disaster(3, replication_factor=1) as world:
        world.lost_group = world.groups_of_q[0]
        (world.node,) = world.hosts(world.lost_group)
        world.send()
        yield world


def abandon(world, *groups, **options):
    return world.call(world.client.cluster.abandon(*groups, all_lost=not groups, **options))


def test_abandon_lists_the_losses_and_the_queue_works_again(world):
    world.lose(world.node)
    world.replace(world.node)
    plan = abandon(world, dry_run=True)
    assert world.metadata.group(world.lost_group).generation == 0
    done = abandon(world)
    (group,) = plan["groups"]
    assert FIRST_FLOOR < group["first_offset"] <= done["groups"][0]["first_offset"]
    assert done == plan | {"groups": [group | {"first_offset": done["groups"][0]["first_offset"]}]}
    assert group["group"] == world.lost_group
    assert group["partitions"] == [{"queue": "q", "partition": 0}]
    assert (plan["queues"], plan["kept"]) == (["q"], [])
    world.check_works(without=[b"0"])
    assert abandon(world)["groups"] == []


def test_many_partitions_are_configured_again_with_work_in_proportion(world, monkeypatch):
    def counted(queue, group, first):
        visits.append(queue)
        return next_work(queue, group, first)

    visits, next_work = [], work._next_work
    for number in range(60):
        world.call(world.client.create_queue(f"q{number}", partitions=3))
    world.lose(world.node)
    world.replace(world.node)
    monkeypatch.setattr(work, "_next_work", counted)
    monkeypatch.setattr(reconcile, "_IN_FLIGHT_MAX", 4)
    (group,) = abandon(world)["groups"]
    world.until(lambda: all(each.state == "active" for each in world.metadata.queues()))
    assert 50 < len(group["partitions"]) <= len(visits) < 4 * len(group["partitions"])


def test_abandon_refuses_groups_that_work_or_may_only_be_down(world):
    for group, says in ((0, "holds the metadata"), (9, "no group 9"), (1, "has a quorum")):
        with pytest.raises(InvalidArgument, match=says):
            abandon(world, group)
    with pytest.raises(InvalidArgument, match="has a quorum"):
        abandon(world, world.lost_group, lost=[world.node])
    with pytest.raises(InvalidArgument, match="called 'n9'"):
        abandon(world, lost=["n9"])
    world.kill(world.node)
    world.run(1)  # Until then the group may still count as led, and so is not looked at.
    for groups in ((), (world.lost_group,)):
        with pytest.raises(InvalidArgument, match=f"{world.node} may only be down"):
            abandon(world, *groups)
    world.start(world.node)
    world.run(5)  # The client pauses before it tries that node again.
    world.check_works()


def test_abandon_refuses_a_group_with_a_survivor():
    with Disaster(5) as world:
        world.send()
        world.run(1)
        *lost, survivor = world.hosts(1)
        world.lose(*lost)
        world.run(2)
        with pytest.raises(InvalidArgument, match=f"survives on {survivor}.*--group 1"):
            abandon(world, 1, lost=lost)


def test_a_node_that_was_declared_lost_keeps_its_copy_when_it_returns(world):
    world.kill(world.node)
    abandon(world, lost=[world.node])
    world.leader(world.lost_group)
    world.start(world.node)
    world.check_works(without=[b"0"])
    (name,) = replica_manifest.moved_aside(world.machines[world.node].disk)
    assert name.startswith(f"group-{world.lost_group}.forgot-")


def test_a_restarted_partition_has_the_filters_of_the_others(world):
    world.call(world.client.subscribe("q", "billing", filter={"type": "paid"}))
    world.lose(world.node)
    world.replace(world.node)
    abandon(world)
    for kind in "placed", "paid":
        world.call(world.client.send("q", kind.encode(), key=world.key(0), headers={"type": kind}))
    assert world.drain(subscription="billing") == [b"paid"]


def test_running_clients_go_on_and_nothing_old_names_something_new(world):
    client = world.client
    world.call(client.subscribe("q", "billing"))
    producer = world.call(client.producer("q", name="shop").open())
    world.call(producer.send(b"before", key=world.key(0)))
    held = []
    while len(held) < 4:
        held += world.call(client.receive("q", wait=1, visibility_timeout=600))
    old = [message for message in held if message.partition == 0]
    consumer = world.call(client.consumer("q", subscription="billing").open())
    assert len({world.call(anext(consumer)).body for _ in range(4)}) == 4
    reader = client.reader("q", partition=0, start=0)
    assert [world.call(anext(reader)).offset for _ in range(2)] == [0, 1]

    world.lose(world.node)
    world.run(1)
    sending = world.client_process.spawn(producer.send(b"after", key=world.key(0)))
    abandon(world, lost=[world.node])
    world.until(sending.done, 30)
    assert sending.result().offset == world.metadata.group(world.lost_group).floor
    world.new_client()
    (new,) = world.call(world.client.receive("q", wait=5))
    with pytest.raises(StaleReceipt):
        world.call(client.ack(old))
    world.call(world.client.ack([new]))
    while (message := world.call(anext(consumer))).partition:
        pass
    assert message.body == new.body == b"after"
    with pytest.raises(OffsetOutOfRange):
        world.call(anext(reader))
    assert world.call(anext(reader)).body == b"after"


def test_a_deletion_that_waited_for_the_group_finishes(world):
    world.lose(world.node)
    world.client_process.spawn(world.client.delete_queue("q", force=True))
    world.until(lambda: world.metadata.queue_by_name("q").state == "deleting")
    abandon(world, lost=[world.node])
    world.until(lambda: world.metadata.queue_by_name("q") is None)


def test_each_generation_starts_higher_and_survives_a_restart(world):
    highest = FIRST_FLOOR
    for _ in range(2):
        (node,) = world.hosts(world.lost_group)
        world.lose(node)
        world.replace(node)
        (group,) = abandon(world, world.lost_group)["groups"]
        receipt = world.call(world.client.send("q", b"x", key=world.key(0)))
        assert receipt.offset >= group["first_offset"] > highest
        highest = receipt.offset
    world.kill(*world.names)
    world.start()
    assert world.drain() == [b"1", b"2", b"x"]


def test_the_log_of_an_abandoned_group_is_truncated_like_any_other():
    with Disaster(1, tuning=SMALL) as world:
        world.call(world.client.update_queue("q", audit_retention=0))
        world.kill("n1")
        world.wipe("n1", below="group-1/")
        world.start("n1")
        world.until(lambda: world.metadata.group(1) and world.metadata.group(1).leaving)
        abandon(world, 1)
        for _ in range(30):
            world.call(world.client.send_many("q", [bytes(1_000)] * 10))
            assert len(world.drain()) == 10
        world.until(lambda: world.group("n1", 1).log.first_index > 1, 30)
        world.kill("n1")
        world.start("n1")
        assert world.call(world.client.send("q", b"x")).offset == world.metadata.group(1).floor + 300
        assert world.drain() == [b"x"]


def test_a_restarted_group_that_has_yet_to_open_is_not_taken_for_a_survivor(world, monkeypatch):
    run = ReplicaStore.run
    world.lose(world.node)
    world.replace(world.node)
    opens_at = world.loop.time() + 3

    def run_late(store, replica):
        return world.loop.time() < opens_at or run(store, replica)

    monkeypatch.setattr(ReplicaStore, "run", run_late)
    assert abandon(world)["groups"]
    world.until(lambda: world.metadata.group(world.lost_group).founder is None)
    assert world.loop.time() < opens_at
    assert abandon(world)["groups"] == []
    world.check_works(without=[b"0"])


def test_a_restarted_group_that_cannot_open_holds_up_no_other(world, monkeypatch):
    world.lose(world.node)
    world.replace(world.node)
    monkeypatch.setattr(ReplicaStore, "run", lambda *_: True)
    [restarted] = abandon(world)["groups"]
    world.run(2)
    other = next(each for each in (1, 2, 3) if set(world.hosts(each)) != set(restarted["nodes"]))
    [node] = world.hosts(other)
    world.lose(node)
    world.run(3)
    plan = abandon(world, lost=[node], dry_run=True)
    assert [each["group"] for each in plan["groups"]] == [other]
    assert [each["group"] for each in plan["kept"]] == [world.lost_group]


@pytest.mark.parametrize("seed", range(1, 5))
def test_no_group_of_a_starting_cluster_is_abandoned(seed):
    with ServerCluster(seed=seed) as world:
        world.until(lambda: all(node.host.identity.state == "active" for node in world.nodes.values()))
        assert world.connect("n1").control(do="abandon_groups", groups=[])["groups"] == []


def test_a_new_group_whose_replicas_have_yet_to_open_is_not_lost(world, monkeypatch):
    run = ReplicaStore.run
    opens_at = world.loop.time() + 3
    monkeypatch.setattr(ReplicaStore, "is_fresh", lambda *_: False)
    monkeypatch.setattr(ReplicaStore, "run", lambda store, replica: world.loop.time() < opens_at or run(store, replica))
    world.client_process.spawn(world.client.create_queue("own", dedicated=True))
    world.until(lambda: (group := world.metadata.group(4)) and group.state == "active")
    assert abandon(world)["groups"] == []


@pytest.fixture
def topic(world):
    """The queue "topic" has a subscription. Its partition 0 is lost, and `other_node` has its partition 1."""
    world.call(world.client.create_queue("topic", partitions=2))
    world.call(world.client.subscribe("topic", "billing"))
    world.lost_group, world.other_group = world.metadata.queue_by_name("topic").groups
    (world.node,) = world.hosts(world.lost_group)
    (world.other_node,) = world.hosts(world.other_group)
    world.lose(world.node)
    world.replace(world.node)
    world.run(5)
    return world


def check_billing_gets_everything(world):
    """The default subscription takes the messages first, so that none is left for one that is created late."""
    bodies = [b"%d" % number for number in range(10)]
    for body in bodies:
        world.call(world.client.send("topic", body, key=body))
    for subscription in "default", "billing":
        found = []
        while messages := world.call(world.client.receive("topic", wait=1, subscription=subscription)):
            found += [message.body for message in messages]
            world.call(world.client.ack(messages))
        assert sorted(found) == bodies


def test_abandon_waits_for_the_only_group_that_knows_the_subscriptions(topic):
    topic.kill(topic.other_node)
    topic.run(2)
    for groups in ((), (topic.lost_group,)):
        with pytest.raises(InvalidArgument, match=f"subscriptions of queue 'topic' from group {topic.other_group}"):
            abandon(topic, *groups)
    topic.start(topic.other_node)
    topic.run(5)
    assert [each["group"] for each in abandon(topic)["groups"]] == [topic.lost_group]
    check_billing_gets_everything(topic)


def test_groups_that_are_declared_lost_are_abandoned_together(topic):
    topic.kill(topic.other_node)
    topic.run(2)
    with pytest.raises(InvalidArgument, match="abandon both together"):
        abandon(topic, topic.lost_group, lost=[topic.other_node])
    abandon(topic, topic.lost_group, topic.other_group, lost=[topic.other_node])
    topic.leader(topic.lost_group)


def test_a_restart_does_not_wait_for_a_group_without_a_copy(topic):
    topic.lose(topic.other_node)
    topic.replace(topic.other_node)
    topic.run(5)
    abandon(topic, topic.lost_group)
    topic.leader(topic.lost_group)


def fail_other_group_before_the_restart(world):
    with patch.object(GroupRestarts, "first_commands", return_value=None):
        abandon(world)
        founder = world.metadata.group(world.lost_group).founder
        assert founder.node != world.other_node
        world.kill(world.other_node)
    world.run(10)


def test_a_restart_waits_for_the_subscriptions_in_a_group_that_fails_after_the_command(topic):
    fail_other_group_before_the_restart(topic)
    topic.start(topic.other_node)
    topic.run(5)
    check_billing_gets_everything(topic)


def test_the_group_that_a_restart_waits_for_can_be_abandoned(topic):
    fail_other_group_before_the_restart(topic)
    plan = abandon(topic, lost=[topic.other_node])
    assert ([each["group"] for each in plan["groups"]], plan["kept"]) == ([topic.other_group], [])
    topic.leader(topic.lost_group)
    topic.leader(topic.other_group)


def test_a_restarted_partition_has_the_subscriptions_of_one_that_its_target_has_yet_to_open(topic):
    (third,) = {1, 2, 3} - {topic.lost_group, topic.other_group}
    # No queue of the lost group may lead the search to the source.
    topic.call(move(topic.client, "q", topic.groups_of_q.index(topic.other_group), third))
    with patch.object(PartitionMover, "_apply", side_effect=Busy("held")):
        topic.call(start_move(topic.client, "topic", 1, third))
        topic.until(lambda: third in topic.metadata.queue_by_name("topic").groups)
        abandon(topic)
        topic.leader(topic.lost_group)
    check_billing_gets_everything(topic)


def test_a_restarted_partition_has_the_subscriptions_of_a_fenced_one(topic):
    (third,) = {1, 2, 3} - {topic.lost_group, topic.other_group}
    with held_at_fence() as hold:
        topic.call(start_move(topic.client, "topic", 1, third))
        topic.until(lambda: hold.is_fenced)
        abandon(topic)
        topic.leader(topic.lost_group)
    check_billing_gets_everything(topic)
