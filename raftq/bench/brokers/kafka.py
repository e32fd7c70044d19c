"""The benchmark driver for Kafka: topics of one partition on three nodes, each a broker and KRaft controller.

A message is acknowledged when all in-sync replicas have it, and there are at least two. The client is confluent-kafka.
"""

import asyncio
import shlex
import tempfile
import threading
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, ClassVar, Final

from raftq.bench.brokers.broker_processes import BrokerProcesses, free_ports, thread_seconds
from raftq.bench.brokers.driver import HOST, TIMEOUT_SECONDS, ClientLink, NotMeasured, ProcessDriver, WorkloadParameters
from raftq.bench.brokers.load_generation import reported_rate
from raftq.bench.brokers.maven import Jars
from raftq.bench.optional_packages import library
from raftq.errors import ConnectionFailed

_POLL_SECONDS: Final = 0.05
_READ_SECONDS: Final = 0.003
"""Short, because the last, empty poll counts towards the time of a drain."""
_COMMIT_SECONDS: Final = 1.0
_BATCH_MESSAGES: Final = 10_000
_PRODUCER: Final = {
    "acks": "all",
    "socket.nagle.disable": True,
    "queue.buffering.max.messages": 0,  # No limit: an open loop keeps sending during a stall.
}
_CONSUMER: Final = {
    "group.id": "drain",
    "enable.auto.commit": False,
    "fetch.queue.backoff.ms": 5,  # By default a full buffer stops fetching for a second.
    "socket.nagle.disable": True,
}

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


def client_settings(servers: str) -> dict[str, Any]:
    """What all clients share. Their log would report each attempt to reach a killed broker."""
    return {"bootstrap.servers": servers, "log_level": 0}


async def call(function: Callable[..., Any], *args: Any, **options: Any) -> Any:
    """Run a blocking call of the library on a thread.

    Raises: ConnectionFailed.
    """
    try:
        return await asyncio.to_thread(function, *args, **options)
    except library("confluent_kafka").KafkaException as error:
        raise ConnectionFailed(f"Kafka: {error}") from error


class KafkaPublisher(ClientLink):
    """One producer.

    Single messages are polled for by a thread, which reports them without delay. Batches are polled
    for by the event loop, because a thread would compete for the GIL once per message.
    """

    def __init__(self, servers: str, topic: str, message_bytes: int, *, in_flight: int) -> None:
        super().__init__()
        # A batch that holds everything in flight has nothing to linger for.
        batch = {"batch.num.messages": min(in_flight, _BATCH_MESSAGES)}
        linger = {"linger.ms": 0 if in_flight == 1 else 1 if in_flight <= 1_000 else 5}
        settings = client_settings(servers) | _PRODUCER | batch | linger
        self._producer = library("confluent_kafka").Producer(settings)
        self._topic = topic
        self._body = b"x" * message_bytes
        self._delivered = 0
        self._thread: threading.Thread | None = None
        self._polling: asyncio.Task[None] | None = None

    async def open(self) -> None:
        """Fetch the topic's metadata, which the first message would otherwise wait for."""
        await call(self._producer.list_topics, self._topic, TIMEOUT_SECONDS)

    def publish(self, count: int) -> None:
        if count > 1 and not (self._polling or self._thread):
            self._polling = self._spawn(self._poll_on_loop())
        self.send([self._body] * count)

    def send(self, bodies: Sequence[bytes]) -> None:
        produce, topic, report = self._producer.produce, self._topic, self._report
        try:
            for body in bodies:
                produce(topic, body, None, 0, report)
        except BufferError as error:
            self.fail(f"Kafka's producer fell behind: {error}")
        if not (self._polling or self._thread):
            self._thread = threading.Thread(target=self._poll_on_thread, daemon=True)
            self._thread.start()

    def _report(self, error: object, _message: object) -> None:
        if error is None:
            self._delivered += 1
        else:
            self._loop.call_soon_threadsafe(self.fail, f"Kafka refused a message: {error}")

    def _poll(self, seconds: float) -> int:
        self._producer.poll(seconds)
        count, self._delivered = self._delivered, 0
        return count

    def _acknowledge(self, count: int) -> None:
        if not self.ended.done():
            self.acknowledged(count)

    async def _poll_on_loop(self) -> None:
        since = self._loop.time()
        while True:
            # Slow responses need few polls, which matters with a hundred producers.
            await asyncio.sleep(max(0.001, (self._loop.time() - since) / 4))
            if count := self._poll(0):
                self._acknowledge(count)
                since = self._loop.time()

    def _poll_on_thread(self) -> None:
        while not self.ended.done():
            if count := self._poll(_POLL_SECONDS):
                self._loop.call_soon_threadsafe(self._acknowledge, count)

    async def close(self) -> None:
        await super().close()
        await call(self._close)

    def _close(self) -> None:
        if self._thread is not None:
            self._thread.join()
        self._producer.purge()
        self._producer.close()


class KafkaConsumer(ClientLink):
    """Reads the topic's one partition. Offsets are committed each second and at the end.

    Only one thread at a time calls the library.
    """

    def __init__(self, servers: str, topic: str, offset: int) -> None:
        super().__init__()
        self._kafka = library("confluent_kafka")
        self._consumer = self._kafka.Consumer(client_settings(servers) | _CONSUMER)
        self._topic = topic
        self._next = self._settled = offset
        self._has_capacity = threading.Event()
        self._is_stopping = False
        self._reading: asyncio.Task[None] | None = None

    def _position(self) -> list[Any]:
        return [self._kafka.TopicPartition(self._topic, 0, self._settled)]

    async def open(self) -> None:
        """Connect to the partition's leader and the group's coordinator."""
        await call(self._consumer.get_watermark_offsets, *self._position(), TIMEOUT_SECONDS)
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while True:
            try:
                await call(self._consumer.committed, self._position(), TIMEOUT_SECONDS)
            except ConnectionFailed:  # A cluster's first group has no coordinator at first.
                if time.monotonic() > deadline:
                    raise
                await asyncio.sleep(_POLL_SECONDS)
            else:
                return

    async def start(self) -> None:
        self._consumer.assign(self._position())
        self._reading = self._spawn(call(self._read))

    def _read(self) -> None:
        message, committed_at = self._kafka.Message, time.monotonic()
        while not self._is_stopping:
            self._has_capacity.clear()
            if self._next - self._settled > _BATCH_MESSAGES:
                self._has_capacity.wait(_POLL_SECONDS)
            elif (first := self._consumer.poll(_READ_SECONDS)) is not None:
                batch = [first, *self._consumer.consume(_BATCH_MESSAGES - 1, 0)]
                if error := next(filter(None, map(message.error, batch)), None):
                    raise self._kafka.KafkaException(error)
                self._next += len(batch)
                self._loop.call_soon_threadsafe(self._deliver, list(map(message.value, batch)))
            if time.monotonic() - committed_at > _COMMIT_SECONDS:
                self._commit()
                committed_at = time.monotonic()

    def _commit(self) -> None:
        self._consumer.commit(offsets=self._position(), asynchronous=False)

    def _deliver(self, bodies: list[bytes]) -> None:
        if not self._is_stopping:
            self.received(bodies)

    def settle(self, count: int) -> None:
        self._settled += count
        self._has_capacity.set()

    async def _stop_reading(self) -> None:
        self._is_stopping = True
        self._has_capacity.set()
        if self._reading is not None:
            await asyncio.wait([self._reading])

    async def settled(self) -> None:
        await self._stop_reading()
        await call(self._commit)

    async def close(self) -> None:
        await self._stop_reading()
        await super().close()
        await call(self._consumer.close)


class KafkaReader(KafkaConsumer):
    """Reads without committing."""

    def _commit(self) -> None: ...

    async def settled(self) -> None: ...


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
