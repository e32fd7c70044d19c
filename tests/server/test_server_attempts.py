"""The table `attempts` and the other tables of a `History`, against what the clients saw."""

from collections import Counter, defaultdict
from datetime import datetime
from typing import NamedTuple

import pytest

pytest.importorskip("pyspark", reason="pyspark is not installed")

from attempts_world import Workload, rare_cases
from server_offline import save
from server_world import World

from raftq.spark.analysis.history import read_history

TOLERANCE = 0.15
"""The seconds by which a client's view of a time may differ from the log's."""


class Recorded(NamedTuple):
    workload: Workload
    data: object


@pytest.fixture(scope="module")
def recorded(tmp_path_factory):
    data = tmp_path_factory.mktemp("data")

    async def scenario(client):
        await rare_cases(client, world)
        await workload.run(client)
        save(world, data)  # The client still holds some messages.

    with World("n1", groups=2) as world:
        workload = Workload(world, seed=1)
        world.carry_out(scenario, seconds=3_000)
    return Recorded(workload, data)


def collected(frame):
    """The rows as dicts, with times in seconds since 1970."""
    return [
        {
            name: value.timestamp() if isinstance(value, datetime) else value
            for name, value in row.items()
        }
        for row in frame.toArrow().to_pylist()
    ]


@pytest.fixture(scope="module")
def tables(spark, recorded):
    with read_history(spark, recorded.data) as history:
        assert history.gaps == []
        names = ("attempts", "waiting", "messages", "events")
        return {name: collected(getattr(history, name)) for name in names}


def of_jobs(rows):
    return [row for row in rows if row["queue_name"] == "jobs"]


def place_of(row):
    return row["subscription"], row["partition"], row["offset"]


def near(seconds):
    return None if seconds is None else pytest.approx(seconds, abs=TOLERANCE, rel=0)


def test_each_delivery_is_one_row_with_what_its_consumer_saw(tables, recorded):
    rows = of_jobs(tables["attempts"])
    truth = recorded.workload.attempts
    assert Counter((*place_of(row), row["attempt"]) for row in rows) == Counter(truth.keys())
    for row in rows:
        noted = truth[*place_of(row), row["attempt"]]
        assert (row["key"], row["outcome"], row["error"]) == (noted.key, noted.outcome, noted.error)
        assert row["sent_at"] == near(noted.sent)
        assert noted.due_from - TOLERANCE <= row["due_at"] <= noted.due_to + TOLERANCE
        assert row["delivered_at"] == near(noted.delivered)
        assert row["ended_at"] == near(noted.ended)


def test_the_messages_that_still_wait_are_those_that_no_consumer_finished(tables, recorded):
    rows = of_jobs(tables["waiting"])
    lives = recorded.workload.lives
    expected = [place for place, life in lives.items() if life.state == "waiting"]
    assert Counter(map(place_of, rows)) == Counter(expected)
    for row in rows:
        life = lives[place_of(row)]
        assert (row["key"], row["outcome"], row["left_at"]) == (life.key, "waiting", None)
        assert life.due_from - TOLERANCE <= row["due_at"] <= life.due_to + TOLERANCE
    assert 2 * len(of_jobs(tables["messages"])) == len(lives)


def stories(tables, rows, columns):
    """By queue name, these columns of each row. Times are in whole seconds since the message's send."""
    sent = {(row["queue"], row["offset"]): row["sent_at"] for row in tables["messages"]}
    by_queue = defaultdict(Counter)
    for row in rows:
        if row["queue_name"] != "jobs":
            start = sent[row["queue"], row["offset"]]
            values = [row[name] for name in columns]
            story = [round(each - start) if isinstance(each, float) else each for each in values]
            by_queue[row["queue_name"]][tuple(story)] += 1
    return {name: sorted(found.elements(), key=str) for name, found in by_queue.items()}


def test_rare_attempts(tables):
    columns = ("attempt", "due_at", "delivered_at", "ended_at", "outcome", "error")
    assert stories(tables, tables["attempts"], columns) == {
        "delayed": [(1, 3, 3, 4, "acked", None)],
        "closed": [(1, 0, 1, 3, "requeued", None), (2, 3, 4, 5, "acked", None)],
        "joined": [(1, 1, 3, 4, "requeued", None), (1, 5, 5, 6, "acked", None)],
        "recreated": [(1, 0, 1, 2, "acked", None), (1, 0, 1, 2, "requeued", None)],
        "leased": [(1, 0, 1, 2, "expired", None), (2, 2, 3, 4, "dead", None)],
        "fifo": [(1, 4, 4, 4, "acked", None)],
        "overdue": [(1, 0, 1, 3, "dead", "slow")],
        "secret": [(1, 0, 0, 0, "dead", "no")],
    }
    assert {row["key"] for row in tables["attempts"] if row["queue_name"] != "jobs"} == {b"k"}


def test_rare_waits(tables):
    columns = ("subscription", "offset", "due_at", "left_at", "outcome", "reason")
    assert stories(tables, tables["waiting"], columns) == {
        "joined": [
            ("default", 0, 0, 6, "discarded", "purged"),
            ("default", 1, 0, 6, "discarded", "purged"),
            ("late", 1, 1, 4, "discarded", "unsubscribed"),
            ("late", 1, 5, None, "waiting", None),
        ],
        "dropped": [
            ("default", 0, 0, 2, "dead", "expired"),
            ("default", 2, 60, 3, "discarded", "cancelled"),
        ],
        "recreated": [("default", 1, 0, 2, "discarded", "queue_deleted")],
        "letters": [("default", 0, 0, None, "waiting", None)],
    }
