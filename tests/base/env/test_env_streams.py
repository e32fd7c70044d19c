"""Writes to connections that are closing or lost, under asyncio's loop and uvloop."""

import asyncio
import re
import socket
from pathlib import Path

import pytest
import uvloop

import raftq
from raftq.base.env.network import write, write_vectors

both_loops = pytest.mark.parametrize("run", [asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])


class Watched(asyncio.Protocol):
    def __init__(self):
        self.lost = asyncio.Event()

    def connection_lost(self, exc):
        self.lost.set()


async def connect(near):
    return await asyncio.get_running_loop().create_connection(Watched, sock=near)


@both_loops
@pytest.mark.parametrize("iterations", range(3))
def test_a_write_after_a_loss_does_not_harm_the_next_socket(run, iterations):
    async def main():
        near, far = socket.socketpair()
        with far:
            transport, protocol = await connect(near)
            transport.abort()
            for _ in range(iterations):
                await asyncio.sleep(0)
            write(transport, b"lost")
            write_vectors(transport, [b"lost", b"too"])
            await protocol.lost.wait()
            await asyncio.sleep(0)
            near, other = socket.socketpair()  # Gets the descriptor's number.
            with other:
                reader, writer = await asyncio.open_connection(sock=near)
                other.sendall(b"own\n")
                assert await asyncio.wait_for(reader.readline(), 30) == b"own\n"
                writer.close()
                await writer.wait_closed()
            assert far.recv(100) == b""

    run(main())


@both_loops
@pytest.mark.parametrize("vectors", [[b"a", b"", b"b", b"", memoryview(b"")], [b""], []])
def test_empty_vectors_do_not_keep_a_connection_open(run, vectors):
    async def main():
        near, far = socket.socketpair()
        with far:
            transport, protocol = await connect(near)
            write_vectors(transport, vectors)
            transport.close()
            await asyncio.wait_for(protocol.lost.wait(), 30)
            assert far.recv(100) == b"".join(vectors)

    run(main())


def test_only_write_vectors_calls_writelines():
    root = Path(raftq.__file__).parent
    callers = {
        str(path.relative_to(root))
        for path in root.rglob("*.py")
        if path.relative_to(root).parts[0] != "bench"
        and re.search(r"(transport|tcp|writer)\.writelines\(", path.read_text("utf-8"))
    }
    assert callers == {"base/env/network.py"}


@both_loops
def test_a_write_reaches_the_socket_before_it_returns(run):
    """Early responses rely on it. Before 0.23, uvloop wrote at the end of the loop iteration."""

    async def main():
        near, far = socket.socketpair()
        with far:
            transport, protocol = await connect(near)
            write_vectors(transport, [b"at ", b"once"])
            assert far.recv(100, socket.MSG_DONTWAIT) == b"at once"
            transport.close()
            await protocol.lost.wait()

    run(main())
