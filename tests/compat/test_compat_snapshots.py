"""At a release's feature level, a large backlog of failed messages has that release's snapshot."""

import hashlib

import pytest

from raftq.base.batch import encode, encode_stamp
from raftq.broker.queue import commands
from raftq.broker.queue.commands.core import encode_activate_level
from raftq.broker.queue.config import QueueConfig
from raftq.broker.queue.machine import QueueMachine
from raftq.log.machine import Meta

BATCH = 500
BATCHES = 8
HOUR = 3_600_000_000


def failed_backlog(level, **options):
    """A machine in which a third each of the messages is acknowledged, delayed and dead."""
    machine, log = QueueMachine(), []

    def apply(header, body=b""):
        meta = (len(log) + 1, 1, 1_760_000_000_000_000 + len(log), 0)
        log.append(meta)
        return machine.apply(Meta(*meta), header, body).reply

    apply(encode_activate_level(level))
    config = QueueConfig.from_user({"partitions": 1, "dedup_window": 60, **options})
    apply(commands.encode_configure(1, 0, 1, config))
    session = apply(commands.encode_open_session()).session
    for base in range(0, BATCH * BATCHES, BATCH):
        names = [b"%16d" % number for number in range(base, base + BATCH)]
        body = encode(names, queue=1, partition=0, producer=base, keys=names, dedup_hashes=names)
        apply(encode_stamp(1, 0, base, BATCH), body)
        taker = commands.DeliverRequest(session, 0, len(log), len(log), 1, "default", BATCH)
        (delivery,) = apply(commands.encode_deliver([taker])).results[0].deliveries
        items = [(1, 0, "default", delivery.delivery, at, at + 1) for at in range(base, base + BATCH)]
        apply(commands.encode_ack((session, 0, len(log), len(log)), items[::3]))
        for third, how in (1, {"delay_us": HOUR}), (2, {"reject": True}):
            by = (session, 0, len(log), len(log))
            assert not apply(commands.encode_nack(by, items[third::3], reason="down", **how)).stale
    return machine


@pytest.mark.parametrize(
    ("level", "options", "snapshot_hash", "digest"),
    [
        (2, {}, "e99b83b81f169ea2", "7588b7a9f4880838f6a04282d795f523"),
        (2, {"ordering": "key"}, "d069e77de148bbc7", "c26008d2ab10101bac4ea6bd8d84246a"),
        (3, {}, "ff095ae793869501", "eb03376c6bbcfb0257d68d25e2fc9393"),
        (3, {"ordering": "key"}, "da9a88388b751cfc", "423200e3e4fb4e73a210aa93fab421a4"),
        (3, {"fair": True, "delivery_rate_per_key": "1/1h"}, "b2d88ad5200722ce", "9a8a41396a2972e5d6b328498a0f7aa0"),
        (5, {}, "3109feba1c259c06", "80491345d355a736e0780da668f01b03"),
        (5, {"ordering": "key"}, "57c8d30de251b47a", "aea7be93d20c908040c2d195e8accf3c"),
        (5, {"retain": "log", "index_keys": True}, "189923332ae978ac", "2f2e62a206c995a39aa2a9dddac14add"),
        (
            6,
            {"index_keys": True, "keep_last": 1, "forget_keys": True},
            "fee7755de1941024",
            "051065a045f91be82fe84055556dd1fa",
        ),
        (7, {"ordering": "key", "priorities": 3}, "f721811456d37a80", "c8460f25c5eb9cd865082331807e208c"),
        (8, {"ordering": "key", "priorities": 3}, "39c3a6048dedb216", "6952c1746cd38ec4e4d68060759c34a9"),
        (8, {"fair": True, "message_ttl": 60}, "9bfc8ae3d495d612", "bd98ed64d30dcc5f088fa5de742001d5"),
        (9, {"retain": "log", "index_keys": True}, "c38bbd4a078d7313", "681e8e2f86886ee8e1d64707bb8f4fc8"),
        (9, {"fair": True, "message_ttl": 60}, "2eb6e8484f99325a", "279f9edbad56e782c918e85f684b0b82"),
    ],
)
def test_snapshots_and_digests_equal_those_of_the_release(level, options, snapshot_hash, digest):
    """Each release has replayed these entries. `snapshot_hash` is the start of its snapshot's SHA-256."""
    machine = failed_backlog(level, **options)
    snapshot = b"".join(machine.snapshot())
    assert hashlib.sha256(snapshot).hexdigest().startswith(snapshot_hash)
    assert machine.digest().hex() == digest
    restored = QueueMachine()
    restored.restore(iter([snapshot]))
    assert restored.digest().hex() == digest
