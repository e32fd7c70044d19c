"""Runs `raftq audit --export`: lists the rows, compares them with the source and the ledgers, and reports."""

import os
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace
from functools import cached_property, partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import numpy as np

from raftq.base.connection_variables import read_keys
from raftq.base.ids import QueueId
from raftq.base.limits import MIB, OFFSET_MAX
from raftq.base.text.quantities import counted
from raftq.client.transport.router_cache import QueueInfo
from raftq.errors import InvalidArgument, QueueNotFound
from raftq.past.replica_coverage import Coverage
from raftq.spark import task_runner as spark_tasks
from raftq.spark.export_audit import row_comparison
from raftq.spark.export_audit.export_report import (
    FIGURES,
    LEDGER_FIGURES,
    ExportAuditReport,
    PartitionResult,
    RowFinding,
)
from raftq.spark.export_audit.offset_runs import OffsetRuns
from raftq.spark.export_audit.parquet_rows import (
    COLUMN_TYPES,
    ListedRows,
    ParquetFolder,
    RowGroup,
    Survey,
    open_folder,
    survey,
)
from raftq.spark.export_audit.partition_verdict import ExportClaims, Judgement, PartitionCase, SourceFacts
from raftq.spark.export_audit.row_comparison import ComparisonSettings, Evidence, PartitionTask, SplitTask, compare
from raftq.spark.ledger import Ledgers, read_ledgers
from raftq.spark.pipeline.recordings.export_files import ExportedPartition
from raftq.spark.pipeline.recordings.recording import Failures, InputSplit, LivePartition, QueuePartition, Recording
from raftq.spark.pipeline.recordings.recording_sources import Source, open_recording
from raftq.spark.task_runner import engine_for_master, engine_for_session
from raftq.spark.time_span import Moment, TimeSpan
from raftq.spark.view.message_kinds import PartitionKinds

if TYPE_CHECKING:
    from pyspark.sql import SparkSession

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
    spark: SparkSession | None = None,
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
    ledger_paths = [ledger] if isinstance(ledger, (str, Path)) else ledger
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
    gaps = _gaps(source, audit.recording, span, has_unchecked=totals["unchecked"] > 0)
    return ExportAuditReport(
        export=str(folder.root),
        source=audit.recording.name,
        figures={name: totals[name] for name in (*FIGURES, *(LEDGER_FIGURES if ledgers else ()))},
        partitions=tuple(PartitionResult(*each.key, each.offsets, each.figures) for each in judged),
        findings=(*strays, *(finding for each in judged for finding in each.findings)),
        columns=tuple(name for name in audit.columns if all(name in own for own in surveyed.columns.values())),
        coverage=Coverage(tuple(doubts)).plus(gaps).plus(audit.coverage(evidence)),
        is_proof=not unproved,
        allow_partial=allow_partial,
        engine=engine,
        seconds=time.monotonic() - begun,
    )


def _shares[Item](
    items: Sequence[Item], weight: Callable[[Item], int], tasks: spark_tasks.TaskRunner
) -> list[list[Item]]:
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


def _gaps(source: Source, recording: Recording, span: TimeSpan, *, has_unchecked: bool) -> Coverage:
    """A log archive must be whole between the given times. Other gaps matter only if something is unchecked."""
    is_archive = not recording.is_ordered
    if is_archive and span.is_bounded and recording.queues:
        within = open_recording(source, [*recording.queues], allow_gaps=True, span=span, by_interval=True)
        return Coverage(missing=tuple(within.gaps))
    return Coverage(missing=tuple(recording.gaps)) if has_unchecked else Coverage(notes=tuple(recording.gaps))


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

    def _groups(self, key: QueuePartition, offsets: range) -> list[RowGroup]:
        return [each.group for each in self.listed.get(key, ()) if each.offsets.overlaps(offsets)]

    @cached_property
    def _decrypted(self) -> dict[str, QueueInfo]:
        configs: dict[str, Any] = {name: queue.config for name, queue in self.recording.queues.items()}
        infos = (QueueInfo(name, QueueId(0), (), config, 0) for name, config in configs.items())
        may_be_encrypted = {info.name: info for info in infos if info.is_encrypted or info.may_hold_marked}
        return {} if self.folder.manifest else may_be_encrypted

    @cached_property
    def _sends(self) -> dict[QueuePartition, np.ndarray]:
        names = {int(queue_id.rpartition("/")[2]): name for name, queue_id in self._ids()}
        return row_comparison.sends_in(self.ledgers.rows() if self.ledgers else (), names)

    @cached_property
    def _cases(self) -> dict[QueuePartition, PartitionCase]:
        keys = {key for key in self.listed if key[0] in self.names}
        for queues in (self.recording.queues, self.folder.manifest.queues if self.folder.manifest else {}):
            keys |= {(name, at) for name in self.names if name in queues for at in range(queues[name].partitions)}
        return {
            key: PartitionCase(key, self.listed.get(key, ()), self._claims(key), self._facts(key), self.span)
            for key in sorted(keys)
        }

    def compare(self, tasks: spark_tasks.TaskRunner) -> Evidence:
        """Compare the rows with the source, and then with the ledgers what the source lacks."""
        connection = self.recording.connection
        keys = connection.encryption_keys if connection else read_keys(os.environ.get("RAFTQ_ENCRYPTION_KEYS", ""))
        settings = ComparisonSettings(connection, self.span, self.columns, self._decrypted, keys)
        evidence = Evidence()
        shares = _shares(list(self._split_tasks(evidence)), lambda each: each.split.weight, tasks)
        for found in tasks.stream(partial(compare, settings, share) for share in shares):
            evidence.include(found)
        for found in tasks.stream(list(self._ledger_tasks(evidence))):
            evidence.include(found)
        return evidence

    def _split_tasks(self, evidence: Evidence) -> Iterator[SplitTask]:
        """Yield the splits that must be read. `evidence` gets the offsets of those outside the range."""
        for split in (piece for whole in self.recording.splits for piece in _pieces(whole)):
            partitions = {}
            for key, known in split.offsets.items():
                if key not in self._cases:
                    continue
                if known is not None and not self._cases[key].may_include(known):
                    evidence.add(key, {"stored": OffsetRuns.between(known.start, known.stop)})
                    continue
                offsets, kinds = known or range(OFFSET_MAX), self.recording.kinds_in(key)
                partitions[key] = PartitionTask(
                    self._groups(key, offsets),
                    row_comparison.beginning_in(self._sends.get(key, row_comparison.NO_SENDS), offsets),
                    replace(kinds, ranges={}) if kinds.columns else PartitionKinds(delays=kinds.delays),
                )
            if partitions:
                yield SplitTask(split, partitions)

    def _ledger_tasks(self, evidence: Evidence) -> Iterator[Callable[[], Evidence]]:
        for key, sends in self._sends.items():
            found = evidence.of(key)
            evidence.add(key, {"acknowledged": row_comparison.offsets_of(sends)})
            if key[0] in self._decrypted:
                continue  # The digests may be of ciphertext.
            rest = sends[~(found["confirmed"] | found["altered"]).has(sends["start"])]
            for some in np.split(rest, range(_TASK_SENDS, len(rest), _TASK_SENDS)):
                offsets = row_comparison.offsets_of(some)
                if groups := [each.group for each in self.listed.get(key, ()) if offsets.overlaps(each.group.offsets)]:
                    yield partial(row_comparison.check_rows, key, some, groups)

    def judge(self, evidence: Evidence) -> list[Judgement]:
        return [case.judge(evidence.of(key)) for key, case in self._cases.items()]

    def _claims(self, key: QueuePartition) -> ExportClaims:
        name, partition = key
        if self.folder.manifest is None or name not in self.folder.manifest.queues:
            # Files without `deliver_at` may be of 0.9.0, which left no duplicate out.
            listed, columns = self.listed.get(key, ()), self.surveyed.columns
            old = OffsetRuns.united(
                each.offsets for each in listed if "deliver_at" not in columns[each.group.file.name]
            )
            return ExportClaims(lists_files=self.folder.has_stream_log, unfiltered=old)
        queue = self.folder.manifest.queues[name]
        absent = queue.absent_in(partition)
        unfiltered = OffsetRuns.between(0, queue.unfiltered.ends.get(partition, 0) if queue.unfiltered else 0)
        adopted = OffsetRuns.of_ranges(queue.adopted.get(partition, ()))
        return ExportClaims(
            offsets=range(*queue.offsets[partition]) if partition in queue.offsets else None,
            left_out=OffsetRuns.of_ranges(absent.offsets().ranges),
            lists_files=True,
            unfiltered=unfiltered,
            unwritten=OffsetRuns.of_ranges(absent.removed.ranges) - adopted - unfiltered,
        )

    def _facts(self, key: QueuePartition) -> SourceFacts:
        if key[0] not in self.recording.queues:
            return SourceFacts(end=OFFSET_MAX)
        kinds, is_current = self.recording.kinds_in(key), self.recording.connection is not None
        listed = {kind: OffsetRuns.of_ranges(offsets.ranges) for kind, offsets in kinds.ranges.items()}
        return SourceFacts(listed, (kinds.end or 0) if is_current else kinds.end, is_current)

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
        # A reader gets nulls for a column that only some files have.
        needed = _OF_EVERY_EXPORT if self.folder.manifest else _OF_SOURCE.intersection(self.columns)
        cases = self._cases.values()
        new = {each.group.file.name for case in cases for each in case.listed if each.offsets - case.claims.unfiltered}
        for file, own in sorted(self.surveyed.columns.items()):
            if lacking := (needed | {"deliver_at"} if file in new else needed) - own:
                conflicts.append(f"{file} lacks these columns: {', '.join(sorted(lacking))}")
        notes = [*self.folder.notes]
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


def _pieces(split: InputSplit) -> Iterable[InputSplit]:
    """Divide a partition of a cluster, so that several tasks can read it."""
    if not isinstance(split, LivePartition):
        return [split]
    return [
        split._replace(held=range(at, min(at + _PIECE_MESSAGES, stop)))
        for start, stop in split.absent.jumps.missing(split.held.start, split.held.stop)
        for at in range(start, stop, _PIECE_MESSAGES)
    ]
