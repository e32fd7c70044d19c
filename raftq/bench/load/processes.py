"""Runs a load's generators as processes on this machine. This module is also their program."""

import asyncio
import socket
import subprocess
import sys
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress

from raftq.base.env import loop
from raftq.bench.load.generator import generate
from raftq.bench.load.generator_protocol import Channel, Share, StreamChannel
from raftq.errors import ConnectionFailed


@asynccontextmanager
async def local_processes(shares: Sequence[Share]) -> AsyncIterator[Sequence[Channel]]:
    """The launcher for this machine, on which all processes have the same monotonic clock."""
    async with AsyncExitStack() as stack:
        channels = [await stack.enter_async_context(_process()) for _ in shares]
        for channel, share in zip(channels, shares, strict=True):
            await channel.send(share)
        yield channels


@asynccontextmanager
async def _process() -> AsyncIterator[Channel]:
    ours, theirs = socket.socketpair()
    with theirs:
        process = subprocess.Popen(  # noqa: ASYNC220, S603 - it starts at once, and is our own.
            [sys.executable, "-P", "-m", __name__, str(theirs.fileno())],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            pass_fds=[theirs.fileno()],
            process_group=0,  # Ctrl-C reaches only the coordinator.
        )
    try:
        async with _channel(ours) as channel:
            yield channel
    finally:
        process.kill()
        process.wait()


@asynccontextmanager
async def _channel(end: socket.socket) -> AsyncIterator[Channel]:
    reader, writer = await asyncio.open_unix_connection(sock=end)
    try:
        yield StreamChannel(reader, writer)
    finally:
        writer.close()


async def _main(descriptor: int) -> None:
    with suppress(ConnectionFailed):  # The coordinator has ended.
        async with _channel(socket.socket(fileno=descriptor)) as channel:
            await generate(await channel.receive(), channel)


if __name__ == "__main__":
    # Frequent garbage collections would show up as latency.
    loop.run(_main(int(sys.argv[1])), server=True)
