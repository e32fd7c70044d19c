"""A node with the backlogs that need the rules of feature level 8, for the archives from release 0.8.0 on."""

from compat_processes import WAIT_SECONDS, wait_for
from compat_site import DAY, drain, settle

from raftq.embedded import Node

BLOCKED = 66_000
"""More messages behind a busy key than level 7 looks past."""
GAPS = 10_100
"""More separate ranges of delayed messages than a new subscription may meet at level 7."""
EXPIRED = 5_000
"""More overdue expiry times than one tick handles."""


def _block(client):
    """Returns the handle of the lease that keeps the key busy."""
    client.create_queue("blocked", ordering="key")
    client.send_many("blocked", [b""] * BLOCKED, keys=b"busy")
    [lease] = client.lease("blocked", wait=30, visibility_timeout=DAY)
    client.send_many("blocked", [b"first", b"second"], keys=b"free")
    assert settle(client, "blocked", 1) == [b"first"]
    return lease.handle


def _scatter(client):
    client.create_queue("scattered", fair=True)
    client.send_many("scattered", [b""] * 2 * GAPS, keys=b"k", delay=[0, DAY] * GAPS)
    client.subscribe("scattered", "late", start="earliest")


def _expire(client):
    client.create_queue("expired")
    lifetimes = [0.2 + number / 1_000_000 for number in range(EXPIRED)]
    client.send_many("expired", [b""] * EXPIRED, ttl=lifetimes)
    client.send("expired", b"fresh")
    wait_for("the expiries", lambda: client.describe_queue("expired").ready == 1)


def fill(data):
    """Returns the stopped queue group, and what `check` needs."""
    with Node(data=data, groups=1) as node:
        with node.client(timeout=WAIT_SECONDS) as client:
            handle = _block(client)
            _scatter(client)
            _expire(client)
        group = node.server.host.groups[1]
        node.kill()
    return group, handle


def check(client, handle):
    assert drain(client, "blocked", 1) == [b"second"]
    assert client.ack_leases("blocked", [handle]) == ["ok"]
    assert settle(client, "blocked", 1) == [b""]
    late = client.describe_queue("scattered", subscription="late")
    assert (late.ready, late.delayed) == (GAPS, GAPS)
    assert drain(client, "expired", 1) == [b"fresh"]
