"""SKIP and REDELIVER as a leader proposes them, and a seeded run that mixes them with other commands."""

from random import Random

from queue_filtered import partition_of, subscribe
from queue_world import DEFAULT, QUEUE, SECOND, CheckedQueue, Client, offsets

from raftq.base.filters.revisions import filter_hash
from raftq.broker.queue import commands
from raftq.broker.queue.administration.queries import standings_at
from raftq.broker.queue.commands.core import encode_activate_level
from raftq.broker.queue.commands.offset_commands import Matches, Redeliver, Skip, encode_redeliver, encode_skip
from raftq.errors import RaftqError

WAITING = ("ready", "delayed")


def new_log(level=10, **options):
    world = CheckedQueue(configure=False)
    world.apply(encode_activate_level(level))
    world.configure(**{"retain": "log"} | options)
    return world


def _outcomes(reply):
    return reply if isinstance(reply, RaftqError) else list(reply.outcomes)


def chosen_command(partition, name, chosen, request, *, skips):
    """A SKIP or a REDELIVER for a subscription without a filter."""
    where = (partition.queue, partition.number, name, request, tuple(chosen))
    return encode_skip(Skip(*where)) if skips else encode_redeliver(Redeliver(*where, Matches(partition.next_offset)))


def skip(world, *chosen, subscription=DEFAULT, request=None):
    return _outcomes(world.apply(encode_skip(Skip(QUEUE, 0, subscription, request or world.index, chosen))))


def redeliver(world, *chosen, subscription=DEFAULT, request=None, **found):
    """`found` is what the leader has read from the headers."""
    partition = partition_of(world)
    text = getattr(partition.subscriptions.get(subscription), "filter", "")
    matches = Matches(partition.next_offset, filter_hash(text) if text else 0)._replace(**found)
    command = Redeliver(QUEUE, 0, subscription, request or world.index, chosen, matches)
    return _outcomes(world.apply(encode_redeliver(command)))


class ChosenRun:
    """Follows each message of a log by itself, in two subscriptions of which one has a filter."""

    NAMES = (DEFAULT, "filtered")

    def __init__(self, seed, options):
        self.draw = Random(seed)
        self.world = new_log(delivery_limit=None, visibility_timeout=30, **options)
        subscribe(self.world, "filtered", {"type": "a"})
        self.client = Client(self.world)
        self.keys, self.unwanted, self.held = [], [], []
        self.marks = {}
        self.requests = []
        self.seen = set()

    def step(self):
        weights = {self.send: 2, self.receive: 5, self.settle: 4, self.tick: 1, self.change: 6, self.repeat: 1}
        self.draw.choices(list(weights), list(weights.values()))[0]()
        for (name, offset), mark in list(self.marks.items()):
            found = self.states(name)[offset]
            if found.state != "in_flight":
                del self.marks[name, offset]
                assert (found.state, found.reason) == (("dead", "skipped") if mark is skip else ("ready", ""))

    def states(self, name):
        partition = partition_of(self.world)
        return standings_at(partition, partition.subscriptions[name], range(len(self.keys)))

    def send(self):
        draw, config = self.draw, self.world.config
        keys, types = draw.choices([b"a", b"b", b"c"], k=3), draw.choices("aab", k=3)
        columns = {"priorities": draw.choices(range(config.priorities), k=3), "times": [self.world.now] * 3}
        if config.ordering != "timestamp":
            columns["due"] = draw.choices([0, 0, 20 * SECOND], k=3)
        self.world.publish(3, keys=keys, headers=[{"type": each} for each in types], **columns)
        self.unwanted += [len(self.keys) + at for at, each in enumerate(types) if each == "b"]
        self.keys += keys

    def receive(self, name=None):
        name = name or self.draw.choice(self.NAMES)
        before = self.states(name)
        for delivery in self.client.receive(self.draw.randint(1, 3), subscription=name):
            taken = offsets(*delivery.ranges)
            assert {before[each].state for each in taken} == {"ready"}
            for offset in taken if self.world.config.ordering == "key" else ():
                for other, found in before.items():
                    if self.keys[other] == self.keys[offset] and other not in taken:
                        assert found.state != "in_flight" or (
                            self.world.config.is_sqs and other > offset and before[offset].attempts
                        )
                        assert found.state not in WAITING or other > offset
            self.held.append(delivery)

    def settle(self):
        if not self.held:
            return
        delivery = self.held.pop(self.draw.randrange(len(self.held)))
        how = self.draw.choice(("ack", "ack", "commit", "nack", "reject"))
        if how == "ack":
            self.client.ack(delivery)
        elif how == "commit":
            self.client.commit(delivery)
        else:
            self.client.nack(delivery, delay_us=self.draw.choice((0, 9 * SECOND)), reject=how == "reject")

    def tick(self):
        self.world.tick(self.draw.choice((1, 12)))

    def expected(self, change, name, offset, found):
        """The outcome, and the state afterwards."""
        if found.state == "in_flight":
            return "after_delivery", ("in_flight",)
        if change is skip and found.state in WAITING:
            return "skipped", ("dead",)
        if change is skip:
            return "dead" if found.state == "dead" else "finished", (found.state,)
        if found.state in WAITING:
            return "waiting", (found.state,)
        return ("filtered", ("discarded",)) if name != DEFAULT and offset in self.unwanted else ("redelivered", WAITING)

    def change(self):
        """Exactly the chosen messages change, in one subscription."""
        if not self.keys:
            return
        name, change = self.draw.choice(self.NAMES), self.draw.choice((skip, redeliver))
        before = {each: self.states(each) for each in self.NAMES}
        in_flight = [offset for offset, found in before[name].items() if found.state == "in_flight"]
        chosen = list(dict.fromkeys([*in_flight[:1], *self.draw.choices(range(len(self.keys)), k=2)]))
        options = {"unwanted": tuple(self.unwanted)} if change is redeliver and name != DEFAULT else {}
        outcomes = change(self.world, *chosen, subscription=name, **options)
        self.requests.append((self.world.log[-1][1], outcomes))
        after = {each: self.states(each) for each in self.NAMES}
        for offset, outcome in zip(chosen, outcomes, strict=True):
            expected, states = self.expected(change, name, offset, before[name].pop(offset))
            assert outcome == expected
            assert after[name].pop(offset).state in states
            if outcome == "after_delivery":
                self.marks[name, offset] = change
        assert after == before
        self.seen.update(outcomes)

    def repeat(self):
        if self.requests:
            header, outcomes = self.draw.choice(self.requests)
            before = self.world.machine.digest()
            assert list(self.world.apply(header).outcomes) == outcomes
            assert self.world.machine.digest() == before

    def drain(self):
        for _ in range(2):  # The held deliveries expire, and then their backoffs pass.
            self.world.tick(100)
            while self.world.machine.next_deadline() <= self.world.now:
                self.world.tick()
        self.held.clear()
        for name in self.NAMES:
            self.world.operate(commands.encode_redrive, subscription=name)
            self.receive(name)
            while self.held:
                self.client.ack(self.held.pop())
                self.receive(name)
