"""Goal: three boards show the same, cheaply, and outlive whatever one of them says or suffers.

Method: boards over links made of memory, on a clock that is a number (`presence_world`).
"""

import threading
from random import Random

import pysyncobj
import pysyncobj.syncobj
import pytest
from presence_world import NAMES, SECOND, PresenceCluster, load

from raftq.base.wire import cbor, presence_messages
from raftq.broker.presence import facts
from raftq.broker.presence.library import LOG_ENTRIES
from raftq.broker.presence.replica import STALL_TICKS_MAX, TICK_US
from raftq.broker.presence.table import KEPT_US

BEGIN_SECONDS = 6
MEND_SECONDS = 45
"""A board that nothing moves on is given up after 30 s."""


@pytest.fixture
def world():
    world = PresenceCluster()
    for number, name in enumerate(NAMES):
        world.boards[name].set_facts(load(number))
    world.run(BEGIN_SECONDS)
    return world


def agree(world, *, on=NAMES, connections=(0, 1, 2)):
    """Whether these boards show what every node has said last."""
    expected = [load(number) for number in connections]
    return all([world.shown(each, of) for of in NAMES] == expected for each in on)


def test_three_boards_converge(world):
    assert agree(world)
    assert all(world.boards[name].row("n1").age_us < 6 * SECOND for name in NAMES)
    world.boards["n3"].set_facts(load(7))
    world.run(2)
    assert agree(world, connections=(0, 1, 7))
    assert world.restarts == []


def test_one_node_alone_has_a_board():
    world = PresenceCluster("n1")
    world.boards["n1"].set_facts(load(3))
    world.run(BEGIN_SECONDS)
    assert world.shown("n1", "n1") == load(3)


def test_nothing_new_costs_a_few_small_frames(world):
    sent, size = dict(world.frames), world.bytes
    world.run(60)
    assert all((world.frames[name] - sent[name]) / 60 < 6 for name in NAMES)
    assert (world.bytes - size) / 60 < 1_000


def test_only_what_changed_is_said(world):
    many = {facts.key(facts.RATES, queue, 0): [1.0, 2.0, 3.0] for queue in range(300)}
    said = load(2) | many
    world.boards["n3"].set_facts(said)
    world.run(8)
    assert world.shown("n1", "n3") == said
    size = world.bytes
    said = said | {facts.key(facts.RATES, 7, 0): [9.0, 2.0, 3.0]}
    del said[facts.key(facts.RATES, 8, 0)]
    world.boards["n3"].set_facts(said)
    world.run(2)
    assert world.shown("n1", "n3") == said
    assert world.bytes - size < 3_000


@pytest.mark.parametrize("stopped", NAMES)
def test_what_a_stopped_node_said_grows_old_and_is_forgotten(world, stopped):
    world.down.add(stopped)
    world.run(20)
    left = [name for name in NAMES if name != stopped]
    assert world.leader() in left
    ages = [world.boards[name].row(stopped).age_us for name in left]
    assert all(15 * SECOND < age < 27 * SECOND for age in ages)
    assert world.shown(left[0], stopped) != {}
    world.boards[left[0]].set_facts(load(50))
    world.run(KEPT_US // SECOND)
    assert world.shown(left[0], stopped) == {}
    assert world.boards[left[0]].row(stopped).age_us > KEPT_US
    assert world.shown(left[1], left[0]) == load(50)


def test_an_isolated_replica_sees_the_rows_of_other_nodes_age(world):
    world.down.update(("n1", "n2"))
    world.run(20)
    row = world.boards["n3"].row("n1")
    assert row.facts == load(0)
    assert row.age_us > 15 * SECOND
    assert world.restarts == []


def test_a_replica_that_restarts_empty_gets_the_whole_table(world):
    """Also when the log was cut off long ago: then the table comes in its place."""
    for number in range(LOG_ENTRIES):
        world.boards["n1"].set_facts(load(number))
        world.run(1)
    first = world.boards["n1"]._engine._log[0][1]
    assert first > 100, "the log was never cut off"
    world.start("n2")
    world.boards["n2"].set_facts(load(1))
    world.run(BEGIN_SECONDS)
    assert agree(world, connections=(LOG_ENTRIES - 1, 1, 2))
    assert world.restarts == []


def test_the_boards_agree_after_all_nodes_restart(world):
    for name in NAMES:
        world.start(name)
        world.boards[name].set_facts(load(9))
    world.run(BEGIN_SECONDS)
    assert agree(world, connections=(9, 9, 9))


def test_loss_costs_time_only():
    world = PresenceCluster(delay=300_000)
    choose = Random(5)
    world.meddle = lambda sender, to, body: body if choose.random() < 0.7 else None
    for number, name in enumerate(NAMES):
        world.boards[name].set_facts(load(number))
    world.run(60)
    assert agree(world)


def test_an_exception_in_the_library_begins_an_empty_board(world):
    engine = world.boards["n2"]._engine
    engine._object.doTick = None
    world.run(BEGIN_SECONDS)
    assert [name for name, _ in world.restarts] == ["n2"]
    assert "NoneType" in world.restarts[0][1]
    assert agree(world)


def test_a_stalled_board_starts_again(world):
    """All frames of the library are lost, though the links are up: nobody can know why."""
    world.meddle = lambda sender, to, body: None
    world.run((STALL_TICKS_MAX + 40) * TICK_US / SECOND)
    assert {name for name, _ in world.restarts} == set(NAMES)
    assert {reason for _, reason in world.restarts} == {"no command was applied although a majority is connected"}
    world.meddle = lambda sender, to, body: body
    world.run(BEGIN_SECONDS)
    assert agree(world)


# --- Liars ------------------------------------------------------------------------------------------

NUMBERS = (0, 1, 2, 3, 5, 40, 1_000, presence_messages.NUMBER_MAX)


def lie(choose, message):
    """The message with some of its numbers, flags and entries changed: it still has the right form."""
    told = dict(message)
    for field, value in message.items():
        if choose.random() < 0.5:
            continue
        if type(value) is bool:
            told[field] = choose.random() < 0.5
        elif type(value) is int or value is None:
            told[field] = choose.choice(NUMBERS)
        elif field == "entries":
            first = told["prevLogIdx"] or 0
            told[field] = [
                [choose.choice((b"\x00", b"\x01", b"\x02", b"\x03")) + choose.randbytes(9), first + at, 1]
                for at in range(1, choose.randrange(1, 9))
            ]
    return told


@pytest.mark.campaign("seed")
@pytest.mark.parametrize("seed", range(4))
def test_a_lying_board_is_survived(world, seed):
    """Every frame that one node sends is a lie, of the right form; then it is honest again."""
    choose = Random(seed)

    def meddle(sender, to, body):
        if sender != "n3":
            return body
        message = presence_messages.decode(body)
        return presence_messages.encode(lie(choose, message))

    world.meddle = meddle
    world.run(40)
    world.meddle = lambda sender, to, body: body
    world.run(MEND_SECONDS)
    assert agree(world)


@pytest.mark.campaign("seed")
@pytest.mark.parametrize("seed", range(4))
def test_invented_messages_are_survived(world, seed):
    choose = Random(seed)
    samples = [
        {"type": "append_entries", "term": 1, "commit_index": 1, "prevLogIdx": 1, "prevLogTerm": 1,
         "entries": []},
        {"type": "append_entries", "term": 1, "commit_index": 1, "serialized": [b"x", True, False]},
        {"type": "next_node_idx", "next_node_idx": 1, "reset": True, "success": True},
        {"type": "request_vote", "term": 1, "last_log_index": 1, "last_log_term": 1},
        {"type": "response_vote", "term": 1},
        {"type": "report", "facts": {"load": 7, "rates/x/y": [1, 2, 3], "consumers/1/1/x": [[]] * 3}},
    ]  # fmt: skip
    for _ in range(400):
        body = presence_messages.encode(lie(choose, choose.choice(samples)))
        for name in ("n1", "n2"):
            world.boards[name].receive("n3", memoryview(body))
            world.boards[name].receive("n3", memoryview(choose.randbytes(40)))
            world.boards[name].receive("stranger", memoryview(body))
        world.run(0.05)
    world.run(MEND_SECONDS)
    assert agree(world)


@pytest.mark.parametrize("index", [5, 1_000, 1 << 47])
@pytest.mark.parametrize("is_committed", [False, True])
def test_an_invented_snapshot_is_survived(world, index, is_committed):
    """The library would count up to where the snapshot says that its log begins."""
    entries = [[b"\x01", index, 90], [b"\x01", index + 1, 90]]
    told = {
        "type": "append_entries",
        "term": 90,
        "commit_index": index + 1 if is_committed else 1,
        "serialized": [cbor.encode({"entries": entries, "commands": [b"x"]}), True, True],
    }
    for name in ("n1", "n2"):
        world.boards[name].receive("n3", memoryview(presence_messages.encode(told)))
    world.run(MEND_SECONDS)
    assert agree(world)


# --- The library in our world -----------------------------------------------------------------------


def test_the_library_of_the_application_stays_as_it_is(world):
    theirs = pysyncobj.syncobj
    ours = vars(type(world.boards["n1"]._engine._object))["doTick"].__globals__
    assert ours is not vars(theirs)
    assert ours["time"] is ours["os"] is ours["pickle"] is None
    assert None not in {theirs.time, theirs.os, theirs.pickle}
    assert pysyncobj.SyncObj is theirs.SyncObj


def test_no_thread_and_no_wall_clock(world, monkeypatch):
    threads = set(threading.enumerate())
    monkeypatch.setattr("time.monotonic", None)
    monkeypatch.setattr("random.random", None)
    world.start("n1")
    world.boards["n1"].set_facts(load(0))
    world.run(BEGIN_SECONDS)
    assert agree(world)
    assert set(threading.enumerate()) <= threads


def test_a_seed_determines_the_run():
    def frames(seed):
        world = PresenceCluster(seed=seed)
        for name in NAMES:
            world.boards[name].set_facts(load(1))
        world.run(20)
        return world.frames, world.bytes, world.leader()

    assert frames(3) == frames(3)
    assert len({str(frames(seed)) for seed in range(4)}) > 1
