"""A simulated cluster with small segments, and traffic that fills and frees them."""

from raftq.base.wire import requests
from raftq.base.wire.frames import FrameKind
from raftq.log.host.tuning import Tuning
from raftq.log.storage.group_log import Sizes

KIB = 1024
SMALL = Tuning(snapshot_entries=50, retention_us=500_000, expire_us=500_000, sizes=Sizes(16 * KIB, 64 * KIB, 0, 0))
COUNT = 300
FILLING = bytes(range(256)) * 16
HOUR = 3_600_000_000


def body(number):
    return b"%06d" % number + FILLING


def publish(wire, queue, numbers):
    for number in numbers:
        wire.publish(queue, [body(number)])


def consume(wire, session, queue, *, keep=()):
    """Receive all there is, and settle it but for `keep`."""
    while True:
        found = wire.receive(session, queue, visibility_us=HOUR, wanted=session.number)
        if not found.deliveries:
            return
        items = tuple(
            requests.SettleItem(each.partition, each.delivery, offset, offset + 1)
            for each in found.deliveries
            for held in each.ranges
            for offset in range(held.start, held.stop)
            if offset not in keep
        )
        settle = requests.Settle(
            session.group, session.id, session.attachment, session.number, session.number, queue["id"],
            "default", requests.ACK, items,
        )  # fmt: skip
        session.number += 1
        _, answer = wire.answer(FrameKind.SETTLE, *requests.encode_settle(settle))
        assert not requests.decode_settled(answer).stale


def come_and_go(world, wire, session, queue):
    """A few more messages, so that the machine has two snapshots behind what is settled."""
    for number in range(COUNT, COUNT + 60):
        publish(wire, queue, [number])
        consume(wire, session, queue)
    world.run(3)
