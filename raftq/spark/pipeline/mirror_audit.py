"""Compares a queue that a mirror has copied from another cluster with its source, on Spark executors.

Tasks compare each message in a range of the target with its original, and return the runs of consecutive source
offsets that they found copied. The driver then checks that those runs cover the source exactly once.
"""

from bisect import bisect_left
from collections import Counter
from dataclasses import dataclass
from functools import partial
from itertools import accumulate
from typing import Final, Literal, NamedTuple

from pyspark.sql import SparkSession

from raftq.base.jumps import NO_JUMPS, Jumps
from raftq.base.reserved_names import MIRRORED_FROM_CURSOR
from raftq.base.task_groups import together
from raftq.client.reading.absent_offsets import NO_OFFSETS, OffsetSet, united
from raftq.client.transport.router_cache import QueueInfo
from raftq.federation.mirrors.mirror_comparison import CopiedRun, MirrorComparison, dropped_copies
from raftq.federation.mirrors.queue_mirror import producer_name
from raftq.spark import task_runner as spark_tasks
from raftq.spark.cluster_connection import Connection, PipelineClient, producer_id

_TASK_MESSAGES: Final = 1_000_000


@dataclass(frozen=True, slots=True)
class MirrorReport:
    """Numbers of messages, by finding.

    Attributes:
        matched: Equal in body, key, headers, timestamp, priority, delay and lifetime, and either
            deliverable on the target, or a duplicate or cancelled on both sides.
        different: Copied with other content or times, or deliverable only on the target.
        missing: Skipped by the mirror.
        duplicated: Copied again or out of order.
        foreign: In the target, but not from this mirror.
        behind: In the source when the audit began, and not copied or cancelled yet.
        unverified: Already removed on one side, by retention or by key. Or discarded by one of the
            target's subscriptions, while another no longer knows whether it filtered the message.
        undeliverable: Copied, but discarded by the target before a consumer got it.
        expired: Copied, but past the lifetime that it had in the source.
    """

    matched: int = 0
    different: int = 0
    missing: int = 0
    duplicated: int = 0
    foreign: int = 0
    behind: int = 0
    unverified: int = 0
    undeliverable: int = 0
    expired: int = 0

    @property
    def verdict(self) -> Literal["match", "mismatch", "behind", "inconclusive"]:
        if self.different or self.missing or self.duplicated or self.foreign or self.undeliverable:
            return "mismatch"
        if self.behind:
            return "behind"
        return "inconclusive" if (self.unverified or self.expired) and not self.matched else "match"


class _MirrorEndpoints(NamedTuple):
    source: Connection
    target: Connection
    original: QueueInfo
    copy: QueueInfo
    producer: int


def audit_mirror(
    source: Connection,
    target: Connection,
    queue: str,
    target_queue: str | None = None,
    *,
    spark: SparkSession | None = None,
    master: str = spark_tasks.DEFAULT_MASTER,
) -> MirrorReport:
    """Compare `queue` on `source` with `target_queue` (by default the same name) on `target`.

    It runs in the session `spark`, or in a new one on `master`. Raises: QueueNotFound.
    """
    spark_tasks.refuse_connect(spark, master, "a mirror audit")
    original = source.call(lambda client: client.queue_info(queue))
    copy = target.call(lambda client: client.queue_info(target_queue or queue))
    name = source.call(lambda client: producer_name(client, original))
    held = dict(enumerate(source.call(lambda client: client.bounds(original))))
    sides = _MirrorEndpoints(source, target, original, copy, producer_id(name))
    with spark_tasks.executors(spark, master, "raftq mirror audit") as executors:
        extents = target.call(lambda client: client.extents(copy))
        copied = {partition: extent.held for partition, extent in enumerate(extents)}
        tasks = [
            (partition, range(at, min(at + _TASK_MESSAGES, stop)))
            for partition, (offsets, jumps) in enumerate(extents)
            for start, stop in jumps.missing(offsets.start, offsets.stop)
            for at in range(start, stop, _TASK_MESSAGES)
        ]
        results = executors.map(partial(_compare, sides), tasks)
    found = Counter[str]()
    runs = dict[int, list[CopiedRun]]()
    holes = Counter[int]()
    for (partition, offsets), (counts, some) in zip(tasks, results, strict=True):
        found += counts
        holes[partition] += len(offsets) - counts.total()
        runs.setdefault(partition, []).extend(some)
    starts = target.call(lambda client: client.cursors(copy.name)).get(MIRRORED_FROM_CURSOR, {})
    # These follow the comparison, so they have whatever it found removed.
    left_out = source.call(partial(_left_out, original, held))
    removed_copies = target.call(partial(_removed, copy, copied))
    for partition, offsets in held.items():
        copies, jumps = extents[partition] if partition < len(extents) else (range(0), NO_JUMPS)
        # The target's offsets are renumbered without its jumps, which would pass for removed copies.
        removed = (_without_jumps(range(*each), jumps) for each in removed_copies.get(partition, NO_OFFSETS).ranges)
        found += check_partition(
            _PartitionOffsets(offsets, left_out[partition]),
            _PartitionOffsets(_without_jumps(copies, jumps), united((each.start, each.stop) for each in removed)),
            [run._replace(target=_without_jumps(run.target, jumps)) for run in runs.get(partition, [])],
            holes=holes[partition],
            complete_from=starts.get(partition, 0),
        )
    dropped = target.call(lambda client: dropped_copies(client, copy))
    found["undeliverable"] = max(found["undeliverable"], dropped)
    return MirrorReport(**found)


def _without_jumps(offsets: range, jumps: Jumps) -> range:
    return range(jumps.messages_between(0, offsets.start), jumps.messages_between(0, offsets.stop))


async def _removed(queue: QueueInfo, held: dict[int, range], client: PipelineClient) -> dict[int, OffsetSet]:
    removed = await together(client.removed(queue, *partition) for partition in held.items())
    return dict(zip(held, removed, strict=True))


async def _left_out(queue: QueueInfo, held: dict[int, range], client: PipelineClient) -> dict[int, OffsetSet]:
    """The source offsets that a mirror need not copy, by partition."""
    absent = await together(client.absent(queue, *partition) for partition in held.items())
    return {partition: each.offsets() for partition, each in zip(held, absent, strict=True)}


class _PartitionOffsets:
    """The retained offsets (`held`) of one partition, and those that the audit leaves out."""

    def __init__(self, held: range, left_out: OffsetSet) -> None:
        self.held = held
        self._ranges = left_out.ranges
        self._starts = [start for start, _ in self._ranges]
        self._totals = list(accumulate((stop - start for start, stop in self._ranges), initial=0))

    def closed_up(self, offsets: range) -> range:
        """Renumber offsets as if those that are left out had never been assigned."""
        return range(self._rank(offsets.start), self._rank(offsets.stop))

    def count_left_out(self, offsets: range) -> int:
        return len(offsets) - len(self.closed_up(offsets))

    def _rank(self, offset: int) -> int:
        begun = bisect_left(self._starts, offset)
        if not begun:
            return offset
        _, last_stop = self._ranges[begun - 1]
        return offset - self._totals[begun] + max(last_stop - offset, 0)


def check_partition(
    source: _PartitionOffsets, target: _PartitionOffsets, runs: list[CopiedRun], *, holes: int, complete_from: int
) -> Counter[str]:
    """Check that the copies cover the source once. `holes` counts the target's offsets without a finding.

    A copy that the target has removed by key can stand for a message that the source still has, but only
    between the same neighbors. Otherwise the many superseded copies would hide any message that is missing.
    """
    unchecked = max(holes - target.count_left_out(target.held), 0)
    end = CopiedRun(source=range(source.held.stop, source.held.stop), target=range(target.held.stop, target.held.stop))
    source_position = source.held.start
    target_position = target.held.start
    covered = []
    removed_only_on_target = 0
    for run in [*runs, end]:
        uncovered = source.closed_up(range(source_position, run.source.start))
        removed = target.count_left_out(range(target_position, run.target.start))
        if explained := uncovered[:removed]:
            covered.append(explained)
            removed_only_on_target += len(explained)
        if run is not end:
            covered.append(source.closed_up(run.source))
        source_position = max(source_position, run.source.stop)
        target_position = run.target.stop
    found = check_coverage(
        source.closed_up(source.held),
        covered,
        target.held.start,
        unchecked,
        complete_from=source.closed_up(range(complete_from)).stop,
    )
    return found + Counter(unverified=removed_only_on_target)


def check_coverage(
    held: range, runs: list[range], truncated: int, holes: int = 0, *, complete_from: int = 0
) -> Counter[str]:
    """Check that `runs` of source offsets, after `truncated` removed copies, cover the `held` offsets once.

    `holes` counts the copies that were removed between or after the runs.
    Gaps below `complete_from` are older than the mirror.
    """
    found = Counter(unverified=truncated + holes)
    position = min(held.start + truncated, runs[0].start if runs else held.stop)
    for run in runs:
        found["missing"] += max(run.start - max(position, complete_from), 0)
        found["duplicated"] += max(min(run.stop, position) - run.start, 0)
        position = max(position, run.stop)
    found["behind"] = max(held.stop - max(position, complete_from), 0)
    for finding in ("missing", "behind"):
        explained = min(found[finding], holes)
        found[finding] -= explained
        holes -= explained
    return +found


async def _compare(sides: _MirrorEndpoints, task: tuple[int, range]) -> tuple[Counter[str], list[CopiedRun]]:
    partition, offsets = task
    async with sides.source.client() as source, sides.target.client() as target:
        comparison = MirrorComparison(
            (source, sides.original), (target, sides.copy), partition=partition, producer=sides.producer
        )
        return await comparison.run(offsets)
