"""A node keeps no buffer alive that it does not account for."""

import gc
import sys
import weakref

import pytest
from support.server_world import ServerCluster

from raftq.base.limits import KIB
from raftq.base.security import scram
from raftq.base.wire.frames import FrameKind, encode_frame
from raftq.errors import AuthenticationFailed
from raftq.sim.ageing import reachable


@pytest.mark.parametrize("activity", ["sending", "holding a message", "waiting", "uploading"])
def test_a_closed_connection_is_freed_without_a_collection(activity, monkeypatch):
    with ServerCluster("n1") as world:
        monkeypatch.setattr(gc, "collect", lambda *_: 0)  # The simulator has disabled the others.
        wire = world.connect("n1")
        queue = wire.create("jobs")
        if activity != "waiting":
            wire.publish(queue, [b"job"])
        if activity == "uploading":
            frame = b"".join(encode_frame(FrameKind.PUBLISH, 99, bytes(100 * KIB)))
            wire.transport.write(frame[:-1])
        elif activity != "sending":
            wire.ask_receive(wire.open_session(1), queue, wait_us=60_000_000)
        world.run(1)
        [connection] = world.nodes["n1"].listener.connections.values()
        parts = [weakref.ref(connection), weakref.ref(connection._writer)]
        transport = connection._transport
        del connection

        wire.transport.abort()
        world.run(10)
        transport._protocol = None  # As asyncio's transports do.

        assert [part() for part in parts] == [None, None]


def test_a_login_is_freed_without_a_collection():
    verifier = scram.make_verifier("a long enough password", bytes(16))
    exchange = weakref.ref(scram.ServerExchange("n,,n=ada,r=nonce", lambda _: verifier))
    assert exchange() is None


def test_a_refused_login_is_freed_without_a_collection():
    verifier = scram.make_verifier("a long enough password", bytes(16))
    client = scram.ClientExchange("ada", "a mistyped password", "nonce")
    server = scram.ServerExchange(client.first, lambda _: verifier)
    with pytest.raises(AuthenticationFailed):
        server.verify(client.prove(server.challenge))
    exchange = weakref.ref(server)
    del server
    assert exchange() is None


def test_cached_entries_take_no_more_memory_than_they_count_for():
    with ServerCluster(groups=1) as world:
        wire = world.connect("n1")
        queue = wire.create("jobs")
        for _ in range(20):
            wire.publish(queue, [b"job"])
        world.run(1)
        for name in world.names:
            log = world.group(name, 1).raft.log
            objects = reachable({"window": log._window}, {})
            assert len(log._window) >= 20
            assert sum(sys.getsizeof(item) for item, _, _ in objects) <= log._bytes
