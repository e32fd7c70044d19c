"""Stored log archives stay readable. They hold `moved_once`, and an encrypted metadata log.

That of format 2 ends with drafts.
"""

import asyncio
import json
from pathlib import Path

import pytest

pytest.importorskip("pyspark", reason="pyspark is not installed")

from archive_audits import audit

from raftq.archive.source import Archive
from raftq.past.lives import history
from raftq.sim.backups.copy_sites import MemoryStore

GOLDEN = Path(__file__).parents[1] / "golden" / "archive"


def stored(version):
    made, text = MemoryStore(), (GOLDEN / f"version_{version}.json").read_text()
    made.files = {name: bytes.fromhex(data) for name, data in json.loads(text).items()}
    return made


@pytest.fixture(params=[1, 2])
def store(request):
    return stored(request.param)


def test_a_stored_archive_has_the_history_of_a_message(store):
    events = asyncio.run(history(Archive(store), "q", 1))
    assert [each.what for each in events] == ["published", "delivered", "rejected", "dead", "moved"]


def test_a_stored_archive_passes_the_audit(store):
    report = audit(store, passphrases=["golden"])
    assert (report.verdict, report.is_whole) == ("passed", True), report.finding_lines()
    assert len(report.coverage.notes) == 1, "no file is unknown"
    assert (report.groups, report.messages) == (3, 6)
    checked = {each.name: each.checked for each in report.audits}
    assert checked.items() >= {"integrity": 38, "moves": 1, "machine": 18, "settled": 4}.items()


def test_no_damaged_file_of_format_1_passes():
    for name, data in stored(1).files.items():
        altered, lacking = stored(1), stored(1)
        altered.files[name] = data[:-1]
        del lacking.files[name]
        assert (audit(altered).verdict, audit(lacking).verdict) == ("failed", "incomplete"), name
