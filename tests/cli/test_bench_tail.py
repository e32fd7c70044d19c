"""`python -m bench.tail`: from clock readings to a ranking of causes."""

from bench.activity import BLOCKED, IDLE, NO_CORE, Span, loop_spans
from bench.tail import Cause, rank


def test_time_is_divided_into_running_blocked_and_waiting_for_a_core():
    marks = [*(0, 0, 0, 0), *(100, 1, 10, 0), *(200, 51, 30, 1)]
    assert sorted(loop_spans(marks, [IDLE, "apply"])) == [
        (90, 100, NO_CORE),
        (100, 150, "apply"),
        (150, 180, BLOCKED),
        (180, 200, NO_CORE),
    ]


def test_a_cause_found_only_in_slow_jobs_ranks_above_a_common_one():
    jobs = [(100 * number, 100 * number + 20) for number in range(49)] + [(5_000, 5_030)]
    spans = [Span(end - 20, end, "sync") for _, end in jobs]
    spans += [Span(4_990, 5_010, "collection"), Span(20, 100, "between jobs")]
    assert rank(jobs, spans) == [Cause("collection", 10, 0, 20), Cause("sync", 20, 20, 20)]
