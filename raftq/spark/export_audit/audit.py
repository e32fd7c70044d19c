"""Runs `raftq audit --export`: lists the rows, compares them with the source and the ledgers, and reports."""

import os
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final, TypeVar

import numpy as np

from raftq.base.connection_variables import read_keys
from raftq.base.ids import QueueId
from raftq.base.limits import MIB, OFFSET_MAX
from raftq.base.text.plurals import counted
from raftq.client.reading.absent import OffsetSet
from raftq.client.transport.queue_info import QueueInfo
from raftq.errors import InvalidArgument, QueueNotFound
from raftq.past.coverage import Coverage
from raftq.spark import tasks as spark_tasks
from raftq.spark.engines import engine_for_master, engine_for_session
from raftq.spark.export_audit import senders
from raftq.spark.export_audit.comparison import ComparisonSettings, Evidence, SplitTask, compare
from raftq.spark.export_audit.folder import ParquetFolder, open_folder
from raftq.spark.export_audit.offset_runs import OffsetRuns
from raftq.spark.export_audit.report import FIGURES, LEDGER_FIGURES, ExportAuditReport, PartitionResult, RowFinding
from raftq.spark.export_audit.rows import COLUMN_TYPES, ListedRows, RowGroup, Survey, survey
from raftq.spark.export_audit.verdict import ExportClaims, Judgement, PartitionCase, SourceFacts
from raftq.spark.ledger import Ledgers, read_ledgers
from raftq.spark.pipeline.recordings.export_files import ExportedPartition
from raftq.spark.pipeline.recordings.live_partition import LivePartition
from raftq.spark.pipeline.recordings.recording import Failures, InputSplit, QueuePartition, Recording
from raftq.spark.pipeline.recordings.sources import Source, open_recording
from raftq.spark.time_span import Moment, TimeSpan

if TYPE_CHECKING:
    from pyspark.sql import SparkSession

Item = TypeVar("Item")

_SMALL_BYTES: Final = 16 * MIB
_PIECE_MESSAGES: Final = 500_000
_TASK_SENDS: Final = 500_000
_TASKS_PER_SLOT: Final = 4
_NEEDED: Final = frozenset({"queue_name", "partition", "offset", "body"})
_OF_SOURCE: Final = _NEEDED | {"key", "headers", "timestamp"}
_OF_EVERY_EXPORT: Final = _OF_SOURCE | {"raw_headers", "log_time", "priority", "dedup_hash", "date"}


def audit_export(
    export: str | Path,
    source: Source,
    *,
    queues: Sequence[str] = (),
    since: Moment | None = None,
    until: Moment | None = None,
    ledger: str | Path | Sequence[str | Path] = (),
    allow_partial: bool = False,
    engine: str = "auto",
    spark: "SparkSession | None" = None,
    master: str = "local[2]",
    progress: spark_tasks.Progress = spark_tasks.no_progress,
) -> ExportAuditReport:
    """Check that an export has every message of its range exactly once and unchanged.

    Args:
        export: The directory or `s3://BUCKET/PREFIX` of an export, or of Parquet files with the source's columns.
        source: A cluster's URL or `Connection`, a log archive, data directories or a backup.
        queues: The queues to check; by default all that the export has.
        since: The log time at which the range begins, in place of the export's own start: a datetime, ISO 8601,
            seconds since 1970, or a duration before now such as "24h".
        until: The log time before which it ends, in place of the export's own end.
        ledger: One or more ledgers of acknowledged publishes.
        allow_partial: Pass although evidence is missing, unless nothing could be compared.
        engine: "spark", "in-process", or "auto", which chooses by the export's size.
        spark: The session to run on. Without one, a session is started and stopped if it is needed.
        master: The Spark master of that session.
        progress: Called with a description, the work done and the total.

    Raises:
        InvalidArgument: The folder has no rows with the source's columns, or the source is an export.
        Busy: A file was removed during the audit.
        RaftqError: The source or the manifest cannot be read (ConnectionFailed, AccessDenied, Corrupted).
    """
    begun = time.monotonic()
    engine = engine_for_session(engine, spark) if spark else engine_for_master(engine, master)
    span = TimeSpan.parse(since, until)
    queues = [queues] if isinstance(queues, str) else queues
    ledger_paths = [ledger] if isinstance(ledger, str | Path) else ledger
    ledgers = read_ledgers(ledger_paths) if ledger_paths else None
    folder = open_folder(export)
    if engine == "auto":
        engine = "in-process" if sum(each.size for each in folder.files) < _SMALL_BYTES else "spark"
    with ExitStack() as stack:
        tasks = spark_tasks.IN_PROCESS
        if engine == "spark":
            progress("starting Spark", 0, 2)
            tasks = stack.enter_context(spark_tasks.executors(spark, master, "raftq export audit"))
        progress("listing the rows", 0, 2)
        surveyed = _survey(tasks, folder, queues)
        listed = _by_partition(folder, surveyed, queues)
        # The source is opened last, so that a running cluster has every message that has a row.
        names = queues or sorted({*(folder.manifest.queues if folder.manifest else (name for name, _ in listed))})
        audit = _ExportAudit(folder, surveyed, listed, names, _open_source(source, names), span, ledgers)
        progress("comparing", 1, 2)
        evidence = audit.compare(tasks)
    judged = audit.judge(evidence)
    strays = list(audit.strays())
    totals = sum((each.figures for each in judged), Counter[str]())
    totals.update(dict.fromkeys(("rows", "extra"), sum(each.count for each in strays)))
    unproved = [] if totals["compared"] else ["no row could be compared with the source"]
    if ledgers and not totals["confirmed"]:
        unproved.append("no row could be confirmed by the ledger")
    doubts = [*unproved, *(text for each in judged for text in each.doubts)]
    return ExportAuditReport(
        export=str(folder.root),
        source=audit.recording.name,
        figures={name: totals[name] for name in (*FIGURES, *(LEDGER_FIGURES if ledgers else ()))},
        partitions=tuple(PartitionResult(*each.key, each.offsets, each.figures) for each in judged),
        findings=(*strays, *(finding for each in judged for finding in each.findings)),
        columns=tuple(name for name in audit.columns if all(name in own for own in surveyed.columns.values())),
        coverage=Coverage(missing=tuple(doubts)).plus(audit.coverage(evidence)),
        is_proof=not unproved,
        allow_partial=allow_partial,
        engine=engine,
        seconds=time.monotonic() - begun,
    )


def _shares(items: Sequence[Item], weight: Callable[[Item], int], tasks: spark_tasks.TaskRunner) -> list[list[Item]]:
    """Divide items among tasks, with about the same weight for each."""
    shares: list[list[Item]] = [[] for _ in range(min(len(items), _TASKS_PER_SLOT * tasks.slots))]
    weights = [0] * len(shares)
    for item in sorted(items, key=weight, reverse=True):
        lightest = weights.index(min(weights))
        shares[lightest].append(item)
        weights[lightest] += weight(item) + 1
    return shares


def _survey(tasks: spark_tasks.TaskRunner, folder: ParquetFolder, queues: Sequence[str]) -> Survey:
    only_queue = queues[0] if len(queues) == 1 and not folder.manifest else None
    whole = Survey()
    shares = _shares(folder.files, lambda file: file.size, tasks)
    for part in tasks.run([partial(survey, files, only_queue) for files in shares]):
        whole.listed += part.listed
        whole.columns |= part.columns
        whole.strays |= part.strays
        whole.damage |= part.damage
    lacking = _NEEDED.difference(*whole.columns.values())
    if lacking and whole.columns and not folder.manifest:
        advice = "; name their queue with --queue" if lacking == {"queue_name"} else ""
        raise InvalidArgument(f"the files in {folder.root} lack these columns: {', '.join(sorted(lacking))}{advice}")
    return whole


def _by_partition(
    folder: ParquetFolder, surveyed: Survey, queues: Sequence[str]
) -> dict[QueuePartition, list[ListedRows]]:
    listed: dict[QueuePartition, list[ListedRows]] = {}
    for each in surveyed.listed:
        if not queues or each.group.key[0] in queues:
            listed.setdefault(each.group.key, []).append(each)
    known = {name for name, _ in listed}.union(folder.manifest.queues if folder.manifest else ())
    for name in queues:
        if name not in known and not (surveyed.damage or folder.damage):
            raise QueueNotFound(f"{folder.root} has no queue named {name!r}")
    return listed


def _open_source(source: Source, names: Sequence[str]) -> Recording:
    """Open those of the queues that the source has."""
    opened = partial(open_recording, source, allow_gaps=True, by_interval=True)
    failures: Failures = {}
    try:
        recording = opened(names, failures=failures)
    except QueueNotFound:  # Only a cluster goes on without the queues that it lacks.
        recording = opened(failures=failures)
    for name, error in failures.items():
        if name in names and not isinstance(error, QueueNotFound):
            raise error
    if any(isinstance(split, ExportedPartition) for split in recording.splits):
        raise InvalidArgument(f"{recording.name} is an export, which proves nothing; give a cluster or its log archive")
    return recording


@dataclass(frozen=True)
class _ExportAudit:
    """The rows of the queues that are checked, and what they are compared with."""

    folder: ParquetFolder
    surveyed: Survey
    listed: Mapping[QueuePartition, Sequence[ListedRows]]
    names: Sequence[str]
    recording: Recording
    span: TimeSpan
    ledgers: Ledgers | None

    @property
    def columns(self) -> list[str]:
        """Those to compare. In other files than an export's, `date` can mean anything."""
        present = frozenset[str]().union(*self.surveyed.columns.values())
        return [name for name in COLUMN_TYPES if name in present and (name != "date" or self.folder.manifest)]

    def _ids(self) -> Iterator[tuple[str, str]]:
        """Each queue's name with its ids, in the source and in the manifest. They differ after a restore."""
        for name in self.names:
            for queues in (self.recording.queues, self.folder.manifest.queues if self.folder.manifest else {}):
                if name in queues:
                    yield name, queues[name].id

    def _groups(self, key: QueuePartition, offsets: range | None) -> list[RowGroup]:
        listed = self.listed.get(key, ())
        return [each.group for each in listed if offsets is None or each.offsets.overlaps(offsets)]

    def compare(self, tasks: spark_tasks.TaskRunner) -> Evidence:
        connection = self.recording.connection
        keys = connection.encryption_keys if connection else read_keys(os.environ.get("RAFTQ_ENCRYPTION_KEYS", ""))
        infos = (QueueInfo(name, QueueId(0), (), queue.config, 0) for name, queue in self.recording.queues.items())
        may_be_encrypted = {info.name: info for info in infos if info.is_encrypted or info.may_hold_marked}
        decrypted = {} if self.folder.manifest else may_be_encrypted
        settings = ComparisonSettings(connection, self.span, self.columns, decrypted, keys)
        splits = [
            SplitTask(piece, {key: self._groups(key, offsets) for key, offsets in piece.offsets.items()})
            for split in self.recording.splits
            if any(name in self.names for name, _ in split.offsets)
            for piece in _pieces(split)
        ]
        work = [partial(compare, settings, share) for share in _shares(splits, lambda each: each.split.weight, tasks)]
        evidence = Evidence()
        names = {int(queue_id.rpartition("/")[2]): name for name, queue_id in self._ids()}
        for key, sends in senders.sends_in(self.ledgers.rows() if self.ledgers else (), names).items():
            evidence.add(key, "acknowledged", senders.offsets_of(sends))
            if key[0] in decrypted and decrypted[key[0]].is_encrypted:
                continue  # The digests are of ciphertext.
            for some in np.split(sends, range(_TASK_SENDS, len(sends), _TASK_SENDS)):
                work.append(partial(senders.check_digests, key, some, self._groups(key, senders.offsets_of(some).hull)))
        for found in tasks.stream(work):
            evidence.include(found)
        return evidence

    def judge(self, evidence: Evidence) -> list[Judgement]:
        manifest = self.folder.manifest
        keys = {key for key in self.listed if key[0] in self.names}
        for queues in (self.recording.queues, manifest.queues if manifest else {}):
            keys |= {(name, at) for name in self.names if name in queues for at in range(queues[name].partitions)}
        return [
            PartitionCase(
                key, self.listed.get(key, ()), self._claims(key), self._facts(key), evidence.of(key), self.span
            ).judge()
            for key in sorted(keys)
        ]

    def _claims(self, key: QueuePartition) -> ExportClaims:
        name, partition = key
        manifest = self.folder.manifest
        if manifest is None or name not in manifest.queues:
            return ExportClaims(lists_files=self.folder.has_stream_log)
        queue = manifest.queues[name]
        offsets = range(*queue.offsets[partition]) if partition in queue.offsets else None
        return ExportClaims(offsets, _runs(queue.absent_in(partition).offsets()), lists_files=True)

    def _facts(self, key: QueuePartition) -> SourceFacts:
        name, partition = key
        if name not in self.recording.queues:
            return SourceFacts(end=OFFSET_MAX)
        is_current = self.recording.connection is not None
        if not hasattr(self.recording.queues[name], "fates"):  # SHIM
            return SourceFacts(max((o.stop for s in self.recording.splits if (o := s.offsets.get(key))), default=30 if not is_current else 0), is_current)
        fates = self.recording.queues[name].fates.get(partition)
        if fates is None:
            return SourceFacts(is_current=is_current)
        of = {fate: _runs(fates.offsets(fate)) for fate in Fate if fate not in {Fate.GIVEN, Fate.UNCOMMITTED}}
        return SourceFacts(
            end=fates.end,
            is_current=is_current,
            apart={
                "duplicate": of[Fate.DUPLICATE],
                "cancelled": of[Fate.CANCELLED],
                "erased": of[Fate.ERASED] | of[Fate.REMOVED],
            },
            superseded=of[Fate.SUPERSEDED],
            skipped=of[Fate.SKIPPED],
            unknown=of[Fate.UNKNOWN],
        )

    def strays(self) -> Iterator[RowFinding]:
        """The rows that belong to no queue of the export."""
        for file, count in sorted(self.surveyed.strays.items()):
            detail = f"{file} has {counted(count, 'row', grouped=True)} without a valid queue, partition or offset"
            yield RowFinding("extra", None, None, None, count, detail)
        for key in sorted(key for key in self.listed if key[0] not in self.names):
            for each in self.listed[key]:
                detail = f"the export has no such queue, in {each.group.file.name}"
                yield from (RowFinding("extra", *key, run.start, len(run), detail) for run in each.offsets)

    def coverage(self, evidence: Evidence) -> Coverage:
        """What was found about whole files, queues and ledgers."""
        damage = sorted((self.surveyed.damage | evidence.damage).items())
        conflicts = [*self.folder.damage, *(f"{file} cannot be read: {reason}" for file, reason in damage)]
        # A reader gets nulls for a column that only some files have. Later releases have added columns, though.
        needed = _OF_EVERY_EXPORT if self.folder.manifest else _OF_SOURCE.intersection(self.columns)
        for file, own in sorted(self.surveyed.columns.items()):
            if needed - own:
                conflicts.append(f"{file} lacks these columns: {', '.join(sorted(needed - own))}")
        notes = [*self.folder.notes, *self.recording.gaps]
        if self.surveyed.columns and (lacking := _OF_SOURCE.difference(self.columns)):
            notes.append(f"no file has these columns: {', '.join(sorted(lacking))}")
        ids = set(self._ids())
        for name, count in Counter(name for name, _ in sorted(ids)).items():
            if count > 1:
                notes.append(f"queue {name} has another id in the source: it was restored, moved or recreated")
        missing = [f"the source has no queue {name}" for name in self.names if name not in self.recording.queues]
        coverage = Coverage(tuple(missing), tuple(conflicts), tuple(notes))
        clusters = tuple(sorted({int(queue_id.partition("/")[0], 16) for _, queue_id in ids}))
        return coverage.plus(self.ledgers.coverage(clusters, "the source")) if self.ledgers else coverage


def _runs(offsets: OffsetSet) -> OffsetRuns:
    return OffsetRuns.of_ranges(offsets.ranges)


def _pieces(split: InputSplit) -> Iterable[InputSplit]:
    """Divide a partition of a cluster, so that several tasks can read it."""
    if not isinstance(split, LivePartition):
        return [split]
    return [
        split._replace(held=range(at, min(at + _PIECE_MESSAGES, stop)))
        for start, stop in split.absent.jumps.missing(split.held.start, split.held.stop)
        for at in range(start, stop, _PIECE_MESSAGES)
    ]
