"""Producer times recover from a wrong clock."""

from types import SimpleNamespace

from raftq.base.limits import SECOND
from raftq.client.hybrid_clock import HybridClock

START = 1_800_000_000
DAY = 86_400


def times(*seconds):
    walls = iter(seconds)
    clock = HybridClock(SimpleNamespace(wall=lambda: (START + next(walls)) * SECOND))
    return [clock.now() - START * SECOND for _ in seconds]


def test_times_return_when_a_forward_jump_is_undone():
    assert times(0, DAY + 1, DAY + 2, 3, 4)[-2:] == [3 * SECOND, 4 * SECOND]


def test_times_keep_growing_when_the_clock_is_set_back():
    assert times(0, 1, -DAY)[-1] == SECOND + 1
    assert times(0, DAY, -1)[-1] == DAY * SECOND + 1
