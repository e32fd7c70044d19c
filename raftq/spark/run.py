"""The entry point of `raftq audit`, which verifies from the logs that no message was lost, duplicated or altered.

`audit` opens data directories, a running cluster, a log archive or a backup, and runs the checks in `audits` or
`backups`. They can compare it with ledgers: the producers' own records of their acknowledged sends.

Tasks scan and check ranges of the logs, and read the ledgers. The engine `spark` runs them on executors, and
the engine `in-process` runs the same functions here. Message bodies never enter the JVM.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING, Final, Protocol

from raftq.archive.repository import ArchiveRepository
from raftq.base.text.parsing import Duration, normalize_choice
from raftq.errors import InvalidArgument
from raftq.spark.audit_report import AUDITS, AuditReport, AuditSummary, Finding, Scope
from raftq.spark.audits.archives.expectations import Expectations
from raftq.spark.audits.scanned_logs import ScannedLogs
from raftq.spark.backups.backup_location import BackupLocation
from raftq.spark.java import SparkUnavailableError
from raftq.spark.session import is_local, session
from raftq.spark.source_paths import local_path, open_source, source_path
from raftq.spark.task_runner import IN_PROCESS, TaskRunner, engine_for_master, engine_for_session, no_progress
from raftq.spark.time_span import Moment

if TYPE_CHECKING:
    from pyspark.sql import SparkSession

    from raftq.spark.ledger import Ledgers

__all__ = ["AUDITS", "AuditReport", "AuditSummary", "Finding", "audit", "audit_with"]

MACHINE_ENTRIES_MAX: Final = 100_000
"""The `machine` audit replays this many entries of each group."""

_PACKAGES: Final = ("numpy", "pyarrow")
"""What both engines need of the extra `spark`."""

Paths = str | Path | Iterable[str | Path]
Progress = Callable[[str, int, int], None]
"""Called with the step that begins, the steps done, and their total."""


class _SourceAudit(Protocol):
    """The audit of one kind of source."""

    def is_small(self) -> bool:
        """Whether starting Spark would cost more time than it saves."""

    def run(self, tasks: TaskRunner, progress: Progress) -> AuditReport: ...


@dataclass(frozen=True, kw_only=True, repr=False)
class _AuditRequest:
    """The arguments of `audit` that say what to check."""

    directories: list[str]
    url: str | None
    tls_ca: str | Path | None
    ledger: Paths | None
    ledger_is_complete: bool
    only: Sequence[str] | None
    machine_entries_max: int
    backup: str | None
    ledger_is_before_cut: bool
    full: bool
    passphrase: str | Sequence[str] | None
    expectations: Expectations
    """`since`, `until`, `max_age` and `extends`."""
    queues: list[str]
    logs: ScannedLogs | None = None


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
    progress: Progress = no_progress,
    allow_partial: bool = False,
    backup: str | None = None,
    ledger_is_before_cut: bool = False,
    full: bool = False,
    passphrase: str | Sequence[str] | None = None,
    engine: str = "auto",
    since: Moment | None = None,
    until: Moment | None = None,
    max_age: Duration | None = None,
    extends: str | None = None,
    queues: str | Sequence[str] | None = None,
) -> AuditReport:
    """Audit a cluster, a log archive or a backup.

    Args:
        directories: The data directories of all nodes, their parent, or the DEST of a log archive or a backup.
        url: A running cluster to fetch the logs from, in place of `directories`.
        tls_ca: The CA file for a `raftqs://` URL; by default RAFTQ_TLS_CA.
        ledger: One or more ledgers of acknowledged publishes.
        ledger_is_complete: Their producers sent nothing else; any other message is a violation.
        master: The Spark master. A cluster's master, also that of spark-submit, means the engine "spark".
        only: Names from `AUDITS`; by default all. A backup has others, such as `needed`.
        machine_entries_max: Entries per group that the `machine` audit replays; 0 skips it.
        progress: Called before each step.
        allow_partial: Pass although nodes, replicas or segments are missing.
        backup: The id of the backup in that DEST; by default the newest.
        ledger_is_before_cut: The ledgers are older than the backup, so it must have all their rows.
        full: Read all of a log archive again, ignoring saved results.
        passphrase: That of a log archive, or several to try; without it, encrypted files are checked by checksum.
        engine: "spark" starts Spark, runs the scans and checks as its tasks, and stops it.
            "in-process" needs no Java. "auto" chooses by size. The report's `engine` says which ran.
        since: Read each log only from its last snapshot before this time. A log archive must be whole from there.
            It is a datetime, seconds since 1970, ISO 8601 text, or a duration before now such as "24h".
        until: Audit a log archive up to this time, which it must reach.
        max_age: Fail if the log archive ends longer ago than this, in seconds or as text such as "1h".
        extends: Fail unless the log archive continues the state that had this `digest` in an earlier report.
        queues: Audit only these queues, by name or id, and read only the groups that hold them.

    Raises: InvalidArgument, QueueNotFound, SparkUnavailableError, SparkQueryError, OSError; with `url`, what a
    client raises; Busy when a node stops or compacts a file during the audit.
    """
    engine = engine_for_master(engine, master)
    if ledger is None and only and "acknowledged" in _names(only):
        raise InvalidArgument("the audit 'acknowledged' needs a ledger; a client writes one with ledger=PATH")
    request = _AuditRequest(
        directories=_listed(directories),
        url=url,
        tls_ca=tls_ca,
        ledger=ledger,
        ledger_is_complete=ledger_is_complete,
        only=only,
        machine_entries_max=machine_entries_max,
        backup=backup,
        ledger_is_before_cut=ledger_is_before_cut,
        full=full,
        passphrase=passphrase,
        expectations=Expectations.parse(since, until, max_age, extends),
        queues=_listed(queues or ()),
    )
    with _opened(request) as opened, ExitStack() as stack:
        if engine == "auto":
            progress("measuring the input", 0, 2)
            engine = "in-process" if opened.is_small() else "spark"
        tasks = IN_PROCESS
        if engine == "spark":
            progress("starting Spark", 0, 2)
            tasks = TaskRunner(_start_spark(stack, master))
        report = opened.run(tasks, progress)
    return replace(report, allow_partial=allow_partial, engine=engine)


def audit_with(
    spark: "SparkSession",
    directories: Paths = (),
    *,
    url: str | None = None,
    tls_ca: str | Path | None = None,
    logs: ScannedLogs | None = None,
    ledger: Paths | None = None,
    ledger_is_complete: bool = False,
    only: Sequence[str] | None = None,
    machine_entries_max: int = MACHINE_ENTRIES_MAX,
    progress: Progress = no_progress,
    allow_partial: bool = False,
    backup: str | None = None,
    ledger_is_before_cut: bool = False,
    full: bool = False,
    passphrase: str | Sequence[str] | None = None,
    engine: str = "auto",
    since: Moment | None = None,
    until: Moment | None = None,
    max_age: Duration | None = None,
    extends: str | None = None,
    queues: str | Sequence[str] | None = None,
) -> AuditReport:
    """Like `audit`, in the session `spark`, which the engine "auto" uses whatever the size.

    `logs` is a scan that this process has made already.
    """
    engine = engine_for_session(engine, spark)
    request = _AuditRequest(
        directories=_listed(directories),
        url=url,
        tls_ca=tls_ca,
        ledger=ledger,
        ledger_is_complete=ledger_is_complete,
        only=only,
        machine_entries_max=machine_entries_max,
        backup=backup,
        ledger_is_before_cut=ledger_is_before_cut,
        full=full,
        passphrase=passphrase,
        expectations=Expectations.parse(since, until, max_age, extends),
        queues=_listed(queues or ()),
        logs=logs,
    )
    with _opened(request) as opened:
        report = opened.run(TaskRunner(spark) if engine == "spark" else IN_PROCESS, progress)
    return replace(report, allow_partial=allow_partial, engine=engine)


def _start_spark(stack: ExitStack, master: str) -> "SparkSession":
    """A session that ends with `stack`. Its JVM only moves blocks, so it can be small."""
    memory = "1g" if is_local(master) else None
    starting = session(app_name="raftq audit", master=master, memory=memory, short_job=True)
    try:
        return stack.enter_context(starting)
    except SparkUnavailableError as error:
        if not is_local(master):
            raise
        advice = "The engine in-process audits without Spark and Java."
        raise SparkUnavailableError(f"{str(error).removesuffix('.')}. {advice}") from error


def _listed(paths: Paths) -> list[str]:
    return [str(paths)] if isinstance(paths, (str, Path)) else list(map(str, paths))


def _names(only: Iterable[str]) -> list[str]:
    return [normalize_choice(name) for each in _listed(only) for name in each.split(",")]


def _chosen(only: Sequence[str] | None) -> tuple[str, ...]:
    names = _names(only or AUDITS)
    if unknown := [name for name in names if name not in AUDITS]:
        raise InvalidArgument(f"there is no audit {', '.join(unknown)}; choose from {', '.join(AUDITS)}")
    return tuple(name for name in AUDITS if name in names)


@contextmanager
def _opened(request: _AuditRequest) -> Iterator[_SourceAudit]:
    """Check the arguments and open the source, before Spark starts."""
    for package in _PACKAGES:
        try:
            import_module(package)
        except ImportError as error:
            raise SparkUnavailableError(
                f"an audit needs the package {package}: `pip install '.[spark]'` in a checkout"
            ) from error
    paths = [] if request.url else list(map(source_path, request.directories))
    source = open_source(paths, request.backup)
    expected = request.expectations
    if expected._replace(since=None) != Expectations() and not isinstance(source, ArchiveRepository):
        raise InvalidArgument("--until, --max-age and --extends need a log archive")
    if request.queues or expected.since is not None:
        if isinstance(source, BackupLocation):
            raise InvalidArgument("a backup is audited whole: leave out --queue and --since")
        if request.logs is not None:
            raise InvalidArgument("queues and since choose what is scanned: leave out logs")
    has_cut_and_ledger = isinstance(source, BackupLocation) and request.ledger is not None
    if request.ledger_is_before_cut and not has_cut_and_ledger:
        raise InvalidArgument("--before-cut needs a backup and a ledger")
    if isinstance(source, ArchiveRepository):
        yield _archive_audit(source, request)
    elif isinstance(source, BackupLocation):
        yield _backup_audit(source, request)
    else:
        with _opened_logs(request) as logs:
            yield logs


def _ledgers(request: _AuditRequest) -> "Ledgers | None":
    from raftq.spark.ledger import read_ledgers  # noqa: PLC0415 - optional dependencies.

    return None if request.ledger is None else read_ledgers(_listed(request.ledger))


def _archive_audit(repository: ArchiveRepository, request: _AuditRequest) -> _SourceAudit:
    from raftq.spark.audits.archives.archive_audit import ArchiveAudit  # noqa: PLC0415 - optional dependencies.

    return ArchiveAudit(
        repository,
        _chosen(request.only),
        _ledgers(request),
        is_complete=request.ledger_is_complete,
        is_full=request.full,
        expectations=request.expectations,
        queues=request.queues,
        passphrases=_listed(request.passphrase or ()),
    )


def _backup_audit(location: BackupLocation, request: _AuditRequest) -> _SourceAudit:
    from raftq.spark.backups.backup_audit import BackupAudit, LedgerClaims, chosen_audits  # noqa: PLC0415

    chosen = chosen_audits(_names(request.only or ()))
    claims = LedgerClaims(
        _ledgers(request), is_complete=request.ledger_is_complete, is_before_cut=request.ledger_is_before_cut
    )
    return BackupAudit(location, chosen, claims)


@contextmanager
def _opened_logs(request: _AuditRequest) -> Iterator[_SourceAudit]:
    """Open the logs of local or remote nodes. A running cluster keeps its files until the block ends."""
    from raftq.spark.audits.log_audit import AuditOptions, LogAudit  # noqa: PLC0415 - optional dependencies.
    from raftq.spark.cluster_connection import Connection  # noqa: PLC0415
    from raftq.spark.logs.node_source import open_nodes  # noqa: PLC0415
    from raftq.spark.logs.read_plan import catalog_of  # noqa: PLC0415

    chosen = _chosen(request.only)
    if bool(request.directories) == bool(request.url):
        raise InvalidArgument("give either data directories or the URL of a cluster (--url)")
    span = request.expectations.span
    # Ledgers are measured first, so that a running client's newest rows are in the logs too.
    ledgers = _ledgers(request)
    place: Connection | tuple[str, ...]
    if request.url:
        place = Connection.resolve(request.url, tls_ca=request.tls_ca, encryption_keys={})
    else:
        place = tuple(str(Path(local_path(path)).resolve()) for path in request.directories)
    sources = place if isinstance(place, tuple) else (str(place),)
    with ExitStack() as log_leases:
        nodes = open_nodes(place, log_leases, keep_empty=True)
        scope = Scope.of(request.queues, catalog_of(nodes), span) if request.queues else Scope(span=span)
        if ledgers is not None:
            ledgers.choose(scope.queues)
        options = AuditOptions(
            chosen=chosen,
            ledgers=ledgers,
            ledger_is_complete=request.ledger_is_complete,
            machine_entries_max=request.machine_entries_max,
            scope=scope,
        )
        yield LogAudit(sources, nodes, options, request.logs)
