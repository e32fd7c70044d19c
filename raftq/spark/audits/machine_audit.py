"""Runs the audit `machine`: checks that the state machines of all replicas reach the same state.

Equal logs do not prove that: a state machine that iterates over a set depends on its process's hash
seed. So executor tasks replay each node's logs in a child process with a seed of its own, and the
state digests are compared at equal indexes. It covers all Raft groups but the metadata group, up to the last
entry that all replicas have committed, and at most `entries_max` entries of each.

A compacted log is replayed from a snapshot that covers everything compacted, and replicas have different
snapshots. So the comparison begins at a common index, which each replica soon reaches from a start of its
own. A note says that earlier entries were not checked.

    node a    start ------- common ======================= stop
    node b                  common ======================= stop
"""

import json
import os
import pickle
import subprocess
import sys
from collections.abc import Container, Iterable, Sequence
from functools import partial
from typing import Any, Final, NamedTuple

from raftq.base.ids import METADATA_GROUP, Index
from raftq.base.limits import CHECKPOINT_ENTRIES
from raftq.errors import Busy
from raftq.spark.audit_report import Finding
from raftq.spark.logs.machine_replay import starts
from raftq.spark.logs.read_plan import PlannedReplica, by_group
from raftq.spark.session import python_path
from raftq.spark.task_runner import IN_PROCESS, TaskRunner

NAME: Final = "machine"
REPLAY: Final = ("-m", "raftq.spark.logs.machine_replay")
"""The arguments of the Python process that replays one node."""
NOTHING_IN_COMMON: Final = (
    "the replicas have nothing in common that can be replayed: one ends at entry {}, another begins "
    "with its snapshot at {}"
)
NO_START: Final = "cannot be replayed: history begins at entry {}, and no valid snapshot covers what was compacted"

_OWN_TASK_ENTRIES: Final = 10_000
"""A longer replay gets a task of its own. A node's shorter ones share one, since each task starts a process."""
_finding = partial(Finding.about, NAME)

_Lines = list[dict[str, Any]]
"""The JSON lines that `machine_replay` prints."""


class MachineResult(NamedTuple):
    """The findings and figures of the audit."""

    findings: list[Finding]
    checked: int
    """The entries that were replayed, on all nodes together."""
    compared: int
    """The indexes at which digests were compared."""
    covered: int = 0
    """The committed entries, each counted once, that at least two replicas replayed."""
    unchecked: int = 0
    """All other committed entries, including compacted ones."""


class _ReplayableReplica(NamedTuple):
    """A replica, and the ascending indexes from which it can be replayed."""

    member: PlannedReplica
    starts: list[Index]

    def can_reach(self, index: int, entries_max: int) -> bool:
        """Whether a replay gets there within `entries_max` entries, and has committed ones after it."""
        is_near = any(index - entries_max <= start <= index for start in self.starts)
        return is_near and index < self.member.marked_through

    def start_for(self, common: int, stop: int, entries_max: int) -> Index:
        """The earliest start from which `stop` is within the limit, or else the nearest to `common`.

        An earlier start checks more, because the replay must arrive at the other replicas' snapshots.
        """
        possible = [start for start in self.starts if start <= common]
        return next((start for start in possible if stop - start <= entries_max), possible[-1])


class _ReplayRequest(NamedTuple):
    """The replay of one replica. These are the keys of the JSON that `machine_replay` reads."""

    group: int
    scan: str
    start: int
    common: int
    stop: int
    every: int

    @property
    def entries(self) -> int:
        return self.stop - self.start


def machine(
    planned: Sequence[PlannedReplica],
    *,
    entries_max: int,
    every: int = CHECKPOINT_ENTRIES,
    tasks: TaskRunner = IN_PROCESS,
    replayed: Container[int] = (),
) -> MachineResult:
    """Replay each node's logs with a different hash seed, and compare the digests.

    A sole replica has nothing to be compared with, and only has to replay. That is known of the groups in `replayed`.

    Raises: OSError, subprocess.SubprocessError when a process cannot be started or dies.
    """
    findings: list[Finding] = []
    requests: dict[str, list[_ReplayRequest]] = {}
    commons: dict[int, int] = {}
    checked = 0
    groups = by_group(member for member in planned if member.group != METADATA_GROUP)
    starts_by_group = _find_starts(groups, tasks)
    for group, members in groups.items():
        replicas = _replayable(members, starts_by_group[group], findings)
        common = _common_index(replicas, entries_max)
        # `marked_through` is the commit index that a replica has recorded.
        lowest_mark = min((replica.member.marked_through for replica in replicas), default=None)
        if lowest_mark is None:
            continue
        stop = min(common + entries_max, lowest_mark)
        if stop <= common:
            if common:
                detail = NOTHING_IN_COMMON.format(stop, common)
                findings.append(_finding(None, group, detail, is_note=True))
            continue
        commons[group] = common
        if stop < lowest_mark:
            detail = f"covers entries {common + 1} to {stop} of {lowest_mark}: the limit is {entries_max} per group"
            findings.append(_finding(None, group, detail, is_note=True))
        for replica in replicas:
            member = replica.member
            request = _ReplayRequest(
                group=group,
                scan=pickle.dumps((member.directory, member.replica)).hex(),
                start=replica.start_for(common, stop, entries_max),
                common=common,
                stop=stop,
                every=every,
            )
            checked += request.entries
            if len(members) > 1 or group not in replayed:
                requests.setdefault(member.node, []).append(request)
    compared = _compare_digests(_replay_all(requests, tasks), findings)
    last_compared = dict(compared)
    covered = sum(max(0, index - commons[group]) for group, index in last_compared.items())
    committed = sum(max(member.marked_through for member in members) for members in groups.values())
    return MachineResult(
        findings=findings, checked=checked, compared=len(compared), covered=covered, unchecked=committed - covered
    )


def _find_starts(groups: dict[int, list[PlannedReplica]], tasks: TaskRunner) -> dict[int, list[list[Index]]]:
    """By group, the starts of each replica. Only a group that was compacted needs a task to find them."""
    starts_by_group = {group: [[Index(0)] for _ in members] for group, members in groups.items()}
    compacted = [group for group, members in groups.items() if any(member.replica.replayed_from for member in members)]
    results = tasks.run([partial(_starts_of, groups[group]) for group in compacted])
    starts_by_group.update(zip(compacted, results, strict=True))
    return starts_by_group


def _starts_of(members: list[PlannedReplica]) -> list[list[Index]]:
    return [starts(member.directory, member.replica) for member in members]


def _replayable(
    members: list[PlannedReplica], all_starts: list[list[Index]], findings: list[Finding]
) -> list[_ReplayableReplica]:
    """The replicas that can be replayed. Adds to `findings` what cannot be."""
    replicas = []
    for member, own_starts in zip(members, all_starts, strict=True):
        if not own_starts:
            detail = NO_START.format(member.replica.first_index)
            findings.append(_finding(member.node, member.group, detail))
            continue
        replicas.append(_ReplayableReplica(member, own_starts))
        earliest = own_starts[0]
        if earliest > (member.replica.base.index if member.is_narrowed else 0):
            detail = f"can be replayed from its snapshot at entry {earliest} on; earlier entries were compacted"
            findings.append(_finding(member.node, member.group, detail, is_note=True))
    return replicas


def _common_index(replicas: list[_ReplayableReplica], entries_max: int) -> Index:
    """The first start that each replica reaches within `entries_max` entries, or else at all."""
    for index in sorted({start for replica in replicas for start in replica.starts}):
        if all(replica.can_reach(index, entries_max) for replica in replicas):
            return index
    return max((replica.starts[0] for replica in replicas), default=Index(0))


def _replay_all(requests: dict[str, list[_ReplayRequest]], tasks: TaskRunner) -> dict[str, _Lines]:
    """Run the requests of each node with a hash seed of its own, and return the output by node."""
    nodes = []
    work = []
    for seed, (node, of_node) in enumerate(requests.items(), 1):
        short = [request for request in of_node if request.entries <= _OWN_TASK_ENTRIES]
        shares = [short] if short else []
        shares += [[request] for request in of_node if request.entries > _OWN_TASK_ENTRIES]
        for share in shares:
            nodes.append(node)
            work.append(partial(_replay, seed, share))
    output: dict[str, _Lines] = {}
    for node, lines in zip(nodes, tasks.run(work), strict=True):
        output.setdefault(node, []).extend(lines)
    return output


def _replay(seed: int, requests: Iterable[_ReplayRequest]) -> _Lines:
    """Replay in a new process, because Spark gives all its Python workers the same hash seed."""
    path = python_path()
    variables = {"PYTHONHASHSEED": str(seed), "PYTHONPATH": "" if path is None else path}
    process = subprocess.run(  # noqa: S603 - our own interpreter and module.
        [sys.executable, *REPLAY],
        input=json.dumps([request._asdict() for request in requests]),
        stdout=subprocess.PIPE,
        text=True,
        check=True,
        env=os.environ | variables,
    )
    lines = [json.loads(line) for line in process.stdout.splitlines()]
    for line in lines:
        if line.get("retriable"):  # A running node has deleted a file, which is no finding.
            raise Busy(line["problem"])
    return lines


def _compare_digests(output: dict[str, _Lines], findings: list[Finding]) -> list[tuple[int, int]]:
    """Report differing digests in `findings`. Returns each group and index that was compared, ascending."""
    digests: dict[tuple[int, int], dict[str, str]] = {}
    for node, lines in output.items():
        for line in lines:
            if "problem" in line:
                detail = f"the log cannot be replayed: {line['problem']}"
                findings.append(_finding(node, line["group"], detail))
            else:
                place = (line["group"], line["index"])
                digests.setdefault(place, {})[node] = line["digest"]
    diverged: set[int] = set()
    for (group, index), by_node in sorted(digests.items()):
        if len(set(by_node.values())) > 1 and group not in diverged:
            # The later states follow from this one, so only a group's first difference is reported.
            diverged.add(group)
            states = ", ".join(f"{node} has {digest}" for node, digest in sorted(by_node.items()))
            detail = f"the state machines differ at entry {index}, or before: {states}"
            findings.append(_finding(None, group, detail))
    return sorted(place for place, by_node in digests.items() if len(by_node) > 1)
