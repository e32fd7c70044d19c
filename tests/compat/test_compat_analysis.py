"""The report and the tables that an analysis of release 0.7.0 has left. None of this starts Spark."""

import asyncio
import json
import pickle
import shutil
from contextlib import nullcontext
from dataclasses import asdict

import pytest

pytest.importorskip("pyspark", reason="pyspark is not installed")

import pyarrow.parquet as pq
from compat_processes import run_script
from support.archive_workload import write_store
from support.archive_world import archive
from support.server_world import ServerCluster

from raftq.archive.writer import IntervalSizes
from raftq.sim.backups.store import MemoryStore
from raftq.spark.analysis import analyze as analyze_module
from raftq.spark.analysis.analyze import analyze
from raftq.spark.analysis.html_report import render_html

MESSAGES = 12


@pytest.fixture(scope="module")
def analyzed(tree_of, tmp_path_factory):
    async def handle_late(client):
        await client.create_queue("jobs", partitions=1)
        for _ in range(MESSAGES):
            await client.send("jobs", b"x")
            await asyncio.sleep(5)
            await client.ack(await client.receive("jobs"))

    store = MemoryStore()
    with ServerCluster("n1", groups=1, max_feature_level=8) as world:
        world.carry_out(handle_late, seconds=600)
        archive(world, store, sizes=IntervalSizes(interval_entries=9))
    root = tmp_path_factory.mktemp("analyzed")
    write_store(store, root / "archive")
    run_script(tree_of("35f4cdef"), "compat_analysis.py", root)
    return root


@pytest.fixture
def root(analyzed, tmp_path, monkeypatch):
    monkeypatch.setattr(analyze_module, "_own_session", lambda _master: nullcontext())
    return shutil.copytree(analyzed, tmp_path / "copy")


def test_a_pickled_report_says_what_it_said(root):
    report, released = pickle.loads((root / "report").read_bytes())
    current = report.to_map()
    for name in ("findings", "queues"):
        assert released[name]
        for ours, theirs in zip(current[name], released[name], strict=True):
            assert {key: ours[key] for key in theirs} == theirs
    assert current["findings"][0]["facts"] is None
    page = render_html(report)
    assert report.findings[0].text in page
    assert "0 acknowledged" not in page


def test_a_finding_converts_to_plain_data_with_its_text(root):
    finding, *_ = analyze(root / "archive", slo=1).findings
    assert json.loads(json.dumps(asdict(finding)))["text"] == finding.text


def test_private_tables_stay_private_in_a_directory_that_the_umask_made_group_writable(root):
    tables = root / "tables"
    assert tables.stat().st_mode & 0o020
    for _ in range(2):
        analyze(root / "archive", tables=tables)
        assert {path.stat().st_mode & 0o777 for path in tables.glob("*/*")} == {0o600}


def test_a_short_analysis_keeps_the_older_tables_for_queries(root):
    tables = root / "tables"
    whole = analyze(root / "archive")
    for since in (whole.until - 20, None):
        report = analyze(root / "archive", tables=tables, since=since)
        assert 0 < report.intervals_replayed < whole.intervals_replayed
        events = pq.read_table(tables / "events")["event"].to_pylist()
        assert events.count("acked") == len(pq.read_table(tables / "messages")) == MESSAGES
