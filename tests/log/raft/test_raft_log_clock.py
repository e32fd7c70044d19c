"""Log time never decreases, never stalls, and converges to the clocks."""

from random import Random

import pytest

from raftq.base.limits import SECOND
from raftq.log.machine import ClockLead
from raftq.log.raft.clock import LogClock

WALL = 1_800_000_000 * SECOND


def test_log_time_advances_whatever_the_clocks_do():
    random = Random(1)
    clock, now, offset, before = LogClock(WALL, 0), 0, WALL, WALL
    for _ in range(5_000):
        step = random.choice((2, 700, 50_000, 3 * SECOND))
        now += step
        offset += random.choice((0, 0, 0, 1, -1)) * random.choice((900, SECOND, 3_600 * SECOND))
        time = clock.read(now, quorum_time=now + offset, last=WALL)
        assert time >= max(before + step // 2, now + offset)
        assert time <= max(before + step, now + offset)
        before = time


@pytest.mark.parametrize(("lead", "seconds"), [(1, 2), (3, 2_002)])
def test_a_lead_is_lost_as_its_record_predicts(lead, seconds):
    record = ClockLead(WALL + lead * SECOND, WALL)
    clock, step = LogClock(record.log_time, 0), SECOND // 2
    for now in range(0, seconds * SECOND + 1, step):
        time = clock.read(now, quorum_time=WALL + now, last=0)
        if time - WALL - now > SECOND:
            assert time == record.log_time_of(WALL + now)
    assert time == WALL + now


def test_frequent_readings_do_not_change_the_rate():
    clock = LogClock(WALL, 0)
    times = [clock.read(now, quorum_time=0, last=0) for now in range(0, 10_001, 10)]
    assert times[-1] == WALL + 9_990
