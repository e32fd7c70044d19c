"""Lists what is wrong with the cluster, such as a lost quorum or a full disk, for the dashboard's banners.

It works from one node's status.
"""

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from raftq.base.text.plurals import abridged
from raftq.base.wire import operations as ops


class ClusterProblem(NamedTuple):
    """One banner about the cluster. `tone` is "bad" or "warn"."""

    tone: str
    title: str
    text: str


def _leaderless(status: ops.Status) -> list[int]:
    up = {node["name"] for node in status["nodes"] if node["up"]}
    groups = {each["group"]: each["leader"] for each in status.get("placement", ())}
    groups |= {each["group"]: each["leader"] for each in status["groups"]}
    return sorted(number for number, leader in groups.items() if leader not in up)


def lacks_leader(status: ops.Status) -> bool:
    """Whether a slow request may be waiting for a leader, and so might never finish."""
    return bool(_leaderless(status))


def problems(status: ops.Status) -> Iterator[ClusterProblem]:
    up = {node["name"] for node in status["nodes"] if node["up"]}
    lost = {each["group"] for each in status.get("dead_groups", ())}
    lost |= {
        each["group"]
        for each in status.get("placement", ())
        if (voters := each["voters"] or each["nodes"]) and 2 * len(up & {*voters}) <= len(voters)
    }
    if lost:
        text = f"Everything stored in {_groups(sorted(lost))} is unavailable."
        text += " Queues and users cannot be changed." * (0 in lost)
        yield ClusterProblem("bad", "No quorum", f"{text} Start the nodes that are down.")
    if electing := [number for number in _leaderless(status) if number not in lost]:
        yield ClusterProblem("warn", "No leader", f"No leader is known for {_groups(electing)}.")
    if down := [node["name"] for node in status["nodes"] if not node["up"]]:
        title = "1 node is down" if len(down) == 1 else f"{len(down)} nodes are down"
        yield ClusterProblem("bad", title, f"{', '.join(down)} cannot be reached from {status['node']}.")
    for node in status["nodes"]:
        if node["up"] and node["load"] and node["load"]["is_full"]:
            yield ClusterProblem("bad", "Disk full", f"{node['name']} has no room for new messages.")
    for group in status["groups"]:
        if trouble := group["quarantined"] or group["health"]:
            yield ClusterProblem("warn", "Damaged replica", f"Group {group['group']}: {trouble}")
    if status["problem"]:
        yield ClusterProblem("bad", f"Problem on {status['node']}", status["problem"])
    for warning in status.get("warnings", ()):
        yield ClusterProblem("warn", "Warning", warning)
    for slow in status.get("slow", ()):
        yield ClusterProblem("warn", f"Slow {slow['kind']}", slow["text"])


def _groups(numbers: Sequence[int]) -> str:
    return f"Raft group{'s' * (len(numbers) > 1)} {abridged(numbers, 8)}"
