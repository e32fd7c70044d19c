"""Checks that `raftq log verify` and `raftq audit` were given all replicas of one cluster, and no others.

A check of logs that sees only some of them could pass although the rest are damaged or gone. So missing
evidence makes the verdict "incomplete", and directories of different clusters make it "failed".

- The metadata group lists each group's replicas. For groups that are newer than its log, each node's
  manifest lists the replicas that the node has created.
- A log that has lost its last segments still verifies. Only a sealed segment without a successor, or
  a snapshot beyond the end, shows the loss.
- Nodes and replicas are identified by their incarnation, a random id in their files, and not by their
  paths. Otherwise a copied directory would count as a second replica, and could fake a majority.
"""

from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from typing import Final, Literal, NamedTuple

from raftq.base.ids import METADATA_GROUP
from raftq.log.storage.walk import Condition
from raftq.past.catalog import Catalog, read_catalog
from raftq.past.inventory import NodeFiles, ReplicaFiles

Verdict = Literal["passed", "failed", "incomplete"]

_VOTERS_MAX: Final = 5
"""Further replicas of the metadata group are learners."""
_QUEUES_LISTED: Final = 5


class Coverage(NamedTuple):
    """Findings about the evidence itself, one sentence each."""

    missing: tuple[str, ...] = ()
    conflicts: tuple[str, ...] = ()
    """Inputs that do not belong together. These are violations."""
    notes: tuple[str, ...] = ()

    def verdict(self, *, has_violations: bool, allow_partial: bool) -> Verdict:
        if has_violations or self.conflicts:
            return "failed"
        if self.missing and not allow_partial:
            return "incomplete"
        return "passed"

    def plus(self, other: "Coverage") -> "Coverage":
        return Coverage(
            missing=self.missing + other.missing,
            conflicts=self.conflicts + other.conflicts,
            notes=self.notes + other.notes,
        )

    def to_map(self) -> dict[str, list[str]]:
        return {name: list(lines) for name, lines in self._asdict().items()}

    def lines(self) -> list[str]:
        return [
            *(f"VIOLATION {text}" for text in self.conflicts),
            *(f"MISSING {text}" for text in self.missing),
            *(f"note {text}" for text in self.notes),
        ]


class Evidence(NamedTuple):
    """The distinct, current replicas of one cluster."""

    cluster_ids: tuple[int, ...]
    """The cluster's id, then those from before a forced recovery. Empty if unknown."""
    replicas: list[ReplicaFiles]
    catalog: Catalog
    coverage: Coverage

    @property
    def unknown_majorities(self) -> list[int]:
        """The groups whose replicas, as found, may lack a voter or include a learner.

        An audit cannot conclude from these replicas that a majority has an entry, or lacks it.
        """
        counts = Counter(files.group for files in self.replicas)
        unknown = []
        for number, group in self.catalog.groups.items():
            all_were_found = counts[number] == len(group.replicas)
            has_learners = len(group.replicas) > _VOTERS_MAX
            if group.is_changing or has_learners or not all_were_found:
                unknown.append(number)
        return unknown

    def without_fetching(self, *, whole_cluster: bool = True) -> "Evidence":
        """Count the replicas that are still catching up as missing, because what they lack would pass for a loss.

        One stays if its group has no intact replica to fetch from, because the loss is then real.
        If only one node was read, any peer may be intact.
        """
        intact_groups = {
            files.group
            for files in self.replicas
            if files.replica.condition is Condition.OK and files.replica.last_index
        }
        if not whole_cluster:
            intact_groups |= {number for number, group in self.catalog.groups.items() if len(group.replicas) > 1}
        replicas = []
        missing = []
        for files in self.replicas:
            if files.is_fetching and files.group in intact_groups:
                where = f"node {files.node.label}, group {files.group}"
                missing.append(f"{where}: the replica is still catching up; check again when it has finished")
            else:
                replicas.append(files)
        return self._replace(replicas=replicas, coverage=self.coverage.plus(Coverage(missing=tuple(missing))))


class ChosenCluster(NamedTuple):
    """The cluster that most of the given nodes belong to."""

    ids: tuple[int, ...]
    """The cluster's id, then those from before a forced recovery. Empty if no node can be identified."""
    nodes: list[NodeFiles]
    """Its nodes, and those that cannot be identified, whose logs may still be its own."""
    conflicts: tuple[str, ...]
    """One sentence if some nodes belong to another cluster; otherwise empty."""


def assess(
    nodes: Sequence[NodeFiles],
    replicas: Sequence[ReplicaFiles],
    *,
    whole_cluster: bool = True,
    groups: Collection[int] | None = None,
) -> Evidence:
    """Select the replicas that count, and list what is missing.

    Without `whole_cluster`, only the replicas of the given nodes are expected. With `groups`, only theirs are
    selected and expected, and a majority of the metadata group's, which says where each queue is.
    """
    missing = [f"{node.directory} {node.problem}" for node in nodes if node.problem]
    cluster = one_cluster(nodes)
    catalog = read_catalog(files for files in replicas if files.node in cluster.nodes)
    ignored = _ignored_nodes(cluster.nodes, replicas, catalog)
    members = [node for node in cluster.nodes if node.label not in ignored]
    notes = tuple(f"{label} {why} and is not counted" for label, why in ignored.items())
    if groups is not None:  # Such a node matters only by the replicas that are absent with it.
        notes, missing = (*missing, *notes), []

    usable = []
    for files in replicas:
        if files.node not in members:
            continue
        reason = _why_unusable(files)
        if not reason:
            usable.append(files)
        elif groups is None or files.group in groups:
            missing.append(f"node {files.node.label}, group {files.group}: {reason}")
    if not catalog.groups:
        missing.append("the metadata (group 0) cannot be read, so the full list of groups is unknown")
    missing += _absent_replicas(members, usable, catalog, whole_cluster=whole_cluster, groups=groups)
    usable = [files for files in usable if groups is None or files.group in groups]
    missing += lost_tails(usable)
    missing += _emptied_groups(usable, catalog)
    missing += _lost_metadata_tail(usable, catalog)
    coverage = Coverage(missing=tuple(missing), conflicts=cluster.conflicts, notes=notes)
    return Evidence(cluster.ids, usable, catalog, coverage)


def one_cluster(nodes: Sequence[NodeFiles]) -> ChosenCluster:
    """Choose the cluster that most nodes belong to, and report a conflict if not all do."""
    by_cluster: dict[int, list[NodeFiles]] = {}
    for node in nodes:
        if node.identity is not None:
            by_cluster.setdefault(node.identity.cluster, []).append(node)
    if not by_cluster:
        return ChosenCluster(ids=(), nodes=list(nodes), conflicts=())
    largest = max(by_cluster, key=lambda cluster: len(by_cluster[cluster]))
    members = [node for node in nodes if node.identity is None or node in by_cluster[largest]]
    ids = [largest]
    for node in members:
        if node.identity is not None:
            ids += node.identity.earlier_clusters
    if len(by_cluster) == 1:
        return ChosenCluster(tuple(ids), members, conflicts=())
    listed = "; ".join(
        f"cluster {cluster:032x} has {', '.join(node.label for node in cluster_nodes)}"
        for cluster, cluster_nodes in by_cluster.items()
    )
    conflict = f"mixed clusters: the directories belong to different clusters ({listed})"
    return ChosenCluster(tuple(ids), members, conflicts=(conflict,))


def _ignored_nodes(nodes: list[NodeFiles], replicas: Sequence[ReplicaFiles], catalog: Catalog) -> dict[str, str]:
    """Former members, and all but the most advanced copy of each node: the reasons, by label."""

    def progress(node: NodeFiles) -> int:
        return sum(files.replica.last_index for files in replicas if files.node == node)

    current_incarnations = {replica.incarnation for group in catalog.groups.values() for replica in group.replicas}
    counted_labels: dict[int, str] = {}  # By incarnation.
    ignored = {}
    for node in sorted(nodes, key=progress, reverse=True):
        if node.identity is None:
            continue
        name = node.identity.name
        incarnation = node.identity.incarnation
        # Without a catalog, no node is known to be a former member.
        if current_incarnations and incarnation not in current_incarnations:
            ignored[node.label] = f"holds no current replica (node {name} was replaced or removed)"
            continue
        counted_label = counted_labels.setdefault(incarnation, node.label)
        if counted_label != node.label:
            ignored[node.label] = f"is a copy of {counted_label} (both are node {name})"
    return ignored


def _why_unusable(files: ReplicaFiles) -> str:
    """Why the directory does not count as its node's replica; empty if it counts."""
    incarnation = files.replica.incarnation  # It is 0 if no segment header can be read.
    if not incarnation and not files.replica.segments:
        return "the directory holds no log segment"
    identity = files.node.identity
    if incarnation and identity is not None:
        expected_incarnation = files.node.created.get(files.group, identity.incarnation)
        if incarnation != expected_incarnation:
            return "the directory holds a copy of another replica, not this node's own"
    return ""


def _expected_nodes(nodes: list[NodeFiles], catalog: Catalog) -> dict[int, set[str]]:
    """The names of the nodes that must have a replica, by group."""
    expected = {
        number: {replica.node for replica in group.replicas if replica.state == "created"}
        for number, group in catalog.groups.items()
    }
    # The nodes' own files speak only for the groups that the catalog does not reach. For the others,
    # they may be out of date.
    newest_group = max(catalog.groups, default=METADATA_GROUP)
    for node in nodes:
        if node.identity is not None:
            expected.setdefault(METADATA_GROUP, set(node.identity.metadata_replicas().values()))
            for group in node.created:
                if group > newest_group:
                    expected.setdefault(group, set()).add(node.identity.name)
    return expected


def _absent_replicas(
    nodes: list[NodeFiles],
    replicas: list[ReplicaFiles],
    catalog: Catalog,
    *,
    whole_cluster: bool,
    groups: Collection[int] | None,
) -> Iterator[str]:
    given_names = {node.identity.name for node in nodes if node.identity}
    present = {(files.group, files.node.identity.name) for files in replicas if files.node.identity}
    for group, names in sorted(_expected_nodes(nodes, catalog).items()):
        wanted = names if whole_cluster else names & given_names
        absent = sorted(name for name in wanted if (group, name) not in present)
        present_count = len(names) - len(absent)
        is_majority = 2 * present_count > len(names)
        is_wanted = groups is None or group in groups or (group == METADATA_GROUP and not is_majority)
        if not absent or not is_wanted:
            continue
        text = f"group {group}: no replica from {', '.join(absent)}"
        if whole_cluster:
            text += f"; found {present_count} of {len(names)}"
            if present_count > 0 and not is_majority:
                text += ", a minority"
        queues = sorted({queue.name for queue in catalog.queues.values() if group in queue.groups})
        if queues:
            more = ", ..." if len(queues) > _QUEUES_LISTED else ""
            text += f" (queues: {', '.join(queues[:_QUEUES_LISTED])}{more})"
        yield text


def _emptied_groups(replicas: list[ReplicaFiles], catalog: Catalog) -> Iterator[str]:
    """Groups without a single entry, although the metadata records that they opened a partition.

    An empty log verifies, and the replicas agree, so no other check would notice.
    """
    groups = {files.group for files in replicas}
    groups_with_entries = {files.group for files in replicas if files.replica.last_index}
    empty_groups = groups - groups_with_entries
    # A group reports the version of a partition's configuration once its log has it.
    hosted_queues = {
        group: queue.name
        for queue in catalog.queues.values()
        for group, reported_version in zip(queue.groups, queue.reported, strict=True)
        if reported_version and group in empty_groups
    }
    for group, name in sorted(hosted_queues.items()):
        yield f"group {group}: the log is empty, but the group hosts queue {name}"


def _lost_metadata_tail(replicas: list[ReplicaFiles], catalog: Catalog) -> Iterator[str]:
    """Report a group that is newer than the catalog, which proves that the metadata log was once longer."""
    # A running node may have created a group after the metadata was scanned.
    stopped_groups = {files.group for files in replicas if not files.node.running}
    if catalog.groups and stopped_groups and max(stopped_groups) > max(catalog.groups):
        yield f"the metadata log ends before group {max(stopped_groups)} was created"


def lost_tails(replicas: Sequence[ReplicaFiles]) -> Iterator[str]:
    """Report the logs that end before a point which a sealed segment or a snapshot proves that they reached."""
    for files in replicas:
        where = f"node {files.node.label}, group {files.group}"
        last_index = files.replica.last_index
        if files.lost_after:
            yield (
                f"{where}: segment {files.lost_after} is sealed, but the next segment is missing or "
                f"empty; the log ends at entry {last_index}"
            )
            continue
        # A follower stores a snapshot from its leader before it resets its own log. So a snapshot
        # beyond the log shows a loss only if no replica of the group reaches it.
        snapshot_index = max((snapshot.index for snapshot in files.replica.snapshots), default=0)
        group_end = max(other.replica.last_index for other in replicas if other.group == files.group)
        if group_end < snapshot_index:
            yield (f"{where}: there is a snapshot of entry {snapshot_index}, but the log ends at entry {last_index}")
