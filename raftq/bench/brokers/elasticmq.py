"""Runs ElasticMQ, with which the benchmark of raftq's SQS gateway is compared.

It is one SQS server on a JVM, which keeps its messages in memory and has no replicas.

`SqsConnection` is a minimal client of the SQS JSON protocol, for this and other local servers that check no signature.
"""

import asyncio
import json
import re
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any, ClassVar, Final

from raftq.bench.brokers.broker_processes import BrokerProcesses, free_ports, thread_seconds
from raftq.bench.brokers.driver import HOST, find_program
from raftq.bench.brokers.maven import Jars
from raftq.errors import ConnectionFailed

_AUTHORIZATION: Final = "AWS4-HMAC-SHA256 Credential=dummy/20250101/us-east-1/sqs/aws4_request"
_CONTENT_LENGTH: Final = re.compile(rb"content-length: (\d+)")

_JARS: Final = Jars("elasticmq", "1.7.1")
_JAVA: Final = (
    "java -server -Xms1G -Xmx1G -XX:+AlwaysPreTouch -XX:+UseParallelGC -XX:-UseDynamicNumberOfCompilerThreads"
)
"""The collector is the one for throughput. Compiler threads are kept, so that their CPU time can be read."""


class SqsConnection:
    """An HTTP connection that opens on first use, and is kept if the server allows that."""

    def __init__(self, port: int) -> None:
        self._port = port
        self._streams: tuple[asyncio.StreamReader, asyncio.StreamWriter] | None = None

    async def call(self, operation: str, **fields: Any) -> Any:
        """Call an SQS operation, and return its decoded response.

        Raises: ConnectionFailed if the server refuses the call or hangs up, or OSError.
        """
        if self._streams is None:
            self._streams = await asyncio.open_connection(HOST, self._port)
        reader, writer = self._streams
        body = json.dumps(fields)
        request = (
            f"POST / HTTP/1.1\r\nHost: {HOST}:{self._port}\r\n"
            f"X-Amz-Target: AmazonSQS.{operation}\r\nAuthorization: {_AUTHORIZATION}\r\n"
            f"Content-Type: application/x-amz-json-1.0\r\nContent-Length: {len(body)}\r\n\r\n{body}"
        )
        writer.write(request.encode())
        try:
            head = (await reader.readuntil(b"\r\n\r\n")).lower()
            length = _CONTENT_LENGTH.search(head)
            content = await reader.readexactly(int(length[1]) if length else 0)
        except asyncio.IncompleteReadError as error:
            raise ConnectionFailed(f"the server hung up during {operation}") from error
        if head.split()[1] != b"200":
            raise ConnectionFailed(f"{operation} failed: {content.decode(errors='replace')}")
        reply = json.loads(content) if content else {}
        if reply.get("Failed"):
            raise ConnectionFailed(f"{operation} failed: {reply['Failed']}")
        if b"connection: close" in head:
            self.close()
        return reply

    def close(self) -> None:
        if self._streams is not None:
            _, writer = self._streams
            writer.close()
            self._streams = None


async def serves_sqs(port: int) -> bool:
    """Probe a server, for `BrokerProcesses.until`, which takes an error to mean that it is still starting."""
    with closing(SqsConnection(port)) as sqs:
        await sqs.call("ListQueues")
    return True


class ElasticMQ:
    """Starts and stops the server. It serves only the SQS workload, and so is no `Driver`."""

    name: ClassVar[str] = _JARS.name
    version: ClassVar[str] = _JARS.version
    package: ClassVar[str | None] = None

    def __init__(self) -> None:
        self.port = 0
        self._children: BrokerProcesses | None = None

    @classmethod
    def missing(cls) -> list[str]:
        return ([] if find_program("java") else ["java"]) + _JARS.missing()

    @classmethod
    def install_command(cls) -> tuple[str, ...]:
        return _JARS.install_command()

    async def start(self, directory: Path) -> None:
        [self.port] = await free_ports(1)
        settings = {
            "rest-sqs.bind-hostname": HOST,
            "rest-sqs.bind-port": self.port,
            "node-address.host": HOST,
            "node-address.port": self.port,
            # Its default level is DEBUG.
            "pekko.loglevel": "WARNING",
        }
        properties = [f"-D{name}={value}" for name, value in settings.items()]
        command = [*_JAVA.split(), *properties, "org.elasticmq.server.Main"]
        self._children = BrokerProcesses(directory)
        self._children.start(self.name, command, {"CLASSPATH": _JARS.classpath()})
        await self._children.until(partial(serves_sqs, self.port))

    def stop(self) -> None:
        if self._children is not None:
            self._children.kill_all()

    def process_ids(self) -> list[int]:
        return [self._children.process_id(self.name)] if self._children else []

    def compiler_seconds(self) -> float:
        return thread_seconds(self.process_ids(), ("C1 Compiler", "C2 Compiler"))
