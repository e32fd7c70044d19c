"""The books work out deadlines, blame and delivery counts from the commands, at every feature level."""

from itertools import groupby
from random import Random

import pytest
from queue_world import QUEUE, SECOND, CheckedQueue, Client
from support.books import apply_commands, audited

from raftq.base.limits import FEATURE_LEVEL
from raftq.broker.queue import commands, machine
from raftq.broker.queue.administration import tick
from raftq.broker.queue.commands import lease_commands
from raftq.broker.queue.commands.core import encode_activate_level
from raftq.broker.queue.consuming import deliver, leases, requeueing, session_commands, settle
from raftq.broker.queue.state import deliveries
from raftq.broker.queue.state.in_flight import InFlight
from raftq.broker.queue.state.sessions import Session
from raftq.log.machine import Applied, Meta

WHOLE = 10**9
KINDS = (
    {},
    {"ordering": "key"},
    {"priorities": 3, "backoff": 1},
    {"semantics": "sqs", "message_ttl": 60},
    {"semantics": "sqs", "ordering": "key"},
)


class World(CheckedQueue):
    """It leaves out the checks of the state after each command, which other tests make."""

    def __init__(self, level=FEATURE_LEVEL, **options):
        super().__init__(configure=False)
        self.apply(encode_activate_level(level))
        self.configure(**{"visibility_timeout": 6, "delivery_limit": 3, "backoff": 0, **options})

    def apply(self, header, body=b"", *, position=0):
        self.index += not position
        meta = Meta(self.index, 1, self.now, position)
        self.log.append((meta, header, body))
        reply = self.machine.apply(meta, header, body).reply
        self.admission.applied(self.index)
        return reply

    def lease(self, count=1, visibility=lease_commands.QUEUE_VISIBILITY, request=0):
        command = lease_commands.TakeLeases(QUEUE, "default", count, visibility, request.to_bytes(16), b"k" * 16)
        return getattr(self.apply(lease_commands.encode_take(command)), "leases", ())

    def change_leases(self, *changes):
        rows = tuple(lease_commands.LeaseChange(0, lease.delivery, lease.offset, action) for lease, action in changes)
        return self.apply(lease_commands.encode_settle(lease_commands.SettleLeases(QUEUE, "default", rows)))

    def findings(self, every=WHOLE):
        entries = [list(entry) for _, entry in groupby(self.log, lambda command: command[0].index)]
        return audited(entries, every, apply=apply_commands)[0]


def start(client, delivery, *ranges):
    client.settle(commands.encode_start, delivery, ranges or None, client.by(), {})


class UnreliableConsumers:
    """Consumers that prefetch, extend, retry, freeze and crash, while leaders change and the level rises."""

    def __init__(self, seed, level):
        self.random = Random(seed)
        self.world = World(level, **KINDS[seed % len(KINDS)])
        self.clients = [Client(self.world) for _ in range(2)]
        self.held, self.leases, self.retries = [], [], []

    def run(self, steps):
        actions = (self.publish, self.receive, self.settle, self.lease, self.change_leases, self.wait, self.disturb)
        for action in self.random.choices(actions, weights=(3, 4, 6, 2, 3, 4, 2), k=steps):
            action(self.random)
        return self.world

    def publish(self, draw):
        count = draw.randrange(1, 14)
        wishes = {"keys": [b"%d" % draw.randrange(9) for _ in range(count)]}
        if self.world.config.priorities > 1:
            wishes["priorities"] = [draw.randrange(3) for _ in range(count)]
        self.world.publish(count, **wishes)

    def receive(self, draw):
        client = draw.choice(self.clients)
        options = {"prefetch": draw.random() < 0.5, "visibility_us": draw.choice([0, 2 * SECOND])}
        found = client.receive(draw.randrange(1, 25), **options)
        if isinstance(found, list) and found:
            self.held = [*self.held[-4:], (client, found[0])]
            self.retries.append(self.world.log[-1][1])

    def settle(self, draw):
        if not self.held:
            return
        client, delivery = draw.choice(self.held)
        offset = draw.randrange(*draw.choice(delivery.ranges)[:2])
        named = (offset, offset + draw.randrange(1, 3))
        match draw.randrange(4):
            case 0:
                client.ack(delivery, named)
            case 1:
                client.nack(delivery, named, count=draw.random() < 0.5)
            case 2:
                start(client, delivery, named)
            case _:
                client.extend(delivery, named, visibility_us=draw.randrange(1, 9) * SECOND)
        self.retries.append(self.world.log[-1][1])

    def lease(self, draw):
        visibility = draw.choice([lease_commands.QUEUE_VISIBILITY, 0, 3 * SECOND])
        self.leases = [*self.leases[-5:], *self.world.lease(draw.randrange(1, 4), visibility, draw.randrange(6))]

    def change_leases(self, draw):
        actions = draw.choice(
            [(lease_commands.ACK,), (lease_commands.PURGE,), (0, SECOND, 8 * SECOND), (0, SECOND, 8 * SECOND)]
        )
        if self.leases:
            self.world.change_leases(*((each, draw.choice(actions)) for each in draw.choices(self.leases, k=3)))

    def wait(self, draw):
        self.world.tick(draw.choice([0, 0, 1, 3]))
        if self.retries:
            self.world.apply(self.retries.pop())

    def disturb(self, draw):
        at = draw.randrange(len(self.clients))
        client = self.clients[at]
        match draw.randrange(7):
            case 0 | 1:
                self.world.change_leader(draw.randrange(8) * SECOND)
            case 2:
                client.attach()
            case 3 | 4:
                client.release(attachment=draw.choice([client.attachment, 0]))
            case 5:
                client.release(goodbye=True)
                self.clients[at] = Client(self.world)
            case _:
                self.world.apply(encode_activate_level(min(self.world.machine.level + 1, FEATURE_LEVEL)))


@pytest.mark.parametrize(("level", "has_small_steps"), [(2, False), (9, False), (9, True), (FEATURE_LEVEL, True)])
@pytest.mark.parametrize(
    "seeds", [range(len(KINDS)), pytest.param(range(len(KINDS), 60), marks=pytest.mark.soak)], ids=str
)
def test_unreliable_consumers_raise_no_alarm(seeds, level, has_small_steps, monkeypatch):
    if has_small_steps:  # Deliveries are then compressed, and requeued over several ticks.
        for name in "LOOSE_ROWS", "LOOSE_SPANS", "CROWDED":
            monkeypatch.setattr(deliveries, name, 0)
        monkeypatch.setattr(tick, "STEP_WORK", 4)
        monkeypatch.setattr(session_commands, "REQUEUE_WORK", 2)
    for seed in seeds:
        world = UnreliableConsumers(seed, level).run(200)
        assert (world.findings(), world.findings(every=37)) == ([], []), seed


def holding(**options):
    world = World()
    world.publish(3)
    client = Client(world)
    return world, client, client.take(**options)


def crashed():
    world, client, _ = holding()
    client.release()
    return world


def crashed_after_a_start():
    world, client, delivery = holding(prefetch=True)
    start(client, delivery, (1, 2))
    client.release()
    return world


def reconnected():
    world, client, _ = holding()
    client.attach()
    client.release(attachment=0)
    return world


def frozen():
    world, _, _ = holding()
    world.tick(7)
    return world


def extended_twice_by_one_command():
    world, client, delivery = holding()
    client.extend(delivery, visibility_us=9 * SECOND)
    _, header, _ = world.log[-1]
    world.tick(1)
    world.apply(header)
    client.ack(delivery)
    return world


def leaderless():
    world, client, delivery = holding()
    world.change_leader(9 * SECOND)
    client.ack(delivery)
    return world


def acked_too_late():
    world, client, delivery = holding()
    world.tick(7)
    client.ack(delivery)
    return world


def leased_twice():
    world = World()
    world.publish(1)
    [first] = world.lease()
    world.tick(7)
    world.lease(request=1)
    world.change_leases((first, lease_commands.ACK))
    return world


def any_lease(state, item):
    return leases.find_delivery(state, item._replace(delivery=item.delivery + 1))


def without_attachment(state, meta, command):
    return session_commands.requeue_session(state, meta, command._replace(attachment=9))


def with_double_visibility(session, held, *, now, visibility):
    return InFlight(session.id, since=now, visibility=visibility, deadline=now + 2 * visibility, held=held)


BUGS = {
    "are not to blame": (frozen, requeueing, "blame_oldest", requeueing.requeue_rest),
    "were not counted as failed": (crashed, session_commands, "blame_oldest", lambda *_: []),
    "are to blame": (crashed_after_a_start, settle, "find_for_update", lambda *_: None),
    "later than the commands give them": (frozen, deliver, "_new_flight", with_double_visibility),
    "earlier than the commands give them": (extended_twice_by_one_command, settle, "set_timeout", lambda *_: None),
    "1000000 microseconds later": (extended_twice_by_one_command, Session, "answer", lambda *_: None),
    "8000000 microseconds earlier": (leaderless, InFlight, "postpone", lambda *_: False),
    "were confirmed to their consumer": (acked_too_late, settle, "stale_parts", lambda *_: []),
    "with the handle of delivery 1": (leased_twice, leases, "_later_lease", any_lease),
}


@pytest.mark.parametrize("text", BUGS)
def test_a_wrong_state_machine_is_caught_wherever_the_intervals_end(text, monkeypatch):
    story, *bug = BUGS[text]
    world = story()
    assert world.findings() == []
    monkeypatch.setattr(*bug)
    findings = world.findings()
    assert any(text in each for each in findings), findings
    assert world.findings(every=1) == findings


@pytest.mark.parametrize(
    ("story", "handler", "text"),
    [
        (reconnected, without_attachment, "left their delivery, but no command asks for that"),
        (crashed, lambda *_: Applied(None), "the log gives delivery 1 another consumer"),
    ],
)
def test_a_release_must_end_the_deliveries_of_its_own_connection(story, handler, text, monkeypatch):
    world = story()
    assert world.findings() == []
    monkeypatch.setitem(machine._PLAIN, commands.layout.RELEASE, handler)
    assert any(text in each for each in world.findings())
