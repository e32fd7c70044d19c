"""Every story is cut at every disk operation, by a kill, by a power loss and by both; then recovered.

What is found must be exactly the state after one write, at or behind the last that was reported as
persisted; the replica is never called damaged; recovering again finds the same; and the log goes on.
"""

import itertools

import pytest
from power_cuts import SMALL, crash, play, recovering_a_tail, rolling, run_to_the_end
from storage_world import MEMBERS, ReplicaStorage

from raftq.log.raft.ready import SnapshotMeta
from raftq.sim.environment.sim_disk import SimulatedCrash

SEEDS = range(1, 6)


def append_under_load(world: ReplicaStorage) -> None:
    """At least two units are unsynced most of the time."""
    world.create()
    for size in (100, 700, 40, 1_500, 300, 10):
        world.write(1, size)
        world.write(2, size)
        world.time.run(300)
    world.time.run()


def truncating(world: ReplicaStorage) -> None:
    world.create()
    world.write(5, 200)
    world.time.run()
    world.writer.commit = 2
    world.writer.term = 2
    world.write(3, 250, truncate_from=4)
    world.write(1, 100)
    world.time.run(200)
    world.writer.term = 4
    world.write(0, 0, truncate_from=5)
    world.write(2, 300)
    world.time.run()


def voting(world: ReplicaStorage) -> None:
    world.create()
    for term in range(2, 7):
        world.writer.term, world.writer.vote = term, 0
        world.write(0)
        world.writer.vote = 1 + term % 3
        world.write(0)
        world.time.run(700)
    world.time.run()


def idling_and_closing(world: ReplicaStorage) -> None:
    world.create()
    world.write(2, 300)
    world.idle()
    world.writer.commit = 2
    world.write(1, 300)
    world.time.run()
    world.log.set_commit(3, world.writer.chain_at(3))
    world.writer.commit = 3
    world.idle()
    world.write(1, 100)
    world.log.close()
    world.writer.persisted_through(world.writer.seq)


def taking_snapshots(world: ReplicaStorage) -> None:
    world.create()
    done = []
    for _ in range(3):
        world.write(4, 300)
        world.time.run()
        last = world.writer.entries[-1]
        world.writer.commit = last.index
        meta = SnapshotMeta(last.index, last.term, last.chain, last.log_time, MEMBERS)
        writer = world.log.begin_snapshot(meta, lambda: done.append(1))
        for slice_ in (b"a" * 1_000, b"b" * 10, b"c" * 700):
            writer.write(slice_)
        world.write(1, 100)
        writer.finish()
        world.time.run()
    assert len(done) == 3


def installing_a_snapshot(world: ReplicaStorage) -> None:
    world.create()
    world.write(4, 300)
    world.time.run()
    meta = SnapshotMeta(50, 3, b"x" * 16, 99, MEMBERS)
    writer = world.log.begin_snapshot(meta, lambda: None)
    writer.write(b"state" * 300)
    writer.finish()
    world.time.run()
    world.writer.term = 3
    world.write(2, 200, reset=meta)
    world.time.run()
    world.write(2, 200)
    world.time.run()


STORIES = (
    append_under_load,
    rolling,
    truncating,
    voting,
    idling_and_closing,
    recovering_a_tail,
    taking_snapshots,
    installing_a_snapshot,
)


@pytest.mark.parametrize("story", STORIES, ids=lambda story: story.__name__)
def test_a_story_cut_at_every_operation_keeps_its_promises(story):
    cuts = 0
    for crash_at in itertools.count(1):
        world, was_cut = play(story, 1, crash_at)
        if not was_cut:
            break
        cuts = crash_at
        crash(world, "kill")
        run_to_the_end(world, "kill")
        for how, seed in (*(("power", seed) for seed in SEEDS), ("both", 9)):
            world, _ = play(story, seed, crash_at)
            crash(world, how)
            run_to_the_end(world, how)
    assert cuts > 10


def test_a_recovery_cut_at_every_operation_and_again_keeps_its_promises():
    """The tail is synced and reported, but nothing marks it: only its old copy may be relied on."""

    def prepared(seed: int) -> ReplicaStorage:
        world = ReplicaStorage(seed, sizes=SMALL)
        world.create()
        world.write_and_sync(2, 400)
        world.write_and_sync(1, 600)
        world.write(2, 500)
        world.power_loss()
        return world

    def cut_open(world: ReplicaStorage, after: int, how: str) -> bool:
        world.disk.crash_at = world.disk.operations + after
        try:
            world.open()
        except SimulatedCrash:
            crash(world, how)
            return True
        return False

    pairs = 0
    for how, seed in itertools.product(("kill", "power"), SEEDS):
        for first in itertools.count(1):
            world = prepared(seed)
            if not cut_open(world, first, how):
                break
            for second in itertools.count(1):
                world = prepared(seed)
                cut_open(world, first, how)
                was_cut = cut_open(world, second, how)
                pairs += 1
                world.kill()
                world.open()
                world.check()
                if not was_cut:
                    break
    assert pairs > 100
