"""The simulator's ageing mode, which finds leaks: under steady churn, files and objects must level off.

A run repeats rounds of churn without faults, measures the nodes and clients after each, and reports what keeps growing.

Jobs, keys, clients, queues and users come and go, beside a few messages that stay. Each kind of churn uses
new names, and leaves as much live data as it found, so whatever keeps growing is a leak.

Expiry times and caps are shortened so that a run reaches them, or a bounded table would look like a leak.

A run measures each node's files, and all objects that the nodes, the clients, a worker and their tasks and timers
refer to. Module globals are not measured. What grows for 32 rounds must level off by round 128, or the violation
names its path, like `service._router._queues`. No table is exempt: if a new one has a cap or an expiry that a run
does not reach, shorten it here.
"""

import asyncio
import gc
import logging
import re
from array import array
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from contextvars import Context
from functools import cache, partial
from types import CodeType, FrameType, FunctionType, MemberDescriptorType, ModuleType
from typing import Any, Final, NamedTuple

from raftq.base.env import Environment
from raftq.base.limits import KIB, SECOND
from raftq.client.client import AsyncClient
from raftq.federation.client import AsyncFederatedClient
from raftq.log.host.tuning import Tuning
from raftq.log.storage import disk_space
from raftq.sim.checks.replicated_log import ViolationError
from raftq.sim.deployment.cluster_setup import EVERYTHING, ClusterSetup, create_users
from raftq.sim.deployment.sim_cluster import RESERVE_BYTES, SimCluster
from raftq.sim.environment.entropy import generator
from raftq.sim.environment.sim_disk import SimDisk
from raftq.sim.environment.sim_process import SimHandle, SimTask
from raftq.sim.simulation import SimResult, simulation, violations_of
from raftq.sim.small_bounds import replaced
from raftq.worker.dispatch import DispatchedJob, DispatchOptions, JobDispatcher, Outcome, WorkerStats
from raftq.worker.shutdown import ShutdownDeadline

KINDS: Final = (*("jobs", "clients", "queues", "subscriptions", "users", "federated"), *("results", "topics", "sqs"))

_QUEUES: Final[dict[str, dict[str, Any]]] = {
    "plain": {"dedup_window": 1},
    "keyed": {"ordering": "key"},
    "fair": {"fair": True, "max_in_flight_per_key": 1},
    "timed": {"ordering": "timestamp", "reorder_window": 0.5},
}
_SHORT: Final[dict[str, Any]] = {"audit_retention": 0, "visibility_timeout": 3}
_JOBS: Final = 16
_WAIT_SECONDS: Final = 3

_BOUNDS: Final[dict[str, object]] = {
    "client.consuming.receive_flow.CREDIT_US": 3 * SECOND,
    "client.consuming.receive_flow._WATCH_US": 4 * SECOND,
    "client.consuming.receive.RECEIVERS_MAX": 2,
    "client.transport.group_session.FORMER_SESSIONS_MAX": 2,
    "client.transport.group_session._SEEN_MAX": 4,
    "client.transport.router_cache.KEYS_MIN": 4,
    "federation.clusters.registry_cache.UNUSED_SECONDS": 2.0,
    "federation.sending._TURNS_MAX": 4,
    "base.limits.CACHED_LOG_BYTES": 4 * KIB,
    "base.limits.SESSION_EXPIRES_US": 3 * SECOND,
    "base.limits.PRODUCER_EXPIRES_US": 3 * SECOND,
    "base.limits.UNNAMED_PRODUCER_EXPIRES_US": 3 * SECOND,
    "broker.metadata.name_indexes.RECENT_CHANGES": 8,
    "broker.presence.syncobj_engine.LOG_ENTRIES": 4,
    "broker.presence.status_table.KEPT_US": 3 * SECOND,
    "broker.queue.administration.cleanup.ROWS_MAX": 4,
    "broker.queue.administration.cleanup.ROWS_MIN": 2,
    "broker.queue.consuming.leases.RETRY_US": 3 * SECOND,
    "broker.queue.state.activity._UNREAD_MIN": 2,
    "broker.queue.state.partition_filters._CACHED_RESULTS": 4,
    "broker.queue.state.producers._WINDOW": 40,
    "broker.queue.structures.deadlines._CLEARED_MIN": 16,
    "broker.queue.structures.integer_table._GAPS_MIN": 2,
    "broker.server.access.guard._ROWS_MIN": 4,
    "broker.server.access.ownership._UNOPENED_MAX": 8,
    "broker.server.access.login.LOGINS_MAX": 4,
    "broker.server.access.access_policy._SYSTEM_QUEUE": {"retain": "log", "retain_seconds": 1, "audit_retention": 0},
    "broker.server.metadata_view.DELETED_NAMES_MAX": 4,
    "broker.server.stats.consumer_activity.MISSING_MAX": 6,
    "broker.server.stats.consumer_activity.UNCHECKED_MAX": 6,
    "broker.server.stats.consumer_activity._HOLDERS_MAX": 6,
    "broker.server.stats.consumer_activity.RECENT_US": 3 * SECOND,
    "broker.server.stats.partition_loads._WINDOWS": 1,
    "broker.server.stats.message_rates.TOTALS_MAX": 16,
    "log.storage.key_index.TAIL_ROWS": 32,
    "log.storage.file_reads.PROVED_CHAINS": 2,
}

_WORD_BYTES: Final = 8
_SHARED: Final = (type, ModuleType, CodeType, FrameType, Context, logging.Logger)
_CONTAINERS: Final = (dict, list, tuple, set, frozenset, deque)
_BUFFERS: Final = frozenset({str, bytes, bytearray, array})
_SCALARS: Final = frozenset({int, float, bool, type(None)})

_PAUSE_SECONDS: Final = 1.5
_ROUND_SECONDS_MAX: Final = 60
_REPORTED_MAX: Final = 12
_TUNING: Final = Tuning(
    snapshot_entries=10,
    live_batches=50,
    log_entries=1_000,
    retention_us=SECOND // 2,
    expire_us=SECOND // 2,
    sizes=disk_space.Sizes(segment_bytes_first=16 * KIB, segment_bytes_max=16 * KIB, reserve_bytes=RESERVE_BYTES),
)


class _Handlers:
    """A worker's `JobRunner`. A job without a body fails once, with its key as the reason."""

    is_isolated = False
    free = _JOBS

    def __init__(self) -> None:
        self.succeeded = asyncio.Semaphore(0)

    async def open(self, wake: Callable[[], None], fail: Callable[[Exception], None]) -> None:
        """Do nothing: the runner is always ready."""

    def start(self, job: DispatchedJob) -> asyncio.Future[Outcome]:
        return asyncio.ensure_future(self._handle(job))

    async def _handle(self, job: DispatchedJob) -> Outcome:
        if not job.message.body and job.message.delivery_count == 1:
            return repr(job.message.key)
        self.succeeded.release()
        return None

    async def is_stuck(self, job: DispatchedJob, outcome: asyncio.Future[Outcome]) -> bool:
        del job, outcome
        return False

    def stop(self) -> None:
        """Nothing is restarted."""

    async def close(self, seconds: float) -> None:
        """No handler takes time."""


class Churn:
    """Has one method for each of `KINDS`.

    A `service` client uses the queues that an `owner` client creates and deletes. Neither is ever closed.
    """

    def __init__(self, cluster: SimCluster, outside: Environment) -> None:
        self._cluster, self._outside = cluster, outside
        self._owner, self._service = (AsyncClient(cluster.url, outside=outside) for _ in range(2))
        self._federated_owner, self._federated_service = (
            AsyncFederatedClient(cluster.url, outside=outside) for _ in range(2)
        )
        self._handlers = _Handlers()

    def roots(self) -> dict[str, object]:
        """Return the objects to measure. The services come first, as a violation names the first path found."""
        first = {"service": self._service, "federated_service": self._federated_service}
        return {**first, **{name.lstrip("_"): each for name, each in vars(self).items()}}

    async def prepare(self, *, has_old_messages: bool) -> None:
        """Create the lasting queues, and start their worker."""
        owner = self._owner
        await self._federated_owner.add_cluster("home", self._cluster.url)
        await owner.create_queue("events", **_SHORT)
        await owner.create_queue("results", index_keys=True, forget_keys=True, retain_seconds=1, **_SHORT)
        await owner.create_queue("topic", **_SHORT)
        await owner.create_queue("fifo", semantics="sqs", ordering="key", dedup_window=1, **_SHORT)
        for queue, options in _QUEUES.items():
            await owner.create_queue(queue, **_SHORT, **options)
            if has_old_messages:
                await owner.send(queue, b"dead", key=b"dead")
                await owner.nack(await owner.receive(queue, wait=_WAIT_SECONDS), reject=True)
        if has_old_messages:
            await owner.send("plain", b"reminder", delay="365d")
        self._worker = JobDispatcher(
            [self._service.consumer(queue) for queue in _QUEUES],
            self._handlers,
            DispatchOptions(_JOBS, 0.01, 0.01, None, uniform=max),
            WorkerStats(),
            ShutdownDeadline(_WAIT_SECONDS, self._cluster.loop.time),
        )
        self._working = asyncio.create_task(self._worker.run())

    async def check_old_messages(self) -> None:
        """Check that the cluster has not stayed small by losing the old messages. Raises: ViolationError."""
        for queue in _QUEUES:
            bodies = [each.body for each in await self._owner.dead_letters(queue)]
            if bodies != [b"dead"]:
                raise ViolationError(f"the dead letters of {queue!r} are {bodies}")
        if (await self._owner.describe_queue("plain")).delayed != 1:
            raise ViolationError("the reminder is gone")

    async def jobs(self, name: str) -> None:
        """Run jobs with new keys on every queue. One job fails once, and one is cancelled."""
        keys = [f"{name}-{number}".encode() for number in range(_JOBS)]
        for queue in _QUEUES:
            await self._owner.send_many(queue, [bytes(size) for size in range(_JOBS)], keys=keys)
            for _ in keys:
                await self._handlers.succeeded.acquire()
        receipt = await self._owner.send("plain", b"cancelled", delay="1d", dedup_id=name)
        await self._owner.cancel("plain", [receipt])

    async def clients(self, name: str) -> None:
        async with AsyncClient(self._cluster.url, outside=self._outside) as client:
            async with client.producer("events", name=name) as producer:
                await producer.send(b"named")
            async with client.transaction() as transaction:
                for message in await transaction.receive("events", wait=_WAIT_SECONDS):
                    await message.ack()
            await _pass_message(client, "events")

    async def queues(self, name: str) -> None:
        service = self._service
        await self._owner.create_queue(name, **_SHORT)
        await _pass_message(service, name)
        await service.send_many(name, [b"leased", b"consumed"])
        await service.lease(name, request_id=name)
        async with service.consumer(name) as consumer:
            await anext(consumer)
        await self._owner.describe_queue(name)
        await self._owner.delete_queue(name, force=True)

    async def subscriptions(self, name: str) -> None:
        await self._owner.subscribe("events", name, start="latest", expires_after="1h")
        await _pass_message(self._service, "events")
        await self._service.receive("events", subscription=name)
        await self._owner.unsubscribe("events", name, force=True)

    async def results(self, name: str) -> None:
        """Write and read new keys in a log like that of the tasks' results."""
        keys = [f"{name}-{number}".encode() for number in range(_JOBS)]
        await self._service.send_many("results", keys, keys=keys)
        await self._service.read_key("results", keys[0])

    async def topics(self, name: str) -> None:
        """Send and consume two messages with new headers, of which one matches a filter."""
        service = self._service
        await service.subscribe("topic", "paid", filter={"type": "*.paid"})
        for event in ("placed", "paid"):
            await service.send("topic", b"event", headers={"type": f"{name}.{event}"})
        for subscription in ("default", "default", "paid"):
            [message] = await service.receive("topic", subscription=subscription, wait=_WAIT_SECONDS)
            await message.ack()

    async def sqs(self, name: str) -> None:
        """Pass a message with a new message group, dedup id and attempt id, as the SQS gateway does."""
        await self._service.send("fifo", b"job", key=name.encode(), dedup_id=name)
        leases = await self._service.lease("fifo", request_id=name, wait=_WAIT_SECONDS)
        await self._service.ack_leases("fifo", [each.handle for each in leases])

    async def users(self, name: str) -> None:
        if not self._cluster.setup.has_users:
            return
        await create_users(self._owner, {name: {"*": EVERYTHING}})
        await self._owner.set_quota(name, messages_per_second=1_000, stored_bytes="1GB")
        async with AsyncClient(self._cluster.url_for(name), outside=self._outside) as client:
            await client.create_queue(name, **_SHORT)
            await _pass_message(client, name)
            await _pass_message(client, "events")
        await self._owner.delete_queue(name)
        await self._owner.delete_user(name)

    async def federated(self, name: str) -> None:
        await self._federated_owner.create_queue(name, **_SHORT)
        await _pass_message(self._federated_service, name)
        await self._federated_owner.delete_queue(name)


async def _pass_message(client: AsyncClient | AsyncFederatedClient, queue: str) -> None:
    await client.send(queue, b"job")
    [message] = await client.receive(queue, wait=_WAIT_SECONDS)
    await message.ack()


def shortened() -> AbstractContextManager[None]:
    """Replace each bound for the length of a block.

    A run then reaches them within seconds, so a bounded table does not look like a leak.

    No table is exempt from the check. If a new one has a bound that a run does not reach, add it here.
    """
    return replaced(_BOUNDS)


class ProcessSizes:
    """One measurement of one process."""

    def __init__(self) -> None:
        self.words = Counter[str]()
        self.paths: dict[str, str] = {}
        """The shortest path from a root to each attribute."""

    def add_files(self, disk: SimDisk) -> None:
        """Add a disk's files. Those of one directory count together if their names differ only in numbers."""
        for path in disk.paths():
            directory, _, name = path.rpartition("/")
            pattern = f"{directory}/{re.sub(r'[0-9a-f]*[0-9][0-9a-f]*', '*', name)}"
            self.words[pattern] += 1 + len(disk.contents(path)) // _WORD_BYTES
            self.paths[pattern] = "files"

    def add_objects(self, roots: Mapping[str, object]) -> None:
        """Add all that the roots refer to, except code and the simulator's own objects."""
        words = self.words
        for item, holder, referents in reachable(roots, self.paths):
            if type(item) in _BUFFERS:
                words[holder] += len(item) * getattr(item, "itemsize", 1) // _WORD_BYTES
            else:
                words[holder] += len(referents) if isinstance(item, _CONTAINERS) else 1


def reachable(roots: Mapping[str, object], paths: dict[str, str]) -> Iterator[tuple[Any, str, Collection[object]]]:
    """Yield each object but numbers once, with the attribute that holds it and what it refers to.

    `paths` receives the shortest path from a root to each attribute.

    Objects are summed under the last two attributes that lead to them, like `_router:Router._queues`, so that
    a busy instance of a class hides no other. Sizes are in words: a reference counts as one, and so do eight
    bytes of a buffer or file.
    """
    paths.update({name: name for name in roots})
    waiting: list[tuple[Any, str]] = [(root, name) for name, root in roots.items()]
    seen = set(map(id, roots.values()))
    for item, holder in waiting:
        kind: type = type(item)
        if kind in _BUFFERS:
            yield item, holder, ()
            continue
        if not _is_followed(kind):
            continue
        for attribute, value in _attributes(item) if _is_ours(kind) else ():
            if type(value) not in _SCALARS and id(value) not in seen:
                seen.add(id(value))
                label = f"{holder.rpartition('.')[2]}:{kind.__name__}.{attribute}"
                if label not in paths:
                    paths[label] = f"{paths[holder]}.{attribute}"
                waiting.append((value, label))
        referents = _referents(item)
        yield item, holder, referents
        for each in referents:
            if type(each) not in _SCALARS and id(each) not in seen:
                seen.add(id(each))
                waiting.append((each, holder))


@cache
def _is_followed(kind: type) -> bool:
    is_simulator = str(kind.__module__).startswith("raftq.sim.")
    return kind in {SimTask, SimHandle} or not (is_simulator or issubclass(kind, _SHARED))


@cache
def _is_ours(kind: type) -> bool:
    """Whether the class is raftq's. What a library's object refers to counts for the attribute above it."""
    return str(kind.__module__).startswith("raftq.")


@cache
def _slots(kind: type) -> list[str]:
    members = (each for base in kind.__mro__ for each in vars(base).items())
    return [name for name, each in members if isinstance(each, MemberDescriptorType)]


def _attributes(item: object) -> Iterable[tuple[str, object]]:
    kind: type = type(item)
    slots = [(name, getattr(item, name, None)) for name in _slots(kind)]
    return [*getattr(item, "__dict__", {}).items(), *slots]


def _referents(item: object) -> Collection[object]:
    if isinstance(item, FunctionType):  # Without its module's globals.
        return (*(item.__closure__ or ()), *(item.__defaults__ or ()))
    return gc.get_referents(item)


def growing(history: Sequence[ProcessSizes]) -> dict[str, float]:
    """Return what keeps growing, with its growth in words per measurement.

    The first quarter is the warm-up. Logs and caches fill and empty in turns, so the low point must
    rise in each later quarter, and end above the high point of the second.
    """
    quarter, found = len(history) // 4, {}
    for name in history[-1].words:
        series = [each.words[name] for each in history[-3 * quarter :]]
        second, third, last = (series[at * quarter : (at + 1) * quarter] for at in range(3))
        if min(second) < min(third) < min(last) and min(last) - max(second) >= quarter:
            found[name] = (min(last) - min(second)) / (2 * quarter)
    return found


class AgeingPlan(NamedTuple):
    """The settings of one run. What still grows after `rounds` may level off until `rounds_max`."""

    kinds: tuple[str, ...] = KINDS
    """The kinds of churn in each round. Each is a method of `Churn`."""
    nodes: int = 1
    groups: int = 1
    has_users: bool = False
    has_old_messages: bool = True
    """Whether each kind of queue keeps a dead letter, and one has a message that is delayed for a year."""
    rounds: int = 32
    rounds_max: int = 128


def draw_plan(seed: int) -> AgeingPlan:
    choose = generator(seed, "ageing")
    nodes, groups = choose.choice((1, 3, 3)), choose.choice((1, 2))
    return AgeingPlan(KINDS, nodes, groups, has_users=seed % 2 == 0)


def run_ageing(seed: int, plan: AgeingPlan | None = None, *, table: bool = False) -> SimResult:
    """Run one seed, which draws the plan unless it is given. With `table`, the trace keeps the events."""
    plan = plan or draw_plan(seed)
    # `shortened` lowers the bounds on caches and histories, so that a short run reaches them.
    with shortened(), simulation(seed, table=table) as loop:
        setup = ClusterSetup(plan.has_users)
        cluster = SimCluster(loop, seed, nodes=plan.nodes, clients=1, groups=plan.groups, tuning=_TUNING, setup=setup)
        cluster.monitor.has_queue_models = False
        cluster.start()
        run = _AgeingRun(cluster, seed, plan)
        work = partial(loop.run_until_complete, run.execute())
        violations = violations_of(loop, work, cluster.monitor.violations)
        counters = {"operations": run.rounds * len(plan.kinds), **setup.counters()}
        return SimResult.of(loop, seed, plan.nodes, violations, counters)


class _AgeingRun:
    def __init__(self, cluster: SimCluster, seed: int, plan: AgeingPlan) -> None:
        self.rounds = 0
        self._cluster, self._plan = cluster, plan
        self._choose = generator(seed, "churn")
        self._process, outside = cluster.machine(cluster.clients[0]).start()
        self._churn = self._process.call(Churn, cluster, outside)
        self._history = defaultdict[str, list[ProcessSizes]](list)

    async def execute(self) -> None:
        await self._process.spawn(self._churn.prepare(has_old_messages=self._plan.has_old_messages))
        await self._churn_until(self._plan.rounds)
        found = self._growing()
        while found and self.rounds < self._plan.rounds_max:
            await self._churn_until(self.rounds + self._plan.rounds // 2)
            found = {key: words for key, words in self._growing().items() if key in found}
        if found:
            raise ViolationError(self._describe(found))
        if self._plan.has_old_messages:
            await self._process.spawn(self._churn.check_old_messages())

    async def _churn_until(self, rounds: int) -> None:
        kinds = self._plan.kinds
        while self.rounds < rounds:
            self.rounds += 1
            async with asyncio.timeout(_ROUND_SECONDS_MAX):
                for kind in self._choose.sample(kinds, len(kinds)):
                    await self._process.spawn(getattr(self._churn, kind)(f"{kind}{self.rounds:04}"))
            await asyncio.sleep(_PAUSE_SECONDS)
            self._measure(self._process.name, self._churn.roots())
            for name, node in self._cluster.servers.items():
                self._measure(name, {"node": node})

    def _measure(self, host: str, roots: dict[str, object]) -> None:
        machine, found = self._cluster.machine(host), ProcessSizes()
        found.add_objects(roots | {"scheduled": self._cluster.loop.work_of(machine.process)})
        found.add_files(machine.disk)
        self._history[host].append(found)

    def _growing(self) -> dict[tuple[str, str], float]:
        """Return the growth per round, by host and name, in words: references, or eight bytes each."""
        return {
            (host, name): words for host, history in self._history.items() for name, words in growing(history).items()
        }

    def _describe(self, found: dict[tuple[str, str], float]) -> str:
        """Describe what grows. Short paths come first, because a table that grows makes all below it grow."""
        paths = {(host, name): self._history[host][-1].paths[name] for host, name in found}
        first = sorted(found, key=lambda key: paths[key].count("."))[:_REPORTED_MAX]
        return f"still growing after {self.rounds} rounds: " + "; ".join(
            f"{name.rpartition(':')[2]} of {host} ({paths[host, name]}) by {found[host, name]:.0f} words a round"
            for host, name in first
        )
