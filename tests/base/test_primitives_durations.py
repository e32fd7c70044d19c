"""Durations are rounded in the largest unit that fits twice."""

import pytest

from raftq.base.text.quantities import rounded_duration


@pytest.mark.parametrize(
    ("seconds", "text"),
    [
        (0, "0 s"),
        (0.000_25, "0.25 ms"),
        (0.25, "250 ms"),
        (1.234, "1.23 s"),
        (99.96, "100 s"),
        (119, "119 s"),
        (120, "2 min"),
        (9_000, "2.5 h"),
        (47 * 3_600, "47 h"),
        (1_500 * 86_400, "1,500 d"),
    ],
)
def test_a_duration_has_three_significant_digits(seconds, text):
    assert rounded_duration(seconds) == text
