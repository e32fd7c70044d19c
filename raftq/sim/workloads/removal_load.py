"""The simulator's workload for removing messages: `keep_last`, `delete_key`, `forget_keys` and erasure.

Writes, reads and deletions of keys go to two logs, and `checks/key_logs.py` checks each result. `PROFILES` has a few
keys and `keep_last`, and also a consumer. `CUSTOMERS` has `forget_keys` and trims, and takes new keys throughout. Both
get `delete_key`, and may have `retain_bytes`. Calls start in bursts on one key, so that few of them are enough to
compete.

`FailingJobs` sends batches that leave a dead letter or two between acknowledged messages. Replicas then split the
batch into single messages, to delete the others. The dead letters must survive unchanged.

A message's body and header carry a unique number, its *mark*, by which a checker recognizes it in any response, and
finds it in any file.
"""

import asyncio
import random
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any, Final, NamedTuple

from raftq.base.ids import GroupId, PartitionNumber, QueueId
from raftq.base.limits import EXPIRE_EVERY_US
from raftq.base.placement.partitioner import partition_for
from raftq.base.queue_options import OPTIONS
from raftq.base.task_groups import together
from raftq.base.wire.names import LETTERS_MAX
from raftq.broker.queue.machine import QueueMachine
from raftq.client.client import AsyncClient
from raftq.client.message import Message
from raftq.client.reading.reader import Reader
from raftq.client.results import DeadLetter
from raftq.errors import Conflict, OffsetOutOfRange, ReplicaDamaged, UnsupportedVersion
from raftq.sim.checks import feature_coverage
from raftq.sim.checks.append_linearizability import KeyRead
from raftq.sim.checks.key_logs import MARK_HEADER, Deletion, KeyCall, KeyLog, KeyLogs
from raftq.sim.checks.partition_model import PartitionKey
from raftq.sim.checks.replicated_log import ViolationError
from raftq.sim.checks.stored_messages import UNREADABLE, stored_ranges
from raftq.sim.deployment.cluster_setup import KEYS
from raftq.sim.deployment.erasure_check import ErasureCheck
from raftq.sim.deployment.sim_cluster import SimCluster, have_moves_ended
from raftq.sim.environment.virtual_loop import MICROS
from raftq.sim.workloads.main_workload import EXPECTED, EXPECTED_OF_CONSUMERS
from raftq.sim.workloads.side_load import SideLoad, watched

_PADDING: Final = (b" compressible", b" words", b" of a message")
_PADDING_WORDS: Final = (0, 30, 30, 90)
"""A batch of short messages grows when it is split into single messages, and one of long messages shrinks."""

PROFILES: Final = "profiles"
CUSTOMERS: Final = "customers"

_ACTIVE_KEYS: Final = 5
_BURSTS_PER_CUSTOMER: Final = 3
_BATCH_MESSAGES: Final = (2, 12)
_DEDUP_IDS: Final = 4
_KEEP_LAST: Final = (1, 1, 2, 3)
_OVERTAKINGS_MAX: Final = 6
"""A slow read of the whole log usually sees three rounds of its own writes. Other writers can cause a few more."""

FAILURES: Final = "failures"
_JOB_BATCH_MESSAGES: Final = (8, 24)
_FAILURES_MAX: Final = 2
_REDRIVES_ONE_IN: Final = 3
"""After a redrive the queue model no longer knows which dead letters must stay, so most runs have none."""
_REDRIVE_TURN_ONE_IN: Final = 6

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


class MarkedMessages:
    """Makes marked messages, and checks that they come back unchanged."""

    def __init__(self, choose: random.Random) -> None:
        self._choose = choose
        self._sent: dict[object, tuple[bytes | None, bytes]] = {}
        """The key and the body, by mark."""

    def draw(self, keys: list[bytes | None]) -> dict[str, Any]:
        """Return a new message for each key, as arguments of `send_many` or `append`."""
        words = self._choose.choice(_PADDING_WORDS)
        bodies = []
        headers = []
        for key in keys:
            mark = f"MARK-{len(self._sent):06}"
            body = mark.encode() + b"".join(self._choose.choices(_PADDING, k=words))
            self._sent[mark] = (key, body)
            bodies.append(body)
            headers.append({MARK_HEADER: mark})
        return {"bodies": bodies, "keys": keys, "headers": headers}

    def check(self, message: Message | DeadLetter) -> object:
        """Return the message's mark. Raises: ViolationError if it was not sent like this."""
        mark = message.headers.get(MARK_HEADER)
        if self._sent.get(mark) != (message.key, message.body):
            raise ViolationError(f"{message!r:.300} differs from what was sent as {mark!r}")
        return mark


class KeyTarget(NamedTuple):
    """A key, and the model of its partition."""

    name: str
    partition: int
    log: KeyLog
    key: bytes


Call = Callable[[AsyncClient, KeyTarget], Awaitable[None]]


class KeyUsers:
    """Makes the calls of all clients. Errors that faults or an old feature level explain are left to the caller."""

    def __init__(
        self, messages: MarkedMessages, choose: random.Random, counters: Counter[str], size_limits: Sequence[int]
    ) -> None:
        self._size_limits = size_limits
        self.logs: dict[str, list[KeyLog]] = {}
        """The partitions of each log that exists by now."""
        self._messages = messages
        self._choose = choose
        self._counters = counters
        self._bursts = 0

    def draw_options(self, name: str) -> dict[str, Any]:
        """Draw the options that make the leader remove or forget, for `create_queue` or `update_queue`."""
        options = {}
        if self._size_limits:
            options["retain_bytes"] = self._choose.choice(self._size_limits)
        if name == CUSTOMERS:
            return options | {"forget_keys": True}
        return options | {"keep_last": self._choose.choice(_KEEP_LAST)}

    def draw_target(self) -> KeyTarget:
        """Draw the key of the next burst of calls."""
        self._bursts += 1
        name = self._choose.choice(list(self.logs))
        return self.target(name, self._choose.choice(self._active_keys(name)))

    def target(self, name: str, key: bytes) -> KeyTarget:
        partition = partition_for(key, len(self.logs[name]))
        return KeyTarget(name, partition, self.logs[name][partition], key)

    def _active_keys(self, name: str) -> list[bytes]:
        first = self._bursts // _BURSTS_PER_CUSTOMER if name == CUSTOMERS else 0
        numbers = range(first, first + _ACTIVE_KEYS)
        return [b"KEY-%s-%04d" % (name.encode(), number) for number in numbers]

    def draw_call(self, target: KeyTarget) -> Call:
        config = target.log.config
        is_configured = config.keep_last or config.forget_keys
        weights: dict[Call, float] = {
            self.send: 7,
            self.append: 4,
            self.read_key: 8,
            self.delete_key: 4,
            self.read_from_start: 3,
            self.configure: 0.5 if is_configured else 4,
        }
        if len(self.logs[target.name]) == 1:  # Messages without a key must reach this partition.
            weights[self.read_slowly] = 1
        if target.name == PROFILES:
            weights[self.consume] = 2
        elif is_configured:
            # Without `forget_keys`, a read that meets a trim need not show one instant
            # (`checks/append_linearizability.py`).
            weights[self.trim] = 1
        return self._choose.choices(list(weights), list(weights.values()))[0]

    async def send(self, client: AsyncClient, target: KeyTarget) -> None:
        """Send a batch that has the key beside others, and sometimes duplicates or no key."""
        choose = self._choose
        candidates = [*self._active_keys(target.name), target.key, target.key, None]
        keys = choose.choices(candidates, k=choose.randint(*_BATCH_MESSAGES))
        arguments = self._messages.draw(keys)
        if not choose.randrange(4):
            arguments["dedup_id"] = [str(choose.randrange(_DEDUP_IDS)) for _ in keys]
        await client.send_many(target.name, **arguments)

    async def append(self, client: AsyncClient, target: KeyTarget) -> None:
        """Append, expecting the key's current version, or None, which it has after `forget_keys` drops it."""
        version = target.log.state(target.key).version
        expected = self._choose.choice((version, version, None))
        arguments = self._messages.draw([target.key])
        # The model finds the append's condition by the message's mark, a unique number in a header.
        target.log.conditions[arguments["headers"][0][MARK_HEADER]] = expected
        call = KeyCall(target.log)  # It checks the result against the model from now on.
        try:
            await client.append(target.name, **arguments, expected_versions={target.key: expected})
        except Conflict as conflict:
            call.conflict(target.key, expected=expected, reported=conflict.versions[target.key])

    async def read_key(self, client: AsyncClient, target: KeyTarget) -> None:
        choose = self._choose
        read = KeyRead(
            place=(target.name, target.partition),
            key=target.key,
            after=choose.choice((None, None, None, choose.randint(0, len(target.log.messages)))),
            limit=choose.choice((None, None, None, 1, 3)),
            reverse=not choose.randrange(3),
        )
        call = KeyCall(target.log)
        history = await client.read_key(target.name, read.key, after=read.after, limit=read.limit, reverse=read.reverse)
        call.read_key(read, self._checked_offsets(target, history.messages), history.version)
        self._counters["key reads beside removal"] += 1

    async def delete_key(self, client: AsyncClient, target: KeyTarget) -> None:
        """Delete the key and read it at once. Half of the deletions have a bound, and half purge dead letters."""
        offsets = target.log.state(target.key).offsets
        before = self._choose.choice(offsets) if offsets and self._choose.randrange(2) else None
        await self._delete(client, target, before)

    async def _delete(self, client: AsyncClient, target: KeyTarget, before: int | None) -> None:
        deletion = Deletion(target.key) if before is None else Deletion(target.key, before)
        deletion.dead_letters = not self._choose.randrange(2)
        dead: set[int] = set()
        if deletion.dead_letters and target.name == PROFILES:
            # The consumer alone would seldom have rejected a message of this key.
            messages = await client.receive(target.name, max_messages=_ACTIVE_KEYS, wait=0)
            if messages:
                await client.nack(messages, reject=True)
            dead = await self._dead_offsets(client, target)
        to_purge = {offset for offset in dead if offset < deletion.bound}
        target.log.deletions.append(deletion)
        call = KeyCall(target.log)
        count = await client.delete_key(target.name, target.key, before=before, dead_letters=deletion.dead_letters)
        call.deleted(deletion, count)
        self._counters["deletions of keys"] += 1
        await self.read_key(client, target)
        if to_purge:
            if left := to_purge & await self._dead_offsets(client, target):
                raise ViolationError(f"{deletion} has left the dead letters {sorted(left)}")
            self._counters["dead letters of deleted keys"] += len(to_purge)

    async def _dead_offsets(self, client: AsyncClient, target: KeyTarget) -> set[int]:
        letters = await client.dead_letters(target.name)
        return {letter.offset for letter in letters if letter.key == target.key}

    async def read_from_start(self, client: AsyncClient, target: KeyTarget) -> None:
        async def read(reader: Reader[Message]) -> list[Message]:
            return [message async for message in reader]

        await self._check_pass(client, target, read)

    async def read_slowly(self, client: AsyncClient, target: KeyTarget) -> None:
        """Read the log one batch at a time, and overwrite the key whenever the reader nears the end."""

        async def overtake() -> int:
            start = len(target.log.messages)
            # The two without a key keep the removed message out of the request that the reader has sent ahead.
            for key in (None, None, target.key, target.key):
                await client.send_many(target.name, **self._messages.draw([key]))
            await self._delete(client, target, target.log.state(target.key).version)
            return start

        async def read(reader: Reader[Message]) -> list[Message]:
            reads = await reader._open()  # noqa: SLF001 - no option sets the size of a response.
            reads.read_bytes = 1
            messages = []
            starts = [await overtake()]
            async for message in reader:
                messages.append(message)
                if message.offset >= starts[-1]:
                    starts.append(await overtake())
                if len(starts) > _OVERTAKINGS_MAX:
                    raise ViolationError(f"a pass over {target.name!r} does not end: {starts}")
            self._counters["passes slower than a writer"] += 1
            return messages

        await self._check_pass(client, target, read)

    async def _check_pass(
        self, client: AsyncClient, target: KeyTarget, read: Callable[[Reader[Message]], Awaitable[list[Message]]]
    ) -> None:
        call = KeyCall(target.log)
        reader = client.reader(
            target.name, partition=target.partition, start="earliest", follow=False, skip_duplicates=False
        )
        try:
            async with reader:
                messages = await read(reader)
        except OffsetOutOfRange as gap:
            if call.has_met_trim:
                return
            raise ViolationError(f"a reader of {target.name!r} has met a gap: {gap}") from gap
        call.read_from_start(self._checked_offsets(target, messages))
        self._counters["passes beside removal"] += 1

    async def configure(self, client: AsyncClient, target: KeyTarget) -> None:
        await client.update_queue(target.name, **self.draw_options(target.name))

    async def trim(self, client: AsyncClient, target: KeyTarget) -> None:
        before = self._choose.randint(0, len(target.log.messages) * 3 // 4)
        target.log.may_trim_to = max(target.log.may_trim_to, before)
        await client.trim(target.name, before=before, partition=target.partition, force=True)

    async def consume(self, client: AsyncClient, target: KeyTarget) -> None:
        """Receive messages, and leave the first in flight, requeued or dead, for a removal to meet."""
        messages = await client.receive(target.name, max_messages=4, wait=0)
        for message in messages:
            self._messages.check(message)
        if messages[1:]:
            await client.ack(messages[1:])
        if messages and self._choose.randrange(3):
            await client.nack(messages[0], reject=not self._choose.randrange(2))

    def _checked_offsets(self, target: KeyTarget, messages: list[Message]) -> list[int]:
        for message in messages:
            if self._messages.check(message) != target.log.messages[message.offset].mark:
                raise ViolationError(f"{message!r:.300} was not committed at its offset")
        return [message.offset for message in messages]


class FailingJobs:
    """Makes the calls of one client. Errors that faults explain are left to the caller."""

    def __init__(self, messages: MarkedMessages, choose: random.Random) -> None:
        self._messages = messages
        self._choose = choose
        self._redrives = not choose.randrange(_REDRIVES_ONE_IN)
        self._dead: dict[int, object] = {}
        """The unique mark of each confirmed dead letter, by offset."""

    async def take_turn(self, client: AsyncClient) -> None:
        """Send a batch and handle it. Then list the dead letters, or redrive one."""
        choose = self._choose
        count = choose.randint(*_JOB_BATCH_MESSAGES)
        await client.send_many(FAILURES, **self._messages.draw([None] * count))
        await self._handle(client)
        if self._redrives and self._dead and not choose.randrange(_REDRIVE_TURN_ONE_IN):
            offset = choose.choice(list(self._dead))
            del self._dead[offset]
            await client.redrive(FAILURES, offsets=[(0, offset)])
        elif choose.randrange(2):
            await self.check_dead_letters(client)

    async def _handle(self, client: AsyncClient) -> None:
        jobs = await client.receive(FAILURES, max_messages=100, wait=0)
        marks = {job.offset: self._messages.check(job) for job in jobs}
        self._choose.shuffle(jobs)
        failures = self._choose.randint(1, _FAILURES_MAX)
        if succeeded := jobs[failures:]:
            await client.ack(succeeded)
        if failed := jobs[:failures]:
            await client.nack(failed, reject=True)
            self._dead |= {job.offset: marks[job.offset] for job in failed}

    async def check_dead_letters(self, client: AsyncClient) -> None:
        letters = await client.dead_letters(FAILURES, limit=LETTERS_MAX)
        marks = {letter.offset: self._messages.check(letter) for letter in letters}
        wrong = [offset for offset, mark in self._dead.items() if marks.get(offset) != mark]
        if wrong or len(marks) < len(letters):
            listed = [letter.offset for letter in letters]
            raise ViolationError(f"the dead letters {listed} lack or repeat some of {self._dead}")


class RemovalLoad(SideLoad):
    """Uses a queue of jobs and two logs. `key_logs` must listen to the cluster's commits."""

    name = feature_coverage.REMOVAL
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
                self._note_effect(name, feature_coverage.ERASURE)  # For the coverage table.

    # --- Coverage ------------------------------------------------------------------------------

    async def _observe(self) -> None:
        while not self._is_ending:
            await asyncio.sleep(_POLL_SECONDS)
            self._note_effects()
            if self._erasure is not None:
                self._erasure.note_deaths()

    def _note_effects(self) -> None:
        if (FAILURES, feature_coverage.SPLITTING) not in self.effects and self._has_split_jobs():
            self._note_effect(FAILURES, feature_coverage.SPLITTING)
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
