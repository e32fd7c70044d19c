"""The task layer keeps its guarantees in the simulator, and the model finds the planted bugs that break them."""

import re
import threading
import traceback
from collections import Counter
from pathlib import Path

import pytest
from sim_task_bugs import INVENTED_BUGS, RELEASED_BUGS
from support.waiting import until

from raftq.broker.queue.administration import jumping
from raftq.sim.task_scenario import TaskRun, run_tasks
from raftq.sim.tasks import model
from raftq.sim.tasks.model.allowances import Allowance
from raftq.sim.tasks.model.judge import judge
from raftq.sim.tasks.model.task_history import PRIVATE_ARGUMENT, PRIVATE_ERROR, PRIVATE_RESULT, Configuration, History

DOCS = Path(__file__).resolve().parents[2] / "docs"
MODEL_SOURCE = "".join(path.read_text() for path in Path(model.__file__).parent.glob("*.py"))
BUGS = RELEASED_BUGS | INVENTED_BUGS
BUGS_IN_CI = (
    "an argument moves to another parameter",
    "a superseded attempt runs on",
    "on_failure is not sent",
    "an expired job has no on_failure",
    "a key is dropped",
    "a stuck thread's job is retried beside it",
    "an error is stored in the clear",
    "a new schedule catches up",
    "a tool finds a job by its position",
)
FURTHER_SEEDS = 100
"""A change of timing redraws every run, so the search goes on beyond a bug's known seed."""

pytestmark = pytest.mark.simulation


@pytest.mark.parametrize("seed", [1, 3, 12])
def test_a_seed_is_clean(seed):
    result = run_tasks(seed)
    assert result.violations == ()
    assert result.counters["runs succeeded"] >= 10


@pytest.mark.soak
def test_a_campaign_is_clean_and_reaches_every_rule():
    counters = Counter()
    for seed in range(1, 51):
        result = run_tasks(seed)
        assert result.violations == (), seed
        counters.update(result.counters)
    rules = re.findall(r'verdict\.require\(\s*"([^"]+)"', MODEL_SOURCE)
    assert [rule for rule in rules if not counters[f"checked {rule}"]] == []


def test_the_search_finds_each_secret_of_a_plain_run():
    counters = run_tasks(2, (TaskRun.faults,)).counters
    assert all(f"found {secret}" in counters for secret in (PRIVATE_ARGUMENT, PRIVATE_RESULT, PRIVATE_ERROR))


@pytest.mark.parametrize("seed", [1, 6], ids=["async", "threads and encryption"])
def test_a_seed_repeats_its_run(seed, monkeypatch):
    episodes = (TaskRun.faults,)
    threads = set(threading.enumerate())
    first = run_tasks(seed, episodes)
    monkeypatch.setattr(traceback, "format_exception", lambda *_: ['File "/another/checkout.py", line 1'])
    second = run_tasks(seed, episodes, table=True)
    assert (first.trace_hash, first.counters) == (second.trace_hash, second.counters)
    until(lambda: set(threading.enumerate()) <= threads)


def test_a_run_in_which_nothing_happens_fails():
    history = History(Configuration(has_dead_letter_queue=False, unknown_task_timeout=8))
    assert list(judge(history).violations) == ["something happens"]


@pytest.mark.parametrize(
    "name", [name if name in BUGS_IN_CI else pytest.param(name, marks=pytest.mark.soak) for name in BUGS]
)
def test_a_planted_bug_is_found(name, monkeypatch):
    bug = BUGS[name]
    monkeypatch.setattr(bug.owner, bug.name, bug.replacement)
    if bug.episode is TaskRun.restore:
        # With the jump, no new job gets a lost one's position. A cold restore can lack it.
        monkeypatch.setattr(jumping, "reach_floor", lambda *_: None)
    seeds = range(bug.seed, bug.seed + FURTHER_SEEDS)
    results = (run_tasks(seed, (bug.episode,)) for seed in seeds)
    assert any(text.startswith(f"{bug.rule}:") for each in results for text in each.violations)


def test_the_manual_states_each_allowance_that_names_a_page():
    missing = [each.name for each in Allowance if each.page and each.words not in (DOCS / each.page).read_text()]
    assert missing == [], "update or remove these in raftq/sim/tasks/model/allowances.py"
