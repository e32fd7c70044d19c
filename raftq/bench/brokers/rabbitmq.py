"""The benchmark driver for RabbitMQ: a quorum queue on three nodes, publisher confirms, and cumulative acks.

The nodes are started by the script behind the package's wrapper, which would switch to another user.
They have their own port mapper (epmd), cookie and directories, and do not read /etc. A queue's leader
is the node that declared it, so clients connect to that node while it runs. The client is pika.
"""

import asyncio
import os
import re
import secrets
import time
from collections import deque
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from functools import partial
from itertools import cycle
from pathlib import Path
from typing import Any, ClassVar, Final, NamedTuple

from raftq.bench.brokers.broker_processes import READY_SECONDS, BrokerProcesses, free_ports, run_tool
from raftq.bench.brokers.driver import (
    HOST,
    TIMEOUT_SECONDS,
    BlockingConsumer,
    NodeLink,
    NotMeasured,
    ProcessDriver,
    QueueCatalogLink,
    install_path,
    program,
    queue_name,
)
from raftq.bench.brokers.job_queue import (
    RETRY_SECONDS,
    WAIT_SECONDS,
    DeliveryCheck,
    Failure,
    JobQueue,
    JobSender,
    QueueFeatures,
    RaftCounters,
    job_numbers,
)
from raftq.bench.optional_packages import library
from raftq.bench.result_rows import Measurement, Stopwatch
from raftq.errors import ConnectionFailed, Timeout

_PREFETCH: Final = 2_000
PERSISTENT: Final = 2
QUORUM: Final[dict[str, str | int]] = {"x-queue-type": "quorum", "x-quorum-initial-group-size": 3}
STREAM: Final[dict[str, str | int]] = {"x-queue-type": "stream", "x-initial-cluster-size": 3}

FAILED: Final = ".failed"
"""Ends the name of a queue of failed jobs."""
_BATCH_MESSAGES: Final = 250
_PRIORITY_MAX: Final = 9
"""Before version 4.3, quorum queues have two priorities: up to 4, and above."""

_QUEUES: Final = f"""
All = [amqqueue:get_pid(Q) || Q <- rabbit_amqqueue:list()],
Failed = [Name || {{Name, _}} <- All, lists:suffix("{FAILED}", atom_to_list(Name))],
Metrics = fun(Name) -> ra:key_metrics({{Name, node()}}) end,
"""
_COUNTERS: Final = """
Sum = fun(Key) -> lists:sum([maps:get(Key, ra:key_metrics(Id), 0) || Id <- All]) end,
Bytes = fun(Pid) -> garbage_collect(Pid), element(2, process_info(Pid, memory)) end,
{Sum(last_index), Sum(term), lists:sum([Bytes(whereis(Name)) || Name <- Failed])}.
"""
_CHECKPOINT: Final = """
[Name] = Failed,
Applied = maps:get(last_applied, Metrics(Name)),
[ra:cast_aux_command({Name, ErlangNode}, force_checkpoint) || ErlangNode <- rabbit_nodes:list_running()],
{Applied}.
"""
_CHECKPOINT_ATTEMPTS: Final = 10
_CHECKPOINT_SECONDS: Final = 0.3

_NAMES: Final = ("rabbit1", "rabbit2", "rabbit3")
_DEBIAN: Final = Path("/usr/lib/rabbitmq/bin")
_DEBIAN_ERLANG: Final = Path("/usr/lib/erlang/bin")
_NEW_VERSION: Final = "4.2.5"
_LOOPBACK: Final = "-kernel inet_dist_use_interface {127,0,0,1}"
_MISSING: Final = {
    "key_order": "quorum queues do not order by key",
    "delays": "quorum queues have no delay per message",
    "dedup": "quorum queues do not deduplicate",
    "quota_bytes_per_second": "it has no rate quota",
}
"""Fields of `QueueFeatures`, and why they are not measured."""


class Confirms:
    """Counts confirmed messages: singly and in any order, or all up to a number."""

    def __init__(self) -> None:
        self._confirmed_through = 0
        self._above: set[int] = set()

    def confirm(self, number: int, *, all_before: bool) -> int:
        """Record a publisher confirm, and return the number of newly confirmed messages."""
        found = number - self._confirmed_through if all_before else 1
        if all_before:
            early = {each for each in self._above if each <= number}
            self._above -= early
            found -= len(early)
        elif number != self._confirmed_through + 1:
            self._above.add(number)
            return found
        self._confirmed_through = number
        while self._confirmed_through + 1 in self._above:
            self._confirmed_through += 1
            self._above.remove(self._confirmed_through)
        return found


class RabbitLink(NodeLink):
    """One connection with one channel, in confirm mode."""

    def __init__(self, queue: str, message_bytes: int = 0) -> None:
        super().__init__()
        self._pika = library("pika")
        self._queue = queue
        self._body = b"x" * message_bytes
        self._properties = self._pika.BasicProperties(delivery_mode=PERSISTENT)
        self._confirms = Confirms()
        self._connection: Any = None
        self._channel: Any = None
        self._closed = asyncio.Event()
        self._settled = 0

    async def _open(self, port: int) -> None:
        self._connection = library("pika.adapters.asyncio_connection").AsyncioConnection(
            self._pika.ConnectionParameters(HOST, port),
            on_open_error_callback=self._on_closed,
            on_close_callback=self._on_closed,
            custom_ioloop=self._loop,
        )
        await self._call(self._connection.add_on_open_callback)
        self._channel = await self._call(lambda callback: self._connection.channel(1, callback))
        self._channel.add_on_close_callback(lambda _channel, reason: self.fail(reason))
        await self._call(self._channel.confirm_delivery, self._on_confirm)

    def _on_closed(self, _connection: object, reason: object) -> None:
        self.fail(reason)
        self._closed.set()

    async def _call(self, method: Callable[..., object], *args: Any, **options: Any) -> Any:
        """Call a method of pika and wait for its callback. Raises: ConnectionFailed."""
        reply = self._loop.create_future()
        if not self.ended.done():
            method(*args, callback=reply.set_result, **options)
        return await self.response(reply)

    @property
    def version(self) -> str:
        return str(self._connection.server_properties["version"])

    async def delete(self) -> None:
        """Delete the queue if it exists."""
        await self._call(self._channel.queue_delete, self._queue)

    async def declare(self, arguments: dict[str, str | int]) -> None:
        await self._call(self._channel.queue_declare, self._queue, durable=True, arguments=arguments)

    def publish(self, count: int) -> None:
        self.send([self._body] * count)

    def send(self, bodies: Sequence[bytes]) -> None:
        if self._channel.is_open:
            for body in bodies:
                self._channel.basic_publish("", self._queue, body, self._properties)

    def _on_confirm(self, frame: Any) -> None:
        method = frame.method
        if method.NAME != "Basic.Ack":
            self.fail("RabbitMQ refused a message")
        elif count := self._confirms.confirm(method.delivery_tag, all_before=method.multiple):
            self.acknowledged(count)

    async def start(self, arguments: dict[str, str] | None = None) -> None:
        await self.settled()
        await self._call(self._channel.basic_consume, self._queue, self._on_message, arguments=arguments)

    def _on_message(self, _channel: object, _method: object, _fields: object, body: bytes) -> None:
        if not self._arrived:
            self._loop.call_soon(self._pass_arrived)
        self._arrived.append(body)

    def settle(self, count: int) -> None:
        self._settled += count  # A channel numbers its deliveries from 1.
        if self._channel.is_open:
            self._channel.basic_ack(self._settled, multiple=True)

    async def settled(self) -> None:
        """Wait until the broker has seen all acks. They have no response, so this uses a later request's."""
        await self._call(self._channel.basic_qos, prefetch_count=_PREFETCH)

    async def close(self) -> None:
        await super().close()
        if not (self._connection.is_closed or self._connection.is_closing):
            self._connection.close()
            with suppress(TimeoutError):  # An overloaded node may never confirm it.
                await asyncio.wait_for(self._closed.wait(), TIMEOUT_SECONDS)


class RabbitReader(RabbitLink):
    """Reads a stream. Its acks only ask for more messages."""

    async def start(self, arguments: dict[str, str] | None = None) -> None:
        await super().start(arguments or {"x-stream-offset": "first"})


class RabbitCatalog(RabbitLink):
    """Declares quorum queues, which the node of this connection then leads."""

    async def create(self, queue: int) -> None:
        self._queue = queue_name(queue)
        await self.declare(QUORUM)

    async def look_up(self, queue: int) -> None:
        await self._call(self._channel.queue_declare, queue_name(queue), passive=True)

    async def first_page(self) -> None:
        """AMQP cannot list queues."""


def consume_blocking(port: int, queue: str, prefetch: int, messages: int, seconds: float) -> Measurement:
    """Acknowledge messages one by one through a `BlockingConnection`.

    Raises: ConnectionFailed.
    """
    pika = library("pika")
    done = size = 0

    def handle(channel: Any, method: Any, _properties: object, body: bytes) -> None:
        nonlocal done, size
        channel.basic_ack(method.delivery_tag)
        done, size = done + 1, size + len(body)
        if done == messages or time.perf_counter() - watch.begin > seconds:
            results.append(watch.measured(done, size))
            channel.stop_consuming()

    results: list[Measurement] = []
    try:
        with pika.BlockingConnection(pika.ConnectionParameters(HOST, port)) as connection:
            channel = connection.channel()
            channel.basic_qos(prefetch_count=prefetch)
            connection.call_later(seconds + TIMEOUT_SECONDS, channel.stop_consuming)
            watch = Stopwatch()
            channel.basic_consume(queue, handle)
            channel.start_consuming()
    except pika.exceptions.AMQPError as error:
        raise ConnectionFailed(f"RabbitMQ: {error!r}") from error
    if not results:
        raise ConnectionFailed(f"RabbitMQ delivered only {done} of {messages} messages")
    return results[0]


class _JobLink(RabbitLink):
    """A connection whose calls can be awaited."""

    def __init__(self, queue: str) -> None:
        super().__init__(queue)
        self._sent = self._confirmed = 0
        self._waiting: deque[tuple[int, asyncio.Future[None]]] = deque()
        self.acknowledged = self._on_confirmed

    def _on_confirmed(self, count: int) -> None:
        self._confirmed += count  # One queue confirms in order.
        while self._waiting and self._waiting[0][0] <= self._confirmed:
            if not (waiter := self._waiting.popleft()[1]).done():
                waiter.set_result(None)

    def fail(self, reason: object) -> None:
        super().fail(reason)
        while self._waiting:
            if not (waiter := self._waiting.popleft()[1]).done():
                waiter.set_exception(self._error(reason))

    async def send_confirmed(self, bodies: Sequence[bytes], priorities: Sequence[int] = ()) -> None:
        if self.ended.done():
            self.ended.result()
        if priorities:
            for body, priority in zip(bodies, priorities, strict=True):
                properties = self._pika.BasicProperties(delivery_mode=PERSISTENT, priority=priority)
                self._channel.basic_publish("", self._queue, body, properties)
        else:
            self.send(bodies)
        self._sent += len(bodies)
        self._waiting.append((self._sent, waiter := self._loop.create_future()))
        await waiter

    async def subscribe(self, queue: str, handle: Callable[[bytes], None]) -> None:
        """Handle and ack each message, with the default prefetch."""

        def on_message(channel: Any, method: Any, _properties: object, body: bytes) -> None:
            handle(body)
            channel.basic_ack(method.delivery_tag)

        await self._call(self._channel.basic_consume, queue, on_message)

    def settle_even(self, numbers: Sequence[int]) -> None:
        """Reject the odd jobs of the next deliveries, and ack the others with one frame."""
        acked = 0
        for tag, number in enumerate(numbers, self._settled + 1):
            if number % 2:
                self._channel.basic_reject(tag, requeue=False)
            else:
                acked = tag
        self._settled += len(numbers)
        if acked:
            self._channel.basic_ack(acked, multiple=True)

    async def count(self) -> int:
        frame = await self._call(self._channel.queue_declare, self._queue, passive=True)
        return int(frame.method.message_count)


class _RabbitSender:
    """Sends to the partitions in turn."""

    def __init__(self, links: Sequence[_JobLink], priorities: int) -> None:
        self._links = cycle(links)
        self._step = _PRIORITY_MAX // max(priorities - 1, 1)

    async def send(self, body: bytes) -> None:
        await next(self._links).send_confirmed([body])

    async def send_many(self, bodies: Sequence[bytes], **options: Any) -> None:
        priorities = [each * self._step for each in options.pop("priority", ())]
        assert not options, "`RabbitMQ.require` refuses the other features"
        await next(self._links).send_confirmed(bodies, priorities)


class RabbitQueue(NamedTuple):
    """A queue of the nodes at `ports`.

    A partition is a quorum queue of its own, whose leader is the node that declared it. Senders connect
    to the leaders, and a worker consumes all partitions on one connection. A failed job is rejected, and
    dead-lettered into a second quorum queue; for a retry, that queue's TTL returns it to the first.
    """

    ports: Sequence[int]
    name: str
    features: QueueFeatures

    def _partitions(self) -> list[tuple[int, str]]:
        """The port of each partition's leader, and the name of its queue."""
        names = [f"{self.name}-{number}" for number in range(self.features.partitions)]
        return list(zip(cycle(self.ports), names))

    def declarations(self) -> list[tuple[int, str, dict[str, str | int]]]:
        """The port, name and arguments with which to declare each quorum queue."""
        found: list[tuple[int, str, dict[str, str | int]]] = []
        for port, name in self._partitions():
            if self.features.failure is None:
                found.append((port, name, QUORUM))
                continue
            retry = _dead_letters_to(name) | {"x-message-ttl": RETRY_SECONDS * 1_000}
            found.append((port, name, _dead_letters_to(name + FAILED)))
            found.append((port, name + FAILED, retry if self.features.failure == "retry" else QUORUM))
        return found

    def batch_messages(self, _message_bytes: int) -> int:
        return _BATCH_MESSAGES

    @asynccontextmanager
    async def sender(self) -> AsyncIterator[JobSender]:
        async with AsyncExitStack() as stack:
            links = [
                await stack.enter_async_context(await _JobLink(name).connect(port)) for port, name in self._partitions()
            ]
            yield _RabbitSender(links, self.features.priorities)

    async def work(self, number: int, handle: Callable[[bytes], None], ready: Callable[[], None]) -> None:
        partitions = self._partitions()
        port, own = partitions[number % len(partitions)]
        async with await _JobLink(own).connect(port) as link:
            for _, name in partitions:
                await link.subscribe(name, handle)
            ready()
            await link.ended

    async def drain(self, check: DeliveryCheck, failure: Failure | None = None) -> None:
        complete: asyncio.Future[None] = asyncio.get_running_loop().create_future()

        def received(bodies: list[bytes]) -> None:
            check.add(numbers := job_numbers(bodies))
            if failure is None:
                link.settle(len(bodies))
            else:
                link.settle_even(numbers)
            if not check.missing and not complete.done():
                complete.set_result(None)

        ((port, name),) = self._partitions()
        async with await _JobLink(name).connect(port) as link:
            link.received = received
            await link.start()
            while missing := check.missing:
                either = [complete, link.ended]
                await asyncio.wait(either, timeout=WAIT_SECONDS, return_when=asyncio.FIRST_COMPLETED)
                if link.ended.done():
                    link.ended.result()
                if check.missing == missing:
                    raise Timeout(f"only {check}")
            await link.settled()

    async def count_failed(self) -> int:
        ((port, name),) = self._partitions()
        async with await _JobLink(name + FAILED).connect(port) as link:
            return await link.count()


def _dead_letters_to(queue: str) -> dict[str, str | int]:
    return QUORUM | {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": queue}


class ErlangNode:
    """Evaluates Erlang on one node. `command` is `erl_call` with the options that reach it.

    `erl_call` is used because `rabbitmqctl` starts a virtual machine, which would disturb a measurement.
    """

    def __init__(self, command: Sequence[str], environment: Mapping[str, str], data: Path) -> None:
        self._command = command
        self._environment = environment
        self._data = data

    async def _numbers(self, expressions: str) -> list[int]:
        """Evaluate to a tuple of integers. Raises: NotMeasured."""
        _, output = await run_tool([*self._command, "-e"], self._environment, _QUEUES + expressions)
        found = re.search(r"^\{ok, \{([\d, ]+)\}\}\s*$", output, re.MULTILINE)
        if found is None:
            raise NotMeasured(f"its queues' counters cannot be read: {output:.200}")
        return [int(number) for number in found[1].split(",")]

    async def counters(self) -> RaftCounters:
        """Return the queues' totals. Memory is that of the queues of failed jobs, after a garbage collection."""
        return RaftCounters(*await self._numbers(_COUNTERS))

    async def checkpoint(self) -> int | None:
        """Checkpoint the queue of failed jobs; returns the size, or None if RabbitMQ declines."""
        for _ in range(_CHECKPOINT_ATTEMPTS):
            (applied,) = await self._numbers(_CHECKPOINT)
            await asyncio.sleep(_CHECKPOINT_SECONDS)
            # A checkpoint's directory is named TERM_INDEX, in hexadecimal.
            for path in self._data.glob("quorum/*/*/checkpoints/*_*/snapshot.dat"):
                if int(path.parent.name.partition("_")[2], 16) == applied:
                    return path.stat().st_size
        return None


class RabbitMQ(ProcessDriver):
    """Runs Debian's RabbitMQ, with quorum queues."""

    nodes: ClassVar[tuple[str, ...]] = _NAMES
    name: ClassVar[str] = "rabbitmq"
    durability: ClassVar[str] = "synced on a majority"
    package: ClassVar[str | None] = "rabbitmq-server"
    programs: ClassVar[tuple[str, ...]] = ("rabbitmq-server", "rabbitmqctl", "epmd")
    libraries: ClassVar[tuple[str, ...]] = ("pika",)
    deletes_acknowledged: ClassVar[bool] = True

    def __init__(self) -> None:
        self._ports: list[int] = []
        self._queues = 0
        self._job_queues: list[str] = []
        self._first: ErlangNode | None = None

    @classmethod
    def directories(cls) -> list[Path]:
        """Where its programs are looked for first. Debian's wrappers switch to another user."""
        return [_DEBIAN, _DEBIAN_ERLANG]

    @property
    def url(self) -> str:
        """The AMQP URL of the first node."""
        return f"amqp://guest:guest@{HOST}:{self._ports[0]}//"

    def _program(self, name: str) -> str:
        found = (str(each / name) for each in self.directories() if (each / name).exists())
        return next(found, None) or program(name)

    async def start(self, directory: Path) -> None:
        mapper, *ports = await free_ports(1 + 2 * len(self.nodes))
        self._ports = ports[: len(self.nodes)]
        peer_ports = ports[len(self.nodes) :]
        self.children = children = BrokerProcesses(directory)
        common = _common_environment(directory, mapper, self.nodes)
        common["PATH"] = os.pathsep.join([*map(str, self.directories()), *os.get_exec_path()])
        children.start("epmd", [self._program("epmd"), "-address", HOST, "-port", str(mapper)], common)
        for name, port, peers in zip(self.nodes, self._ports, peer_ports, strict=True):
            own = {
                "RABBITMQ_NODENAME": f"{name}@localhost",
                "RABBITMQ_NODE_IP_ADDRESS": HOST,
                "RABBITMQ_NODE_PORT": str(port),
                "RABBITMQ_DIST_PORT": str(peers),
            }
            children.start(name, [self._program("rabbitmq-server")], common | own)
        for port in self._ports:
            await children.until(partial(self._listens, port))
        if len(self.nodes) > 1:
            await _wait_for_all(self._program("rabbitmqctl"), common)
        call = [self._program("erl_call"), "-address", f"{HOST}:{peer_ports[0]}", "-R"]
        self._first = ErlangNode(call, common, directory / "data" / f"{_NAMES[0]}@localhost")
        self._queues, self._job_queues = 0, []

    async def _listens(self, port: int) -> bool:
        async with await RabbitLink("").connect(port) as link:
            self.version = link.version
        return True

    async def prepare(self, queues: int = 1) -> None:
        while self._job_queues:
            async with await RabbitLink(self._job_queues.pop()).connect(self._ports[0]) as link:
                await link.delete()
        for queue in range(max(queues, self._queues)):
            async with await self.connect(0, queue) as link:
                await link.delete()
                if queue < queues:
                    await link.declare(QUORUM)
        self._queues = queues

    async def connect(self, message_bytes: int, queue: int = 0) -> RabbitLink:
        """Connect to the node that declared the queue, or to the next one if that was killed."""
        node = queue % len(_NAMES)
        if not self.children.is_running(_NAMES[node]):
            node = (node + 1) % len(_NAMES)
        return await RabbitLink(queue_name(queue), message_bytes).connect(self._ports[node])

    async def consume(self) -> RabbitLink:
        return await self.connect(0)

    async def prepare_singles(self) -> None:
        """Replace the queues with one stream. It would store pipelined messages together, in chunks."""
        await self.prepare(0)
        self._queues = 1
        async with await self.connect(0) as link:
            await link.declare(STREAM)

    async def reader(self) -> RabbitReader:
        return await RabbitReader(queue_name(0)).connect(self._ports[0])

    def blocking_consumer(self) -> BlockingConsumer:
        return partial(consume_blocking, self._ports[0], queue_name(0))

    def require(self, features: QueueFeatures) -> None:
        for field, reason in _MISSING.items():
            if getattr(features, field):
                raise NotMeasured(reason)

    async def job_queue(self, name: str, features: QueueFeatures) -> JobQueue:
        """Declare a queue. Queues never share a Raft group; colocated ones share a leader and its log."""
        queue = RabbitQueue(self._ports, name, features)
        for port, declared, arguments in queue.declarations():
            async with await RabbitLink(declared).connect(port) as link:
                self._job_queues.append(declared)
                await link.declare(arguments)
        return queue

    @asynccontextmanager
    async def catalog(self, number: int) -> AsyncIterator[QueueCatalogLink]:
        async with await RabbitCatalog("").connect(self._ports[number % len(_NAMES)]) as link:
            yield link

    async def counters(self) -> RaftCounters:
        assert self._first is not None, "start() comes first"
        return await self._first.counters()

    async def snapshot(self, _quiet_queue: str) -> int | None:
        assert self._first is not None, "start() comes first"
        return await self._first.checkpoint()

    async def kill_leader(self) -> None:
        await asyncio.to_thread(self.children.kill, _NAMES[0])


class NewRabbitMQ(RabbitMQ):
    """A recent version, from conda-forge."""

    name: ClassVar[str] = "rabbitmq-new"
    package: ClassVar[str | None] = None

    @classmethod
    def directories(cls) -> list[Path]:
        return [_prefix() / "lib/rabbitmq/sbin", _prefix() / "bin", _prefix() / "lib/erlang/bin"]

    @classmethod
    def missing(cls) -> list[str]:
        is_here = (cls.directories()[0] / "rabbitmq-server").exists()
        return [] if is_here else [f"rabbitmq-server {_NEW_VERSION}"]

    @classmethod
    def install_command(cls) -> tuple[str, ...]:
        create = ("micromamba", "create", "--yes", "--prefix", str(_prefix()))
        return (*create, "--channel", "conda-forge", f"rabbitmq-server={_NEW_VERSION}")


def _prefix() -> Path:
    return install_path(f"rabbitmq-{_NEW_VERSION}")


def _common_environment(directory: Path, mapper: int, nodes: Sequence[str]) -> dict[str, str]:
    """What the nodes and their tool share. The cookie is in the home directory, readable by us."""
    cookie = directory / ".erlang.cookie"
    cookie.write_text(secrets.token_hex(16), "ascii")
    cookie.chmod(0o400)
    (directory / "enabled_plugins").write_text("[].\n", "ascii")
    lines = ["cluster_formation.peer_discovery_backend = classic_config"]
    lines += [
        f"cluster_formation.classic_config.nodes.{number} = {name}@localhost" for number, name in enumerate(nodes, 1)
    ]
    (directory / "rabbitmq.conf").write_text("\n".join(lines) + "\n", "ascii")
    return {
        "HOME": str(directory),
        "ERL_EPMD_ADDRESS": HOST,
        "ERL_EPMD_PORT": str(mapper),
        "RABBITMQ_ALLOW_INPUT": "1",  # The script then execs the node.
        "RABBITMQ_CONF_ENV_FILE": str(directory / "no-environment"),
        "RABBITMQ_CONFIG_FILE": str(directory / "rabbitmq.conf"),
        "RABBITMQ_ENABLED_PLUGINS_FILE": str(directory / "enabled_plugins"),
        "RABBITMQ_MNESIA_BASE": str(directory / "data"),
        "RABBITMQ_LOG_BASE": str(directory / "logs"),
        "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS": f"{_LOOPBACK} -noinput",
    }


async def _wait_for_all(control: str, environment: dict[str, str]) -> None:
    """Wait until the three nodes know each other: a queue declared before has fewer replicas.

    Raises: ConnectionFailed.
    """
    wait = ["await_online_nodes", str(len(_NAMES)), "--timeout", str(int(READY_SECONDS))]
    own = environment | {"RABBITMQ_CTL_ERL_ARGS": _LOOPBACK}
    status, output = await run_tool([control, "-n", f"{_NAMES[0]}@localhost", *wait], own)
    if status:
        raise ConnectionFailed(f"the nodes did not form a cluster: {output}")
