"""Message rates over a sliding window."""

import pytest

from raftq.broker.server.stats.message_rates import WINDOW_SECONDS, RateCounters


def test_a_steady_rate_reads_the_same_at_any_point_of_a_second():
    now = 0
    counters = RateCounters(lambda: now)
    for tenth in range(1, 100):
        counters.published(1, 0, 10)
        now += 100_000
        if tenth % 10 == 0:
            counters.second_passed()
        if tenth >= 10 * WINDOW_SECONDS:
            assert counters.rates(1, 0, "default").published == pytest.approx(100)
            assert counters.by_partition()[1, 0].published == pytest.approx(100)
