"""`raftq archive` and the commands that read an archive, on a real node."""

import asyncio
import sys

import pytest

from raftq import AsyncClient
from raftq.env.stores import open_store
from raftq.launcher.processes import Processes


@pytest.mark.cluster
@pytest.mark.timeout(180)
@pytest.mark.parametrize("kind", ["directory", "s3"])
def test_a_killed_archiver_is_resumed_and_audited(tmp_path, run, objects, request, kind):
    pytest.importorskip("pyspark", reason="pyspark is not installed")
    destination = request.getfixturevalue("s3") if kind == "s3" else str(tmp_path / "copy")
    store, ledger = open_store(destination), tmp_path / "ledger"

    async def main():
        async with (
            Processes(1, data=tmp_path / "data") as nodes,
            AsyncClient(nodes.url, ledger=ledger) as client,
        ):
            await client.create_queue("q")
            await client.send("q", b"first")
            command = ("archive", destination, "--url", nodes.url)
            process = await asyncio.create_subprocess_exec(
                sys.executable, "-m", "raftq", *command, "--follow"
            )
            try:
                while "catalog" not in store.names("archive"):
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
    assert (
        "acknowledged" in run("queue", "history", "q", "--offset", 0, "--data", destination).stdout
    )
    assert "proven from" in run("audit", destination).stdout
    [report] = objects("audit", destination, "--ledger", ledger)
    [acknowledged] = [each for each in report["audits"] if each["name"] == "acknowledged"]
    assert (acknowledged["checked"], acknowledged["figures"]["unchecked"]) == (1, 1)
    assert report["archive"]["audited"] == 0
    name = "log-0/" + next(each for each in store.names("log-0") if each.endswith(".entries"))
    store.write(name, store.read(name)[::-1])
    assert "AuditFailed" in run("audit", destination).stderr
    store.delete(name)
    result = run("audit", destination, "--full")
    assert (result.exit_code, "AuditIncomplete" in result.stderr) == (1, True)


@pytest.mark.parametrize("arguments", [("copy", "--keep-for", "0"), ("ftp://copy",), ("",)])
def test_bad_arguments_are_refused_before_connecting(run, arguments):
    assert run("archive", *arguments).exit_code == 2
