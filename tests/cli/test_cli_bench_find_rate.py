"""`raftq bench load --find-rate`: the rates that it tries, the limit that it names, and the capacity guide."""

import asyncio
import json
import re
import shlex
from contextlib import asynccontextmanager, nullcontext
from dataclasses import MISSING, fields
from pathlib import Path
from types import SimpleNamespace

import pytest
from cli_process import raftq

from raftq.bench.load.load_report import Report
from raftq.bench.load.meter import Strain
from raftq.bench.load.rate_search import Attempt, NodeStrain, find_bottleneck, highest_held, next_rate, strains_between
from raftq.bench.result_rows import Histogram
from raftq.cli.bench import custom_load
from raftq.embedded.launcher.processes import Processes

GUIDE = Path(__file__).parents[2] / "docs" / "load.md"
SLOW_SYNCS = """
import os, runpy, time
from raftq.base.env import disk
disk._probed_aio = lambda _root: None  # So that threads sync, with this function.
sync = os.fdatasync
os.fdatasync = lambda file: (time.sleep(0.03), sync(file))
runpy.run_module("raftq", run_name="__main__")
"""


def search(verdict_at, first=1_000):
    attempts = []
    while rate := next_rate(attempts, first):
        attempts.append(Attempt(rate, verdict_at(rate)))
        assert len(attempts) < 50
    return attempts


@pytest.mark.parametrize("failure", ["too slow", "fell behind"])
@pytest.mark.parametrize("first", [10, 1_000, 1_000_000])
@pytest.mark.parametrize("capacity", [10, 11, 999, 1_000, 23_456, 900_000])
def test_the_search_ends_just_below_the_capacity(capacity, first, failure):
    found = highest_held(search(lambda rate: "held" if rate <= capacity else failure, first))
    assert capacity / 1.1 <= found <= capacity


def test_the_search_gives_up_at_the_lowest_rate():
    attempts = search(lambda _: "fell behind")
    assert (highest_held(attempts), attempts[-1].rate) == (None, 10)


def test_one_pause_does_not_lower_the_result():
    pauses = ["too slow"]

    def verdict_at(rate):
        if rate == 2_000 and pauses:
            return pauses.pop()
        return "held" if rate <= 8_000 else "too slow"

    assert highest_held(search(verdict_at)) == 8_000


@pytest.mark.parametrize(
    ("second_node", "generator_share", "kind", "said"),
    [
        ((0.9, 0.0, 0.0), 0.95, "generator", "busy 95%"),
        ((0.9, 0.0, 0.5), 0.3, "core", "node n2, which was busy 90%"),
        ((0.4, 0.5, 0.0), 0.3, "core", "for 50% it waited for a core"),
        ((0.6, 0.0, 0.3), 0.3, "disk", "disk of node n2"),
        ((0.6, 0.0, 0.0), 0.3, "core", "node n2"),
        ((0.6, 0.0, 0.0), 0.7, "generator", "busy 70%"),
        ((0.2, 0.0, 0.001), 0.1, "unknown", "no core and no disk"),
    ],
)
def test_find_bottleneck_names_the_resource_that_limited_the_rate(second_node, generator_share, kind, said):
    nodes = [NodeStrain("n1", 0.1, 0.0, 0.0), NodeStrain("n2", *second_node)]
    is_limit = generator_share > 0.9
    found = find_bottleneck(nodes, generator_share=generator_share, is_generator_limit=is_limit)
    assert found.kind == kind
    assert said in found.text


def test_only_long_syncs_count_and_a_restarted_node_is_left_out():
    def usage(at, running, syncs):
        counts = [(1_000, 50 * syncs), (10_000, syncs)]
        return {"at_us": at, "running_us": running, "waiting_us": 0, "syncs": counts}

    before = {"n1": usage(0, 100_000, 5), "n2": usage(0, 900_000, 5), "n3": usage(0, 0, 0)}
    after = {"n1": usage(1_000_000, 600_000, 15), "n2": usage(1_000_000, 1_000, 0)}
    assert strains_between(before, after, latency=0.02) == [NodeStrain("n1", 0.5, 0.0, 0.1)]


@pytest.fixture
def modelled(monkeypatch):
    """Replaces the cluster with a model, which reports what a function says for each rate."""

    def install(figures_at):
        async def run_load(workload, _target, on_second):
            figures = {each.name: 0 for each in fields(Report) if each.default is MISSING}
            figures |= {"sent_per_second": workload.rate, "received_per_second": workload.rate}
            figures |= {"acknowledge": Histogram(), "receive": Histogram(), "timeline": ()}
            figures |= {"workload": workload, "strains": (Strain(busy_share=workload.rate / 5_000),)}
            figures |= figures_at(workload.rate)
            figures["receive"].record(figures.pop("latency", 0.001))
            return Report(**figures)

        @asynccontextmanager
        async def cluster(*_, **_options):
            yield SimpleNamespace(client=nullcontext)

        monkeypatch.setattr(custom_load, "_cluster", cluster)
        monkeypatch.setattr(custom_load, "load_runner", lambda *_: nullcontext(run_load))

    return install


@pytest.mark.parametrize("beyond", [{"latency": 0.03}, {"received_per_second": 4_000}, {"unsent": 1}, {"failed": 1}])
def test_a_rate_holds_only_if_everything_keeps_up(run, modelled, beyond):
    modelled(lambda rate: beyond if rate > 5_000 else {})
    result = run("bench", "load", "--find-rate", "--p99", "20ms", "--json")
    assert result.exit_code == 0, result.stderr
    found = json.loads(result.stdout)
    assert 4_500 < found["rate"] == found["sent_per_second"] <= 5_000
    assert found["limited_by"] == "generator"
    shown = run("bench", "load", "--find-rate", "--p99", "20ms").stdout
    assert f"{found['rate']:,} messages per second.\nLimited by the generator" in shown


@pytest.mark.parametrize(
    ("options", "capacity", "kind"),
    [
        ("--consumers 4", 400, "consumers"),
        ("--consumers 4 --ordering key --keys 2 --key-choice zipf", 150, "key"),
        ("--consumers 4 --ordering key --keys 1000 --key-choice zipf", 400, "consumers"),
        ("--consumers 4", 100, "unknown"),
    ],
)
def test_a_search_names_the_handling_time_only_if_that_explains_its_rate(run, modelled, options, capacity, kind):
    modelled(lambda rate: {"received_per_second": min(rate, capacity)})
    result = run("bench", "load", "--find-rate", "--handling-time", "10ms", *options.split(), "--json")
    assert json.loads(result.stdout)["limited_by"] == kind


def test_no_rate_holds_above_what_the_handling_time_allows(run, modelled):
    modelled(lambda rate: {"received_per_second": min(rate, 100)})
    result = run("bench", "load", "--find-rate", "--rate", "101", "--handling-time", "10ms", "--json")
    assert 90 <= json.loads(result.stdout)["rate"] <= 100


def test_the_option_of_ten_million_is_no_rate(run, modelled):
    modelled(lambda rate: {"unsent": 1} if rate > 5_000 else {})
    result = run("bench", "load", "--find-rate", "--rate", "10000000", "--json")
    assert json.loads(result.stdout)["trials"][0]["rate"] == 1_000


def test_a_loss_ends_the_search(run, modelled):
    modelled(lambda rate: {"lost": 3} if rate > 1_000 else {})
    result = run("bench", "load", "--find-rate", "--json")
    found = json.loads(result.stdout.splitlines()[0])
    assert (result.exit_code, found["rate"], found["lost"], len(found["trials"])) == (1, None, 3, 2)


@pytest.mark.parametrize(
    ("options", "said"),
    [
        ("--p99 20ms", "needs --find-rate"),
        ("--find-rate --p99 0", "above 0"),
        ("--find-rate --backlog 5", "--backlog 0"),
        ("--find-rate --seconds 0.5", "at least 1s"),
        ("--find-rate --p99 20ms --delay 1s", "raise --p99"),
    ],
)
def test_an_impossible_search_is_refused(run, options, said):
    result = run("bench", "load", *options.split(), env={"COLUMNS": "300"})
    assert result.exit_code == 2
    assert said in result.stderr


class SlowDisks(Processes):
    def command(self, name):
        python, _flag, _package, *arguments = super().command(name)
        return [python, "-c", SLOW_SYNCS, *arguments]


@pytest.mark.cluster
@pytest.mark.soak
def test_the_guide_on_a_disk_that_is_too_slow_for_its_latency(tmp_path):
    steps = re.findall(r"^ +raftq (bench load .*)", GUIDE.read_text(), re.MULTILINE)
    peak, highest = map(shlex.split, steps)

    async def main():
        async with SlowDisks(1, data=tmp_path) as nodes:
            small = ("--url", nodes.url, "--rate", 10, "--seconds", 2, "--json")
            small += ("--producers", 2, "--consumers", 1, "--partitions", 1)
            return [await asyncio.to_thread(raftq, *step, *small) for step in (peak, highest)]

    carried, searched = asyncio.run(main())
    assert carried.returncode == 0 or b"did not keep up" in carried.stderr, carried.stderr  # The machine may be busy.
    assert json.loads(carried.stdout)["sent"] > 0
    assert searched.returncode == 1
    assert b"not even 10 messages per second" in searched.stdout + searched.stderr
    found = json.loads(searched.stdout.splitlines()[0])
    (node,) = found["trials"][-1]["nodes"]
    assert node["running"] > 0
    assert node["in_long_syncs"] > 0
    assert found["acknowledge_latency"]["p50_ms"] >= 30
    is_machine_busy = found["generator_was_limit"] or node["waiting_for_core"] > 0.3
    assert found["limited_by"] == "disk" or is_machine_busy
