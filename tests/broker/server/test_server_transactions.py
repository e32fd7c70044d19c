"""COMMIT over real nodes: by hand, byte for byte as any client might send it."""

import pytest
from support.server_world import bodies_of, read_bodies

from raftq.base import batch
from raftq.base.wire import requests
from raftq.base.wire.frames import FrameKind
from raftq.base.wire.requests import SettleItem
from raftq.errors import (
    CrossGroupTransaction,
    InvalidArgument,
    MessageTooLarge,
    QueueNotFound,
    SessionExpired,
    TransactionAborted,
)


@pytest.fixture
def queues(client, request):
    """Two queues of three partitions, in three groups, one beside the other."""
    name = request.node.name[-60:].replace("[", ".").replace("]", "")
    first = client.create(f"{name}-in", partitions=3)
    return first, client.create(f"{name}-out", partitions=3, colocate_with=first["name"])


def encoded(queue, *bodies, partition=0, **options):
    return batch.encode(bodies, queue=queue["id"], partition=partition, **options)


def acks_of(queue, delivered):
    items = tuple(
        SettleItem(each.partition, each.delivery, held.start, held.stop)
        for each in delivered.deliveries
        for held in each.ranges
    )
    return requests.SubscriptionAcks(queue["id"], "default", items)


def commit(client, session, acks=(), batches=(), **changes):
    wanted = requests.Commit(
        session.group, session.id, session.attachment, session.number, 0, tuple(acks), tuple(batches)
    )._replace(**changes)
    session.number += 1
    _, body = client.answer(FrameKind.COMMIT, *requests.encode_commit(wanted))
    return requests.decode_committed(body)


def begun(client, queues):
    """A session in the group of partition 0, and what it holds of the first queue."""
    client.publish(queues[0], [b"a", b"b"])
    session = client.open_session(queues[0]["partitions"][0]["group"])
    return session, client.receive(session, queues[0])


def test_a_transactions_acks_and_publishes_share_one_entry(world, client, queues):
    session, held = begun(client, queues)
    batches = [encoded(queues[1], b"x", b"y"), encoded(queues[0], b"again")]
    reply = commit(client, session, [acks_of(queues[0], held)], batches)
    assert reply.batches == ((queues[1]["id"], 0, 0, 2), (queues[0]["id"], 0, 2, 1))
    assert read_bodies(client.read(queues[1])) == [b"x", b"y"]
    assert bodies_of(client.receive(session, queues[0])) == [b"again"]
    log = world.group(world.leader(session.group), session.group).log
    assert (log.term(reply.index), log.chain(reply.index)) == (reply.term, reply.chain)
    world.until(lambda: world.digests_agree(session.group))


def test_asked_again_it_is_answered_again_by_any_node(world, client, queues):
    session, held = begun(client, queues)
    number = session.number
    wanted = ([acks_of(queues[0], held)], [encoded(queues[1], b"once")])
    first = commit(client, session, *wanted)
    for name in ("n1", "n2", "n3"):
        assert commit(world.connect(name), session, *wanted, number=number) == first
    assert read_bodies(client.read(queues[1])) == [b"once"]


def test_one_stale_receipt_aborts_all_and_is_named(client, queues):
    session, held = begun(client, queues)
    client.settle(session, queues[0], held)
    with pytest.raises(TransactionAborted, match="receive again") as aborted:
        commit(client, session, [acks_of(queues[0], held)], [encoded(queues[1], b"x")])
    (delivery,) = held.deliveries
    assert aborted.value.failed == ([queues[0]["id"], 0, delivery.delivery, 0, 2],)
    assert aborted.value.outcome == "not_applied"
    assert client.read(queues[1]).end_offset == 0


def test_across_groups_it_is_refused_and_told_what_to_do(client, queues):
    session, held = begun(client, queues)
    elsewhere = encoded(queues[1], b"x", partition=1)
    with pytest.raises(CrossGroupTransaction, match="colocate_with"):
        commit(client, session, [acks_of(queues[0], held)], [elsewhere])


def test_what_a_publish_is_refused_for_refuses_all(client, queues):
    session, held = begun(client, queues)
    small = client.create("small", partitions=3, colocate_with=queues[0]["name"], max_message_bytes=4)
    acks = [acks_of(queues[0], held)]
    with pytest.raises(MessageTooLarge):
        commit(client, session, acks, [encoded(small, b"x"), encoded(small, b"xxxxx")])
    with pytest.raises(InvalidArgument, match="without producer"):
        commit(client, session, acks, [encoded(small, b"x", producer=7)])
    with pytest.raises(QueueNotFound):
        commit(client, session, acks, [encoded({"id": 9_999}, b"x")])
    with pytest.raises(SessionExpired):
        commit(client, session, acks, attachment=9)
    assert commit(client, session, acks, [encoded(small, b"x")]).batches[0].base_offset == 0
