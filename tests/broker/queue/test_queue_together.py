"""What is done for many commands at once is what would have been done for one after the other."""

from random import Random

import pytest
from queue_world import DEFAULT, NOON, QUEUE, SECOND, CheckedQueue, Client, all_bytes, copy_of

from raftq.base.batch import encode
from raftq.broker.queue import commands
from raftq.broker.queue.producing.publish import publish_plain
from raftq.log.machine import Admitted, Meta, one_by_one

QUEUES = (
    {},
    {"max_messages": 90},
    {"max_bytes": 5_000},
    {"ordering": "key"},
    {"overflow": "drop_oldest", "max_messages": 40},
    {"delay": 3},
)


class Publishers:
    """Producers that send small batches, most of which ask for nothing."""

    def __init__(self, draw):
        self.draw = draw
        self.sequences = {}

    def batch(self):
        draw = self.draw
        where = {"partition": draw.randrange(2), "producer": draw.choice([0, 1, 2, 3, 4, 5, 6])}
        count = draw.choice([1, 1, 1, 2, 5])
        sequence = self.sequences.get(tuple(where.values()), 0) if where["producer"] else 0
        self.sequences[tuple(where.values())] = sequence + count
        wishes = {}
        if draw.random() < 0.3:
            wishes["keys"] = [draw.choice([None, b"a", b"key"]) for _ in range(count)]
        if draw.random() < 0.2:
            wishes["headers"] = [draw.choice([None, {"a": "b" * draw.randrange(9)}])] * count
        if draw.random() < 0.2:
            wishes["times"] = [NOON + draw.randrange(9) for _ in range(count)]
        if draw.random() < 0.05:
            wishes["delay_us"] = SECOND
        bodies = [b"x" * draw.randrange(40) for _ in range(count)]
        return encode(bodies, queue=QUEUE, sequence=sequence, **where, **wishes)


def compare(options, entries, monkeypatch):
    monkeypatch.setattr("raftq.broker.queue.structures.message_bytes.THINNED_MARKS", 16)
    monkeypatch.setattr("raftq.broker.queue.structures.message_bytes.STRETCH_BYTES", 200)
    together = []

    def noted(*arguments):
        found = publish_plain(*arguments)
        together.append(len(found[0]))
        return found

    monkeypatch.setattr("raftq.broker.queue.machine.publish_plain", noted)
    draw = Random(str(options))
    world = CheckedQueue(partitions=2, **options)
    client = Client(world)
    publishers = Publishers(draw)
    other = copy_of(world.machine)
    for _ in range(entries):
        index, now = world.index + 1, world.now
        entry = []
        for _ in range(draw.randrange(1, 12)):
            body = publishers.batch() if draw.random() < 0.95 else b""
            header = b"\x01" if body else commands.encode_tick()
            verdict = world.admission.admit(header, body, index, now)
            if isinstance(verdict, Admitted):
                entry.append((verdict.header, body))
        if draw.random() < 0.3:
            taker = commands.DeliverRequest(*client.by(), QUEUE, DEFAULT, draw.randrange(1, 60))
            entry.append((commands.encode_deliver([taker]), b""))
        world.index, world.now = index, now + draw.randrange(SECOND)
        meta = Meta(index, 1, now, 0)
        before = all_bytes(other)
        drawn = other.snapshot()
        replies, effects = one_by_one(world.machine.apply, meta, entry)
        found, its_effects = other.apply_all(meta, entry)
        world.admission.applied(index)
        assert [tuple(reply) for reply in found] == [tuple(reply) for reply in replies]
        assert list(map(type, found)) == list(map(type, replies))
        assert set(its_effects) == set(effects)
        assert b"".join(drawn) == before
        assert other.digest() == world.machine.digest()
    assert options or max(together) > 5, "nothing was applied together"


@pytest.mark.parametrize("options", QUEUES, ids=str)
def test_an_entry_is_applied_like_its_commands(options, monkeypatch):
    # The plain queue needs more entries before a long run of publishes is certain.
    compare(options, 100 if options else 300, monkeypatch)


@pytest.mark.soak
@pytest.mark.parametrize("options", QUEUES, ids=str)
def test_many_entries_are_applied_like_their_commands(options, monkeypatch):
    compare(options, 300, monkeypatch)
