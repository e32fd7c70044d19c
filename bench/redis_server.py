"""One local Redis, which keeps nothing on disk or syncs every write."""

import asyncio
import socket
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from raftq.bench.brokers.broker_processes import BrokerProcesses, free_ports
from raftq.bench.brokers.driver import HOST, program


class RedisServer(NamedTuple):
    url: str
    process_id: int


@contextmanager
def redis_server(*, syncs: bool = False) -> Iterator[RedisServer]:
    """Yields the server once it listens. With `syncs`, it replies to a write only after a sync."""
    [port] = asyncio.run(free_ports(1))

    async def is_listening() -> bool:
        socket.create_connection((HOST, port)).close()
        return True

    with tempfile.TemporaryDirectory(prefix="redis-bench-") as directory:
        children = BrokerProcesses(Path(directory))
        command = [program("redis-server"), "--bind", HOST, "--port", str(port), "--save", ""]
        if syncs:
            command += ["--appendonly", "yes", "--appendfsync", "always"]
        children.start("redis", command, {})
        try:
            asyncio.run(children.until(is_listening))
            yield RedisServer(f"redis://{HOST}:{port}", children.process_id("redis"))
        finally:
            children.kill_all()
