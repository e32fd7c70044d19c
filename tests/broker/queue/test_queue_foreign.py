"""A returned dead letter is discarded for the other subscriptions as it is published, from feature level 10."""

from itertools import groupby

import pytest
import queue_subscription_twins as twins
from queue_filtered import standings, subscribe, topic
from queue_groups import Clock, Group, Transfer
from queue_random import KINDS, RandomRun
from queue_world import NAMES, QUEUE, SECOND, CheckedQueue, Client, copy_of, offsets, replay
from support.books import apply_commands, audited

from raftq.base import levels
from raftq.base.batch import encode, read_header, read_stamp
from raftq.base.batch.returned import marker_for
from raftq.base.reserved_names import RETURNED_HEADER
from raftq.broker.queue import commands
from raftq.broker.queue.commands import SESSIONLESS
from raftq.broker.queue.commands.core import encode_activate_level
from raftq.broker.queue.commands.offset_commands import encode_cancel
from raftq.broker.queue.config import QueueConfig
from raftq.broker.queue.machine import QueueMachine
from raftq.broker.queue.moving import backups, state_stream
from raftq.broker.queue.producing import filtering
from raftq.log.machine import Meta

LEVEL = levels.FOREIGN_DISCARDS.level
READY, FOREIGN = ("ready", ""), ("discarded", "foreign")


def fan_out(level=LEVEL, names=("billing", "shipping"), **options):
    world = topic(dict.fromkeys(names), **options)
    world.apply(encode_activate_level(level))
    return world


def marker(addressee, time_us, queue=NAMES[QUEUE]):
    return {RETURNED_HEADER: marker_for(addressee, queue=queue, time_us=time_us)} if addressee else {}


def letters(world, *addressees, **options):
    """A batch with a message for each addressee. One for None is an ordinary message."""
    headers = [marker(each, world.now) for each in addressees]
    return encode([b"x" * 99] * len(headers), queue=QUEUE, partition=0, headers=headers, times=world.now, **options)


def send(world, *addressees, **options):
    body = letters(world, *addressees, **options)
    return world.apply(world.admit(body).header, body)


def states(world, name):
    return list(standings(world, name).values())


def findings_of(world):
    entries = [list(entry) for _, entry in groupby(world.log, lambda command: command[0].index)]
    findings, _ = audited(entries, 23, apply=apply_commands)
    return findings


@pytest.mark.parametrize("compression", ["none", "zstd"])
def test_only_its_addressee_gets_a_letter(compression):
    world = fan_out(compression=compression)
    send(world, "billing", "billing", None, "shipping", "billing", compression=compression)
    assert states(world, "billing") == [READY, READY, READY, FOREIGN, READY]
    assert states(world, "shipping") == [FOREIGN, FOREIGN, READY, READY, FOREIGN]
    client = Client(world)
    client.ack(client.take(9, subscription="billing"))
    assert world.partition().messages == 2
    delivery = client.take(9, subscription="shipping")
    assert offsets(*delivery.ranges) == [2, 3]
    client.ack(delivery)
    stats = world.stats(subscription="shipping")
    assert (stats.settled, stats.discarded, world.partition().needed_from) == (2, 3, 5)
    assert findings_of(world) == []
    assert world.release((0, 5)).messages == 5


def test_below_level_10_every_subscription_gets_it_under_a_plain_stamp():
    world = fan_out(LEVEL - 1)
    send(world, "billing")
    _, stamp, _ = world.log[-1]
    assert not read_stamp(stamp).has_markers
    assert states(world, "billing") == states(world, "shipping") == [READY]
    world.apply(encode_activate_level(LEVEL))
    send(world, "billing")
    assert states(world, "shipping") == [READY, FOREIGN]


def test_a_marker_that_is_copied_malformed_or_for_nobody_hides_nothing():
    world = fan_out()
    now = world.now
    for headers in (
        marker("billing", now - 1),
        marker("billing", now, queue="other"),
        marker("deleted", now),
        {RETURNED_HEADER: 7},
        {RETURNED_HEADER: f"orders {now}"},
        {"quoted": RETURNED_HEADER},
    ):
        world.publish(1, headers=[headers], times=now)
    assert states(world, "billing") == states(world, "shipping") == [READY] * 6


def test_in_doubt_the_leader_leaves_the_letters_to_clients(monkeypatch):
    world = fan_out()
    mixed = [marker("billing", world.now), marker("billing", world.now, queue="other")]
    world.publish(2, headers=mixed, times=world.now)
    with monkeypatch.context() as patch:
        patch.setattr(filtering, "MAX_STEPS", 10)
        send(world, "billing")
    with monkeypatch.context() as patch:
        body = letters(world, "billing")
        patch.delitem(NAMES, QUEUE)
        world.apply(world.admit(body).header, body)
    assert states(world, "shipping") == [READY] * 4


def test_duplicates_and_filters_come_first_and_expiry_after():
    world = fan_out(dedup_window=60)
    subscribe(world, "audit", {"type": "paid"})
    send(world, "billing", "billing", dedup_hashes=[b"d" * 16] * 2)
    send(world, "billing", expire=[world.now - SECOND])
    repeated, filtered = ("discarded", "repeated"), ("discarded", "filtered")
    assert states(world, "billing") == [READY, repeated, ("dead", "expired")]
    assert states(world, "shipping") == [FOREIGN, repeated, FOREIGN]
    assert states(world, "audit") == [filtered, repeated, filtered]
    assert findings_of(world) == []


def test_a_letter_that_its_addressee_filters_counts_nowhere():
    world = fan_out()
    subscribe(world, "audit", {"type": "paid"})
    send(world, "audit")
    assert (world.partition().messages, world.partition().needed_from) == (0, 1)


def test_a_later_subscription_gets_the_stored_copy():
    world = fan_out()
    send(world, "billing")
    world.subscribe("late")
    assert states(world, "late") == [READY]


def test_a_transaction_discards_too():
    world = fan_out()
    assert Client(world).commit(publishes=[letters(world, "billing", None)]).published == ((QUEUE, 0, 0, 2),)
    assert states(world, "shipping") == [FOREIGN, READY]


def test_no_fast_path_takes_a_letter():
    world = fan_out()
    send(world, None, producer=5, sequence=0)
    body = letters(world, "billing", producer=5, sequence=1)
    assert world.admission.stamp_plain(read_header(body), world.index + 1, body) is None
    entry, meta = [(world.admit(body).header, body)], Meta(world.index + 1, 1, world.now, 0)
    assert world.machine.predict(meta, entry) is None
    world.machine.apply_all(meta, entry)
    assert states(world, "shipping") == [READY, FOREIGN]


@pytest.mark.parametrize(("level", "cancelled"), [(LEVEL, 1), (LEVEL - 1, 0)])
def test_a_waiting_letter_can_be_cancelled_except_in_a_copy_at_level_9(level, cancelled):
    world = fan_out()
    send(world, "billing")
    state = world.machine._state
    state.touch(state.shared)
    state.touch(world.machine.partition_state(QUEUE, 0))
    state.shared.level = level
    assert world.apply(encode_cancel(SESSIONLESS, queue=QUEUE, partition=0, offsets=[0], ready=True)).count == cancelled


def test_a_copy_keeps_the_discards_and_needs_no_higher_level():
    world = CheckedQueue()
    world.apply(encode_activate_level(LEVEL))
    world.subscribe("billing")
    send(world, "billing", None)
    partition, captures = world.machine.partition_state(QUEUE, 0), world.machine.captures()
    captures.add(partition, world.now)
    parts = list(captures.stream(partition))
    assert state_stream.needed_level(parts) == levels.BASE.level
    copied = backups.decoded(parts).partition.subscriptions["default"]
    assert list(copied.discarded_ranges["foreign"]) == [(0, 1)]


def test_the_discards_survive_a_move_to_level_9_and_back():
    clock = Clock()
    upper, lower = Group(1, clock, level=LEVEL), Group(2, clock, level=LEVEL - 1)
    upper.send(commands.encode_configure(QUEUE, 0, 1, QueueConfig.from_user({"partitions": 1})))
    upper.send(commands.encode_subscribe(SESSIONLESS, queue=QUEUE, partition=0, subscription="billing", start="latest"))
    upper.send(b"\x01", letters(upper, "billing"))
    for number, (source, target) in enumerate([(upper, lower), (lower, upper)], 1):
        Transfer(number, source, target, QUEUE).run()
        target.send(b"\x01", letters(target, "billing"))
        target.restart()
    found = upper.machine.standings(QUEUE, 0, 0, 3)["default"]
    assert [(each.state, each.reason) for each in found] == [FOREIGN, READY, FOREIGN]


class OneRangeClient(Client):
    def nack(self, delivery, *ranges, **options):
        """Without a filter, a key's later ranges would not count as failures."""
        return super().nack(delivery, (ranges[0][0], ranges[-1][1]), **options)


class TwinRun(twins.Run):
    """As with filters, a subscription must equal a queue that is sent only its own messages."""

    def __init__(self, seed):
        super().__init__(seed)
        kind = twins.KINDS[seed]
        names = ["a", "b", "c"]
        options = {"delivery_limit": 2, "visibility_timeout": 4} | kind
        self.world = fan_out(names=names, **options)
        self.client = OneRangeClient(self.world)
        self.twins = [twins.Twin(name, options) for name in names]
        for twin in self.twins:
            twin.world.apply(encode_activate_level(LEVEL))

    def step(self):
        weights = {self.publish: 5, self.consume: 6, self.wait: 2, self.operate: 1, self.restart: 1}
        (action,) = self.draw.choices(list(weights), list(weights.values()))
        action()
        for twin in self.twins:
            expected = dict.fromkeys(range(self.world.partition().next_offset), FOREIGN)
            expected |= zip(twin.originals, states(twin.world, twin.name), strict=True)
            assert standings(self.world, twin.name) == expected

    def publish(self):
        addressees = self.draw.choices(["a", "b", "c", None], k=self.draw.choice([1, 1, 3, 14]))
        columns = self.columns(len(addressees))
        headers = list(map(marker, addressees, columns["times"]))
        base = self.world.publish(len(addressees), headers=headers, **columns).base_offset
        for twin in self.twins:
            if own := [at for at, each in enumerate(addressees) if each in {twin.name, None}]:
                twin.world.publish(len(own), **{name: [values[at] for at in own] for name, values in columns.items()})
                twin.originals += [base + at for at in own]


_UNBOUNDED = [at for at, kind in enumerate(twins.KINDS) if not kind.keys() & {"max_messages", "max_bytes"}]


@pytest.mark.parametrize("seed", _UNBOUNDED)
def test_a_subscription_equals_a_queue_of_its_own_messages(seed):
    run = TwinRun(seed)
    for _ in range(70):
        run.step()
    assert any(FOREIGN in states(run.world, twin.name) for twin in run.twins)


class ReturningRun(RandomRun):
    def __init__(self, seed):
        super().__init__(seed)
        self.world.apply(encode_activate_level(LEVEL))

    def wishes(self, count):
        wishes = {"times": [self.world.now] * count} | super().wishes(count)
        addressees = self.random.choices(["default", "billing", "audit", None], k=count)
        return wishes | {"headers": list(map(marker, addressees, wishes["times"]))}


@pytest.mark.parametrize("seed", twins.seeds(len(KINDS), soak=70))
def test_the_books_and_a_restarting_replica_agree_on_random_commands(seed):
    run = ReturningRun(seed)
    for _ in range(200):
        run.step()
    assert any(body and read_stamp(header).has_markers for _, header, body in run.world.log)
    assert findings_of(run.world) == []
    replica = QueueMachine()
    for number, line in enumerate(run.world.log):
        replay(replica, *line)
        if number % 17 == 0:
            replica = copy_of(replica)
    assert replica.digest() == run.world.machine.digest()


def test_the_books_notice_a_letter_that_was_not_discarded(monkeypatch):
    monkeypatch.setattr(filtering, "discard_foreign", lambda *_, **__: None)
    world = fan_out()
    send(world, "billing")
    [finding] = findings_of(world)
    assert "have returned to another subscription, but were not discarded" in str(finding)
