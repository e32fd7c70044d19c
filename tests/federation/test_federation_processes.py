"""The commands and the blocking client against real nodes, one of them 50 ms away."""

import asyncio
import json
import signal
import subprocess
import sys
import time
from contextlib import asynccontextmanager, suppress

import pytest
from federation_world import bodies, numbered, take_all
from typer.testing import CliRunner

import raftq
from raftq.cli.main import app
from raftq.embedded import Node

pytestmark = pytest.mark.cluster
DELAY = 0.05


@asynccontextmanager
async def distant(address):
    """A proxy that delays each direction by 50 ms. Yields its URL."""
    loop, connections = asyncio.get_running_loop(), []

    async def forward(reader, writer):
        with suppress(OSError):
            while data := await reader.read(1 << 20):
                loop.call_later(DELAY, lambda data=data: writer.is_closing() or writer.write(data))
        await asyncio.sleep(DELAY)
        writer.close()

    async def serve(reader, writer):
        connections.append(asyncio.current_task())
        with suppress(OSError):
            upstream, downstream = await asyncio.open_connection(*address.split(":"))
            await asyncio.gather(forward(reader, downstream), forward(upstream, writer))
        writer.close()

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
        yield f"raftq://127.0.0.1:{server.sockets[0].getsockname()[1]}"
    await asyncio.gather(*connections)


async def command(home, line, status=0):
    result = await asyncio.to_thread(CliRunner().invoke, app, [*line.split(), "--url", home])
    assert result.exit_code == status, (result.output, result.exception)
    return json.loads(result.stdout) if "--json" in line else result.output


@asynccontextmanager
async def federation(path):
    """Cluster a is also the home cluster."""
    async with (
        Node(data=path / "a") as a,
        Node(data=path / "b") as b,
        distant(b.client_address) as far,
    ):
        await command(a.url, f"federation add a {a.url}")
        await command(a.url, f"federation add b {far.replace('//', '//user:hidden@')}")
        yield a, b


def use_blocking_client(home):
    with raftq.FederatedClient(home) as client:
        with client.producer("q") as producer:
            assert producer.submit(b"1").result().cluster == "b"
        begun = time.monotonic()
        client.send("q", b"2")
        assert time.monotonic() - begun >= 2 * DELAY
        client.receive("q", wait=20)[0].ack()
        with client.consumer("q") as consumer:
            next(consumer).ack()
        assert client.describe_queue("q").depth == 0


def test_the_commands_move_a_queue_away_from_the_home_cluster_and_remove_that(tmp_path):
    async def main():
        async with federation(tmp_path) as (a, _):
            await command(a.url, "federation create q --cluster a --cluster b --visibility-timeout 5")
            async with raftq.AsyncFederatedClient(a.url) as client:
                await client.send_many("q", numbered(2))
                assert "holds messages" in await command(a.url, "federation remove a", 1)
                assert "(closed)" not in await command(a.url, "federation status")
                await command(a.url, "federation move q --to b")
                assert "a (closed), b" in await command(a.url, "federation status")
                assert sorted(bodies(await take_all(client))) == numbered(2)
            assert (await command(a.url, "federation drain a --json"))["draining"]
            assert "draining" in await command(a.url, "federation status")
            await command(a.url, "federation remove a")
            status = await command(a.url, "federation status --json")
            assert [(c["name"], c["state"]) for c in status["clusters"]] == [("b", "healthy")]
            assert "hidden" not in str(status)
            await asyncio.to_thread(use_blocking_client, a.url)
            await command(a.url, "federation delete q")

    asyncio.run(main())


async def scrape(port):
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    writer.write(b"GET /metrics HTTP/1.0\r\n\r\n")
    text = await reader.read()
    writer.close()
    return text


def test_a_killed_mirror_continues_where_it_stopped(tmp_path):
    async def main():
        async with federation(tmp_path) as (a, b), a.client() as source, b.client() as target:
            await source.create_queue("q")
            await source.send_many("q", numbered(100))
            line = f"-m raftq mirror q --to b --metrics 127.0.0.1:0 --url {a.url}".split()
            mirror = await asyncio.create_subprocess_exec(sys.executable, *line, stderr=subprocess.PIPE)
            try:
                port = int((await mirror.stderr.readline()).split(b":")[2].split(b"/")[0])
                while b'raftq_mirror_lag_messages{queue="q"} 0.0' not in await scrape(port):  # noqa: ASYNC110
                    await asyncio.sleep(0.2)
                mirror.send_signal(signal.SIGHUP)
                for start in range(100, 2000, 100):
                    await source.send_many("q", numbered(start + 100, start))
                    await asyncio.sleep(0.02)
                assert b"raftq_mirror_lag_messages" in await scrape(port)
            finally:
                mirror.kill()
                await mirror.communicate()
            assert (await command(a.url, "mirror q --from a --to b --once --json"))["lag"] == 0
            assert bodies(await take_all(target)) == numbered(2000)
            [hold] = (await command(a.url, "mirror q --list --json"))["holds"]
            assert hold["name"] in await command(a.url, "mirror q --to lost --remove", 1)
            await command(a.url, f"mirror q --remove --hold {hold['name']}")
            assert "no holds" in await command(a.url, "mirror q --list")

    asyncio.run(main())
