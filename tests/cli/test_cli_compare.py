"""Goal: `raftq bench compare` gives every broker the same work, says what its acknowledgement is worth,
leaves no broker running, and teaches whoever lacks one.

Method: fake brokers for the rounds; the real brokers for a moment each
where they are installed.
"""

import asyncio
import json
import os
import sys
import tempfile
import time
from contextlib import suppress

import pytest
from fake_broker import FakeBroker

from raftq.bench.brokers.broker_processes import BrokerProcesses, ResourceUsage, costs_of
from raftq.bench.brokers.driver import NotMeasured, WorkloadParameters
from raftq.bench.brokers.rabbitmq import Confirms
from raftq.bench.cases import BenchCase
from raftq.bench.metering import CaseResult
from raftq.bench.result_rows import Measurement, encode_histogram, merged_histogram, percentile_ms
from raftq.cli.bench import cases
from raftq.errors import ConnectionFailed, ProtocolError


class FakeOurs(FakeBroker):
    name = "raftq"
    durability = "synced on a majority"


@pytest.fixture
def fakes(monkeypatch):
    """The brokers that took the place of raftq; another fake takes that of nats."""
    made = []

    def make():
        made.append(FakeOurs())
        return made[-1]

    monkeypatch.setattr(cases, "Raftq", make)
    monkeypatch.setitem(cases.PEERS, "nats", FakeBroker)
    return made


def compared(run, *options):
    """The rows of a short run."""
    result = run("bench", "compare", "--peers", "nats", "--seconds", 0.2, "--json", "-", *options)
    assert result.exit_code == 0, result.stderr
    return [json.loads(line) for line in result.stdout.splitlines()]


def test_every_broker_does_everything_in_each_round(fakes, run):
    rows = compared(run, "--workloads", "drain:1,publish-100", "--rounds", 2, "--no-audit")
    assert [(row["round"], row["broker"], row["case"]) for row in rows] == [
        (0, "raftq", "publish-100"),
        (0, "fake", "publish-100"),
        (1, "fake", "publish-100"),
        (1, "raftq", "publish-100"),
        (0, "raftq", "drain"),
        (0, "fake", "drain"),
    ]
    assert "disk_share" in rows[0]
    assert rows[2]["durability"] == "written on sand"
    assert (rows[2]["connections"], rows[2]["in_flight"]) in FakeBroker().shapes(100)
    assert rows[5]["messages"] >= 0.2 * FakeBroker.drained_per_second
    (ours,) = fakes
    prepared = [call for call in ours.calls if call == ("prepare", 1)]
    assert len(prepared) == 4 + 3  # Both shapes are tried twice, once.
    assert ours.calls.count("start") == ours.calls.count("stop") == 1
    assert not any(link.is_open for link in ours.links)


@pytest.fixture
def fixed(monkeypatch):
    """One workload that finds what a test says, by broker."""
    found = {}

    async def find(broker, work, seconds):
        answer = found[broker.name]
        if isinstance(answer, Exception):
            raise answer
        return answer

    monkeypatch.setitem(cases.CASES, "publish-1k", BenchCase(WorkloadParameters(1_024, 1, in_flight=1), find))
    return found


def test_the_table_has_ratio_durability_and_a_busy_client(fakes, fixed, run):
    fixed["raftq"] = CaseResult(Measurement(1_000, 0, 1.0, 0.1))
    fixed["fake"] = CaseResult(Measurement(500, 0, 1.0, 0.9))
    result = run("bench", "compare", "--peers", "nats", "--workloads", "publish-1k", "--rounds", 1)
    assert result.exit_code == 0, result.stderr
    _, ours, other, audited = result.stdout.splitlines()
    assert "passed its audit" in audited
    assert ours.split()[:6] == ["publish-1k", "raftq", "7", "1,000", "1,000-1,000", "1.00"]
    assert other.split()[:6] == ["publish-1k", "fake", "7", "500", "500-500", "0.50"]
    assert "2.00 (2.00-2.00)" in other
    assert "90% (the limit)" in other
    assert other.rstrip().endswith("written on sand")


def test_an_unmeasured_workload_is_reported_with_its_reason(fakes, fixed, run):
    fixed["raftq"] = CaseResult(Measurement(1_000, 0, 1.0, 0.1))
    fixed["fake"] = NotMeasured("it has no sand left")
    (row, _) = compared(run, "--workloads", "publish-1k", "--rounds", 1)
    assert row["not_measured"] == "it has no sand left"
    assert "storage" not in row
    result = run("bench", "compare", "--peers", "nats", "--workloads", "publish-1k", "--rounds", 1)
    assert "not measured: it has no sand left" in result.stdout
    fixed["fake"] = CaseResult(Measurement(0, 0, 1.0, 0.1))
    (row, _) = compared(run, "--workloads", "publish-1k", "--rounds", 1)
    assert "more --seconds" in row["not_measured"]


def test_plots_are_drawn_for_the_measured_figures(fakes, fixed, run, tmp_path):
    fixed["raftq"] = fixed["fake"] = CaseResult(
        Measurement(1_000, 0, 1.0, 0.1, [0.001] * 1_000), ResourceUsage(0.5, 10_000_000)
    )
    options = ("--peers", "nats", "--workloads", "publish-1k", "--rounds", 2)
    result = run("bench", "compare", *options, "--plots", tmp_path / "new")
    assert result.exit_code == 0, result.stderr
    drawn = sorted((tmp_path / "new").iterdir())
    assert [path.name for path in drawn] == ["cpu.png", "latency.png", "memory.png", "throughput.png"]
    assert all(path.read_bytes().startswith(b"\x89PNG") for path in drawn)
    assert str(drawn[0]) in "".join(result.stderr.split())


@pytest.mark.parametrize(("module", "options"), [("hdrh", ()), ("matplotlib", ("--plots", "new"))])
def test_a_missing_extra_is_reported_before_any_broker_starts(fakes, run, monkeypatch, tmp_path, module, options):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setitem(sys.modules, module, None)
    monkeypatch.delitem(sys.modules, "hdrh.histogram", raising=False)
    monkeypatch.delitem(sys.modules, "matplotlib.figure", raising=False)
    result = run("bench", "compare", "--peers", "nats", *options)
    assert result.exit_code == 1
    assert "pip install '.[bench]' in a checkout" in result.stderr
    assert not fakes


def test_latencies_of_rounds_are_added_up():
    fast, slow = encode_histogram([0.001] * 900), encode_histogram([0.1] * 100)
    both = merged_histogram([fast, slow])
    assert both.get_total_count() == 1_000
    assert percentile_ms(both, 50) == pytest.approx(1, rel=0.001)
    assert percentile_ms(both, 99) == pytest.approx(100, rel=0.001)


def test_data_that_is_not_sound_is_kept_and_ends_the_comparison(fakes, fixed, run, monkeypatch, tmp_path):
    fixed["raftq"] = CaseResult(Measurement(1_000, 0, 1.0, 0.1))
    fixed["fake"] = fixed["raftq"]
    monkeypatch.setattr(FakeOurs, "is_corrupted", True)
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    options = ("--peers", "nats", "--workloads", "publish-1k", "--json", tmp_path / "rows")
    result = run("bench", "compare", *options)
    assert result.exit_code == 1
    (kept,) = tmp_path.glob("raftq-raftq-*-corrupted")
    assert f"sand is missing; the nodes' data is kept in {kept}" in " ".join(result.stderr.split())
    rows = map(json.loads, (tmp_path / "rows").read_text().splitlines())
    assert [row.get("storage") for row in rows] == [None] * 6
    assert run("bench", "compare", *options, "--rounds", 1, "--no-audit").exit_code == 0


def test_a_stalled_workload_is_abandoned(fakes, run, monkeypatch):
    monkeypatch.setattr("raftq.bench.comparison._STALL_SECONDS", 0.01)
    monkeypatch.setattr("raftq.bench.comparison._STALL_FACTOR", 0)
    stalled = BenchCase(WorkloadParameters(1_024, 1, in_flight=1), lambda *_: asyncio.Event().wait())
    monkeypatch.setitem(cases.CASES, "publish-1k", stalled)
    rows = compared(run, "--workloads", "publish-1k", "--rounds", 2)
    reasons = [row["not_measured"] for row in rows if row["broker"] == "fake"]
    assert reasons == ["the workload stalled", "the workload stalled in an earlier round"]


def test_a_broker_that_fails_is_stopped(fakes, fixed, run):
    fixed["raftq"] = ProtocolError("it speaks in tongues")
    result = run("bench", "compare", "--peers", "nats", "--workloads", "publish-1k")
    assert result.exit_code == 1
    assert result.stderr.strip().endswith("ProtocolError: it speaks in tongues")
    assert fakes[0].calls == ["start", "stop"]


def test_a_workload_that_breaks_off_is_not_measured_in_that_round(fakes, fixed, run, monkeypatch):
    fixed["raftq"] = fixed["fake"] = CaseResult(Measurement(1_000, 0, 1.0, 0.1))
    find = cases.CASES["publish-1k"].run
    broken: list[Exception] = []

    async def break_off(broker, work, seconds):
        if broker.name == "fake" and broken:
            raise broken.pop()
        return await find(broker, work, seconds)

    case = BenchCase(WorkloadParameters(1_024, 1, in_flight=1), break_off)
    monkeypatch.setitem(cases.CASES, "publish-1k", case)
    options = ("--workloads", "publish-1k", "--rounds", 3)
    broken += [ConnectionFailed("gone"), ConnectionRefusedError("closed")]
    rows = compared(run, *options)
    reasons = [row.get("not_measured") for row in rows if row["broker"] == "fake"]
    assert reasons == ["closed", "gone", None]
    assert len([row for row in rows if row["broker"] == "raftq" and row["messages"]]) == 3
    broken += [ConnectionFailed("gone")]
    shown = run("bench", "compare", "--peers", "nats", *options).stdout
    assert "1x not measured: gone" in shown


@pytest.mark.parametrize(
    ("options", "said"),
    [
        (("--peers", "none"), "rabbitmq, rabbitmq-new, nats"),
        (("--workloads", "publish-2"), "publishers-64"),
        (("--workloads", "drain:0"), "as in drain:3"),
        (("--rounds", 0), "1 to 1000"),
    ],
)
def test_what_cannot_be_compared_is_a_usage_error(run, options, said):
    result = run("bench", "compare", *options, env={"COLUMNS": "300"})
    assert result.exit_code == 2
    assert said in result.stderr


def test_a_missing_broker_is_named_with_what_installs_it(monkeypatch, run):
    monkeypatch.setattr(cases.PEERS["nats"], "programs", ("no-such-server",))
    result = run("bench", "compare", "--peers", "nats")
    assert result.exit_code == 1
    assert "not installed: no-such-server" in result.stderr
    assert "apt-get install --yes nats-server" in result.stderr
    monkeypatch.setattr(os, "geteuid", lambda: 1_000)
    result = run("bench", "compare", "--peers", "nats", "--install")
    assert result.exit_code == 1
    assert "--install needs root" in result.stderr


def test_a_release_is_fetched_once_and_kept_in_the_cache(monkeypatch, run, tmp_path):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    asked = ("bench", "compare", "--peers", "nats-new,nats-synced")
    result = run(*asked)
    assert result.exit_code == 1
    assert result.stderr.count("go install github.com/nats-io/nats-server") == 1
    server = tmp_path / "raftq/peers/nats-1/nats-server"
    make = ("install", "-D", "-m", "755", "/dev/null", str(server))
    for broker in (cases.PEERS["nats-new"], cases.PEERS["nats-synced"]):
        monkeypatch.setattr(broker, "install_command", lambda: make)
        monkeypatch.setattr(broker, "server", lambda: str(server))
    cases.provide([cases.PEERS["nats-new"]], install=True, announce=print)
    assert server.exists()


def test_a_missing_installer_is_reported(monkeypatch, run):
    monkeypatch.setattr(cases.PEERS["nats-new"], "server", lambda: "/no/such/server")
    monkeypatch.setattr(cases.PEERS["nats-new"], "install_command", lambda: ("no-such-tool", "get"))
    result = run("bench", "compare", "--peers", "nats-new", "--install")
    assert result.exit_code == 1
    assert "no-such-tool is not installed" in result.stderr


def test_confirms_count_every_message_once():
    confirms = Confirms()
    seen = [(2, False), (4, False), (3, True), (5, False), (9, True), (10, False), (12, True)]
    assert [confirms.confirm(number, all_before=many) for number, many in seen] == [*(1, 1, 2, 1, 4, 1, 2)]


def test_children_are_counted_and_killed_with_what_they_started(tmp_path):
    children = BrokerProcesses(tmp_path)
    children.start("n", ["sh", "-c", "sleep 60 & sleep 60"], {})
    leader = children.process_id("n")
    deadline = time.monotonic() + 20
    while not costs_of([leader]).resident_bytes:  # It has no pages in the middle of exec.
        assert time.monotonic() < deadline
        time.sleep(0.01)
    children.kill_all()
    while costs_of([leader]).resident_bytes:
        assert time.monotonic() < deadline
        time.sleep(0.01)


def test_a_child_that_ends_at_its_start_says_why(tmp_path):
    children = BrokerProcesses(tmp_path)
    children.start("n", ["sh", "-c", "echo no license; exit 1"], {})

    async def never():
        return False

    with pytest.raises(ConnectionFailed, match="n ended at its start: no license"):
        asyncio.run(children.until(never))


@pytest.mark.cluster
@pytest.mark.parametrize("name", list(cases.PEERS))
@pytest.mark.filterwarnings("ignore:BlockingConnection is deprecated")  # In pika 1.5.
def test_the_real_broker(name, tmp_path, monkeypatch):
    broker = cases.PEERS[name]()
    if broker.missing():
        pytest.skip(f"not installed: {', '.join(broker.missing())}")
    if not os.environ.get("RAFTQ_TEST_PEERS"):
        pytest.skip("RAFTQ_TEST_PEERS is not set: other brokers take half a minute to start")
    monkeypatch.setattr("raftq.bench.comparison._REPEAT_SECONDS", 0)

    async def main():
        try:
            await broker.start(tmp_path)
            assert broker.version
            found = {}
            for case_name, case in sorted(cases.CASES.items(), key=lambda c: c[0] == "failover"):
                work = case.sized(2_000).work._replace(in_flight=case.work.in_flight or 1_000)
                with suppress(NotMeasured):
                    found[case_name] = (await case.run(broker, work, 0.5)).measured.messages
            # On a busy machine half a second may be too short for the others.
            assert found["publish-100"] > 0
            assert found["drain"] > 0
        finally:
            await broker.stop()

    asyncio.run(main())
