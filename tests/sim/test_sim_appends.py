"""The workload of appends, and the results that its checker must reject."""

import pytest

from raftq.client.transactions.commit import CommitResult
from raftq.sim.bugs import run_bug
from raftq.sim.checks.append_linearizability import Append, KeyRead, LogHistory, Record
from raftq.sim.checks.feature_coverage import APPENDS
from raftq.sim.checks.replicated_log import ViolationError
from raftq.sim.simulation import simulate

PLACE = ("log", 0)
READ = KeyRead(PLACE, b"k")
RECORDS = [Record(PLACE, offset, b"k", b"%d" % offset) for offset in range(4)]


def begin(history, records, **conditions):
    bodies = [each.body for each in records]
    return history.begin(Append(PLACE, bodies, [b"k"] * len(bodies), **conditions))


@pytest.fixture
def history():
    """The key has offsets 0 and 1."""
    history = LogHistory()
    begin(history, RECORDS[:2], expected_versions={b"k": None})
    history.committed(RECORDS[:2])
    return history


@pytest.mark.soak
@pytest.mark.simulation
@pytest.mark.parametrize("seed", range(1, 9))
def test_a_seed_is_clean_and_has_every_outcome(seed):
    result = simulate(seed, workload=APPENDS)
    assert result.violations == ()
    assert {"appends", "conflicts", "key reads", "sends"} <= {*result.counters}


@pytest.mark.simulation
@pytest.mark.parametrize("seed", [1, *(pytest.param(each, marks=pytest.mark.soak) for each in range(2, 21))])
def test_a_leader_that_is_cut_off_shows_no_outdated_key(seed):
    assert run_bug("key-read-not-confirmed", seed, inject=False).violations == ()


@pytest.mark.simulation
@pytest.mark.parametrize("seed", [1, *(pytest.param(each, marks=pytest.mark.soak) for each in range(2, 21))])
def test_transactions_share_commits_and_are_judged_alone(seed, monkeypatch):
    sizes = []
    split = CommitResult.split

    def counting(stored, counts):
        sizes.append(len(counts))
        return split(stored, counts)

    monkeypatch.setattr(CommitResult, "split", counting)
    assert run_bug("member-fails-with-group", seed, inject=False).violations == ()
    assert sum(sizes) > 15


@pytest.mark.parametrize("condition", [{"expected_offset": 1}, {"expected_versions": {b"k": 0}}])
def test_a_write_with_an_outdated_condition_is_a_lost_update(history, condition):
    begin(history, RECORDS[2:], **condition)
    with pytest.raises(ViolationError, match="lost update"):
        history.committed(RECORDS[2:])


def test_a_write_is_stored_once_and_whole(history):
    with pytest.raises(ViolationError, match="twice"):
        history.committed(RECORDS[:2])
    begin(history, RECORDS[2:])
    with pytest.raises(ViolationError, match="whole"):
        history.committed(RECORDS[2:3])


def test_a_refused_write_is_not_stored_when_its_condition_comes_true(history):
    history.conflict(begin(history, RECORDS[3:], expected_offset=3), PLACE, 2, {})
    begin(history, RECORDS[2:3])
    with pytest.raises(ViolationError, match="after its refusal"):
        history.committed(RECORDS[2:])


@pytest.mark.parametrize(
    ("expected", "next_offset", "version"),
    [(1, 2, 1), (1, 1, 0), (1, 3, 2), (0, 2, None)],
    ids=["holds", "stale", "uncommitted", "wrong version"],
)
def test_a_false_conflict_is_rejected(history, expected, next_offset, version):
    write = begin(history, RECORDS[2:], expected_versions={b"k": expected})
    with pytest.raises(ViolationError, match="false conflict"):
        history.conflict(write, PLACE, next_offset, {b"k": version})


def test_a_read_may_miss_only_concurrent_writes(history):
    history.read(READ, range(1), RECORDS[:1], 0)
    for found, version in ((RECORDS[:1], 0), (RECORDS[:1], 1), (RECORDS[1:2], 1)):
        with pytest.raises(ViolationError, match="wrong read"):
            history.read(READ, history.extent(PLACE), found, version)


def test_a_trim_with_an_unknown_outcome_holds_once_it_is_seen(history):
    history.logs[PLACE].trims.add(2)
    history.read(READ, history.extent(PLACE), RECORDS[:2], 1)
    history.read(READ, history.extent(PLACE), [], 1)
    with pytest.raises(ViolationError, match="wrong read"):
        history.read(READ, history.extent(PLACE), RECORDS[:2], 1)
