"""`raftq backup` with damaged files, on a real node and a real directory."""

import asyncio
import json

import pytest

from raftq.embedded.launcher.processes import Processes


@pytest.mark.cluster
def test_a_loss_is_listed_and_the_next_backup_reports_the_damage(tmp_path, run, objects):
    store = tmp_path / "backups"
    line = "lost messages of queue 'q', partition 0: offsets 1 (1 in all)"

    def commands(url):
        create = ("backup", "create", store, "--url", url)
        assert objects(*create)[0]["damaged_files"] == []
        (newest,) = objects(*create)
        [piece] = [each for each in (store / "objects").iterdir() if b"second" in each.read_bytes()]
        piece.write_bytes(piece.read_bytes().replace(b"second", b"secund"))
        restore = ("backup", "restore", store, "--to", url, "--queue", "q", "--as")
        refused = run(*restore, "text")
        assert (refused.exit_code, line in refused.stderr) == (1, True)
        assert f"\n{line}\n" in run(*restore, "text", "--accept-loss").stdout
        assert run("backup", "verify", store).exit_code == 1

        (store / "backups" / newest["backup"]).write_bytes(b"")
        assert "--accept-loss or --backup" in run(*restore, "json").stderr
        (result,) = objects(*restore, "json", "--accept-loss")
        assert result["lost"] == [{"queue": "q", "partition": 0, "start": 1, "stop": 2}]
        assert (result["lost_messages"], result["lost_backups"]) == (1, [newest["backup"]])

        created = run(*create, "--json")
        damaged = [f"objects/{piece.name}", f"backups/{newest['backup']}"]
        assert json.loads(created.stdout)["damaged_files"] == damaged
        assert "has 2 damaged or missing files" in created.stderr

    async def main():
        async with Processes(1, data=tmp_path) as processes, processes.client() as client:
            await client.create_queue("q")
            for body in b"first", b"second", b"third":
                await client.send("q", body)
            await asyncio.to_thread(commands, processes.url)
            received = await client.receive("json", max_messages=9, wait=30)
            assert [each.body for each in received] == [b"first", b"third"]
            _, page = await processes.ask("n1", "/metrics")
            assert b"\nraftq_backup_damaged_files_total 2.0\n" in page

    asyncio.run(main())
