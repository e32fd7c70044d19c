"""Which limits an analysis assumes across gaps, moves and deletions. None of this starts Spark."""

import pytest

pytest.importorskip("pyspark", reason="pyspark is not installed")

from raftq.base.limits import SECOND
from raftq.spark.analysis.aggregates import QueueLimits
from raftq.spark.analysis.read_summaries import LogMark, limits_of


def mark(event, at, *, group=1, queue=1):
    return LogMark(at * SECOND, at, 0, event, group, queue, partition=0, move=0, due_at=0)


def limit(value, at, **place):
    return mark("limits", at, **place)._replace(reason=QueueLimits(max_in_flight=value).to_json())


CASES = {
    "reset in a gap": ([mark("began", 5)], [(5, 0)]),
    "restated after a gap": ([mark("began", 5), limit(9, 5)], []),
    "a gap in another group": ([mark("began", 5, group=2)], []),
    "moved in a gap": ([limit(9, 3, group=2), mark("began", 5)], []),
    "moved and then reset in a gap": ([limit(9, 2, group=2), mark("departed", 3), mark("began", 5, group=2)], [(5, 0)]),
    "created again": ([limit(0, 3, queue=2)], [(3, 0)]),
    "deleted in a gap": ([limit(4, 3, group=2, queue=2), mark("began", 5)], [(3, 4)]),
}


@pytest.mark.parametrize("case", CASES)
def test_a_limit_lasts_as_long_as_the_log_shows_it(case):
    marks, expected = CASES[case]
    changes = limits_of([limit(9, 1), *marks], {1: "jobs", 2: "jobs"})["jobs"]
    assert [(each.since, each.limits.max_in_flight) for each in changes] == [(1, 9), *expected]
