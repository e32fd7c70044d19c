"""Goal: `raftq queue at` and `history` tell a life that is known, from a running cluster and from files.

Method: a cluster in a thread of this process, in which one message goes through everything; then the
commands are asked, as a person would.
"""

import asyncio
import time
from functools import partial
from queue import Queue
from threading import Thread

import pytest
from support.replication import replicated

import raftq
from raftq.base.text.parsing import parse_timestamp
from raftq.embedded import Cluster
from raftq.errors import InvalidArgument
from raftq.past import recorded_log


async def live(client):
    """What happens to the messages of "orders"; when both the second and the third were dead."""
    await client.create_queue("orders", delivery_limit=2)
    await client.send_many("orders", [b"one", b"two", b"three"])
    one, two = await client.receive("orders", max_messages=2)
    await client.extend(one, 60.0)
    await client.ack(one)
    (three,) = await client.receive("orders")
    await client.nack(two, delay=0.05, reason="boom")
    await client.nack(three, reason="no", reject=True)
    (two,) = await client.receive("orders", wait=5.0)
    await client.nack(two, reason="bang")
    dead_at = time.time()
    await asyncio.sleep(0.05)
    await client.redrive("orders", offsets=[(0, 1)])
    (two,) = await client.receive("orders", wait=5.0)
    await client.ack(two)
    return dead_at


LIFE = [
    "published",
    "delivered",
    "extended",
    "nacked",
    "ready",
    "delivered",
    "nacked",
    "dead",
    "redriven",
    "delivered",
    "acknowledged",
]
"""Of the second message. The delivery that was extended was its own, too."""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    """(options that ask the cluster, options that read a node's files, the moment)."""
    data = tmp_path_factory.mktemp("past")
    told = Queue()

    async def main():
        is_over = asyncio.Event()
        end = partial(asyncio.get_running_loop().call_soon_threadsafe, is_over.set)
        async with Cluster(3, data=data, groups=1) as made, made.client() as client:
            dead_at = await live(client)
            await replicated(data)
            told.put((made.url, dead_at, end))
            await is_over.wait()

    thread = Thread(target=lambda: asyncio.run(main()))
    thread.start()
    url, dead_at, end = told.get(timeout=100)
    try:
        yield ("--url", url), ("--data", data), dead_at
    finally:
        end()
        thread.join()


def test_history_lists_the_events_of_a_message_in_order(cluster, objects, run):
    of_cluster, of_files, _ = cluster
    events = objects("queue", "history", "orders", "--offset", 1, *of_cluster)
    assert [event["what"] for event in events] == LIFE
    assert [event["index"] for event in events] == sorted(event["index"] for event in events)
    assert events[0]["sequence"] == 1
    assert [event["reason"] for event in events if event["what"] == "nacked"] == ["boom", "bang"]
    assert events == objects("queue", "history", "orders", "--offset", 1, *of_files)
    lines = run("queue", "history", "orders", "--offset", 1, *of_cluster).stdout.splitlines()
    assert len(lines) == len(LIFE)
    assert "  published, by producer " in lines[0]
    assert "  default  delivered, session " in lines[1]
    assert ", ready again at 20" in lines[3]
    assert lines[3].endswith(", boom")
    assert lines[7].endswith("  default  became a dead letter, delivery_limit, bang")


def test_queue_at_shows_the_state_at_a_time_or_an_index(cluster, objects, run):
    of_cluster, of_files, dead_at = cluster
    (then,) = objects("queue", "at", "orders", "--time", dead_at, *of_cluster)
    (same,) = objects("queue", "at", "orders", "--index", then["index"], *of_files)
    assert then == same
    found = then["subscriptions"]["default"]
    assert [found[state] for state in ("ready", "in_flight", "dead", "settled")] == [0, 0, 2, 1]
    assert [(each["start"], each["stop"], each["state"]) for each in found["ranges"]] == [
        (0, 1, "settled"),
        (1, 2, "dead"),
        (2, 3, "dead"),
    ]
    assert found["ranges"][1]["reason"] == "delivery_limit"
    assert found["ranges"][2]["error"] == "no"
    shown = run("queue", "at", "orders", "--time", dead_at, "-n", 1, *of_cluster).stdout
    assert "partition 0, default, offset 1: dead since 20" in shown
    assert "delivery_limit: bang, delivery count 2" in shown
    assert "and 1 more ranges; --limit 0 shows all" in shown


def test_history_shows_the_session_and_deadline_of_a_delivery(cluster, objects, run):
    of_cluster, *_ = cluster
    events = objects("queue", "history", "orders", "--offset", 0, *of_cluster)
    assert [event["what"] for event in events] == ["published", "delivered", "extended", "acknowledged"]
    extended = events[2]
    moment = ("--index", extended["index"], *of_cluster)
    (then,) = objects("queue", "at", "orders", *moment)
    held = then["subscriptions"]["default"]["ranges"][0]
    assert (held["state"], held["start"], held["stop"]) == ("in_flight", 0, 2)
    assert (held["session"], held["until"]) == (extended["session"], extended["until"])
    assert f"with session {held['session']} until 20" in run("queue", "at", "orders", *moment).stdout


def test_a_query_outside_the_history_names_the_available_range(cluster, run):
    of_cluster, of_files, _ = cluster
    for where in (of_cluster, of_files):
        for moment in (("--time", "2001-01-01"), ("--time", "2286-01-01"), ("--index", 9_999)):
            result = run("queue", "at", "orders", *moment, *where)
            assert (result.exit_code, result.stdout) == (1, "")
            assert result.stderr.startswith("MomentOutOfRange: ")
            assert "the available range is from entry 1 (20" in result.stderr
        result = run("queue", "history", "orders", "--offset", 3, *where)
        assert "OffsetOutOfRange: offset 3 of 'orders'/0 does not exist yet" in result.stderr
        result = run("queue", "at", "orders", "--index", 9, "-s", "billing", *where)
        assert "no subscription 'billing' then; it had default" in result.stderr
        assert run("queue", "at", "nothing", "--index", 1, *where).stderr.startswith("QueueNotFound")
    assert run("queue", "at", "orders", *of_files).exit_code == 2
    assert run("queue", "at", "orders", "--index", 1, "--time", 1, *of_files).exit_code == 2


def test_a_long_replay_says_so_beside_the_answer(cluster, run, monkeypatch):
    monkeypatch.setattr(recorded_log, "PROGRESS_EVERY_ENTRIES", 2)
    for where in cluster[:2]:
        for question in (("history", "orders", "--offset", 1), ("at", "orders", "--index", 9)):
            result = run("queue", *question, *where)
            assert result.stderr == "replaying the log\n"
            assert "replaying" not in result.stdout


@pytest.mark.parametrize("has_key", [False, True])
def test_errors_are_decrypted_with_the_key_and_else_show_their_class(cluster, run, has_key):
    where, _, _ = cluster
    name = f"cards-{has_key}"
    with raftq.Client(where[1], encryption_keys={name: bytes(32)}) as client:
        client.create_queue(name, encrypted=True)
        client.send(name, b"card")
        client.receive(name, wait=20)[0].nack(reject=True, reason="KeyError: card-4111")
    keys = {"RAFTQ_ENCRYPTION_KEYS": f"{name}={bytes(32).hex()}" if has_key else ""}
    for command in ("history", name, "0/0"), ("at", name, "--time", time.time()):
        shown = run("queue", *command, *where, env=keys)
        assert ("KeyError: card-4111" if has_key else "KeyError: [encrypted]") in shown.stdout, shown.output
        assert "[encrypted:" not in shown.stdout


def test_names_need_the_metadata(cluster, run):
    _, (option, data), _ = cluster
    result = run("queue", "at", "orders", "--index", 9, option, data / "n1" / "group-1")
    assert "no replica of group 0 was found; give the data directory of a node" in result.stderr


def test_before_a_queue_was_made_it_was_not_there(cluster, run):
    of_cluster, *_ = cluster
    shown = run("queue", "at", "orders", "--index", 1, *of_cluster)
    assert shown.stdout.startswith("partition 0 did not exist\nas of entry 1 of group 1, written at")


def test_times_are_read_as_people_and_programs_write_them():
    noon = parse_timestamp("2025-03-01T12:00:00Z")
    for same in ("2025-03-01 12:00", "2025-03-01T13:00:00+01:00", "1740830400", "1740830400.0"):
        assert parse_timestamp(same) == noon
    for wrong in ("noon", "", "nan", "1e300", "2025-13-01"):
        with pytest.raises(InvalidArgument, match="like 2030-12-24T18:00:00Z"):
            parse_timestamp(wrong)
