"""The peak memory of three nodes while a fleet of consumers returns to a backlog of large messages.

    python -m bench.memory [--consumers N] [--senders N] [--through-follower] [--wrap COMMAND]

Each consumer has a client and a subscription of its own, and takes 40 messages of 200 KB. Each sender
adds 10 of them to another queue meanwhile. --wrap starts every node under a command that limits its
memory, such as "systemd-run --user --scope -p MemoryMax=512M". It exits with status 1 if a client failed,
a node died or a leader changed.
"""

import argparse
import asyncio
import os
import shlex
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import AsyncExitStack, ExitStack, contextmanager
from pathlib import Path

from raftq import AsyncClient
from raftq.base.env.entropy import RealEntropy
from raftq.base.env.network import RealNetwork
from raftq.bench.brokers.broker_processes import memory_of
from raftq.embedded.address import free_addresses

NAMES = ("n1", "n2", "n3")
MESSAGE_BYTES = 200_000
MESSAGES = 40
SENT_MESSAGES = 10
TIMEOUT_SECONDS = 180

Nodes = dict[str, subprocess.Popen[bytes]]


@contextmanager
def running_nodes(options: argparse.Namespace, addresses: list[str]) -> Iterator[Nodes]:
    """With --through-follower, every node advertises the address of the last one."""
    listen = dict(zip(NAMES, addresses[:3], strict=True))
    peers = zip(NAMES, addresses[3:], strict=True)
    members = ",".join(f"{name}={address}" for name, address in peers)
    nodes: Nodes = {}
    with ExitStack() as stack:
        root = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        for name in NAMES:
            command = [*shlex.split(options.wrap), sys.executable, "-m", "raftq", "node"]
            command += ["--name", name, "--data", str(root / name), "--cluster", members]
            command += ["--listen", listen[name], "--admin-listen", "127.0.0.1:0"]
            command += ["--log-level", "warning"]
            if options.through_follower:
                command += ["--advertise", listen[NAMES[-1]]]
            nodes[name] = stack.enter_context(subprocess.Popen(command))
            stack.callback(nodes[name].kill)
        yield nodes


def peak_megabytes(node: subprocess.Popen[bytes]) -> int:
    if node.poll() is not None:
        raise SystemExit(f"a node has exited with status {node.returncode}")
    _resident, peak = memory_of(node.pid)
    return peak // 1_000_000


async def terms(admin: AsyncClient) -> list[int]:
    return [group["term"] for group in (await admin.status())["groups"]]


async def create_backlog(admin: AsyncClient, consumers: int) -> str:
    """Returns the name of a queue that the last node does not lead."""
    await admin.create_queue("uploads", partitions=3)
    await asyncio.sleep(12)  # Let the leaders be balanced, which also changes terms.
    for number in range(100):
        queue = f"images-{number}"
        await admin.create_queue(queue)
        if (await admin.describe_queue(queue)).partitions[0].leader != NAMES[-1]:
            break
    for number in range(consumers):
        await admin.subscribe(queue, f"s{number}")
    await admin.send_many(queue, [os.urandom(MESSAGE_BYTES)] * MESSAGES)
    return queue


async def consume(client: AsyncClient, queue: str, subscription: str) -> None:
    taken = 0
    while taken < MESSAGES:
        messages = await client.receive(queue, subscription=subscription, max_messages=50, wait=5)
        assert all(message.delivery_count == 1 for message in messages), "a delivery ran out"
        await client.ack(messages)
        taken += len(messages)


async def measure(options: argparse.Namespace) -> bool:
    found = await free_addresses(RealNetwork(), RealEntropy(), 6)
    addresses = [str(address) for address in found]
    url = f"raftq://{addresses[2]}"
    with running_nodes(options, addresses) as nodes:
        async with AsyncExitStack() as stack:
            admin, *clients = [
                await stack.enter_async_context(AsyncClient(url, timeout=TIMEOUT_SECONDS))
                for _ in range(1 + options.consumers + options.senders)
            ]
            queue = await create_backlog(admin, options.consumers)
            before = {name: peak_megabytes(node) for name, node in nodes.items()}
            terms_before = await terms(admin)
            bodies = [os.urandom(MESSAGE_BYTES)] * SENT_MESSAGES
            began = time.monotonic()
            results = await asyncio.gather(
                *(consume(clients[at], queue, f"s{at}") for at in range(options.consumers)),
                *(client.send_many("uploads", bodies) for client in clients[options.consumers :]),
                return_exceptions=True,
            )
            failures = [result for result in results if isinstance(result, BaseException)]
            print(f"{len(failures)} of {len(results)} clients failed", *map(repr, failures[:1]))
            print(f"time: {time.monotonic() - began:.0f} s")
            for name, node in nodes.items():
                print(f"{name}: {before[name]} MB before, {peak_megabytes(node)} MB at the peak")
            elections = sum(await terms(admin)) - sum(terms_before)
            print(f"elections: {elections}")
            return not failures and not elections


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.split("\n", 1)[0])
    parser.add_argument("--consumers", type=int, default=200)
    parser.add_argument("--senders", type=int, default=0)
    parser.add_argument("--through-follower", action="store_true")
    parser.add_argument("--wrap", default="", metavar="COMMAND")
    sys.exit(0 if asyncio.run(measure(parser.parse_args())) else 1)


if __name__ == "__main__":
    main()
