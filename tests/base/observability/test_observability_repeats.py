"""What repeats is said seldom, counted, and costs bounded memory."""

from raftq.base.observability.repeats import KEYS_MAX, QUIET_US, LogRateLimiter


def test_the_first_is_said_and_then_one_a_minute_with_how_many_were_not():
    repeats = LogRateLimiter()
    key = ("n2", "wiped")
    assert repeats.due(key, now=5) == 0
    assert [repeats.due(key, now=6 + n) for n in range(40)] == [None] * 40
    assert repeats.due(("n3", "wiped"), now=50) == 0
    assert repeats.due(key, now=5 + QUIET_US) == 40
    assert repeats.due(key, now=6 + QUIET_US) is None
    assert repeats.due(key, now=9 * QUIET_US) == 1


def test_a_burst_is_said():
    repeats = LogRateLimiter(burst=3)
    assert [repeats.due(("a", "b"), now=n) for n in range(5)] == [0, 0, 0, None, None]
    assert repeats.due(("a", "b"), now=QUIET_US) == 2


def test_strangers_do_not_fill_the_memory():
    repeats = LogRateLimiter()
    said = [repeats.due((str(n), ""), now=0) for n in range(3 * KEYS_MAX)]
    assert said.count(0) == KEYS_MAX + 1
    assert len(repeats._windows) == KEYS_MAX + 1
    assert repeats.due(("new", ""), now=QUIET_US) == 0
    assert len(repeats._windows) == 1
