"""A log archive of release 0.5.0 is audited and continued, and that release then leaves it alone."""

import json
import shutil
import subprocess

import pytest
from compat_archive import clusters
from compat_processes import FIFTH, spawn
from typer.testing import CliRunner

from raftq.cli.main import app

pytest.importorskip("pyspark", reason="pyspark is not installed")

from raftq.spark.run import audit

pytestmark = pytest.mark.cluster


def test_a_released_archive_is_continued_and_the_release_then_deletes_nothing(tree_of, tmp_path):
    destination = tmp_path / "log-archive"
    head = destination / "archive" / "head"

    def released(*arguments):
        with spawn(tree_of(FIFTH), "-m", "raftq", *arguments, stderr=subprocess.PIPE) as process:
            return process.communicate(timeout=120)[1]

    def evidence():
        return {path: path.read_bytes() for path in destination.glob("log-*/*")}

    with clusters(tmp_path, max_feature_level=8) as (node, _), node.client() as client:
        command = ("archive", str(destination), "--url", node.url)
        client.create_queue("orders")
        heads = []
        for _ in range(3):
            client.send_many("orders", [b"order"] * 100)
            assert released(*command).split() == ["archiving"]
            heads.append(head.read_bytes())
        before = audit(destination)
        assert (before.verdict, before.messages, before.digest) == ("passed", 300, None)
        head.write_bytes(heads[0])
        assert "archive/head is older than" in audit(destination).coverage.missing[0]
        old_files = evidence()
        continued = CliRunner().invoke(app, [*command, "--json"])
        assert json.loads(continued.stdout)["gaps"] == 0
        after = audit(destination)
        assert (after.verdict, after.messages, after.is_whole) == ("passed", 300, True)
        all_files = evidence()
        assert all_files.items() > old_files.items()
        head.write_bytes(heads[0])
        assert "UnsupportedVersion" in released("audit", destination)
        shutil.rmtree(head.parent)
        assert "archiver-must-be-0.6-or-newer" in released(*command, "--keep-for", "1ms")
        assert evidence() == all_files
    assert audit(destination, extends=after.digest).verdict == "passed"
    next(destination.glob("log-1/00000001*.entries")).write_bytes(b"altered")
    assert audit(destination, extends=after.digest).verdict == "failed"
