"""A comparison pairs the brokers' slices, starts nodes only when it must, and outlives a peer."""

import asyncio
import signal
import subprocess
from contextlib import suppress

import pytest
from fake_broker import FakeBroker

from raftq.base.env import loop
from raftq.bench import failover
from raftq.bench.brokers.driver import NotMeasured, WorkloadParameters
from raftq.bench.cases import CASES, BenchCase
from raftq.bench.comparison import ComparisonRounds
from raftq.bench.metering import CaseResult
from raftq.bench.result_rows import Measurement
from raftq.cli.bench import reporter
from raftq.errors import ConnectionFailed


class Ours(FakeBroker):
    name = "raftq"
    starts_quickly = True


def rows_of(cases, *brokers):
    rows = []
    asyncio.run(ComparisonRounds(cases, 0.01, lambda _: None, rows.append, is_audited=True).run([*brokers]))
    return rows


@pytest.fixture
def script(monkeypatch):
    """Defines the workload `scripted`, by each broker's rate or error in each round."""

    def define(nodes="shared", **outcomes):
        async def run(broker, work, seconds):
            if isinstance(outcome := outcomes[broker.name].pop(0), Exception):
                raise outcome
            return CaseResult(Measurement(outcome, 0, 1.0, 0.1))

        monkeypatch.setitem(CASES, "scripted", BenchCase(WorkloadParameters(100, 1, in_flight=1), run, nodes=nodes))
        return {"scripted": len(outcomes["fake"])}

    return define


def test_ratios_are_taken_within_rounds_and_a_failed_round_has_none(script):
    cases = script(raftq=[100, 999, 300, 800], fake=[50, KeyError("leader"), 300, 100])
    rows = rows_of(cases, Ours(), FakeBroker())
    ratio = {"of": "messages_per_second", "median": 2, "low": 1, "high": 8, "pairs": 3}
    assert [row["raftq_ratio"] for row in rows if row["broker"] == "fake"] == [ratio] * 4
    assert [row["not_measured"] for row in rows if "not_measured" in row] == ["KeyError('leader')"]


@pytest.mark.parametrize(("nodes", "starts"), [("shared", [1, 1]), ("own", [3, 1]), ("last", [3, 3])])
def test_the_nodes_option_decides_which_brokers_restart_each_round(script, nodes, starts):
    brokers = Ours(), FakeBroker()
    rows = rows_of(script(nodes, raftq=[1] * 3, fake=[1] * 3), *brokers)
    assert [each.calls.count("start") for each in brokers] == starts
    assert [each.calls[-1] for each in brokers] == ["stop"] * 2
    assert [row["storage"] for row in rows if row["broker"] == "raftq"] == ["sound"] * 3


@pytest.mark.parametrize(("error", "starts"), [(ConnectionFailed("gone"), 2), (NotMeasured("no"), 1)])
def test_two_failures_in_a_row_replace_the_nodes(script, error, starts):
    rows_of(script(fake=[error, 1, error, 1, error, error, 1]), peer := FakeBroker())
    assert peer.calls.count("start") == starts


def test_nodes_are_replaced_when_one_has_died(script, monkeypatch):
    with subprocess.Popen(["true"]) as node:
        monkeypatch.setattr(FakeBroker, "process_ids", lambda _: [node.pid])
    monkeypatch.setattr("raftq.bench.comparison.flush", lambda: None)
    rows = rows_of(script(fake=[1, 1]), peer := FakeBroker())
    assert rows[0]["not_measured"] == "a node died during the workload"
    assert peer.calls.count("start") == 2


def test_a_broker_starts_only_for_what_it_supports_and_is_given_up_on(script):
    class Broken(FakeBroker):
        async def start(self, directory):
            await super().start(directory)
            raise ConnectionFailed("no license")

    rows = rows_of({"jobs-5": 1} | script(fake=[1] * 3), peer := Broken())
    assert [row["not_measured"] for row in rows] == [
        "this workload has drivers only for raftq and RabbitMQ",
        *["it did not start: no license"] * 3,
    ]
    assert peer.calls == ["start", "stop"] * 2


def test_a_queue_that_cannot_be_read_after_a_failover_has_not_lost_its_messages(monkeypatch):
    class Unreadable(FakeBroker):
        async def consume(self):
            monkeypatch.setattr(failover, "_RECOVERY_SECONDS", 0)
            raise ConnectionFailed("no consumer")

    (row,) = rows_of({"failover": 1}, Unreadable())
    assert "could not be read" in row["not_measured"]


def test_sigterm_ends_a_background_run_wherever_it_arrives(monkeypatch):
    async def run():
        with suppress(KeyboardInterrupt):
            signal.raise_signal(signal.SIGTERM)
        await asyncio.sleep(1)

    monkeypatch.setattr(reporter, "exit_after", lambda _: None)
    before = signal.signal(signal.SIGINT, signal.SIG_IGN)
    try:
        with pytest.raises(KeyboardInterrupt), reporter.reporting(1, as_json=True):
            loop.run(run())
    finally:
        signal.signal(signal.SIGINT, before)
