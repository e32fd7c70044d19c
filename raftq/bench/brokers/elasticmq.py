"""Runs ElasticMQ, with which the benchmark of raftq's SQS gateway is compared.

It is one SQS server on a JVM, which keeps its messages in memory and has no replicas.
"""

from functools import partial
from pathlib import Path
from typing import ClassVar, Final

from raftq.bench.brokers.driver import find_program
from raftq.bench.brokers.links import HOST
from raftq.bench.brokers.maven import Jars
from raftq.bench.brokers.processes import BrokerProcesses, free_ports, thread_seconds
from raftq.bench.brokers.sqs_client import serves_sqs

_JARS: Final = Jars("elasticmq", "1.7.1")
_JAVA: Final = (
    "java -server -Xms1G -Xmx1G -XX:+AlwaysPreTouch -XX:+UseParallelGC -XX:-UseDynamicNumberOfCompilerThreads"
)
"""The collector is the one for throughput. Compiler threads are kept, so that their CPU time can be read."""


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
