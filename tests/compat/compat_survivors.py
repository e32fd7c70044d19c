"""What is left of a cluster of three nodes: a leader with an uncommitted tail, and a lagging follower."""

import asyncio
import json
import shutil
import time
from contextlib import contextmanager, suppress
from unittest import mock

from compat_processes import WAIT_SECONDS, wait_for

import raftq
from raftq.base.env.network import RealNetwork
from raftq.embedded import Node

PEER_PORTS = {"n1": 7401, "n2": 7402, "n3": 7403}
MEMBERS = {name: f"127.0.0.1:{port}" for name, port in PEER_PORTS.items()}
SETTLED = [b"settled %d" % number for number in range(4)]
EVERYWHERE = [b"on three nodes %d" % number for number in range(4)]
MISSED = [b"missed by the follower %d" % number for number in range(4)]
TAIL = b"on the leader alone"


@contextmanager
def private_ports():
    """Gives the stored peer ports free ones. Any other stored port is refused, because it may belong to anyone."""
    bound, real_listen, real_connect = {}, RealNetwork.listen, RealNetwork.connect

    async def listen(network, host, port, factory):
        listener = await real_listen(network, host, 0, factory)
        own_port = listener.address[1]
        bound[port or own_port] = own_port
        return listener

    async def connect(network, host, port, factory):
        if port not in bound:
            raise ConnectionRefusedError(port)
        await real_connect(network, host, bound[port], factory)

    with mock.patch.multiple(RealNetwork, listen=listen, connect=connect):
        yield


def member(root, name):
    return Node(name, data=root / name, listen="127.0.0.1:0", members=MEMBERS, groups=1)


async def _until(what, condition):
    await asyncio.to_thread(wait_for, what, condition)


async def _settle(client, count):
    for _ in range(count):
        await client.ack(await client.receive("orders", wait=30))


async def _write(root):
    def group(name):
        return nodes[name].server.host.groups[1]

    nodes = {name: member(root, name) for name in MEMBERS}
    await asyncio.gather(*(node.start() for node in nodes.values()))
    url = "raftq://" + ",".join(str(node.client_address) for node in nodes.values())
    client = raftq.AsyncClient(url, timeout=WAIT_SECONDS, ledger=root / "ledger")
    await client.connect()
    await client.create_queue("orders", compression="none")
    await client.send_many("orders", SETTLED + EVERYWHERE)
    await _settle(client, 2)
    await _until("the followers", lambda: len({group(name).applied_index for name in nodes}) == 1)
    await asyncio.sleep(3)  # Leadership may still move.
    [leader] = [name for name in nodes if group(name).leading]
    follower, lost = (name for name in nodes if name != leader)
    nodes[follower].kill()

    await client.create_queue("late")
    await client.send_many("late", MISSED)
    await client.send_many("orders", MISSED)
    await _settle(client, 2)
    raft = group(leader).raft
    await _until("the commit", lambda: raft.commit_index == raft.last_index)
    nodes[lost].kill()
    sending = asyncio.ensure_future(client.send("orders", TAIL))
    await _until("the tail", lambda: any(TAIL in each.read_bytes() for each in root.glob(f"{leader}/group-1/*.log")))
    assert raft.commit_index < raft.last_index
    assert not sending.done()
    nodes[leader].kill()
    sending.cancel()
    with suppress(TimeoutError, raftq.RaftqError):
        await asyncio.wait_for(client.close(goodbye=False), 1)
    shutil.rmtree(root / lost)
    notes = {"leader": leader, "follower": follower, "stopped_at_ns": time.time_ns()}
    (root / "notes.json").write_text(json.dumps(notes))


def write(root):
    """Also writes the client's ledger."""
    with private_ports():
        asyncio.run(_write(root))
