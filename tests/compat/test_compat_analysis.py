"""The tables that an analysis of release 0.7.0 has left. None of this starts Spark."""

from contextlib import nullcontext

import pytest

pytest.importorskip("pyspark", reason="pyspark is not installed")

import pyarrow.parquet as pq
from compat_archive import unpack
from compat_processes import HERE, SEVENTH

from raftq.spark.analysis import analyze as analyze_module
from raftq.spark.analysis.analyze import analyze

MESSAGES = 12


@pytest.fixture
def root(tmp_path, monkeypatch):
    """The release gave its files these modes, under a umask of 002."""
    monkeypatch.setattr(analyze_module, "_own_session", lambda _master: nullcontext())
    unpack(HERE / f"cases-{SEVENTH}.tar.xz", tmp_path)
    tables = tmp_path / "analysis/tables"
    for path in tables, *tables.rglob("*"):
        path.chmod(0o775 if path.is_dir() else 0o600)
    return tmp_path / "analysis"


def test_private_tables_stay_private_in_a_directory_that_the_umask_made_group_writable(root):
    tables = root / "tables"
    for _ in range(2):
        analyze(root / "archive", tables=tables)
        assert {path.stat().st_mode & 0o777 for path in tables.glob("*/*")} == {0o600}


def test_a_short_analysis_keeps_the_older_tables_for_queries(root):
    tables = root / "tables"
    whole = analyze(root / "archive")
    for since in (whole.until - 4, None):
        report = analyze(root / "archive", tables=tables, since=since)
        assert 0 < report.intervals_replayed < whole.intervals_replayed
        events = pq.read_table(tables / "events")["event"].to_pylist()
        assert events.count("acked") == len(pq.read_table(tables / "messages")) == MESSAGES
