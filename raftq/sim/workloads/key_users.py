"""The client calls of the simulator's removal workload (`removing.py`): writes, reads and deletions of keys.

They go to two logs from which messages are removed by key, and `checks/key_calls.py` checks each result.

`PROFILES` has a few keys and `keep_last`, and also a consumer. `CUSTOMERS` has `forget_keys` and trims, and
takes new keys throughout. Both get `delete_key`, and may have `retain_bytes`.
"""

import random
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final, NamedTuple

from raftq.base.placement.partitioner import partition_for
from raftq.client.client import AsyncClient
from raftq.client.consuming.reader import Reader
from raftq.client.message import Message
from raftq.errors import Conflict, OffsetOutOfRange
from raftq.sim.checks.appends import KeyRead
from raftq.sim.checks.key_calls import KeyCall
from raftq.sim.checks.key_logs import MARK_HEADER, Deletion, KeyLog
from raftq.sim.checks.replication import ViolationError
from raftq.sim.workloads.marked import MarkedMessages

PROFILES: Final = "profiles"
CUSTOMERS: Final = "customers"

_ACTIVE_KEYS: Final = 5
_BURSTS_PER_CUSTOMER: Final = 3
_BATCH_MESSAGES: Final = (2, 12)
_DEDUP_IDS: Final = 4
_KEEP_LAST: Final = (1, 1, 2, 3)
_OVERTAKINGS_MAX: Final = 6
"""A slow read of the whole log usually sees three rounds of its own writes. Other writers can cause a few more."""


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
            # Without `forget_keys`, a read that meets a trim need not show one instant (`checks/appends.py`).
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
