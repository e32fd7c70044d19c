"""Dialling host names while DNS fails, hangs or changes."""

import asyncio
import socket
import threading
from contextlib import ExitStack

import pytest
import uvloop
from support.waiting import until_async

from raftq.base.env import network as resolver
from raftq.base.env.network import RealNetwork


class Dns:
    """Resolves `*.test` to `address`. A lookup takes the settings that it finds at its start."""

    def __init__(self):
        self.address = None
        self.failure = None
        self.gate = None
        self.lookups = 0
        self._real = socket.getaddrinfo

    def getaddrinfo(self, host, *arguments, **options):
        if not host.endswith(".test"):
            return self._real(host, *arguments, **options)
        address, failure, gate = self.address, self.failure, self.gate
        self.lookups += 1
        if gate is not None:
            gate.wait()
        if failure is not None:
            raise socket.gaierror(failure, "mock failure")
        return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", address)]


class Caller(asyncio.BufferedProtocol):
    def connection_made(self, transport):
        self.reached = transport.get_extra_info("peername")
        transport.abort()


async def dial(network):
    caller = Caller()
    async with asyncio.timeout(10):
        await network.connect("peer.test", 1, lambda: caller)
    return caller.reached


@pytest.fixture
def dns(monkeypatch):
    dns = Dns()
    monkeypatch.setattr(socket, "getaddrinfo", dns.getaddrinfo)
    return dns


@pytest.fixture(params=[asyncio.new_event_loop, uvloop.new_event_loop])
def run(request):
    with asyncio.Runner(loop_factory=request.param) as runner:
        yield runner.run


@pytest.fixture
def gate(run):
    """It opens before the loop closes, so that no thread is left waiting."""
    gate = threading.Event()
    yield gate
    gate.set()


@pytest.fixture
def listen():
    with ExitStack() as stack:

        def listen(*, is_silent=False):
            server = socket.create_server(("127.0.0.1", 0), backlog=0 if is_silent else 100)
            address = stack.enter_context(server).getsockname()
            if is_silent:  # A listener whose backlog is full drops further SYNs.
                stack.enter_context(socket.create_connection(address))
            return address

        yield listen


@pytest.mark.parametrize("failure", [socket.EAI_AGAIN, socket.EAI_NONAME])
def test_the_last_address_is_used_until_a_lookup_returns_another(run, dns, listen, failure):
    network, old, new = RealNetwork(), listen(), listen()

    async def main():
        dns.failure = failure
        with pytest.raises(socket.gaierror):
            await dial(network)
        dns.address, dns.failure = old, None
        assert await dial(network) == old
        dns.failure = failure
        assert [await dial(network) for _ in range(3)] == [old] * 3
        dns.address, dns.failure = new, None
        async with asyncio.timeout(10):
            while await dial(network) != new:
                pass

    run(main())


def test_a_resolver_that_hangs_holds_few_threads_and_stops_no_dial(run, dns, listen, gate, monkeypatch):
    network, dns.address = RealNetwork(), listen()

    async def main():
        await dial(network)
        dns.gate = gate
        assert [await dial(network) for _ in range(20)] == [dns.address] * 20
        assert dns.lookups <= 2
        monkeypatch.setattr(resolver, "STUCK_LOOKUP_SECONDS", 0)
        assert [await dial(network) for _ in range(20)] == [dns.address] * 20
        await until_async(lambda: dns.lookups == 1 + resolver.LOOKUPS_PER_NAME_MAX)
        for number in range(40):
            network.remember(f"other{number}.test", 1)
        await until_async(lambda: dns.lookups == 41 + resolver.LOOKUPS_PER_NAME_MAX)
        assert await asyncio.wait_for(asyncio.to_thread(int), 10) == 0

    run(main())


def test_a_stuck_lookup_neither_hides_nor_undoes_a_change(run, dns, listen, gate, monkeypatch):
    monkeypatch.setattr(resolver, "STUCK_LOOKUP_SECONDS", 0)
    name, new = resolver.HostName("peer.test", 1), listen()

    async def main():
        dns.address, dns.gate = listen(), gate
        stuck = name.look_up()
        await until_async(lambda: dns.lookups)
        dns.address, dns.gate = new, None
        await name.look_up().task
        gate.set()
        await stuck.task
        assert [address for *_, address in name.addresses] == [new]

    run(main())


def test_a_dial_of_a_silent_old_address_changes_over_when_a_slow_lookup_ends(run, dns, listen, gate):
    network, new = RealNetwork(), listen()

    async def main():
        dns.address = listen(is_silent=True)
        network.remember("peer.test", 1)
        await until_async(lambda: any(name.addresses for name in network._names.values()))
        dns.address, dns.gate = new, gate
        asyncio.get_running_loop().call_later(2 * resolver.FRESH_ADDRESS_SECONDS, gate.set)
        assert await dial(network) == new

    run(main())
