"""Goal: `raftq simulate` and `raftq audit` pass on what they were told, and end as the verdict says.

Method: the judges themselves are replaced; they have tests of their own.
"""

import json
from concurrent.futures import ProcessPoolExecutor
from dataclasses import replace
from functools import partial
from multiprocessing import get_context

import pytest

from raftq.base.queue_options import OPTIONS
from raftq.past.accounting.balance import Balance
from raftq.past.replica_coverage import Coverage
from raftq.sim import simulation as sim_run
from raftq.sim.checks import feature_coverage
from raftq.sim.checks.feature_coverage import OPTION_ACTIONS, CoveragePair
from raftq.sim.environment import entropy
from raftq.sim.simulation import SimResult
from raftq.spark import run as spark_run
from raftq.spark.audit_report import AuditReport, AuditSummary, Finding
from raftq.spark.java import SparkUnavailableError


@pytest.fixture
def simulated(monkeypatch):
    """The calls of the simulator; seeds that can be divided by 5 see a violation."""
    calls = []

    def simulate(seed, **options):
        calls.append((seed, options))
        return SimResult(seed, 3, "ab", () if seed % 5 else ("two leaders",), {"operations": 9})

    monkeypatch.setattr(sim_run, "simulate", simulate)
    monkeypatch.setattr(entropy, "fix_hashes", lambda: None)
    return calls


def test_seeds_are_run_in_turn(simulated, objects):
    found = objects("simulate", "-n", 3, "--first", 6, "--faults", 2, "--kind", "kill")
    assert [(each["seed"], each["clean"]) for each in found] == [(6, True), (7, True), (8, True)]
    assert simulated[0][1] == {
        "nodes": None,
        "seconds": 30,
        "operations": 2000,
        "faults": 2,
        "kinds": ("kill",),
        "limits": False,
        "moves": False,
        "table": False,
    }


def test_a_violation_fails_the_command_and_says_how_to_see_it(simulated, run):
    result = run("simulate", "-n", 3, "--first", 4)
    assert result.exit_code == 1
    assert "two leaders" in result.stdout
    assert result.stderr.startswith("Violation: 1 of 3 seeds")
    assert "raftq simulate --seed 5 --table" in result.stderr


@pytest.mark.parametrize(
    ("violation", "is_found"),
    [("lost update: Append()", True), ("at 1.000000 s: a callback raised: KeyError(1)", False)],
)
def test_a_bug_is_found_only_by_its_expected_violation(simulated, run, monkeypatch, violation, is_found):
    result = sim_run.SimResult(1, 3, "ab", (violation,), {})
    monkeypatch.setattr("raftq.sim.bugs.run_bug", lambda _name, _seed: result)
    command = ("simulate", "--seed", 1, "--bug", "lost-update")
    shown = run(*command)
    assert shown.exit_code == 1
    assert f"lost-update is {'found' if is_found else 'not found'}" in shown.stdout
    assert json.loads(run(*command, "--json").stdout)["bug_found"] is is_found
    monkeypatch.setattr("raftq.cli.simulate._results_until", lambda *_: [result])
    soaked = run("simulate", "--for", 1, "--bug", "lost-update")
    assert f"lost-update is {'found' if is_found else 'not found'}" in soaked.stderr


def test_the_hint_repeats_the_options_of_the_run(simulated, run):
    options = "--seed 5 --nodes 3 --seconds 6 --operations 20 --faults 0 --kind rot --kind kill"
    assert f"raftq simulate {options} --table" in run("simulate", *options.split()).stderr


def test_runs_for_a_time_are_summed_up(simulated, run, monkeypatch):
    """The runs are in processes of their own, so what is seen here is what they answered."""
    forking = partial(ProcessPoolExecutor, mp_context=get_context("fork"))  # The children need the stand-in.
    monkeypatch.setattr("raftq.cli.simulate.ProcessPoolExecutor", forking)
    result = run("simulate", "--for", 1, "--first", 1, "--jobs", 2, "--json")
    assert result.exit_code == 1
    total = json.loads(result.stdout.splitlines()[-1])
    assert total["seeds"] >= 5
    assert total["operations"] == 9 * total["seeds"]
    assert total["violations"] == total["seeds"] // 5
    assert total["failed_seeds"]["5"] == "two leaders"
    assert "seed 5: two leaders" in result.stderr


@pytest.fixture
def judged(simulated, monkeypatch):
    """The pairs that every seed reports: all that raftq does not refuse."""
    pairs = set(feature_coverage.Coverage().unjudged()) - {CoveragePair("dedicated", "move")}

    def simulate(seed, **_options):
        return SimResult(seed, 3, "ab", (), {}, pairs=frozenset(pairs))

    monkeypatch.setattr(sim_run, "simulate", simulate)
    return pairs


def test_a_campaign_prints_its_table_and_may_lack_only_refused_pairs(judged, run, objects):
    assert "refused" in run("simulate", "-n", 2).stdout
    found = objects("simulate", "-n", 200)
    assert [each["seed"] for each in found if "crossings" in each] == [200]
    table = found[-1]["crossings"]
    assert list(table["options"]) == list(OPTIONS)
    assert (table["unjudged"], table["required"]) == ([], True)
    assert table["options"]["dedicated"] == dict.fromkeys(OPTION_ACTIONS, 200) | {"move": "refused"}


@pytest.mark.parametrize(
    ("flags", "status"), [("-n 200", 1), ("-n 199", 0), ("-n 200 --kind kill", 0), ("-n 200 --appends", 0)]
)
def test_an_unjudged_pair_fails_only_a_whole_campaign(judged, run, flags, status):
    judged.remove(CoveragePair("compression", "restore"))
    result = run("simulate", *flags.split())
    assert result.exit_code == status
    assert ("compression after restore" in result.stderr) == bool(status)


@pytest.mark.parametrize("flags", ["", "--kind kill", "--kind jump_all --kind partition"])
def test_faults_that_need_several_nodes_are_refused_for_one(judged, run, flags):
    result = run("simulate", "--seed", 1, "--nodes", 1, *flags.split())
    assert result.exit_code == 2
    assert "more than one node" in result.stderr


@pytest.mark.parametrize("flags", ["--faults 0", "--kind jump_all", "--kind join", "--kind mistakes"])
def test_one_node_takes_the_other_faults(judged, run, flags):
    assert run("simulate", "--seed", 1, "--nodes", 1, *flags.split()).exit_code == 0


@pytest.mark.parametrize("violations", [(), ("two leaders",)])
def test_a_pair_that_chance_has_missed_is_tried_with_later_seeds(judged, run, monkeypatch, violations):
    """Seeds 220, 255 and 290 are the next to have both delivery limits and scaling."""
    rare = CoveragePair("limits", "scaling")

    def simulate(seed, **_options):
        if seed == 255:
            return SimResult(seed, 3, "ab", violations, {}, pairs=frozenset(judged))
        return SimResult(seed, 3, "ab", (), {}, pairs=frozenset(judged - {rare}))

    monkeypatch.setattr(sim_run, "simulate", simulate)
    result = run("simulate", "-n", 200, "--json")
    found = list(map(json.loads, result.stdout.splitlines()))
    assert result.exit_code == len(violations)
    assert [each["seed"] for each in found] == list(range(1, 201))
    assert found[-1]["crossings"]["unjudged"] == []
    assert result.stderr.count("may judge limits after scaling") == 2
    assert ("raftq simulate --seed 255" in result.stderr) == bool(violations)


def test_an_unknown_fault_is_a_usage_error(simulated, run):
    assert run("simulate", "--kind", "flood").exit_code == 2
    assert simulated == []


def report(violations):
    finding = Finding("replicas", not violations, "n2", 1, None, None, None, "differs")
    summary = AuditSummary("replicas", "the same log?", 10, "entries", violations, 1, 0.5, {}, (finding,))
    skipped = AuditSummary("machine", "same state?", 0, "entries", 0, 0, 0.0, {}, (), "left out")
    return AuditReport(("d",), ("n1", "n2"), 1, 5, 10, 1.0, (summary, skipped))


@pytest.fixture
def audited(monkeypatch):
    """The calls of the audit, and what it answers."""
    calls, answers = [], []

    def audit(directories, **options):
        calls.append((directories, options))
        options["progress"]("reading headers", 1, 2)
        if isinstance(answers[0], Exception):
            raise answers[0]
        return answers[0]

    monkeypatch.setattr(spark_run, "audit", audit)
    return calls, answers


def test_an_audit_that_passes(audited, run, tmp_path):
    calls, answers = audited
    answers.append(report(0))
    result = run("audit", tmp_path, "--ledger", tmp_path / "l", "--complete", "--only", "replicas")
    assert result.exit_code == 0
    assert "passed: 5 messages" in result.stdout
    assert "note (replicas) node n2, group 1: differs" in result.stdout
    (directories, options) = calls[0]
    assert directories == [tmp_path]
    assert options["ledger"] == tmp_path / "l"
    assert (options["ledger_is_complete"], options["only"]) == (True, ["replicas"])


def test_an_audit_opens_with_the_balance(audited, run, tmp_path):
    _, answers = audited
    orders = Balance(1, "default", "orders", stored=5, acknowledged=4, waiting=1)
    answers.append(replace(report(0), balance=(orders,)))
    row = run("audit", tmp_path).stdout.splitlines()[1]
    assert row.split() == ["orders", "default", "5", "4", "0", "0", "1"]


def test_an_audit_takes_and_names_its_engine(audited, run, tmp_path):
    calls, answers = audited
    answers.append(replace(report(0), engine="spark"))
    assert run("audit", tmp_path).stdout.endswith("(engine: spark)\n")
    result = run("audit", tmp_path, "--engine", "spark", "--json")
    assert json.loads(result.stdout)["engine"] == "spark"
    assert run("audit", tmp_path, "--engine", "fast").exit_code == 2
    assert [options["engine"] for _, options in calls] == ["auto", "spark"]


def test_an_audit_that_fails(audited, run, tmp_path):
    audited[1].append(report(3))
    result = run("audit", tmp_path, "--json")
    assert result.exit_code == 1
    assert json.loads(result.stdout)["verdict"] == "failed"
    assert result.stderr.splitlines()[-1] == "AuditFailed: 3 violations were found"


def test_an_audit_with_missing_evidence(audited, run):
    audited[1].append(replace(report(0), coverage=Coverage(missing=("group 1",))))
    result = run("audit", "--url", "raftq://127.0.0.1:1")
    assert result.exit_code == 1
    assert "MISSING group 1" in result.stdout
    assert result.stdout.splitlines()[-1].startswith("incomplete: ")
    assert "--allow-partial" in result.stderr


def test_an_audit_without_spark(audited, run, tmp_path):
    audited[1].append(SparkUnavailableError("pip install '.[spark]'"))
    result = run("audit", tmp_path)
    assert result.exit_code == 1
    assert result.stderr.splitlines()[-1] == "SparkUnavailableError: pip install '.[spark]'"
