"""The workload of the simulator's leak check.

Jobs, keys, clients, queues and users come and go, beside a few messages that stay. Each kind of churn uses
new names, and leaves as much live data as it found, so whatever keeps growing is a leak.
"""

import asyncio
from collections.abc import Callable
from typing import Any, Final

from raftq.base.env import Environment
from raftq.client.client import AsyncClient
from raftq.federation.client import AsyncFederatedClient
from raftq.sim.checks.replication import ViolationError
from raftq.sim.deployment.cluster import SimCluster
from raftq.sim.deployment.users import EVERYTHING, create_users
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
