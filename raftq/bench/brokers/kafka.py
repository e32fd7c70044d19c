"""The benchmark driver for Kafka: topics of one partition on three nodes, each a broker and KRaft controller.

A message is acknowledged when all in-sync replicas have it, and there are at least two.
"""

import asyncio
import shlex
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any, ClassVar, Final

from raftq.bench.brokers.driver import NotMeasured, ProcessDriver, WorkloadParameters
from raftq.bench.brokers.generators import reported_rate
from raftq.bench.brokers.kafka_client import KafkaConsumer, KafkaPublisher, KafkaReader, call, client_settings
from raftq.bench.brokers.links import HOST, TIMEOUT_SECONDS
from raftq.bench.brokers.maven import Jars
from raftq.bench.brokers.processes import BrokerProcesses, free_ports, thread_seconds
from raftq.bench.extra import library
from raftq.errors import ConnectionFailed

_JARS: Final = Jars("kafka", "4.4.0")
_GENERATED_MESSAGES: Final = 10_000_000
"""Enough for the load generators' own JVMs to warm up."""
_FIRST_OFFSET: Final = 1
_CLUSTER: Final = "cmFmdHEtYmVuY2gtY29tcA"
"""Any 16 bytes, in base 64."""
_RUN: Final = (
    f"java kafka.tools.StorageTool format --cluster-id {_CLUSTER} --config $SETTINGS && "
    "exec java -server -Xms1G -Xmx1G -XX:+UseG1GC -XX:MaxGCPauseMillis=20 "
    "-XX:InitiatingHeapOccupancyPercent=35 -XX:-UseDynamicNumberOfCompilerThreads kafka.Kafka $SETTINGS"
)
"""What Kafka's own scripts do. Compiler threads are kept, so that their CPU time can be read."""


class Kafka(ProcessDriver):
    """Topics with a consumer group, as Kafka is configured by default."""

    nodes: ClassVar[tuple[str, ...]] = ("kafka1", "kafka2", "kafka3")
    name: ClassVar[str] = "kafka"
    durability: ClassVar[str] = "held by all replicas in step, not synced"
    programs: ClassVar[tuple[str, ...]] = ("java",)
    libraries: ClassVar[tuple[str, ...]] = ("confluent_kafka",)
    drained_per_second: ClassVar[int] = 500_000
    singles_shape: ClassVar[tuple[int, int]] = (16, 1)
    settings: ClassVar[dict[str, str]] = {}
    """Additional broker settings."""
    version = _JARS.version

    def __init__(self) -> None:
        self._ports: list[int] = []
        self._topics: list[str] = []
        self._made = 0
        self._admin: Any = None

    @classmethod
    def missing(cls) -> list[str]:
        return super().missing() + _JARS.missing()

    @classmethod
    def install_command(cls) -> tuple[str, ...]:
        return _JARS.install_command()

    async def start(self, directory: Path) -> None:
        ports = await free_ports(2 * len(self.nodes))
        self._ports, controllers = ports[: len(self.nodes)], ports[len(self.nodes) :]
        voters = [f"{number}@{HOST}:{port}" for number, port in enumerate(controllers, 1)]
        self.children = children = BrokerProcesses(directory)
        for number, name in enumerate(self.nodes, 1):
            own = {
                "process.roles": "broker,controller",
                "node.id": str(number),
                "controller.quorum.voters": ",".join(voters),
                "controller.listener.names": "CONTROLLER",
                "listeners": f"PLAINTEXT://{HOST}:{self._ports[number - 1]},"
                f"CONTROLLER://{HOST}:{controllers[number - 1]}",
                "log.dirs": str(directory / name),
                "min.insync.replicas": "2",
                "group.initial.rebalance.delay.ms": "0",
                "log.segment.delete.delay.ms": "1000",  # Deleted topics would fill the disk.
                "offsets.topic.num.partitions": "1",  # For one group; 50 take a while to make.
            }
            settings = directory / f"{name}.properties"
            lines = [f"{key}={value}\n" for key, value in (own | self.settings).items()]
            settings.write_text("".join(lines), "ascii")
            environment = {"CLASSPATH": _JARS.classpath(), "SETTINGS": str(settings)}
            children.start(name, ["sh", "-c", _RUN], environment)
        await children.until(self._listens)
        self._admin = library("confluent_kafka.admin").AdminClient(client_settings(self.servers))
        await children.until(self._has_brokers)

    @property
    def servers(self) -> str:
        """The addresses of the running brokers."""
        ports = zip(self.nodes, self._ports, strict=True)
        return ",".join(f"{HOST}:{port}" for name, port in ports if self.children.is_running(name))

    async def _listens(self) -> bool:
        for port in self._ports:
            _, writer = await asyncio.open_connection(HOST, port)
            writer.close()
        return True

    async def _has_brokers(self) -> bool:
        return len((await call(self._admin.list_topics, timeout=1)).brokers) == len(self.nodes)

    def compiler_seconds(self) -> float:
        return thread_seconds(self.process_ids(), ("C1 Compiler", "C2 Compiler"))

    def shapes(self, message_bytes: int) -> Sequence[tuple[int, int]]:
        return [(1, size // message_bytes) for size in (500_000, 2_000_000, 8_000_000)]

    async def prepare(self, queues: int = 1) -> None:
        """Replace the topics. They get new names, because Kafka takes a while to remove the old ones."""
        changes = self._admin.delete_topics(self._topics) if self._topics else {}
        self._made += 1
        self._topics = [f"bench{self._made}-{queue}" for queue in range(queues)]
        new = library("confluent_kafka.admin").NewTopic
        changes |= self._admin.create_topics([new(name, 1, len(self.nodes)) for name in self._topics])
        for change in changes.values():
            await call(change.result, TIMEOUT_SECONDS)
        await call(self._prime)

    def _prime(self) -> None:
        """Write one message to each topic: followers may take a second to start fetching."""
        settings = client_settings(self.servers) | {"max.in.flight": 1}
        producer = library("confluent_kafka").Producer(settings)
        errors: list[object] = []
        for topic in self._topics:
            producer.produce(topic, b"", on_delivery=lambda error, _: errors.append(error))
        if producer.flush(TIMEOUT_SECONDS) or any(errors):
            raise ConnectionFailed("Kafka's new topics accept no messages")

    async def _leader(self) -> str:
        """Return the node that leads the first topic. Raises: ConnectionFailed while none is running."""
        (topic,) = (await call(self._admin.list_topics, self._topics[0], 1)).topics.values()
        leader: int = topic.partitions[0].leader if topic.partitions else -1
        if leader < 0 or not self.children.is_running(self.nodes[leader - 1]):
            raise ConnectionFailed("the topic has no leader")
        return self.nodes[leader - 1]

    async def connect(self, message_bytes: int, queue: int = 0) -> KafkaPublisher:
        await self._leader()
        return await self.publisher(WorkloadParameters(message_bytes, 1, in_flight=1), queue)

    async def publisher(self, work: WorkloadParameters, queue: int = 0) -> KafkaPublisher:
        link = KafkaPublisher(self.servers, self._topics[queue], work.message_bytes, in_flight=work.in_flight or 1)
        await link.open()
        return link

    async def consume(self) -> KafkaConsumer:
        link = KafkaConsumer(self.servers, self._topics[0], _FIRST_OFFSET)
        await link.open()
        return link

    async def prepare_singles(self) -> None:
        await self.prepare()

    async def rewind(self) -> None:
        """Do nothing, because each consumer is assigned the first offset."""

    async def reader(self) -> KafkaReader:
        link = KafkaReader(self.servers, self._topics[0], _FIRST_OFFSET)
        await link.open()
        return link

    async def shared_consumer(self) -> KafkaConsumer:
        raise NotMeasured("a partition has one consumer of a group")

    async def generate_load(self, message_bytes: int, _seconds: float) -> tuple[int, float, float]:
        if "kafka-tools" not in _JARS.classpath():
            raise NotMeasured(f"kafka-tools is missing; run: {shlex.join(self.install_command())}")

        def tool(name: str, options: str) -> list[str]:
            where = f"--bootstrap-server {self.servers} --topic {self._topics[0]}"
            words = f"{where} --num-records {_GENERATED_MESSAGES} --reporting-interval 500 {options}"
            return ["java", "-cp", _JARS.classpath(), f"org.apache.kafka.tools.{name}", *words.split()]

        # Without a file it would spend most of its time on random bodies.
        with tempfile.NamedTemporaryFile(buffering=0) as payload:
            payload.write(b"x" * message_bytes)
            settings = "--throughput -1 --command-property acks=all batch.size=500000"
            produce = [*tool("ProducerPerformance", settings), "--payload-file", payload.name]
            published = await reported_rate(produce, r"([\d.]+) records/sec.*max latency\.$")
        consume = tool("ConsumerPerformance", "--show-detailed-stats --timeout 40000")
        read = await reported_rate(consume, r"^\d(?:[^,\n]+, ){5}([\d.]+),")
        return _GENERATED_MESSAGES, published, read

    async def kill_leader(self) -> None:
        await asyncio.to_thread(self.children.kill, await self._leader())

    async def stop(self) -> None:
        self._admin, self._topics = None, []
        await super().stop()


class SyncedKafka(Kafka):
    """The same, configured to sync each batch."""

    name: ClassVar[str] = "kafka-synced"
    durability: ClassVar[str] = "synced by all replicas in step"
    settings: ClassVar[dict[str, str]] = {"log.flush.interval.messages": "1"}
