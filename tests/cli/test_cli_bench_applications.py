"""`raftq bench applications`: its turns, checks and tables and, in the soak tests, a whole run."""

import asyncio
import json

import pytest
from cli_process import raftq

from bench import publish
from raftq.bench import application_costs
from raftq.bench.result_rows import Measurement
from raftq.cli.bench import cases
from raftq.errors import RaftqError


def variant(name, server_seconds, **options):
    """Its client takes a second, and its servers take each of these times in turn."""
    times = iter(server_seconds)

    async def turn(messages):
        return application_costs.TurnCosts(Measurement(messages, 0, seconds=2, client_cpu_seconds=1), next(times))

    return application_costs.Variant(name, turn, "1.7.1", **options)


async def measure_pairs(_workloads, plan):
    pair = [variant("raftq", [99, 1, 2, 11]), variant("plain", [99, 1, 0, 1])]
    await application_costs.take_turns("transactions", pair, plan)
    plan.skip("sqs-singles", "elasticmq", "not installed: java")
    await application_costs.take_turns("sqs-singles", [variant("raftq", [5] * 4, counts_client=False)], plan)


@pytest.fixture
def rows():
    rows = []
    plan = application_costs.ApplicationBenchPlan(messages=1_000, rounds=3, has_peers=True, begin=str, add=rows.append)
    asyncio.run(measure_pairs([], plan))
    return rows


def test_variants_take_turns_at_going_first_and_the_warm_up_is_not_counted(rows):
    assert [(row["variant"], row[application_costs.FIGURE]) for row in rows[:6]] == [
        ("raftq", 2_000),
        ("plain", 2_000),
        ("plain", 1_000),
        ("raftq", 3_000),
        ("raftq", 12_000),
        ("plain", 2_000),
    ]


def test_the_table_has_paired_ratios_and_says_what_was_not_measured(run, monkeypatch):
    monkeypatch.setattr(cases, "_measure", measure_pairs)
    arguments = ("--messages", 1_000, "--rounds", 3)
    result = run("bench", "applications", *arguments, env={"COLUMNS": "200"})
    assert result.exit_code == 0, result.stderr
    assert [" ".join(line.split()) for line in result.stdout.splitlines()[1:]] == [
        "transactions raftq 3,000 2,000 1,000 500 -",
        "transactions plain 2,000 1,000 1,000 500 3.00 (1.00-6.00)",
        "sqs-singles raftq 5,000 5,000 1,000 500 -",
        "sqs-singles elasticmq - - - - -",
        "sqs-singles with elasticmq was not measured: not installed: java",
    ]


def test_the_published_table_has_the_same_figures(rows):
    lines = publish._applications(rows).splitlines()
    assert "| `transactions` | a plain send and ack | 2,000 | 1,000 | 500 | 3x (1 to 6) |" in lines


@pytest.mark.parametrize("numbers", [[0, 2], [0, 1, 1, 2], [0, 1, 1]])
def test_a_lost_or_repeated_message_fails_the_run(numbers):
    application_costs.check_each_once(map(application_costs.numbered_body, [2, 0, 1]), 3)
    with pytest.raises(RaftqError, match="the result is wrong"):
        application_costs.check_each_once(map(application_costs.numbered_body, numbers), 3)


@pytest.mark.parametrize("arguments", [("--messages", 0), ("--rounds", 0), ("--only", "all")])
def test_impossible_arguments_are_usage_errors(run, arguments):
    assert run("bench", "applications", *arguments).exit_code == 2


@pytest.mark.soak
@pytest.mark.cluster
def test_a_whole_run_without_the_jars_of_elasticmq_measures_the_rest(monkeypatch, tmp_path):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    done = raftq("bench", "applications", "--messages", "100", "--rounds", "1", "--json")
    assert done.returncode == 0, done.stderr
    skipped, *measured = map(json.loads, done.stdout.splitlines())
    assert "elasticmq 1." in skipped["not_measured"]
    assert [row["variant"] for row in measured] == ["raftq", "raftq", "plain", "raftq", "sqlite"]
    assert all(row[application_costs.FIGURE] > 0 for row in measured)
