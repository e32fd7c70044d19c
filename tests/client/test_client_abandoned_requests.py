"""A request that the client has given up and repeated elsewhere does not reach its first node later."""

import asyncio
import socket

import pytest
import uvloop

from raftq.base.addresses import Address
from raftq.client.transport.adaptive_timeouts import AdaptiveTimeouts
from raftq.client.transport.connection import Connection


def read_to_the_end(node):
    while node.recv(65_536):
        pass


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])
def test_the_kernel_does_not_finish_sending_what_an_aborted_connection_has_queued(run):
    """Method: the node does not read, so bytes wait in the client's kernel, as they do while packets are lost."""

    async def give_up(address):
        closed = asyncio.Event()
        connection = Connection(Address(*address), closed.set, AdaptiveTimeouts())
        transport, _ = await asyncio.get_running_loop().create_connection(lambda: connection, *address)
        while not transport.get_write_buffer_size():
            transport.write(bytes(65_536))
        connection.abort()
        await closed.wait()

    with socket.create_server(("127.0.0.1", 0)) as listener:
        run(give_up(listener.getsockname()))
        node, _ = listener.accept()
        with node, pytest.raises(ConnectionResetError):
            read_to_the_end(node)
