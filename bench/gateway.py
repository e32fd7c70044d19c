"""The SQS gateway compared with moto's server: `python -m bench.gateway --moto PATH/moto_server`.

Install moto in an environment of its own (`pip install moto flask flask-cors`). Requests are plain
HTTP on loopback, because boto3 needs more CPU per call than the gateway does. raftq has three
nodes and syncs to disk; moto keeps everything in memory. Prints one JSON object.
"""

import argparse
import asyncio
import json
import os
import socket
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, closing, suppress

from raftq import AsyncClient
from raftq.base.env import loop
from raftq.base.env.process import raise_open_file_limit
from raftq.bench.brokers.broker_processes import memory_of
from raftq.bench.brokers.driver import HOST, cluster
from raftq.bench.brokers.elasticmq import SqsConnection
from raftq.bench.brokers.raftq_client import Raftq
from raftq.bench.result_rows import percentile

BODY = "x" * 100
POLLS = 1000


@asynccontextmanager
async def server(*command: str) -> AsyncIterator[tuple[int, int]]:
    """Run a command whose last argument lacks its port. Yields the port and the process id."""
    with socket.create_server((HOST, 0)) as probe:
        port = probe.getsockname()[1]
    isolated = dict.fromkeys(("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"), "dummy")
    isolated |= {"AWS_EC2_METADATA_DISABLED": "true", "AWS_ENDPOINT_URL": f"http://{HOST}:{port}"}
    process = await asyncio.create_subprocess_exec(
        *command[:-1],
        f"{command[-1]}{port}",
        env=os.environ | isolated,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
    )
    try:
        while process.returncode is None:
            with suppress(ConnectionError), closing(SqsConnection(port)) as sqs:
                await sqs.call("CreateQueue", QueueName="bench")
                break
            await asyncio.sleep(0.1)
        else:
            raise RuntimeError(f"{' '.join(command)} exited with status {process.returncode}")
        yield port, process.pid
    finally:
        with suppress(ProcessLookupError):
            process.terminate()
        await process.wait()


async def throughput(port: int, seconds: float, clients: int) -> int:
    """Messages a second that are sent, received and deleted, in batches of ten."""
    entries = [{"Id": str(number), "MessageBody": BODY} for number in range(10)]
    deleted: set[str] = set()

    async def work() -> None:
        with closing(SqsConnection(port)) as sqs:
            url = (await sqs.call("GetQueueUrl", QueueName="bench"))["QueueUrl"]
            while time.monotonic() < started + seconds:
                await sqs.call("SendMessageBatch", QueueUrl=url, Entries=entries)
                reply = await sqs.call("ReceiveMessage", QueueUrl=url, MaxNumberOfMessages=10)
                if got := [
                    {"Id": m["MessageId"], "ReceiptHandle": m["ReceiptHandle"]} for m in reply.get("Messages", ())
                ]:
                    await sqs.call("DeleteMessageBatch", QueueUrl=url, Entries=got)
                    deleted.update(each["Id"] for each in got)

    started = time.monotonic()
    await asyncio.gather(*(work() for _ in range(clients)))
    return round(len(deleted) / (time.monotonic() - started))


async def median_ms(send: Callable[[], Awaitable[object]], seconds: float) -> float:
    times: list[float] = []
    end = time.monotonic() + seconds
    while (started := time.monotonic()) < end:
        await send()
        times.append(time.monotonic() - started)
    return round(percentile(times, 0.5) * 1000, 2)


async def long_poll_megabytes(client: AsyncClient, port: int, pid: int) -> int:
    async def poll() -> None:
        with closing(SqsConnection(port)) as sqs:
            await sqs.call("ReceiveMessage", QueueUrl="idle", WaitTimeSeconds=20)

    await client.create_queue("idle")
    async with asyncio.timeout(19), asyncio.TaskGroup() as group:
        polls, waiting = [group.create_task(poll()) for _ in range(POLLS)], 0
        while waiting < POLLS:
            await asyncio.sleep(0.1)
            waiting = (await client.describe_queue("idle")).outlook.waiting_consumers
        resident, _ = memory_of(pid)
        for each in polls:
            each.cancel()
    return resident // 10**6


async def measure(moto: str | None, seconds: float, clients: int) -> dict[str, float]:
    results: dict[str, float] = {"clients": clients}
    command = (sys.executable, "-m", "raftq", "gateway", "--url")
    async with (
        cluster(Raftq()) as nodes,
        nodes.client() as client,
        server(*command, nodes.url, f"--listen={HOST}:") as (port, pid),
    ):
        results["messages_per_second"] = await throughput(port, seconds, clients)
        results["native_send_p50_ms"] = await median_ms(lambda: client.send("bench", BODY.encode()), seconds / 2)
        with closing(SqsConnection(port)) as sqs:
            results["sqs_send_p50_ms"] = await median_ms(
                lambda: sqs.call("SendMessage", QueueUrl="bench", MessageBody=BODY), seconds / 2
            )
        results[f"megabytes_with_{POLLS}_long_polls"] = await long_poll_megabytes(client, port, pid)
    if moto:
        async with server(moto, "--host", HOST, "--port=") as (port, _):
            results["moto_messages_per_second"] = await throughput(port, seconds, clients)
    return results


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--moto", help="path of moto_server; without it only raftq is measured")
    parser.add_argument("--seconds", type=float, default=10, help="length of a throughput run")
    parser.add_argument("--clients", type=int, default=32, help="concurrent connections")
    options = parser.parse_args()
    raise_open_file_limit()
    print(json.dumps(loop.run(measure(**vars(options)))))


if __name__ == "__main__":
    main()
