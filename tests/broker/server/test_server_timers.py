"""A node that has closed leaves nothing behind that would wake up later."""

from support.server_world import ServerCluster

from raftq.base.wire import cbor, read_requests
from raftq.base.wire.frames import FrameKind
from raftq.broker.server.controller.reconcile import Reconciler


def timers_left(world):
    """What is still to be called of a node, by name; there is one node in this world."""
    callbacks = [handle._callback for _, _, handle in world.loop._timers if not handle._cancelled]
    return sorted(
        callback.__qualname__
        for callback in callbacks
        if callback.__module__.startswith(("raftq.broker.server", "raftq.log.host"))
    )


def test_no_timer_outlives_its_node(monkeypatch):
    with ServerCluster("n1") as world:
        client = world.connect("n1")
        queue = client.create("q", partitions=1)
        group = queue["partitions"][0]["group"]
        client.publish(queue, [b"a", b"b", b"c"])
        sessions = [client.open_session(group) for _ in range(3)]
        client.receive(sessions[0], queue)
        gone = world.connect("n1")
        gone.open_session(group)
        client.ask_receive(sessions[1], queue, wait_us=60_000_000)
        client.ask_receive(sessions[2], queue, wait_us=60_000_000, notify_only=True)
        read = read_requests.ReadRequest(queue["id"], 0, 3, 1_000, 60_000_000)
        client.ask(FrameKind.READ, *read_requests.encode_read(read))
        # A queue that no group takes over, a handshake that does not come, a socket that is lost.
        monkeypatch.setattr(Reconciler, "_reconcile_group", lambda self, machine, group: None)
        create = {"do": "create_queue", "name": "other", "config": {}}
        client.ask(FrameKind.CONTROL, cbor.encode(create))
        world.connect("n1", greet=False)
        gone.transport.abort()
        world.run(0.2)
        expected = {
            "AdaptiveTimer._check",
            "DelayMonitor._review",
            "InputDeadline._check",
            "Host._on_timer",
            "ReceiveTimeouts._fire",
            "Reconciler._reconcile",
            "DisconnectHandler.later.<locals>.due",
            "ReadHandler._wait.<locals>.stop_waiting",
        }
        assert expected <= set(timers_left(world)), "the story does not cover all timers"
        node = world.nodes["n1"]
        world.machines["n1"].process.call(node.close)
        world.run(0.1)
        assert timers_left(world) == []
