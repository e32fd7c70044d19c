"""The whole suite stays short enough for CI, by the times in tests/timings.json."""

import math

import timings

CPU_SECONDS_MAX = 2_200


def test_the_recorded_cpu_time_is_within_the_budget():
    total = math.fsum(took.cpu for took in timings.load().values())
    assert total > 0, "no times are recorded: run .ci/run --record-times"
    assert total < CPU_SECONDS_MAX, (
        f"the tests take {total:,.0f} s of CPU: make some cheaper, or mark long campaigns soak, "
        "and record their files again with --record-times"
    )
