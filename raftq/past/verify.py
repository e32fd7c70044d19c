"""Verifies replica directories offline, without Spark. It is the work of `raftq log verify`.

There are three checks, because each misses what the next one finds:

1. Each replica alone: every entry follows from the one before it by the hash chain, and a valid snapshot
   covers the entries that were truncated.
2. A group's replicas against each other, because an intact log may still be the wrong one. Chain hashes
   are compared only up to each replica's commit mark, the highest index that its files record as
   committed. Beyond it, replicas may differ without any fault. Kept files, which hold the needed batches
   of truncated entries and have no chain, are compared batch by batch.
3. The replicas found against those that must exist (`replica_coverage`), because an absent one shows no damage.
"""

from collections import defaultdict
from collections.abc import Iterator
from contextlib import closing
from itertools import combinations
from pathlib import Path
from typing import NamedTuple

from raftq.log.storage.file_access import GROUP_PREFIX, OpenFile, open_directory
from raftq.log.storage.offline_reader import FoundEntry, Replica, entries_in
from raftq.log.storage.walk import Condition
from raftq.past import kept_comparison
from raftq.past.inventory import ReplicaFiles, data_directories, group_of_path, local_nodes, scan, scan_directory
from raftq.past.kept_comparison import ComparedReplica
from raftq.past.kept_file_reader import KeptBatches
from raftq.past.replica_coverage import Coverage, Verdict, assess, lost_tails, one_cluster

_SEARCH_DEPTH = 8


class Directory(NamedTuple):
    """One replica's directory, read."""

    path: Path
    group: str
    """The directory's name without its prefix. One that was moved aside keeps its suffix, so it is not
    compared with the group's current replicas."""
    replica: Replica
    open_file: OpenFile
    kept: KeptBatches = KeptBatches()


def read_directory(path: Path) -> Directory:
    """Scan one replica's directory."""
    return _directory(scan_directory(path))


def entries_of(directory: Directory) -> Iterator[FoundEntry]:
    """The live entries of a replica, in order."""
    for live in directory.replica.ranges:
        with closing(directory.open_file(live.name)) as file:
            yield from entries_in(file, live)


class Checked(NamedTuple):
    """A replica after every entry has been read."""

    directory: Directory
    entries: int
    size: int
    """The bytes of those entries."""
    problems: list[str]
    chains: dict[int, bytes]
    """Chain hashes by index, up to the commit mark, for comparison with other replicas."""


class Verification(NamedTuple):
    """The result of `verify`."""

    checked: list[Checked]
    differences: list[str]
    coverage: Coverage

    def verdict(self, *, allow_partial: bool) -> Verdict:
        is_wrong = bool(self.differences) or any(replica.problems for replica in self.checked)
        # Finding no replica at all does not count as a partial result.
        if not self.checked:
            allow_partial = False
        return self.coverage.verdict(has_violations=is_wrong, allow_partial=allow_partial)


def verify(paths: list[Path]) -> Verification:
    """Check every replica below `paths`, compare them, and list what is missing.

    Replica directories stand for themselves and a single data directory for its node. Anything
    else stands for a whole cluster.

    Raises: InvalidArgument, OSError.
    """
    replica_paths = [path for path in dict.fromkeys(paths) if _is_replica(path)]
    roots = [path for path in paths if path not in replica_paths]
    nodes = local_nodes(_data_directories(roots))
    node_replicas = [scan(node, group) for node in nodes for group in node.groups]
    lone_replicas = [scan_directory(path) for path in replica_paths]

    coverage = Coverage(missing=tuple(lost_tails(lone_replicas)))
    if nodes:
        is_one_node = len(roots) == 1 and roots[0] == nodes[0].directory
        found = assess(nodes, node_replicas, whole_cluster=not is_one_node)
        evidence = found.without_fetching(whole_cluster=not is_one_node)
        fetching = {files.directory for files in found.replicas} - {files.directory for files in evidence.replicas}
        node_replicas = [files for files in node_replicas if files.directory not in fetching]
        coverage = coverage.plus(evidence.coverage)
        if is_one_node:
            note = "only this node was checked; give all data directories to check the cluster"
            coverage = coverage.plus(Coverage(notes=(note,)))
    cluster = one_cluster([*nodes, *(files.node for files in lone_replicas)])

    # An emptied directory has been reported as missing. Checking it would also call it damaged.
    nonempty = [files for files in node_replicas if files.replica.incarnation or files.replica.segments]
    checked = []
    comparable = []
    for files in nonempty + lone_replicas:
        result = _check(_directory(files))
        checked.append(result)
        # Another cluster's logs differ in every group, which would hide the one real finding.
        if files.node in cluster.nodes:
            comparable.append(result)
    return Verification(checked, compare(comparable), coverage._replace(conflicts=cluster.conflicts))


def verify_logs(paths: list[Path]) -> tuple[list[Checked], list[str]]:
    """The replicas that `verify` checked, and all problems that concern more than one replica."""
    result = verify(paths)
    problems = [*result.differences, *result.coverage.conflicts, *result.coverage.missing]
    return result.checked, problems


def _is_replica(path: Path) -> bool:
    return path.is_dir() and group_of_path(path) is not None


def _data_directories(roots: list[Path]) -> dict[str, Path]:
    """The data directories below `roots`, spelled as the user did, because the output repeats them."""
    resolved = data_directories(roots, keep_empty=True, depth=_SEARCH_DEPTH)
    spelled = {}
    for label, path in resolved.items():
        root = next(root for root in roots if path.is_relative_to(root.resolve()))
        spelled[label] = root / path.relative_to(root.resolve())
    return spelled


def _directory(files: ReplicaFiles) -> Directory:
    path = Path(str(files.directory))
    group = path.name.removeprefix(GROUP_PREFIX)
    _names, open_file = open_directory(path)
    return Directory(path, group, files.replica, open_file, files.kept)


def _check(directory: Directory) -> Checked:
    replica = directory.replica
    problems = list(replica.problems)
    if replica.condition is not Condition.OK:
        problems.append(f"the replica is {replica.condition.name.lower()}")
    problems += [f"snapshot {snapshot.index}: {snapshot.problem}" for snapshot in replica.snapshots if snapshot.problem]
    if not can_be_replayed(replica):
        problems.append("no valid snapshot covers the truncated entries")
    entry_count = 0
    total_bytes = 0
    # The chain hash at the log's base must match the other replicas' too.
    chains: dict[int, bytes] = {replica.base.index: replica.base.chain}
    next_index = int(replica.first_index)
    for stored in entries_of(directory):
        entry = stored.entry
        if entry.index != next_index:
            problems.append(f"entry {next_index} is missing: the next one is {entry.index}")
        if not stored.proved:
            problems.append(f"entry {entry.index}: its chain does not verify")
        next_index = entry.index + 1
        if entry.index <= replica.commit_index:
            chains[entry.index] = entry.chain
        entry_count += 1
        total_bytes += entry.size
    if next_index != replica.last_index + 1:
        problems.append(f"the log should end at {replica.last_index}, it ends at {next_index - 1}")
    return Checked(directory, entries=entry_count, size=total_bytes, problems=problems, chains=chains)


def can_be_replayed(replica: Replica) -> bool:
    """Whether the log can be replayed, from its beginning or from a valid snapshot."""
    lowest_index = replica.replayed_from
    if lowest_index == 0:
        return True
    valid_indexes = (snapshot.index for snapshot in replica.snapshots if not snapshot.problem)
    return any(lowest_index <= index <= replica.last_index for index in valid_indexes)


def compare(checked: list[Checked]) -> list[str]:
    """Where replicas of one group differ, up to what each of them has marked as committed."""
    by_group: dict[str, list[Checked]] = defaultdict(list)
    for replica in checked:
        by_group[replica.directory.group].append(replica)
    differences: list[str] = []
    for group, replicas in sorted(by_group.items()):
        differences += _chain_differences(group, replicas)
        differences += _kept_differences(group, [replica.directory for replica in replicas])
    return differences


def _chain_differences(group: str, replicas: list[Checked]) -> Iterator[str]:
    for first, other in combinations(replicas, 2):
        for index in sorted(first.chains.keys() & other.chains.keys()):
            if first.chains[index] != other.chains[index]:
                yield (
                    f"group {group} differs from index {index} on: {first.directory.path} and "
                    f"{other.directory.path} are not replicas of one log"
                )
                break  # Each hash covers the one before it, so all later ones differ too.


def _kept_differences(group: str, directories: list[Directory]) -> Iterator[str]:
    replicas = {
        str(directory.path): ComparedReplica(directory.path, directory.replica, directory.kept)
        for directory in directories
    }
    (differences,) = kept_comparison.differences([replicas])
    for difference in differences:
        yield (
            f"group {group}, queue {difference.queue}, partition {difference.partition}, "
            f"offset {difference.offset}: {difference.detail}"
        )
