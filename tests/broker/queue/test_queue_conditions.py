"""Conditions are checked against the publishes in flight."""

import pytest
from queue_world import NOON, QUEUE, CheckedQueue, Client

from raftq.base.batch import dedup_hash, encode, encode_stamp, key_hash, read_header
from raftq.base.batch.conditions import NONE, AppendCondition, decode_conditions, encode_conditions
from raftq.broker.queue.commands.core import encode_activate_level, encode_commit
from raftq.errors import ProtocolError
from raftq.log.machine import Admitted, Later

STAMP = encode_stamp(QUEUE, 0, 0, 1)


@pytest.mark.parametrize("ids", [None, [dedup_hash(b"id")]])
def test_a_send_in_flight_affects_only_its_own_key(ids):
    world = CheckedQueue(configure=False)
    world.apply(encode_activate_level(5))
    world.configure(retain="log", index_keys=True, dedup_window=60)
    client = Client(world)
    admission, index = world.machine.admission(), world.index + 1

    def append(key, version, offset=NONE):
        body = encode([b"x"], queue=QUEUE, partition=0, keys=[key])
        conditions = encode_conditions([AppendCondition(QUEUE, 0, offset, [(key_hash(key), version)])])
        header = encode_commit(client.by(), [], [STAMP])
        return admission.admit(header, conditions, index + 1, NOON, [(STAMP, body)])

    sent = encode([b"x"], queue=QUEUE, partition=0, producer=7, keys=[b"a"], dedup_hashes=ids)
    assert admission.stamp_plain(read_header(sent), index) is None
    assert isinstance(admission.admit(STAMP, sent, index, NOON), Admitted)
    verdict = append(b"a", NONE)
    if ids:
        assert verdict == Later(index)
    else:
        assert (verdict.index, verdict.reply.failed) == (index, (0, 1, 0))
    assert not append(b"b", NONE, offset=1).keeps_body
    assert append(b"b", NONE).reply.failed == (0, 2, 1)


def test_conditions_that_are_cut_short_are_refused():
    conditions = (AppendCondition(1, 2, 3, ((4, NONE), (5, 6))),)
    data = encode_conditions(conditions)
    assert decode_conditions(data) == conditions
    for length in range(1, len(data)):
        with pytest.raises(ProtocolError):
            decode_conditions(data[:length])
