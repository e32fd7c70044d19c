"""Goal: a message that nobody sees to in time is found, and one that nobody could see to is not."""

import pytest

from raftq.broker.queue.administration.queries import DELAYED, Standing
from raftq.log.machine import Meta
from raftq.sim.checks.lateness import LATE_US, LatenessCheck
from raftq.sim.checks.replication import ViolationError

WHERE = (1, 0)
DUE = 10_000_000
STEP = LATE_US // 2


class Waiting:
    """A machine in which the message still waits."""

    def standings(self, *_):
        return {"default": [Standing(7, 8, DELAYED, until=DUE)]}


def looked_at(entries):
    """`entries` are (log time, when it was applied), of one term."""
    lateness = LatenessCheck()
    lateness.add(DUE, WHERE, 7)
    for index, (made, applied) in enumerate(entries, 1):
        lateness.after_entry(Waiting(), Meta(index, 1, made, 0), ticked=0, applied_at=applied)


def test_an_overdue_message_is_a_violation_although_entries_are_applied():
    with pytest.raises(ViolationError, match="offset 7 has been due for"):
        looked_at([(DUE + step * STEP, DUE + step * STEP + 5_000) for step in range(5)])


def test_entries_applied_together_after_a_stall_are_not_reported_as_late():
    """Log time runs fast, since most clocks do, and the entries of a stalled group are applied together."""
    looked_at([(DUE + step * STEP, DUE - 1_000_000) for step in range(5)])
