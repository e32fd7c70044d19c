"""A group's log with small segments, and passes of compaction over it."""

from itertools import pairwise

from repair_world import batch
from storage_world import MEMBERS, ReplicaStorage, publish

from raftq.log.raft.ready import SnapshotMeta
from raftq.log.storage.group_log import Sizes

SMALL = Sizes(2_048, 4_096, 0)


def snapshot(world: ReplicaStorage, index: int) -> None:
    """Take one of the machine at `index`."""
    meta = SnapshotMeta(index, 1, world.writer.chain_at(index), 1_000 + index, MEMBERS)
    over = []
    writer = world.log.begin_snapshot(meta, lambda: over.append(True))
    writer.write(b"the machine at %d" % index)
    writer.finish()
    world.time.run()
    assert over
    assert writer.problem is None


def append(world: ReplicaStorage, count: int) -> None:
    """Entries with one batch each; its offset is the index less one."""
    for _ in range(count):
        first = world.writer.last_index
        world.writer.commit = first
        world.log.write(world.writer.write([[publish(5, 3, first, batch(first), 1)]]))
        world.time.run()


def make(count: int = 60, **options) -> ReplicaStorage:
    world = ReplicaStorage(3, sizes=SMALL, **options)
    world.create()
    append(world, count)
    snapshot(world, count - 8)
    snapshot(world, count - 4)
    world.idle()
    return world


def judge_by(live: set[int]):
    """Everything is dead but these offsets."""

    def judge(queue, partition, start, stop, last):
        assert (queue, partition) == (5, 3)
        assert last >= stop
        kept = [start - 1, *sorted(live.intersection(range(start, stop))), stop]
        return [(low + 1, high) for low, high in pairwise(kept) if low + 1 < high]

    return judge


def run_pass(world: ReplicaStorage, live: set[int]) -> None:
    for _ in world.log.compaction.passes(judge_by(live)):
        world.time.run()
    world.time.run()


def open_again(world: ReplicaStorage) -> None:
    world.writer.history[world.writer.seq] = (1, 0, 0, tuple(world.writer.entries))
    world.open()
