"""The interface through which `raftq bench` drives a broker: raftq itself, or one that it is compared with.

A driver starts nodes, creates queues and opens connections. The workloads that use them are the same
for all brokers. Where a broker lacks a feature, the method raises `NotMeasured` with the reason,
which is reported in place of a figure.

A *link* is a driver's connection to its broker. `cluster` starts a broker's nodes for a `with` block, and stops them
however the block ends.
"""

import asyncio
import os
import shutil
import tempfile
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager, contextmanager
from pathlib import Path
from typing import Any, ClassVar, Final, NamedTuple, Protocol, Self, TypeVar, cast

from raftq.base.env.loop import loop_factory
from raftq.bench.brokers.broker_processes import BrokerProcesses, ResourceUsage, costs_of
from raftq.bench.brokers.job_queue import JobQueue, QueueFeatures, RaftCounters
from raftq.bench.result_rows import Measurement
from raftq.errors import ConnectionFailed, InvalidArgument

SHAPES: Final = ((1, 250), (1, 1_000), (1, 4_000), (4, 250), (4, 1_000))
_NO_LOGS: Final = "this workload has drivers only for raftq and NATS"
_NO_REPLAY: Final = "it has no log that clients can read"
_NO_JOB_QUEUES: Final = "this workload has drivers only for raftq and RabbitMQ"

HOST: Final = "127.0.0.1"
TIMEOUT_SECONDS: Final = 30.0
"""The longest wait for a broker's response."""

Response = TypeVar("Response")


class WorkloadParameters(NamedTuple):
    """The parameters of a workload."""

    message_bytes: int
    connections: int
    in_flight: int | None = None
    """Messages per connection. With None, `load_generation.tune` finds the broker's best value."""
    queues: int = 1
    """Connection n publishes to queue n, modulo this number."""
    one_by_one: bool = False
    """Whether each message in flight is a call of its own."""
    backlog: int = 0
    """Messages, in a workload that is sized by a backlog and not by time."""
    is_conditional: bool = False
    """Whether each connection makes conditional appends, through `Driver.appender`."""


BlockingConsumer = Callable[[int, int, float], Measurement]
"""Takes the prefetch, and the number of messages and of seconds after which to stop."""


class NotMeasured(Exception):
    """This broker cannot do the work, for the reason given; the others can."""


class PublisherLink(Protocol):
    """One connection that publishes to one queue."""

    acknowledged: Callable[[int], None]
    """Called with the number of newly acknowledged messages."""
    ended: asyncio.Future[None]
    """Gets the error that ended the connection."""

    def publish(self, count: int) -> None:
        """Publish `count` messages of the link's size, with the most efficient batching."""

    def send(self, bodies: Sequence[bytes]) -> None:
        """Publish each message with a call of its own."""

    async def close(self) -> None: ...


class ConsumerLink(Protocol):
    """One connection that consumes one queue, with explicit acknowledgements."""

    received: Callable[[list[bytes]], None]
    """Called with the bodies of newly received messages."""
    ended: asyncio.Future[None]
    """Gets the error that ended the connection."""

    async def start(self) -> None:
        """Start consuming, with the prefetch that serves this broker best."""

    def settle(self, count: int) -> None:
        """Acknowledge the oldest `count` messages that were received and are not settled."""

    async def settled(self) -> None:
        """Return when the broker has seen every acknowledgement."""

    async def close(self) -> None: ...


class QueueCatalogLink(Protocol):
    """One connection that creates and finds queues, by the numbers of `queue_name`."""

    async def create(self, queue: int) -> None:
        """Create a queue with three replicas."""

    async def look_up(self, queue: int) -> None:
        """Look up a queue that exists."""

    async def first_page(self) -> int | None:
        """Fetch the first page of the list of queues; returns its length, or None without a list."""


class Driver(ABC):
    """One broker: three nodes on this machine, and a client that drives them.

    Call `start`, then `prepare` before each workload, then `stop`. `stop` also cleans up after a
    failed or interrupted `start`.
    """

    name: ClassVar[str]
    durability: ClassVar[str]
    """What has happened to a message when it is acknowledged; printed beside each figure."""
    package: ClassVar[str | None] = None
    """Its Debian package. With None, `install_command` installs it."""
    programs: ClassVar[tuple[str, ...]] = ()
    """Required on the PATH."""
    libraries: ClassVar[tuple[str, ...]] = ()
    """Modules of the extra `bench` that its driver needs."""
    drained_per_second: ClassVar[int] = 40_000
    """The approximate rate of one consumer, which sizes backlogs."""
    starts_quickly: ClassVar[bool] = False
    """Whether it is restarted with fresh data for each workload that asks for its own nodes."""
    has_audit: ClassVar[bool] = False
    singles_shape: ClassVar[tuple[int, int]] = (1, 1)
    """Connections, and sends in flight on each, with which a log still stores each message on its own."""
    deletes_acknowledged: ClassVar[bool] = False
    """Whether its queues cannot `rewind`. They must store each pipelined send on its own."""

    version: str = ""
    """As the broker reports it after `start`."""
    singles: int = 0
    """How many unbatched messages the log of `prepare_singles` has; 0 once that is gone."""
    has_run_workload: bool = False
    """Whether these nodes ran the current workload in an earlier round, which warmed them."""

    @classmethod
    def missing(cls) -> list[str]:
        """The programs that this machine lacks."""
        return [name for name in cls.programs if find_program(name) is None]

    @classmethod
    def install_command(cls) -> tuple[str, ...]:
        """Return the command that installs a version that is not in Debian, below `install_path`."""
        return ()

    @abstractmethod
    async def start(self, directory: Path) -> None:
        """Start three nodes with their data below `directory`; return when all of them serve."""

    async def start_secured(self, directory: Path) -> None:
        """As `start`, with whatever quotas need."""
        await self.start(directory)

    async def until_balanced(self) -> None:  # noqa: B027
        """Wait until new nodes have spread the leaders, if the broker does that by itself."""

    @abstractmethod
    async def prepare(self, queues: int = 1) -> None:
        """Replace all earlier queues with `queues` empty ones, each with three replicas."""

    def shapes(self, _message_bytes: int) -> Sequence[tuple[int, int]]:
        """The pairs of connections and messages in flight on each that `load_generation.tune` tries."""
        return SHAPES

    @abstractmethod
    async def connect(self, message_bytes: int, queue: int = 0) -> PublisherLink:
        """Connect a publisher to the queue's current leader.

        Raises: ConnectionFailed, OSError while there is none.
        """

    @abstractmethod
    async def consume(self) -> ConsumerLink:
        """Connect a consumer of the first queue, without starting it.

        Raises: ConnectionFailed, OSError while there is no leader.
        """

    async def publisher(self, work: WorkloadParameters, queue: int = 0) -> PublisherLink:
        """As `connect`, for a client whose best settings depend on the work."""
        return await self.connect(work.message_bytes, queue)

    async def prepare_log(self) -> None:
        """As `prepare`, with one log that has a version for each key."""
        raise NotMeasured(_NO_LOGS)

    async def appender(self, _message_bytes: int, _prefix: str) -> PublisherLink:
        """Connect the only writer of keys with that prefix. Each message expects its key's version."""
        raise NotMeasured(_NO_LOGS)

    async def prepare_singles(self) -> None:
        """As `prepare`, with one log for unbatched messages, which keeps the messages that were read."""
        raise NotMeasured(_NO_REPLAY)

    async def rewind(self) -> None:
        """Make the next `consume` start at the beginning of that log."""
        raise NotMeasured(_NO_REPLAY)

    async def reader(self) -> ConsumerLink:
        """Connect a reader of that log from its beginning. The broker stores no position for it."""
        raise NotMeasured(_NO_REPLAY)

    async def shared_consumer(self) -> ConsumerLink:
        """As `consume`, for one of several consumers that share the queue."""
        return await self.consume()

    def blocking_consumer(self) -> BlockingConsumer:
        """A function that consumes the first queue with a blocking client, acknowledging each message."""
        raise NotMeasured("it has no blocking client with per-message acknowledgements")

    def require(self, _features: QueueFeatures) -> None:
        """Check that the broker has a queue with these features. Raises: NotMeasured."""
        raise NotMeasured(_NO_JOB_QUEUES)

    async def job_queue(self, _name: str, _features: QueueFeatures) -> JobQueue:
        """Create a queue, which the next `prepare` deletes. Raises: NotMeasured."""
        raise NotMeasured(_NO_JOB_QUEUES)

    async def fresh_job_queue(self, name: str, features: QueueFeatures) -> JobQueue:
        """As `job_queue`, after deleting all earlier queues."""
        self.require(features)
        await self.prepare(0)
        return await self.job_queue(name, features)

    def catalog(self, _number: int) -> AbstractAsyncContextManager[QueueCatalogLink]:
        """Open connection `number`, once. On secured nodes, each has a user of its own."""
        raise NotMeasured("this workload has drivers only for raftq, RabbitMQ and NATS")

    async def count_elections(self) -> int | None:
        """Return the elections so far in all Raft groups, including the metadata's, or None if unknown."""
        return None

    async def counters(self) -> RaftCounters:
        raise NotMeasured(_NO_JOB_QUEUES)

    async def snapshot(self, _quiet_queue: str) -> int | None:
        """Have the queues snapshotted; returns the bytes on one node, if known.

        It may send to `quiet_queue` to make the log grow.
        """
        raise NotMeasured(_NO_JOB_QUEUES)

    async def restart(self) -> bool:
        """SIGKILL all nodes, and start them on their data. False: this driver does not."""
        return False

    async def generate_load(self, _message_bytes: int, _seconds: float) -> tuple[int, float, float]:
        """Fill and drain the first queue with the vendor's tool; returns the count and both rates."""
        raise NotMeasured("no load generator is used for it; see publish-100 and drain")

    def compiler_seconds(self) -> float | None:
        """CPU time that the nodes have spent on JIT compilation; None if they need no warm-up."""
        return None

    async def kill_leader(self) -> None:
        """SIGKILL the node that leads the first queue; `connect` and `consume` have to find the next."""
        raise NotMeasured("it does not report which node leads a queue")

    async def count_syncs(self) -> int | None:
        """The syncs of all nodes so far. None if the broker does not report them."""
        return None

    @abstractmethod
    async def stop(self) -> None:
        """End every process that was started."""

    @abstractmethod
    def process_ids(self) -> list[int]:
        """Return the nodes' process ids. Each leads a Unix session, which includes any process that it starts."""

    def costs(self) -> ResourceUsage:
        """What the nodes have used so far."""
        return costs_of(self.process_ids())

    def audit(self, _directory: Path) -> bool:
        """After `stop`, verify the nodes' data. False: this driver cannot. Raises: Corrupted."""
        return False


class ProcessDriver(Driver):
    """A broker whose nodes are `BrokerProcesses`. `start` sets `children`."""

    nodes: ClassVar[tuple[str, ...]]
    """The names of the nodes."""
    children: BrokerProcesses

    def first_running(self) -> int:
        """The position in `nodes` of the first running node."""
        return [self.children.is_running(name) for name in self.nodes].index(True)

    async def stop(self) -> None:
        if hasattr(self, "children"):
            self.children.kill_all()

    def process_ids(self) -> list[int]:
        return [self.children.process_id(name) for name in self.nodes]


def queue_name(queue: int) -> str:
    """The name of the queue with that number."""
    return f"bench{queue}"


def install_path(name: str) -> Path:
    """The directory of a version that is not in Debian."""
    cache = os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache"
    return Path(cache, "raftq", "peers", name)


_SYSTEM_PATHS = ("/usr/sbin", "/usr/local/sbin")


def find_program(name: str) -> str | None:
    """Search the PATH, and the directories of servers, which a user's PATH may lack."""
    return shutil.which(name) or shutil.which(name, path=":".join(_SYSTEM_PATHS))


def program(name: str) -> str:
    """Return the path of a program. Raises: InvalidArgument if it is not installed."""
    found = find_program(name)
    if found is None:
        raise InvalidArgument(f"{name} is not installed")
    return found


class ClientLink:
    """Manages a link's callbacks and background tasks. `async with` closes it."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._tasks: set[asyncio.Task[None]] = set()
        self._arrived: list[bytes] = []
        """Bodies that a client library has delivered one by one, for the next `_pass_arrived`."""
        self.acknowledged: Callable[[int], None] = lambda _count: None
        self.received: Callable[[list[bytes]], None] = lambda _bodies: None
        self.ended: asyncio.Future[None] = self._loop.create_future()

    def fail(self, reason: object) -> None:
        """End the link. Only the first reason is kept."""
        if not self.ended.done():
            self.ended.set_exception(self._error(reason))
            self.ended.exception()  # It is fine if nobody waits for it.

    def _error(self, reason: object) -> BaseException:
        return ConnectionFailed(str(reason) or repr(reason))

    async def response(self, waited: asyncio.Future[Response]) -> Response:
        """Wait for a response. Raises: ConnectionFailed if the link ends, or after the timeout."""
        either: list[asyncio.Future[Any]] = [waited, self.ended]
        await asyncio.wait(either, timeout=TIMEOUT_SECONDS, return_when=asyncio.FIRST_COMPLETED)
        if not waited.done():
            self.fail(f"the broker did not respond within {TIMEOUT_SECONDS:g} s")
            self.ended.result()
        return waited.result()

    def _pass_arrived(self) -> None:
        bodies, self._arrived = self._arrived, []
        self.received(bodies)

    def _spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Run a task whose failure ends the link."""
        task = self._loop.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._finished)
        return task

    def _finished(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()):
            self.fail(error)

    async def close(self) -> None:
        self.ended.cancel()
        for task in self._tasks:
            task.cancel()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()


class NodeLink(ClientLink, ABC):
    """A link to one node."""

    @abstractmethod
    async def _open(self, port: int) -> None: ...

    async def connect(self, port: int) -> Self:
        """Open the connection, and return the link. Raises: ConnectionFailed, OSError."""
        try:
            await self._open(port)
        except BaseException:
            await self.close()
            raise
        return self


class SocketLink(NodeLink, asyncio.Protocol):
    """A minimal driver that speaks the broker's protocol itself.

    It reports the acknowledgements of one socket read together, and they cause one write. A client
    that falls behind therefore makes larger writes, not more of them.
    """

    transport: asyncio.Transport

    async def _open(self, port: int) -> None:
        await self._loop.create_connection(lambda: self, HOST, port)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast("asyncio.Transport", transport)  # uvloop's is not a subclass.

    def connection_lost(self, exc: Exception | None) -> None:
        self.fail(f"the broker closed the connection{f': {exc}' if exc else ''}")

    def fail(self, reason: object) -> None:
        super().fail(reason)
        self.transport.close()

    async def close(self) -> None:
        await super().close()
        if hasattr(self, "transport"):  # It has none if connecting failed.
            self.transport.close()


AnyDriver = TypeVar("AnyDriver", bound=Driver)


@asynccontextmanager
async def cluster(
    broker: AnyDriver, directory: Path | None = None, *, secured: bool = False
) -> AsyncIterator[AnyDriver]:
    """Run the broker, with its data in `directory` or a temporary one. `secured` enables what quotas need."""
    async with AsyncExitStack() as stack:
        if directory is None:
            temporary = tempfile.TemporaryDirectory(prefix=f"raftq-{broker.name}-")
            directory = Path(stack.enter_context(temporary))
        broker.singles = 0
        stack.push_async_callback(broker.stop)
        await (broker.start_secured if secured else broker.start)(directory)
        yield broker


@contextmanager
def blocking_cluster(broker: AnyDriver, directory: Path | None = None) -> Iterator[AnyDriver]:
    """As `cluster`, for a caller without a running event loop, such as a Spark driver."""
    stack = AsyncExitStack()
    with asyncio.Runner(loop_factory=loop_factory()) as runner:
        try:
            yield runner.run(stack.enter_async_context(cluster(broker, directory)))
        finally:
            runner.run(stack.aclose())
