"""A truncation that is split among commands."""

import random

import pytest

from raftq.log.host.snapshots import truncation
from raftq.log.machine import RetentionBound


@pytest.mark.parametrize("through", [11, 13, 200])
@pytest.mark.parametrize("count", [0, 3, 60])
def test_each_partition_is_named_once_and_before_its_batches_go(monkeypatch, through, count):
    monkeypatch.setattr(truncation, "BOUNDS_PER_COMMAND", 4)
    draw = random.Random(count)
    firsts = {
        RetentionBound(queue=n, partition=0, offset=1): draw.choice([None, draw.randint(11, 220)]) for n in range(count)
    }
    plan = truncation.TruncationPlan(after=10, through=through)
    for bound, first_entry in firsts.items():
        plan.add(bound, first_entry)
    named, previous = [], 10
    for last, bounds in plan.commands():
        named += bounds
        assert previous < last <= through
        assert {bound for bound, first in firsts.items() if first and first <= last} <= set(named)
        assert len(bounds) <= 10 or through < 200
        previous = last
    assert (previous, sorted(named)) == (through, list(firsts))
