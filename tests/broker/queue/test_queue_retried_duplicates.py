"""A retried publish is told of the same duplicates as its first attempt, whatever has become of their dedup ids."""

from random import Random

import pytest
from queue_world import QUEUE, SECOND, CheckedQueue, Client

from raftq.base.batch import encode
from raftq.broker.queue.commands.core import encode_activate_level
from raftq.log.machine import Later


def batch(ids, sequence):
    hashes = [b"%16d" % each for each in ids]
    return encode([b"x"] * len(ids), queue=QUEUE, partition=0, producer=7, sequence=sequence, dedup_hashes=hashes)


def first_reply(world, body):
    return world.apply(world.admit(body).header, body)


@pytest.mark.parametrize("level", [8, 9])
@pytest.mark.parametrize("seed", range(3))
def test_a_retry_has_the_duplicates_of_its_first_attempt(seed, level):
    draw = Random(seed)
    world = CheckedQueue(dedup_window=5)
    world.apply(encode_activate_level(level))
    client = Client(world)
    sent = []
    for _ in range(40):
        body = batch(draw.choices(range(8), k=3), sequence=3 * len(sent))
        sent.append((body, first_reply(world, body)))
        assert world.admit(body).reply.repeated == sent[-1][1].repeated
        for delivery in client.receive(2):
            client.ack(delivery)
        world.now += draw.randrange(4) * SECOND
        for earlier, first in sent:
            retried = dict(world.admit(earlier).reply.repeated)
            assert list(retried) == [position for position, _ in first.repeated]
            for position, original in first.repeated:
                assert retried[position] in {original, first.base_offset + position}


def test_a_retry_of_a_batch_in_flight_waits_to_learn_its_duplicates():
    world = CheckedQueue(dedup_window=5)
    body = batch([1, 1], sequence=0)
    admitted = world.admit(body)
    assert world.admit(body, index=world.index + 2) == Later(world.index + 1)
    world.apply(admitted.header, body)
    assert world.admit(body).reply.repeated == ((1, 0),)
