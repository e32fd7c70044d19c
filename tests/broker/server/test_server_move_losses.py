"""Partition moves while groups die, are abandoned or are recovered by force."""

from functools import partial
from itertools import product
from unittest.mock import patch

import pytest
from moving_world import STEPS, Moving
from support.server_moves import call

from raftq.base.jumps import FIRST_FLOOR, Jumps
from raftq.base.wire import operations as ops
from raftq.broker.partition_copy import PartitionCopy, copy_partitions
from raftq.broker.server.controller import partition_moves
from raftq.errors import Busy, InvalidArgument, MoveFailed, NoQuorum, QueueNotFound

FIRST = [b"0", b"1"]
"""The bodies in partition 0. Partition 1, in the target, has b"2"."""


@pytest.fixture
def single():
    """Each group has one node."""
    with Moving(3, replication_factor=1) as world:
        yield world


def abandon(world, group):
    (node,) = world.hosts(group)
    world.lose(node)
    world.run(2)
    (planned,) = world.call(world.admin.abandon(group, lost=[node]))["groups"]
    floor = world.metadata.group(group).floor
    assert floor >= planned["first_offset"] > FIRST_FLOOR
    return planned | {"first_offset": floor}


def next_offset(world, body=b"next"):
    world.sent[body] = 0
    return world.call(world.client.send("q", body, key=world.key(0))).offset


@pytest.mark.parametrize("step", ["fenced", "copying"])
def test_a_dead_target_cancels_the_move_and_the_source_serves_again(single, step):
    single.move_until(step)
    waiting = single.client_process.spawn(single.admin.move_partition("q", 0, single.target))
    single.run(0.5)
    (node,) = single.hosts(single.target)
    single.kill(node)
    single.held = set()
    single.until(waiting.done, 30)
    with pytest.raises(MoveFailed, match=f"group {single.target} has no quorum"):
        waiting.result()
    assert next_offset(single) == 2
    with pytest.raises(InvalidArgument, match="no quorum"):
        single.call(single.admin.move_partition("q", 2, single.target))
    single.start(node)
    assert single.release() == "cancelled"
    single.check_one_copy()
    single.run(0.5)  # Every node hears that the group is back.
    single.move_until(None)
    single.check_works()


def test_a_target_that_dies_after_the_switch_is_reported(single):
    single.move_until("switched")
    single.kill(*single.hosts(single.target))
    with pytest.raises(NoQuorum, match="has moved, but group"):
        single.call(single.admin.move_partition("q", 0, single.target))


@pytest.mark.parametrize("step", STEPS)
def test_abandoning_the_target_loses_the_partition_only_once_it_serves(single, step):
    single.move_until(step)
    group = abandon(single, single.target)
    lost = group["partitions"]
    single.release()
    is_lost = step == "activated"
    assert sorted(each["partition"] for each in lost) == ([0, 1] if is_lost else [1])
    (past,) = single.metadata.queue_history[single.metadata.queue_by_name("q").queue].moves
    assert past.is_switched == is_lost
    may_have_served = step in {"switched", "activated"}
    assert next_offset(single) == (group["first_offset"] if may_have_served else 2)
    single.check_one_copy()
    single.run(6)  # Until its next look at the routes, the client skips a group that was dead.
    single.check_works(without=[b"2", *(FIRST if is_lost else [])])


def test_a_partition_that_returns_from_an_abandoned_target_reuses_none_of_its_offsets(single):
    single.move_until("switched")
    with patch.object(partition_moves.NodeCalls, "propose", side_effect=Busy("the report is lost")):
        single.held = set()
        lost_offset = single.call(single.client.send("q", b"lost", key=single.key(0))).offset
        single.kill(*single.hosts(single.target))
    abandon(single, single.target)
    assert single.release() == "cancelled"
    assert next_offset(single) > lost_offset


@pytest.mark.parametrize("step", STEPS)
def test_abandoning_the_source_loses_the_partition_only_before_the_switch(single, step):
    single.move_until(step)
    group = abandon(single, single.source)
    is_lost = step in {"copying", "fenced"}
    assert single.release() == ("cancelled" if is_lost else "switched")
    assert next_offset(single) == (group["first_offset"] if is_lost else 2)
    single.check_one_copy()
    single.check_works(without=FIRST if is_lost else [])


def test_offsets_restart_above_those_from_an_earlier_group(single):
    (node,) = single.hosts(single.source)
    first = abandon(single, single.source)["first_offset"]
    single.replace(node)
    assert next_offset(single) == first
    single.call(single.admin.rebalance())
    single.call(single.admin.wait())
    single.move_until(None)
    group = abandon(single, single.target)
    assert group["generation"] == 2
    assert next_offset(single) == group["first_offset"] > first


def transfer(world, name, begin):
    """Begin the export or import of a queue with one partition; returns the fields that name it."""
    queue = world.metadata.queue_by_name(name)
    started = world.call(call(world.client, begin(name=name, id=queue.queue, note="west")))
    move = started["move"]["move"]
    return {"group": queue.groups[0], "move": move, "queue": queue.queue, "partition": 0}


def test_offsets_restart_above_those_of_an_imported_queue(single):
    client = single.client
    for name, group in (("old", single.source), ("new", single.target)):
        single.call(client.create_queue(name))
        single.call(single.admin.move_partition(name, 0, group))
    first = abandon(single, single.source)["first_offset"]
    assert single.call(client.send("old", b"x")).offset == first
    sides = transfer(single, "old", ops.BEGIN_EXPORT), transfer(single, "new", ops.BEGIN_IMPORT)
    single.call(copy_partitions([PartitionCopy(*((partial(call, client), s) for s in sides))]))
    single.call(call(client, ops.END_MOVE(move=sides[1]["move"], switch=True)))
    single.until(lambda: single.last_move.is_finished)
    assert single.metadata.group(single.target).highest_generation == 1


def test_an_export_finishes_after_a_recovery_that_lost_its_fence():
    with Moving(3) as world:
        world.call(world.client.create_queue("old"))
        side = transfer(world, "old", ops.BEGIN_EXPORT)
        for group in (0, side["group"]):
            world.call(world.admin.transfer(group, "n1"))
        world.until(lambda: world.digests_agree(side["group"]))
        world.group("n3", side["group"]).step = lambda _message: None
        world.call(call(world.client, ops.FENCE_PARTITION(**side)))
        world.held = {"activated"}
        world.call(call(world.client, ops.END_MOVE(move=side["move"], switch=True)))
        world.until(lambda: world.digests_agree(0))
        world.lose("n1", "n2")
        world.follow_runbook(["n1", "n2"])
        assert world.release() == "switched"
        with pytest.raises(QueueNotFound, match="has moved to west"):
            world.call(world.client.send("old", b"x"))


def test_a_deleted_queue_is_remembered_for_every_log_that_had_it(single):
    single.move_until("fenced")
    single.call(single.admin.cancel_move("q", 0))
    single.held = set()
    single.call(single.client.create_queue("once"))
    queue = single.metadata.queue_by_name("once")
    for _ in range(2):
        group = single.metadata.queue_by_name("once").groups[0] % 3 + 1
        single.call(single.admin.move_partition("once", 0, group))
    single.call(single.client.delete_queue("once"))
    assert [group for group, _ in single.metadata.queue_history[queue.queue].ends] == [1, 2, 3]


def recover_from_stale_replicas(stale, last, *, without=None):
    """n3 survives, but for the group `without`. Its replicas stopped at `stale`, and the move ran until `last`."""
    with Moving(3) as world:
        groups = {"metadata": 0, "source": world.source, "target": world.target}
        for group in range(4):
            world.call(world.admin.transfer(group, "n1"))
        for step in ("before", *STEPS, None):
            if step != "before":
                world.move_until(step)
            if step == last or step in stale.values():
                world.until(lambda: all(map(world.digests_agree, groups.values())))
            for name in [name for name in groups if stale.get(name, "never") == step]:
                world.group("n3", groups.pop(name)).step = lambda _message: None
            if step == last:
                break
        world.lose("n1", "n2")
        if without:
            world.kill("n3")
            world.wipe("n3", below=f"group-{getattr(world, without)}/")
        world.held = set()
        world.follow_runbook(["n1", "n2"])
        world.until(lambda: world.metadata.repair is None, 30)
        world.check_one_copy()
        offset = next_offset(world)
        jumps = Jumps.of(world.call(world.client.describe_queue("q")).partitions[0].jumps)
        earlier = jumps.messages_between(0, offset)
        assert offset > FIRST_FLOOR
        assert earlier in {0, 2}
        world.admin, world.target = world.client.cluster, world.host_of(0) % 3 + 1
        world.move_until(None)
        assert world.last_move.phase == "switched"
        lost_with_target = [b"2"] if without == "target" else []
        world.check_works(without=lost_with_target + ([] if earlier else FIRST))
        return bool(earlier)


@pytest.mark.parametrize(
    ("stale", "last", "survives"),
    [
        ({"metadata": "before"}, "fenced", True),
        ({"source": "before", "target": "switched"}, None, True),
        ({"target": "before"}, "activated", True),
        ({"target": "copying"}, None, False),
    ],
)
def test_one_group_serves_after_a_recovery_that_lost_steps(stale, last, survives):
    assert recover_from_stale_replicas(stale, last) == survives


def test_a_partition_is_found_after_the_loss_of_its_move_and_of_its_former_group():
    assert recover_from_stale_replicas({"metadata": "before"}, None, without="source")


@pytest.mark.parametrize(("stale", "returns"), [({}, False), ({"metadata": "fenced"}, True)])
def test_a_target_that_is_abandoned_after_a_recovery_takes_the_partition_if_the_switch_is_known(stale, returns):
    assert recover_from_stale_replicas(stale, "switched", without="target") == returns


@pytest.mark.soak
@pytest.mark.parametrize("steps", list(product(("before", "copying", "fenced", "switched", None), repeat=3)))
def test_one_group_serves_whichever_steps_a_recovery_lost(steps):
    stale = dict(zip(("metadata", "source", "target"), steps, strict=True))
    is_copy_left = stale["source"] is not None or stale["target"] in {"switched", None}
    assert recover_from_stale_replicas(stale, None) == is_copy_left
