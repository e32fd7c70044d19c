"""Runs rounds of simulated programs, each in a new process, beside rival producers and an operator.

The operator creates the programs' queues, recreates some, changes a limit, and reads them back.
It repeats each call until it succeeds, so the model knows the state of the queues between its calls.

*Rivals* are instances of a program that open one named producer at about the same time.
Afterwards exactly one can write, to every partition. The others get `ProducerFenced` from `open` or from their sends.
"""

import asyncio
import itertools
import math
import random
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Final, TypeVar

from raftq.base.task_groups import together
from raftq.client.client import AsyncClient
from raftq.client.message import Message
from raftq.client.producing.producer import Producer
from raftq.errors import ProducerFenced, QueueNotFound, RaftqError, StaleReceipt
from raftq.sim.checks.replicated_log import ViolationError
from raftq.sim.deployment.cluster_setup import EVERYTHING, Grants
from raftq.sim.deployment.sim_cluster import CLIENT_PORT, SimCluster
from raftq.sim.environment.sim_process import Process, SimTask
from raftq.sim.environment.tcp_stream import SimSlowLink
from raftq.sim.programs.client_program import ACTIVITIES, UNAVAILABLE, Activity, ClientProgram, draw_pause, overwriting
from raftq.sim.programs.program_model import (
    EVENTS,
    FALLBACK,
    HIGH_LIMIT_BYTES,
    JOBS,
    LASTING,
    LIMITED,
    LOW_LIMIT_BYTES,
    RECREATED,
    RESULTS,
    VISIBILITY_SECONDS,
    WARNINGS,
    ClientModel,
    Disruption,
)
from raftq.sim.workloads.side_load import SideLoad, watched

Result = TypeVar("Result")

_EVENT_PARTITIONS: Final = 4
_RETRY_SECONDS: Final = 0.25

TIMEOUTS: Final = (1.5, 1.5, 4.0)
PROGRAM_HOSTS: Final = ("app1", "app2")
_RIVAL_HOSTS: Final = ("rival1", "rival2", "rival3")
_DISTANT_US: Final = 5_000
"""The delay of the first rival's requests, which lets another overtake it."""
_LINK_BYTES: Final = 10_000_000
_EXIT_SECONDS: Final = 0.1
_ROUND_PAUSE_SECONDS: Final = 3.0


class QueueOperator:
    """The only client that changes the queues. Call its methods in that client's process."""

    def __init__(self, client: AsyncClient, model: ClientModel, choose: random.Random) -> None:
        self.partition_keys: dict[int, bytes] = {}
        """A key for each partition of `EVENTS`."""
        self._client = client
        self._model = model
        self._choose = choose

    async def create_queues(self, *, has_versions: bool) -> None:
        await self._create(EVENTS, partitions=_EVENT_PARTITIONS)
        await self._create(JOBS, partitions=2, visibility_timeout=VISIBILITY_SECONDS, delivery_limit=1_000)
        await self._create(RESULTS, partitions=2, colocate_with=JOBS, index_keys=has_versions)
        await self._create(LIMITED, partitions=1, max_message_bytes=HIGH_LIMIT_BYTES)
        await self._create(FALLBACK, partitions=1)
        keys = (b"%d" % number for number in itertools.count())
        while len(self.partition_keys) < _EVENT_PARTITIONS:
            key = next(keys)
            partition = await self._repeat(EVENTS, partial(self._client.partition_of, EVENTS, key))
            self.partition_keys[partition] = key

    async def change_queues(self) -> None:
        await together([self._change_limit(), self._recreate(self._choose.choice(RECREATED))])

    async def _create(self, name: str, **options: object) -> None:
        create = partial(overwriting, self._client.create_queue, name, retain="log", **options)
        queue = await self._repeat(name, lambda: create(labels={"owner": name}))
        self._model.queue_ids[name].change(queue.id)
        if queue.options["labels"] != {"owner": name}:
            self._model.report("wrong labels", f"create_queue stored {queue.options['labels']}")

    async def _change_limit(self) -> None:
        await asyncio.sleep(draw_pause(self._choose))
        timeline = self._model.limit
        limit = LOW_LIMIT_BYTES if timeline.current == HIGH_LIMIT_BYTES else HIGH_LIMIT_BYTES
        label = partial(overwriting, self._client.update_labels, LIMITED)
        await self._repeat(LIMITED, lambda: label({"owner": LIMITED}))
        timeline.change(None)
        update = partial(self._client.update_queue, LIMITED, max_message_bytes=limit)
        queue = await self._repeat(LIMITED, update)
        timeline.change(limit)
        if queue.options["labels"] != {"owner": LIMITED}:
            self._model.report("wrong labels", f"update_labels stored {queue.options['labels']}")

    async def _recreate(self, name: str) -> None:
        await asyncio.sleep(draw_pause(self._choose))
        timeline = self._model.queue_ids[name]
        queue_id = timeline.current
        if queue_id is not None:
            await self._read_back(name, queue_id)
            timeline.change(None)
            await self._repeat(name, partial(self._delete, name))
            self._model.deleted_at[queue_id] = self._model.now()
            self._model.counters["recreated queues of programs"] += 1
        await self._create(name, partitions=2)

    async def _delete(self, name: str) -> None:
        with suppress(QueueNotFound):  # An earlier attempt has succeeded.
            await self._client.delete_queue(name, force=True)

    async def read_everything(self) -> None:
        """Drain the jobs, and show the model every queue's contents."""
        await self.drain_jobs()
        for name, timeline in self._model.queue_ids.items():
            if timeline.current is not None:
                await self._read_back(name, timeline.current)

    async def drain_jobs(self) -> None:
        await self._repeat(JOBS, self._drain)

    async def _drain(self) -> None:
        while (await self._client.describe_queue(JOBS)).depth:
            jobs = await self._client.receive(JOBS, max_messages=1_000, wait=_RETRY_SECONDS)
            self._model.delivered(jobs)
            for job in jobs:
                self._model.begin_ack(job)
            with suppress(StaleReceipt):
                await self._client.ack(jobs)

    async def _read_back(self, name: str, queue_id: int) -> None:
        async def read() -> list[Message]:
            async with self._client.reader(name, start="earliest", follow=False, skip_duplicates=False) as reader:
                return [message async for message in reader]

        promised = self._model.promised_in(queue_id)
        self._model.check_read(queue_id, await self._repeat(name, read), promised)

    async def _repeat(self, queue: str, call: Callable[[], Awaitable[Result]]) -> Result:
        while True:
            began = self._model.now()
            try:
                with suppress(*UNAVAILABLE):
                    return await call()
            except QueueNotFound:
                self._model.check_missing(queue, "an operator's call", began)
            await asyncio.sleep(_RETRY_SECONDS)


class RivalInstance:
    """One instance. Call `open`, and then `write` when the openings of all instances have ended."""

    def __init__(self, program: ClientProgram, name: str) -> None:
        self.began = math.inf
        self.opened = math.inf
        """When `open` returned or was fenced. After another error, it may still fence the others."""
        self.is_fenced = False
        self.written_partitions = 0
        self._program = program
        self._name = name
        self._producer: Producer | None = None

    async def open(self) -> None:
        program = self._program
        await asyncio.sleep(draw_pause(program.choose))
        with suppress(RaftqError), program.calling("open named", EVENTS) as self.began:
            try:
                self._producer = await program.client.producer(EVENTS, name=self._name).open()
            except ProducerFenced:
                self.is_fenced = True
            self.opened = program.model.now()

    async def write(self, keys: Sequence[bytes]) -> None:
        """Send with one key for each partition, and close the client."""
        if self._producer is not None:
            await together(self._send(self._producer, key) for key in keys)
        await self._program.client.close()

    async def _send(self, producer: Producer, key: bytes) -> None:
        program = self._program
        messages = program.draw_messages("named send", EVENTS, 1, key=key)
        with suppress(RaftqError), program.calling("named send", EVENTS, messages) as began:
            try:
                receipt = await overwriting(producer.send, **program.arguments_of(messages[0]))
            except ProducerFenced as error:
                self.is_fenced = True
                program.model.failed(messages, error)
            else:
                self.written_partitions += 1
                program.model.acknowledged(messages, [receipt], began)


def check_rivals(model: ClientModel, rivals: Sequence[RivalInstance]) -> None:
    writers = [rival for rival in rivals if rival.written_partitions]
    text = f"its instances wrote to {[rival.written_partitions for rival in rivals]} partitions"
    if len(writers) > 1:
        model.report("split producer", text)
    if any(rival.opened == math.inf for rival in rivals):
        return
    if all(rival.is_fenced for rival in writers or rivals):
        model.report("no producer left", f"{text}, and are fenced")
    if any(writer.opened < rival.began for writer in writers for rival in rivals):
        model.report("producer not fenced", f"{text}, one of them after a later opening")


class ProgramLoad(SideLoad):
    """The workload. It assumes an outage throughout, unless its owner changes `model.disruption`."""

    name = "programs"
    queues = LASTING

    def __init__(self, cluster: SimCluster, choose: random.Random, activities: Sequence[Activity] = ACTIVITIES) -> None:
        super().__init__(cluster, choose)
        self.model = ClientModel(cluster.loop.time)
        self.counters = self.model.counters
        self._activities = activities
        self._has_versions = not cluster.setup.needs_upgrade
        self._process, client = self._connect()
        self._operator = QueueOperator(client, self.model, choose)
        for host in PROGRAM_HOSTS + _RIVAL_HOSTS:
            cluster.add_machine(host)
        for node in cluster.nodes:
            cluster.fabric.lines[_RIVAL_HOSTS[0], node] = SimSlowLink(
                delay_us=_DISTANT_US, bytes_per_second=_LINK_BYTES, buffer_bytes=_LINK_BYTES
            )

    @property
    def grants(self) -> Grants:
        return {self.name: dict.fromkeys(LASTING + RECREATED, EVERYTHING)}

    async def start(self) -> None:
        await self.create_queues()
        rounds = self._repeat(self.run_round, _ROUND_PAUSE_SECONDS)
        self._tasks.append(watched(asyncio.create_task(rounds)))

    async def create_queues(self) -> None:
        await self._process.spawn(self._operator.create_queues(has_versions=self._has_versions))

    async def change_queues(self) -> None:
        await self._process.spawn(self._operator.change_queues())

    async def drain_jobs(self) -> None:
        await self._process.spawn(self._operator.drain_jobs())

    async def run_round(self, node: str | None = None) -> None:
        """Run programs to their ends. With `node`, they are given only its address."""
        programs = [self._run_program(host, node) for host in PROGRAM_HOSTS]
        await together([*programs, self._run_rivals(), self.change_queues()])

    def _start_program(self, host: str, node: str | None = None) -> tuple[Process, ClientProgram]:
        cluster, choose = self._cluster, self._choose
        nodes = [node] if node else choose.sample(cluster.nodes, len(cluster.nodes))
        addresses = ",".join(f"{name}:{CLIENT_PORT}" for name in nodes)
        process, outside = cluster.machine(host).start()
        client = process.call(
            AsyncClient,
            f"raftq://{cluster.setup.login(self.name)}{addresses}",
            outside=outside,
            timeout=choose.choice(TIMEOUTS),
            dead_letter_queue=choose.choice((None, FALLBACK)),
        )
        program = ClientProgram(
            client, self.model, choose, reuses_buffers=choose.randrange(4) > 0, has_versions=self._has_versions
        )
        process.context.run(WARNINGS.set, program.warnings)
        return process, program

    async def _run_program(self, host: str, node: str | None) -> None:
        process, program = self._start_program(host, node)
        # A client that always did everything would never be idle, or without a session.
        count = self._choose.randint(1, 2 * len(self._activities))
        activities = self._choose.sample(self._activities, min(count, len(self._activities)))
        await process.spawn(program.run(activities))
        await asyncio.sleep(_EXIT_SECONDS)
        self._check_nothing_is_left(process, program)
        self._cluster.machine(host).kill()

    def _check_nothing_is_left(self, process: Process, program: ClientProgram) -> None:
        tasks = [each for each in asyncio.all_tasks() if isinstance(each, SimTask)]
        left = [task.get_stack()[0].f_code.co_qualname for task in tasks if task.process is process]
        if left:
            self.model.report("task left", f"a closed client still runs {sorted(left)}")
        if self.model.worst_since(program.began) is Disruption.NONE:
            for node in self._cluster.nodes:
                if self._cluster.fabric.reset_connections(process.name, node):
                    self.model.report("connection left", f"a closed client is connected to {node}")

    async def _run_rivals(self) -> None:
        hosts = self._choose.sample(_RIVAL_HOSTS, self._choose.randint(2, 3))
        name = f"shared-{self._choose.getrandbits(64)}"
        started = map(self._start_program, hosts)
        rivals = {process: RivalInstance(program, name) for process, program in started}
        keys = list(self._operator.partition_keys.values())
        await together(process.spawn(rival.open()) for process, rival in rivals.items())
        await together(process.spawn(rival.write(keys)) for process, rival in rivals.items())
        check_rivals(self.model, list(rivals.values()))
        for host in hosts:
            self._cluster.machine(host).kill()

    async def read_back(self) -> None:
        """Complete `model.violations` from what the queues hold."""
        await self._process.spawn(self._operator.read_everything())
        self.model.check_end()

    async def _check_end(self) -> None:
        await self.read_back()
        if self.model.violations:
            raise ViolationError("; ".join(self.model.violations.values()))
