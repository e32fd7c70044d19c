"""The column `due_at` of `events`, and the events that the table `attempts` is built from. No JVM starts."""

import pytest

pytest.importorskip("pyspark", reason="pyspark is not installed")

from spark_compacted import Leader
from spark_replicas import QUEUE, Author, rows, write_replica

from raftq.base import levels
from raftq.broker.queue import commands
from raftq.broker.queue.commands import SESSIONLESS, move_commands
from raftq.broker.queue.commands.core import encode_activate_level
from raftq.broker.queue.commands.recovery_commands import DiscardLost, encode_discard_lost
from raftq.broker.queue.machine import QueueMachine
from raftq.errors import InvalidArgument
from raftq.log.log_replay import Replay
from raftq.log.machine import Meta
from raftq.log.raft.entry import Command
from raftq.past.recorded_log import BEGINNING
from raftq.spark.analysis.event_tables import event_tables_of, joined
from raftq.spark.logs.event_scan import steps_of
from raftq.spark.source import RaftqDataSource
from raftq.spark.table_schemas import schema_of

SECOND = 1_000_000


def delay_of(due_at, log_time):
    return None if due_at is None else (due_at - log_time).total_seconds()


def with_failures():
    """Offsets 0 to 2 are ready and 3 is delayed. The ready ones are nacked in three ways, and one is redriven."""
    leader = Leader(partitions=1)
    leader.add(leader.command([b"x"] * 4, due=[0, 0, 0, 7 * SECOND]))
    leader.add(Command(commands.encode_open_session()))
    session = leader.replies[0].session
    taker = commands.DeliverRequest(session, 0, 1, 1, QUEUE, "default", 3)
    leader.add(Command(commands.encode_deliver([taker])))
    for offset, options in enumerate([{}, {"delay_us": 5 * SECOND}, {"reject": True}]):
        item = (QUEUE, 0, "default", 1, offset, offset + 1)
        leader.add(Command(commands.encode_nack((session, 0, 2 + offset, 1), [item], **options)))
    redrive = commands.encode_redrive((session, 0, 5, 1), queue=QUEUE, partition=0)
    leader.add(Command(redrive))
    return leader


def test_due_at_says_when_an_event_makes_its_messages_ready(tmp_path):
    write_replica(tmp_path, with_failures().entries)
    columns = ["event", "offset", "count", "due_at", "log_time"]
    events = rows(tmp_path, "events", columns, ranges="true")
    assert [(*row[:3], delay_of(*row[3:])) for row in events] == [
        ("published", 0, 3, 0),
        ("published", 3, 1, 7),
        ("delivered", 0, 3, None),
        ("nacked", 0, 1, 0),
        ("nacked", 1, 1, 5),
        ("nacked", 2, 1, None),
        ("dead", 2, 1, None),
        ("redriven", 2, 1, 0),
    ]


def test_only_a_request_for_due_at_splits_a_range(tmp_path):
    write_replica(tmp_path, with_failures().entries)
    columns = schema_of("events").fieldNames()
    assert "due_at" not in columns
    assert rows(tmp_path, "events", columns, ranges="true")[0][columns.index("count")] == 4


def test_the_data_source_names_the_function_for_attempts():
    with pytest.raises(InvalidArgument, match=r"call raftq\.spark\.analysis\.attempts\.attempts\("):
        RaftqDataSource({"path": "data", "table": "attempts"}).schema()


def waits(leader):
    """The events of an excerpt. The journal that they need must leave the state as it is."""
    plain, journaled = (Replay(QueueMachine(), BEGINNING.index, BEGINNING.log_time) for _ in "ab")
    journaled.machine.keep_journal()
    for entry in leader.entries:
        plain.apply(entry)
        journaled.apply(entry)
    assert list(journaled.machine.snapshot()) == list(plain.machine.snapshot())
    assert journaled.machine.digest() == leader.machine.digest()
    replay = Replay(QueueMachine(), BEGINNING.index, BEGINNING.log_time)
    return joined(event_tables_of(1, replay, steps_of(replay, leader.entries))).events.to_pylist()


def test_a_new_queue_states_its_limits_once_even_if_they_are_the_defaults():
    events = waits(Leader(partitions=2))
    assert [row["reason"] for row in events if row["event"] == "limits"] == ["{}"]


def offsets_of(events):
    return [n for row in events for n in range(row["offset"], row["offset"] + row["count"])]


def test_a_subscription_that_joins_in_steps_waits_for_each_message_once():
    leader = Leader(partitions=1)
    leader.add(Command(encode_activate_level(levels.BACKLOGS_IN_STEPS.level)))
    leader.add(leader.command([b"x"] * 1_200, due=[0, 900 * SECOND] * 600))
    subscribe = commands.encode_subscribe(SESSIONLESS, queue=QUEUE, partition=0, subscription="late")
    entry = Author.add(leader, Command(subscribe))
    leader.machine.apply(Meta(entry.index, entry.term, entry.log_time, 0), subscribe, b"")
    late = leader.machine.partitions_of(QUEUE)[0].subscriptions["late"]
    assert late.is_joining
    while late.is_joining:
        leader.add(Command(commands.encode_tick()))
    events = [row for row in waits(leader) if row["subscription"] == "late"]
    assert offsets_of(events) == list(range(1_200))
    for row in events:
        assert (row["due_at"] > row["log_time"]) == (row["offset"] % 2 == 1)


@pytest.mark.parametrize(("destination", "removed"), [("", []), ("other", [0, 1, 2, 3])])
def test_only_a_move_to_another_cluster_removes_the_backlog(destination, removed):
    leader = with_failures()
    leader.add(Command(encode_activate_level(levels.BACKLOGS_IN_STEPS.level)))
    for action in (move_commands.FENCE, move_commands.DEPART):
        step = move_commands.Move(action, QUEUE, 0, move=9, destination=destination)
        leader.add(Command(move_commands.encode_move(step)))
    events = waits(leader)
    assert offsets_of(row for row in events if row["event"] == "removed") == removed
    assert [row["move"] for row in events if row["event"] == "departed"] == [9]


def test_a_delivery_that_a_recovery_requeues_during_a_move_ends_before_the_backlog():
    leader = Leader(partitions=1)
    leader.add(Command(encode_activate_level(levels.KEPT_FILES.level)))
    leader.add(leader.command([b"x"] * 2))
    leader.add(Command(commands.encode_open_session()))
    taker = commands.DeliverRequest(leader.replies[0].session, 0, 1, 1, QUEUE, "default", 1)
    leader.add(Command(commands.encode_deliver([taker])))
    leader.add(Command(move_commands.encode_move(move_commands.Move(move_commands.FENCE, QUEUE, 0, move=9))))
    leader.add(Command(encode_discard_lost(DiscardLost(((QUEUE, 0, 1, 2),)))))
    leader.add(Command(move_commands.encode_move(move_commands.Move(move_commands.UNFENCE, QUEUE, 0, move=9))))
    events = [row for row in waits(leader) if row["subscription"] and row["offset"] == 0]
    kinds = [row["event"] for row in events if row["count"]]
    assert kinds == ["waiting", "delivered", "requeued", "backlog"]
