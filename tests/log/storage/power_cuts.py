"""Scenarios of writes that a power cut interrupts at any step."""

from storage_world import ReplicaStorage

from raftq.log.storage.group_log import GroupLog, Sizes
from raftq.sim.environment.sim_disk import SimulatedCrash

SMALL = Sizes(segment_bytes_first=2_048, segment_bytes_max=8_192, reserve_bytes=0)


def rolling(world: ReplicaStorage) -> None:
    world.create()
    for size in (600, 900, 900, 900, 3_000, 500, 900, 900, 5_000, 20):
        world.write(1, size)
        world.time.run(400)
    world.time.run()


def recovering_a_tail(world: ReplicaStorage) -> None:
    """Two units, unmarked; one of them synced; then a new process, twice."""
    world.create()
    world.write(2, 400)
    world.time.run()
    world.write(1, 600)
    world.kill(crash_at=world.disk.crash_at)
    world.open()
    world.check()
    world.write(1, 300)
    world.time.run()
    world.kill(crash_at=world.disk.crash_at)
    world.open()
    world.check()
    world.write(1, 900)
    world.time.run()


def play(story, seed: int, crash_at: int) -> tuple[ReplicaStorage, bool]:
    # Spares are quick here, so that rolls meet units whose sync has not returned.
    world = ReplicaStorage(seed, sizes=SMALL, prepare_delay=100)
    world.disk.crash_at = crash_at
    try:
        story(world)
    except SimulatedCrash:
        return world, True
    return world, False


def crash(world: ReplicaStorage, how: str) -> None:
    if how != "power":
        world.kill()
    if how != "kill":
        world.power_loss()


def recover(world: ReplicaStorage) -> bool:
    """Open what is there; False when not even the creation had come to its end."""
    if not GroupLog.exists(world.disk, "group-1"):
        assert world.writer.seq == 0, "a log that was written to has vanished"
        world.create()
        return False
    world.open()
    return True


def check_snapshot_install(world: ReplicaStorage) -> None:
    """Between snapshot and Reset the snapshot wins, with a write of its own."""
    log, writer = world.log, world.writer
    if (log.first_index, log.last_index) == (51, 50):
        writer.base = log.snapshot
        writer.term = max(writer.term, 3)
        writer.history[log.state.last_write] = (log.state.term, log.state.vote, 50, ())
    elif log.first_index == 1 and writer.base.index:
        writer.base = writer.base._replace(index=0, term=0, chain=bytes(16), log_time=0)


def run_to_the_end(world: ReplicaStorage, how: str) -> None:
    if not recover(world):
        return
    check_snapshot_install(world)
    world.check()
    world.kill()
    before = world.log.state
    world.open()
    assert (world.log.state, world.log.condition.value) == (before, "ok")
    world.check()
    world.write_and_sync(2, 150)
    crash(world, how)
    world.open()
    world.check()
