"""Builds the tables that the audits share, runs the audits, and summarizes what each found."""

import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Final, NamedTuple

import pyarrow as pa
from pyspark.sql import DataFrame, SparkSession
from pyspark.sql import functions as F  # noqa: N812

from raftq.ids import METADATA_GROUP
from raftq.past.kept_checks import differences
from raftq.spark.audits import (
    acknowledged,
    duplicates,
    integrity,
    lifecycle,
    offsets,
    order,
    replicas,
)
from raftq.spark.audits.activity import Activity
from raftq.spark.audits.history import CompactionHistory, read_history
from raftq.spark.audits.machine import machine
from raftq.spark.audits.moves import moves
from raftq.spark.audits.query_result import QueryResult
from raftq.spark.audits.released import released
from raftq.spark.audits.scanned_logs import Logs
from raftq.spark.files.columns import replica_columns
from raftq.spark.files.reader import TableScan
from raftq.spark.logs.copies import Choice, GroupCopies, choose, find_copies
from raftq.spark.logs.plan import PORTION_ENTRIES, Planned, by_group, portions
from raftq.spark.report import AUDITS, FINDINGS_MAX, AuditSummary, Finding
from raftq.spark.tables import ENTRIES, MESSAGES, REPLICAS, arrow_schema, schema_of, with_copies
from raftq.spark.tasks import Tasks, task_errors, task_frame

HEADERS: Final = (
    *("node", "group", "index", "kind", "commands", "bodies_released"),
    *("chain", "chain_ok", "marked", "error", "batches"),
)
"""The columns of `entries` that audits need. Batches are nested, so the logs are read once."""

_LIMITED: Final = frozenset({"offsets", "acknowledged", "duplicates", "order"})
"""Audits that get a note about compacted history; the others write their own."""

_BOUNDS: Final = "group long, queue long, partition long, released_index long, released long"
_LOADS: Final = "queue long, partition long, index long, chain binary"
_UNKEPT: Final = "queue long, partition long, start long, stop long"
_SHUFFLE: Final = "spark.sql.shuffle.partitions"

_AT_ONCE: Final = 3
"""Audits that run concurrently: Spark plans one while it computes another."""


class AuditTables(NamedTuple):
    """The inputs of the audits that are queries."""

    replicas: DataFrame
    entries: DataFrame
    batches: DataFrame
    ledger: DataFrame | None
    bounds: DataFrame | None
    """Retention bounds of partitions in compacted groups; None when there are none."""
    loads: DataFrame | None = None
    """The entries in which moves loaded a partition's state; None when nothing has moved."""
    unkept: DataFrame | None = None
    """Needed messages that no kept file has; None when no release has passed messages."""


@contextmanager
def audit_runner(
    spark: SparkSession,
    tasks: Tasks,
    logs: Logs,
    ledger: pa.Table | None,
    *,
    machine_entries_max: int,
    is_complete: bool,
) -> Iterator["AuditRunner"]:
    """Cache the log headers and size the session's shuffles for them, until the block ends."""
    planned = logs.planned
    named = (
        [] if ledger is None else ledger.group_by(["queue", "partition"]).aggregate([]).to_pylist()
    )
    history = read_history(planned, [(row["queue"], row["partition"]) for row in named], tasks)
    copies = find_copies(planned, logs.evidence.catalog, tasks, with_digests=True)
    bounds = history.bounds_after({each.group: each.activations() for each in copies})
    loads = [row for each in copies for row in each.loads()]
    unkept = [row for each in history.groups for row in each.unkept or ()]
    with task_errors(), ExitStack() as stack:
        entries = _headers(spark, tasks, planned, choose(copies)).cache()
        stack.callback(entries.unpersist)
        # This first query fills the cache.
        (size,) = entries.selectExpr("count(*) + sum(size(batches))").collect()[0]
        partitions = 1 + ((size or 0) + (0 if ledger is None else len(ledger))) // PORTION_ENTRIES
        stack.callback(spark.conf.set, _SHUFFLE, str(spark.conf.get(_SHUFFLE)))
        spark.conf.set(_SHUFFLE, partitions)
        listed = replica_columns(planned, arrow_schema(schema_of(REPLICAS)))
        in_entry = ("node", "group", "`index`", "chain", "chain_ok", "marked", "inline(batches)")
        tables = AuditTables(
            replicas=spark.createDataFrame(pa.Table.from_batches([listed])).coalesce(1),
            # The other rows only carry kept batches.
            entries=entries.where("chain is not null or error is not null").drop("batches"),
            batches=entries.selectExpr(*in_entry),
            ledger=None if ledger is None else spark.createDataFrame(ledger).coalesce(partitions),
            bounds=spark.createDataFrame(bounds, _BOUNDS).coalesce(1) if history.groups else None,
            loads=spark.createDataFrame(loads, _LOADS).coalesce(1) if copies else None,
            unkept=spark.createDataFrame(unkept, _UNKEPT).coalesce(1) if history.passing else None,
        )
        pool = ThreadPoolExecutor(_AT_ONCE)
        stack.callback(pool.shutdown, cancel_futures=True)
        yield AuditRunner(
            spark, tasks, pool, logs, history, copies, tables, machine_entries_max, is_complete
        )


def _headers(
    spark: SparkSession, tasks: Tasks, planned: Sequence[Planned], choice: Choice
) -> DataFrame:
    schema = with_copies(schema_of(ENTRIES, HEADERS))
    scan = TableScan(ENTRIES, arrow_schema(schema), choice=choice)
    work = [partial(scan.read, portion) for portion in portions(planned)]
    if tasks.spark is not None:
        return task_frame(spark, work, schema)
    batches = [batch for read in work for batch in read()]
    table = pa.Table.from_batches(batches) if batches else scan.schema.empty_table()
    return spark.createDataFrame(table).coalesce(max(len(work), 1))


@dataclass(frozen=True, slots=True)
class AuditRunner:
    """Runs audits on one set of logs."""

    spark: SparkSession
    tasks: Tasks
    pool: ThreadPoolExecutor
    logs: Logs
    history: CompactionHistory
    copies: list[GroupCopies]
    tables: AuditTables
    machine_entries_max: int
    ledger_is_complete: bool
    activity: Activity = field(default_factory=Activity)
    """Filled by the audits on events."""

    def count_messages(self) -> tuple[int, int]:
        """Messages in the longest replica of each group, and on all replicas."""
        chosen = F.sum(F.when(F.col("chosen"), F.col("count")))
        by_node = self.tables.batches.groupBy("node", "group").agg(chosen, F.sum("count")).collect()
        longest: dict[int, int] = {}
        for _, group, count, _ in by_node:
            longest[group] = max(longest.get(group, 0), count or 0)
        return sum(longest.values()), sum(count or 0 for *_, count in by_node)

    def start(self, names: Sequence[str]) -> dict[str, Callable[[], AuditSummary]]:
        """Start the audits, and return for each a function that waits for its summary."""
        on_events = [name for name in names if name in lifecycle.NAMES]
        replay = self.pool.submit(self._replay) if on_events else None
        return {
            name: partial(_summary_from, replay, name)
            if replay and name in on_events
            else self.pool.submit(self._timed, name).result
            for name in names
        }

    def _replay(self) -> tuple[list[lifecycle.GroupOutcome], float]:
        begun = time.monotonic()
        groups = by_group(one for one in self.logs.planned if one.group != METADATA_GROUP)
        outcomes = self.tasks.run(
            [partial(lifecycle.audit_group, each) for each in groups.values()]
        )
        for outcome in outcomes:
            self.activity.merge(outcome.activity)
        return outcomes, time.monotonic() - begun

    def _timed(self, name: str) -> AuditSummary:
        begun = time.monotonic()
        summary = self._run_audit(name)
        return replace(summary, seconds=time.monotonic() - begun)

    def _run_audit(self, name: str) -> AuditSummary:
        if name == "released":
            return _listed(name, *released(self.history))
        if name == "moves":
            planned, evidence = self.logs
            unknown = evidence.unknown_majorities
            result = moves(planned, self.copies, evidence.catalog, self.tasks, incomplete=unknown)
            return _listed(name, *result)
        if name == "machine":
            if not self.machine_entries_max:
                return skipped(name, "left out by request")
            found, checked, compared = machine(
                self.logs.planned, entries_max=self.machine_entries_max, tasks=self.tasks
            )
            return _listed(name, found, checked, {"digests_compared": compared})
        if name == "acknowledged" and self.tables.ledger is None:
            return skipped(name, "no ledger was given")
        summary = _collected(name, self._query(name))
        limits = self.history.limits(name) if name in _LIMITED else []
        different = self._compare_kept() if name == "replicas" else []
        return replace(
            summary,
            findings=(*different, *summary.findings, *limits)[:FINDINGS_MAX],
            violations=summary.violations + len(different),
            notes=summary.notes + len(limits),
        )

    def _compare_kept(self) -> list[Finding]:
        groups = {
            group: {one.node: (one.directory, one.replica, one.kept) for one in members}
            for group, members in by_group(self.logs.planned).items()
            if any(one.kept.ranges for one in members)
        }
        results = self.tasks.run([partial(differences, each) for each in groups.values()])
        return [
            Finding(replicas.NAME, False, None, group, *each)
            for group, found in zip(groups, results, strict=True)
            for each in found
        ]

    def _query(self, name: str) -> QueryResult:
        replica_table, entries, batches, ledger, bounds, loads, unkept = self.tables
        if name == "integrity":
            return integrity.integrity(replica_table, entries, batches)
        if name == "offsets":
            in_log = batches.where("chain is not null")
            return offsets.offsets(replica_table, in_log, ledger, bounds, self.history.passing)
        if name == "replicas":
            return replicas.replicas(replica_table, entries, self.logs.evidence.unknown_majorities)
        if name == "duplicates":
            return duplicates.duplicates(batches)
        if name == "order":
            return self._order()
        assert name == "acknowledged"
        assert ledger is not None
        compaction = None if bounds is None else acknowledged.Compaction(bounds, entries, unkept)
        return acknowledged.acknowledged(
            batches, ledger, compaction, loads=loads, is_complete=self.ledger_is_complete
        )

    def _order(self) -> QueryResult:
        """Messages are read only from queues whose batches are out of order."""
        batches = self.tables.batches
        suspects = order.suspicions(batches)
        queues = frozenset(row.queue for row in suspects.select("queue").distinct().collect())
        messages = None
        if queues:
            columns = ["node", "group", "queue", "partition", "producer", "epoch", "sequence"]
            schema = schema_of(MESSAGES, [*columns, "arrival", "offset", "key_hash"])
            scan = TableScan(MESSAGES, arrow_schema(schema), queues=queues, all_copies=True)
            work = [partial(scan.read, portion) for portion in portions(self.logs.planned)]
            messages = task_frame(self.spark, work, schema)
        return order.order(batches, suspects, messages)


def _summary_from(
    replay: Future[tuple[list[lifecycle.GroupOutcome], float]], name: str
) -> AuditSummary:
    outcomes, seconds = replay.result()
    found = [finding for each in outcomes for finding in each.findings if finding.audit == name]
    summary = _listed(name, found, sum(each.checked[name] for each in outcomes), {})
    return replace(
        summary, violations=sum(each.violations[name] for each in outcomes), seconds=seconds
    )


def _listed(name: str, found: list[Finding], checked: int, figures: dict[str, int]) -> AuditSummary:
    """The summary of an audit whose findings are all in `found`."""
    notes = sum(finding.is_note for finding in found)
    return replace(
        skipped(name, ""),
        checked=checked,
        violations=len(found) - notes,
        notes=notes,
        figures=figures,
        findings=tuple(sorted(found, key=_severity)[:FINDINGS_MAX]),
    )


def _collected(name: str, result: QueryResult) -> AuditSummary:
    """Collect an audit's findings and counts. That takes a second query only if there are very many."""
    first = result.findings.limit(FINDINGS_MAX + 1)
    *rows, total = first.unionByName(result.summary, allowMissingColumns=True).collect()
    found = [Finding(*row[: len(Finding._fields)]) for row in rows]
    summary = _listed(name, found[:FINDINGS_MAX], total.checked, total.figures)
    if len(found) <= FINDINGS_MAX:
        return summary
    counts = {row[0]: row[1] for row in result.findings.groupBy("is_note").count().collect()}
    return replace(summary, notes=counts.get(True, 0), violations=counts.get(False, 0))


def _severity(finding: Finding) -> tuple[bool, str, int]:
    return finding.is_note, finding.node or "", finding.offset or 0


def skipped(name: str, reason: str) -> AuditSummary:
    """The summary of an audit that did not run."""
    return AuditSummary(
        name=name,
        question=AUDITS[name].text,
        checked=0,
        unit=AUDITS[name].unit,
        violations=0,
        notes=0,
        seconds=0.0,
        figures={},
        findings=(),
        skipped=reason,
    )
