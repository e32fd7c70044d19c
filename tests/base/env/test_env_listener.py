"""A listener that closes while a connection arrives."""

import asyncio
import gc
import socket
from contextlib import suppress

import pytest

from raftq.base.env.loop import loop_factory
from raftq.base.env.network import RealNetwork


@pytest.mark.parametrize("iterations", range(6))
@pytest.mark.parametrize("is_standard", [True, False])
def test_the_connection_is_handed_over_before_the_close_or_is_closed(is_standard, iterations):
    accepted = []

    class Kept(asyncio.BufferedProtocol):
        def connection_made(self, transport):
            accepted.append(transport)

    async def main():
        listener = await RealNetwork().listen("127.0.0.1", 0, Kept)
        with socket.create_connection(listener.address, timeout=5) as peer:
            for _ in range(iterations):
                await asyncio.sleep(0)
            listener.close()
            for transport in accepted:
                transport.close()
            for _ in range(10):
                await asyncio.sleep(0)
            with suppress(ConnectionResetError):
                assert peer.recv(1) == b""

    with asyncio.Runner(loop_factory=asyncio.SelectorEventLoop if is_standard else loop_factory()) as runner:
        runner.run(main())
    gc.collect(1)  # An unclosed transport warns.
