"""Compares the replicas that were found with those that must exist.

Node files, the metadata group and segment seals say what must exist. A replica is identified by
the incarnations of its node and its segments, so a copy never counts as a second replica.
"""

from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Literal, NamedTuple

from raftq.ids import METADATA_GROUP
from raftq.past.catalog import Catalog, read_catalog
from raftq.past.inventory import NodeFiles, ReplicaFiles

Verdict = Literal["passed", "failed", "incomplete"]

_VOTERS_MAX = 5
"""Further replicas of the metadata group are learners."""


class Coverage(NamedTuple):
    """Findings about the evidence itself, one sentence each."""

    missing: tuple[str, ...] = ()
    conflicts: tuple[str, ...] = ()
    """Inputs that do not belong together. These are violations."""
    notes: tuple[str, ...] = ()

    def verdict(self, *, has_violations: bool, allow_partial: bool) -> Verdict:
        if has_violations or self.conflicts:
            return "failed"
        return "incomplete" if self.missing and not allow_partial else "passed"

    def plus(self, other: "Coverage") -> "Coverage":
        return Coverage(*(mine + theirs for mine, theirs in zip(self, other, strict=True)))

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
    """The cluster's id, then those from before a recovery. Empty if unknown."""
    replicas: list[ReplicaFiles]
    catalog: Catalog
    coverage: Coverage

    @property
    def unknown_majorities(self) -> list[int]:
        """Groups whose replicas, as found, may lack a voter or include a learner."""
        found = Counter(each.group for each in self.replicas)
        return [
            number
            for number, group in self.catalog.groups.items()
            if group.is_changing or not found[number] == len(group.replicas) <= _VOTERS_MAX
        ]


def assess(
    nodes: Sequence[NodeFiles], replicas: Sequence[ReplicaFiles], *, whole_cluster: bool = True
) -> Evidence:
    """Select the replicas that count, and list what is missing.

    Without `whole_cluster`, only the replicas of the given nodes are expected.
    """
    missing = [f"{node.directory} {node.problem}" for node in nodes if node.problem]
    cluster_ids, members, conflicts = one_cluster(nodes)
    catalog = read_catalog(each for each in replicas if each.node in members)
    members, notes = _current(members, replicas, catalog)
    usable = []
    for each in replicas:
        if each.node in members:
            if reason := _unusable(each):
                missing.append(f"node {each.node.label}, group {each.group}: {reason}")
            else:
                usable.append(each)
    if not catalog.groups:
        missing.append(
            "the metadata (group 0) cannot be read, so the full list of groups is unknown"
        )
    missing += _absent(members, usable, catalog, whole_cluster=whole_cluster)
    missing += lost_tails(usable)
    missing += _emptied(usable, catalog)
    stopped = {each.group for each in usable if not each.node.running}
    if catalog.groups and (unknown := [g for g in stopped if g > max(catalog.groups)]):
        missing.append(f"the metadata log ends before group {max(unknown)} was created")
    return Evidence(cluster_ids, usable, catalog, Coverage(tuple(missing), conflicts, notes))


def one_cluster(
    nodes: Sequence[NodeFiles],
) -> tuple[tuple[int, ...], list[NodeFiles], tuple[str, ...]]:
    """The ids and nodes of the cluster that most nodes belong to, and a conflict if not all do."""
    clusters: dict[int, list[NodeFiles]] = {}
    for node in nodes:
        if node.identity is not None:
            clusters.setdefault(node.identity.cluster, []).append(node)
    if not clusters:
        return (), list(nodes), ()
    largest = max(clusters, key=lambda cluster: len(clusters[cluster]))
    members = [node for node in nodes if node.identity is None or node in clusters[largest]]
    ids = (largest, *(old for n in members if n.identity for old in n.identity.earlier_clusters))
    if len(clusters) == 1:
        return ids, members, ()
    listed = "; ".join(
        f"cluster {cluster:032x} has {', '.join(node.label for node in found)}"
        for cluster, found in clusters.items()
    )
    conflict = f"mixed clusters: the directories belong to different clusters ({listed})"
    return ids, members, (conflict,)


def _current(
    nodes: list[NodeFiles], replicas: Sequence[ReplicaFiles], catalog: Catalog
) -> tuple[list[NodeFiles], tuple[str, ...]]:
    """Drop former members, and all but the most advanced copy of each node."""

    def progress(node: NodeFiles) -> int:
        return sum(each.replica.last_index for each in replicas if each.node == node)

    known = {each.incarnation for group in catalog.groups.values() for each in group.replicas}
    seen: dict[int, str] = {}
    ignored = {}
    for node in sorted(nodes, key=progress, reverse=True):
        if node.identity is None:
            continue
        name, incarnation = node.identity.name, node.identity.incarnation
        if known and incarnation not in known:
            ignored[node.label] = f"holds no current replica (node {name} was replaced or removed)"
        elif seen.setdefault(incarnation, node.label) != node.label:
            ignored[node.label] = f"is a copy of {seen[incarnation]} (both are node {name})"
    notes = tuple(f"{label} {why} and is not counted" for label, why in ignored.items())
    return [node for node in nodes if node.label not in ignored], notes


def _unusable(files: ReplicaFiles) -> str:
    found, identity = files.replica.incarnation, files.node.identity
    if not found and not files.replica.segments:
        return "the directory holds no log segment"
    if found and identity and found != files.node.created.get(files.group, identity.incarnation):
        return "the directory holds a copy of another replica, not this node's own"
    return ""


def _expected(nodes: list[NodeFiles], catalog: Catalog) -> dict[int, set[str]]:
    """The names of the nodes that must have a replica, by group."""
    expected = {
        number: {each.node for each in group.replicas if each.state == "created"}
        for number, group in catalog.groups.items()
    }
    newest = max(catalog.groups, default=METADATA_GROUP)
    for node in nodes:
        if node.identity is not None:
            expected.setdefault(METADATA_GROUP, set(node.identity.metadata_replicas().values()))
            for group in node.created:
                if group > newest:
                    expected.setdefault(group, set()).add(node.identity.name)
    return expected


def _absent(
    nodes: list[NodeFiles], replicas: list[ReplicaFiles], catalog: Catalog, *, whole_cluster: bool
) -> Iterator[str]:
    given = {node.identity.name for node in nodes if node.identity}
    present = {(each.group, each.node.identity.name) for each in replicas if each.node.identity}
    for group, names in sorted(_expected(nodes, catalog).items()):
        wanted = names if whole_cluster else names & given
        absent = sorted(name for name in wanted if (group, name) not in present)
        if not absent:
            continue
        text = f"group {group}: no replica from {', '.join(absent)}"
        left = len(names) - len(absent)
        if whole_cluster:
            text += f"; found {left} of {len(names)}"
            text += ", a minority" if 0 < 2 * left <= len(names) else ""
        queues = sorted({queue.name for queue in catalog.queues.values() if group in queue.groups})
        if queues:
            text += f" (queues: {', '.join(queues[:5])}{', ...' if len(queues) > 5 else ''})"
        yield text


def _emptied(replicas: list[ReplicaFiles], catalog: Catalog) -> Iterator[str]:
    """Groups without a single entry, although the metadata records that they opened a partition."""
    empty = {each.group for each in replicas} - {
        each.group for each in replicas if each.replica.last_index
    }
    hosted = {
        group: queue.name
        for queue in catalog.queues.values()
        for group, version in zip(queue.groups, queue.reported, strict=True)
        if version and group in empty
    }
    for group, name in sorted(hosted.items()):
        yield f"group {group}: the log is empty, but the group hosts queue {name}"


def lost_tails(replicas: Sequence[ReplicaFiles]) -> Iterator[str]:
    """Logs that end before the point that a seal or a snapshot proves they reached."""
    for each in replicas:
        where, last = f"node {each.node.label}, group {each.group}", each.replica.last_index
        newest = max((snapshot.index for snapshot in each.replica.snapshots), default=0)
        if each.lost_after:
            yield (
                f"{where}: segment {each.lost_after} is sealed, but the next segment is missing or "
                f"empty; the log ends at entry {last}"
            )
        # A follower stores a snapshot from its leader before it resets its own log.
        elif all(
            other.replica.last_index < newest for other in replicas if other.group == each.group
        ):
            yield f"{where}: there is a snapshot of entry {newest}, but the log ends at entry {last}"
