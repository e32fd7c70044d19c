"""Partitions whose settled messages are folded behind a dead letter."""

from queue_twins import MovingTwins
from queue_world import SECOND, CheckedQueue, Client

from raftq.broker.queue.commands.core import encode_activate_level
from raftq.broker.queue.config import QueueConfig
from raftq.errors import InvalidArgument

KINDS = (
    {"ordering": "key", "backoff": 1},
    {"fair": True},
    {"priorities": 3},
    {"ordering": "timestamp", "reorder_window": 1},
    {"ordering": "key", "priorities": 3},
    {"ordering": "key", "semantics": "sqs"},
    {"ordering": "key", "fair": True},
)


def fold(site, queue):
    for machine in site.group.machine, site.group.follower:
        partition = machine._state.partitions[site.queues[queue], 0]
        if not any(each.is_joining for each in partition.subscriptions.values()):
            machine._state.touch(partition)
            partition.traits.fold(partition.gone(partition.bounds.needed_from, partition.next_offset))


class FoldedTwins(MovingTwins):
    """The copy folds its columns after each step. It also moves between clocks, and restarts."""

    def __init__(self, seed):
        self.kind, self.folded = KINDS[seed % len(KINDS)], 0
        super().__init__(seed)

    def configure(self, queue):
        if not self.clients:
            usual = {"delivery_limit": 2, "visibility_timeout": 6, "dedup_window": 20}
            self.configs[queue] = QueueConfig.from_user(usual | self.kind)
        return super().configure(queue)

    def actions(self):
        return super().actions() | {self.publish: 14, self.move: 2, self.switch_fairness: 1}

    def switch_fairness(self):
        try:
            self.configs[0] = self.configs[0].updated({"fair": self.draw.random() < 0.5})
        except InvalidArgument:
            return  # Not every order can be fair.
        self.configure(0)

    def step(self):
        super().step()
        self.catch_up()  # A folded backlog takes fewer ticks.
        if "exported" in self.outcomes or not self.number % 10:
            self.retries = []  # Sessions give up old replies, and those of another cluster.
        for queue in range(2):
            fold(self.copy, queue)
            self.folded += self.copy.partition(queue).traits.size != self.original.partition(queue).traits.size


def behind_a_dead_letter(**options):
    world = CheckedQueue(configure=False)
    world.apply(encode_activate_level(3))
    world.configure(**options)
    client = Client(world)
    world.publish(times=[world.now])
    world.tick(2)
    client.nack(client.take(), reject=True)
    return world, client


def churn(world, client, rounds):
    """Each round has a duplicate, a message that expires and two that are settled."""
    for _ in range(rounds):
        ids = [b"%15d%d" % (world.index, at) for at in (0, 0, 1, 2)]
        reply = world.publish(
            bodies=[b"a", b"bb", b"c", b"dd"],
            keys=ids,
            dedup_hashes=ids,
            expire=[0, 0, 0, world.now + SECOND],
            times=[world.now] * 4,
            priorities=[0, 0, 1, 0] if world.config.priorities > 1 else None,
        )
        assert reply.repeated
        world.tick(2)
        client.ack(client.take())


CHURNED = {"dedup_window": 1, "on_expiry": "discard"}
