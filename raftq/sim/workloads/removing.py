"""The simulator's workload for removing messages: `keep_last`, `delete_key`, `forget_keys` and erasure.

`key_users.py` makes the calls to two logs, and `failing_jobs.py` leaves batches of which few messages survive.
Calls to the logs start in bursts on one key, so that few of them are enough to compete.
"""

import asyncio
import random
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any, Final

from raftq.base.ids import GroupId, PartitionNumber, QueueId
from raftq.base.limits import EXPIRE_EVERY_US
from raftq.base.queue_options import OPTIONS
from raftq.base.task_groups import together
from raftq.broker.queue.machine import QueueMachine
from raftq.errors import ReplicaDamaged, UnsupportedVersion
from raftq.sim.checks import coverage
from raftq.sim.checks.key_logs import KeyLogs
from raftq.sim.checks.partition_model import PartitionKey
from raftq.sim.checks.replication import ViolationError
from raftq.sim.checks.stored import UNREADABLE, stored_ranges
from raftq.sim.deployment.cluster import SimCluster
from raftq.sim.deployment.encryption import KEYS
from raftq.sim.deployment.erasure_check import ErasureCheck
from raftq.sim.deployment.moves import have_moves_ended
from raftq.sim.environment.loop import MICROS
from raftq.sim.workloads.failing_jobs import FAILURES, FailingJobs
from raftq.sim.workloads.key_users import CUSTOMERS, PROFILES, KeyTarget, KeyUsers
from raftq.sim.workloads.marked import MarkedMessages
from raftq.sim.workloads.side_load import SideLoad, watched
from raftq.sim.workloads.workload import EXPECTED, EXPECTED_OF_CONSUMERS

PAUSE_SECONDS: Final = 1.5
"""The longest pause between two bursts."""
SIZE_LIMITS: Final = (8_000, 16_000, 32_000)
"""Values of `retain_bytes` that fit a few batches."""
_JOB_PAUSE_SECONDS: Final = 3.0
_REPORT_PAUSE_SECONDS: Final = 1.5
_CALLS_PER_BURST: Final = 4
_CALL_SECONDS: Final = 0.006
"""About how long the calls of a burst take."""
_RESET_ONE_IN: Final = 6
_TIMEOUT_SECONDS: Final = 3.0
_POLL_SECONDS: Final = 0.2
_SEARCH_SECONDS: Final = 1.0
_DEDUP_SECONDS: Final = 3
_CATCH_UP_SECONDS_MAX: Final = 10
"""On a healthy cluster, the time in which the leader must have caught up with `keep_last` and `forget_keys`."""


class RemovalLoad(SideLoad):
    """Uses a queue of jobs and two logs. `key_logs` must listen to the cluster's commits."""

    name = coverage.REMOVAL
    queues = (FAILURES, PROFILES, CUSTOMERS)

    def __init__(
        self,
        cluster: SimCluster,
        choose: random.Random,
        key_logs: KeyLogs,
        *,
        pause_seconds: float = PAUSE_SECONDS,
        size_limits: Sequence[int] = (),
    ) -> None:
        super().__init__(cluster, choose)
        self._key_logs = key_logs
        self._pause_seconds = pause_seconds
        self._has_size_limits = bool(size_limits)
        self._ids: dict[str, QueueId] = {}
        messages = MarkedMessages(choose)  # Each has a unique number that the checks can find.
        self._jobs = FailingJobs(messages, choose)
        self._users = KeyUsers(messages, choose, self.counters, size_limits)
        self._erasure = ErasureCheck(cluster) if cluster.erase_within_us else None
        self._reports: dict[PartitionKey, float] = {}
        """The last `erased_before` of each partition that was checked."""
        self._process, self._client = self._connect(timeout=_TIMEOUT_SECONDS)

    async def start(self) -> None:
        """Start the calls. On an old cluster, the logs and their options follow once its feature level allows."""
        process, client = self._process, self._client
        await process.spawn(self._create(FAILURES))
        self._spawn(process, self._use_logs())
        self._spawn(process, self._repeat(partial(self._jobs.take_turn, client), _JOB_PAUSE_SECONDS))
        if self._erasure is not None:
            checking = partial(self._check_some_report, self._erasure)
            self._spawn(process, self._repeat(checking, _REPORT_PAUSE_SECONDS))
        self._tasks.append(watched(self._cluster.loop.create_task(self._observe())))

    # --- Queues --------------------------------------------------------------------------------

    async def _create(self, name: str) -> None:
        options = self._draw_options(name)
        while name not in self._ids:
            try:
                queue = await self._client.create_queue(name, **options)
            except (UnsupportedVersion, *EXPECTED):
                await asyncio.sleep(_POLL_SECONDS)
            else:
                self._ids[name] = QueueId(queue.id)
        if self._erasure is not None:
            self._erasure.queues.add(self._ids[name])
        if name != FAILURES:
            places = [(self._ids[name], number) for number in range(options["partitions"])]
            self._users.logs[name] = [self._key_logs.logs[place] for place in places]
            for log in self._users.logs[name]:
                log.may_trim_to = 0  # The highest trim that a client has asked for.

    def _draw_options(self, name: str) -> dict[str, Any]:
        choose = self._choose
        options: dict[str, Any] = {"partitions": 1, "audit_retention": 0, "visibility_timeout": 2}
        if KEYS and not choose.randrange(4):  # The encryption keys, if cryptography is installed.
            options["encrypted"] = True
        else:
            options["compression"] = choose.choice(list(OPTIONS["compression"].values.choices))
        if name == FAILURES:
            return options
        options |= {"retain": "log", "index_keys": True, "dedup_window": _DEDUP_SECONDS}
        if name == PROFILES:
            options["partitions"] = choose.choice((1, 1, 2))
        if not self._cluster.setup.needs_upgrade and choose.randrange(2):
            options |= self._users.draw_options(name)  # Otherwise a call turns them on later.
        return options

    # --- Calls ---------------------------------------------------------------------------------

    async def _use_logs(self) -> None:
        await together(map(self._create, (PROFILES, CUSTOMERS)))
        await self._repeat(self._burst, self._pause_seconds)

    async def _burst(self) -> None:
        target = self._users.draw_target()
        calls = [self._call(target) for _ in range(_CALLS_PER_BURST)]
        await together([*calls, self._interrupt()])

    async def _call(self, target: KeyTarget) -> None:
        await asyncio.sleep(self._choose.uniform(0, _CALL_SECONDS))
        with self._excusing_faults():
            await self._users.draw_call(target)(self._client, target)

    @contextmanager
    def _excusing_faults(self) -> Iterator[None]:
        try:
            with suppress(*EXPECTED_OF_CONSUMERS):
                yield
        except ReplicaDamaged:
            if not self._cluster.monitor.kept.corrupted:  # Only injected corruption excuses it.
                raise
        except UnsupportedVersion:
            if not self._cluster.setup.needs_upgrade:
                raise

    async def _interrupt(self) -> None:
        """Lose the responses to some bursts, so that the client retries calls that have taken effect."""
        await asyncio.sleep(self._choose.uniform(0, 2 * _CALL_SECONDS))
        if not self._choose.randrange(_RESET_ONE_IN):
            for node in self._cluster.nodes:
                self._cluster.fabric.reset_connections(node, self._hosts[0])

    async def _check_some_report(self, erasure: ErasureCheck) -> None:
        await self._check_report(erasure, self._choose.choice(list(self._ids)))

    async def _check_report(self, erasure: ErasureCheck, name: str) -> None:
        for partition in (await self._client.describe_queue(name)).partitions:
            where = (self._ids[name], PartitionNumber(partition.partition))
            erased_before = partition.erased_before
            if erased_before is None or erased_before == self._reports.get(where):
                continue
            self._reports[where] = erased_before
            if erasure.check_report(where, GroupId(partition.group), round(erased_before * MICROS)):
                self.counters["reports of erasure checked"] += 1
                self._note_effect(name, coverage.ERASURE)  # For the coverage table.

    # --- Coverage ------------------------------------------------------------------------------

    async def _observe(self) -> None:
        while not self._is_ending:
            await asyncio.sleep(_POLL_SECONDS)
            self._note_effects()
            if self._erasure is not None:
                self._erasure.note_deaths()

    def _note_effects(self) -> None:
        if (FAILURES, coverage.SPLITTING) not in self.effects and self._has_split_jobs():
            self._note_effect(FAILURES, coverage.SPLITTING)
        for name, logs in self._users.logs.items():
            for effect in sorted({effect for log in logs for effect in log.effects}):
                self._note_effect(name, effect)

    def _has_split_jobs(self) -> bool:
        """Whether a replica has split a batch of jobs. Jobs are never sent alone, so a batch of one shows that."""
        where = (self._ids[FAILURES], PartitionNumber(0))
        for server in self._cluster.servers.values():
            for replica in server.host.groups.values():
                machine = replica.machine
                if not isinstance(machine, QueueMachine):
                    continue
                # The offsets from `released` to `passed` have left the Raft log. Only kept files have them.
                if (kept := machine.kept_of(*where)) is None:
                    continue
                with suppress(*UNREADABLE):
                    if 1 in map(len, stored_ranges(replica, where, kept.released, kept.passed)):
                        return True
        return False

    # --- The end -------------------------------------------------------------------------------

    async def _check_end(self) -> None:
        await self._process.spawn(self._check_queues())
        self._note_effects()
        for _, effect in self.effects:
            self.counters[f"queues with {effect}"] += 1

    async def _check_queues(self) -> None:
        client, users = self._client, self._users
        await self._jobs.check_dead_letters(client)
        deadline = self._cluster.loop.now + _CATCH_UP_SECONDS_MAX * MICROS
        if self._has_size_limits:
            deadline += 2 * EXPIRE_EVERY_US
        logs = [log for partitions in users.logs.values() for log in partitions]
        while backlog := [problem for log in logs for problem in log.backlog()]:
            if self._cluster.loop.now > deadline:
                raise ViolationError(f"the leader does not catch up: {backlog[0]}")
            await asyncio.sleep(_POLL_SECONDS)
        for name, partitions in users.logs.items():
            for log in filter(lambda log: log.keys, partitions):
                await users.read_from_start(client, users.target(name, log.keys[0]))
        if self._erasure is not None:
            await self._check_deadline(self._erasure)

    async def _check_deadline(self, erasure: ErasureCheck) -> None:
        cluster = self._cluster
        erasure.note_deaths()
        dead = erasure.dead_by(cluster.loop.now + 1)
        deadline = cluster.loop.now + cluster.erase_within_us
        while (remains := erasure.find_remains(dead)) is not None:
            if erasure.is_held_up or not have_moves_ended(cluster):
                deadline = cluster.loop.now + cluster.erase_within_us
            if cluster.loop.now >= deadline:
                raise ViolationError(f"erasure has missed its deadline: {remains}")
            await asyncio.sleep(_SEARCH_SECONDS)
        self.counters["messages erased"] += len(dead)
        for name in self._ids:
            await self._check_report(erasure, name)
