"""`raftq backup`, on a real node and a real directory."""

import asyncio
import re

import pytest

from raftq.launcher.processes import Processes


@pytest.mark.cluster
@pytest.mark.timeout(120)
def test_a_queue_is_backed_up_and_restored_beside_itself(tmp_path, run, objects):
    store = tmp_path / "backups"

    def commands(url):
        (first,) = objects("backup", "create", store, "--url", url)
        assert "1 queue" in run("backup", "create", store, "--url", url).stdout
        assert objects("backup", "list", store)[0]["backup"] == first["backup"]
        assert objects("backup", "prune", store, "--keep", 1)[0]["deleted"] == [first["backup"]]
        assert "is intact" in run("backup", "verify", store).stdout
        restore = ("backup", "restore", store, "--to", url)
        refused = run(*restore)
        assert (refused.exit_code, "QueueExists" in refused.stderr) == (1, True)
        assert "\nqueues: q as copy\n" in run(*restore, "--queue", "q", "--as", "copy").stdout

    async def main():
        async with Processes(1, data=tmp_path) as processes, processes.client() as client:
            await client.create_queue("q")
            await client.send("q", b"saved")
            await asyncio.to_thread(commands, processes.url)
            assert [each.body for each in await client.receive("copy", wait=30)] == [b"saved"]
            _, page = await processes.ask("n1", "/metrics")
            assert re.search(rb"\nraftq_backup_age_seconds \d", page)

    asyncio.run(main())
    min((store / "objects").iterdir()).write_bytes(b"damaged")
    result = run("backup", "verify", store)
    assert (result.exit_code, "checksum" in result.stderr) == (1, True)


def test_a_directory_without_a_manifest_has_no_backup(tmp_path, run, objects):
    assert objects("backup", "list", tmp_path) == []
    for command in ("verify",), ("restore",), ("prune", "--keep", 1):
        result = run("backup", *command, tmp_path)
        assert (result.exit_code, "no complete backup" in result.stderr) == (1, True)


@pytest.mark.parametrize(
    "arguments",
    [
        ("list", ""),
        ("list", "ftp://backups"),
        ("restore", "d", "--as", "b"),
        ("restore", "d", "--queue", "a", "--queue", "a"),
        ("prune", "d", "--keep", 0),
    ],
)
def test_usage_errors(run, arguments):
    assert run("backup", *arguments).exit_code == 2
