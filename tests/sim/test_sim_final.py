"""The last look at a run: what replicas hold, compared with what was promised."""

from contextlib import nullcontext
from types import SimpleNamespace

import pytest

from raftq.base import batch
from raftq.errors import Corrupted
from raftq.sim import final_checks
from raftq.sim.checks.message_ledger import Ledger, Position
from raftq.sim.checks.replicated_log import ViolationError


def test_messages_that_cannot_be_read_are_a_violation_and_no_crash():
    def batches(*_):
        raise Corrupted("fails its checksum")

    replica = SimpleNamespace(log=SimpleNamespace(batches=batches))
    with pytest.raises(ViolationError, match=r"from 0 on cannot be read: fails its checksum"):
        list(final_checks._records(replica, 2, 0, 5, set()))


@pytest.mark.parametrize(("time", "keys", "is_reordered"), [(30, None, False), (10, None, True), (30, [b"k"], True)])
def test_only_a_diverted_batch_may_follow_later_messages(time, keys, is_reordered):
    ledger, late = Ledger(), set()
    payloads = {"p-2": (20, None), "p-1": (time, keys)}
    found = []
    for offset, (payload, (sent, key)) in enumerate(payloads.items()):
        ledger.attempted("q", payload)
        ledger.acknowledged(Position("q", 0, offset), payload)
        data = batch.encode([f"{payload} ".encode()], queue=2, partition=0, keys=key, times=sent)
        found.append(SimpleNamespace(base_offset=offset, data=data))
    replica = SimpleNamespace(log=SimpleNamespace(batches=lambda *_: found))
    with pytest.raises(ViolationError, match="p-1 after p-2") if is_reordered else nullcontext():
        ledger.log("n1", "q", 0, final_checks._records(replica, 2, 0, 2, late), may_be_late=late)
    assert (1 in late) != is_reordered
