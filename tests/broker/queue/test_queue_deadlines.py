"""A leader delays a tick only if no timer but folding is due."""

import pytest

from raftq.broker.queue.structures.deadlines import DELAYED, FOLDING, SWEEP, Deadline, Deadlines

FOLD = Deadline(0, FOLDING, 0)


@pytest.mark.parametrize(
    ("timers", "expected"),
    [
        ([], False),
        ([FOLD, FOLD._replace(queue=1)], True),
        ([FOLD, Deadline(11, DELAYED, 0)], True),
        ([FOLD, Deadline(10, DELAYED, 0)], False),
        ([Deadline(0, SWEEP, 0), FOLD], False),
    ],
)
def test_asking_whether_only_folding_is_due_leaves_all_timers(timers, expected):
    deadlines = Deadlines(lambda _: True)
    for timer in timers:
        deadlines.push(timer)
    assert deadlines.is_only_folding_due(10) == expected
    assert list(iter(lambda: deadlines.pop_until(99), None)) == timers
