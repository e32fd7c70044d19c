"""Seeded changes of queues between cold restores: a log archive shows each time as the cluster's clients saw it."""

import random
from contextlib import suppress
from operator import methodcaller

import pytest
from support.archive_world import archive, contents, finish
from support.server_moves import groups_of, move
from support.server_world import ServerCluster

from raftq.archive.source import Archive
from raftq.errors import MomentOutOfRange, QueueNotFound
from raftq.past.states import queue_at
from raftq.sim.backups.copy_sites import MemoryStore

NAMES = ("a", "b", "c")
LIFE_SECONDS = 100


class Changes:
    """Changes the queues at random. `sent` has the number of messages of each queue that exists."""

    def __init__(self, seed):
        self.draw = random.Random(seed)
        self.sent = {}

    async def make_one(self, client):
        name = self.draw.choice(NAMES)
        if name not in self.sent:
            await client.create_queue(name, partitions=1)
            self.sent[name] = 0
        elif self.draw.random() < 0.4:
            await client.delete_queue(name, force=True)
            del self.sent[name]
            return
        else:
            [group] = await groups_of(client, name)
            await move(client, name, group=3 - group)
        count = self.draw.randrange(1, 5)
        await client.send_many(name, [b"x"] * count)
        self.sent[name] += count


def shown(world, store, moment):
    sent = {}
    for name in NAMES:
        with suppress(QueueNotFound):
            [partition] = finish(world, queue_at(Archive(store), name, time=moment))
            sent[name] = partition.next_offset
    return sent


@pytest.mark.parametrize("seed", [2, 3, *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(4, 30))])
def test_each_archived_time_is_shown_as_it_was_or_refused_once_it_is_pruned(seed):
    store = MemoryStore()
    truth = {}
    for life in range(3):
        # The same seeds give a cluster with the same id and first changes, like one that was put back to a copy.
        with ServerCluster("n1", groups=2, seed=seed) as world:
            changes = Changes(seed)
            for _ in range(2):
                world.carry_out(changes.make_one)
            world.run(1 + life * LIFE_SECONDS)
            changes.draw.seed(f"{seed} {life}")
            for name in changes.sent:
                world.carry_out(methodcaller("subscribe", name, f"life-{life}"))
            for _ in range(4):
                world.carry_out(changes.make_one)
                world.run(1)
                truth[world.machines["n1"].clock.wall() // 1_000 / 1_000] = dict(changes.sent)
                world.run(1)
                archive(world, store)
            assert {moment: shown(world, store, moment) for moment in truth} == truth
            if life == 2:
                archive(world, store, keep_for=LIFE_SECONDS / 2)
                for moment, sent in truth.items():
                    for name in sent:
                        with suppress(MomentOutOfRange, QueueNotFound):
                            [partition] = finish(world, queue_at(Archive(store), name, time=moment))
                            assert partition.next_offset == sent[name]
                world.run(LIFE_SECONDS)
                archive(world, store, keep_for=LIFE_SECONDS / 2)
                assert not contents(store).superseded
