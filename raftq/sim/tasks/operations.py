"""Runs the cluster and the workers of the simulated application, and records each fault that it injects."""

import asyncio
import copy
import itertools
from collections.abc import Awaitable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Final, NamedTuple

from raftq.base.ids import Micros
from raftq.client.client import AsyncClient
from raftq.copies.backup.create import create
from raftq.copies.backup.manifest import Manifest
from raftq.copies.backup.repository import BackupRepository
from raftq.copies.backup.restore import restore
from raftq.log.host.tuning import DEFAULT_TUNING
from raftq.sim.backups.store import MemoryStore
from raftq.sim.environment.clock import EPOCH, RATE_ONE
from raftq.sim.environment.hardware import WALL_ERROR_US_MAX, Hardware
from raftq.sim.environment.loop import SimLoop
from raftq.sim.environment.process import Process
from raftq.sim.operators.site import SimSite
from raftq.sim.tasks.application import DEAD_LETTER_QUEUE, Recorder, build_service
from raftq.sim.tasks.model.catalog import FIRST_VERSION, MAIL, SHOP, SLOTS, TIME_LIMIT, VISIBILITY_TIMEOUT
from raftq.sim.tasks.model.causes import SETTLING_SECONDS
from raftq.sim.tasks.model.history import Fault, FaultKind, History, WorkerLife
from raftq.sim.tasks.model.secrets import secrets_in
from raftq.sim.workloads.side_load import watched
from raftq.worker import Worker

_SEED_STEP: Final = 1 << 32
_SHUTDOWN_SECONDS: Final = 1.5


class _RunningWorker(NamedTuple):
    """A worker, its process, and the task that ends when it has stopped."""

    life: WorkerLife
    worker: Worker
    process: Process
    serving: "asyncio.Task[None]"


class Backup(NamedTuple):
    """A backup, and the history up to its moment."""

    repository: BackupRepository
    manifest: Manifest
    history: History
    made_at: float


class Operations:
    """The operator of the nodes and the workers. A worker's host is named after its service."""

    def __init__(self, loop: SimLoop, seed: int, recorder: Recorder, *, nodes: int, shops: int) -> None:
        self.shop_hosts = [f"{SHOP}-{number + 1}" for number in range(shops)]
        self.hosts = [*self.shop_hosts, MAIL]
        self.version = FIRST_VERSION
        """What a worker that starts now runs."""
        self._loop = loop
        self._recorder = recorder
        self._nodes = [f"n{number + 1}" for number in range(nodes)]
        self._site_seeds = itertools.count(seed, _SEED_STEP)
        self._starts = itertools.count(1)
        self._workers: dict[str, _RunningWorker] = {}
        self.site = self._start_site()

    def _start_site(self) -> SimSite:
        site = SimSite(self._loop, next(self._site_seeds), DEFAULT_TUNING)
        site.bootstrap(self._nodes, groups=2)
        for node in self._nodes:
            _with_true_time(site.machine(node), self._loop)
        site.start(*self._nodes)
        return site

    def start_process(self, host: str) -> Process:
        process, _ = _with_true_time(self.site.machine(host), self._loop).start()
        return process

    async def create_queues(self) -> None:
        """Create what needs an administrator. The flows of a frozen worker move on as soon as its jobs do."""

        async def create_queues(client: AsyncClient) -> None:
            create = partial(client.create_queue, encrypted=self._recorder.history.configuration.is_encrypted)
            await create(DEAD_LETTER_QUEUE)
            await create("raftq-flows", delivery_limit=None, visibility_timeout=VISIBILITY_TIMEOUT)

        await self.site.until("a settled cluster", self.site.is_settled)
        await self.site.call("the queues", create_queues)

    async def limit_time(self, queue: str) -> None:
        """Set a limit that the code does not declare, so that workers start although they cannot stop a thread."""
        await self.site.call("a time limit", lambda client: client.update_queue(queue, max_handling_time=TIME_LIMIT))

    def search_disks(self) -> None:
        """Record the secrets that a thief of the nodes' disks could read."""
        for node in self._nodes:
            disk = self.site.machine(node).disk
            for path in disk.paths():
                self._recorder.history.stored_secrets |= secrets_in(disk.contents(path))

    # --- Workers -------------------------------------------------------------------------------

    def start_workers(self) -> None:
        """Start a worker on each host that has none."""
        for host in self.hosts:
            if host not in self._workers:
                self._start_worker(host)

    def _start_worker(self, host: str) -> None:
        life = WorkerLife(
            name=f"{host}#{next(self._starts)}",
            service=MAIL if host == MAIL else SHOP,
            version=self.version,
            began=self._loop.time(),
        )
        self._loop.record(f"{life.name} starts version {life.version}", host)
        self._recorder.history.workers.append(life)
        process = self.start_process(host)

        def build() -> Worker:
            service = build_service(
                self._recorder, self.site.url, process=life.name, service=life.service, version=life.version
            )
            return service.jobs.worker(concurrency=SLOTS, shutdown_timeout=_SHUTDOWN_SECONDS)

        worker = process.call(build)
        self._workers[host] = _RunningWorker(life, worker, process, watched(process.spawn(worker.serve())))

    def host_running(self, token: int) -> str | None:
        """Return the host on which the call's task is running, if any."""
        now = self._loop.time()
        names = {run.worker for run in self._recorder.history.runs_of(token) if run.ended > now}
        return next((host for host, each in self._workers.items() if each.life.name in names), None)

    def crash(self, host: str) -> None:
        with self._fault("crash", host):
            self._end_worker(host)

    async def stop(self, host: str) -> None:
        """Stop a worker gracefully. Only near its deadline may that lose anything."""
        life, worker, process, serving = self._workers[host]
        self._loop.record("is told to stop", host)
        life.ended = self._loop.time()
        process.call(worker.stop)
        await asyncio.wait([serving], timeout=_SHUTDOWN_SECONDS - SETTLING_SECONDS)
        if not serving.done():
            with self._fault("crash", host):
                await self.site.until(f"{life.name} to stop", serving.done)
        self._end_worker(host)

    def _end_worker(self, host: str) -> None:
        life = self._workers.pop(host).life
        self.site.machine(host).kill()
        _end_life(self._recorder.history, life, self._loop.time())

    async def freeze(self, host: str, until: Awaitable[object]) -> None:
        with self._fault("freeze", host):
            self.site.machine(host).pause()
            await until
            self.site.machine(host).resume()

    async def cut_off(self, host: str, seconds: float) -> None:
        """Part a worker from the nodes. To the model it is frozen, although its tasks go on."""
        with self._fault("freeze", host):
            self.site.fabric.partition([host], self._nodes)
            await asyncio.sleep(seconds)
            self.site.fabric.heal()

    # --- The cluster ---------------------------------------------------------------------------

    async def restart_node(self, node: str, seconds: float) -> None:
        with self._fault("outage"):
            self._recorder.choose.choice((self.site.kill, self.site.power_loss))(node)
            await asyncio.sleep(seconds)
            self.site.start(node)
            await self.site.until("a settled cluster", self.site.is_settled)

    async def stand_still(self, seconds: float) -> None:
        """Stop the cluster for a long time, which costs nothing to simulate. No worker may be running."""
        assert not self._workers
        with self._fault("gap"):
            self.site.kill(*self._nodes)
            await asyncio.sleep(seconds)
            self.site.start(*self._nodes)
            await self.site.until("a settled cluster", self.site.is_settled)

    async def back_up(self) -> Backup:
        """Make a backup while the workers are frozen, so that the history has one moment for it."""
        machines = [self.site.machine(host) for host in self._workers]
        for machine in machines:
            machine.pause()
        history, made_at = copy.deepcopy(self._recorder.history), self._loop.time()
        repository = BackupRepository(MemoryStore())
        manifest = await self.site.call("a backup", lambda client: create(client, repository))
        for machine in machines:
            machine.resume()
        return Backup(repository, manifest, history, made_at)

    async def restore(self, backup: Backup) -> None:
        """Lose the cluster and its workers, and take the history back to the backup."""
        for host in list(self._workers):
            self._end_worker(host)
        self.site.kill(*self._nodes)
        self.search_disks()
        backup.history.stored_secrets = self._recorder.history.stored_secrets
        self._recorder.history = history = backup.history
        for life in history.workers:
            _end_life(history, life, backup.made_at)
        with self._fault("restore") as fault:
            fault.began = backup.made_at
            self.site = self._start_site()
            await self.site.until("a settled cluster", self.site.is_settled)
            restoring = partial(restore, repository=backup.repository, manifest=backup.manifest, if_expired="expire")
            await self.site.call("a restore", restoring)

    @contextmanager
    def _fault(self, kind: FaultKind, host: str = "") -> Iterator[Fault]:
        self._loop.record(f"a fault begins: {kind}", host)
        worker = self._workers[host].life.name if host else None
        fault = Fault(kind=kind, worker=worker, began=self._loop.time())
        self._recorder.history.faults.append(fault)
        yield fault
        fault.ended = self._loop.time()


def _with_true_time(machine: Hardware, loop: SimLoop) -> Hardware:
    """Remove the clock's drift, which would put the machines a minute apart after a gap of days.

    The wall clock of a new machine starts at `EPOCH`. After a restore, schedules would repeat the times since then.
    """
    machine.clock.set_rate(RATE_ONE)
    if (behind := EPOCH + loop.now - machine.clock.wall()) > WALL_ERROR_US_MAX:
        machine.clock.jump_wall(Micros(behind))
    return machine


def _end_life(history: History, life: WorkerLife, moment: float) -> None:
    life.ended = min(life.ended, moment)
    for run in history.runs:
        if run.worker == life.name:
            run.ended = min(run.ended, moment)
