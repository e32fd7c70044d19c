"""The benchmark driver for raftq itself, which runs local nodes and uses the public client."""

import asyncio
import itertools
import math
import secrets
import time
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any, ClassVar, Final, NamedTuple

from raftq.base.ids import METADATA_GROUP
from raftq.base.limits import SNAPSHOT_EVERY_ENTRIES
from raftq.base.wire import operations as ops
from raftq.bench.brokers.driver import (
    TIMEOUT_SECONDS,
    BlockingConsumer,
    ClientLink,
    Driver,
    NotMeasured,
    PublisherLink,
    QueueCatalogLink,
    queue_name,
)
from raftq.bench.brokers.job_queue import (
    BATCHES_IN_FLIGHT,
    RETRY_SECONDS,
    WAIT_SECONDS,
    DeliveryCheck,
    Failure,
    JobQueue,
    JobSender,
    QueueFeatures,
    RaftCounters,
    job_body,
    job_numbers,
)
from raftq.bench.result_rows import Measurement, Stopwatch
from raftq.client.blocking import Client
from raftq.client.client import AsyncClient
from raftq.client.message import Message
from raftq.embedded.launcher.processes import Processes
from raftq.errors import ConnectionFailed, Corrupted, StaleReceipt, Timeout
from raftq.log.storage.snapshot_store import index_of
from raftq.past.verify import verify_logs
from raftq.version import VERSION

BATCH_MESSAGES: Final = {100: 10_000, 1_024: 2_000, 16_384: 125}
"""Messages per `send_many`, by their size in bytes."""
_RECEIVE_MESSAGES: Final = 1_000
_DEDUP_SECONDS: Final = 3_600
_NACKS: Final[dict[Failure, dict[str, Any]]] = {"retry": {"delay": RETRY_SECONDS}, "reject": {"reject": True}}
_REASON: Final = "OperationalError: the database is not accepting connections"

RECEIVE_MESSAGES: Final = 10_000
_RECEIVE_SECONDS: Final = 1.0
_POLL_SECONDS: Final = 0.05
_POLL_ENTRIES: Final = 50
_SNAPSHOT_INTERVALS: Final = 16
"""A group with a large state takes a snapshot only after up to this many times `SNAPSHOT_EVERY_ENTRIES`."""
_BALANCE_SECONDS: Final = 30.0
_QUOTA_QUEUES: Final = 1_000_000
"""Without a quota, a user may take only half of the capacity that the others leave."""
BALANCING_LOG: Final = "transferring leadership to balance leaders"


class _RaftqSender(NamedTuple):
    client: AsyncClient
    queue: str

    async def send(self, body: bytes) -> object:
        return await self.client.send(self.queue, body)

    async def send_many(self, bodies: Sequence[bytes], **options: Any) -> object:
        return await self.client.send_many(self.queue, bodies, **options)


class RaftqQueue(NamedTuple):
    """A queue of the cluster at `url`."""

    url: str
    name: str

    def _client(self) -> AsyncClient:
        return AsyncClient(self.url, timeout=WAIT_SECONDS)

    async def create(self, features: QueueFeatures) -> None:
        options: dict[str, Any] = {"partitions": features.partitions}
        if features.priorities > 1:
            options["priorities"] = features.priorities
        if features.key_order:
            options["ordering"] = "key"
        if features.dedup:
            options["dedup_window"] = _DEDUP_SECONDS
        if features.colocate_with:
            options["colocate_with"] = features.colocate_with
        async with self._client() as client:
            await client.create_queue(self.name, **options)
            if quota := features.quota_bytes_per_second:
                await client.set_quota(queue=self.name, bytes_per_second=quota)

    def batch_messages(self, message_bytes: int) -> int:
        return BATCH_MESSAGES[message_bytes]

    @asynccontextmanager
    async def sender(self) -> AsyncIterator[JobSender]:
        client = await self._client().connect()
        try:
            yield _RaftqSender(client, self.name)
        finally:
            await client.close(flush=False)

    async def work(self, _number: int, handle: Callable[[bytes], None], ready: Callable[[], None]) -> None:
        async with AsyncClient(self.url) as client, client.consumer(self.name) as consumer:
            ready()
            async for message in consumer:
                handle(message.body)
                await message.ack()

    async def drain(self, check: DeliveryCheck, failure: Failure | None = None) -> None:
        async with self._client() as client:
            while check.missing:
                batch = await client.receive(self.name, max_messages=_RECEIVE_MESSAGES, wait=WAIT_SECONDS)
                if not batch:
                    raise Timeout(f"only {check}")
                numbers = job_numbers([message.body for message in batch])
                check.add(numbers)
                if failure is None:
                    await client.ack(batch)
                    continue
                jobs = list(zip(numbers, batch, strict=True))
                # A delivery that ended meanwhile comes again, and counts as a duplicate.
                with suppress(StaleReceipt):
                    await client.ack([message for number, message in jobs if not number % 2])
                with suppress(StaleReceipt):
                    failed = [message for number, message in jobs if number % 2]
                    await client.nack(failed, reason=_REASON, **_NACKS[failure])

    async def count_failed(self) -> int:
        async with self._client() as client:
            counts = (await client.describe_queue(self.name)).subscriptions["default"]
        return counts.delayed + counts.dead


class RaftqLink(ClientLink):
    """A link, one publisher or consumer of a workload, with a client of its own."""

    def __init__(self, client: AsyncClient, queue: str) -> None:
        super().__init__()
        self._client = client
        self._queue = queue

    def _error(self, reason: object) -> BaseException:
        """Keep an exception's type, because errors such as Corrupted must end the whole comparison."""
        return reason if isinstance(reason, BaseException) else super()._error(reason)

    async def close(self) -> None:
        await super().close()
        await self._client.close(flush=False)


class RaftqPublisher(RaftqLink):
    """Publishes with one task per call in flight. After an acknowledgement, a task takes the next messages."""

    def __init__(self, client: AsyncClient, queue: str, message_bytes: int) -> None:
        super().__init__(client, queue)
        self._bodies = [b"x" * message_bytes] * BATCH_MESSAGES[message_bytes]
        self._wanted = 0
        """Messages that no task has taken yet."""
        self._available = 0
        """Tasks that are about to look for messages to send."""
        self._unbatched: deque[bytes] = deque()
        """Messages for single sends that no task has taken yet."""

    def _send_one(self, body: bytes) -> Awaitable[object]:
        return self._client.send(self._queue, body)

    def _send_batch(self, count: int) -> Awaitable[object]:
        return self._client.send_many(self._queue, self._bodies[:count])

    def publish(self, count: int) -> None:
        self._wanted += count
        for _ in range(math.ceil(self._wanted / len(self._bodies)) - self._available):
            self._available += 1
            self._spawn(self._publish())

    async def _publish(self) -> None:
        self._available -= 1
        while count := min(self._wanted, len(self._bodies)):
            self._wanted -= count
            if count == 1:
                await self._send_one(self._bodies[0])
            else:
                await self._send_batch(count)
            self._available += 1
            self.acknowledged(count)
            self._available -= 1

    def send(self, bodies: Sequence[bytes]) -> None:
        self._unbatched += bodies
        for _ in range(len(self._unbatched) - self._available):
            self._available += 1
            self._spawn(self._send())

    async def _send(self) -> None:
        self._available -= 1
        while self._unbatched:
            await self._send_one(self._unbatched.popleft())
            self._available += 1
            self.acknowledged(1)
            self._available -= 1


class RaftqAppender(RaftqPublisher):
    """Appends conditionally. Each append in flight has a key of its own."""

    def __init__(self, client: AsyncClient, message_bytes: int, prefix: str) -> None:
        super().__init__(client, queue_name(0), message_bytes)
        self._new_keys = (f"{prefix}-{number}".encode() for number in itertools.count())
        self._idle: dict[bytes, int] = {}

    async def _send_one(self, body: bytes) -> None:
        key, version = self._idle.popitem() if self._idle else (next(self._new_keys), None)
        receipts = await self._client.append(self._queue, [body], keys=key, expected_versions={key: version})
        self._idle[key] = receipts[0].offset


class RaftqConsumer(RaftqLink):
    """Receives and acknowledges batches. The next receive overlaps with the last acknowledgement.

    While there is a backlog, a second receive is in flight, so that the leader and the client work at once.
    The two share one limit on unacknowledged messages, as those of a `Consumer` share its prefetch.
    """

    def __init__(self, client: AsyncClient, queue: str, subscription: str = "default") -> None:
        super().__init__(client, queue)
        self._subscription = subscription
        self._unsettled: deque[Message] = deque()
        self._requested = 0
        """The messages that the receives in flight ask for."""
        self._has_capacity = asyncio.Event()
        self._has_backlog = asyncio.Event()
        self._receiving: list[asyncio.Task[None]] = []

    async def start(self) -> None:
        self._receiving = [self._spawn(self._receive_always()), self._spawn(self._receive_backlog())]

    async def _receive_always(self) -> None:
        while True:
            await self._receive()

    async def _receive_backlog(self) -> None:
        while await self._has_backlog.wait():
            await self._receive()

    async def _receive(self) -> None:
        while not (capacity := RECEIVE_MESSAGES - len(self._unsettled) - self._requested):
            self._has_capacity.clear()
            await self._has_capacity.wait()
        wanted = min(capacity, RECEIVE_MESSAGES // 2)
        self._requested += wanted
        found = await self._client.receive(
            self._queue, subscription=self._subscription, max_messages=wanted, wait=_RECEIVE_SECONDS
        )
        self._requested -= wanted
        self._unsettled += found
        if len(found) == wanted:
            self._has_backlog.set()
        else:
            self._has_backlog.clear()
        if found:
            self.received([message.body for message in found])

    def settle(self, count: int) -> None:
        self._spawn(self._client.ack([self._unsettled.popleft() for _ in range(count)]))
        self._has_capacity.set()

    async def settled(self) -> None:
        await asyncio.gather(*self._tasks.difference(self._receiving))


class RaftqReader(RaftqLink):
    """Iterates over a reader, message by message."""

    async def start(self) -> None:
        self._spawn(self._read())

    async def _read(self) -> None:
        async with self._client.reader(self._queue, follow=False) as reader:
            bodies = [message.body async for message in reader]
        self.received(bodies)

    def settle(self, count: int) -> None: ...

    async def settled(self) -> None: ...


class RaftqCatalog(AsyncClient):
    """Creates and finds queues. It is a subclass, because the public client only lists all pages at once."""

    async def create(self, queue: int) -> None:
        await self.create_queue(queue_name(queue), partitions=1)

    async def look_up(self, queue: int) -> None:
        await self.get_queue(queue_name(queue))

    async def first_page(self) -> int:
        return len((await self._call(ops.LIST_QUEUES(after=-1)))["queues"])


def _consume_blocking(url: str, prefetch: int, messages: int, seconds: float) -> Measurement:
    """Acknowledge messages one by one through the blocking client, until either limit is reached."""
    with Client(url) as client, client.consumer(queue_name(0), prefetch=prefetch) as consumer:
        watch, done, size = Stopwatch(), 0, 0
        deadline = watch.begin + seconds
        for message in consumer:
            message.ack()
            done, size = done + 1, size + len(message.body)
            if done == messages or time.perf_counter() > deadline:
                break
        consumer.flush()
        return watch.measured(done, size)


def _is_balanced(status: ops.Status, nodes: int) -> bool:
    """Whether every node leads a group other than the metadata group."""
    leaders = {group["leader"] for group in status["groups"] if group["group"] != METADATA_GROUP}
    return len(leaders - {None}) == nodes


class Raftq(Driver):
    """Local nodes of this version. `settings` are arguments of `Processes`."""

    name: ClassVar[str] = "raftq"
    durability: ClassVar[str] = "synced on a majority"
    drained_per_second: ClassVar[int] = 500_000  # One consumer's rough rate, which sizes backlogs.
    starts_quickly: ClassVar[bool] = True  # So a workload can get fresh nodes.
    has_audit: ClassVar[bool] = True

    def __init__(self, **settings: Any) -> None:
        self.version = VERSION
        self._settings = settings
        self._nodes: Processes | None = None

    @property
    def nodes(self) -> Processes:
        assert self._nodes is not None, "start() comes first"
        return self._nodes

    @property
    def url(self) -> str:
        return self.nodes.url

    def client(self, **options: Any) -> AsyncClient:
        return AsyncClient(self.url, tls_ca=self._nodes.tls_ca if self._nodes else None, **options)

    def setup_client(self) -> AsyncClient:
        """A client with a long timeout, for calls that may meet a heavy load or a failover."""
        return self.client(timeout=WAIT_SECONDS)

    async def start(self, directory: Path, **settings: Any) -> None:
        self._nodes = Processes(data=directory, **self._settings, **settings)
        await self._nodes.start()

    async def start_secured(self, directory: Path) -> None:
        await self.start(directory, admin_password=secrets.token_hex())

    async def until_balanced(self) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(_BALANCE_SECONDS), self.client() as client:
                while not _is_balanced(await client.status(), len(self.nodes.names)):  # noqa: ASYNC110
                    await asyncio.sleep(0.2)

    async def prepare(self, queues: int = 1) -> None:
        async with self.client() as client:
            for queue in await client.list_queues():
                await client.delete_queue(queue.name, force=True)
            for number in range(queues):
                await client.create_queue(queue_name(number), partitions=1)

    def shapes(self, message_bytes: int) -> Sequence[tuple[int, int]]:
        """Return the pairs of connections and messages in flight that tuning tries."""
        return ((1, BATCHES_IN_FLIGHT * BATCH_MESSAGES[message_bytes]),)

    async def connect(self, message_bytes: int, queue: int = 0) -> PublisherLink:
        client = await self.client().connect()
        return RaftqPublisher(client, queue_name(queue), message_bytes)

    async def prepare_log(self) -> None:
        await self.prepare(0)
        async with self.client() as client:
            await client.create_queue(queue_name(0), partitions=1, retain="log", index_keys=True)

    async def appender(self, message_bytes: int, prefix: str) -> PublisherLink:
        return RaftqAppender(await self.client().connect(), message_bytes, prefix)

    async def consume(self) -> RaftqConsumer:
        return RaftqConsumer(await self.client().connect(), queue_name(0))

    async def prepare_singles(self) -> None:
        """Create a log for unbatched messages, which `rewind` lets a consumer read again."""
        await self.prepare(0)
        async with self.setup_client() as client:
            await client.create_queue(queue_name(0), partitions=1, retain="log")

    async def rewind(self) -> None:
        queue = queue_name(0)
        async with self.setup_client() as client:
            # A queue's last subscription cannot be deleted.
            for old, new in (("default", "spare"), ("spare", "default")):
                await client.subscribe(queue, new)
                await client.unsubscribe(queue, old, force=True)

    async def reader(self) -> RaftqReader:
        return RaftqReader(await self.client().connect(), queue_name(0))

    def blocking_consumer(self) -> BlockingConsumer:
        return partial(_consume_blocking, self.url)

    def require(self, _features: QueueFeatures) -> None:
        """Raftq has all features."""

    async def job_queue(self, name: str, features: QueueFeatures) -> JobQueue:
        queue = RaftqQueue(self.url, name)
        await queue.create(features)
        return queue

    @asynccontextmanager
    async def catalog(self, number: int) -> AsyncIterator[QueueCatalogLink]:
        url = self.url
        if "@" in url:
            user, password = f"user{number}", secrets.token_hex()
            async with self.setup_client() as admin:
                await admin.create_user(user, password)
                await admin.grant(user, ["manage"], "bench*")
                await admin.set_quota(user, queues=_QUOTA_QUEUES)
            url = f"{url.partition('//')[0]}//{user}:{password}@{url.rpartition('@')[2]}"
        async with RaftqCatalog(url, tls_ca=self.nodes.tls_ca, timeout=TIMEOUT_SECONDS) as client:
            yield client

    async def count_elections(self) -> int:
        return (await self.counters()).elections

    async def counters(self) -> RaftCounters:
        """Return the groups' totals. Elections leave out the leadership transfers that balance the nodes."""
        entries: dict[int, int] = {}
        terms: dict[int, int] = {}
        transfers = 0
        for name in self.nodes.names:
            async with AsyncClient(self.nodes.url_of(name), timeout=WAIT_SECONDS) as client:
                for group in (await client.status())["groups"]:
                    number = group["group"]
                    entries[number] = max(entries.get(number, 0), group["last_index"])
                    terms[number] = max(terms.get(number, 0), group["term"])
            transfers += self.nodes.log_path(name).read_bytes().count(BALANCING_LOG.encode())
        memory = self.costs().resident_bytes
        return RaftCounters(sum(entries.values()), sum(terms.values()) - transfers, memory)

    async def snapshot(self, quiet_queue: str) -> int | None:
        """Send single messages until the group's next regular snapshot is due."""
        async with self.setup_client() as client:

            async def grow() -> int:
                return (await client.send_many(quiet_queue, [job_body(0)])).batches[0].index

            first = due = (await grow() // SNAPSHOT_EVERY_ENTRIES + 1) * SNAPSHOT_EVERY_ENTRIES
            deadline = math.inf
            while not all(sizes := [self._snapshot_bytes(name, first) for name in self.nodes.names]):
                if time.monotonic() > deadline:
                    raise NotMeasured(f"it took no snapshot within {WAIT_SECONDS:g} s")
                if due < first + _SNAPSHOT_INTERVALS * SNAPSHOT_EVERY_ENTRIES:
                    while await grow() < due:
                        pass
                    due += _POLL_ENTRIES
                    deadline = time.monotonic() + WAIT_SECONDS
                else:
                    await asyncio.sleep(_POLL_SECONDS)
                    await grow()
        return max(sizes)

    def _snapshot_bytes(self, node: str, index: int) -> int:
        """The size of a node's snapshot at that index or later; 0 if it has none."""
        files = self.nodes.directory(node).rglob("snapshot-*")
        sizes = [path.stat().st_size for path in files if (index_of(path.name) or 0) >= index]
        return max(sizes, default=0)

    async def restart(self) -> bool:
        self.nodes.kill_all()
        for name in self.nodes.names:
            self.nodes.start_node(name)
        await self.nodes.ready(seconds=2 * WAIT_SECONDS)
        return True

    async def kill_leader(self) -> None:
        async with self.client() as client:
            (partition,) = (await client.describe_queue(queue_name(0))).partitions
        if partition.leader is None:
            raise ConnectionFailed("the queue has no leader that could be killed")
        await asyncio.to_thread(self.nodes.kill, partition.leader)

    async def count_syncs(self) -> int | None:
        return await self.nodes.count_syncs()

    async def stop(self) -> None:
        if self._nodes is not None:
            self._nodes.kill_all()

    def audit(self, directory: Path) -> bool:
        checked, problems = verify_logs([directory])
        problems += [f"{each.directory.path}: {text}" for each in checked for text in each.problems]
        if problems:
            raise Corrupted(f"raftq's logs failed their audit: {problems[0]}")
        return True

    def process_ids(self) -> list[int]:
        return [self.nodes.process_id(name) for name in self.nodes.names] if self._nodes else []
