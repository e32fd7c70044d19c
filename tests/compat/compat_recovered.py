"""A node after a forced recovery that has lost a message, for the archives from release 0.9.0 on."""

from compat_processes import WAIT_SECONDS
from compat_site import DAY, command, drain

from raftq.embedded import Node

BODIES = [b"first order", b"damaged order", b"last order"]


def _send(client, body):
    return client.send("orders", body, dedup_id=body.decode())


def fill(data):
    with Node(data=data, groups=1) as node, node.client(timeout=WAIT_SECONDS) as client:
        client.create_queue("orders", dedup_window=DAY, compression="none")
        for body in BODIES:
            _send(client, body)
        node.server.host.groups[1].snapshotter.take_soon()
        for _ in range(20):  # A snapshot starts at the next entry.
            client.update_queue("orders", visibility_timeout=45)
            client.nack(client.receive("orders", wait=30), count=False, delay=0)
    assert any(data.glob("group-1/snapshot-*"))
    [path] = [each for each in data.glob("group-1/*.log") if BODIES[1] in each.read_bytes()]
    path.write_bytes(path.read_bytes().replace(BODIES[1], BODIES[1].upper()))
    command("", "cluster", "recover", "--data", data, "--all", "--accept-loss", "--yes")
    with Node(data=data) as node, node.client(timeout=WAIT_SECONDS) as client:
        node.ready()
        assert client.describe_queue("orders").ready == 2
        node.kill()


def check(client):
    """Only the lost message is no duplicate when all are sent again."""
    assert [_send(client, body).duplicate for body in BODIES] == [True, False, True]
    assert drain(client, "orders", 3) == [BODIES[0], BODIES[2], BODIES[1]]
