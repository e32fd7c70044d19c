"""Goal: a filtered subscription behaves like an unfiltered queue that is sent only the wanted messages.

Method: seeded runs give each subscription such a twin, with every option of a queue. Other runs add filters
to the random use of all commands, and compare a replica that restarts from its snapshots.
"""

import pytest
from queue_filtered import subscribe
from queue_random import KINDS as RANDOM_KINDS
from queue_random import PARTITIONS, RandomRun
from queue_subscription_twins import KINDS, Run, seeds
from queue_world import copy_of, replay

from raftq.broker.queue import commands
from raftq.broker.queue.administration import operations
from raftq.broker.queue.commands.core import encode_activate_level
from raftq.broker.queue.machine import QueueMachine
from raftq.broker.queue.producing import filtering


@pytest.mark.parametrize("seed", seeds(len(KINDS), soak=60))
def test_a_subscription_equals_a_queue_of_its_own_messages(seed):
    run = Run(seed)
    for _ in range(70):
        run.step()
    assert all(twin.originals for twin in run.twins)


class FilteredRun(RandomRun):
    def __init__(self, seed):
        super().__init__(seed)
        self.world.apply(encode_activate_level(7))
        for partition in range(PARTITIONS):
            subscribe(self.world, "audit", {"type": ["a", "b.#"]}, partition=partition)
            for name in ["billing", "default"][: partition + 1]:
                self.world.operate(commands.encode_unsubscribe, partition=partition, subscription=name)
            subscribe(self.world, "billing", {"type": ["b", "c"]}, partition=partition)

    def wishes(self, count):
        headers = [{"type": each} for each in self.random.choices("abcd", k=count)]
        return super().wishes(count) | {"headers": headers}

    def retain(self):
        super().retain()
        if self.random.random() < 0.3:
            self.world.release_past()


@pytest.mark.parametrize("seed", seeds(len(RANDOM_KINDS), soak=21))
def test_a_replica_that_restarts_agrees_on_every_command(seed, monkeypatch):
    monkeypatch.setattr(filtering, "KEPT_RANGES", 2)
    monkeypatch.setattr(operations, "MAX_SUBSCRIBE_RANGES", 3)
    run = FilteredRun(seed)
    for _ in range(200):
        run.step()
    steady, restarting = QueueMachine(), QueueMachine()
    for number, line in enumerate(run.world.log):
        assert repr(replay(steady, *line)) == repr(replay(restarting, *line))
        if number % 11 == 0:
            restarting = copy_of(restarting)
    assert restarting.digest() == run.world.machine.digest()


@pytest.mark.parametrize("seed", seeds(len(KINDS), soak=440))
def test_a_subscription_whose_filter_changes_is_like_its_twin(seed):
    run = Run(seed)
    for world in run.world, *(twin.world for twin in run.twins):
        world.apply(encode_activate_level(8))
    for _ in range(10):
        for _ in range(run.draw.randrange(10)):
            run.step()
        run.change_filter()
