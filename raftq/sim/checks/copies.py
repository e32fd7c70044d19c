"""Checks a restored, promoted or recovered queue through the public client, against its original's history.

The copy must hold a committed prefix of each partition. Readers, a new subscription, `read_key` and the
versions must all agree on that prefix. A log has every retained message of it. Another queue may lack
the settled ones, so it must only have nothing else. Check a copy that nobody else uses.
"""

from collections.abc import AsyncIterator, Iterable, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from raftq.client.client import AsyncClient
from raftq.client.message import Message
from raftq.errors import Conflict, OffsetOutOfRange
from raftq.sim.checks.replication import ViolationError

_SUBSCRIPTION: Final = "copy-check"
_QUIET_SECONDS: Final = 0.3
"""A subscription that has delivered nothing for this long is taken for empty."""


class Record(NamedTuple):
    """A committed message that is no duplicate."""

    partition: int
    offset: int
    key: bytes | None
    body: bytes

    @classmethod
    def of(cls, message: Message) -> "Record":
        return cls(message.partition, message.offset, message.key, message.body)


class CopyCheck:
    """One queue on one cluster. Its methods raise ViolationError, and the client's errors.

    Args:
        client: A client of the cluster that has the copy.
        queue: The copy's name.
        committed: All that the original has committed, including what it has trimmed since.
        ends: The offset at which each partition's prefix ends, as a promotion reports it. By default
            that is the copy's next offset.
    """

    def __init__(
        self,
        client: AsyncClient,
        queue: str,
        committed: Iterable[Record],
        *,
        ends: Sequence[int] | None = None,
    ) -> None:
        self._client, self._queue, self._ends = client, queue, ends
        self.history = sorted(committed)
        """After `check`, the copy's own history. Pass it to the check of a copy of this copy."""
        self._keys = sorted({each.key for each in self.history if each.key})
        """They include those whose messages are all beyond the prefix."""

    async def check(self, *, delivers_all: bool = True) -> None:
        """Without `delivers_all`, a log's subscription may lack messages, as with delays or a time to live."""
        described = await self._client.describe_queue(self._queue)
        ends = self._ends or [each.next_offset for each in described.partitions]
        self.history = [each for each in self.history if each.offset < ends[each.partition]]
        self._ends = None
        firsts = [each.first_offset for each in described.partitions]
        retained = [each for each in self.history if each.offset >= firsts[each.partition]]
        is_log = described.config.get("retain") == "log"

        read = [each async for each in self._read(len(ends), allows_gaps=not is_log)]
        self._compare("a reader", read, retained if is_log else self.history, is_whole=is_log)
        received = await self._receive()
        self._compare("a subscription", received, retained, is_whole=is_log and delivers_all)
        for key in self._keys if described.config.get("index_keys") else ():
            found = await self._client.read_key(self._queue, key)
            of_key = [each for each in retained if each.key == key]
            records = list(map(Record.of, found.messages))
            self._compare(f"read_key of {key!r}", records, of_key, is_whole=is_log)
            if found.version != (version := self._version(key)):
                raise ViolationError(
                    f"key {key!r} of {self._queue!r} has version {found.version}, not {version}"
                )

    async def write(self, body: bytes) -> None:
        """After `check`, add a message to each key. With `index_keys`, only its current version may match."""
        client, queue = self._client, self._queue
        is_indexed = (await client.get_queue(queue)).config.get("index_keys")
        for key in self._keys or [b"key"]:
            if is_indexed:
                await self._append_outdated(key)
                expected = {key: self._version(key)}
                [receipt] = await client.append(queue, [body], keys=key, expected_versions=expected)
            else:
                receipt = await client.send(queue, body, key=key)
            earlier = [each.offset for each in self.history if each.partition == receipt.partition]
            if receipt.offset <= max(earlier, default=-1):
                raise ViolationError(f"{queue!r} has given out an offset again: {receipt}")
            self.history.append(Record(receipt.partition, receipt.offset, key, body))
        self.history.sort()

    async def _append_outdated(self, key: bytes) -> None:
        outdated = 0 if self._version(key) is None else None
        with suppress(Conflict):
            await self._client.append(
                self._queue, [b"outdated"], keys=key, expected_versions={key: outdated}
            )
            raise ViolationError(f"key {key!r} of {self._queue!r} has matched version {outdated}")

    def _version(self, key: bytes) -> int | None:
        return max((each.offset for each in self.history if each.key == key), default=None)

    async def _read(self, partitions: int, *, allows_gaps: bool) -> AsyncIterator[Record]:
        for partition in range(partitions):
            reader = self._client.reader(
                self._queue, partition=partition, follow=False, skip_duplicates=True
            )
            is_read = False
            while not is_read:
                try:
                    async for message in reader:
                        yield Record.of(message)
                    is_read = True
                except OffsetOutOfRange as gap:
                    if not allows_gaps:
                        raise ViolationError(f"a reader of a log has met a gap: {gap}") from gap

    async def _receive(self) -> list[Record]:
        """From a subscription of its own, so that the others stay as they are."""
        client, queue, found = self._client, self._queue, list[Record]()
        await client.subscribe(queue, _SUBSCRIPTION, start="earliest")
        while messages := await client.receive(
            queue, subscription=_SUBSCRIPTION, max_messages=1_000, wait=_QUIET_SECONDS
        ):
            found += map(Record.of, messages)
            await client.ack(messages)
        await client.unsubscribe(queue, _SUBSCRIPTION)
        return sorted(found)

    def _compare(
        self, source: str, found: list[Record], expected: list[Record], *, is_whole: bool
    ) -> None:
        where = f"in {self._queue!r}, {source}"
        if foreign := set(found).difference(expected):
            raise ViolationError(f"{where} has {min(foreign)!r:.200}, which is not in the prefix")
        if is_whole and (lacking := set(expected).difference(found)):
            raise ViolationError(f"{where} lacks {min(lacking)!r:.200}")
        if found != sorted(set(found)):
            raise ViolationError(f"{where} has a message twice, or out of order")
