"""Once `erased_before` has passed a deletion, no file of a real node holds the message, and audits still pass."""

import asyncio
import os
import re
import sys
import time
from contextlib import suppress
from datetime import datetime
from pathlib import Path

import pytest
from support.waiting import until_async

from raftq.embedded.launcher.processes import Processes

pytestmark = pytest.mark.cluster

PERIOD_SECONDS = 3
GUIDE = Path(__file__).resolve().parents[2] / "docs/operating/erasure.md"


def holders(directory, marker):
    paths = []
    for path in directory.rglob("*"):
        with suppress(FileNotFoundError):  # The nodes are running.
            if path.is_file() and path.name != "ballast" and marker in path.read_bytes():
                paths.append(path)
    return paths


async def check_erasure(processes, client, name, end, **options):
    async def has_passed():
        # This queue has a partition in every group, so it also speaks for a deleted one.
        return ((await client.describe_queue("everywhere")).erased_before or 0) > ended_at

    marker = f"MARKER {name}".encode()
    await client.create_queue(name, **{"audit_retention": 0, "partitions": 1} | options)
    await client.send_many(name, [marker, b"neighbour"], keys=[marker, b"other"], headers=[{"name": marker}, {}])
    assert holders(processes.data, marker)
    await end(name, marker)
    ended_at = time.time()
    await until_async(has_passed, every=0.1)
    print(f"{name}: erased after {time.time() - ended_at:.2f} s")
    assert holders(processes.data, marker) == []


@pytest.mark.soak
@pytest.mark.parametrize("nodes", [1, 3])
def test_dead_messages_leave_every_file(tmp_path, nodes):
    async def main():
        async with (
            Processes(nodes, data=tmp_path, erase_within=PERIOD_SECONDS) as processes,
            processes.client() as client,
        ):

            async def ack(name, _marker):
                await client.ack(await client.receive(name, max_messages=1, wait=30))

            endings = {
                "acked": (ack, {}),
                "purged": (lambda name, _: client.purge_queue(name), {}),
                "expired": (
                    lambda *_: until_async(lambda: is_empty("expired")),
                    {"message_ttl": 8, "on_expiry": "discard"},
                ),
                "key-deleted": (client.delete_key, {"retain": "log", "index_keys": True}),
                "deleted": (lambda name, _: client.delete_queue(name, force=True), {"audit_retention": "1d"}),
            }

            async def is_empty(name):
                return (await client.describe_queue(name)).depth == 0

            queue = await client.create_queue("everywhere", partitions=4 * nodes)
            partitions = (await client.describe_queue(queue.name)).partitions
            assert len({partition.group for partition in partitions}) == nodes
            for name, (end, options) in endings.items():
                await check_erasure(processes, client, name, end, **options)
            assert [each.body for each in await client.receive("acked", wait=30)] == [b"neighbour"]
            command = ["raftq", "audit", "--url", processes.url, "--engine", "in-process"]
            audit = await asyncio.create_subprocess_exec(sys.executable, "-m", *command)
            assert await audit.wait() == 0

    asyncio.run(main())


def test_the_guides_steps_erase_a_customer_from_the_node_and_its_backups(tmp_path):
    guide = GUIDE.read_text().replace("/backups/raftq", str(tmp_path / "backups"))
    delete, describe, back_up = re.findall(r"```sh\n(.*?)\s*```", guide, re.DOTALL)

    async def run(url, commands):
        for command in commands.splitlines():
            process = await asyncio.create_subprocess_exec(
                sys.executable,
                "-m",
                *command.split(),
                env=os.environ | {"RAFTQ_URL": url},
                stdout=asyncio.subprocess.PIPE,
            )
            output, _ = await process.communicate()
            assert process.returncode == 0, command
        return output.decode()

    async def is_erased(url, deleted_at):
        output = await run(url, describe)
        shown = re.search(r"erased before: (\d\S+)", output)
        has_passed = shown and datetime.fromisoformat(shown[1]).timestamp() > deleted_at
        return has_passed and "deleted data is still stored" not in output

    async def main():
        async with (
            Processes(1, data=tmp_path / "nodes", erase_within=PERIOD_SECONDS) as processes,
            processes.client() as client,
        ):
            url = processes.url
            await client.create_queue("customers", retain="log", index_keys=True)
            await client.send_many("customers", [b"PRIVATE", b"neighbour"] * 2, keys=[b"customer-17", b"other"] * 2)
            await client.nack(await client.receive("customers", max_messages=2), reject=True)
            await run(url, back_up.splitlines()[0])
            assert holders(tmp_path / "backups", b"PRIVATE")
            await run(url, delete)
            deleted_at = time.time()
            await until_async(lambda: is_erased(url, deleted_at), every=1)
            await run(url, back_up)
            assert holders(tmp_path, b"PRIVATE") == holders(tmp_path, b"customer-17") == []
            assert holders(tmp_path / "backups", b"neighbour")

    asyncio.run(main())
