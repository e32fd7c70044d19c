"""Snapshots of many chunks on simulated nodes: installing, digests, and how often they are taken."""

from dataclasses import replace

import pytest
from support.server_world import ServerCluster
from support.small_segments import SMALL, come_and_go, consume, publish

from raftq.broker.queue.machine import QueueMachine
from raftq.broker.queue.snapshots import incremental
from raftq.broker.queue.structures import chunks, packed_rows, ranges
from raftq.log.host.snapshots import snapshotter
from raftq.log.host.tuning import Tuning
from raftq.log.storage import snapshot_store
from raftq.sim.simulation import SimPlan, run_plan


@pytest.fixture(autouse=True)
def tiny_chunks(monkeypatch):
    monkeypatch.setattr(chunks, "CHUNK_BYTES", 64)
    monkeypatch.setattr(chunks, "BATCH_ROWS", 4)
    monkeypatch.setattr(ranges, "_BLOCK_EDGES", 2)
    monkeypatch.setattr(packed_rows, "CHUNK_ROWS", 4)
    monkeypatch.setattr(incremental, "_SLICE_BYTES", 256)
    monkeypatch.setattr(snapshot_store, "WRITE_BYTES", 256)
    monkeypatch.setattr(snapshot_store, "SYNC_BYTES", 1_024)
    monkeypatch.setattr(snapshotter, "_ITERATION_STEPS", 2)


def fall_behind(world):
    """Returns a stopped node that needs a snapshot."""
    wire = world.connect(world.leader(1))
    queue = wire.create("jobs", audit_retention=0)
    session = wire.open_session(1)
    away = next(name for name in world.names if name != world.leader(1))
    world.run(1)
    world.kill(away)
    publish(wire, queue, range(150))
    consume(wire, session, queue, keep=range(0, 150, 7))
    come_and_go(world, wire, session, queue)
    for name in world.nodes:
        core = world.group(name, 1).raft
        assert world.group(name, 1).log.first_index > 20
        core.log._bytes += 1 << 30  # Empty the cache of entries.
        core.log.evict(core.applied_index)
        core.log._bytes -= 1 << 30
    return away


@pytest.mark.campaign("fault")
@pytest.mark.parametrize("fault", ["none", "leader stops", "follower restarts"])
def test_a_follower_loads_a_snapshot_in_steps_beside_its_old_state(fault, monkeypatch):
    loading, load = [], QueueMachine.load

    def slow_load(machine, slices):
        until = world.loop.now + 2_000_000  # Several election timeouts.
        loading.append(machine)
        while world.loop.now < until:
            yield
        return (yield from load(machine, slices))

    with ServerCluster(groups=1, tuning=SMALL) as world:
        away = fall_behind(world)
        leader = world.leader(1)
        term = world.group(leader, 1).raft.term
        run = snapshotter.Stepper.run
        monkeypatch.setattr(snapshotter.Stepper, "run", lambda *args: world.loop.call_later(0.001, run, *args))
        monkeypatch.setattr(QueueMachine, "load", slow_load)
        monkeypatch.setattr(QueueMachine, "restore", lambda *_: pytest.fail("loaded at once"))
        world.start(away)
        world.until(lambda: loading)
        late = world.group(away, 1)
        applied = late.applied_index
        world.run(1)
        assert late.applied_index == applied
        assert late.raft.leader
        if fault == "leader stops":
            world.isolate(leader)
            world.run(2)
            world.fabric.heal()
        elif fault == "follower restarts":
            world.kill(away)
            world.start(away)
        world.until(lambda: world.digests_agree(1), 30)
        assert world.group(away, 1).log.snapshot.index > applied
        assert fault == "leader stops" or world.group(leader, 1).raft.term == term
        assert not world.failures


def test_a_requested_digest_is_that_of_the_reported_index():
    with ServerCluster(groups=1) as world:
        leader = world.leader(1)
        wire = world.connect(leader)
        publish(wire, wire.create("jobs"), range(20))
        group = world.group(leader, 1)
        found = wire.control(do="digest", group=1)
        assert (found["applied_index"], found["digest"]) == (group.applied_index, group.machine.digest())


@pytest.mark.parametrize(("large_bytes", "every"), [(1 << 20, 5), (1, 80)])
def test_a_large_state_is_saved_and_digested_less_often(large_bytes, every):
    tuning = Tuning(snapshot_entries=5, checkpoint_entries=5)
    with ServerCluster(groups=1, tuning=replace(tuning, large_snapshot_bytes=large_bytes)) as world:
        leader = world.leader(1)
        wire, group = world.connect(leader), world.group(leader, 1)
        queue, taken, digested = wire.create("jobs"), set(), set()
        while group.applied_index < 170:
            wire.publish(queue, [b"x"])
            world.run(0.05)
            taken.add(group.log.snapshot.index)
            digested.update(group.raft.checkpoints)
        expected = set(range(80, 161, every))
        assert taken & set(range(20 if every > 5 else 80, 161)) == expected
        assert digested & set(range(20 if every > 5 else 80, 161)) == expected


@pytest.mark.simulation
@pytest.mark.campaign("seed")
@pytest.mark.parametrize("seed", range(1, 7))
def test_faults_are_survived_with_tiny_chunks(seed):
    tuning = replace(SMALL, checkpoint_entries=20, sizes=Tuning().sizes)
    plan = SimPlan(nodes=3, seconds=8, operations=300, faults=6, tuning=tuning)
    assert run_plan(seed, plan).violations == ()
