"""Finds the nodes and replicas in data directories, and scans their files, for audits and `raftq log verify`.

A data directory holds one node's identity, its manifest of the replicas that it has created, and a directory
for each replica. A scan reads one replica's log, snapshots and kept files (the needed batches of truncated
entries), and lists their damage. It divides itself into tasks (see `divided_jobs`), so that a large replica can be
spread over Spark's executors.

A scan takes no lock and changes nothing, so the node may be running. Then it appends, compacts and merges
files during the scan, and none of that may be reported as damage:

- A scan of a running node that finds a problem is repeated, and only the last attempt is believed.
- The files that the node replaces most often, snapshots and small kept files, are copied into memory.
- The kept files are opened before the log is listed. In the other order they could leave out a batch
  whose ack the scan has not seen, and that batch would be reported as lost.
- Problems in kept files that changed during the scan raise Busy instead.
"""

from collections.abc import Iterable, Sequence
from contextlib import closing
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

import cbor2

from raftq.base.env.process import is_alive
from raftq.base.ids import METADATA_GROUP, Index
from raftq.base.limits import MIB
from raftq.base.process_names import process_name, process_of_directory
from raftq.base.text.parsing import LOST_AND_FOUND
from raftq.errors import Busy, Corrupted, InvalidArgument
from raftq.log.host import identity as identities
from raftq.log.raft.ready import SnapshotMeta
from raftq.log.storage.file_access import GROUP_PREFIX, FileCache
from raftq.log.storage.kept.files import KeptFiles
from raftq.log.storage.kept.kept_format import file_name
from raftq.log.storage.offline_reader import OPEN_FILES, FileScan, FileSummary, Replica, ScanPlan, join_scan, plan_scan
from raftq.log.storage.segment import is_index, is_segment, is_spare, read_segment_header, sequence_of
from raftq.log.storage.snapshot_store import index_of
from raftq.log.storage.walk import Condition
from raftq.past.divided_jobs import Divided, JobStep, Load, RunTasks, attempt_all, finish_all, portions, run_here, then
from raftq.past.kept_file_reader import KeptBatches, KeptCheck, KeptListing, check_kept, open_kept
from raftq.past.location import CachedDirectory, Location, list_names, open_file, read_small_file
from raftq.past.replica_directory import continues, recent_view

_SEARCH_DEPTH: Final = 2
"""Levels of subdirectories searched for data directories."""

_MANIFEST: Final = "replicas"
_LOCKS: Final = Path("/proc/locks")
_SCAN_ATTEMPTS: Final = 3
_CACHED_BYTES: Final = 4 * MIB
"""The most that is copied into memory of each snapshot, and of a replica's kept files together."""


class NodeFiles(NamedTuple):
    """One data directory."""

    label: str
    """Its name in tables and reports."""
    directory: Location
    groups: tuple[int, ...]
    running: bool
    identity: identities.Identity | None
    created: dict[int, int]
    """From the node's manifest: the incarnation (random id) of each replica that it created, by group."""
    problem: str = ""
    """Why the identity is unknown, or empty."""


class ReplicaFiles(NamedTuple):
    """One replica directory, scanned."""

    node: NodeFiles
    group: int
    directory: Location
    replica: Replica
    lost_after: int
    """The sequence number of a sealed segment whose successor is missing, or 0."""
    kept: KeptBatches = KeptBatches()
    is_narrowed: bool = False
    """Whether the scan began at a snapshot, which is then the replica's base, and left all that is older unread."""
    is_fetching: bool = False
    """Whether its files are undamaged, but show that it has yet to fetch older entries or messages from its peers."""


class _ManifestRow(NamedTuple):
    """A row of a node's manifest, as `broker/server/replicas/replica_manifest.py` writes it."""

    group: int
    replica: int
    is_finished: bool
    incarnation: int
    """0 stands for the node's incarnation."""
    former_members: Sequence[int] = ()
    is_dropped: bool = False
    """Whether the replica has moved to another node."""


class _ScanTarget(NamedTuple):
    """A replica directory to scan."""

    node: NodeFiles
    group: int
    directory: Location
    keep_snapshots: bool = False
    since: int | None = None


def group_of(name: str) -> int | None:
    """The group that a directory of this name belongs to, or None."""
    digits = name.removeprefix(GROUP_PREFIX)
    if name.startswith(GROUP_PREFIX) and digits.isdecimal():
        return int(digits)
    return None


def group_of_path(path: Path) -> int | None:
    """Like `group_of`, but also for a replica directory that was moved aside by adding a suffix."""
    name, _, _suffix = path.name.partition(".")
    return group_of(name)


def data_directories(
    given: Iterable[str | Path], *, keep_empty: bool = False, depth: int = _SEARCH_DEPTH
) -> dict[str, Path]:
    """The data directories at or below `given`, by name; by full path where names collide.

    With `keep_empty`, a directory without data is kept as long as another one has some. It may be that
    of a wiped node, which a check must report as missing evidence and not as a wrong argument.

    Raises: InvalidArgument.
    """
    search_results = {path: _search(path.resolve(), depth) if path.is_dir() else [] for path in map(Path, given)}
    has_any_data = any(search_results.values())
    paths = []
    for path, inside in search_results.items():
        if inside:
            paths += inside
        elif keep_empty and path.is_dir() and has_any_data:
            paths.append(path.resolve())
        else:
            raise InvalidArgument(
                f"{path} is not a node's data directory and contains none; give the directories that "
                "nodes were started with (--data)"
            )
    distinct_paths = list(dict.fromkeys(paths))
    names = [_short_name(path) for path in distinct_paths]
    labelled = {}
    for name, path in zip(names, distinct_paths, strict=True):
        label = name if names.count(name) == 1 else str(path)
        labelled[label] = path
    return labelled


def _short_name(directory: Path) -> str:
    """The directory `n1/process-2` is called `n1.2`, as its node usually is."""
    number = process_of_directory(directory.name)
    return directory.name if number is None else process_name(directory.parent.name, number)


def _search(directory: Path, depth: int) -> list[Path]:
    if directory.name == LOST_AND_FOUND:  # A fresh volume has one, which only root may read.
        return []
    subdirectories = sorted(entry for entry in directory.iterdir() if entry.is_dir())
    has_groups = any(group_of(entry.name) is not None for entry in subdirectories)
    if has_groups or (directory / identities.PATH).is_file():
        processes = [entry for entry in subdirectories if process_of_directory(entry.name)]
        return [directory, *(path for entry in processes for path in _search(entry, 0))]
    if depth == 0:
        return []
    return [path for entry in subdirectories for path in _search(entry, depth - 1)]


def local_nodes(directories: dict[str, Path]) -> list[NodeFiles]:
    """Read the node files of local data directories, given by label."""
    return [read_node(label, path, running=_is_locked(path)) for label, path in directories.items()]


def read_node(label: str, directory: Location, *, running: bool) -> NodeFiles:
    """Read a data directory's identity and manifest; damage is reported in `problem`."""
    names = list_names(directory)
    groups = tuple(sorted(group for group in map(group_of, names) if group is not None))
    node = NodeFiles(label, directory, groups, running, identity=None, created={})
    if identities.PATH not in names:
        return node._replace(problem="has no file 'node'" if groups else "holds no data")
    try:
        identity = identities.decode(read_small_file(directory, identities.PATH))
        rows = cbor2.loads(read_small_file(directory, _MANIFEST)) if _MANIFEST in names else []
    except Corrupted as error:
        return node._replace(problem=f"cannot be identified: {error}")
    if not identity.cluster:
        return node._replace(problem="belongs to a node that has not joined a cluster")
    created = {}
    for fields in rows:
        row = _ManifestRow(*fields[: len(_ManifestRow._fields)])
        if row.is_finished and not row.is_dropped:
            created[row.group] = identity.incarnation if row.incarnation == 0 else row.incarnation
    return node._replace(identity=identity, created=created)


def scan(node: NodeFiles, group: int, *, keep_snapshots: bool = False) -> ReplicaFiles:
    """Scan one replica. Raises: OSError, Busy.

    A busy node replaces its snapshots within seconds. `keep_snapshots` copies them into memory, so that
    a replay can still begin from them after the scan.
    """
    return scan_all([(node, group)], run_here, keep_snapshots=keep_snapshots)[0]


def scan_all(
    replicas: Iterable[tuple[NodeFiles, int]], run: RunTasks, *, keep_snapshots: bool = False, since: int | None = None
) -> list[ReplicaFiles]:
    """Like `scan` for each node and group, in tasks of bounded size.

    With the log time `since`, a replica that has a snapshot before it is scanned only from the newest such.
    """
    targets = [
        _ScanTarget(node, group, node.directory / f"{GROUP_PREFIX}{group}", keep_snapshots, since)
        for node, group in replicas
    ]
    return _scan_with_retries(targets, run)


def scan_directory(path: Path) -> ReplicaFiles:
    """Scan a replica directory by its path, including one that was moved aside."""
    (node,) = local_nodes({str(path.parent): path.parent})
    group = group_of_path(path)
    target = _ScanTarget(node, METADATA_GROUP if group is None else group, path)
    (files,) = _scan_with_retries([target], run_here)
    return files


def _scan_with_retries(targets: Sequence[_ScanTarget], run: RunTasks) -> list[ReplicaFiles]:
    """Scan replicas of running nodes until they show no problem, or the attempts are used up.

    A running node appends and removes files during a scan, which can look like damage. Real damage
    shows again, and the last attempt reports it. For a stopped node, that is the only attempt.
    """
    pending = {number: partial(_scan, target) for number, target in enumerate(targets)}
    scanned: dict[int, ReplicaFiles] = {}
    for _ in range(_SCAN_ATTEMPTS - 1):
        running = [number for number in pending if targets[number].node.running]
        outcomes = attempt_all([pending[number] for number in running], run)
        for number, outcome in zip(running, outcomes, strict=True):
            if isinstance(outcome, ReplicaFiles) and not _looks_damaged(outcome):
                scanned[number] = outcome
                del pending[number]
    last_results = finish_all(list(pending.values()), run)
    scanned.update(zip(pending, last_results, strict=True))
    # A result from an executor holds a copy of its node, which need not compare equal to the original.
    return [scanned[number]._replace(node=target.node) for number, target in enumerate(targets)]


def _looks_damaged(files: ReplicaFiles) -> bool:
    return bool(files.replica.problems) or files.lost_after != 0


def _scan(target: _ScanTarget) -> JobStep[ReplicaFiles]:
    directory = target.directory
    names = list_names(directory)
    view = None if target.since is None else recent_view(directory, names, target.since)
    if view is not None:
        directory, names = view, view.names()
    kept_files = open_kept(directory, names)
    has_kept_files = kept_files.manifest is not None
    if target.node.running and has_kept_files:
        directory = CachedDirectory(directory, _kept_files_to_cache(kept_files), _CACHED_BYTES)
        # The log is listed again, so that it has the settlement of all that the kept files leave out.
        names = list_names(directory)
    # The check of the kept files replays the log, so it needs a snapshot too.
    if target.node.running and (target.keep_snapshots or has_kept_files):
        snapshots = [name for name in names if index_of(name) is not None]
        directory = CachedDirectory(directory, snapshots, _CACHED_BYTES)
    with FileCache(partial(open_file, directory), OPEN_FILES) as cache:
        plan = plan_scan(names, cache.open)
        begun = _BegunScan(
            target=target,
            directory=directory,
            lost_after=_lost_after(directory, names),
            kept_listing=KeptListing.of(kept_files),
            narrowed_to=None if view is None else view.horizon.base,
        )
        join = partial(begun.join, plan)
        tasks = portions(plan.files.values(), lambda file_scan: Load(size=file_scan.size, rows=1))
        if len(tasks) <= 1:  # A single task runs here, where the files and the connection are open.
            return join([file_scan.run(cache.open) for file_scan in plan.files.values()])
    # The caller runs these tasks, and passes their results to `join`.
    return Divided([partial(_scan_files, directory, file_scans) for file_scans in tasks], join)


def _scan_files(directory: Location, file_scans: Iterable[FileScan]) -> list[FileSummary]:
    with FileCache(partial(open_file, directory)) as cache:
        return [file_scan.run(cache.open) for file_scan in file_scans]


class _BegunScan(NamedTuple):
    """What a scan knows once it has listed the files. Its methods are the remaining steps."""

    target: _ScanTarget
    directory: Location
    lost_after: int
    kept_listing: KeptListing
    narrowed_to: SnapshotMeta | None

    def join(self, plan: ScanPlan, summaries: Iterable[FileSummary]) -> JobStep[ReplicaFiles]:
        """Combine the summaries of the log's files, and go on to check the kept files."""
        with FileCache(partial(open_file, self.directory), OPEN_FILES) as cache:
            replica = join_scan(plan, summaries, cache.open)
        if self.narrowed_to is not None:
            if not continues(self.directory, replica, self.narrowed_to):
                return _scan(self.target._replace(since=None))
            # The node has not truncated what the view hides.
            return self.finish(replace(replica, released=Index(0)), KeptCheck(problems=[], kept=KeptBatches()))
        if self.target.group == METADATA_GROUP:  # It stores no messages, so it has no kept files.
            return self.finish(replica, KeptCheck(problems=[], kept=KeptBatches()))
        kept_check = check_kept(self.directory, replica, self.kept_listing)
        return then(kept_check, partial(self.finish, replica))

    def finish(self, replica: Replica, checked: KeptCheck) -> ReplicaFiles:
        """Add the problems of the kept files to those of the log. Raises: Busy."""
        if checked.problems and self.target.node.running and self._kept_files_changed():
            raise Busy(f"the kept files of {self.directory} changed while they were read; try again")
        is_fetching = self._is_fetching(replica, checked)
        if checked.problems and replica.condition is Condition.OK:
            replica = replace(replica, condition=Condition.DAMAGED)
        replica = replace(replica, problems=(*replica.problems, *checked.problems))
        return ReplicaFiles(
            node=self.target.node,
            group=self.target.group,
            directory=self.directory,
            replica=replica,
            lost_after=self.lost_after,
            kept=checked.kept,
            is_narrowed=self.narrowed_to is not None,
            is_fetching=is_fetching,
        )

    def _is_fetching(self, replica: Replica, checked: KeptCheck) -> bool:
        if replica.problems or self.lost_after or checked.has_damage:
            return False
        if replica.condition is not Condition.OK:  # With no problem to report, it has a hole.
            return replica.is_after_reset
        if not checked.problems:
            return False
        manifest = self.kept_listing.manifest
        if manifest is None:
            return replica.is_after_reset
        return manifest.complete_through < replica.base.index

    def _kept_files_changed(self) -> bool:
        before = self.kept_listing
        now = open_kept(self.directory, list_names(self.directory))
        return now.manifest != before.manifest or now.problems != before.problems


def _kept_files_to_cache(files: KeptFiles) -> list[str]:
    """The smallest kept files, as many as fit in the cache. A node merges small ones most often."""
    names = []
    total_bytes = 0
    for file in sorted(files.files.values(), key=lambda file: file.size):
        total_bytes += file.size
        if total_bytes > _CACHED_BYTES:
            break
        names.append(file_name(file.number))
    return names


def _lost_after(directory: Location, names: list[str]) -> int:
    """The sequence number of the last sealed segment if no segment follows it; otherwise 0.

    An index file seals a segment, and is written only once the next segment exists. Without this
    evidence, a log that has lost its newest segment would look like a shorter, intact one.
    """
    sequences = {}
    for name in names:
        if (number := sequence_of(name)) is not None:
            sequences[name] = number
    last_sealed = max((number for name, number in sequences.items() if is_index(name)), default=0)
    for name, sequence in sequences.items():
        may_hold_entries = is_segment(name) or is_spare(name)
        if sequence <= last_sealed or not may_hold_entries:
            continue
        # A spare is the preallocated next segment. A power loss may undo its renaming and its first
        # write, so the one right after the seal counts even without a header.
        if is_spare(name) and sequence == last_sealed + 1:
            return 0
        with closing(open_file(directory, name)) as file:
            if read_segment_header(file, sequence=sequence, incarnation=None):
                return 0
    return last_sealed


def _is_locked(directory: Path) -> bool:
    """Whether a running node holds the directory's lock.

    Trying to take the lock could keep a node from starting at that instant. So this looks it up in the
    kernel's table, or where there is none, tests the process id that the lock file holds.
    """
    lock_file = directory / "lock"
    try:
        inode = lock_file.stat().st_ino
        if not _LOCKS.exists():
            return is_alive(int(lock_file.read_bytes()))
        locks = _LOCKS.read_text(encoding="ascii").splitlines()
    except OSError, ValueError:
        return False
    return any("FLOCK" in line and f":{inode} " in line for line in locks)
