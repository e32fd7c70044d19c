"""At a release's feature level, a large backlog of failed messages has that release's snapshot."""

import pickle

import pytest
from compat_processes import EIGHTH, FIFTH, LEVELS, SECOND, SEVENTH, SIXTH, THIRD, run_script
from compat_snapshots import saved

from raftq.base.batch import encode, encode_stamp
from raftq.broker.queue import commands
from raftq.broker.queue.commands.activate import encode_activate_level
from raftq.broker.queue.config import QueueConfig
from raftq.broker.queue.machine import QueueMachine
from raftq.log.machine import Meta

BATCH = 500
BATCHES = 8
HOUR = 3_600_000_000


def failed_backlog(level, **options):
    """A log in which a third each of the messages is acknowledged, delayed and dead."""
    machine, log = QueueMachine(), []

    def apply(header, body=b""):
        meta = (len(log) + 1, 1, 1_760_000_000_000_000 + len(log), 0)
        log.append((meta, header, body))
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
    return log


@pytest.mark.parametrize(
    ("commit", "kinds"),
    [
        (SECOND, [{}, {"ordering": "key"}]),
        (THIRD, [{}, {"ordering": "key"}, {"fair": True, "delivery_rate_per_key": "1/1h"}]),
        (FIFTH, [{}, {"ordering": "key"}, {"retain": "log", "index_keys": True}]),
        (SIXTH, [{"index_keys": True, "keep_last": 1, "forget_keys": True}]),
        (SEVENTH, [{"ordering": "key", "priorities": 3}]),
        (EIGHTH, [{"ordering": "key", "priorities": 3}, {"fair": True, "message_ttl": 60}]),
    ],
)
def test_snapshots_and_digests_equal_those_of_the_release(tree_of, commit, kinds, tmp_path):
    logs, path = [failed_backlog(LEVELS[commit], **each) for each in kinds], tmp_path / "logs"
    path.write_bytes(pickle.dumps(logs))
    run_script(tree_of(commit), "compat_snapshots.py", path)
    for log, (released, digest) in zip(logs, pickle.loads(path.read_bytes()), strict=True):
        assert len(released) > 190_000
        assert saved(log) == (released, digest)
        machine = QueueMachine()
        machine.restore(iter([released]))
        assert machine.digest() == digest
