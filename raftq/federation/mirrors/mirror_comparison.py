"""Audits a mirror: compares the target's messages with the source's, by content and by whether they are delivered.

A mirrored batch's sequence number is its offset in the source, so the comparison reads the target
and then the source messages that it claims to be.
"""

from collections import Counter
from collections.abc import Iterator
from contextlib import aclosing
from operator import itemgetter
from typing import Any, Final, NamedTuple

from raftq.base.batch import Batch, read_header
from raftq.base.limits import DELAY_US_MAX, SECOND
from raftq.base.task_groups import together
from raftq.base.wire import operations as ops
from raftq.client.partitions import PartitionClient, StoredBatch
from raftq.client.transport.router_cache import QueueInfo
from raftq.federation.mirrors.republishing import NEAR_LIMIT_US
from raftq.federation.mirrors.retention_holds import partition_state
from raftq.federation.mirrors.source_records import Cancellations, DuplicateFinder, OptionHistory, PagedRanges

_CLOCK_SKEW_US: Final = 2 * SECOND


class _ComparedMessage(NamedTuple):
    """One message of either side. Times are microseconds since 1970, or 0 for none."""

    offset: int
    content: tuple[Any, ...]
    appended: int
    due: int
    expiry: int
    is_exact: bool
    """The options that it was published under are known, and so are `due` and `expiry`."""


class CopiedRun(NamedTuple):
    """Messages that have consecutive offsets on both sides."""

    source: range
    target: range


class _Undelivered(NamedTuple):
    """The target offsets of the copies that no consumer gets."""

    certain: set[int]
    uncertain: set[int]
    """One subscription has lost these, and another no longer knows whether it filtered them."""
    unreceived: set[int]
    """With filters, all that no subscription is known to get. Those that none wanted are no loss."""
    forgotten_below: int = 0
    """An unreceived copy below this offset may have been acknowledged."""


def _ending_of(copy: _ComparedMessage, undelivered: _Undelivered, folded_below: int) -> tuple[bool, bool]:
    """For a copy that should be withdrawn, return whether no consumer gets it, and whether that is only assumed."""
    if copy.offset < folded_below:
        return True, True
    is_unreceived = copy.offset in undelivered.unreceived
    return is_unreceived, is_unreceived and copy.offset < undelivered.forgotten_below


def _joined(runs: list[CopiedRun], run: CopiedRun) -> CopiedRun:
    """Return `run`, extended by the last of `runs` if it continues that one, which is then taken off."""
    if not runs:
        return run
    last = runs[-1]
    if last.source.stop != run.source.start or last.target.stop != run.target.start:
        return run
    runs.pop()
    return CopiedRun(source=range(last.source.start, run.source.stop), target=range(last.target.start, run.target.stop))


def _messages(stored: StoredBatch, history: OptionHistory) -> Iterator[_ComparedMessage]:
    """Yield a batch's messages. `history` has the queue's delay and time to live at each offset."""
    batch, base = Batch(bytes(stored.data)), stored.base_offset
    appended = history.wall_time(stored.log_time)
    columns = batch.bodies(), batch.keys(), batch.headers(), batch.times, batch.priorities
    options, none, everything = history.at(base), [0] * batch.count, slice(batch.count)
    due = options.due(batch, appended, everything) or none
    expiry = options.expiry(batch, appended, everything) or none
    is_exact = history.known_at(base) is not None
    for at, content in enumerate(zip(*columns, strict=True)):
        yield _ComparedMessage(base + at, content, appended, due[at], expiry[at], is_exact)


def _has_same_times(original: _ComparedMessage, copy: _ComparedMessage) -> bool:
    if not (original.is_exact and copy.is_exact):
        return copy.due != copy.appended + DELAY_US_MAX  # It waits for a cancellation.
    delay = max(copy.due, copy.appended) - max(original.due, copy.appended)
    # Such a copy is sent with a delay, so its due time depends on the clocks of the mirror and the target.
    is_near_limit = copy.due - copy.appended >= DELAY_US_MAX - NEAR_LIMIT_US
    tolerance = NEAR_LIMIT_US if is_near_limit else _CLOCK_SKEW_US
    return abs(delay) <= tolerance and abs(copy.expiry - original.expiry) <= _CLOCK_SKEW_US


async def dropped_copies(target: PartitionClient, queue: QueueInfo) -> int:
    """How many messages overflow has discarded, also those that are no longer stored."""
    pages = await together(
        target.call(ops.UNDELIVERED(name=queue.name, partition=partition, start=0))
        for partition in range(len(queue.groups))
    )
    return sum(page["dropped"] for page in pages)


class MirrorComparison:
    """Compares one partition of a mirror's target with its source. `producer` is the mirror's producer id."""

    def __init__(
        self,
        source: tuple[PartitionClient, QueueInfo],
        target: tuple[PartitionClient, QueueInfo],
        *,
        partition: int,
        producer: int,
    ) -> None:
        self._source, self._original = source
        self._target, self._copy = target
        self._partition = partition
        self._producer = producer
        self._now = self._source.wall_us()
        self._duplicates = DuplicateFinder(*source, partition)

    async def run(self, offsets: range) -> tuple[Counter[str], list[CopiedRun]]:
        """The findings in these offsets of the target, and the runs of copies in them.

        Copies that the target no longer retains have no finding.
        """
        found, runs = Counter[str](), list[CopiedRun]()
        page = await partition_state(self._target, self._copy.name, self._partition)
        history = OptionHistory.read(page)
        async with aclosing(self._target.stretches(self._copy, self._partition, offsets)) as stretches:
            async for stretch in stretches:  # A range of offsets, with its batches and deletions.
                copies: dict[int, _ComparedMessage] = {}
                for stored in stretch.batches:
                    header = read_header(stored.data)
                    messages = list(_messages(stored, history))
                    base = stored.base_offset
                    spanned = stretch.offsets
                    wanted = range(max(base, spanned.start), min(base + header.count, spanned.stop))
                    for part in stretch.removed.around(wanted):
                        if header.producer != self._producer:
                            found["foreign"] += len(part)  # The mirror has not written them.
                            continue
                        first = header.sequence + part.start - base
                        some = messages[part.start - base : part.stop - base]
                        copies.update(enumerate(some, first))
                        run = CopiedRun(source=range(first, first + len(part)), target=part)
                        runs.append(_joined(runs, run))
                if copies:
                    ended = await self._undelivered(copies)
                    found += await self._look_up(copies, ended, page.get("folded_below", 0))
        return found, runs

    async def _undelivered(self, copies: dict[int, _ComparedMessage]) -> _Undelivered:
        offsets = [each.offset for each in copies.values()]
        start, stop = min(offsets), max(offsets) + 1
        request = ops.UNDELIVERED(start=start, name=self._copy.name, partition=self._partition)
        listed = await PagedRanges(itemgetter("ranges"), start, stop).fetch(self._target, request)
        certain = set[int]().union(*listed.ranges)
        first_page = listed.pages[0]

        async def offsets_in(field: str) -> set[int]:
            paged = PagedRanges(lambda page: page.get(field, ()), start, stop)
            if any(field in page for page in listed.pages):
                await paged.fetch(self._target, request)
            return set[int]().union(*paged.ranges)

        return _Undelivered(
            certain=certain,
            uncertain=await offsets_in("possible") - certain,
            unreceived=await offsets_in("unreceived"),
            forgotten_below=first_page.get("forgotten_below", 0),
        )

    async def _look_up(
        self, copies: dict[int, _ComparedMessage], undelivered: _Undelivered, folded_below: int
    ) -> Counter[str]:
        """Compare the copies with their originals, and count the findings.

        Below the offset `folded_below`, the target may no longer know which copies it discarded.
        """
        source, queue, partition = self._source, self._original, self._partition
        found, offsets = Counter[str](), range(min(copies), max(copies) + 1)
        page = await partition_state(source, queue.name, partition)
        history = OptionHistory.read(page)
        source_folded_below = page.get("folded_below", 0)
        cancellations = Cancellations(source, queue.name, partition)
        await cancellations.find(offsets.start, offsets.stop)
        async for stretch in source.stretches(queue, partition, offsets):
            removed = stretch.removed
            spanned = stretch.offsets
            duplicates = await self._duplicates.among(stretch.batches, spanned, history, removed)
            withdrawn = duplicates | cancellations.pending
            for stored in stretch.batches:
                for original in _messages(stored, history):
                    if original.offset in removed or original.offset not in spanned:
                        continue
                    if (copy := copies.pop(original.offset, None)) is not None:
                        is_withdrawn = original.offset in withdrawn
                        has_ended = copy.offset in undelivered.certain
                        is_assumed = False
                        if has_ended and not is_withdrawn:
                            is_withdrawn = is_assumed = original.offset < source_folded_below
                        elif is_withdrawn and not has_ended:
                            has_ended, is_assumed = _ending_of(copy, undelivered, folded_below)
                        states = {"is_withdrawn": is_withdrawn, "has_ended": has_ended}
                        can_follow = cancellations.may_be_ready and original.offset in cancellations.pending
                        finding = self._finding(original, copy, can_follow=can_follow, **states)
                        if copy.offset in undelivered.uncertain and original.content == copy.content:
                            finding = "unverified"
                        found["unverified" if is_assumed and finding == "matched" else finding] += 1
        if copies:
            held, jumps = await source.extent(queue, partition)
            skipped = await source.skipped(queue, partition)
            for offset in copies:
                has_existed = offset < held.stop and offset not in skipped and not jumps.covers(offset)
                found["unverified" if has_existed else "foreign"] += 1
        return found

    def _finding(
        self,
        original: _ComparedMessage,
        copy: _ComparedMessage,
        *,
        is_withdrawn: bool,
        has_ended: bool,
        can_follow: bool,
    ) -> str:
        """Classify one copy against its original.

        `is_withdrawn`: the source discarded the message as a duplicate, or cancelled it.
        `has_ended`: no consumer of the target gets the copy.
        `can_follow`: the mirror will cancel the copy even if that is ready.
        """
        if original.content != copy.content:
            return "different"
        has_expired = 0 < original.expiry <= self._now + _CLOCK_SKEW_US
        if is_withdrawn and not has_expired:
            if has_ended:
                return "matched"
            return "behind" if can_follow or copy.due > self._now else "different"
        if has_ended:
            return "expired" if has_expired else "undeliverable"
        return "matched" if is_withdrawn or _has_same_times(original, copy) else "different"
