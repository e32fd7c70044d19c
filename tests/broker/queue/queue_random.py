"""A seeded run over all commands: what tests replay, cut into prefixes, and feed to other processes.

As a program it reads a pickled log from the path it is given and prints the machine's digest after
every command, one in hexadecimal a line.
"""

import pickle
import sys
from pathlib import Path
from random import Random

from queue_chosen import chosen_command
from queue_policies import policy_command
from queue_seeks import seek_command
from queue_world import QUEUE, SECOND, CheckedQueue, Client, replay

from raftq.base.batch import encode
from raftq.broker.queue import commands
from raftq.broker.queue.commands.dead_letter_commands import DeadLetterShipment, encode_forward
from raftq.broker.queue.machine import QueueMachine

PARTITIONS = 3
KINDS = (
    {},
    {"ordering": "key"},
    {"priorities": 3, "message_ttl": 40},
    {"ordering": "timestamp", "reorder_window": 2},
    {"ordering": "key", "priorities": 2, "backoff": 3},
    {"overflow": "drop_oldest", "on_expiry": "discard"},
    {"overflow": "dead_letter", "delay": 4},
)
"""What a run's queue is like; its seed chooses."""
SUBSCRIPTIONS = ("default", "default", "billing", "billing", "audit")


class RandomRun:
    """A world and what its clients believe to hold; `step` does one thing."""

    def __init__(self, seed, *, rule=None, **options):
        """With a `rule` of `levels`, the group has that feature level from the start."""
        self.random = Random(seed)
        self.world = CheckedQueue(partitions=PARTITIONS, configure=False)
        if rule is not None:
            self.world.activate(rule)
        self.world.configure(
            delivery_limit=2, visibility_timeout=20, max_messages=200,
            dedup_window=50, **KINDS[seed % len(KINDS)], **options,
        )  # fmt: skip
        self.clients = [Client(self.world) for _ in range(3)]
        self.held = []
        self.forwarded = 0
        for partition in range(PARTITIONS):
            self.world.operate(commands.encode_subscribe, partition=partition, subscription="billing")
        self.sequences = {}

    def step(self):
        actions = {
            self.publish: 20,
            self.receive: 20,
            self.ack: 20,
            self.nack: 20,
            self.commit: 10,
            self.extend: 4,
            self.pass_time: 6,
            self.reconnect: 4,
            self.subscribe: 2,
            self.operate: 4,
            self.open_producer: 2,
            self.replace_partition: 1,
            self.retain: 3,
            self.seek: 2,
            self.change_chosen: 5,
            self.change_policy: 2,
        }
        (action,) = self.random.choices(list(actions), weights=list(actions.values()))
        action()

    def where(self):
        return {"partition": self.random.randrange(PARTITIONS), "subscription": self.random.choice(SUBSCRIPTIONS)}

    def publish(self):
        partition, producer = self.random.randrange(PARTITIONS), self.random.randrange(4)
        epoch, sequence = self.sequences.get((partition, producer), (0, 0))
        sequence = max(0, sequence - self.random.choice([0, 0, 0, 1]))
        count = self.random.randrange(1, 9)
        reply = self.world.publish(
            count,
            partition=partition,
            producer=producer,
            epoch=epoch if producer else 0,
            sequence=sequence if producer else 0,
            size=self.random.choice([0, 0, self.random.randrange(30), 300]),
            **self.wishes(count),
        )
        if getattr(reply, "base_offset", None) is not None:
            self.sequences[partition, producer] = (epoch, sequence + count)

    def wishes(self, count):
        """What messages ask for; some queues refuse some of it."""
        now, draw = self.world.now, self.random
        wishes = {"keys": [draw.choice([None, b"a", b"b", b"c"]) for _ in range(count)]}
        if draw.random() < 0.3:
            wishes["dedup_hashes"] = [b"%16d" % draw.randrange(90) for _ in range(count)]
        if draw.random() < 0.3:
            wishes["expire"] = [draw.choice([0, now + 9 * SECOND]) for _ in range(count)]
        if self.world.config.priorities > 1:
            wishes["priorities"] = [draw.randrange(3) for _ in range(count)]
        if self.world.config.ordering == "timestamp":
            wishes["times"] = [now - draw.randrange(3 * SECOND) for _ in range(count)]
        elif draw.random() < 0.2:
            wishes["delay_us"] = draw.randrange(20 * SECOND)
        return wishes

    def receive(self):
        client = self.random.choice(self.clients)
        found = client.receive(
            self.random.randrange(1, 12),
            subscription=self.random.choice(SUBSCRIPTIONS),
            max_bytes=self.random.choice([1, 50, 10_000, 10_000]),
            visibility_us=self.random.choice([0, 0, SECOND]),
        )
        if isinstance(found, list):
            self.held = [*self.held[-15:], *((client, delivery) for delivery in found)]

    def chosen(self):
        """A client, one of the deliveries it may hold, and some of its messages."""
        if not self.held:
            return None
        at = self.random.randrange(len(self.held))
        client, delivery = self.held[at]
        if self.random.random() < 0.5:
            del self.held[at]
            return client, delivery, ()
        low = min(found.start for found in delivery.ranges)
        high = max(found.stop for found in delivery.ranges)
        start = self.random.randrange(low, high)
        return client, delivery, ((start, self.random.randrange(start + 1, high + 2)),)

    def ack(self):
        if chosen := self.chosen():
            client, delivery, ranges = chosen
            client.ack(delivery, *ranges)

    def nack(self):
        if chosen := self.chosen():
            client, delivery, ranges = chosen
            client.nack(
                delivery,
                *ranges,
                delay_us=self.random.choice([0, 0, 5 * SECOND]),
                reason=self.random.choice(["", "no route"]),
                count=self.random.random() < 0.8,
                reject=self.random.random() < 0.2,
            )

    def commit(self):
        """Some of what is held, settled together with new messages; stale receipts abort it."""
        chosen = [found for found in (self.chosen(), self.chosen()) if found]
        partitions = self.random.choices(range(PARTITIONS), k=self.random.randrange(3))
        publishes = [
            encode([b"x" * self.random.randrange(30)] * 2, queue=QUEUE, partition=partition) for partition in partitions
        ]
        if chosen or publishes:
            acked = [(delivery, *(ranges or delivery.ranges)) for _, delivery, ranges in chosen]
            self.random.choice(self.clients).commit(*acked, publishes=publishes)

    def extend(self):
        if chosen := self.chosen():
            client, delivery, ranges = chosen
            client.extend(delivery, *ranges, visibility_us=self.random.choice([SECOND, 30 * SECOND]))

    def pass_time(self):
        if self.random.random() < 0.2:
            self.world.change_leader(self.random.randrange(8) * SECOND)
        self.world.tick(self.random.choice([0, 0, 1, 1, 1, 3, 3, 7, 7, 25, 4_000]))

    def reconnect(self):
        at = self.random.randrange(len(self.clients))
        client = self.clients[at]
        ending = self.random.randrange(4)
        if ending < 2:
            client.attach(self.random.randrange(50))
        elif ending == 2:
            client.release(attachment=self.random.choice([client.attachment, 0]))
        else:
            client.release(goodbye=True)
            self.clients[at] = Client(self.world)
        if not self.world.machine.session_exists(client.session):
            self.clients[at] = Client(self.world)

    def subscribe(self):
        self.world.operate(
            commands.encode_subscribe, **self.where(), start=self.random.choice(["earliest", "latest", 3])
        )

    def change_policy(self):
        """Below its feature level, this is refused."""
        where = self.where()
        options = ({"paused": True}, {"max_in_flight": 9}, {"delivery_rate": 9}, {"delivery_limit": 1}, {"backoff": 2})
        changes = self.random.choice([*options, *[{"inherit": ["paused", "max_in_flight", "delivery_rate"]}] * 3])
        if command := policy_command(self.world, where["subscription"], partition=where["partition"], **changes):
            self.world.apply(command)

    def change_chosen(self):
        """Skip or redeliver recent messages. Below its feature level, this is refused."""
        where = self.where()
        partition = self.world.machine.partition_state(QUEUE, where["partition"])
        end = partition.next_offset + 1
        chosen = dict.fromkeys(self.random.choices(range(max(end - 25, 0), end), k=4))
        request, skips = self.world.index, self.random.random() < 0.5
        self.world.apply(chosen_command(partition, where["subscription"], chosen, request, skips=skips))

    def seek(self):
        """Below its feature level, this is refused."""
        where = self.where()
        partition = self.world.machine.partition_state(QUEUE, where["partition"])
        target = self.random.choice([0, self.random.randrange(partition.next_offset + 2)])
        self.world.apply(seek_command(partition, where["subscription"], target))

    def operate(self):
        where = self.where()
        number = self.random.randrange(11)
        if number == 0:
            self.world.operate(commands.encode_purge, **where)
        elif number == 1:
            self.world.operate(commands.encode_purge, **where, dead=True)
        elif number == 2:
            self.world.operate(commands.encode_unsubscribe, **where)
        elif number > 7:
            self.forwarded += self.random.randrange(2)
            shipment = DeadLetterShipment(QUEUE + 9, self.random.randrange(9) // 8, self.forwarded)
            start = self.random.randrange(60)
            self.world.apply(encode_forward(QUEUE, *where.values(), shipment, [(start, start + 40)]))
        else:
            options = self.random.choice([{}, {"reason": "rejected"}, {"ranges": [(2, 9)]}])
            self.world.operate(commands.encode_redrive, **where, **options)

    def retain(self):
        """Releases, expiries and changes of what is kept, some of them refused."""
        partition, number = self.random.randrange(PARTITIONS), self.random.randrange(6)
        stats = self.world.partition(partition=partition)
        if number == 0:
            self.world.update(retain=self.random.choice(["log", "until_settled", "log"]))
        elif number < 3:
            ahead = self.random.choice([1, 5, 50])
            self.world.expire((partition, stats.first_offset + ahead))
        else:
            others = [self.world.partition(partition=other).needed_from for other in range(PARTITIONS)]
            others[partition] = self.random.randrange(stats.next_offset + 1)
            self.world.release(*enumerate(others), through=self.world.index - self.random.randrange(-2, 5))

    def open_producer(self):
        partition, producer = self.random.randrange(PARTITIONS), self.random.randrange(1, 4)
        known, _ = self.sequences.get((partition, producer), (0, 0))
        opening = commands.encode_open_producer(
            QUEUE,
            partition,
            producer,
            epoch=known - self.random.randrange(2) if known else 0,
            opener=self.random.randrange(1, 4),
        )
        reply = self.world.apply(opening)
        self.sequences[partition, producer] = (reply.epoch, reply.last_sequence + 1)

    def replace_partition(self):
        self.world.publish(3, queue=QUEUE)
        self.world.apply(commands.encode_drop(QUEUE + 1, 0, force=self.random.random() < 0.5))
        config, self.world.partitions = self.world.config, 1
        self.world.configure(queue=QUEUE + 1, delivery_limit=2)
        self.world.config, self.world.partitions = config, PARTITIONS


def random_log(seed, steps):
    run = RandomRun(seed)
    for _ in range(steps):
        run.step()
    return run.world


if __name__ == "__main__":
    MACHINE = QueueMachine()
    for line in pickle.loads(Path(sys.argv[1]).read_bytes()):
        replay(MACHINE, *line)
        print(MACHINE.digest().hex())
