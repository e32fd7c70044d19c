"""The series of pauses that a `Backoff` gives."""

from itertools import islice

import pytest

from raftq.base.backoff import Backoff


def test_pauses_double_up_to_the_limit_and_each_series_starts_over():
    backoff = Backoff(first=0.25, limit=3.0)
    assert list(islice(backoff.pauses(), 6)) == [0.25, 0.5, 1.0, 2.0, 3.0, 3.0]
    assert next(backoff.pauses()) == 0.25


def test_integers_stay_integers_with_any_factor():
    pauses = list(islice(Backoff(first=10, limit=100, factor=3).pauses(), 4))
    assert pauses == [10, 30, 90, 100]
    assert {type(each) for each in pauses} == {int}


@pytest.mark.parametrize(
    ("first", "limit", "expected"), [(1e-9, 86_400.0, 86_400.0), (1, 10**12, 10**12), (0.0, 5.0, 0.0)]
)
def test_countless_failures_do_not_overflow(first, limit, expected):
    assert Backoff(first=first, limit=limit).pause(10**18) == expected


def test_a_pause_follows_any_other():
    backoff = Backoff(first=0.1, limit=10.0)
    assert [backoff.after(each) for each in (0.0, 0.1, 1.0, 6.0)] == [0.1, 0.2, 2.0, 10.0]


def test_the_limit_also_bounds_the_first_pause():
    assert Backoff(first=10.0, limit=1.0).pause(0) == 1.0
