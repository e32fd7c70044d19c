"""Checks that moving a federated queue to another cluster would lose nothing, before the move changes anything.

An exact move copies a part with all its state. Any other move publishes every
message again, so the target's options apply to it. The checks read the messages that would be copied, and try
those options on them.
"""

import asyncio
from collections import Counter
from collections.abc import AsyncGenerator, Mapping
from contextlib import aclosing
from operator import itemgetter
from typing import Any, Final, Literal

from raftq.base.batch import Batch, encode
from raftq.base.ids import Partition
from raftq.base.queue_options import ENCODING_OPTIONS, ORDER_OPTIONS
from raftq.base.reserved_names import UPSTREAM_CURSOR_PREFIX
from raftq.base.text.commands import queue_command
from raftq.base.wire import operations as ops
from raftq.client.partitions import StoredBatch
from raftq.client.reading.absent import united
from raftq.client.results import QueueDescription
from raftq.client.transport.queue_info import QueueInfo
from raftq.errors import InvalidArgument, QueueExists
from raftq.federation.copying.paging import PagedRanges
from raftq.federation.copying.partition import copied_columns
from raftq.federation.copying.publish_options import OptionHistory, PublishOptions
from raftq.federation.member import MemberClient
from raftq.federation.mirrors.holds import list_holds
from raftq.federation.moves.ending import find_queue
from raftq.federation.subscriptions import check_unfiltered

Load = Counter[tuple[int, str]]
"""What a target has to store, by partition and by the name of the limit."""

_TICK_SECONDS: Final = 1.0
"""Long enough for the source to notice that a message has expired."""
_SAME_IN_A_MERGE: Final = (*ORDER_OPTIONS, *ENCODING_OPTIONS)
_LENGTHS: Final = ("body_length", "key_length", "header_length")


class _LossError(Exception):
    """Says what would be lost, and what to do."""


async def check_move(
    name: str, sources: list[MemberClient], target: MemberClient, *, is_merge: bool, is_exact: bool, redrive: bool
) -> None:
    """Check the move of the parts on `sources`, in this order, to `target`.

    `is_exact`: the first part moves with its state, and the others are merged with it.

    Raises: InvalidArgument if it would lose something; QueueExists.
    """
    config, load = None, Load()
    if not is_merge and await target.run(find_queue(target, name)) is not None:
        raise QueueExists(f"cluster {target.name!r} has a queue {name!r} of its own")
    if is_merge or (is_exact and len(sources) > 1):
        first = target if is_merge else sources[0]
        present = await first.run(first.describe_queue(name))
        check_unfiltered(name, present.filters)
        config, [stats] = present.config, await first.queue_stats(name)
        for row in present.partitions:
            load[row.partition, "max_messages"] = max((s.depth for s in row.subscriptions.values()), default=0)
            load[row.partition, "max_bytes"] = stats.backlog_bytes // len(present.partitions)
    for source in sources:
        queue = await source.run(source.describe_queue(name))
        try:
            await _check_dependents(source, name)
            if is_exact and source is sources[0]:
                continue
            check_unfiltered(name, queue.filters)
            if await list_holds(source, name):  # A hold retains messages for a mirror.
                raise _LossError("it is mirrored; end that with `raftq mirror --remove`")
            _check_queue(queue, redrive=redrive)
            if config is not None:
                _check_merge(queue.config, config)
            config = queue.config if config is None else config
            info = await source.current_queue(name)
            for row in queue.partitions:
                has_dead = any(each.dead for each in row.subscriptions.values())
                await _PartitionCheck(source, info, row.partition, config, load).run(has_dead=has_dead)
        except _LossError as loss:
            raise InvalidArgument(f"queue {name!r} cannot leave cluster {source.name!r}: {loss}") from None


async def _check_dependents(source: MemberClient, name: str) -> None:
    """Refuse a queue that another queue or a mirror depends on, even for an exact move."""
    [stats] = await source.queue_stats(name)
    if others := stats.dead_letter_sources:
        raise _LossError(f"it takes the dead letters of {others[0]!r}; move that queue first")
    for cursor in await source.cursors(name):
        if cursor.startswith(UPSTREAM_CURSOR_PREFIX):
            raise _LossError(
                "it is a mirror's target, and the mirror would lose its position; end that with "
                "`raftq mirror --remove`, or if its source is gone, "
                f"`{queue_command('cursors', name, '--drop', cursor)}`"
            )


def _check_queue(queue: QueueDescription, *, redrive: bool) -> None:
    if queue.config.get("index_keys"):
        raise _LossError(
            "it has index_keys, and only an exact move keeps the versions of its keys; move it as an "
            "administrator of both clusters, to one that has no part of it"
        )
    if queue.config.get("ordering") == "timestamp":
        raise _LossError("it is ordered by timestamp, so the copies would arrive too late")
    if not redrive and any(each.dead for each in queue.subscriptions.values()):
        raise _LossError("it has dead letters; purge them, or pass --redrive to deliver them again")


def why_unreadable(page: ops.Unsettled, partition: int) -> str | None:
    """Why a copy would lack a message that the partition still delivers or keeps dead; None if it would not."""
    if "unreadable" not in page:
        return None
    return (
        f"retention has removed dead letters or unfinished messages such as {partition}/{page['unreadable']} "
        "for readers, so they cannot be published again; consume or purge them first"
    )


def expires_early(ends: list[int] | None, ttl: int, *, copied_at: int) -> bool:
    """Whether a queue with this `ttl` would end a copy before its message's time in `ends`. 0 and None are never."""
    return bool(ttl) and (not ends or not all(ends) or max(ends) > copied_at + ttl)


def _check_merge(source: Mapping[str, Any], target: Mapping[str, Any]) -> None:
    if any(each.get("retain") == "log" or "overflow" in each for each in (source, target)):
        raise _LossError("merging two parts would redeliver or drop messages; choose another cluster")
    for option in _SAME_IN_A_MERGE:
        if source.get(option) != target.get(option):
            raise _LossError(f"the parts differ in {option}; choose another cluster")
    if "ordering" in source and source.get("partitions") != target.get("partitions"):
        raise _LossError("the parts differ in partitions, so a key would be in two of them; choose another cluster")


class _PartitionCheck:
    """Checks one partition against the target's `config`, and adds its messages to `load`."""

    def __init__(
        self, source: MemberClient, queue: QueueInfo, partition: int, config: Mapping[str, Any], load: Load
    ) -> None:
        self._source = source
        self._queue = queue
        self._partition = partition
        self._config = config
        self._load = load
        self._options = PublishOptions.of(config)
        self._history = OptionHistory(self._options)
        """By offset, the delay and time to live that applied on the source at the publish."""
        self._is_log = config.get("retain") == "log"
        self._expired: list[range] = []
        """Offsets whose copies would be expired on arrival."""
        self._sizes = [0, 0]
        """Of a log from its first unacknowledged message on: bytes as stored, and as copied."""

    async def run(self, *, has_dead: bool) -> None:
        needed, page = await self._needed()
        if reason := why_unreadable(page, self._partition):
            raise _LossError(reason)
        self._history = OptionHistory.read(page)
        copied, unsettled_from = needed, needed[0].start if needed else page["end"]
        if self._is_log:
            first = (await self._source.bounds(self._queue))[self._partition].start
            copied = [range(first, page["end"])]
        async with aclosing(self._batches(copied)) as batches:
            async for stored, batch, part in batches:
                base, appended = stored.base_offset, self._history.wall_time(stored.log_time)
                self._check_lifetimes(batch, base, appended, part)
                self._check_sizes(batch, part)
                if self._config.get("retain_bytes") and base + part.stop > unsettled_from:
                    self._check_growth(stored, batch, part)
        if self._expired:
            await self._check_expired(has_dead=has_dead)

    async def _needed(self, field: Literal["ranges", "discarded"] = "ranges") -> tuple[list[range], ops.Unsettled]:
        """Every page of one field of `unsettled`, and the first response."""
        request = ops.UNSETTLED(start=0, name=self._queue.name, partition=self._partition)
        listed = await PagedRanges(itemgetter(field)).fetch(self._source, request)
        return listed.ranges, listed.pages[0]

    async def _batches(self, ranges: list[range]) -> AsyncGenerator[tuple[StoredBatch, Batch, slice], None]:
        """Each part of a batch that lies in `ranges`."""
        at, position = 0, None
        whole = range(ranges[0].start, ranges[-1].stop) if ranges else range(0)
        async with aclosing(self._source.raw_batches(self._queue, self._partition, whole)) as responses:
            async for response in responses:
                for stored in response:
                    batch, base = Batch(bytes(stored.data)), stored.base_offset
                    if self._is_log and position is not None and position < base:
                        await self._check_gap(range(position, base))
                    position = base + batch.count
                    while at < len(ranges) and ranges[at].start < position:
                        low, high = max(ranges[at].start, base), min(ranges[at].stop, position)
                        if low < high:
                            yield stored, batch, slice(low - base, high - base)
                        if ranges[at].stop > position:
                            break
                        at += 1

    async def _check_gap(self, gap: range) -> None:
        # The offsets that a standby's promotion has left out are no gap.
        offset = (await self._source.skipped(self._queue, self._partition)).first_from(gap.start)
        if offset >= gap.stop:
            return
        if (await self._source.bounds(self._queue))[self._partition].start <= offset:
            raise _LossError(
                "its history has gaps from before it became a log; set retain=until_settled to "
                "move only the unacknowledged messages"
            )

    def _check_lifetimes(self, batch: Batch, base: int, appended: int, part: slice) -> None:
        options, ttl = self._history.known_at(base), self._options.message_ttl_us
        now = self._source.wall_us()
        advice = "wait until they are gone, or remove message_ttl for the move"
        if options is None and ttl:
            raise _LossError(
                "its earlier options are not recorded, so some messages may be older "
                f"than its message_ttl and would expire early; {advice}"
            )
        ends = self._history.at(base).expiry(batch, appended, part)
        if expires_early(ends, ttl, copied_at=max(now, appended)):
            raise _LossError(
                f"some messages were sent before it had this message_ttl, and would expire early; {advice}"
            )
        for offset, end in enumerate(ends or (), base + part.start):
            if 0 < end <= now:
                continues = self._expired and self._expired[-1].stop == offset
                self._expired.append(range(self._expired.pop().start if continues else offset, offset + 1))

    async def _check_expired(self, *, has_dead: bool) -> None:
        """Refuse messages whose copies would expire on arrival, although the source still delivers them.

        A redriven message outlives its time to live on the source, but not as a copy.
        """
        config = self._config
        if self._is_log and config.get("dead_letter_queue") and config.get("on_expiry") != "discard":
            raise _LossError(
                "its expired history would reach the dead_letter_queue; set on_expiry=discard for the move"
            )
        await asyncio.sleep(_TICK_SECONDS)
        needed, _ = await self._needed()
        alive = _overlap(self._expired, needed)
        # A message that expires while it is delivered is marked, and discarded when it is requeued.
        marked = [] if has_dead else (await self._needed("discarded"))[0]
        if sum(map(len, alive)) > sum(map(len, _overlap(alive, marked))):
            raise _LossError(
                "it has messages or dead letters that are older than their time to live, and the "
                "copies would expire at once; consume or purge them first"
            )

    def _check_sizes(self, batch: Batch, part: slice) -> None:
        columns = (batch.column(name) for name in _LENGTHS)
        bodies, *others = (() if each is None else each[part] for each in columns)
        if (longest := max(bodies)) > self._options.max_message_bytes:
            raise _LossError(f"it has a message of {longest} bytes; raise max_message_bytes to that")
        added = {"max_messages": len(bodies), "max_bytes": sum(map(sum, (bodies, *others)))}
        for limit, amount in added.items():
            self._load[self._partition, limit] += amount
            if 0 < self._share(limit) < self._load[self._partition, limit]:
                raise _LossError(f"the messages to copy exceed {limit} on the target; raise it for the move")

    def _check_growth(self, stored: StoredBatch, batch: Batch, part: slice) -> None:
        """Refuse copies that exceed `retain_bytes`. They are larger, because each stores its own delay and expiry."""
        columns = copied_columns(batch, stored.log_time, self._history.at(stored.base_offset), part)
        copy = encode(
            queue=self._queue.id,
            partition=Partition(self._partition),
            compression=self._queue.compression,
            **columns._asdict(),
        )
        self._sizes[0] += len(stored.data)
        self._sizes[1] += len(copy)
        if self._sizes[1] > max(self._sizes[0], self._share("retain_bytes")):
            raise _LossError("the copies of its unacknowledged messages exceed retain_bytes; raise it for the move")

    def _share(self, limit: str) -> int:
        """This partition's part of a limit of the target; 0 is no limit."""
        partitions = max(self._config.get("partitions", 1), len(self._queue.groups))
        share, rest = divmod(self._config.get(limit, 0), partitions)
        return int(share + (self._partition < rest))


def _overlap(left: list[range], right: list[range]) -> list[range]:
    """The intersection of two ascending lists of disjoint ranges."""
    offsets = united((each.start, each.stop) for each in right)
    return [range(*part) for each in left for part in offsets.covered(each.start, each.stop)]
