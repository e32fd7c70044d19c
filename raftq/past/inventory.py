"""The nodes and replicas found in data directories, with the identity that their files state."""

from collections.abc import Iterable
from contextlib import closing
from functools import partial
from itertools import accumulate
from pathlib import Path
from typing import Final, NamedTuple

import cbor2

from raftq.env.process import is_alive
from raftq.errors import Busy, Corrupted, InvalidArgument
from raftq.host import identity as identities
from raftq.ids import METADATA_GROUP
from raftq.limits import MIB
from raftq.parsing import LOST_AND_FOUND
from raftq.past.kept import open_kept
from raftq.past.kept_checks import KeptBatches, check_kept
from raftq.past.location import CachedDirectory, Location, list_names, open_file, read_small_file
from raftq.storage.kept.files import KeptFiles
from raftq.storage.kept.format import file_name
from raftq.storage.offline import GROUP_PREFIX
from raftq.storage.reader import Replica, read_replica
from raftq.storage.segment import is_index, is_segment, is_spare, read_segment_header, sequence_of
from raftq.storage.snapshots import index_of

_SEARCH_DEPTH: Final = 2
"""Levels of subdirectories searched for data directories."""

_MANIFEST: Final = "replicas"
_LOCKS: Final = Path("/proc/locks")
_SCAN_ATTEMPTS: Final = 3
_CACHED_BYTES: Final = 4 * MIB
"""Of each snapshot, and of a replica's kept files together."""


class NodeFiles(NamedTuple):
    """One data directory."""

    label: str
    """Its name in tables and reports."""
    directory: Location
    groups: tuple[int, ...]
    running: bool
    identity: identities.Identity | None
    created: dict[int, int]
    """From the node's manifest: the incarnation of each replica that it created, by group."""
    problem: str = ""
    """Why the identity is unknown."""


class ReplicaFiles(NamedTuple):
    """One replica directory, scanned."""

    node: NodeFiles
    group: int
    directory: Location
    replica: Replica
    lost_after: int
    """A sealed segment whose successor is missing, or 0."""
    kept: KeptBatches = KeptBatches()


def group_of(name: str) -> int | None:
    """The group that a directory of this name belongs to, or None."""
    digits = name.removeprefix(GROUP_PREFIX)
    return int(digits) if name.startswith(GROUP_PREFIX) and digits.isdecimal() else None


def data_directories(
    given: Iterable[str | Path], *, keep_empty: bool = False, depth: int = _SEARCH_DEPTH
) -> dict[str, Path]:
    """The data directories at or below `given`, by name; by full path where names collide.

    With `keep_empty`, a directory without data is kept as long as another one has some.

    Raises: InvalidArgument.
    """
    below = {
        path: _search(path.resolve(), depth) if path.is_dir() else [] for path in map(Path, given)
    }
    for path, inside in below.items():
        if not inside and not (keep_empty and path.is_dir() and any(below.values())):
            raise InvalidArgument(
                f"{path} is not a node's data directory and contains none; give the directories that "
                "nodes were started with (--data)"
            )
    paths = (each for path, inside in below.items() for each in inside or [path.resolve()])
    found = list(dict.fromkeys(paths))
    names = [each.name for each in found]
    return {each.name if names.count(each.name) == 1 else str(each): each for each in found}


def _search(directory: Path, depth: int) -> list[Path]:
    if directory.name == LOST_AND_FOUND:
        return []
    inside = sorted(entry for entry in directory.iterdir() if entry.is_dir())
    has_groups = any(group_of(entry.name) is not None for entry in inside)
    if has_groups or (directory / identities.PATH).is_file():
        return [directory]
    return [found for entry in inside for found in _search(entry, depth - 1)] if depth else []


def local_nodes(directories: dict[str, Path]) -> list[NodeFiles]:
    """Read the node files of local data directories, given by label."""
    return [read_node(label, path, running=_is_locked(path)) for label, path in directories.items()]


def read_node(label: str, directory: Location, *, running: bool) -> NodeFiles:
    """Read a data directory's identity and manifest; damage is reported in `problem`."""
    names = list_names(directory)
    groups = tuple(sorted(group for group in map(group_of, names) if group is not None))
    node = NodeFiles(label, directory, groups, running, None, {})
    if identities.PATH not in names:
        return node._replace(problem="has no file 'node'" if groups else "holds no data")
    try:
        identity = identities.decode(read_small_file(directory, identities.PATH))
        rows = cbor2.loads(read_small_file(directory, _MANIFEST)) if _MANIFEST in names else []
    except Corrupted as error:
        return node._replace(problem=f"cannot be identified: {error}")
    if not identity.cluster:
        return node._replace(problem="belongs to a node that has not joined a cluster")
    created = {
        group: incarnation or identity.incarnation
        for group, _, is_finished, incarnation, *rest in rows
        if is_finished and not any(rest[1:])  # The sixth field: it moved to another node.
    }
    return node._replace(identity=identity, created=created)


def scan(node: NodeFiles, group: int, *, keep_snapshots: bool = False) -> ReplicaFiles:
    """Scan one replica. Raises: OSError, Busy.

    A busy node replaces its snapshots within seconds. `keep_snapshots` holds them in memory.
    """
    directory = node.directory / f"{GROUP_PREFIX}{group}"
    return _retry_scan(node, group, directory, keep_snapshots=keep_snapshots)


def _retry_scan(
    node: NodeFiles, group: int, directory: Location, *, keep_snapshots: bool = False
) -> ReplicaFiles:
    # A running node appends and removes files during the scan, which can look like damage.
    for _ in range(_SCAN_ATTEMPTS - 1 if node.running else 0):
        try:
            found = _scan(node, group, directory, keep_snapshots=keep_snapshots)
        except (Busy, FileNotFoundError):
            continue
        if not (found.replica.problems or found.lost_after):
            return found
    return _scan(node, group, directory, keep_snapshots=keep_snapshots)


def scan_directory(path: Path) -> ReplicaFiles:
    """Scan a replica directory by its path, including one that was moved aside."""
    (node,) = local_nodes({str(path.parent): path.parent})
    return _retry_scan(node, group_of(path.name.partition(".")[0]) or 0, path)


def _scan(
    node: NodeFiles, group: int, directory: Location, *, keep_snapshots: bool = False
) -> ReplicaFiles:
    names = list_names(directory)
    files = open_kept(directory, names)
    if files.manifest and node.running:
        directory = CachedDirectory(directory, _smallest(files), _CACHED_BYTES)
        names = list_names(
            directory
        )  # The log must have the settlement of all that they leave out.
    if (keep_snapshots or files.manifest) and node.running:
        snapshots = [name for name in names if index_of(name) is not None]
        directory = CachedDirectory(directory, snapshots, _CACHED_BYTES)
    replica = read_replica(names, partial(open_file, directory))
    found = ReplicaFiles(node, group, directory, replica, _lost_after(directory, names))
    if group == METADATA_GROUP:
        return found
    checked, kept = check_kept(directory, replica, files)
    if node.running and checked.problems != replica.problems:
        now = open_kept(directory, list_names(directory))
        if (now.manifest, now.problems) != (files.manifest, files.problems):
            raise Busy(f"the kept files of {directory} changed while they were read; try again")
    return found._replace(replica=checked, kept=kept)


def _smallest(files: KeptFiles) -> list[str]:
    """The kept files that fit in the cache. A node merges small ones most often."""
    by_size = sorted(files.files.values(), key=lambda file: file.size)
    totals = zip(by_size, accumulate(file.size for file in by_size), strict=True)
    return [file_name(file.number) for file, total in totals if total <= _CACHED_BYTES]


def _lost_after(directory: Location, names: list[str]) -> int:
    """An index file seals a segment, and is written only when the next segment exists."""
    sealed = max((sequence_of(name) or 0 for name in names if is_index(name)), default=0)
    for name in names:
        sequence = sequence_of(name) or 0
        if sequence <= sealed or not (is_segment(name) or is_spare(name)):
            continue
        # A power loss may undo the renaming of a spare, and its first write.
        if is_spare(name) and sequence == sealed + 1:
            return 0
        with closing(open_file(directory, name)) as file:
            if read_segment_header(file, sequence=sequence, incarnation=None):
                return 0
    return sealed


def _is_locked(directory: Path) -> bool:
    """Whether a running node holds the directory's lock."""
    try:
        inode = (directory / "lock").stat().st_ino
        if not _LOCKS.exists():  # Testing the lock itself could keep a node from starting.
            return is_alive(int((directory / "lock").read_bytes()))
        locks = _LOCKS.read_text(encoding="ascii").splitlines()
    except (OSError, ValueError):
        return False
    return any("FLOCK" in line and f":{inode} " in line for line in locks)
