"""One peer's slow links lengthen only the waits that depend on that peer."""

import pytest
from support.server_world import ServerCluster

from raftq.base.ids import METADATA_GROUP
from raftq.base.limits import REQUEUE_DELAY_US, SECOND
from raftq.base.wire import operations as ops
from raftq.base.wire.frames import FrameKind
from raftq.broker.metadata import DeleteQueue
from raftq.broker.server.controller.move_watch import TARGET_DEAD_US, MoveMonitor
from raftq.broker.server.handlers.disconnect import DisconnectHandler
from raftq.errors import Busy
from raftq.sim.environment.slow_link import SimSlowLink


@pytest.fixture
def cluster():
    """The world, and the leader, a fast follower and a slow follower of group 0."""
    with ServerCluster("n1", "n2", "n3") as world:
        world.run(2)
        leader = world.leader(METADATA_GROUP)
        fast, slow = (name for name in world.nodes if name != leader)
        line = SimSlowLink(delay_us=SECOND // 5, bytes_per_second=10**7, buffer_bytes=10**6)
        world.fabric.lines[fast, slow] = world.fabric.lines[slow, fast] = line
        world.run(4)
        assert world.nodes[fast].host.delays.commit_us() > SECOND // 2
        yield world, leader, fast, slow


def test_a_call_waits_longer_only_for_the_slow_peer(cluster):
    world, leader, fast, slow = cluster
    for name in (leader, slow):
        world.nodes[name].calls._router.serve(FrameKind.CONTROL, lambda _: None)
    calls, spawn = world.nodes[fast].calls, world.machines[fast].process.spawn
    tasks = [
        spawn(calls.peer(leader, ops.HAS_ROOM())),
        spawn(calls.propose(DeleteQueue(name="orders", force=False))),
        spawn(calls.peer(slow, ops.HAS_ROOM())),
    ]
    world.run(3.1)
    assert [task.done() for task in tasks] == [True, True, False]
    world.until(tasks[-1].done)
    assert all(isinstance(task.exception(), Busy) for task in tasks)


def test_a_follower_allows_no_time_for_a_peer_outside_the_quorum(cluster):
    world, leader, fast, _ = cluster
    calls = world.nodes[fast].calls
    context = calls._context
    assert calls.needed_by(METADATA_GROUP) == [leader, fast]
    disconnects = DisconnectHandler(context, calls, None)
    assert disconnects.reattach_us([METADATA_GROUP]) == REQUEUE_DELAY_US
    watch = MoveMonitor(context, calls._router, calls, None)
    watch._dead_since[METADATA_GROUP] = context.now() - TARGET_DEAD_US
    assert watch.stays_dead(METADATA_GROUP)
    world.kill(leader)
    world.run(0.1)
    assert disconnects.reattach_us([METADATA_GROUP]) > REQUEUE_DELAY_US + SECOND
    assert not watch.stays_dead(METADATA_GROUP)
