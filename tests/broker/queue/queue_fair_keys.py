"""A fair queue whose deliveries are written as the letters of their keys."""

from queue_world import QUEUE, CheckedQueue, Client, offsets

from raftq.base.limits import FEATURE_LEVEL
from raftq.broker.queue.commands.core import encode_activate_level


class Keyed(CheckedQueue):
    """Remembers each message's key, which is one letter; "-" is none."""

    def __init__(self, *, partitions=1, level=FEATURE_LEVEL, **options):
        super().__init__(partitions=partitions, configure=False)
        self.apply(encode_activate_level(level))
        self.configure(**options)
        self.client = Client(self)
        self.keys = [[] for _ in range(partitions)]

    def send(self, keys, partition=0, **options):
        self.keys[partition] += keys
        encoded = [None if key == "-" else key.encode() for key in keys]
        self.publish(len(keys), keys=encoded, partition=partition, **options)

    def letters(self, deliveries):
        return "".join(self.keys[d.partition][at] for d in deliveries for at in offsets(*d.ranges))

    def get(self, count=100, **options):
        self.held = self.client.receive(count, **options)
        return self.letters(self.held)

    def work(self, count=100):
        """Receives and acks."""
        found = self.get(count)
        for delivery in self.held:
            self.client.ack(delivery)
        return found

    def subscription(self, name="default"):
        return self.machine._state.partitions[QUEUE, 0].subscriptions[name]

    def settle_timers(self):
        while (due := self.machine._state.deadlines.first()) is not None and due <= self.now:
            self.tick()
