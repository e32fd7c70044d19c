"""Backups and standbys keep their bounds on slow hardware, and the pipeline's twin rejects wrong copies."""

import pytest

from raftq.sim.checks.committed_history import DEAD, DONE, JOBS, QUEUES, AttemptTimes, PipelineModel, Window
from raftq.sim.checks.replicated_log import ViolationError
from raftq.sim.progress import run
from raftq.sim.progress.conditions import Conditions, Cost, draw_conditions
from raftq.sim.progress.run import run_backups

BEFORE, DURING, AFTER, NOT_BEGUN = (AttemptTimes(1, 2), AttemptTimes(9, 11), AttemptTimes(21, 22), AttemptTimes())


@pytest.mark.soak
@pytest.mark.simulation
@pytest.mark.parametrize("seed", range(1, 31))
def test_a_run_on_slow_hardware_is_clean(seed):
    result = run_backups(seed, draw_conditions(seed))
    assert result.violations == ()
    assert result.counters["copies checked"] == 4
    assert result.counters["messages in copies"]


@pytest.mark.simulation
def test_backups_end_and_the_standby_catches_up_on_slow_hardware():
    slow = Conditions(groups=1, sync=0.2, client_round_trip=0.2, ending="kill")
    result = run_backups(1, slow)
    assert result.violations == ()
    assert result.counters["fault kill"] == 1
    assert result.counters["milliseconds for a backup"] > 2_000
    assert result.counters["milliseconds for the standby to catch up"] > 2_000


@pytest.mark.soak
@pytest.mark.simulation
def test_partitions_move_beside_backups_on_slow_hardware():
    result = run_backups(1, Conditions(groups=2, sync=0.1, client_round_trip=0.1))
    assert result.violations == ()
    assert result.counters["moves"] >= 1


@pytest.mark.simulation
def test_a_backup_that_outlasts_its_bound_is_a_violation(monkeypatch):
    monkeypatch.setattr(run, "BACKUP", Cost(trips=0, commits=0))
    result = run_backups(1, Conditions(groups=1, client_round_trip=0.2))
    assert 'waiting for a backup; conditions "groups=1 client_round' in result.violations[0]


@pytest.mark.parametrize(
    ("fate", "steps", "places", "problem"),
    [
        ("finish", {"sent": BEFORE}, [JOBS], None),
        ("finish", {"sent": DURING}, [], None),
        ("forward", {"sent": BEFORE, "forwarded": DURING}, [JOBS, DONE, DONE], None),
        ("finish", {"sent": AFTER}, [JOBS], "sent after"),
        ("finish", {"sent": BEFORE, "left": AFTER}, [], "still waiting"),
        ("finish", {"sent": BEFORE, "left": BEFORE}, [JOBS], "had left"),
        ("finish", {"sent": BEFORE, "left": BEFORE}, [DEAD], "does not belong"),
        ("transact", {"sent": BEFORE, "left": DURING}, [JOBS, DONE], "repeated"),
        ("reject", {"sent": BEFORE, "left": DURING}, [], "lost"),
        ("forward", {"sent": BEFORE, "forwarded": DURING, "left": DURING}, [], "lost"),
        ("forward", {"sent": BEFORE, "forwarded": BEFORE}, [JOBS], "forwarded before"),
        ("forward", {"sent": BEFORE, "forwarded": NOT_BEGUN}, [JOBS, DONE], "forwarded after"),
    ],
)
def test_the_twin_accepts_only_possible_states(fate, steps, places, problem):
    twin = PipelineModel(int)
    body = twin.new(fate)
    vars(twin.jobs[body]).update(steps)
    copy = {name: [body] * places.count(name) for name in QUEUES}
    if problem is None:
        twin.check("the copy", copy, Window(10, 20))
    else:
        with pytest.raises(ViolationError, match=problem):
            twin.check("the copy", copy, Window(10, 20))
