"""The hour of figures behind the dashboard's charts."""

import sqlite3
from contextlib import closing
from itertools import pairwise

import pytest

from raftq.client.administration.queue_listings import QueueStats, SubscriptionStats
from raftq.gateway.ui import queue_statistics
from raftq.gateway.ui.queue_statistics import SampleStore

START = 1_800_000_000


def queue(name, *depths, rate=0, unavailable=0, number=1):
    subscriptions = {
        f"s{position}": SubscriptionStats(depth, depth, 0, 0, 0, 0, 0, depth, 0, 0, 0)
        for position, depth in enumerate(depths)
    }
    return QueueStats(name, 1, unavailable, 0, 0, rate, subscriptions, id=number)


@pytest.fixture
def store():
    with closing(SampleStore()) as store:
        yield store


def test_figures_are_summed_over_the_chosen_queues(store):
    one, two, idle = queue("one", 2, 3, rate=10), queue("two", 40, rate=1), queue("idle", 0)
    store.add(START, [one, two, idle])
    assert store.read(START, None) == store.read(START, [one, two]) == [[START, 45, 0, 40, 11, 0, 0]]
    assert store.read(START, [one], "s1") == [[START, 3, 0, 3, 10, 0, 0]]
    for empty in (idle, queue("one", number=2)):
        assert store.read(START, [empty]) == [[START, 0, 0, 0, 0, 0, 0]]


def test_what_is_not_known_is_a_gap(store, monkeypatch):
    monkeypatch.setattr(queue_statistics, "MAX_SERIES", 2)
    small, large = queue("small", 1), queue("large", 9)
    store.add(START, [queue("small", unavailable=1), large])
    store.add(START + 5, None)
    store.add(START + 10, [small, large, queue("medium", 5)])
    for chosen, depths in ((None, [None, None, 15]), ([small], [None] * 3), ([large], [9, None, 9])):
        assert [point[1] for point in store.read(START + 10, chosen)] == depths


def test_workers_share_one_hour_and_no_more(tmp_path):
    path = tmp_path / "samples"
    with closing(SampleStore(path)) as writer, closing(SampleStore(path)) as reader:
        for second in range(0, 4000, 5):
            writer.add(START + second, [queue("q", 7, rate=60 * (second % 30 == 0))])
        points = reader.read(START + 4000, [queue("q")])
    times = [point[0] - START for point in points]
    assert (times[0], times[-1]) == (420, 3995)
    assert {later - earlier for earlier, later in pairwise(times)} == {5, 30}
    assert {point[1] for point in points} == {7}
    assert points[0][4] == 10, "a burst counts towards the mean of its interval"
    with closing(sqlite3.connect(path)) as database:
        assert database.execute("SELECT count(*) FROM figures").fetchone()[0] <= 2 * 182
