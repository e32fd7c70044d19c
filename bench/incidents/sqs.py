"""A gateway on this machine, and a client of it."""

import asyncio
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from importlib import import_module
from typing import Any, Final

from raftq.base.env.entropy import RealEntropy
from raftq.base.env.network import RealNetwork
from raftq.embedded.address import format_address, free_addresses

_START_SECONDS: Final = 120.0


def sqs_client(sqs_url: str) -> Any:
    """Return a boto3 client. It is given its keys, so that it searches for none."""
    boto3 = import_module("boto3")  # It is slow to import, and most workers do not need it.
    return boto3.client(
        "sqs",
        endpoint_url=sqs_url,
        region_name="us-east-1",
        aws_access_key_id="any",
        aws_secret_access_key="any",  # noqa: S106 - a cluster without users accepts any.
    )


@asynccontextmanager
async def gateway(url: str) -> AsyncIterator[str]:
    """Run a gateway for the cluster, and yield its URL once it listens."""
    [address] = await free_addresses(RealNetwork(), RealEntropy(), 1)
    listen = format_address(address)
    command = [sys.executable, "-m", "raftq", "gateway", "--url", url, "--listen", listen]
    process = await asyncio.create_subprocess_exec(*command, stdout=subprocess.DEVNULL)
    try:
        async with asyncio.timeout(_START_SECONDS):
            while not await _listens(address.host, address.port):  # noqa: ASYNC110
                await asyncio.sleep(0.2)
        yield f"http://{listen}"
    finally:
        if process.returncode is None:
            process.kill()
        await process.wait()


async def _listens(host: str, port: int) -> bool:
    try:
        _, writer = await asyncio.open_connection(host, port)
    except ConnectionRefusedError:
        return False
    writer.close()
    return True
