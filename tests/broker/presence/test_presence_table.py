"""The table takes what has the right form, and its clock needs no other."""

import pytest
from presence_world import SECOND, load

from raftq.base.wire import cbor
from raftq.broker.presence import facts
from raftq.broker.presence.table import FACTS_MAX, KEPT_US, StatusTable


class Time:
    def __init__(self, now):
        self.now = now

    def __call__(self):
        return self.now


@pytest.fixture
def time():
    return Time(77 * SECOND)


@pytest.fixture
def table(time):
    return StatusTable(("n1", "n2"), time)


CONSUMERS = [2, 1, [["10.0.0.1:5", 7, 1_700_000_000_000_000]]]


def test_facts_are_set_and_taken_away(table):
    key = facts.key(facts.CONSUMERS, 1, 4, "default")
    table.apply(table.command("n1", load(3) | {key: CONSUMERS}))
    row = table.row("n1")
    assert facts.load_of(row.facts).connections == 3
    found = facts.consumers_of(row.facts, 1, 4, "default")
    assert (found.connected, found.waiting, found.idle[0].session) == (2, 1, 7)
    assert facts.consumers_of(row.facts, 2, 4, "default") == (0, 0, ())
    table.apply(table.command("n1", {key: None}))
    assert table.row("n1").facts == load(3)
    assert table.row("n2") == (None, {})


@pytest.mark.parametrize(
    ("key", "value"),
    [
        ("load", [1, 2]),
        ("load", ["x"] * 9),
        ("load", [-1] * 9),
        ("load", [True] * 9),
        ("load", 5),
        ("rates/1/2", [1.0, 2.0]),
        ("trouble/1", "x" * 1_000),
        ("trouble/1", 5),
        ("consumers/1/2/x", [1, 1, [["a"]]]),
        ("consumers/1/2/x", [1, 1, [["a", -1, 5]]]),
        ("consumers/1/2/x", [1, 1, [["a", 1, 5]] * 100]),
        ("consumers/1/2/x", [1, 1, 1]),
        ("consumers/1/2/x", []),
        ("other", "x"),
        ("trouble/" + "9" * 500, "x"),
    ],
)
def test_malformed_facts_are_left_out(table, key, value):
    assert not facts.is_fact(key, value)
    table.apply(table.command("n1", {key: value, "trouble/3": "damaged"}))
    assert table.row("n1").facts == {"trouble/3": "damaged"}


@pytest.mark.parametrize(
    "command",
    [
        b"",
        b"\xff",
        cbor.encode({}),
        cbor.encode({"node": "n3", "at": 1, "facts": {}}),
        cbor.encode({"node": ["n1"], "at": 1, "facts": {}}),
        cbor.encode({"node": "n1", "at": "1", "facts": {}}),
        cbor.encode({"node": "n1", "at": -1, "facts": {}}),
        cbor.encode({"node": "n1", "at": 1, "facts": []}),
    ],
)
def test_a_malformed_command_changes_nothing(table, command):
    table.apply(command)
    assert table.applied == 0
    assert table.row("n1").age_us is None


def test_names_that_say_something_else_are_no_rates():
    said = {"rates/1/2": [1, 2, 3], "rates/x/2": [1, 2, 3], "rates/1": [1, 2, 3]} | load(1)
    assert list(facts.rates_in(said)) == [(1, 2, (1, 2, 3))]


def test_a_node_has_so_many_facts_at_most(table):
    table.apply(table.command("n1", {f"trouble/{n}": "x" for n in range(FACTS_MAX + 5)}))
    table.apply(table.command("n1", {"trouble/0": "y"}))
    found = table.row("n1").facts
    assert len(found) == FACTS_MAX
    assert found["trouble/0"] == "y"


def test_ages_are_the_same_where_clocks_are_not(table, time):
    elsewhere = Time(5)
    other = StatusTable(("n1", "n2"), elsewhere)
    command = table.command("n1", load(1))
    table.apply(command)
    other.apply(command)
    for passing in (time, elsewhere):
        passing.now += 9 * SECOND
    assert table.row("n1").age_us == other.row("n1").age_us == 9 * SECOND


def test_a_clock_that_was_set_far_ahead_is_kept_by_all(table, time):
    """Whoever led the board lied about the time: ages are true again with the next command."""
    table.apply(cbor.encode({"node": "n1", "at": 1 << 60, "facts": load(1)}))
    time.now += 3 * SECOND
    table.apply(table.command("n2", load(2)))
    time.now += 1 * SECOND
    assert table.row("n1").age_us == 4 * SECOND
    assert table.row("n2").age_us == 1 * SECOND


def test_a_snapshot_makes_a_table_like_it(table, time):
    table.apply(table.command("n1", load(1) | {"trouble/1": "old"}))
    time.now += 20 * SECOND
    table.apply(table.command("n1", load(4)))
    table.apply(table.command("n2", load(2)))
    other = StatusTable(("n1", "n2"), time)
    for command in table.snapshot():
        other.apply(command)
    time.now += KEPT_US - 10 * SECOND
    assert other.row("n1") == table.row("n1")
    assert other.row("n2") == table.row("n2")
    assert table.row("n1").facts == load(4)
