"""`audit`: what `raftq audit` does, from Python.

Spark tasks check the intervals of the logs and read the ledgers. Message bodies never enter the JVM.
With a local master, small local logs are scanned in this process while Spark starts. They are
checked here too, which is faster than starting Python workers; Spark then only sorts the shuffle.
"""

import time
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, suppress
from dataclasses import replace
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

from raftq.errors import InvalidArgument
from raftq.limits import MIB
from raftq.parsing import normalize_choice
from raftq.past.inventory import NodeFiles, data_directories, local_nodes
from raftq.spark.audits.scanned_logs import Logs, read_logs
from raftq.spark.report import AUDITS, AuditReport, AuditSummary, Finding
from raftq.spark.session import is_local, missing_package, session
from raftq.spark.tasks import IN_PROCESS, Tasks

if TYPE_CHECKING:
    from pyspark.sql import SparkSession

    from raftq.spark.archives.audit import ArchiveAudit
    from raftq.spark.backups.audit import BackupAudit
    from raftq.spark.ledger import Ledgers

__all__ = ["AUDITS", "AuditReport", "AuditSummary", "Finding", "audit", "audit_with"]

MACHINE_ENTRIES_MAX: Final = 100_000
"""The `machine` audit replays this many entries of each group."""

_SMALL_BYTES: Final = 4096 * MIB
_SMALL_ENTRIES: Final = 200_000
"""Up to both sizes, start-up time matters more than throughput."""
_SMALL_ARCHIVE_BYTES: Final = 8 * MIB
_SMALL_BACKUP_BYTES: Final = 1024 * MIB

Paths = str | Path | Iterable[str | Path]
Progress = Callable[[str, int, int], None]
"""Called with the step that begins, the steps done, and their total."""


def _no_progress(_step: str, _done: int, _total: int) -> None:
    pass


class _Request(NamedTuple):
    sources: tuple[str, ...]
    nodes: list[NodeFiles]
    ledgers: "Ledgers | None"
    chosen: tuple[str, ...]
    begun: float


def audit(
    directories: Paths = (),
    *,
    url: str | None = None,
    tls_ca: str | Path | None = None,
    ledger: Paths | None = None,
    ledger_is_complete: bool = False,
    master: str = "local[2]",
    only: Sequence[str] | None = None,
    machine_entries_max: int = MACHINE_ENTRIES_MAX,
    progress: Progress = _no_progress,
    allow_partial: bool = False,
    backup: str | None = None,
    ledger_is_before_cut: bool = False,
    full: bool = False,
    passphrase: str | Sequence[str] | None = None,
) -> AuditReport:
    """Start Spark, audit a cluster, a log archive or a backup, and stop Spark.

    Args:
        directories: The data directories of all nodes, their parent, or the DEST of a log archive or a backup.
        url: A running cluster to fetch the logs from, in place of `directories`.
        tls_ca: The CA file for a `raftqs://` URL; by default RAFTQ_TLS_CA.
        ledger: One or more ledgers of acknowledged publishes.
        ledger_is_complete: Their producers sent nothing else; any other message is a violation.
        master: The Spark master.
        only: Names from `AUDITS`; by default all. A backup has others, such as `needed`.
        machine_entries_max: Entries per group that the `machine` audit replays; 0 skips it.
        progress: Called before each step.
        allow_partial: Pass although nodes, replicas or segments are missing.
        backup: The id of the backup in that DEST; by default the newest.
        ledger_is_before_cut: The ledgers are older than the backup, so it must have all their rows.
        full: Read all of a log archive again, ignoring saved results.
        passphrase: That of a log archive, or several to try; without it, encrypted files are checked by checksum.

    Raises: InvalidArgument, SparkUnavailableError, SparkQueryError, OSError; with `url`, what a
    client raises; Busy when a node stops or compacts a file during the audit.
    """
    memory = "1g" if is_local(master) else None
    if ledger is None and only and "acknowledged" in _names(only):
        raise InvalidArgument(
            "the audit 'acknowledged' needs a ledger; a client writes one with ledger=PATH"
        )
    directories, claims = _listed(directories), (ledger, ledger_is_complete, ledger_is_before_cut)
    if archive := _prepare_archive(directories, url, backup, only, full, passphrase, *claims):
        if archive.size < _SMALL_ARCHIVE_BYTES and archive.has_small_ledgers and is_local(master):
            return archive.run(IN_PROCESS, progress, allow_partial=allow_partial)
        progress("starting Spark", 0, 2)
        with session(app_name="raftq audit", master=master, memory=memory, short_job=True) as spark:
            return archive.run(Tasks(spark), progress, allow_partial=allow_partial)
    if saved := _prepare_backup(directories, url, backup, only, *claims):
        if saved.size < _SMALL_BACKUP_BYTES and saved.has_small_ledgers and is_local(master):
            return _run_backup(saved, IN_PROCESS, progress, allow_partial=allow_partial)
        progress("starting Spark", 0, 2)
        with session(app_name="raftq audit", master=master, memory=memory, short_job=True) as spark:
            return _run_backup(saved, Tasks(spark), progress, allow_partial=allow_partial)
    request = _prepare(directories, url, tls_ca, ledger, only)
    local = [node.directory for node in request.nodes if isinstance(node.directory, Path)]
    is_small = sum(map(_stored_bytes, local)) < _SMALL_BYTES
    progress("starting Spark", 0, len(request.chosen) + 2)
    with _leased(request), ThreadPoolExecutor(1) as pool:
        read_here = local and is_small and is_local(master)
        early = pool.submit(read_logs, request.nodes, IN_PROCESS) if read_here else None
        with session(
            app_name="raftq audit", master=master, memory=memory, short_job=is_small
        ) as spark:
            logs = early.result() if early else None
            report = _run(
                spark, request, logs, machine_entries_max, progress, is_complete=ledger_is_complete
            )
    return replace(report, allow_partial=allow_partial)


def audit_with(
    spark: "SparkSession",
    directories: Paths = (),
    *,
    url: str | None = None,
    tls_ca: str | Path | None = None,
    logs: Logs | None = None,
    ledger: Paths | None = None,
    ledger_is_complete: bool = False,
    only: Sequence[str] | None = None,
    machine_entries_max: int = MACHINE_ENTRIES_MAX,
    progress: Progress = _no_progress,
    allow_partial: bool = False,
    backup: str | None = None,
    ledger_is_before_cut: bool = False,
    full: bool = False,
    passphrase: str | Sequence[str] | None = None,
) -> AuditReport:
    """Like `audit`, in the session `spark`. `logs` is a scan that this process has made already."""
    directories, claims = _listed(directories), (ledger, ledger_is_complete, ledger_is_before_cut)
    if archive := _prepare_archive(directories, url, backup, only, full, passphrase, *claims):
        return archive.run(Tasks(spark), progress, allow_partial=allow_partial)
    if saved := _prepare_backup(directories, url, backup, only, *claims):
        return _run_backup(saved, Tasks(spark), progress, allow_partial=allow_partial)
    request = _prepare(directories, url, tls_ca, ledger, only)
    with _leased(request):
        report = _run(
            spark, request, logs, machine_entries_max, progress, is_complete=ledger_is_complete
        )
    return replace(report, allow_partial=allow_partial)


def _leased(request: _Request) -> AbstractContextManager[object]:
    from raftq.spark.files.remote import leased  # noqa: PLC0415 - optional dependencies.

    return leased(request.nodes)


def _stored_bytes(directory: Path) -> int:
    size = 0
    for path in (*directory.glob("group-*/*.log"), *directory.glob("group-*/*.kept")):
        with suppress(FileNotFoundError):  # A running node may delete it.
            size += path.stat().st_size
    return size


def _listed(paths: Paths) -> list[str]:
    return [str(paths)] if isinstance(paths, str | Path) else list(map(str, paths))


def _names(only: Iterable[str]) -> list[str]:
    return [normalize_choice(name) for each in _listed(only) for name in each.split(",")]


def _chosen(only: Sequence[str] | None) -> tuple[str, ...]:
    names = _names(only or AUDITS)
    if unknown := [name for name in names if name not in AUDITS]:
        raise InvalidArgument(
            f"there is no audit {', '.join(unknown)}; choose from {', '.join(AUDITS)}"
        )
    return tuple(name for name in AUDITS if name in names)


def _prepare_archive(
    directories: Paths,
    url: str | None,
    backup: str | None,
    only: Sequence[str] | None,
    full: bool,
    passphrase: str | Sequence[str] | None,
    ledger: Paths | None,
    is_complete: bool,
    is_before_cut: bool,
) -> "ArchiveAudit | None":
    """None unless the arguments name a log archive."""
    try:
        from raftq.archive.repository import find_archive  # noqa: PLC0415
        from raftq.spark.archives.audit import ArchiveAudit  # noqa: PLC0415 - optional dependencies.
        from raftq.spark.files.options import source_path  # noqa: PLC0415
        from raftq.spark.ledger import read_ledgers  # noqa: PLC0415
    except ImportError as error:
        raise missing_package(error) from error
    if url or backup is not None or is_before_cut:
        return None
    if (found := find_archive(list(map(source_path, _listed(directories))))) is None:
        return None
    ledgers = None if ledger is None else read_ledgers(_listed(ledger))
    return ArchiveAudit(
        found,
        _chosen(only),
        ledgers,
        is_complete=is_complete,
        is_full=full,
        passphrases=_listed(passphrase or ()),
    )


def _prepare_backup(
    directories: Paths,
    url: str | None,
    backup: str | None,
    only: Sequence[str] | None,
    ledger: Paths | None,
    is_complete: bool,
    is_before_cut: bool,
) -> "BackupAudit | None":
    """None if the arguments name logs."""
    try:
        from raftq.spark.backups.audit import BackupAudit, LedgerClaims, chosen_audits  # noqa: PLC0415
        from raftq.spark.backups.location import find_backup  # noqa: PLC0415
        from raftq.spark.files.options import source_path  # noqa: PLC0415 - optional dependencies.
        from raftq.spark.ledger import read_ledgers  # noqa: PLC0415
    except ImportError as error:
        raise missing_package(error) from error
    location = find_backup([] if url else list(map(source_path, _listed(directories))), backup)
    if is_before_cut and (location is None or ledger is None):
        raise InvalidArgument("--before-cut needs a backup and a ledger")
    if location is None:
        return None
    chosen = chosen_audits(_names(only or ()))
    ledgers = None if ledger is None else read_ledgers(_listed(ledger))
    return BackupAudit(location, chosen, LedgerClaims(ledgers, is_complete, is_before_cut))


def _run_backup(
    saved: "BackupAudit", tasks: Tasks, progress: Progress, *, allow_partial: bool
) -> AuditReport:
    progress("reading the backup", 1, 2)
    report = saved.run(tasks)
    progress("done", 2, 2)
    return replace(report, allow_partial=allow_partial)


def _prepare(
    directories: Paths,
    url: str | None,
    tls_ca: str | Path | None,
    ledger: Paths | None,
    only: Sequence[str] | None,
) -> _Request:
    """Check the arguments, before Spark starts."""
    begun, chosen, paths = time.monotonic(), _chosen(only), _listed(directories)
    if bool(paths) == bool(url):
        raise InvalidArgument("give either data directories or the URL of a cluster (--url)")
    try:
        # Import before threads start: two that import at once may see a half-initialized package.
        import_module("raftq.spark.audits.runner")
    except ImportError as error:
        raise missing_package(error) from error
    from raftq.spark.files.options import local_path  # noqa: PLC0415 - optional dependencies.
    from raftq.spark.files.remote import remote_nodes  # noqa: PLC0415
    from raftq.spark.ledger import read_ledgers  # noqa: PLC0415
    from raftq.spark.pipeline.connection import Connection  # noqa: PLC0415

    # Ledgers are measured first, so that a running client's newest rows are in the logs too.
    ledgers = None if ledger is None else read_ledgers(_listed(ledger))
    if url:
        connection = Connection.resolve(url, tls_ca=tls_ca, encryption_keys={})
        return _Request((str(connection),), remote_nodes(connection), ledgers, chosen, begun)
    sources = tuple(str(Path(local_path(path)).resolve()) for path in paths)
    nodes = local_nodes(data_directories(sources, keep_empty=True))
    return _Request(sources, nodes, ledgers, chosen, begun)


def _run(
    spark: "SparkSession",
    request: _Request,
    logs: Logs | None,
    machine_entries_max: int,
    progress: Progress,
    *,
    is_complete: bool,
) -> AuditReport:
    from raftq.spark.audits.runner import AuditOptions, AuditRunner  # noqa: PLC0415 - optional dependencies.

    sources, nodes, ledgers, chosen, begun = request
    steps = len(chosen) + 2
    progress("reading headers", 1, steps)
    tasks = IN_PROCESS if logs and logs.entries <= _SMALL_ENTRIES else Tasks(spark)
    logs = logs or read_logs(nodes, tasks)
    planned, evidence = logs
    options = AuditOptions(chosen, ledgers, is_complete, machine_entries_max)
    if ledgers and not ledgers.is_small:
        tasks = Tasks(spark)
    runner = AuditRunner(logs, options, tasks, spark)
    summaries = list(runner.run(lambda name: progress(name, chosen.index(name) + 2, steps)))
    progress("done", steps, steps)
    coverage = evidence.coverage
    return AuditReport(
        directories=sources,
        nodes=tuple(sorted({one.node for one in planned})),
        groups=len({one.group for one in planned}),
        messages=runner.messages,
        copies=runner.copies,
        seconds=time.monotonic() - begun,
        audits=tuple(summaries),
        history=tuple(found.to_map() for found in runner.history.beginnings),
        coverage=coverage.plus(ledgers.coverage(evidence.cluster_ids)) if ledgers else coverage,
        activity=runner.activity.rows(evidence.catalog.names),
    )
