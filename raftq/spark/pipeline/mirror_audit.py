"""Compares a mirror with its source, message by message, on Spark executors."""

from collections import Counter
from dataclasses import dataclass
from functools import partial
from typing import Final, Literal, NamedTuple

from pyspark.sql import SparkSession

from raftq.client.reading.skipped import Skipped
from raftq.client.transport.queue_info import QueueInfo
from raftq.federation.mirrors.comparison import Comparison, dropped_copies
from raftq.federation.mirrors.first_pass import COMPLETE_FROM
from raftq.federation.mirrors.mirror import producer_name
from raftq.spark import tasks as spark_tasks
from raftq.spark.client import PipelineClient, producer_id
from raftq.spark.connection import Connection
from raftq.tasks import together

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
        unverified: Already removed by retention on one side.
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


class _Sides(NamedTuple):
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
    sides = _Sides(source, target, original, copy, producer_id(name))
    with spark_tasks.executors(spark, master, "raftq mirror audit") as executors:
        copied = dict(enumerate(target.call(lambda client: client.bounds(copy))))
        tasks = [
            (partition, offsets[at : at + _TASK_MESSAGES])
            for partition, offsets in copied.items()
            for at in range(0, len(offsets), _TASK_MESSAGES)
        ]
        results = executors.map(partial(_compare, sides), tasks)
    found, runs = Counter[str](), dict[int, list[range]]()
    holes = Counter[int]()
    for (partition, offsets), (counts, some) in zip(tasks, results, strict=True):
        found += counts
        holes[partition] += len(offsets) - counts.total()
        runs.setdefault(partition, []).extend(some)
    starts = target.call(lambda client: client.cursors(copy.name)).get(COMPLETE_FROM, {})
    skipped = source.call(partial(_skipped_offsets, original))
    for partition, offsets in held.items():
        closed_up = partial(_closed_up, skipped[partition])
        truncated = copied.get(partition, range(0)).start
        found += check_coverage(
            closed_up(offsets),
            list(map(closed_up, runs.get(partition, []))),
            truncated,
            holes[partition],
            complete_from=closed_up(range(starts.get(partition, 0))).stop,
        )
    dropped = target.call(lambda client: dropped_copies(client, copy))
    found["undeliverable"] = max(found["undeliverable"], dropped)
    return MirrorReport(**found)


async def _skipped_offsets(queue: QueueInfo, client: PipelineClient) -> list[Skipped]:
    return await together(client.skipped(queue, each) for each in range(len(queue.groups)))


def _closed_up(skipped: Skipped, offsets: range) -> range:
    """The offsets as if no promotion had skipped any, since the mirror leaves those out."""
    start, stop = offsets.start, offsets.stop
    return range(start - skipped.count_in(range(start)), stop - skipped.count_in(range(stop)))


def check_coverage(
    held: range, runs: list[range], truncated: int, holes: int = 0, *, complete_from: int = 0
) -> Counter[str]:
    """Whether `runs` of source offsets, after `truncated` removed copies, cover `held` once.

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


async def _compare(sides: _Sides, task: tuple[int, range]) -> tuple[Counter[str], list[range]]:
    partition, offsets = task
    async with sides.source.client() as source, sides.target.client() as target:
        comparison = Comparison(
            (source, sides.original),
            (target, sides.copy),
            partition=partition,
            producer=sides.producer,
        )
        return await comparison.run(offsets)
