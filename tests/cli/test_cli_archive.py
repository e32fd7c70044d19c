"""`raftq archive` and the commands that read an archive, on a real node."""

import asyncio
import sys

import pytest

from raftq import AsyncClient
from raftq.cli.backup import archive as archive_command
from raftq.copies.stores.opening import open_store
from raftq.embedded.launcher.processes import Processes


def check_prunes_are_announced(run, objects, monkeypatch, destination):
    before = dict(open_store(destination).walk())
    [preview] = objects("archive", destination, "--keep-for", "1ms", "--dry-run")
    assert preview["pruned"] == preview["intervals"] > 0
    assert "90 needs a unit" in run("archive", destination, "--keep-for", 90, "--yes").stderr
    monkeypatch.setattr(archive_command, "can_ask", lambda: True)
    refused = run("archive", destination, "--keep-for", "1ms", input="n\n")
    assert (refused.exit_code, "not confirmed" in refused.stderr) == (1, True)
    assert dict(open_store(destination).walk()) == before


@pytest.mark.cluster
@pytest.mark.parametrize("kind", ["directory", "s3"])
def test_a_killed_archiver_is_resumed_and_audited(tmp_path, run, objects, request, monkeypatch, kind):
    pytest.importorskip("pyspark", reason="pyspark is not installed")
    destination = request.getfixturevalue("s3") if kind == "s3" else str(tmp_path / "copy")
    store, ledger = open_store(destination), tmp_path / "ledger"

    async def main():
        async with Processes(1, data=tmp_path / "data") as nodes, AsyncClient(nodes.url, ledger=ledger) as client:
            await client.create_queue("q")
            await client.send("q", b"first")
            command = ("archive", destination, "--url", nodes.url)
            process = await asyncio.create_subprocess_exec(sys.executable, "-m", "raftq", *command, "--follow")
            try:
                while len(store.names("chain")) < 2:
                    assert process.returncode is None
                    await asyncio.sleep(0.1)
                assert "Busy" in (await asyncio.to_thread(run, *command)).stderr
            finally:
                process.kill()
                await process.wait()
            await client.ack(await client.receive("q", wait=30))
            [result] = await asyncio.to_thread(objects, *command, "--keep-for", "90d")
            assert result["entries"] > result["gaps"] == 0
            await client.send("q", b"not archived")

    asyncio.run(main())
    assert "acknowledged" in run("queue", "history", "q", "--offset", 0, "--data", destination).stdout
    assert "proven from" in run("audit", destination).stdout
    [report] = objects("audit", destination, "--ledger", ledger)
    [acknowledged] = [each for each in report["audits"] if each["name"] == "acknowledged"]
    assert (acknowledged["checked"], acknowledged["figures"]["unchecked"]) == (1, 1)
    assert report["archive"]["audited"] == 0
    nightly = ("audit", destination, "--since", "1d", "--extends", report["digest"], "--max-age")
    printed = run(*nightly, "1h").stdout
    assert all(report[key] in printed for key in ("digest", "cluster", "version"))
    assert "is `raftq archive` running?" in run(*nightly, "1ms").stdout
    check_prunes_are_announced(run, objects, monkeypatch, destination)
    name = "log-0/" + next(each for each in store.names("log-0") if each.endswith(".entries"))
    store.write(name, store.read(name)[::-1])
    assert "AuditFailed" in run("audit", destination).stderr
    store.delete(name)
    result = run("audit", destination, "--full")
    assert (result.exit_code, "AuditIncomplete" in result.stderr) == (1, True)


@pytest.mark.parametrize("arguments", [("copy", "--keep-for", "0"), ("copy", "--dry-run"), ("ftp://copy",), ("",)])
def test_bad_arguments_are_refused_before_connecting(run, arguments):
    assert run("archive", *arguments).exit_code == 2


def test_expectations_need_an_archive(run, tmp_path):
    pytest.importorskip("pyspark", reason="pyspark is not installed")
    assert "need a log archive" in run("audit", tmp_path, "--max-age", "1h").stderr
