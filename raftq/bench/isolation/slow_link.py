"""A network on which all connections share a little bandwidth for downloads, as at a remote site.

The slow consumers of `raftq bench neighbours` connect through it.
"""

import asyncio
import socket
from collections.abc import Callable
from contextlib import closing, suppress
from typing import Final

from raftq.base.env import ProtocolFactory
from raftq.base.env.network import RealNetwork
from raftq.base.limits import KIB
from raftq.bench.brokers.links import HOST
from raftq.bench.tasks import background

_CHUNK_BYTES: Final = 32 * KIB


class SlowLink(RealNetwork):
    """Leads each connection through a relay of its own.

    `downloaded` gets the size of each chunk, except small ones like handshakes, which pass at once.
    """

    def __init__(self, bytes_per_second: int, downloaded: Callable[[int], None]) -> None:
        super().__init__()
        self._bytes_per_second = bytes_per_second
        self._downloaded = downloaded
        self._bandwidth_lock = asyncio.Lock()

    async def connect(self, host: str, port: int, factory: ProtocolFactory) -> None:
        from_node, to_node = await asyncio.open_connection(host, port)
        # Otherwise the kernel would take whole responses off the node.
        node_socket = to_node.get_extra_info("socket")
        node_socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4 * _CHUNK_BYTES)

        async def relay(from_client: asyncio.StreamReader, to_client: asyncio.StreamWriter) -> None:
            server.close()
            with closing(to_node), suppress(OSError, asyncio.CancelledError):
                async with background(self._download(from_node, to_client)):
                    while chunk := await from_client.read(_CHUNK_BYTES):
                        to_node.write(chunk)

        server = await asyncio.start_server(relay, HOST, 0)
        await super().connect(HOST, server.sockets[0].getsockname()[1], factory)

    async def _download(self, source: asyncio.StreamReader, target: asyncio.StreamWriter) -> None:
        with closing(target):
            while chunk := await source.read(_CHUNK_BYTES):
                if len(chunk) > KIB:
                    async with self._bandwidth_lock:
                        await asyncio.sleep(len(chunk) / self._bytes_per_second)
                    self._downloaded(len(chunk))
                target.write(chunk)
